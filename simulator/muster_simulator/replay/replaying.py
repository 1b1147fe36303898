"""Run state machines again on their recorded events, and compare their decisions.

A state machine is made from its init values. If its beginning is not in the record, it goes on from
a memory (a checkpoint of its state). It then runs until the record ends or has a gap, and ignores
later memories, because the replay should show what this code makes of all events. Decisions are
compared by the checksum of their effects. After a difference, the state machine goes on with the
state that *this* code gave it. Further differences may only follow from the first one, so the first
is reported.

A file may contain anything, so all exceptions of a state machine are caught. An exception is
reported like a decision, and ends the state machine.

**Which machines.** List the state machines that can be replayed: those that components' modules
name in `MACHINES`.

A component without a state machine is not replayed. But the record holds its events, and `muster
replay` shows them.

**Summaries.** Shorten events and effects for a timeline.

The text may contain data from other nodes, so clean it before showing it
(`control.cli.render`).
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from muster.base.config.schema import component_modules
from muster.base.flight.flight_records import (
    Begun,
    FlightFile,
    FlightRecord,
    Handled,
    Lost,
    checksum,
)
from muster.base.flight.names import short_name
from muster.base.flight.tape import Replayable
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address


class MachineKind(msgspec.Struct, frozen=True):
    """One kind of state machine, with decoders for its records."""

    replayable: Replayable
    init: Decoder[Any]
    events: Mapping[str, Decoder[Any]]


def _kinds() -> Iterator[tuple[str, MachineKind]]:
    for _, module in component_modules():
        machines = getattr(importlib.import_module(module), "MACHINES", {})
        for name, replayable in machines.items():
            events = (*replayable.events, DeadlineReached)
            decoders = {short_name(event): Decoder(event) for event in events}
            yield name, MachineKind(replayable, Decoder(replayable.init), decoders)


KINDS: Final[Mapping[str, MachineKind]] = dict(_kinds())
"""The kinds of state machines, by the names of their tapes."""

WIDTH: Final = 160
"""The length of one event or effect: two lines of a usual terminal."""

ITEMS_SHOWN: Final = 4
DEPTH_WHOLE: Final = 2
"""A message in a packet's list is shown whole, and its nested values by name and first field."""

DEPTH_MAX: Final = 6
TEXT_SHOWN: Final = 60
ID_SHOWN: Final = 8

_ID = re.compile(r"[0-9a-f]{32}")


def summarize(value: Any, kind: str = "") -> str:
    """One line of at most `WIDTH`. `kind` is put before a value that has lost its type."""
    text = _summary(value, 0)
    if kind and _names(value) is None and not text.startswith(kind):
        text = f"{kind} {text}"
    return text if len(text) <= WIDTH else f"{text[: WIDTH - 1]}…"


def _summary(value: Any, depth: int) -> str:
    if depth > DEPTH_MAX:
        return "…"
    if isinstance(value, Address):
        return str(value)
    if isinstance(value, enum.Enum):
        return value.name.lower()
    if isinstance(value, str):
        return _text(value)
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    if isinstance(value, float):
        return f"{value:.3f}".rstrip("0").rstrip(".")
    if isinstance(value, tuple | list):
        return _several([_summary(each, depth + 1) for each in value[:ITEMS_SHOWN]], len(value))
    if isinstance(value, Mapping):
        shown = list(value.items())[:ITEMS_SHOWN]
        pairs = [f"{_summary(k, depth + 1)}={_summary(v, depth + 1)}" for k, v in shown]
        return _several(pairs, len(value))
    return _structure(value, depth)


def _text(value: str) -> str:
    if _ID.fullmatch(value):
        return value[:ID_SHOWN]
    shown = value if len(value) <= TEXT_SHOWN else f"{value[: TEXT_SHOWN - 1]}…"
    return shown if shown.isascii() and shown.isidentifier() else repr(shown)


def _several(items: list[str], count: int) -> str:
    rest = [f"… {count - len(items)} more"] if count > len(items) else []
    return f"[{', '.join([*items, *rest])}]"


def _structure(value: Any, depth: int) -> str:
    """`Name field=value ...`, without empty fields."""
    names = _names(value)
    if names is None:
        return str(value)
    fields = [(name, getattr(value, name, None)) for name in names]
    shown = [
        f"{name}={_summary(field, depth + 1)}"
        for name, field in fields
        if field is not None and field != "" and field != () and field != {}
    ]
    name = type(value).__name__
    if not shown:
        return name
    if depth > DEPTH_WHOLE:
        return f"{name}({shown[0]}{' …' if len(shown) > 1 else ''})"
    return f"{name} {' '.join(shown)}" if depth == 0 else f"{name}({' '.join(shown)})"


