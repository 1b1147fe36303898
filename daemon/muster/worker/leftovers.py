"""Kill what a dead `muster-worker` has left outside its control group. systemd runs this.

These are the services that it held, and processes of its programs that have moved to another group
(`process_tags`). They get no time to stop gracefully, because another host may be about to start
them. After an ordinary stop there are none.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from muster.volumes.btrfs.mounting import release_all
from muster.worker import firewall_tables, systemctl
from muster.worker.network_removal import remove_networks
from muster_protocol.errors import LocalError

RUNTIME: Final = Path("/run/muster-worker")
"""systemd deletes it when the worker has ended (`RuntimeDirectory=`)."""

HELD: Final = RUNTIME / "units"
"""A file for each unit that this host holds."""

TAGS: Final = RUNTIME / "marks"
"""A file for each instance of a command, with the tag of its processes."""

FILES: Final = RUNTIME / "files"
"""A folder for each instance with configuration files."""

PODMAN_USED: Final = RUNTIME / "podman"
"""This file exists once the worker may have made a container or a network."""

LABEL: Final = "muster.program"
"""Each container and each network of a program has this label."""

REMOVE: Final = ("rm", "--force", "--time=0", "--volumes", "--ignore")
"""The arguments with which Podman forgets a container."""

REMOVE_ATTEMPTS: Final = 5
"""Podman gets so many attempts. If the monitor of a container was killed, Podman fails once."""

PODMAN_TIMEOUT_S: Final = 10.0
"""A short command of Podman may take so long. On a busy disk, 1 s is usual."""


def main() -> int:
    """Returns when systemd has also cleaned up after the services, and the next worker may start.
    The exit code is 1 if that is not certain."""
    units = sorted(path.name for path in HELD.glob("*.*"))
    for unit in units:
        (HELD / unit).unlink(missing_ok=True)  # without its file, none starts again
    tags = {path.read_text() for path in TAGS.glob("*")}

    def find() -> set[int]:
        return {pid for tag, pids in processes_by_tag().items() if tag in tags for pid in pids}

    systemctl.kill_all(find)
    mounts = [unit for unit in units if unit.endswith(".mount")]
    services = [unit for unit in units if unit not in mounts]
    steps = (_kill, services), (_unmount, mounts), (_stop, [*services, *mounts])
    have_ended = [_try(step, unit) for step, targets in steps for unit in targets]
    unmount_all(FILES)
    if PODMAN_USED.exists():
        remove_containers()
    release_all()
    return 0 if all(have_ended) else 1


def remove_containers() -> None:
    """Let Podman forget the containers of dead workers, of which no process is left, and then their
    networks and firewall rules. Blocks."""
    if shutil.which("podman") is None:
        return
    try:
        for _ in range(REMOVE_ATTEMPTS):
            removed = subprocess.run(  # noqa: S603 (our own argv)
                ["podman", *REMOVE, f"--filter=label={LABEL}"],  # noqa: S607 (each host has its own)
                capture_output=True,
                text=True,
                timeout=PODMAN_TIMEOUT_S,
                check=False,
            )
            if not removed.returncode:
                remove_networks(f"label={LABEL}")
                firewall_tables.remove_all()
                return
        print(removed.stderr, end="", file=sys.stderr)
    except (subprocess.TimeoutExpired, LocalError) as error:
        print(error, file=sys.stderr)


def unmount_all(directory: Path) -> None:
    """Unmount the folders of a directory, which nobody could delete otherwise. Blocks."""
    for path in filter(os.path.ismount, directory.glob("*")):
        subprocess.run(["umount", "--lazy", path], check=False)  # noqa: S603, S607 (as above)


def processes_by_tag() -> dict[str, list[int]]:
    """All processes of this host, by tag. This takes some 10 µs for each."""
    pids_by_tag: dict[str, list[int]] = {}
    for name in os.listdir("/proc"):  # noqa: PTH208 (as below)
        if name.isdigit():
            with contextlib.suppress(OSError):  # it has ended
                tag = os.readlink(f"/proc/{name}/ns/time")  # noqa: PTH115 (many)
                pids_by_tag.setdefault(tag, []).append(int(name))
    return pids_by_tag


def _kill(unit: str) -> None:
    systemctl.kill(unit, systemctl.show(unit))


def _unmount(unit: str) -> None:
    systemctl.unmount(unit, systemctl.show(unit))


def _stop(unit: str) -> None:
    systemctl.run("stop", unit, timeout_s=None)
    systemctl.run("reset-failed", unit)  # it was our decision, and no failure


def _try(work: Callable[[str], None], unit: str) -> bool:
    """Whether it succeeds. A failure must not keep the other units alive."""
    try:
        work(unit)
    except LocalError as error:
        print(f"{unit}: {error}", file=sys.stderr)
        return False
    return True


if __name__ == "__main__":
    sys.exit(main())
