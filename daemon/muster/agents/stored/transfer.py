"""Exports and imports the agents of a keyed class.

An export reads each agent as one save has left it, while the class runs. Each write of an import
has the condition that the program is unchanged. If the class runs, an awake agent cannot save after
such a write, but it keeps its old data and due times until it gets the order to reload.

An agent that exceeds one commit is imported through `staging`. Before cluster version 8, it instead
stays blank and has the `PURGE_MARKER` until its last piece. So after an interrupted import, no
agent runs with a part of its entries. Nor does it start empty: its code is `IMPORTING`, so it
refuses calls until it is imported again or reset.
"""

from __future__ import annotations

import functools
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.agents.stored import staging
from muster.agents.stored.access import AgentStore, concurrently, has_revision
from muster.agents.stored.staging import ALL_ENTRIES
from muster.agents.stored.tasks import POLL_INTERVAL_S, finish_import
from muster_protocol.agents.entries import PURGE_MARKER
from muster_protocol.agents.export_lines import ExportedAgent, check_agent
from muster_protocol.agents.journal import has_turns
from muster_protocol.agents.staged import BLANK, directory_of, head_of, staged_entries_of
from muster_protocol.agents.state import IMPORTING, SAVED_STATES
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.states import (
    AgentPiece,
    ImportParams,
    PiecesResult,
    pieces_of,
)
from muster_protocol.errors import Refused
from muster_protocol.programs.agent_names import called_name, key_of, shard_of
from muster_protocol.programs.records import STATES, entries_of, record_bytes
from muster_protocol.programs.stored_tasks import StoredTask
from muster_protocol.store.commands import (
    AgentSummary,
    BulkTransaction,
    Condition,
    Done,
    Get,
    Measure,
    Measured,
    Put,
    Summarize,
    Summarized,
    Transaction,
)
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.usage import ENTRY_BYTES

if TYPE_CHECKING:
    from muster.base.world import Clock

Reload = Callable[[str, int], Awaitable[None]]
"""Makes the agent with this user-facing name use a state of this revision, or a later one."""

Rest = Callable[[str], AsyncGenerator[AgentPiece]]
"""Exports the agents after the one with this full name, from a voter's copy of the store."""

READS_MAX: Final = 20
"""How often an export reads an agent that changes meanwhile."""

GROUP_BYTES: Final = 1024 * 1024
"""An export reads about so much at once. These reads share their round trips to the quorum."""

STOPPED_WITHIN_S: Final = 25.0
"""A host that has died holds its shards for 12 s."""


async def export(
    store: AgentStore, name: str, rest: Rest | None = None
) -> AsyncGenerator[AgentPiece]:
    """The pieces of all agents of a class. `rest` goes on at damaged data. Errors: Refused."""
    _, at_start = await store.keyed_class(name)
    if not await finish_import(store, name) and await store.read(TASKS + name) is not None:
        raise Refused("conflict", f"a reset or rollback of {name} is under way: muster state list")
    first_page = Summarized(0, (), more=False)
    after = ""
    try:
        page = first_page = await store.summaries(Summarize(f"{name}/"))
        while True:
            for group in _groups(page.agents):
                for pieces in await concurrently(functools.partial(_read_agent, store), group):
                    for piece in pieces:
                        yield piece
                after = group[-1]
            if not page.more:
                break
            page = await store.summaries(Summarize(f"{name}/", after))
    except Refused as refused:
        if rest is None or refused.reason not in ("down", "failed"):
            raise
        async with aclosing(rest(after)) as remaining:
            async for piece in remaining:
                yield piece
    _, at_end = await store.keyed_class(name)
    if at_end != at_start and first_page.agents:
        # A deployment keeps the agents. A reset or a removal deletes them, the first one first.
        first = await store.read(STATES + first_page.agents[0].agent)
        if first is None or first.created > first_page.revision:
            raise Refused("conflict", f"agents of {name} were deleted during the export")


def _groups(summaries: Sequence[AgentSummary]) -> Iterator[list[str]]:
    """The names of the agents that are read together."""
    group: list[str] = []
    size = 0
    for summary in summaries:
        group.append(summary.agent)
        size += summary.stored_bytes
        if size >= GROUP_BYTES:
            yield group
            group = []
            size = 0
    if group:
        yield group


