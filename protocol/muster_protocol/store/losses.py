"""Gives up the pages that no voter can read, so that they cost only their own agents.

A lost page is a *span* of keys. Its agents are found in what is left: by their states if the span
had entries, and by their entries if it had states. Each keeps its remaining data, and gets the code
`INCOMPLETE`, with which it refuses calls until somebody imports or resets it. An agent that has
lost its state and has no entries leaves no trace, so only their number is known. A program whose
states for a rollback were in the span loses that rollback (`withdrawal`).

Nothing here reads a page that lies within a span. So a replica that still has such a page, or has
split it differently, gets the same result.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.store.commands import KeyValue, Put
from muster_protocol.store.pages import INCOMPLETE, Span
from muster_protocol.store.tables import Tables, end_of
from muster_protocol.store.usage import ENTRIES, STATES, owner_of

LAST_LOSS: Final = "\0store/loss"
"""The key with the `Loss` of the newest `Abandon`, or of the backup that has its revision."""

UNNAMED_LOSS: Final = "\0store/unnamed-loss"
"""The key with the revision of the newest `Abandon` after which agents begin anew. No mark keeps
later backups incomplete, so they note this, and `muster backup --keep` spares an earlier one."""

BEFORE: Final = "\0before/"
UNDO: Final = "\0undo/"
WITHDRAWN: Final = "\0withdrawn/"
"""These repeat `programs.records`, which is in a higher layer."""

NAMES_MAX: Final = 500
"""So many of the longest names fit one value."""


class Loss(msgspec.Struct, frozen=True, array_like=True):
    """`agents`: the full names of those that may have lost data. `others`: how many more have,
    by program. `rollbacks`: the programs that may have lost the states of their earlier code."""

    agents: list[str] = []
    others: dict[str, int] = {}
    rollbacks: list[str] = []

    def __bool__(self) -> bool:
        return bool(self.agents or self.others or self.rollbacks)

    def shortened(self) -> Loss:
        """The same loss with at most `NAMES_MAX` names."""
        others = _by_program(self.agents[NAMES_MAX:]) + collections.Counter(self.others)
        return Loss(self.agents[:NAMES_MAX], dict(others), self.rollbacks)


class _Task(msgspec.Struct, frozen=True):
    """The one field of a `StoredTask` that the store reads. Only an import has it."""

    agent: str = ""


class _Code(msgspec.Struct, frozen=True):
    keyed: bool = False


class _Workload(msgspec.Struct, frozen=True):
    agent: _Code = _Code()


class _Earlier(msgspec.Struct, frozen=True):
    """The fields of the `Program` in `UNDO` that the store reads."""

    task: _Workload
    version: int = 1


_EARLIER: Final[Decoder[_Earlier]] = Decoder(_Earlier)
_TASKS: Final[Decoder[_Task]] = Decoder(_Task)
_NO_STATE: Final = encode(b"")
LOSSES: Final[Decoder[Loss]] = Decoder(Loss)
_FIELDS: Final[Decoder[list[msgspec.Raw]]] = Decoder(list[msgspec.Raw])


class SpanDeletion:
    """Deletes sorted spans that do not overlap."""

    def __init__(self, tables: Tables, spans: Sequence[Span]) -> None:
        """This only reads. Errors: NotLoaded."""
        self._tables = tables
        self._spans = spans
        self._sizes: dict[str, int] = {}
        """The bytes that each program loses."""
        self._states: dict[str, int] = {}
        keys = sum(tables.paged.measure(*span, reads_whole=False)[0] for span in spans)
        for program in sorted(tables.usage.programs):
            self._count(program)
        without_state = [agent for span in spans for agent in self._without_state(*span)]
        states = sum(self._states.values())
        hit = (agent for span in spans for agent in self._hit_in_entries(*span))
        agents = dict.fromkeys(itertools.chain(without_state, hit if keys > states else ()))
        others = collections.Counter(self._states) - _by_program(without_state)
        self.loss = Loss(sorted(agents), dict(others), list(self._without_rollback()))
        for agent in agents:
            if not self._is_lost(STATES + agent):
                tables.get(STATES + agent)  # so that it can be marked

    def carry_out(self) -> None:
        """Delete the spans. The agents of `loss` must be marked next."""
        for span in self._spans:
            self._tables.paged.discard(*span)
        for program, size in self._sizes.items():
            self._tables.usage.lose(program, size=size, states=self._states[program])

    def _count(self, program: str) -> None:
        def measure(prefix: str) -> tuple[int, int]:
            own = ((prefix + program, f"{prefix}{program}\1"), _all(f"{prefix}{program}/"))
            parts = [self._tables.paged.measure(*part) for a, b in own for part in self._rest(a, b)]
            return sum(keys for keys, _ in parts), sum(size for _, size in parts)

        own = ((prefix + program, end_of(f"{prefix}{program}/")) for prefix in (ENTRIES, STATES))
        if any(first < b and a < end for a, b in own for first, end in self._spans):
            usage = self._tables.usage
            states, state_bytes = measure(STATES)
            if size := usage.programs[program] - state_bytes - measure(ENTRIES)[1]:
                self._sizes[program] = size
                self._states[program] = sum(usage.states.get(program, {}).values()) - states

    def _without_state(self, first: str, end: str) -> Iterator[str]:
        """The agents with entries whose states were in this span."""
        first, end = (ENTRIES + _below(STATES, key) for key in (first, end))
        while entry := next(self._scan(first, end), None):
            agent = _agent_in(entry.key.removeprefix(ENTRIES))
            if owner_of(entry.key) in self._sizes and self._is_lost(STATES + agent):
                yield agent
            first = f"{ENTRIES}{agent}\1"

    def _hit_in_entries(self, first: str, end: str) -> Iterator[str]:
        """The agents with states that may have had entries in this span."""
        low, high = (STATES + _agent_in(_below(ENTRIES, key)) for key in (first, end))
        for state in self._scan(low, high + "\0"):
            agent = state.key.removeprefix(STATES)
            own_first, own_end = _all(f"{ENTRIES}{agent}\0")
            if owner_of(state.key) in self._sizes and first < own_end and own_first < end:
                yield agent

    def _without_rollback(self) -> Iterator[str]:
        """The programs whose rollback would need states of these spans."""
        tables = self._tables
        for key in tables.keys[tables.resident_range(*_all(UNDO))]:
            name = key.removeprefix(UNDO)
            own = (BEFORE + name, f"{BEFORE}{name}\0"), _all(f"{BEFORE}{name}/")
            if any(first < b and a < end for a, b in own for first, end in self._spans):
                change = withdrawal(tables.resident[key])
                present = tables.resident.get(WITHDRAWN + name)
                if change and not (present and present.value == change.value):
                    yield name

    def _is_lost(self, key: str) -> bool:
        return any(first <= key < end for first, end in self._spans)

    def _scan(self, first: str, end: str) -> Iterator[KeyValue]:
        for part in self._rest(first, end):
            yield from self._tables.paged.scan(*part)

    def _rest(self, first: str, end: str) -> Iterator[Span]:
        """The parts of a range that are not lost."""
        for lost_first, lost_end in self._spans:
            if first < lost_end and lost_first < end:
                yield first, lost_first
                first = lost_end
        yield first, end


def marked(state: KeyValue | None) -> bytes:
    """The saved state with which an agent refuses calls. It keeps what it has. It is never blank,
    so an import that is moving the agent's entries ends, and does not hide the loss."""
    try:
        epoch, _, fields, *rest = _FIELDS.decode(state.value if state else b"")
    except (RemoteError, ValueError):
        return encode([0, INCOMPLETE, encode({})])
    return encode([epoch, INCOMPLETE, encode({}) if bytes(fields) == _NO_STATE else fields, *rest])