def _names(value: Any) -> list[str] | None:
    if dataclasses.is_dataclass(value):
        return [each.name for each in dataclasses.fields(value)]
    return list(value.__struct_fields__) if isinstance(value, msgspec.Struct) else None


BEFORE_THE_FILES = "the record of its start was overwritten, or is in another file"

_ANY: Decoder[Any] = Decoder(Any)


class ReplayOutcome(enum.StrEnum):
    """The result for one record."""

    SAME = "same"
    DIFFERS = "differs"
    NOT_COMPARED = "not compared"
    """It was replayed, but the decision of then or of now has no checksum."""
    NOT_REPLAYED = "not replayed"
    """There is no state machine for it."""
    BEGINS = "begins"
    GOES_ON = "goes on"
    """The state machine continues from its recorded memory."""
    LOST = "lost"


class ReplayedRecord(msgspec.Struct, frozen=True):
    """One record with its result. `event` is decoded if the state machine knows its type, else
    plain data. `why` explains the outcome."""

    machine: str
    at: float
    outcome: ReplayOutcome
    kind: str = ""
    event: Any = None
    effects: tuple[Effect, ...] = ()
    why: str = ""


class Tally(msgspec.Struct):
    """The results of one state machine over the whole record."""

    machine: str
    is_machine: bool
    same: int = 0
    differing: int = 0
    not_compared: int = 0
    not_replayed: int = 0
    first_difference: ReplayedRecord | None = None
    why_not_replayed: str = ""
    """The reason for the first record that was not replayed."""

    def count(self, step: ReplayedRecord) -> None:
        match step.outcome:
            case ReplayOutcome.SAME:
                self.same += 1
            case ReplayOutcome.DIFFERS:
                self.differing += 1
                self.first_difference = self.first_difference or step
            case ReplayOutcome.NOT_COMPARED:
                self.not_compared += 1
            case ReplayOutcome.NOT_REPLAYED:
                self.not_replayed += 1
                self.why_not_replayed = self.why_not_replayed or step.why


class _MachineRun:
    """The present state machine of one name, or the reason why there is none."""

    def __init__(self, name: str, kind: MachineKind) -> None:
        self.name = name
        self.kind = kind
        self.machine: Any = None
        self.why_none = BEFORE_THE_FILES

    def begin(self, begun: Begun) -> ReplayedRecord | None:
        """Returns None if the state machine exists already and does not need the memory."""
        if begun.memory is not None and self.machine is not None:
            return None
        try:
            init = self.kind.init.decode(begun.init)
            self.machine = self.kind.replayable.saver.revive(init, begun.memory)
        except Exception as error:  # noqa: BLE001 (a record may cause any)
            reason = f"what is recorded makes no machine of this version: {_as_text(error)}"
            return self.lose(begun.now, reason)
        outcome = ReplayOutcome.BEGINS if begun.memory is None else ReplayOutcome.GOES_ON
        return ReplayedRecord(self.name, begun.now, outcome)

    def lose(self, now: float, reason: str) -> ReplayedRecord:
        self.machine = None
        self.why_none = reason
        return ReplayedRecord(self.name, now, ReplayOutcome.LOST, why=reason)

    def handle(self, record: Handled) -> ReplayedRecord:
        event, reason = self._event_of(record)
        if self.machine is None:
            return _step(record, ReplayOutcome.NOT_REPLAYED, _plain(record), why=self.why_none)
        if reason:
            self.lose(record.now, reason)
            return _step(record, ReplayOutcome.NOT_REPLAYED, _plain(record), why=reason)
        if (happened := self.kind.replayable.on_note.get(type(event))) is not None:
            return self._note_replayed(record, event, happened)
        return self._compared(record, event)

    def _event_of(self, record: Handled) -> tuple[Any, str]:
        decoder = self.kind.events.get(record.kind)
        if decoder is None:
            return None, f"this version knows no event {record.kind}"
        try:
            return decoder.decode(record.event), ""
        except RemoteError as error:
            reason = "kept as text only" if isinstance(_plain(record), str) else str(error)
            return None, f"cannot read an event: {reason}"

    def _note_replayed(self, record: Handled, event: Any, happened: Any) -> ReplayedRecord:
        try:
            happened(self.machine, event)
        except Exception as error:  # noqa: BLE001 (as in `begin`)
            self.lose(record.now, f"it does not go on: {_as_text(error)}")
        return _step(
            record,
            ReplayOutcome.NOT_COMPARED,
            event,
            why="this event did not go through the state machine",
        )

    def _compared(self, record: Handled, event: Any) -> ReplayedRecord:
        effects: tuple[Effect, ...] = ()
        decided: int | str | None
        try:
            if (prepare := self.kind.replayable.before_event.get(type(event))) is not None:
                prepare(self.machine, event)
            effects = self.machine.handle(event, now=record.now)
            decided = checksum(effects)
        except Exception as error:  # noqa: BLE001 (it may be the bug that somebody looks for)
            decided = _as_text(error)
        step = self._classify(record, event, effects, decided)
        if isinstance(decided, str):
            self.lose(record.now, f"it raised {decided}")
        return step

    def _classify(
        self, record: Handled, event: Any, effects: tuple[Effect, ...], decided: int | str | None
    ) -> ReplayedRecord:
        if decided is None or record.decided is None:
            reason = "the record holds no checksum of the decision"
            return _step(record, ReplayOutcome.NOT_COMPARED, event, effects, why=reason)
        if decided == record.decided:
            reason = f"it raised {decided}, as then" if isinstance(decided, str) else ""
            return _step(record, ReplayOutcome.SAME, event, effects, why=reason)
        if getattr(getattr(self.machine, "journal", None), "met_unknown", False):
            reason = "the record lacks the content of log entries that it needs"
            return _step(record, ReplayOutcome.NOT_COMPARED, event, effects, why=reason)
        then = _recorded_decision(record)
        reason = f"{then}, now raises {decided}" if isinstance(decided, str) else then
        return _step(record, ReplayOutcome.DIFFERS, event, effects, why=reason)