async def _read_agent(store: AgentStore, agent: str) -> list[AgentPiece]:
    prefix = entries_of(agent)
    for _ in range(READS_MAX):
        listed = await store.listing(prefix)
        state = await store.read(STATES + agent)
        if state is not None and state.value == BLANK:
            await finish_import(store, agent.partition("/")[0])
            state = await store.read(STATES + agent)
        if state is None or _is_blank(state.value):
            return []
        if SAVED_STATES.decode(state.value).code == IMPORTING:
            reason = f"{called_name(agent)} is damaged: export on a voter, which leaves it out"
            raise Refused("failed", reason)
        if state.revision <= listed.revision:  # each save of an entry also writes the state
            entries = {each.key[len(prefix) :]: each.value for each in listed.entries}
            saved = encode(replace(SAVED_STATES.decode(state.value), answers={}))
            return pieces_of(key_of(agent), saved, {} if PURGE_MARKER in entries else entries)
    reason = f"{called_name(agent)} changes faster than it can be read"
    raise Refused("conflict", f"{reason}: stop the program for the export")


async def import_pieces(
    store: AgentStore,
    params: ImportParams,
    clock: Clock,
    *,
    cluster_version: int,
    may_stage: bool = True,
    reload: Reload | None = None,
) -> PiecesResult:
    """Store pieces. Without `reload`, the class must be stopped. Errors: Refused, UsageError."""
    name = params.name
    for piece in params.pieces:
        saved = piece.saved or BLANK
        check_agent(ExportedAgent(piece.key, saved, piece.entries))
        takes_turns = features.DURABLE_TURNS.in_cluster(cluster_version)
        if not takes_turns and has_turns([SAVED_STATES.decode(saved)], piece.entries):
            use = f"{name}/{piece.key} has saved turns or receipts: their import"
            raise Refused("unsupported", features.DURABLE_TURNS.refusal(cluster_version, use))
    program, is_unchanged = await store.keyed_class(name)
    if program.is_wanted and not (params.replace and reload):
        fix = f"muster stop {name}" + (", or use --replace" if reload else "")
        raise Refused("conflict", f"an import needs {name} stopped: {fix}")
    deadline = clock.now() + STOPPED_WITHIN_S
    while not program.is_wanted and await store.is_running(name):
        if clock.now() >= deadline:
            raise Refused("conflict", f"{name} has not stopped yet: muster ps {name}")
        await clock.sleep(POLL_INTERVAL_S)
    await finish_import(store, name)
    writer = _Writer(store, params, is_unchanged, may_stage=may_stage)
    # The later pieces of large agents go one by one, because a class has one task at a time.
    later = [piece for piece in params.pieces if may_stage and params.continues.get(piece.key)]

    async def put(write: Callable[[AgentPiece], Awaitable[int]], piece: AgentPiece) -> int:
        """An agent reloads at once, because another one may fail the request."""
        revision = await write(piece)
        if piece.saved and program.is_wanted and reload is not None:
            await reload(f"{name}/{piece.key}", revision)
        return revision

    revisions = {piece.key: await put(writer.stage, piece) for piece in later}
    rest = [piece for piece in params.pieces if piece.key not in revisions]
    written = await concurrently(functools.partial(put, writer.write), rest)
    revisions |= zip((piece.key for piece in rest), written, strict=True)
    return PiecesResult(revisions=revisions)


