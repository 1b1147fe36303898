"""Run a command as on a stranger's machine: `make test-varied SEED=7`.

The seed chooses the time zone, the locale, the umask and TMPDIR.
"""

from __future__ import annotations

import argparse
import locale
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

ZONES = (
    *("UTC", "Europe/Berlin", "Pacific/Chatham", "America/St_Johns", "Asia/Kathmandu"),
    *("Pacific/Kiritimati", "Pacific/Pago_Pago"),
)
LOCALES = ("C", "C.UTF-8", "POSIX", "de_DE.UTF-8", "tr_TR.UTF-8")
UMASKS = (0o022, 0o077, 0o002, 0o027)
FOLDERS = ("shared", "private", "link", "a long name with spaces, ü and 日本語 " * 2 + "in it")
NOT_INHERITED = ("MAKEFLAGS", "MFLAGS", "MAKELEVEL")


def make_folders(top: Path) -> None:
    top.chmod(0o755)
    for name in FOLDERS:
        if name == "link":
            (top / name).symlink_to("shared")
        else:
            (top / name).mkdir()
            (top / name).chmod(0o700 if name == "private" else 0o1777)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    args = parser.parse_args()
    rng = random.Random(args.seed)
    zone, language, umask, folder = map(rng.choice, (ZONES, LOCALES, UMASKS, FOLDERS))
    try:
        locale.setlocale(locale.LC_ALL, language)
    except locale.Error:
        sys.exit(f"make test-varied: this machine lacks the locale {language}; see .ci/install")
    with tempfile.TemporaryDirectory() as top:
        make_folders(Path(top))
        chosen = {"TZ": zone, "LC_ALL": language, "TMPDIR": f"{top}/{folder}"}
        print(f"umask {umask:03o}", *(f"{x}={value!a}" for x, value in chosen.items()), flush=True)
        environ = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
        return subprocess.run(args.command, env=environ | chosen, umask=umask).returncode


if __name__ == "__main__":
    sys.exit(main())
