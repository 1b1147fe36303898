"""Ask systemd about the services of this host, and kill them.

`leftovers` runs when another host is about to start the services, so this module loads little.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from muster.base.process_tree import processes_in
from muster_protocol.errors import LocalError

CGROUP_ROOTS: Final = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd")
"""Where control groups are mounted: version 2 alone, or beside version 1."""

REPLY_TIMEOUT_S: Final = 10.0
"""How long systemd may take to answer. It usually takes some milliseconds."""

PROPERTIES: Final = (
    "Id", "LoadState", "ActiveState", "SubState", "Job", "InvocationID",
    "ControlGroup", "MainPID", "ControlPID", "Result", "ExecMainCode", "ExecMainStatus",
    "RemainAfterExit", "KillMode", "ConsistsOf", "TriggeredBy", "UnitFileState", "User",
    "What", "Where", "Type", "DynamicUser", "StateDirectory", "CacheDirectory", "LogsDirectory",
    "ExecMainStartTimestampMonotonic", "StateChangeTimestampMonotonic",
)  # fmt: skip

NETWORK_TYPES: Final = frozenset((
    "9p", "afs", "beegfs", "ceph", "ceph-fuse", "cifs", "davfs", "gcsfuse", "glusterfs", "juicefs",
    "lustre", "ncp", "ncpfs", "nfs", "nfs4", "pvfs2", "rclone", "s3fs", "smb3", "smbfs", "sshfs",
    "virtiofs",
))  # fmt: skip
"""File systems with a server. The option `_netdev` does not decide: iSCSI disks have it, too."""

SERVER: Final = re.compile(r"//|[^/]+:/")
"""The beginning of a source such as //nas/shop or nas:/shop, for other types."""


def run(*argv: str, timeout_s: float | None = REPLY_TIMEOUT_S) -> str:
    """Run systemctl, and return its output. Errors: LocalError with its error message."""
    return _run("systemctl", *argv, timeout_s=timeout_s)


def has_condition(unit: str, kind: str, value: str) -> bool:
    """Whether systemd starts a unit only on this condition. Any drop-in may have removed it.

    Errors: LocalError.
    """
    # systemctl 252 shows the conditions as "[unprintable]".
    name = re.sub(r"\W|_|^\d", lambda match: f"_{ord(match[0]):02x}", unit, flags=re.ASCII)
    path = f"/org/freedesktop/systemd1/unit/{name}"
    manager = "org.freedesktop.systemd1"
    interface = "org.freedesktop.systemd1.Unit"
    reply = _run("busctl", "get-property", manager, path, interface, "Conditions", "--json=short")
    return any(each[:4] == [kind, False, False, value] for each in json.loads(reply)["data"])


def _run(*command: str, timeout_s: float | None = REPLY_TIMEOUT_S) -> str:
    try:
        done = subprocess.run(  # noqa: S603 (the configuration has checked the units' names)
            command, capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except FileNotFoundError as error:
        raise LocalError("this host has no systemd") from error
    except subprocess.TimeoutExpired as error:
        raise LocalError(f"systemd did not answer within {timeout_s:.0f} s") from error
    if done.returncode:
        raise LocalError(
            done.stderr.strip().partition("\n")[0] or f"{command[0]} {command[1]} failed"
        )
    return done.stdout


def show(unit: str) -> Mapping[str, str]:
    """The `PROPERTIES` of a unit. Those that are lists are quoted as for a shell.
    Errors: LocalError."""
    lines = run("show", f"--property={','.join(PROPERTIES)}", unit).split("\n")
    # systemd leaves out some empty values.
    return dict.fromkeys(PROPERTIES, "") | dict(line.split("=", 1) for line in lines if line)


def unmount(unit: str, properties: Mapping[str, str]) -> None:
    """Take a mount away, although somebody uses it or its server does not answer. `properties`:
    from `show`. Errors: LocalError.

    A local disk stays until nobody uses it: another host could mount it, too. systemd runs the
    command, because it may hang as long as the server does.
    """
    if is_local(properties):
        run("stop", "--no-block", "--job-mode=ignore-dependencies", unit)
    else:
        umount = "umount", "--lazy", "--force", properties["Where"]
        _run("systemd-run", "--quiet", "--collect", "--property=DefaultDependencies=no", *umount)


def is_local(properties: Mapping[str, str]) -> bool:
    """Whether a mount shows a disk, or a directory, of this host."""
    has_server = properties["Type"].removeprefix("fuse.") in NETWORK_TYPES
    return not (has_server or SERVER.match(properties["What"]))


def kill(unit: str, properties: Mapping[str, str]) -> None:
    """Kill all processes of a unit. Returns when none runs but what the unit runs after its end
    (`ExecStopPost=`): that may have to remove a container. `systemctl kill` would kill that, too.

    `properties`: from `show`; they may be a little old. Errors: LocalError.
    """
    group = properties["ControlGroup"]
    if int(properties["MainPID"] or 0) in _processes(group):  # so it is not at its end yet
        for root in CGROUP_ROOTS:
            if (file := Path(f"{root}{group}/cgroup.kill")).exists():
                file.write_text("1")
                return

    def find() -> set[int]:
        # Find processes before the query: none of these has started after the reply.
        pids = set(_processes(group))
        now = show(unit)
        cleans_up = now["SubState"] == "stop-post"
        return pids - _process_tree(int(now["ControlPID"])) if cleans_up else pids

    kill_all(find)


def kill_all(find: Callable[[], set[int]]) -> None:
    """Kill what `find` finds, until that is nothing new: a process may start another one while it
    is being killed. One that waits for a dead disk never runs again, but it stays."""
    killed = set[int]()
    while left := find() - killed:
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        killed |= left


def _processes(group: str) -> Iterator[int]:
    """The processes of a control group."""
    for root in CGROUP_ROOTS if group else ():
        yield from processes_in(Path(f"{root}{group}"))


def _process_tree(pid: int) -> set[int]:
    """A process, and all below it."""
    pids = [pid]
    for parent in pids:  # the loop also visits the processes that it appends
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for task in Path(f"/proc/{parent}/task").iterdir():
                pids += map(int, (task / "children").read_text().split())
    return set(pids)
