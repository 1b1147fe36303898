"""Removals, resets, rollbacks and the end of an import, which the cluster finishes by itself.

Each takes many commits, or has to wait until the program's hosts have stopped it. So it begins with
one transaction, which deletes or stops the program and stores a `StoredTask`. From then on, any
node can take the next step: the one that has got the request, and the leader.

Each step has the condition that the task and the program's record are as that transaction has left
them. So steps can be repeated, several nodes can take them at once, and a late one never touches a
later program of the same name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.agents.stored import staging
from muster.agents.stored.access import AgentStore, has_revision
from muster.agents.stored.code import unused_code
from muster_protocol.agents.expiry import IDLE
from muster_protocol.agents.planned import rolled_back
from muster_protocol.agents.state import IMPORTING, SAVED_STATES
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused
from muster_protocol.programs import records as r
from muster_protocol.programs.agent_names import called_name
from muster_protocol.programs.last_lines import LAST_LINES
from muster_protocol.programs.member_jobs import RUNS
from muster_protocol.programs.plans import check_basis
from muster_protocol.programs.stored_tasks import STORED_TASKS, StoredTask
from muster_protocol.store.commands import (
    Delete,
    Deleted,
    Done,
    KeyValue,
    List,
    Purge,
    Put,
    Transaction,
)
from muster_protocol.store.deletions import TASKS

if TYPE_CHECKING:
    from muster.base.world import Clock

POLL_INTERVAL_S: Final = 0.1
"""How often a task checks whether its program has stopped."""

_KEYS: Final = (r.STATES, r.BEFORE, r.UNDO, r.WITHDRAWN, r.APART, r.DATA, r.ROLLOUTS)
_DIRECTORIES: Final = (r.HISTORY, RUNS, LAST_LINES, r.MOVES, r.BEFORE, r.APART, IDLE)
"""A removal deletes the key PREFIX + NAME for each of the former, and all below it for these."""


async def begin_removal(
    store: AgentStore, name: str, code: tuple[str, ...] = (), expected: r.PlanBasis | None = None
) -> bool:
    """Delete a program's record. Returns whether there was one, or a removal under way. Without
    either, the task still deletes what an earlier release has left behind. Errors: Refused if the
    program is not the `expected` one."""
    while True:  # again if somebody else was faster
        entry = await store.read(r.PROGRAMS + name)
        if entry is None and await store.read(TASKS + name) is not None:
            return True
        program = r.DECODERS[r.PROGRAMS].decode(entry.value) if entry is not None else None
        if program is not None:
            check_basis(name, expected, program)
        is_keyed = program is not None and program.keyed
        task = StoredTask(kind="removal", has_shards=is_keyed, code=code)
        is_unchanged = has_revision(r.PROGRAMS + name, entry.revision if entry else 0)
        deletes = (Delete(prefix + name) for prefix in (r.PROGRAMS, *_KEYS))
        changes: tuple[Put | Delete, ...] = (*deletes, Put(TASKS + name, encode(task)))
        if await store.commit(Transaction((is_unchanged,), changes)):
            return entry is not None


async def begin_restart(
    store: AgentStore,
    name: str,
    earlier: r.Program | None = None,
    expected: r.PlanBasis | None = None,
) -> None:
    """Stop a program, to start it again with this `earlier` version and its states. Without one,
    it starts without any states. Errors: Refused if somebody else changes it."""
    if (entry := await store.read(r.PROGRAMS + name)) is not None:
        program: r.Program = r.DECODERS[r.PROGRAMS].decode(entry.value)
        check_basis(name, expected, program)
        then = replace(earlier or program, is_wanted=True, version=program.version + 1)
        task = StoredTask(kind="rollback" if earlier else "reset", then=then)
        stop = Put(entry.key, encode(replace(program, is_wanted=False)))
        conditions = (has_revision(entry.key, entry.revision), has_revision(TASKS + name, 0))
        if await store.commit(Transaction(conditions, (stop, Put(TASKS + name, encode(task))))):
            return
    raise Refused("conflict", f"another change of {name} is under way: muster state list")


async def finish(store: AgentStore, name: str, clock: Clock, *, within_s: float) -> bool:
    """Work on a program's task for about this time. Returns whether it has ended."""
    deadline = clock.now() + within_s
    while (entry := await store.read(TASKS + name)) is not None:
        if clock.now() >= deadline:
            return False
        if not await _Step(store, entry).take():
            await clock.sleep(POLL_INTERVAL_S)
    return True


