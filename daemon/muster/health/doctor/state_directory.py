"""Checks the state directory while no daemon uses it. Blocks, but changes nothing.

The disk is measured with a file without a name (O_TMPFILE). It disappears with its descriptor,
even if this process is killed. Space and speed are evaluated by the rules of the health monitor.

`muster store check` locks the directory, finishes a recovery that was interrupted, and applies the
whole log. The doctor must not keep out a daemon that starts at that moment, and has only seconds.
So it reads the superblock, the snapshot and the journal without a lock, unless there is too much.
"""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import re
import shutil
import stat
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from shlex import quote
from typing import Final

import msgspec

from muster.base.disk_space import LOW_BYTES
from muster.base.files import LOCK_NAME, DiskFiles
from muster.base.identity import IDENTITY_NAME, stored_identity
from muster.base.mounts import mounts
from muster.base.records import RECOVERY_HINT
from muster.base.vitals.disks import disk_signs, watched_paths
from muster.health.doctor.findings import Finding, fail, of_problem, ok, skip, warn
from muster.runtime.executor import read_record
from muster.store.disk.recovery import read_journal
from muster.store.disk.state_replacement import (
    WITNESS_NAME,
    is_replacement_finished,
    read_ancestors,
    read_cluster,
)
from muster.store.disk.superblock import SnapshotStore, read_superblock
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.health.evaluation import problems_if_lasting
from muster_protocol.health.sign_rules import Limits
from muster_protocol.store.raft.witness import load_promises

OTHERS_WRITE: Final = 0o022
OTHERS_READ: Final = 0o055
MIB: Final = 2**20

FILES_MAX: Final = 1_000
"""Files of the state directory that are inspected; a node has some dozens."""

SYNCS: Final = 32
"""How many syncs the doctor measures: enough for a median that one slow sync does not move."""

SYNCS_TIMEOUT_S: Final = 1.0
"""Time limit of the measurement. A disk that takes longer has shown by then how slow it is."""

SYNC_BYTES: Final = 4096
"""One page: a small put writes as much to the journal."""

STORED_BYTES_MAX: Final = 256 * MIB
"""More stored data is not read. This is four times the state that fits the memory target, and takes
some three seconds."""

REFUSALS: Final = (errno.EIO, errno.EROFS)
"""Errors of a disk that failed or became read-only. Other checks report a full disk, and a lack of
permission is no fault of the disk."""


def check_directory(directory: Path, uid: int, *, runs: bool) -> list[Finding]:
    """Check the permissions of the state directory. `uid`: the user that runs the doctor. `runs`:
    whether a daemon runs. If so, it can use the directory."""
    path = str(directory)
    try:
        status = directory.stat()
        owner = status.st_uid
        mode = stat.S_IMODE(status.st_mode)
        with os.scandir(directory) as entries:
            files = list(itertools.islice(entries, FILES_MAX))
        owners = {file.name: file.stat(follow_symlinks=False).st_uid for file in files}
    except FileNotFoundError:
        return [skip("state-dir", f"{path} does not exist yet: the first start creates it")]
    except NotADirectoryError:
        fix = "move that file away, or set another node.state_dir"
        return [fail("state-dir", f"{path} is not a directory", fix)]
    except OSError as error:
        fix = "run this command as root or as the daemon's user"
        return [skip("state-dir", f"{path}: {os.strerror(error.errno or 0)}; {fix}")]
    findings = []
    chmod = f"chmod 700 {quote(path)}"
    if mode & OTHERS_WRITE:
        what = f"{path}: mode {mode:04o} lets other users change the node's state"
        findings.append(fail("state-dir", what, chmod))
    elif mode & OTHERS_READ:
        what = f"{path}: mode {mode:04o} lets other users read the stored data"
        findings.append(warn("state-dir", what, chmod))
    if not runs and uid not in (0, owner):
        what = f"{path} belongs to user {owner}, but this command runs as user {uid}"
        how = f"start the daemon as user {owner}, or: chown -R {uid} {quote(path)}"
        findings.append(fail("state-dir", what, how))
    if strays := sorted(name for name, other in owners.items() if other != owner):
        name = strays[0]
        what = f"{path} belongs to user {owner}, but {name} in it belongs to user {owners[name]}"
        how = f"chown -R {owner} {quote(path)}; a daemon once ran as another user"
        findings.append(fail("state-dir", what, how))
    return findings or [ok("state-dir", f"{path}: mode {mode:04o}, owned by user {owner}")]


def check_disks(directory: Path, node: str, limits: Limits) -> Iterator[Finding]:
    """Check the free space on all disks, and the speed of that with the state directory."""
    reading = disk_signs(watched_paths(mounts(), os.path.realpath(directory)))
    facts = {"disk-space": "no disk is too full"}
    try:
        free = shutil.disk_usage(directory).free
        path = quote(str(directory))
        facts["disk-space"] = f"{free // MIB} MiB free in {directory}"
        if free < LOW_BYTES:
            what = f"the disk of {node} is full: {facts.pop('disk-space')}"
            yield fail("disk-space", what, f"free some space: df -h {path}")
        syncs_s = _measure_syncs(directory)
        reading["sync"] = statistics.median(syncs_s)
        facts["disk-sync"] = (
            f"{reading['sync'] * 1000:.1f} ms median, {max(syncs_s) * 1000:.1f} ms at most"
        )
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        if error.errno in REFUSALS:
            how = "look for disk errors with dmesg; replace the disk, or mount it writable"
            yield fail("disk-sync", f"the disk refuses to write: {reason}", how)
        else:
            yield skip("disk-sync", f"not measured: {reason}")
    for problem in problems_if_lasting(node, reading, limits).values():
        finding = of_problem(problem.key, problem.severity, problem.text, problem.next)
        facts.pop(finding.check, None)
        yield finding
    yield from (ok(check, fact) for check, fact in facts.items())


