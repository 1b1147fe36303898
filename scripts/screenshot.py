"""Takes docs/images/status-page.png: the status page of a test cluster that runs a few programs.

It needs: apt-get install chromium fonts-dejavu-core caddy haproxy curl.
It takes ten minutes. Run it on an idle machine, because the page shows the real CPU load.
"""

from __future__ import annotations

import argparse
import getpass
import json
import os
import random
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
    "--name disk-report --cron '0 3 * * *' --zone UTC -- df -h",
    (
        "--name wiki --data /srv/wiki -- sh -c "
        "'cd $MUSTER_DATA && date > index.html && exec python3 -m http.server 0 -b 127.0.0.1'"
    ),
    "examples/orders.py",
    "examples/limiter.py",
)

SITE: Final = (
    "--name shop --route shop.example.org:18000 --replace --env VERSION={} --on n1 -- "
    "python3 -m http.server 18000 --bind {}.1 --directory /usr/share/doc/haproxy"
)
INGRESS: Final = "ingress enable --listen {}.80 --internal * --http-port 18080 --https-port 18443"

CHROMIUM_OPTIONS: Final = (
    *("--headless", "--disable-gpu", "--hide-scrollbars", "--window-size=1100,900"),
    *("--no-first-run", "--disable-background-networking", "--disable-component-update"),
    *("--disable-quic", "--disable-sync"),
)

VISITS_S: Final = 300.0
"""Each of the two versions of the site gets requests for so long, which fills the charts."""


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


def visit(address: str, seconds: float) -> None:
    """Some requests use a method that the server lacks, so that the page has errors to show."""
    chance = random.Random(seconds)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        curl = ["curl", "--silent", "--insecure", "--resolve", f"shop.example.org:18443:{address}"]
        method = "PUT" if chance.random() < 0.01 else "GET"
        urls = ["https://shop.example.org:18443/"] * chance.randint(1, 12)
        subprocess.run([*curl, "--request", method, *urls], stdout=subprocess.DEVNULL, check=True)
        time.sleep(chance.expovariate(2))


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
            muster(directory, *INGRESS.format(args.network).split(), "--user", getpass.getuser())
            for version in (1, 2):
                muster(directory, "run", *shlex.split(SITE.format(version, args.network)))
                time.sleep(1)  # the ingress has the route by then
                visit(f"{args.network}.80", VISITS_S)
            capture(json.loads(muster(directory, "page", "--json"))["url"], args.out)
        finally:
            muster(directory, "dev", "stop")
    print(args.out)


if __name__ == "__main__":
    main()
