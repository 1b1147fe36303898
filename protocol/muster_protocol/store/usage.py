"""Counts the space that each program's agents take in the store, and keeps their quotas.

The counters are derived from the entries: the registry updates them with each change, and rebuilds
them from a snapshot. So they are in neither the snapshot nor the fingerprint. With them, no listing
and no quota has to read an agent's entries.

A quota is a field of the program's record, so it changes in the same commit as the declaration.
It counts states and entries as the store's own limit does, and has a reserve for the same reasons
(`reserve`).
"""

from __future__ import annotations

import bisect
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.limits import STORE_BYTES_MAX, STORE_KEYS_MAX
from muster_protocol.store.commands import AgentSummary, KeyValue

STATES: Final = "\0states/"
ENTRIES: Final = "\0entries/"
PROGRAMS: Final = "\0programs/"
"""These repeat `programs.records`, which is in a higher layer."""

ENTRY_BYTES: Final = 64
"""The size that an entry adds to its key and value: revisions, lengths and time, encoded."""

QUOTA_BYTES_PER_KEY: Final = STORE_BYTES_MAX // STORE_KEYS_MAX
"""A quota grants the same fraction of the store's keys as of its bytes."""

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


_QUOTAS: Final[Decoder[_Quota]] = Decoder(_Quota)
_HEADS: Final[Decoder[_StateHead]] = Decoder(_StateHead)


class _Total(msgspec.Struct, gc=False):
    keys: int = 0
    size: int = 0


class Usage:
    """The counters of one replica."""

    def __init__(self) -> None:
        self.programs: dict[str, int] = {}
        """The bytes of the states and entries of each program that has any."""
        self.quotas: dict[str, int] = {}
        self._keys: dict[str, int] = {}
        """The number of states and entries of each program that has any."""
        self._entries: dict[str, _Total] = {}
        """By the full name of each agent that has entries."""

    def count(self, key: str, value: bytes | None, keys: int, growth: int) -> None:
        """Count a change of one of the cluster's own keys. `value`: None if it is deleted. `keys`,
        `growth`: by how much the number of keys and the store's size change."""
        if key.startswith(STATES):
            if growth:
                self._grow(key[len(STATES) :], keys, growth)
        elif key.startswith(ENTRIES):
            self._count_entries(key[len(ENTRIES) :].partition("\0")[0], keys, growth)
        elif key.startswith(PROGRAMS):
            name = key[len(PROGRAMS) :]
            self.quotas.pop(name, None)
            if value and (quota := _quota_in(value)):
                self.quotas[name] = quota

    def count_sorted(self, keys: Sequence[str], values: Sequence[bytes], sign: int) -> None:
        """Count many keys that come (`sign` 1) or go (-1), with one step for all entries of an
        agent."""
        start = 0
        while start < len(keys):
            key = keys[start]
            end = start + 1
            if key.startswith(ENTRIES) and (separator := key.find("\0", 1)) > 0:
                end = bisect.bisect_left(keys, key[:separator] + "\1", start)
            size = size_of(keys[start:end], values[start:end])
            self.count(key, values[start] if sign > 0 else None, sign * (end - start), sign * size)
            start = end

    def _count_entries(self, agent: str, keys: int, growth: int) -> None:
        total = self._entries.get(agent)
        if total is None:
            total = self._entries[agent] = _Total()
        total.keys += keys
        total.size += growth
        if not total.keys:
            del self._entries[agent]
        self._grow(agent, keys, growth)

    def _grow(self, agent: str, keys: int, growth: int) -> None:
        program = agent.partition("/")[0]
        if size := self.programs.get(program, 0) + growth:
            self.programs[program] = size
            if keys:
                self._keys[program] = self._keys.get(program, 0) + keys
        else:
            del self.programs[program], self._keys[program]

    def charged(self, program: str, keys: int = 0, growth: int = 0) -> int:
        """How much of its quota a program uses up, with so many more keys and bytes."""
        by_number = (self._keys.get(program, 0) + keys) * QUOTA_BYTES_PER_KEY
        return max(by_number, self.programs.get(program, 0) + growth)

    def may_exceed_quota(self, growths: Mapping[str, int]) -> bool:
        """A quick test that spares nearly all saves the exact one. `growths`: by key."""
        total = 0
        for key, growth in growths.items():
            if growth > 0 and (quota := self.quotas.get(name := owner_of(key))):
                total += growth
                if self.charged(name, len(growths), total) > quota:
                    return True
        return False

    def summary(self, state: KeyValue) -> AgentSummary:
        """The summary of the agent with this stored state."""
        agent = state.key[len(STATES) :]
        entries = self._entries.get(agent) or _Total()
        head = _head(state.value)
        timers = bytes(head.timers)
        return AgentSummary(
            agent=agent,
            revision=state.revision,
            wall=state.wall,
            code=head.code,
            state_bytes=len(head.state),
            timers=b"" if timers == _NO_TIMERS else timers,
            entries=entries.keys,
            stored_bytes=size_of([state.key], [state.value]) + entries.size,
        )


def size_of(keys: Sequence[str], values: Sequence[bytes]) -> int:
    """The bytes that these keys take of the store's limit."""
    return len("".join(keys).encode()) + sum(map(len, values)) + ENTRY_BYTES * len(keys)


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


def _quota_in(record: bytes) -> int:
    try:
        return _QUOTAS.decode(record).quota_bytes
    except RemoteError:  # the scheduler reports a damaged record
        return 0