def _measure_syncs(directory: Path) -> list[float]:
    """Append to a file without a name and sync it, many times. Returns how long each took, in
    seconds. Errors: OSError."""
    descriptor = os.open(directory, os.O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC, 0o600)
    syncs_s: list[float] = []
    try:
        while len(syncs_s) < SYNCS and sum(syncs_s) < SYNCS_TIMEOUT_S:
            start = time.perf_counter()
            os.write(descriptor, bytes(SYNC_BYTES))
            os.fdatasync(descriptor)
            syncs_s.append(time.perf_counter() - start)
    finally:
        os.close(descriptor)
    return syncs_s


# --- stored data --------------------------------------------------------------------------------


class StoredIdentity(msgspec.Struct, frozen=True):
    """This node's identity, from its state directory. Missing values are ""."""

    node: str = ""
    cluster: str = ""
    ancestors: tuple[str, ...] = ()


class _Unread(LocalError):
    """Some files were not read."""


class _ReadOnlyFiles(DiskFiles):
    """A state directory that is only read, without its lock."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def close(self) -> None:
        """Do nothing, since it holds no lock."""


def identity_in(directory: Path) -> StoredIdentity:
    """The identity in a state directory; an empty one if it cannot be read."""
    files = _ReadOnlyFiles(directory)
    try:
        superblock = read_superblock(files)
        data = files.read(IDENTITY_NAME)
        return StoredIdentity(
            stored_identity(data, IDENTITY_NAME).node if data is not None else "",
            read_cluster(files) if superblock is None else superblock.cluster,
            read_ancestors(files),
        )
    except (OSError, LocalError):  # `check_stored_data` says why
        return StoredIdentity()


def check_stored_data(directory: Path) -> Iterator[Finding]:
    """Check that a daemon would start with the data in a state directory. No finding if it would.
    Takes some three seconds at most."""
    try:
        if not directory.is_dir():
            return
        if holder_of(directory) != 0:
            raise _Unread("a daemon uses it, or this user cannot tell")
        if sum(path.stat().st_size for path in directory.glob("*")) > STORED_BYTES_MAX:
            raise _Unread("there is too much of it for a quick check")
        _read_all(_ReadOnlyFiles(directory))
    except (OSError, LocalError) as error:
        cause = error.__cause__
        is_refused = isinstance(cause, OSError) and cause.errno in REFUSALS
        # A daemon that has just started changes the files, so they may only look damaged.
        if (is_refused or isinstance(error, StorageCorrupt)) and holder_of(directory) == 0:
            what = str(error)
            fix = "see docs/operating/backup.md before you change anything there"
            fix = RECOVERY_HINT if what.endswith(RECOVERY_HINT) else fix
            yield fail("state-dir", what.removesuffix(RECOVERY_HINT).rstrip(". "), fix)
        else:
            how = "muster store check reads everything"
            yield skip("state-dir", f"the stored data was not checked: {error}; {how}")


def _read_all(files: DiskFiles) -> None:
    """Errors: StorageError, _Unread."""
    if not is_replacement_finished(files.names()):
        raise _Unread("a recovery was interrupted, and the next start completes it")
    identity = files.read(IDENTITY_NAME)
    if identity is not None:
        stored_identity(identity, files.describe(IDENTITY_NAME))
    load_promises(read_record(files, WITNESS_NAME), path=files.describe(WITNESS_NAME))
    superblock = read_superblock(files)
    if superblock is not None and not superblock.is_retired:
        read_journal(files, superblock, SnapshotStore(files).newest())


# --- who uses it --------------------------------------------------------------------------------

_LOCKS: Final = Path("/proc/locks")
_PROCESSES: Final = Path("/proc/self/ns/pid")
_ALL_PROCESSES: Final = 0xEFFFFFFC
"""The inode of the host's own PID namespace: PROC_PID_INIT_INO in linux/proc_ns.h."""


def holder_of(directory: Path) -> int | None:
    """The id of the process that holds the lock of a state directory. 0: nobody holds it. None:
    this process cannot see it. -1: the holder runs outside this container and has no id here.

    /proc/locks names the holder, but not the device as `stat` does (btrfs, overlayfs), and in a
    container not all holders. Only if it leaves a doubt, take the lock for an instant: a daemon
    that starts at that moment would fail."""
    path = directory / LOCK_NAME
    try:
        if not path.exists():
            return 0
        locks = _LOCKS.read_text(encoding="ascii") if _LOCKS.exists() else ""
        lock_entry = re.search(rf"FLOCK .* (\d+) \S+:{path.stat().st_ino} ", locks)
        if not lock_entry and locks and _PROCESSES.stat().st_ino == _ALL_PROCESSES:
            return 0
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return int(lock_entry[1]) if lock_entry else -1
    except OSError:
        return None
    return 0
