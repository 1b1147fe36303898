"""`muster replay`: replays a flight recorder's files through the state machines. Asks no daemon.

The exit code 0 means that all decisions are the same as then, and 1 that one differs. Errors have
other codes, and so has a record without decisions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from muster.control.cli.context import Command, Exit
from muster.control.cli.context import exit_of as usual_exit_of
from muster.control.cli.render import Block, Styled
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.base.flight.flight_records import FlightFile
    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster_simulator.replay.replaying import ReplayedRecord, Tally

EXAMPLES = """
muster replay /var/lib/muster                        # both files of the flight recorder
muster replay DIR/n1/state                           # a node of muster dev --dir DIR
muster replay flight-0.rec flight-1.rec --machine failure
muster replay /var/lib/muster --from 120 --to 180    # seconds of the node's clock
muster replay flight-0.rec --json | jq -c 'select(.outcome == "differs")'
"""

HELP = """
FILE is a file of the flight recorder, or a node's state directory. The recorder keeps the input of
each state machine of the node (gossip, Raft, ...). Replay feeds this input to the present version
and shows, indented, what it decides. It always replays the whole record; --from and --to choose
what is shown. Differences are always shown.

Exit codes: 0 all decisions are the same as then, 1 one differs, 2 usage, no flight record, or no
decision to compare, 5 no such file, 6 no permission. See docs/reference/exit-codes.md.
"""

FILE_BYTES_MAX = 64 * 1024 * 1024
"""Several times the size of the largest flight record. Larger files are refused."""


STATES_SHOWN = 9
"""The most state directories that the advice of `_where_instead` names."""


class ReplayStep(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the timeline. `outcome` is, for an event: same, differs, not compared or not
    replayed; for a machine: begins, goes on or lost. `data` and `effects` are complete."""

    schema: str = "muster.replay/1"
    machine: str
    at_s: float
    outcome: str
    event: str = ""
    why: str = ""
    data: Any = None
    effects: list[dict[str, Any]] = []
    shown: list[str] = []
    """Short descriptions of the event and of each effect."""


class ReplayVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The final verdict on one state machine."""

    schema: str = "muster.replay-verdict/1"
    machine: str
    is_machine: bool
    """False for a component, because the record has only its input."""
    same: int
    differing: int
    not_compared: int
    not_replayed: int
    why_not_replayed: str
    first_difference: ReplayStep | None


def arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument(
        "files",
        nargs="+",
        metavar="FILE",
        help="a file of the flight recorder, or a state directory",
    )
    parser.add_argument(
        "--machine", metavar="NAME", help="replay only this state machine, such as failure or raft"
    )
    parser.add_argument(
        "--from", dest="from_s", type=_instant, metavar="S", help="show decisions from this time on"
    )
    parser.add_argument(
        "--to", dest="to_s", type=_instant, metavar="S", help="show decisions up to this time"
    )


def run(args: argparse.Namespace, context: Context) -> int:
    from muster_simulator.replay.replaying import Replay, ReplayOutcome, sorted_by_age

    files = dict(_read(args.files, context))
    _check_machine(args.machine, files)
    _note_builds(files, context)
    try:
        ordered = sorted_by_age(files)
    except ValueError as error:
        raise UsageError(str(error)) from error
    replay = Replay(only=args.machine)
    first, last = _bounds(args)
    for step in replay.steps(ordered):
        if first <= step.at <= last or step.outcome is ReplayOutcome.DIFFERS:
            context.show_item(_shown(step), _step_view)
    for tally in replay.tallies.values():
        context.show_item(_verdict(tally), _verdict_view)
    return _exit_for(replay.tallies.values())


def _exit_for(tallies: Collection[Tally]) -> Exit:
    """Errors: UsageError if no decision could be compared."""
    if not any(tally.same + tally.differing for tally in tallies):
        reason = "no decision could be compared" if tallies else "the files hold no records"
        raise UsageError(f"nothing was replayed: {reason}")
    return Exit.FAILED if any(tally.differing for tally in tallies) else Exit.OK


def exit_of(error: BaseException) -> Exit:
    """The exit code for an error. It is never 1, which is a verdict."""
    if isinstance(error, FileNotFoundError):
        return Exit.NOT_FOUND
    code = usual_exit_of(error)
    return Exit.USAGE if code is Exit.FAILED else code


# --- reading --------------------------------------------------------------------------------------


def _read(paths: list[str], context: Context) -> Iterator[tuple[str, FlightFile]]:
    """Read each file once. Errors: UsageError if one is not a flight record; OSError."""
    from muster.base.flight.flight_records import read_flight_file

    for path in dict.fromkeys(each for named in paths for each in _files_at(named, context)):
        data = _content(path)
        file = read_flight_file(data, path)
        if file.damage:
            context.terminal.note(f"{path}: {file.damage}; muster replays everything before that")
        yield path, file


def _files_at(named: str, context: Context) -> list[str]:
    """`named` itself if it is a file, or the flight record's files in the directory `named`. Empty
    files are left out, with a note."""
    from muster.base.flight.flight_records import FILE_NAMES

    if not Path(named).is_dir():
        return [named]
    paths = [path for name in FILE_NAMES if (path := Path(named) / name).exists()]
    if not paths:
        raise UsageError(f"{named}: no flight record there; {_where_instead(named)}")
    for path in paths:
        if not path.stat().st_size:
            context.terminal.note(f"{path}: empty")
    return [str(path) for path in paths if path.stat().st_size]


def _where_instead(named: str) -> str:
    """Advice if `named` holds no flight record: the state directories below it that do, as in a
    directory of `muster dev`."""
    from muster.base.flight.flight_records import FILE_NAMES

    directory = Path(named)
    paths = [
        path
        for name in FILE_NAMES
        for path in [*directory.glob(f"*/{name}"), *directory.glob(f"*/*/{name}")]
    ]
    states = sorted({str(path.parent) for path in paths})
    if not states:
        return f"its files are called {' and '.join(FILE_NAMES)}"
    more = f", and {len(states) - STATES_SHOWN} more" if len(states) > STATES_SHOWN else ""
    return f"name the state directory of one node: {', '.join(states[:STATES_SHOWN])}{more}"


def _content(path: str) -> bytes:
    with Path(path).open("rb") as handle:
        data = handle.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise UsageError(f"{path}: too large to be a flight recorder's file")
    return data


def _check_machine(wanted: str | None, files: Mapping[str, FlightFile]) -> None:
    """Errors: UsageError if the files have no machine `wanted`. The error names the machines in the
    files."""
    names = sorted(dict.fromkeys(r.machine for file in files.values() for r in file.records))
    if wanted is not None and wanted not in names:
        raise UsageError(f"there is no state machine {wanted!r} in it; it has: {', '.join(names)}")


def _note_builds(files: Mapping[str, FlightFile], context: Context) -> None:
    from muster.version import __version__

    for path, file in files.items():
        if file.build != __version__:
            context.terminal.note(f"{path}: recorded by {file.build}, replayed by {__version__}")


def _bounds(args: argparse.Namespace) -> tuple[float, float]:
    first = 0.0 if args.from_s is None else args.from_s
    last = float("inf") if args.to_s is None else args.to_s
    if first > last:
        raise UsageError(f"--from {first:g} is later than --to {last:g}")
    return first, last


def _instant(text: str) -> float:
    """Seconds of a node's monotonic clock: 0 or more, without an upper limit."""
    import argparse

    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value < float("inf"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a time in seconds")
    return value


# --- showing --------------------------------------------------------------------------------------


def _shown(step: ReplayedRecord) -> ReplayStep:
    from muster_simulator.replay.replaying import summarize

    summaries = [summarize(step.event, step.kind)] if step.kind else []
    return ReplayStep(
        machine=step.machine,
        at_s=step.at,
        outcome=step.outcome.value,
        event=step.kind,
        why=step.why,
        data=_plain(step.event),
        effects=[{"type": type(e).__name__, "data": _plain(e)} for e in step.effects],
        shown=[*summaries, *(summarize(effect) for effect in step.effects)],
    )


def _plain(value: Any) -> Any:
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_unknown)


