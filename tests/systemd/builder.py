"""A host that builds muster from the working tree, as a maintainer does on that Debian. It has the
packages of the lock in a directory, in place of an index."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Final

from hostkit import packages
from hostkit.booted import BootedHost
from hostkit.cache import cached
from hostkit.lab import Lab
from hostkit.systems import FULL, System
from testkit.releases import ROOT

DEBIAN: Final[dict[str, System]] = {"debian12": FULL, "debian13": FULL._replace(suite="trixie")}
PYTHON: Final = {"debian12": "3.11", "debian13": "3.13"}
TOOLS: Final = ("git", "make", "gcc", "libc6-dev", "python3-venv", "gpg", "gpg-agent")

SOURCE: Final = "/root/muster"
KEY: Final = "maintainer@example.org"
CHECKOUT: Final = f"""set -e
mkdir {SOURCE} && cd {SOURCE} && tar -x --no-same-owner -f /root/tree.tar
git init -q && git add . && git -c user.name=maintainer -c user.email={KEY} commit -qm release
gpg --batch --passphrase= --quick-generate-key {KEY} ed25519 sign
"""


def make(lab: Lab, debian: str, target: str) -> BootedHost:
    """Boot such a host, and make a target in `SOURCE`."""
    (host,) = lab.booted(["builder"], system=DEBIAN[debian].having(*TOOLS), package=False)
    give_index(host, debian)
    with tarfile.open(host.path("/root/tree.tar"), "w") as archive:
        for name in packages.working_tree():
            archive.add(ROOT / name, name)
    host.run(CHECKOUT)
    quick = " ".join(f"{name}={value}" for name, value in packages.QUICK.items())
    host.run(f"{quick} make -C {SOURCE} {target}")
    return host


def give_index(host: BootedHost, debian: str = "debian12") -> None:
    shutil.copytree(_wheels(PYTHON[debian]), host.path("/srv/wheels"))
    host.write("/etc/pip.conf", "[global]\nno-index = true\nfind-links = /srv/wheels\n")


def _wheels(python: str) -> Path:
    lock = ROOT / "requirements.lock"

    def download(folder: Path) -> None:
        pip = [sys.executable, "-m", "pip", "-qq", "download", "--no-deps", "-r", lock]
        subprocess.run([*pip, f"--python-version={python}", "--dest", folder], check=True)

    return cached("wheels", (python, lock.read_text()), download)
