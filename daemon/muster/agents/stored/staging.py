"""Replaces an agent that exceeds one commit, so that it ends up with all old or all new data.

1. The pieces of the import are *staged* beside the agent, which stays as it is. No quota counts
   them. If the import is interrupted, the next start of the class deletes them.
2. After the last piece, one transaction decides for the new data. It makes the agent blank, and
   stores a task (`tasks`). It also rewrites the program's record, which fails a concurrent start.
3. Any node carries the task out: it deletes the old entries, moves the staged ones page by page,
   and writes the state. Whoever starts the class or reads its agents first finishes that.
   No commit of this step grows the store or a quota, so it also works if they are full.

A backup may be taken at any of these steps. A whole restore brings back the task. Whoever reads
single agents from a backup has to use `stored_agents`.

Rejected: a command of the store that moves all entries at once. A voter would pause for seconds.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster.agents.stored.access import AgentStore, has_revision
from muster_protocol.agents.staged import BLANK, directory_of, head_of, staged_entries_of
from muster_protocol.programs.records import ENTRIES, STATES, entries_of
from muster_protocol.store.commands import (
    BulkTransaction,
    Condition,
    Delete,
    Deleted,
    Done,
    KeyValue,
    List,
    Purge,
    Put,
    Transaction,
)

ALL_ENTRIES: Final = (("", "\U0010ffff"),)


async def discard(store: AgentStore, prefix: str, guards: tuple[Condition, ...]) -> None:
    """Delete the staged keys with this prefix, while the conditions hold."""
    more = True
    while more:
        result = await store.execute(Purge(guards, (prefix,)))
        more = isinstance(result, Deleted) and result.more


async def move_some(store: AgentStore, task: KeyValue, agent: str) -> None:
    """Take one step of this task. Several nodes may do so at once."""
    guards: tuple[Condition, ...] = (has_revision(task.key, task.revision),)
    state = await store.read(STATES + agent)
    if state is None or state.value != BLANK:
        await discard(store, directory_of(agent), guards)  # it was reset meanwhile, and that counts
        await store.execute(Delete(task.key, task.revision))
        return
    blank = Put(state.key, BLANK)
    if state.revision == task.revision:
        is_first = (*guards, has_revision(state.key, state.revision))
        await store.commit(BulkTransaction(is_first, blank, entries_of(agent), ALL_ENTRIES, {}))
        return
    guards += (Condition(state.key, "value", "=", BLANK),)
    prefix = staged_entries_of(agent)
    page = await store.execute(List(prefix))
    assert isinstance(page, Done), "a listing always succeeds"
    if page.entries:
        moved = (_moved(each, agent) for each in page.entries)
        values = {each.key.removeprefix(ENTRIES): each.value for each in moved}
        staged = prefix.removeprefix(ENTRIES), page.entries[-1].key.removeprefix(ENTRIES)
        await store.commit(BulkTransaction(guards, blank, ENTRIES, (staged,), values))
    elif (head := await store.read(head_of(agent))) is not None:
        end = (Put(state.key, head.value), Delete(head.key), Delete(task.key))
        await store.commit(Transaction(guards, end))


def _moved(staged: KeyValue, agent: str) -> KeyValue:
    name = staged.key.removeprefix(staged_entries_of(agent))
    return replace(staged, key=entries_of(agent) + name)