def _unknown(value: Any) -> Any:
    return dict(value) if isinstance(value, Mapping) else str(value)


def _verdict(tally: Tally) -> ReplayVerdict:
    first = tally.first_difference
    return ReplayVerdict(
        machine=tally.machine,
        is_machine=tally.is_machine,
        same=tally.same,
        differing=tally.differing,
        not_compared=tally.not_compared,
        not_replayed=tally.not_replayed,
        why_not_replayed=tally.why_not_replayed,
        first_difference=None if first is None else _shown(first),
    )


_REPLAYED = {"differs": "bad", "lost": "warn", "not replayed": "dim"}


def _step_view(item: ReplayStep) -> list[Block]:
    """One record of a flight, with what this version decides indented below it."""
    event, *effects = item.shown or [item.outcome]
    style = _REPLAYED.get(item.outcome, "")
    blocks: list[Block] = [Styled(f"{item.at_s:12.3f}  {item.machine:<10}  {event}", style)]
    blocks += [f"{'':30}{effect}" for effect in effects]
    if item.outcome == "differs":
        now = "now it decides this" if effects else "now it decides nothing"
        blocks.append(Styled(f"{'':26}DIFFERS: {item.why}; {now}", "bad"))
    elif item.why and item.outcome in ("same", "lost"):
        blocks.append(Styled(f"{'':26}{item.why}", style))
    return blocks


def _verdict_view(item: ReplayVerdict) -> list[Block]:
    """The result of replaying one state machine."""
    if not item.is_machine:
        received = f"received {_events(item.not_replayed)}"
        return [f"{item.machine}: {received}; components cannot be replayed"]
    return [Styled(f"{item.machine}: {'; '.join(_replayed(item))}", _replay_style(item))]


def _replayed(item: ReplayVerdict) -> Iterator[str]:
    compared = item.same + item.differing
    if (first := item.first_difference) is not None:
        yield f"{_events(compared)}, {item.differing} decided differently"
        yield f"first differing decision at {first.at_s:.3f} ({first.event})"
    else:
        yield (
            f"{_events(compared)}, all decisions are the same as then"
            if compared
            else "no decision compared"
        )
    if item.not_compared:
        yield f"{item.not_compared} have no recorded decision to compare"
    if item.not_replayed:
        yield f"{_events(item.not_replayed)} cannot be replayed: {item.why_not_replayed}"


def _replay_style(item: ReplayVerdict) -> str:
    if item.differing:
        return "bad"
    return "warn" if item.not_replayed or not item.same else "good"


def _events(count: int) -> str:
    return f"{count:,} event{'' if count == 1 else 's'}"


REPLAY = Command(run, EXAMPLES, arguments, asks_daemon=False, exit_of=exit_of)
