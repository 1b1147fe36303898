"""`muster store`: writes, checks and restores backups of the store, and checks a state directory.

A running daemon makes the backup, and sets the limit. The other verbs work on files only, and a
state directory must not be in use by a daemon.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs, size
from muster.control.cli.render import Block, Styled
from muster.store.commands import recovery
from muster.store.commands.contents import Contents, counted, outline_of
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.units import format_size, short_size

if TYPE_CHECKING:
    import argparse

    from muster.base.files import Files
    from muster.control.cli.requests import Requests
    from muster.store.disk.backups import Backup
    from muster_protocol.control.store import BackupHeader, BackupItem, LimitResult
    from muster_protocol.store.registry import Registry

EXAMPLES = """
muster store backup /var/backups/muster.backup     # while the daemon runs
muster store check /var/backups/muster.backup      # is it complete, and what is in it?
muster store check                                 # the state directory of a stopped node
muster store restore /var/backups/muster.backup    # create a new cluster on this stopped node
muster store limit 4GiB                            # more space for the data of agents
"""

RESTORE_HELP = """
The node starts a new cluster, alone, with the data of the backup. The other nodes then join it with
an empty state directory. Revisions and fencing tokens continue from the time in microseconds, so
check this host's clock. The previous contents of the state directory stay there as aside-*. The
original cluster of the backup, if it still runs, is not affected. docs/operating/backup.md
describes all steps.
"""


class BackupResult(msgspec.Struct, frozen=True, kw_only=True):
    """A backup that was written or checked. `sha256` is the digest of the state in it, which can be
    compared with `StateResult.digest`."""

    schema: str = "muster.store-backup/1"
    file: str
    cluster: str
    label: str
    node: str
    build: str
    wall: float
    revision: int
    version: int
    keys: int | None
    bytes: int
    sha256: str
    contents: Contents


class StateResult(msgspec.Struct, frozen=True, kw_only=True):
    """A state directory that is sound."""

    schema: str = "muster.store-check/1"
    directory: str
    node: str
    cluster: str
    revision: int
    keys: int
    first_index: int
    last_index: int
    term: int
    snapshot_index: int
    digest: str


class RestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a restore. New revisions continue from `revision`."""

    schema: str = "muster.store-restore/1"
    directory: str
    node: str
    cluster: str
    was: str
    revision: int
    keys: int
    contents: Contents


SALVAGE_TIMEOUT_S: Final = 600.0
"""The daemon reads all its pages before it sends the first item."""

ENDED: Final = "the daemon stopped before the backup was complete; no file was written"
LACKS: Final = "not in it: shared data and volumes (muster backup saves them, too), and the secret"
STALE: Final = (
    "this backup is one node's own replica: it may lack newer writes, and may hold writes "
    "that were never confirmed"
)


def arguments(parser: Parser) -> None:
    verbs = Verbs(parser)
    backup = verbs.add("backup", "back up the store to a file, without shared data and volumes")
    backup.add_argument("file", metavar="FILE")
    backup.add_argument("--force", action="store_true", help="replace the file if it exists")
    backup.add_argument(
        "--stale",
        action="store_true",
        help="read this node's own replica, which may be old, without asking the quorum",
    )
    check = verbs.add(
        "check", "verify a backup, or the state directory of a stopped node (offline)"
    )
    check.add_argument(
        "file", metavar="FILE", nargs="?", help="the backup (default: check the state directory)"
    )
    recovery.add_state_options(check)
    restore = verbs.add("restore", "restore a backup of the store as a new cluster (offline)")
    restore.epilog = RESTORE_HELP
    restore.add_argument("file", metavar="FILE")
    restore.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    recovery.add_state_options(restore)
    limit = verbs.add("limit", "show or set how much the store may hold")
    limit.add_argument("size", metavar="SIZE", type=size, nargs="?", help="256MiB to 8GiB")


def run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "backup":
        return _backup(args, context)
    verbs = {"check": _check, "restore": _restore, "limit": _limit}
    verbs[args.verb](args, context)
    return Exit.OK


def _limit(args: argparse.Namespace, context: Context) -> None:
    context.show(context.client.admin.store_limit(limit_bytes=args.size), _limit_view)


# --- taking one -----------------------------------------------------------------------------------


def _backup(args: argparse.Namespace, context: Context) -> int:
    path = Path(args.file)
    if args.file == "-":
        raise UsageError("name the file for the backup")
    if not path.parent.is_dir():
        raise LocalError(f"{path.parent}: no such directory")
    if path.is_dir():
        raise LocalError(f"{path} is a directory: name a file in it")
    if path.exists() and not path.is_file():
        raise LocalError(f"{path} is not a regular file: muster does not replace it")
    if path.exists() and not args.force:
        raise LocalError(f"{path} exists: use --force to replace it")

    def request(requests: Requests, *, salvage: bool) -> Iterator[BackupItem]:
        return requests.store_backup(stale=args.stale, salvage=salvage)

    saved = save_store(context, request, path, replace=args.force)
    result = _described(path, saved.backup, saved.contents)
    context.show(result, _written_view)
    if args.stale:
        context.terminal.note(STALE)
    if saved.lacks:
        context.terminal.error(f"the backup lacks agents: {saved.lacks}")
    return Exit.FAILED if saved.lacks else Exit.OK