class Replay:
    """One pass over files in their order. `steps` runs it, and `tallies` sums up the results."""

    def __init__(self, *, only: str | None = None) -> None:
        """`only`: replay the state machine of this name alone."""
        self._only = only
        self._runs: dict[str, _MachineRun] = {}
        self.tallies: dict[str, Tally] = {}

    def steps(self, files: Sequence[FlightFile]) -> Iterator[ReplayedRecord]:
        """The result of each record. No content of the files can cause an error."""
        before: FlightFile | None = None
        for file in files:
            if before is not None and (before.damage or file.generation != before.generation + 1):
                for run in self._runs.values():
                    run.lose(0.0, "earlier records are missing")
            for record in file.records:
                if self._only in (None, record.machine):
                    step = self._step(record)
                    if step is not None:
                        self._tally(record.machine).count(step)
                        yield step
            before = file

    def _step(self, record: FlightRecord) -> ReplayedRecord | None:
        run = self._run_of(record.machine)
        if run is None:
            if isinstance(record, Handled):
                return _step(
                    record,
                    ReplayOutcome.NOT_REPLAYED,
                    _plain(record),
                    why="it is a component, not a state machine",
                )
            reason = (
                record.why if isinstance(record, Lost) else "this version has no such state machine"
            )
            return ReplayedRecord(record.machine, record.now, ReplayOutcome.LOST, why=reason)
        if isinstance(record, Handled):
            return run.handle(record)
        return run.begin(record) if isinstance(record, Begun) else run.lose(record.now, record.why)

    def _run_of(self, name: str) -> _MachineRun | None:
        if name in KINDS and name not in self._runs:
            self._runs[name] = _MachineRun(name, KINDS[name])
        return self._runs.get(name)

    def _tally(self, name: str) -> Tally:
        return self.tallies.setdefault(name, Tally(name, name in KINDS))


def sorted_by_age(files: Mapping[str, FlightFile]) -> list[FlightFile]:
    """Sort files by age, whatever their names. Errors: ValueError for files of different rings."""
    ordered = sorted(files.items(), key=lambda named: named[1].generation)
    for (name, one), (other, two) in itertools.pairwise(ordered):
        if one.generation == two.generation:
            raise ValueError(
                f"{name} and {other} come from different nodes or runs: both have the same "
                "sequence number"
            )
    return [file for _, file in ordered]


def _step(
    record: Handled,
    outcome: ReplayOutcome,
    event: Any,
    effects: tuple[Effect, ...] = (),
    *,
    why: str = "",
) -> ReplayedRecord:
    return ReplayedRecord(record.machine, record.now, outcome, record.kind, event, effects, why)


def _plain(record: Handled) -> Any:
    """The event as plain data, without its type."""
    try:
        return _ANY.decode(record.event)
    except RemoteError:
        return None


def _recorded_decision(record: Handled) -> str:
    if isinstance(record.decided, str):
        return f"then it raised {record.decided}"
    return "then nothing was decided" if record.decided == 0 else "then it decided something else"


def _as_text(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
