"""Run DNS clients with the settings of docs/programs/resolvers-and-proxies.md.

The programs see these settings in place of the machine's files, and a /run of their own. So they
run as Debian installs them, and change nothing on the machine.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import die_with_parent

MANUAL: Final = Path(__file__).parents[2] / "docs/programs/resolvers-and-proxies.md"
HAPROXY: Final = Path("/etc/haproxy/haproxy.cfg")
NGINX: Final = Path("/etc/nginx/conf.d")
RESOLVED: Final = Path("/lib/systemd/systemd-resolved")
RESOLVED_USER: Final = "systemd-resolve"


def setting(path: str) -> str:
    """The block of the manual whose first line names this file."""
    text = MANUAL.read_text(encoding="utf-8")
    blocks = re.findall(r"^```\w+\n(# (\S+)\n.*?)^```$", text, re.MULTILINE | re.DOTALL)
    (found,) = (block for block, name in blocks if name == path)
    return str(found)


def seeing(files: Mapping[Path, Path], *command: str) -> list[str]:
    """A command line that runs `command` as root. It sees the files and directories on the right in
    place of those on the left."""
    steps = ["mount -t tmpfs tmpfs /run", "mkdir -p /run/haproxy /run/systemd/resolve"]
    steps += [f"mount --bind '{ours}' '{path}'" for path, ours in files.items()]
    return ["unshare", "--mount", "sh", "-ec", f'{"; ".join(steps)}; exec "$@"', "sh", *command]


def haproxy(directory: Path, *options: str, more: str = "") -> list[str]:
    """HAProxy with Debian's file, at whose end the settings of the manual stand, and `more`."""
    ours = directory / "haproxy.cfg"
    ours.write_text(f"{HAPROXY.read_text()}\n{setting(str(HAPROXY))}\n{more}")
    return seeing({HAPROXY: ours}, "haproxy", "-f", str(HAPROXY), *options)


def nginx(directory: Path, *options: str) -> list[str]:
    """nginx with Debian's files, and the one of the manual."""
    ours = directory / "nginx"
    logs = directory / "nginx-log"
    for made in (ours, logs):
        made.mkdir(exist_ok=True)
    (ours / "muster.conf").write_text(setting(f"{NGINX}/muster.conf"))
    return seeing({NGINX: ours, Path("/var/log/nginx"): logs}, "nginx", *options)


def resolved(directory: Path) -> list[str]:
    """systemd-resolved. Its package would change the machine's /etc/resolv.conf, so if that is not
    installed, the program is only unpacked here. It needs its user, but no systemd.

    Errors: CalledProcessError if Debian's packages cannot be reached.
    """
    program = RESOLVED
    if not program.exists():
        for command in (["apt-get", "download", "-qq", "systemd-resolved"],
                        ["sh", "-c", "dpkg -x systemd-resolved_*.deb unpacked"]):  # fmt: skip
            subprocess.run(command, cwd=directory, check=True, capture_output=True)
        program = directory / "unpacked" / RESOLVED.relative_to("/")
    files = dict[Path, Path]()
    for path, line in (
        ("/etc/passwd", ":x:991:991::/:/usr/sbin/nologin"),
        ("/etc/group", ":x:991:"),
    ):
        text = Path(path).read_text()
        if f"\n{RESOLVED_USER}:" not in text:
            files[Path(path)] = directory / Path(path).name
            files[Path(path)].write_text(f"{text}{RESOLVED_USER}{line}\n")
    name = "/etc/systemd/resolved.conf.d/muster.conf"
    ours = directory / "resolved.conf"
    ours.write_text(setting(name))
    start = f"mkdir /run/systemd/resolved.conf.d; cp '{ours}' /run/systemd/resolved.conf.d/"
    start = f"{start}; chown {RESOLVED_USER}: /run/systemd/resolve; exec '{program}'"
    return seeing(files, "sh", "-ec", start)


@contextlib.contextmanager
def running(
    prefix: Sequence[str], command: Sequence[str], log: Path
) -> Iterator[subprocess.Popen[bytes]]:
    """Run this command on a host until the end of the block."""
    with log.open("ab") as file:
        process = subprocess.Popen(
            [*prefix, *command], stdin=subprocess.DEVNULL, stdout=file, stderr=file,
            preexec_fn=die_with_parent,
        )  # fmt: skip
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def missing(*programs: str) -> str:
    """Why a test cannot run; "" if all these programs are there."""
    names = [name for name in programs if shutil.which(name) is None]
    return f"needs {' and '.join(names)}" if names else ""