class SavedStore(NamedTuple):
    """A new backup. `records`: the cluster's own records in it. `lacks`: names the agents that
    damaged pages have cost."""

    backup: Backup
    file_sha256: str
    records: Registry
    contents: Contents
    lacks: str


class BackupRequest(Protocol):
    """Asks a daemon for the store."""

    def __call__(self, requests: Requests, /, *, salvage: bool) -> Iterator[BackupItem]: ...


def save_store(
    context: Context, request: BackupRequest, path: Path, *, replace: bool
) -> SavedStore:
    """Write the store to a file. Errors: MusterError, OSError."""
    from muster.client.errors import Failed
    from muster.control.cli.failover import repeated
    from muster_protocol.base.features import SALVAGE

    def attempt(requests: Requests, *, salvage: bool) -> SavedStore:
        return repeated(context, lambda: _write(request(requests, salvage=salvage), path, replace))

    try:
        return attempt(context.requests, salvage=False)
    except Failed:  # such as at a damaged page, which another voter may have repaired by now
        context.client.admin.whoami()
        if not ((server := context.client.server) and SALVAGE.in_control(server.minor)):
            raise
    context.terminal.note("the store could not be read: verifying its pages, and trying again")
    return attempt(context.requests.with_timeout(SALVAGE_TIMEOUT_S), salvage=True)


def _write(items: Iterator[BackupItem], path: Path, replace: bool) -> SavedStore:
    from muster.control.cli.failover import Interrupted
    from muster.store.commands.tally import Tally
    from muster.store.disk.backups import BACKUP_FORMAT, BackupFileHeader, write_backup

    first = next(items, None)
    if first is None:
        raise Interrupted(ENDED)
    sent: BackupHeader | None = first.header
    assert sent is not None, "the header comes first"
    header = BackupFileHeader(format=BACKUP_FORMAT, **msgspec.structs.asdict(sent))
    lacks = ""

    def slices() -> Iterator[bytes]:
        nonlocal lacks
        for count, item in enumerate(items):
            if item.slices is not None:
                if item.slices != count:
                    raise LocalError(f"only {count} of {item.slices} parts of the backup arrived")
                lacks = item.lacks
                return
            yield item.slice
        raise Interrupted(ENDED)

    tally = Tally()
    backup, file_sha256 = write_backup(path, header, tally.counting(slices()), replace=replace)
    return SavedStore(backup, file_sha256, *outline_of(backup, tally), lacks)


def _described(path: Path, backup: Backup, contents: Contents) -> BackupResult:
    fields = msgspec.structs.asdict(backup.header)
    del fields["format"], fields["voters"]
    return BackupResult(
        file=str(path),
        keys=contents.keys,
        bytes=backup.size_bytes,
        sha256=backup.sha256,
        contents=contents,
        **fields,
    )


# --- on files alone -------------------------------------------------------------------------------


def _check(args: argparse.Namespace, context: Context) -> None:
    if args.file is not None:
        if args.state_dir is not None or args.config is not None:
            raise UsageError("muster store check: give either FILE or --state-dir, not both")
        _check_backup(Path(args.file), context)
        return
    directory, _ = recovery.state_directory_and_name(args, context)
    with recovery.initialized_state(directory) as files:
        stored = recovery.stored_voter(files)
        digest = stored.registry.digest()  # this reads and verifies all pages
    journal = stored.journal
    registry = stored.registry
    result = StateResult(
        directory=str(directory),
        node=stored.superblock.node,
        cluster=stored.superblock.cluster,
        revision=registry.revision,
        keys=len(registry),
        first_index=journal.first_index,
        last_index=journal.last_index,
        term=journal.current_term,
        snapshot_index=journal.manifest.last.index if journal.manifest is not None else 0,
        digest=digest,
    )
    context.show(result, _state_view)


def _check_backup(path: Path, context: Context) -> None:
    from muster.store.disk.backups import read_backup

    backup = read_backup(path)
    context.show(_described(path, backup, outline_of(backup)[1]), _backup_view)


def _restore(args: argparse.Namespace, context: Context) -> None:
    from muster.store.disk.backups import opened_backup

    with opened_backup(Path(args.file)) as backup:
        _restore_from(backup, args, context)


