"""The saved state of an agent, and the saves in flight.

**The state** is saved together with the replies that are retained beside it.

All of it is one key of the store, so that it is saved at once or not at all. Each save names the
revision that it replaces. The first save of a new holder thus locks out the one before: its late
saves find another revision, and change nothing. Entries (`agents.entries`) have keys of their
own. Each save of them also writes the state, so they need no revisions.

**Agents with keys** sleep most of the time. Their new holder saves none of them until it changes.
So each save also names the epoch of the shard (`programs.agent_names`). That locks the former
holder out of all of them at once. An agent in the state with which each one begins needs no key.

**A repeated call is done once.** A caller is a *session*, which numbers its calls and makes them
one after the other, as the store's clients do (`store.registry`). The newest answer of each
session is saved together with the state that the call has changed. The same number again gets
that answer. A session that has been quiet for `REPLY_RETENTION_S` is forgotten, since nobody
retries a call for so long, and so are the oldest if there are too many. `forgotten` is a revision
at which all of their replies were saved. A repeated call that began before it may have been done,
so its outcome is unknown.

**Saves.** Saves that come together share one transaction (`transaction_groups`), because a command
costs each voter more than a key in it. It saves all of them, or none. If it fails, each is tried
alone, which shows whose condition has failed.

**Sessions.** The store remembers the newest change of each of ten thousand sessions. With a
session for each save, a few busy agents would push out all other clients. So the saves share as
many sessions as are in flight at a time.

**Quiet agents.** The store refuses an unknown session whose `since` is older than what it has
forgotten. An agent that has saved nothing for ten thousand other changes knows only such a
revision. So `since` is the newest revision in any answer to a save. If that is too old, too, the
agent tries again, with the revision of the refusal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from muster_protocol.agents.link import (
    CALL_S_MAX,
    AgentOpened,
    EntriesOpened,
    OpenAgent,
    SaveState,
    StateSaved,
)
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.limits import TRANSACTION_BYTES_MAX, TRANSACTION_MAX, VALUE_BYTES_MAX
from muster_protocol.programs.agent_names import instance_of, key_of
from muster_protocol.programs.records import APART, STATES, allocation_key, entries_of
from muster_protocol.store.commands import (
    BulkTransaction,
    Command,
    Condition,
    Delete,
    Done,
    KeyValue,
    Operation,
    Put,
    Rejected,
    StoreResult,
    Transacted,
    Transaction,
)
from muster_protocol.store.pages import INCOMPLETE
from muster_protocol.types import UInt

GROUP_BYTES_MAX: Final = TRANSACTION_BYTES_MAX // 4
"""The values of the saves that share a transaction. With more, sharing gains nothing."""

GROUP_SKEW_S: Final = 0.25
"""The wall times of these saves differ by no more. Otherwise, the clock may have been set."""


class _SaveSession(msgspec.Struct):
    id: str
    request: int = 0


class SaveSessions:
    """The saves of one node that are in flight."""

    def __init__(self, fresh_id: Callable[[], str]) -> None:
        """`fresh_id` makes the id of a session."""
        self._fresh_id = fresh_id
        self._idle: list[_SaveSession] = []
        self._in_flight: dict[str, tuple[_SaveSession, Sequence[SaveState]]] = {}
        """By the id of the session."""
        self._newest = 0

    def begin(self, *writes: SaveState, wall: float) -> Command:
        """The command that saves one state, or a group of `transaction_groups`. Retry it until its
        outcome is certain."""
        session = self._idle.pop() if self._idle else _SaveSession(self._fresh_id())
        session.request += 1
        self._in_flight[session.id] = session, writes
        return Command(
            session=session.id,
            request=session.request,
            since=max(self._newest, *(write.expected for write in writes)),
            wall=writes[0].wall or wall,
            operation=_operation(writes),
        )

    def ended(self, command: Command, result: StoreResult) -> list[StateSaved]:
        """The store has answered a command. Returns the outcome of each of its saves, or nothing if
        each has to be tried alone."""
        session, writes = self._in_flight.pop(command.session)
        self._idle.append(session)
        self._newest = max(self._newest, result.revision)
        revision = result.entry.revision if isinstance(result, Done) and result.entry else 0
        if isinstance(result, Transacted) and result.succeeded:
            revision = result.revision
        if not revision and len(writes) > 1:
            return []
        refusal = result.reason if isinstance(result, Rejected) else ""
        return [
            StateSaved(write.agent, write.epoch, write.expected, revision, refusal, write.is_apart)
            for write in writes
        ]


def transaction_groups(writes: Iterable[SaveState]) -> Iterator[list[SaveState]]:
    """Divide saves, in their order, into groups that fit one transaction. A save has up to two
    conditions. A transaction has one wall time, and changes a key only once."""
    group: dict[str, SaveState] = {}
    keys = 0
    size = 0
    wall = 0.0
    for write in writes:
        more_keys = TRANSACTION_MAX if write.ranges else 2 + len(write.entries)
        more_bytes = len(write.value) + sum(map(len, write.entries.values()))
        fits = keys + more_keys <= TRANSACTION_MAX and size + more_bytes <= GROUP_BYTES_MAX
        is_alike = abs(write.wall - wall) <= GROUP_SKEW_S and write.agent not in group
        if group and not (fits and is_alike):
            yield [*group.values()]
            group = {}
            keys = 0
            size = 0
        if not group:
            wall = write.wall
        group[write.agent] = write
        keys += more_keys
        size += more_bytes
    if group:
        yield [*group.values()]


SAVES_IN_FLIGHT_BYTES_MAX: Final = 2 * 1024 * 1024
"""The saves of one host in the store: as much as the leader sends to a follower at a time."""

ENTRY_MEMORY_BYTES: Final = 256
"""The memory of a changed entry besides its value: its name, and the objects of both."""


def memory_bytes(write: SaveState) -> int:
    """About how much memory a save takes while it waits."""
    entries = write.entries
    if not entries:
        return len(write.value)
    return len(write.value) + sum(map(len, entries.values())) + ENTRY_MEMORY_BYTES * len(entries)


def needs_bulk(write: SaveState) -> bool:
    """Whether this save does not fit an ordinary transaction."""
    if write.ranges or len(write.entries) >= TRANSACTION_MAX:
        return True
    return len(write.value) + sum(map(len, write.entries.values())) > TRANSACTION_BYTES_MAX


def _operation(writes: Sequence[SaveState]) -> Operation:
    """The change of the store that saves these states."""
    first, *others = writes
    if first.is_apart:
        return Put(APART + first.agent, first.value)
    if not (others or key_of(first.agent) or first.entries or first.ranges):
        return Put(STATES + first.agent, first.value, first.expected)
    conditions: list[Condition] = []
    shards: dict[tuple[tuple[str, str], int], None] = {}
    changed: dict[str, bytes] = {}
    for write in writes:
        key = STATES + write.agent
        conditions.append(Condition(key, "revision", "=", write.expected))
        if key_of(write.agent):
            shards[instance_of(write.agent), write.epoch] = None
        changed[key] = write.value
        if write.entries:
            start = entries_of(write.agent)
            changed |= {start + name: entry for name, entry in write.entries.items()}
    conditions += (
        Condition(allocation_key(*shard), "revision", "=", epoch) for shard, epoch in shards
    )
    if not others and needs_bulk(first):
        state = Put(STATES + first.agent, first.value)
        prefix = entries_of(first.agent)
        return BulkTransaction(tuple(conditions), state, prefix, first.ranges, first.entries)
    changes = (Put(key, value) if value else Delete(key) for key, value in changed.items())
    return Transaction(tuple(conditions), then=tuple(changes))


STATE_BYTES_MAX: Final = VALUE_BYTES_MAX * 3 // 4
"""The largest state of an agent. The rest of the stored value holds its replies and timers."""

REPLIES_MAX: Final = 256
REPLIES_BYTES_MAX: Final = VALUE_BYTES_MAX // 8
"""All answers together. Each save writes them again."""

REPLY_RETENTION_S: Final = 60.0
"""How long a reply is retained for deduplication. A caller retries a call for half of this
time."""

IMPORTING: Final = INCOMPLETE
"""The `code` of an agent of which an import has stored only a part, or that has lost a page. It
must not run."""

NEVER: Final = 253_402_214_400.0
"""The last day of the year 9999, which every release can print."""


CLOCK_CHANGE_S: Final = 60.0
"""The clocks of two hosts may differ by less. Their clocks are corrected by less, too."""


class SavedTimer(msgspec.Struct, frozen=True, array_like=True):
    """An action that is due at a wall time. `period_s`: it belongs to the agent's `schedules`.
    `trace_id`: of the event that has planned it (`agents.traces`). `trace_context`: of that event's
    span (`agents.trace_context`)."""

    due_wall: float
    action: str
    params: dict[str, Any] = {}
    period_s: float = 0.0
    trace_id: str = ""
    trace_context: str = ""


class SavedReply(msgspec.Struct, frozen=True, array_like=True):
    """The newest call of one session. `result`: an encoded `link.CallOutcome`; None if the call has
    begun something that cannot be undone, or if its result was too long to store."""

    request: UInt
    wall: float
    result: bytes | None


class SavedState(msgspec.Struct, frozen=True, array_like=True):
    """One agent as it is stored. `epoch`: of the holder. `code`: of the code that wrote
    it. `state`: encoded with the names of its fields; b"" for that with which an agent with a key
    begins."""

    epoch: UInt
    code: str
    state: bytes
    timers: tuple[SavedTimer, ...] = ()
    answers: dict[str, SavedReply] = {}
    forgotten: UInt = 0


class Apart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last state of an agent that went on alone on `node` while another host took it over.
    `is_merged`: the new holder has merged this state into its own. `why_not`: why it has not; ""
    while it is asked. Stored with the names of the fields, as `programs.records` are."""

    node: str
    since_wall: float
    until_wall: float
    saved: SavedState
    is_merged: bool = False
    why_not: str = ""