class _Writer:
    """Writes the pieces of one request. `is_unchanged`: the condition for the program's record."""

    def __init__(
        self, store: AgentStore, params: ImportParams, is_unchanged: Condition, *, may_stage: bool
    ) -> None:
        self._store = store
        self._params = params
        self._name = params.name
        self._guards = (is_unchanged, has_revision(TASKS + params.name, 0))
        self._may_stage = may_stage

    async def write(self, piece: AgentPiece) -> int:
        """Returns the revision of the piece; 0 if its agent exists, and stays."""
        agent = self._agent_of(piece)
        found = await self._store.execute(Get(STATES + agent))
        existing = found.entry if isinstance(found, Done) else None
        expected = self._params.continues.get(piece.key, 0)
        is_first = not expected
        if is_first and existing is not None:
            if not (self._params.replace or _is_blank(existing.value)):
                return 0
            expected = existing.revision
        if is_first and not piece.saved:
            size = _stored_size(agent, piece.total_entries + 2, piece.total_bytes)
            if self._may_stage:
                await staging.discard(self._store, directory_of(agent), self._guards)
                await self._check_space(agent, size, beside=size)
                return await self.stage(piece)
            if existing is not None:
                await self._check_space(agent, size)
        # A busy agent would always save between the read and the commit.
        is_forced = is_first and piece.saved and self._params.replace
        is_unchanged = () if is_forced else (has_revision(STATES + agent, expected),)
        return await self._commit(
            BulkTransaction(
                conditions=(*self._guards, *is_unchanged),
                state=Put(STATES + agent, _imported(piece.saved or BLANK, found.revision)),
                prefix=entries_of(agent),
                ranges=ALL_ENTRIES if is_first else (),
                values={**piece.entries, PURGE_MARKER: b"" if piece.saved else b"1"},
            )
        )

    async def stage(self, piece: AgentPiece) -> int:
        """Stage a piece of a large agent, and replace the agent after its last one. Returns the
        revision of the piece."""
        agent = self._agent_of(piece)
        key = head_of(agent)
        expected = self._params.continues.get(piece.key, 0)
        found = await self._store.execute(Get(key))
        head = found.entry if isinstance(found, Done) else None
        if expected and not (head and head.revision == expected and head.value.isdigit()):
            raise self._conflict()
        size = int(head.value) if head and expected else 0
        data_bytes = sum(len(name.encode()) + len(value) for name, value in piece.entries.items())
        size += _stored_size(agent, len(piece.entries), data_bytes)
        value = str(size).encode()
        if piece.saved:
            value = _imported(piece.saved, found.revision)
            await self._check_space(agent, size + _stored_size(agent, 2, len(value)), beside=0)
        conditions = (*self._guards, has_revision(key, expected))
        prefix = staged_entries_of(agent)
        revision = await self._commit(
            BulkTransaction(conditions, Put(key, value), prefix, (), piece.entries)
        )
        if piece.saved:
            await self._replace(agent, has_revision(key, revision))
        return revision

    async def _replace(self, agent: str, is_staged: Condition) -> None:
        program, is_unchanged = await self._store.keyed_class(self._name)
        changes = (
            Put(is_unchanged.key, record_bytes(program)),
            Put(TASKS + self._name, encode(StoredTask(kind="import", agent=agent))),
            Put(STATES + agent, BLANK),
        )
        revision = await self._commit(Transaction((*self._guards, is_staged), changes))
        self._guards = (has_revision(is_unchanged.key, revision), self._guards[1])
        await finish_import(self._store, self._name)
        state = await self._store.read(STATES + agent)
        is_incomplete = state is not None and SAVED_STATES.decode(state.value).code == IMPORTING
        if is_incomplete and await self._store.read(TASKS + self._name) is None:
            reason = f"{called_name(agent)} has lost a damaged page meanwhile: repeat the import"
            raise Refused("conflict", reason)

    async def _check_space(self, agent: str, size: int, *, beside: int | None = None) -> None:
        """Refuse an agent of this size before the existing one is deleted. `beside`: the bytes that
        the store needs while it still has that one. Errors: Refused."""
        measured = await self._store.execute(Measure())
        assert isinstance(measured, Measured), "a read always succeeds"
        existing = (await self._store.summaries(Summarize(agent, limit=1))).agents
        growth = size - sum(each.stored_bytes for each in existing if each.agent == agent)
        stays = f"so {called_name(agent)} stays as it is"
        name = self._name
        if measured.programs.get(name, 0) + growth > measured.quotas.get(name, math.inf):
            raise Refused("full", f"the import would exceed the quota, {stays}: raise --quota")
        if measured.store_bytes + (growth if beside is None else beside) > measured.store_bytes_max:
            raise Refused(
                "full", f"the import would not fit the store, {stays}: muster store limit"
            )

    async def _commit(self, operation: Transaction | BulkTransaction) -> int:
        if not (revision := await self._store.commit(operation)):
            raise self._conflict()
        return revision

    def _conflict(self) -> Refused:
        return Refused("conflict", f"somebody has changed {self._name} during the import")

    def _agent_of(self, piece: AgentPiece) -> str:
        return f"{self._name}/{shard_of(piece.key)}/{piece.key}"


def _imported(saved: bytes, revision: int) -> bytes:
    """No replies are imported, so a call that is retried from before has an unknown outcome."""
    return encode(replace(SAVED_STATES.decode(saved), epoch=0, answers={}, forgotten=revision))


def _stored_size(agent: str, entries: int, data_bytes: int) -> int:
    return data_bytes + entries * (len(entries_of(agent).encode()) + ENTRY_BYTES)


def _is_blank(value: bytes) -> bool:
    saved = SAVED_STATES.decode(value)
    return not (saved.state or saved.timers)
