"""Exports and imports the agents of a keyed class.

An export reads each agent as one save has left it, while the class runs. An import needs the class
stopped, because a shard caches its agents and their due times. Each of its writes has the condition
that the program is unchanged.

An agent that exceeds one commit stays blank and has the `PURGE_MARKER` until its last piece. So
after an interrupted import, no agent runs with a part of its entries. Nor does it start empty: its
code is `IMPORTING`, so it refuses calls until it is imported again or reset.
"""

from __future__ import annotations

import functools
import math
from collections.abc import AsyncGenerator, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.agents.stored.access import AgentStore, concurrently, has_revision
from muster.agents.stored.tasks import POLL_INTERVAL_S
from muster_protocol.agents.entries import PURGE_MARKER
from muster_protocol.agents.export_lines import ExportedAgent, check_agent
from muster_protocol.agents.state import IMPORTING, SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.states import AgentPiece, ImportParams, PiecesResult, pieces_of
from muster_protocol.errors import Refused
from muster_protocol.programs.agent_names import called_name, key_of, shard_of
from muster_protocol.programs.records import STATES, entries_of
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
)
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.usage import ENTRY_BYTES

if TYPE_CHECKING:
    from muster.base.world import Clock

READS_MAX: Final = 20
"""How often an export reads an agent that changes meanwhile."""

GROUP_BYTES: Final = 1024 * 1024
"""An export reads about so much at once. These reads share their round trips to the quorum."""

STOPPED_WITHIN_S: Final = 25.0
"""A host that has died holds its shards for 12 s."""

_BLANK: Final = encode(SavedState(0, IMPORTING, b""))
_ALL_ENTRIES: Final = (("", "\U0010ffff"),)


async def export(store: AgentStore, name: str) -> AsyncGenerator[AgentPiece]:
    """The pieces of all agents of a class. Errors: Refused."""
    _, at_start = await store.keyed_class(name)
    if await store.read(TASKS + name) is not None:
        raise Refused("conflict", f"a reset or rollback of {name} is under way: muster state list")
    page = first_page = await store.summaries(Summarize(f"{name}/"))
    while True:
        for group in _groups(page.agents):
            for pieces in await concurrently(functools.partial(_read_agent, store), group):
                for piece in pieces:
                    yield piece
        if not page.more:
            break
        page = await store.summaries(Summarize(f"{name}/", page.agents[-1].agent))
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
        if state is None or _is_blank(state.value):
            return []
        if state.revision <= listed.revision:  # each save of an entry also writes the state
            entries = {each.key[len(prefix) :]: each.value for each in listed.entries}
            saved = encode(replace(SAVED_STATES.decode(state.value), answers={}))
            return pieces_of(key_of(agent), saved, {} if PURGE_MARKER in entries else entries)
    reason = f"{called_name(agent)} changes faster than it can be read"
    raise Refused("conflict", f"{reason}: stop the program for the export")


async def import_pieces(store: AgentStore, params: ImportParams, clock: Clock) -> PiecesResult:
    """Store pieces in a stopped class. Errors: Refused, UsageError."""
    name = params.name
    for piece in params.pieces:
        check_agent(ExportedAgent(piece.key, piece.saved or _BLANK, piece.entries))
    program, is_unchanged = await store.keyed_class(name)
    if program.is_wanted:
        raise Refused("conflict", f"an import needs {name} stopped: muster stop {name}")
    deadline = clock.now() + STOPPED_WITHIN_S
    while await store.is_running(name):
        if clock.now() >= deadline:
            raise Refused("conflict", f"{name} has not stopped yet: muster ps {name}")
        await clock.sleep(POLL_INTERVAL_S)
    guards = (is_unchanged, has_revision(TASKS + name, 0))
    write = functools.partial(_write_piece, store, params, guards)
    revisions = await concurrently(write, params.pieces)
    keys = (piece.key for piece in params.pieces)
    return PiecesResult(revisions=dict(zip(keys, revisions, strict=True)))


async def _write_piece(
    store: AgentStore, params: ImportParams, guards: tuple[Condition, ...], piece: AgentPiece
) -> int:
    """Returns the revision of the piece; 0 if its agent exists, and stays."""
    agent = f"{params.name}/{shard_of(piece.key)}/{piece.key}"
    found = await store.execute(Get(STATES + agent))
    expected = params.continues.get(piece.key, 0)
    is_first = not expected
    if is_first and isinstance(found, Done) and found.entry is not None:
        if not (params.replace or _is_blank(found.entry.value)):
            return 0
        expected = found.entry.revision
        if not piece.saved:
            await _check_space(store, params.name, agent, piece)
    # The replies are not imported, so a call that is retried from before has an unknown outcome.
    saved = SAVED_STATES.decode(piece.saved or _BLANK)
    saved = replace(saved, epoch=0, answers={}, forgotten=found.revision)
    revision = await store.commit(
        BulkTransaction(
            conditions=(*guards, has_revision(STATES + agent, expected)),
            state=Put(STATES + agent, encode(saved)),
            prefix=entries_of(agent),
            ranges=_ALL_ENTRIES if is_first else (),
            values={**piece.entries, PURGE_MARKER: b"" if piece.saved else b"1"},
        )
    )
    if not revision:
        raise Refused("conflict", f"somebody has changed {params.name} during the import")
    return revision


async def _check_space(store: AgentStore, name: str, agent: str, first: AgentPiece) -> None:
    """The first piece deletes the existing agent, so all pieces must fit. Errors: Refused."""
    measured = await store.execute(Measure())
    assert isinstance(measured, Measured), "a read always succeeds"
    existing = (await store.summaries(Summarize(agent, limit=1))).agents
    overhead = (first.total_entries + 2) * (len(entries_of(agent).encode()) + ENTRY_BYTES)
    growth = first.total_bytes + overhead - sum(each.stored_bytes for each in existing)
    stays = f"so {called_name(agent)} stays as it is"
    if measured.programs.get(name, 0) + growth > measured.quotas.get(name, math.inf):
        raise Refused("full", f"the import would exceed the quota, {stays}: raise --quota")
    if measured.store_bytes + growth > measured.store_bytes_max:
        raise Refused("full", f"the import would not fit the store, {stays}: muster store limit")


def _is_blank(value: bytes) -> bool:
    saved = SAVED_STATES.decode(value)
    return not (saved.state or saved.timers)