async def finish_import(store: AgentStore, name: str) -> bool:
    """Finish replacing an agent of this program. Returns whether that was under way."""
    was_under_way = False
    while entry := await store.read(TASKS + name):
        if STORED_TASKS.decode(entry.value).kind != "import":
            break
        was_under_way = True
        await _Step(store, entry).take()
    return was_under_way


async def end_import(store: AgentStore, name: str) -> None:
    """Call this before a stopped class starts. It finishes replacing an agent, and deletes the
    pieces of those whose import was interrupted."""
    await finish_import(store, name)
    prefix = f"{r.STAGED}{name}/"
    staged = await store.execute(List(prefix, limit=1))
    if isinstance(staged, Done) and staged.entries:
        await staging.discard(store, prefix, (has_revision(TASKS + name, 0),))


class _Step:
    """One step of the task in `entry`."""

    def __init__(self, store: AgentStore, entry: KeyValue) -> None:
        self._store = store
        self._entry = entry
        self._name = entry.key.removeprefix(TASKS)
        self._task = STORED_TASKS.decode(entry.value)
        self._program_revision = 0 if self._task.then is None else entry.revision
        self._guards = (
            has_revision(entry.key, entry.revision),
            has_revision(r.PROGRAMS + self._name, self._program_revision),
        )

    async def take(self) -> bool:
        """Returns False if the task has to wait for the program's hosts."""
        name = self._name
        task = self._task
        if task.kind == "import":
            await staging.move_some(self._store, self._entry, task.agent)
            return True
        program = await self._store.read(r.PROGRAMS + name)
        if (program.revision if program else 0) != self._program_revision:
            # A later command has changed the program, and that counts.
            await self._store.execute(Delete(self._entry.key, self._entry.revision))
            return True
        awaits_stop = task.then is not None or task.has_shards
        if awaits_stop and await self._store.is_running(name):
            return False
        if task.then is None:
            await self._remove()
            return True
        end = (Put(r.PROGRAMS + name, encode(task.then)), Delete(self._entry.key))
        if task.kind == "rollback":
            await self._restore_states(task.then)
            await self._commit(*end, Delete(r.UNDO + name))
        elif await self._purge():
            await self._commit(*end, Delete(r.STATES + name))
        return True

    async def _commit(self, *changes: Put | Delete) -> None:
        await self._store.commit(Transaction(self._guards, changes))

    async def _purge(self, *directories: str) -> bool:
        """Delete some of the agents' data, and of these directories. Returns whether all is gone.
        The states go before the entries, which mean nothing without them."""
        prefixes = [
            f"{each}{self._name}/" for each in (*directories, r.STATES, r.ENTRIES, r.STAGED)
        ]
        purge = Purge(self._guards, (*prefixes, r.entries_of(self._name)))
        result = await self._store.execute(purge)
        return isinstance(result, Deleted) and not result.more

    async def _remove(self) -> None:
        name = self._name
        if not await self._purge(*_DIRECTORIES):
            return
        for secret in (await self._store.listing(r.secret_key(name, ""))).entries:
            if secret.revision < self._entry.revision:  # a later one is meant for the next program
                await self._store.execute(Delete(secret.key, secret.revision))
        for digest in await unused_code(self._store, set(self._task.code)):
            await self._commit(Delete(r.CODE + digest))
        await self._commit(*(Delete(prefix + name) for prefix in (*_KEYS, TASKS)))

    async def _restore_states(self, earlier: r.Program) -> None:
        """Each earlier state takes the place of its copy, so this needs no space."""
        for agent, value in await earlier_states(self._store, self._name, earlier):
            await self._commit(Put(r.STATES + agent, value), Delete(r.BEFORE + agent))


async def earlier_states(
    store: AgentStore, name: str, earlier: r.Program
) -> list[tuple[str, bytes]]:
    """The agents whose states a rollback to this version changes, each with the state to store."""
    code = earlier.task.agent.identity if earlier.task.agent is not None else ""
    first = await store.read(r.BEFORE + name)
    others = (await store.listing(f"{r.BEFORE}{name}/")).entries
    states = []
    for backup in others if first is None else (first, *others):
        agent = backup.key.removeprefix(r.BEFORE)
        current = await store.read(r.STATES + agent)
        newest = SAVED_STATES.decode(current.value) if current is not None else None
        # If the new version has never saved a state, the present one is still the earlier one.
        # A damaged agent keeps its mark, because the earlier state does not bring back its entries.
        if newest is not None and newest.code not in (code, IMPORTING):
            state = rolled_back(called_name(agent), SAVED_STATES.decode(backup.value), newest)
            states.append((agent, encode(state)))
    return states