def _restore_from(backup: Backup, args: argparse.Namespace, context: Context) -> None:
    from muster.base.identity import load_or_create, read_machine_id
    from muster.base.world import SystemEntropy
    from muster.store.disaster_recovery import restore

    _, contents = outline_of(backup)
    directory, _ = recovery.state_directory_and_name(args, context)
    machine = read_machine_id()  # before we are the directory's owner, who may see less than root
    if not directory.is_dir():
        raise LocalError(
            f"{directory} does not exist: create it, owned by the daemon's user and with mode 0700"
        )
    with recovery.opened_state(directory) as files:
        former = present_cluster(files, directory)
        if not args.yes:
            _ask(directory, former, context)
        entropy = SystemEntropy()
        identity, _ = load_or_create(files, entropy, machine=machine)
        wall = time.time()
        new, revision = restore(files, identity.node_id, backup, entropy, wall=wall)
    recovery.warn_of_clock(revision, context, wall=wall)
    result = RestoreResult(
        directory=str(directory),
        node=new.node,
        cluster=new.cluster,
        was=backup.header.cluster,
        revision=revision,
        keys=contents.keys,
        contents=contents,
    )
    context.show(result, _restored_view)


def present_cluster(files: Files, directory: Path) -> str:
    """The cluster of a directory that is about to get a backup; "" if it has none. Errors:
    LocalError if it cannot take one."""
    from muster.base.identity import IDENTITY_NAME
    from muster.store.disk.state_replacement import WITNESS_NAME
    from muster.store.disk.superblock import read_superblock

    names = {*files.names()} - {"lost+found"}
    if names and IDENTITY_NAME not in names:
        raise LocalError(
            f"{directory} holds other files, but no node's state: use a directory of its own"
        )
    if WITNESS_NAME in names:
        raise recovery.NoSeat(
            "this node is a witness, which keeps no data: restore on another node, "
            "or move the state directory away and set cluster.witness = false; "
            "nothing changed"
        )
    superblock = read_superblock(files)
    return superblock.cluster if superblock is not None else ""


def _ask(directory: Path, cluster: str, context: Context) -> None:
    """Ask for confirmation. Errors: as `Context.is_confirmed`; LocalError after a no."""
    seat = f"It leaves its present cluster {cluster[:8]}. " if cluster else ""
    what = f"The node in {directory} will create a new cluster from this backup."
    if not context.is_confirmed(f"{what} {seat}Go on?"):
        raise LocalError("the backup was not restored")


# --- output ---------------------------------------------------------------------------------------


def _limit_view(result: LimitResult) -> list[Block]:
    """The limit, and the disk space for a full store and a second copy during a repair."""
    disk = format_size(result.limit_bytes * 5 // 2)
    return [
        f"the store has {format_size(result.store_bytes)} of {format_size(result.limit_bytes)}",
        f"when it is full, each voter needs {disk} of disk space for it",
    ]


def _written_view(result: BackupResult) -> list[Block]:
    """The file and the size of a new backup."""
    return [
        Styled(f"{result.file}: revision {result.revision}, {short_size(result.bytes)}", "good"),
        f"sha256 of the state: {result.sha256}",
        f"the file holds {result.contents.summary()}: protect it like the store itself",
        LACKS,
    ]


def _backup_view(result: BackupResult) -> list[Block]:
    """The origin and size of a backup."""
    made = datetime.datetime.fromtimestamp(result.wall, datetime.UTC)
    return [
        Styled(f"{result.file}: whole", "good"),
        f"{result.contents.summary()} at revision {result.revision}, {short_size(result.bytes)}",
        f"made {made:%Y-%m-%d %H:%M:%S} UTC on {result.node} by muster {result.build}",
        f"of cluster {result.cluster} ({result.label}), version {result.version}",
        f"sha256 of the state: {result.sha256}",
        LACKS,
    ]


def _state_view(result: StateResult) -> list[Block]:
    """The state that was found on the disk."""
    upto = result.snapshot_index
    snapshot = f"a snapshot up to {upto}" if upto else "no snapshot"
    log = f"log from entry {result.first_index} to {result.last_index}, term {result.term}"
    return [
        Styled(f"{result.directory}: sound", "good"),
        f"{counted(result.keys, 'key')} at revision {result.revision}",
        f"{log}; {snapshot}",
        f"node {result.node}, cluster {result.cluster}",
        f"digest of the state: {result.digest}",
    ]


def _restored_view(result: RestoreResult) -> list[Block]:
    """The restored state, and the next steps."""
    state = f"{result.contents.summary()}; revisions continue from {result.revision}"
    return [
        Styled(f"{result.directory}: {state}", "good"),
        f"new cluster {result.cluster}, from a backup of {result.was}",
        LACKS,
        *result.contents.repeats(),
        (
            "next: start this node's daemon, then the other nodes, each with an empty state "
            "directory"
        ),
    ]


STORE = Command(run, EXAMPLES, arguments, exit_of=recovery.exit_of)
