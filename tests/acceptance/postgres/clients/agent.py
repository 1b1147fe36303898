import os
import subprocess
from pathlib import Path

import muster


class Asker(muster.Agent):
    @muster.action
    def ask(self) -> str:
        url = Path(os.environ["MUSTER_SECRETS"], "database-url").read_text()
        return subprocess.check_output(["/usr/bin/psql", url, "-Atc", "SELECT 6 * 7"], text=True)
