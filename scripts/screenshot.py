"""Takes docs/images/status-page.png: the status page of a test cluster that runs a few programs.

It needs Chromium on the PATH: apt-get install chromium fonts-dejavu-core.
Run it on an idle machine, because the page shows the real CPU load.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
IMAGE: Final = ROOT / "docs/images/status-page.png"

PROGRAMS: Final = (
    "--name web -- python3 -m http.server 0 --bind 127.0.0.1 --directory /usr/share/doc",
    "--name disk-report --cron '0 3 * * *' --zone UTC -- df -h",
    (
        "--name wiki --data /srv/wiki -- sh -c "
        "'cd $MUSTER_DATA && date > index.html && exec python3 -m http.server 0 -b 127.0.0.1'"
    ),
    "examples/orders.py",
    "examples/limiter.py",
)

CHROMIUM_OPTIONS: Final = (
    *("--headless", "--disable-gpu", "--hide-scrollbars", "--window-size=1100,695"),
    *("--no-first-run", "--disable-background-networking", "--disable-component-update"),
    *("--disable-quic", "--disable-sync"),
)

SETTLE_S: Final = 30.0
"""The hosts need some time to measure their load after the start."""


def muster(directory: Path, *words: str) -> str:
    """The output of a command for the test cluster in `directory`."""
    socket = directory / "n1/muster.sock"
    command = [sys.executable, "-m", "muster.control.cli.main", f"--socket={socket}", *words]
    return subprocess.check_output(command, cwd=ROOT, stdin=subprocess.DEVNULL, text=True)


def capture(url: str, image: Path) -> None:
    with tempfile.TemporaryDirectory() as profile:
        command = ["chromium", *CHROMIUM_OPTIONS, f"--user-data-dir={profile}"]
        if os.geteuid() == 0:
            command.append("--no-sandbox")  # Chromium's sandbox does not start as root
        subprocess.run([*command, f"--screenshot={image}", url], check=True, timeout=120)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--network", default="127.0.0", help="as for `muster dev`")
    parser.add_argument("--out", type=Path, default=IMAGE)
    args = parser.parse_args()
    if shutil.which("chromium") is None:
        raise SystemExit("Chromium is missing: apt-get install chromium fonts-dejavu-core")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        muster(directory, "dev", "--detach", "--dir", name, "--network", args.network)
        try:
            for program in PROGRAMS:
                muster(directory, "run", *shlex.split(program))
            time.sleep(SETTLE_S)
            capture(json.loads(muster(directory, "page", "--json"))["url"], args.out)
        finally:
            muster(directory, "dev", "stop")
    print(args.out)


if __name__ == "__main__":
    main()
