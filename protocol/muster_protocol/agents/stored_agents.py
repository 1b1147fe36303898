"""Reads whole agents from a store at one moment: a backup, or a voter's copy of its state."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from muster_protocol.agents.entries import PURGE_MARKER
from muster_protocol.agents.export_lines import ExportedAgent
from muster_protocol.agents.staged import BLANK, head_of, staged_entries_of
from muster_protocol.agents.state import IMPORTING, SAVED_STATES
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.agent_names import called_name, key_of
from muster_protocol.programs.records import ENTRIES, PROGRAMS, STATES, entries_of
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import Loss
from muster_protocol.store.slices import Captured
from muster_protocol.store.tables import end_of
from muster_protocol.store.usage import summary_of

Scan = Callable[[str, str], Iterator[KeyValue]]
"""The entries from one key up to, but without, another one, in order. It may block."""


class StoredAgent(msgspec.Struct, frozen=True):
    """`name`: the full name. `saved`: an encoded `SavedState`."""

    name: str
    saved: bytes
    entries: dict[str, bytes]

    @property
    def is_incomplete(self) -> bool:
        """Whether it has lost a part of its data, and refuses calls."""
        return SAVED_STATES.decode(self.saved).code == IMPORTING

    def exported(self) -> ExportedAgent | None:
        """The agent without its retained replies; None if it is as new."""
        saved = msgspec.structs.replace(SAVED_STATES.decode(self.saved), answers={})
        if not (saved.state or saved.timers):
            return None
        entries = {} if PURGE_MARKER in self.entries else self.entries
        return ExportedAgent(key_of(self.name), encode(saved), entries)


def described(loss: Loss) -> str:
    """Such as "the data of chat/anna, chat/ben are damaged"."""
    loss = loss.shortened()
    others = (f"{count} unnamed agents of {name}" for name, count in loss.others.items())
    kinds = {
        "the data": ", ".join((*map(called_name, loss.agents), *others)),
        "the states for a rollback": ", ".join(loss.rollbacks),
    }
    parts = (f"{kind} of {names}" for kind, names in kinds.items() if names)
    return f"{' and '.join(parts)} are damaged"


def described_keys(keys: list[str]) -> str:
    """Such as "chat/anna, the record programs/web, the key 'shop/orders'"."""

    def name(key: str) -> str:
        if key.startswith(STATES):
            return called_name(key.removeprefix(STATES))
        return f"the record {key[1:]}" if key.startswith("\0") else f"the key {key!r}"

    return ", ".join(map(name, keys))


def incomplete_agents(state: Captured) -> Iterator[str]:
    """The full names of the agents that have lost data, and wait for an import or a reset. It reads
    only the states of programs that may have any. Blocks. Errors: StorageError."""
    # Before that version, a blank agent may be one whose import is under way.
    has_tasks = features.SALVAGE.in_cluster(state.version)
    for name in state.usage.states:
        if not state.usage.has_saved(name, IMPORTING) or PROGRAMS + name not in state.entries:
            continue
        stored = state.entries.get(TASKS + name)
        task = STORED_TASKS.decode(stored.value) if stored else None
        if task and task.kind == "reset":
            continue
        own = STATES + name
        for first, end in ((own, own + "\0"), (own + "/", end_of(own + "/"))):
            for entry in state.pages.scan(first, end):
                summary = summary_of(entry)
                is_under_way = not has_tasks or (task and task.agent == summary.agent)
                if summary.code == IMPORTING and not (entry.value == BLANK and is_under_way):
                    yield summary.agent


def stored_agents(scan: Scan, name: str, task: KeyValue | None) -> Iterator[StoredAgent]:
    """The agent with this full name, or with a slash at its end, all whose names begin so.

    `task`: the stored task of their program. If that is an import which replaces an agent, the
    agent has its new data.
    """
    is_one = not name.endswith("/") or name.count("/") > 1
    end = name + "\1" if is_one else end_of(name)
    stored = scan(ENTRIES + name, ENTRIES + end)
    entry = next(stored, None)
    for state in scan(STATES + name, STATES + end):
        agent = state.key.removeprefix(STATES)
        first = entries_of(agent)
        start = len(first)
        last = end_of(first)
        entries = {}
        while entry is not None and entry.key < last:
            if entry.key >= first:  # entries without a state mean nothing
                entries[entry.key[start:]] = entry.value
            entry = next(stored, None)
        if task and state.value == BLANK and STORED_TASKS.decode(task.value).agent == agent:
            yield _after_import(scan, agent, {} if state.revision == task.revision else entries)
        else:
            yield StoredAgent(agent, state.value, entries)


def _after_import(scan: Scan, agent: str, moved: dict[str, bytes]) -> StoredAgent:
    """`moved`: the new entries that are no longer staged."""
    prefix = staged_entries_of(agent)
    (head,) = scan(head_of(agent), prefix)
    staged = {each.key.removeprefix(prefix): each.value for each in scan(prefix, end_of(prefix))}
    return StoredAgent(agent, head.value, moved | staged)