SAVED_STATES: Final[Decoder[SavedState]] = Decoder(SavedState)
APARTS: Final[Decoder[Apart]] = Decoder(Apart)


class _Plans(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of a `SavedState`: its replies need not be decoded."""

    epoch: UInt
    code: str
    state: bytes
    timers: tuple[SavedTimer, ...] = ()


_PLANS: Final[Decoder[_Plans]] = Decoder(_Plans)


def as_opened(message: OpenAgent, entry: KeyValue | None) -> AgentOpened:
    """The reply to this message. `entry`: the saved state; None if there is none."""
    who = message.agent, message.epoch
    if entry is None:
        return AgentOpened(*who, 0, None, supports_entries=True, has_fine_steps=True)
    full_name = entry.key.removeprefix(STATES)
    return AgentOpened(
        *who,
        entry.revision,
        entry.value,
        entry.wall,
        full_name,
        supports_entries=True,
        has_fine_steps=True,
    )


def as_entries(message: OpenAgent, page: Done, *, is_first: bool) -> EntriesOpened:
    """One page of the agent's saved entries."""
    start = len(entries_of(message.agent))
    entries = {entry.key[start:]: entry.value for entry in page.entries}
    return EntriesOpened(message.agent, message.epoch, entries, is_first)


def due_times(entries: Iterable[KeyValue], *, wall: float) -> dict[str, float]:
    """The wall time at which each of these sleeping agents must wake, by key, for those that have
    something to do. An agent wakes at once if only it knows better: after an action that was tried
    before, and if the clock was ahead when it was saved. `wall`: the time now."""
    times = {key_of(entry.key.removeprefix(STATES)): _wakes_at(entry, wall) for entry in entries}
    return {key: at for key, at in times.items() if at is not None}


def _wakes_at(entry: KeyValue, wall: float) -> float | None:
    plans = _PLANS.decode(entry.value)
    if plans.state and not plans.timers:
        return None
    if entry.wall - wall >= CLOCK_CHANGE_S:
        return 0.0
    times = [0.0 if timer.due_wall >= NEVER else timer.due_wall for timer in plans.timers]
    return min(times, default=entry.wall + CALL_S_MAX)