def withdrawal(undo: KeyValue) -> Put | None:
    """The change after which no rollback promises the states of this earlier version. None for a
    class with keys, whose rollback keeps the newest ones anyway."""
    try:
        earlier = _EARLIER.decode(undo.value)
    except RemoteError:  # no rollback can read it either
        return None
    key = WITHDRAWN + undo.key.removeprefix(UNDO)
    return None if earlier.task.agent.keyed else Put(key, encode(earlier.version))


def with_imports(loss: Loss, tasks: Iterable[KeyValue], spans: Sequence[Span]) -> Loss:
    """Add the agents whose new entries these stored tasks would move out of the spans."""
    agents = set(loss.agents)
    for agent in filter(None, (_TASKS.decode(task.value).agent for task in tasks)):
        own_first, own_end = _all(f"{ENTRIES}/{agent}\0")
        if any(first < own_end and own_first < end for first, end in spans):
            agents.add(agent)
    return Loss(sorted(agents), loss.others, loss.rollbacks)


def _by_program(agents: list[str]) -> collections.Counter[str]:
    return collections.Counter(agent.partition("/")[0] for agent in agents)


def _all(prefix: str) -> Span:
    return prefix, end_of(prefix)


def _below(prefix: str, key: str) -> str:
    """The rest of a key after a prefix. Other keys give a text before or after all names."""
    if key.startswith(prefix):
        return key.removeprefix(prefix)
    return "" if key < prefix else "\U0010ffff"


def _agent_in(key: str) -> str:
    return key.partition("\0")[0]
