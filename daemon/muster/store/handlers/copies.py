"""A voter's copy of the store at one moment, for a backup or an export."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final, NamedTuple

from muster.store.handlers.stored_records import REQUEST_TIMEOUT_S, StoredRecords, consistency_of
from muster.store.replica import UNCOMMITTED_OPEN_BYTES
from muster_protocol.errors import Refused, StorageError
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import Loss, with_imports
from muster_protocol.store.pages import Span, spans_of
from muster_protocol.store.registry import Registry

if TYPE_CHECKING:
    from muster.store.access import StoreAccess
    from muster.store.voter import Voter
    from muster_protocol.store.slices import Captured

CATCH_UP_POLL_INTERVAL_S: Final = 0.02
"""How often a copy checks whether this node has caught up with the quorum."""


class StoreCopy(NamedTuple):
    """Read `state` with `voter.pager.stored.run_for_client`. `loss`: the agents that it lacks."""

    voter: Voter
    state: Captured
    loss: Loss


@contextlib.asynccontextmanager
async def store_copy(
    node: StoreAccess, *, is_stale: bool = False, salvages: bool = False
) -> AsyncIterator[StoreCopy]:
    """A copy with all that is committed, unless it `is_stale`. `salvages`: verify all pages first,
    and leave out those that cannot be repaired. Errors: Refused."""
    consistency = consistency_of(node)
    if salvages and consistency.voter is not None:
        try:
            await consistency.voter.pager.salvage.find_all_damage()
        except StorageError as error:
            raise Refused("down", str(error)) from error
    revision = 0 if is_stale else await StoredRecords(node).revision_of_quorum()
    if consistency.voter is None:
        raise Refused("unsupported", "this node keeps no data: ask a voter")
    deadline = node.clock.now() + REQUEST_TIMEOUT_S
    while consistency.voter is None or consistency.voter.replica.registry.revision < revision:
        if node.clock.now() > deadline:
            reason = "this node is behind the others: try again, or ask another node"
            raise Refused("timed-out", reason)
        await node.clock.sleep(CATCH_UP_POLL_INTERVAL_S)
    voter = consistency.voter
    state = voter.replica.loaded()
    if is_stale:
        state, _ = await consistency.local_state()
    captured = state.capture()
    del state  # a slow client must not keep a state in memory that a snapshot has replaced
    stored = voter.pager.stored
    pages = captured.pages
    with stored.pinned(pages.names):
        if salvages and (spans := spans_of(pages.firsts, pages.names, stored.damaged)):
            yield StoreCopy(voter, *await stored.run_for_client(lambda: _without(captured, spans)))
        else:
            yield StoreCopy(voter, captured, Loss())


def _without(captured: Captured, spans: list[Span]) -> tuple[Captured, Loss]:
    """Blocks. Errors: StorageError."""
    state = Registry.of(captured)
    state.paged.open_bytes_max = UNCOMMITTED_OPEN_BYTES
    loss = state.paged.loading(lambda: state.drop_spans(spans))
    loss = with_imports(loss, state.entries(TASKS.removesuffix("/")), spans)
    state.mark_incomplete(loss)
    state.record_loss(loss, state.written_wall)
    return state.capture(), loss
