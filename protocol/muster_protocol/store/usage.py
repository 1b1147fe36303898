"""Counts the space that each program's agents take in the store, and keeps their quotas.

The counters are derived from the entries, and are not part of the fingerprint. With them, neither a
quota nor the scheduler has to read an agent's data.

A quota is a field of the program's record, so it changes in the same commit as the declaration.
It counts states and entries as the store's own limit does, and has a reserve for the same reasons
(`reserve`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.store.commands import AgentSummary, KeyValue

STATES: Final = "\0states/"
ENTRIES: Final = "\0entries/"
PROGRAMS: Final = "\0programs/"
"""These repeat `programs.records`, which is in a higher layer."""

ENTRY_BYTES: Final = 64
"""The size that an entry adds to its key and value: revisions, lengths and time, encoded."""

CODES_MAX: Final = 64
CODE_LENGTH_MAX: Final = 128
"""A process can save any text as its code. These bound the counters of one program."""

_ANY_CODE: Final = "?"
"""Counts the states whose code is unreadable, or has no counter of its own."""

_NO_TIMERS: Final = encode(())


class _Quota(msgspec.Struct, frozen=True):
    """The one field of a `Program` that the store reads."""

    quota_bytes: int = 0


class _StateHead(msgspec.Struct, frozen=True, array_like=True):
    """A `SavedState` without its replies."""

    epoch: int
    code: str
    state: bytes
    timers: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(_NO_TIMERS))


class _StateCode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    epoch: int
    code: str


_CODES: Final[Decoder[_StateCode]] = Decoder(_StateCode)
_QUOTAS: Final[Decoder[_Quota]] = Decoder(_Quota)
_HEADS: Final[Decoder[_StateHead]] = Decoder(_StateHead)


class Usage(msgspec.Struct):
    """The counters of one replica."""

    programs: dict[str, int] = {}
    """The bytes of the states and entries of each program that has any."""
    states: dict[str, dict[str, int]] = {}
    """For each program that has states, their number by the code that has saved them."""
    quotas: dict[str, int] = {}

    def copy(self) -> Usage:
        """Counters that do not change with these."""
        states = {name: dict(codes) for name, codes in self.states.items()}
        return Usage(dict(self.programs), states, dict(self.quotas))

    def note_record(self, key: str, value: bytes) -> None:
        """Note the new value of a resident key; b"" if it is deleted."""
        if key.startswith(PROGRAMS):
            name = key[len(PROGRAMS) :]
            self.quotas.pop(name, None)
            if value and (quota := _quota_in(value)):
                self.quotas[name] = quota

    def count(self, key: str, old: KeyValue | None, new: KeyValue | None) -> None:
        """Count a change of a paged key."""
        if old and new:
            growth = len(new.value) - len(old.value)
        else:
            growth = (entry_size(new) if new else 0) - (entry_size(old) if old else 0)
        if growth:
            self.grow(key, growth)
        if key.startswith(STATES):
            old_code = _code_in(old) if old else None
            new_code = _code_in(new) if new else None
            if old_code != new_code:
                self._count_state(owner_of(key), old_code, new_code)

    def grow(self, key: str, growth: int) -> None:
        """Add bytes to the program to which a key belongs."""
        if program := owner_of(key):
            _add(self.programs, program, growth)

    def lose(self, program: str, *, size: int, states: int) -> None:
        """A program has lost data that nobody can read, so the codes of its states are unknown."""
        _add(self.programs, program, -size)
        if states and (left := sum(self.states.pop(program).values()) - states):
            self.states[program] = {_ANY_CODE: left}

    def _count_state(self, program: str, old_code: str | None, new_code: str | None) -> None:
        codes = self.states.setdefault(program, {})
        if old_code is not None:
            _add(codes, old_code if old_code in codes else _ANY_CODE, -1)
        if new_code is not None:
            _add(codes, new_code if new_code in codes or len(codes) < CODES_MAX else _ANY_CODE, 1)
        if not codes:
            del self.states[program]

    def has_saved(self, program: str, code: str) -> bool:
        """Whether any agent of a program may have a state from this code (`AgentCode.identity`)."""
        codes = self.states.get(program, {})
        return code[:CODE_LENGTH_MAX] in codes or _ANY_CODE in codes


def _add(counters: dict[str, int], name: str, amount: int) -> None:
    if total := counters.get(name, 0) + amount:
        counters[name] = total
    else:
        counters.pop(name, None)


def summary_of(state: KeyValue, entries: int = 0, entries_bytes: int = 0) -> AgentSummary:
    """The summary of the agent with this stored state, and so many entries of this size."""
    head = _head(state.value)
    timers = bytes(head.timers)
    return AgentSummary(
        agent=state.key[len(STATES) :],
        revision=state.revision,
        wall=state.wall,
        code=head.code,
        state_bytes=len(head.state),
        timers=b"" if timers == _NO_TIMERS else timers,
        entries=entries,
        stored_bytes=entry_size(state) + entries_bytes,
    )


def has_plans(entry: KeyValue) -> bool:
    """Whether this is the state of an agent that must wake by itself: for a timer, or to delete a
    state that only has replies."""
    if not entry.key.startswith(STATES):
        return False
    head = _head(entry.value)
    return not head.state or len(head.timers) > len(_NO_TIMERS)


def entry_size(entry: KeyValue) -> int:
    """The bytes that an entry takes of the store's limit."""
    return len(entry.key.encode()) + len(entry.value) + ENTRY_BYTES


def is_of_one_program(prefix: str) -> bool:
    """Whether all keys with this prefix are entries of the same program."""
    return prefix.startswith(ENTRIES) and len(prefix) > len(ENTRIES) + len(owner_of(prefix))


def owner_of(key: str) -> str:
    """The program whose quota counts this key; "" if it is no state and no entry."""
    if not key.startswith((STATES, ENTRIES)):
        return ""
    return key.split("/", 2)[1].partition("\0")[0]


def is_upkeep(existing: KeyValue | None, value: bytes) -> bool:
    """Whether a save adds no data to an existing state, or converts it for other code. It may grow
    all the same: even an action that deletes something has its reply recorded."""
    if existing is None or not existing.key.startswith(STATES):
        return False
    old = _head(existing.value)
    new = _head(value)
    has_grown = len(new.state) + len(new.timers) > len(old.state) + len(old.timers)
    return not has_grown or new.code != old.code


def _head(value: bytes) -> _StateHead:
    try:
        return _HEADS.decode(value)
    except RemoteError:  # a process can save any bytes, and all of them then count as its state
        return _StateHead(0, "", value)


def _code_in(state: KeyValue) -> str:
    try:
        return _CODES.decode(state.value).code[:CODE_LENGTH_MAX]
    except RemoteError:
        return _ANY_CODE


def _quota_in(record: bytes) -> int:
    try:
        return _QUOTAS.decode(record).quota_bytes
    except RemoteError:  # the scheduler reports a damaged record
        return 0
