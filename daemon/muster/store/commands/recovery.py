"""`muster raft recover`: continue when a majority of the voters is lost for good. It works on
files, and asks no daemon. A survey is the report of one node's Raft state.

`store.raft.survivors` decides, and `store.disaster_recovery` changes the files. This
module asks the operator for confirmation first.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from muster.control.cli.context import Context, Exit
from muster.control.cli.context import exit_of as usual
from muster.store.commands import recovery_views as views
from muster_protocol.errors import LocalError, StorageError, UsageError

if TYPE_CHECKING:
    import argparse

    from muster.base.files import DiskFiles
    from muster.control.cli.parser import Parser
    from muster.store.disaster_recovery import StoredVoter
    from muster_protocol.store.raft.survivors import Survey, SurvivorRanking

SUMMARY = "recover quorum after the permanent loss of most voters (offline)"

EXAMPLES = """
muster raft recover --inspect --json > web1.json   # on each survivor, with its daemon stopped
muster raft recover --inspect web1.json web2.json  # which one has most data, what may be lost
muster raft recover web2.json                      # on the best one: show this, ask, recover
muster raft recover --yes --as-of 7/1204 web2.json # the same in a script
muster raft recover --rejoin CLUSTER               # on all other nodes, also if they return later
"""

HELP = """
Recovery loses the writes that only dead nodes had stored. Use it only if those nodes will not come
back.

Muster deletes nothing: the previous contents of the state directory stay there as aside-*.
docs/operating/recovery.md describes all steps.

Exit codes: 0 done; 1 failed or cancelled (a daemon runs; a disk error); 2 usage (not a survey;
surveys of two clusters); 5 no state in the directory, or not a voter's; 6 no permission; 8 refused,
nothing changed: the survivors are a majority, another survivor has more data, or the log does not
end at --as-of.
"""

SURVEY_BYTES_MAX = 1024 * 1024
"""Larger files are refused. A survey with a thousand voters is far smaller."""

ID_CHARACTERS = 8
"""The length of the short id that the operator has to type."""


class RankingResult(msgspec.Struct, frozen=True, kw_only=True):
    """The survivors, the best first."""

    schema: str = "muster.raft-ranking/1"
    cluster: str
    best: str
    survivors: list[Survey]
    voters: int
    majority: int
    has_quorum: bool
    missing: list[str]
    """Node ids of the voters without a survey."""
    may_lose_acknowledged: bool
    certain_index: int
    witness: Survey | None = None
    """The survey of the witness, if there is one. Its log end is the last write that the witness
    knows of."""
    lacks_marked: bool = False
    """Whether the best survivor's log ends before the last write that the witness knows of."""


class RecoverResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `muster raft recover`."""

    schema: str = "muster.raft-recover/1"
    node: str
    cluster: str
    was: str
    last_term: int
    last_index: int
    revision: int
    """New revisions continue from here."""
    keys: int
    may_lose_acknowledged: bool
    fenced: list[str]
    """Ids of the nodes that lost their seats."""


class RejoinResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `muster raft recover --rejoin`."""

    schema: str = "muster.raft-rejoin/1"
    cluster: str
    was: str
    had_seat: bool


class AsOf(NamedTuple):
    """The end of a log."""

    last_term: int
    last_index: int


def as_of(text: str) -> AsOf:
    """Parse TERM/INDEX. Errors: ArgumentTypeError."""
    import argparse

    match = re.fullmatch(r"(\d{1,18})/(\d{1,18})", text, re.ASCII)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not TERM/INDEX, such as 7/1204")
    return AsOf(int(match[1]), int(match[2]))


def cluster_id(text: str) -> str:
    """`text`, if it is a cluster id. Errors: ArgumentTypeError if not."""
    import argparse

    if re.fullmatch(r"[0-9a-f]{32}", text) is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a cluster id: expected 32 hexadecimal digits, as in `muster "
            "status --json`"
        )
    return text


def arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument(
        "surveys",
        nargs="*",
        metavar="FILE",
        help="surveys of other survivors, made there with --inspect --json",
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument(
        "--inspect",
        action="store_true",
        help="change nothing; show this node's state, or compare the FILEs",
    )
    what.add_argument(
        "--rejoin",
        metavar="CLUSTER",
        type=cluster_id,
        help="make this node join the recovered cluster with this id",
    )
    add_state_options(parser)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument(
        "--as-of",
        metavar="TERM/INDEX",
        type=as_of,
        help="with --yes: the end of this node's log, as shown by --inspect",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    if args.rejoin is not None:
        return _rejoin(args, context)
    others = [read_survey(path) for path in args.surveys]
    if args.inspect:
        return _inspect(args, others, context)
    if args.yes and args.as_of is None:
        raise UsageError("--yes needs --as-of TERM/INDEX, the end of this node's log")
    if context.as_json and not args.yes:
        raise UsageError("--json needs --yes, because muster cannot ask for confirmation in JSON")
    return _recover(args, others, context)


# --- inspecting -----------------------------------------------------------------------------------


def _inspect(args: argparse.Namespace, others: list[Survey], context: Context) -> int:
    from muster_protocol.store.raft.survivors import rank

    if others:
        context.show(_ranking_result(rank(others)), views.ranking)
        return Exit.OK
    directory, name = state_directory_and_name(args, context)
    with initialized_state(directory) as files:
        witness = _witness(files, name)
        survey = stored_voter(files, context).survey(name) if witness is None else witness
    context.show(survey, views.survey)
    return Exit.OK


def _ranking_result(ranking: SurvivorRanking) -> RankingResult:
    return RankingResult(
        cluster=ranking.best.cluster,
        best=ranking.best.node,
        survivors=list(ranking.surveys),
        voters=ranking.voters,
        majority=ranking.majority,
        has_quorum=ranking.has_quorum,
        missing=[voter.node for voter in ranking.missing],
        may_lose_acknowledged=ranking.may_lose_acknowledged,
        certain_index=ranking.certain_index,
        witness=ranking.witness,
        lacks_marked=ranking.lacks_marked,
    )


def read_survey(path: str) -> Survey:
    """Errors: UsageError if the file is not a survey; OSError."""
    from muster.base.config.text_files import read_text
    from muster_protocol.store.raft.survivors import Survey

    text = read_text(path, bytes_max=SURVEY_BYTES_MAX)
    try:
        return msgspec.json.decode(text, type=Survey)
    except msgspec.DecodeError as error:
        hint = "make one with: muster raft recover --inspect --json"
        raise UsageError(f"{path} is not a survey of a node ({error}); {hint}") from error


# --- recovering -----------------------------------------------------------------------------------


def _recover(args: argparse.Namespace, others: list[Survey], context: Context) -> int:
    directory, name = state_directory_and_name(args, context)
    with initialized_state(directory) as files:
        if _witness(files, name) is not None:
            raise NoSeat("this node is a witness, which has no data: recover another survivor")
        stored = stored_voter(files, context)
        mine = stored.survey(name)
        ranking = ranked(mine, others)
        if not args.yes:
            context.terminal.draw(views.ranking(_ranking_result(ranking)))
        reason = why_not(ranking, mine, args.as_of, is_damaged=stored.is_damaged)
        if reason:
            context.terminal.error(f"{reason[0]}; nothing changed", reason[1])
            return Exit.CONFLICT
        if not args.yes and not _is_confirmed(mine, context):
            context.terminal.note("nothing changed")
            return Exit.FAILED
        result = force_new_cluster(files, stored, ranking, mine, context)
    context.show(result, views.recovered)
    return Exit.OK


def ranked(mine: Survey, others: list[Survey]) -> SurvivorRanking:
    """Compare this node with the other survivors. Errors: as `survivors.rank`."""
    from muster_protocol.store.raft.survivors import rank

    return rank([mine, *(survey for survey in others if survey != mine)])


def force_new_cluster(
    files: DiskFiles, stored: StoredVoter, ranking: SurvivorRanking, mine: Survey, context: Context
) -> RecoverResult:
    """Make this node the only voter of a new cluster. Errors: StorageError."""
    from muster.base.world import SystemEntropy
    from muster.store.disaster_recovery import recover

    wall = time.time()
    superblock = recover(files, stored, SystemEntropy(), wall=wall)
    warn_of_clock(stored.registry.revision, context, wall=wall)
    return RecoverResult(
        node=mine.node,
        cluster=superblock.cluster,
        was=mine.cluster,
        last_term=mine.last_term,
        last_index=mine.last_index,
        revision=stored.registry.revision,
        keys=mine.keys,
        may_lose_acknowledged=ranking.may_lose_acknowledged,
        fenced=[voter.node for voter in mine.voters if voter.node != mine.node],
    )


def warn_of_clock(first_revision: int, context: Context, *, wall: float) -> None:
    """Warn if the fencing tokens of a new cluster may be lower than those of an earlier one."""
    from muster_protocol.store.revisions import clock_warning

    if warning := clock_warning(first_revision, wall=wall):
        context.terminal.note(f"warning: {warning}")


def why_not(
    ranking: SurvivorRanking, mine: Survey, wanted: AsOf | None, *, is_damaged: bool = False
) -> tuple[str, str] | None:
    """The reason why this node must not be recovered, and advice; None if it may be recovered.
    The only voter of a cluster may be if it `is_damaged`: it cannot apply a log that needs a lost
    page."""
    if ranking.has_quorum and not (is_damaged and ranking.voters == 1):
        here = f"{ranking.surviving} of {ranking.voters} voters survive"
        return (f"{here}, which is a majority: the quorum is not lost", "start their daemons")
    if ranking.best.rank > mine.rank:
        return (
            f"{ranking.best.name} has more of the log than this node",
            "recover that node, and let this one rejoin",
        )
    if wanted is not None and wanted != mine.rank:
        there = f"not at {wanted.last_term}/{wanted.last_index}"
        return (
            f"this node's log ends at {mine.last_term}/{mine.last_index}, {there}",
            "muster raft recover --inspect",
        )
    return None


def _is_confirmed(mine: Survey, context: Context) -> bool:
    """Ask the operator for confirmation. Errors: UsageError if the input is not a terminal."""
    if not context.may_prompt:
        raise UsageError(
            "cannot ask for confirmation without a terminal: use --yes --as-of TERM/INDEX"
        )
    context.terminal.ask(
        f"Type the first {ID_CHARACTERS} characters of the cluster's id to go on: "
    )
    return context.stdin.readline(100).strip() == mine.cluster[:ID_CHARACTERS].encode()


def _rejoin(args: argparse.Namespace, context: Context) -> int:
    from muster.base.world import SystemEntropy
    from muster.store.disk.state_replacement import finish_replacement, read_cluster, rejoin
    from muster_protocol.types import ClusterId

    if args.surveys or args.as_of is not None:
        raise UsageError("--rejoin takes no FILE and no --as-of")
    directory, _ = state_directory_and_name(args, context)
    with initialized_state(directory) as files:
        superblock = finish_replacement(files)
        old = superblock.cluster_id if superblock is not None else read_cluster(files)
        if old == args.rejoin and superblock is not None and not superblock.is_retired:
            context.terminal.error(
                f"this node still belongs to cluster {old[:ID_CHARACTERS]}; nothing changed",
                "give the id of the recovered cluster: run muster status --json there",
            )
            return Exit.CONFLICT
        if not args.yes and not _gives_up(old, superblock is not None, context):
            return Exit.FAILED
        token = SystemEntropy().token_bytes(8).hex()
        rejoin(files, ClusterId(args.rejoin), token=token, old=old)
    result = RejoinResult(cluster=args.rejoin, was=old, had_seat=superblock is not None)
    context.show(result, views.rejoined)
    return Exit.OK


def _gives_up(old: str, has_seat: bool, context: Context) -> bool:
    """Ask the operator for confirmation. Errors: as `Context.is_confirmed`."""
    what = "seat and log in" if has_seat else "place in"
    whose = f"cluster {old[:ID_CHARACTERS]}" if old else "any cluster"
    return context.is_confirmed(f"This node gives up its {what} {whose}. Go on?")


# --- the state directory --------------------------------------------------------------------------


def add_state_options(parser: Parser) -> None:
    """Add the options that `state_directory_and_name` reads."""
    parser.add_argument("--state-dir", metavar="DIR", help="default: the configured one")
    parser.add_argument(
        "--config", metavar="FILE", help="configuration file that names the state directory"
    )


def state_directory_and_name(args: argparse.Namespace, context: Context) -> tuple[Path, str]:
    """The state directory, and a name of this node for messages. Errors: ConfigError."""
    if args.state_dir is not None:
        return Path(args.state_dir), args.state_dir
    from muster.base.config.load import ConfigHost, load_paths_only
    from muster.base.identity import default_name

    host = ConfigHost(context.environ, os.geteuid(), os.uname().nodename)
    node = load_paths_only(args.config, host=host).config.node
    return Path(node.state_dir), node.name or default_name()


@contextlib.contextmanager
def opened_state(directory: Path) -> Iterator[DiskFiles]:
    """Lock and open the state directory, and run the block with the rights of its owner. The daemon
    could not read files that root creates there.

    Errors: LocalError while a daemon runs; StorageError, OSError.
    """
    from muster.base.files import DiskFiles

    _load_program()
    with as_owner(directory):
        try:
            files = DiskFiles(directory)
        except StorageError:
            raise
        except LocalError as error:
            raise LocalError(f"{directory} is in use: stop this node's daemon first") from error
        try:
            yield files
        finally:
            files.close()


def initialized_state(directory: Path) -> contextlib.AbstractContextManager[DiskFiles]:
    """Open the directory with `opened_state`, but only if it already holds a node's state.

    Errors: FileNotFoundError if it holds none; those of `opened_state`.
    """
    from muster.base.identity import IDENTITY_NAME

    if not (directory / IDENTITY_NAME).is_file():
        raise FileNotFoundError(
            errno.ENOENT, "this directory holds no node's state", str(directory)
        )
    return opened_state(directory)


def _load_program() -> None:
    """Import now the modules that are needed later, when this process runs as the directory's
    owner. That user may be unable to read a program that root has installed for itself (with pipx,
    or as a checkout below /root)."""
    own = ("muster.store.disaster_recovery", "muster.base.sqlite_pages")
    for module in (*own, "muster_protocol.agents.stored_agents", "rich.console", "rich.table"):
        importlib.import_module(module)


@contextlib.contextmanager
def as_owner(directory: Path) -> Iterator[None]:
    """Run the block with the rights of the directory's owner. With root's rights, a link that the
    daemon's user has put there could lead to any file. Errors: OSError; PermissionError if this
    user is neither the owner nor root."""
    me = os.geteuid()
    owner = directory.stat()
    if me not in (0, owner.st_uid):
        raise PermissionError(errno.EACCES, "it belongs to another user", str(directory))
    if me == owner.st_uid:
        yield
        return
    group = os.getegid()
    os.setegid(owner.st_gid)
    os.seteuid(owner.st_uid)
    try:
        yield
    finally:
        os.seteuid(me)
        os.setegid(group)


def _witness(files: DiskFiles, name: str) -> Survey | None:
    """Errors: StorageError."""
    from muster.store.disaster_recovery import witness_survey

    return witness_survey(files, name)


def stored_voter(files: DiskFiles, context: Context | None = None) -> StoredVoter:
    """The voter's state on disk. With a `context`, it goes on without damaged pages, and names
    their agents there. Errors: NoSeat if this node is not a voter; StorageError."""
    from muster.store.disaster_recovery import read_voter
    from muster_protocol.agents.stored_agents import described, described_keys

    stored = read_voter(files, salvages=context is not None)
    if stored is None:
        raise NoSeat(f"this node is not a voter: there is no log in {files.directory}")
    if context is not None and stored.loss:
        effect = "a recovery from this node loses them, but another survivor may have them"
        context.terminal.note(f"warning: {described(stored.loss)}: {effect}")
    if context is not None and stored.uncertain:
        effect = "may lack their last changes, or have one that was refused"
        context.terminal.note(f"warning: these {effect}: {described_keys(stored.uncertain)}")
    return stored


class NoSeat(LocalError):
    """The directory holds no voter's data that could be recovered."""


def exit_of(error: BaseException) -> Exit:
    """The exit code for an error. Missing state has a code of its own."""
    return Exit.NOT_FOUND if isinstance(error, NoSeat | FileNotFoundError) else usual(error)
