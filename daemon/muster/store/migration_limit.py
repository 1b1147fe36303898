"""Keeps the store within the voters' memory, while a replica cannot migrate to its disk."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.base.polling import until_poll
from muster.store.leadership import Leadership
from muster.store.paging.exchange import disk_state_of
from muster.store.paging.policy import LARGE_BYTES
from muster_protocol.base import features
from muster_protocol.limits import STORE_BYTES_MAX
from muster_protocol.store.capacity import UNMIGRATED
from muster_protocol.store.commands import Delete, Put
from muster_protocol.store.registry import Registry
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.store.ports import Ports
    from muster.store.voter import Voter

CHECK_INTERVAL_S: Final = 2.0
COMMIT_TIMEOUT_S: Final = 5.0


async def limit_until_migrated(voter: Voter, ports: Ports) -> None:
    """While this voter leads, set and clear `UNMIGRATED`. Runs until cancelled.

    A replica that does not answer holds nothing back: it fetches the pages when it returns.
    """
    clock = ports.world.clock
    migrated: set[str] = set()  # the generations of journals. None ever returns to memory
    while True:
        await until_poll(clock, CHECK_INTERVAL_S)
        if not (voter.is_ready_leader and features.PAGES.in_cluster(voter.version)):
            continue
        is_held = voter.replica.registry.entry(UNMIGRATED) is not None
        if not (is_held or _may_hold(voter.replica.registry)):
            continue
        must_hold = voter.pager.writer.is_unmigrated
        for seat in voter.configuration.replicas:
            if seat.node != voter.me and seat.generation not in migrated:
                state = await disk_state_of(ports, NodeId(seat.node))
                must_hold |= state is not None and state.is_unmigrated
                if state is not None and state.has_pages:
                    migrated.add(seat.generation)
        must_hold &= is_held or _may_hold(voter.replica.registry)  # it may have grown meanwhile
        if must_hold != is_held:  # if this fails, the next check repeats it
            session = ports.world.entropy.token_bytes(16).hex()
            change = Put(UNMIGRATED, b"") if must_hold else Delete(UNMIGRATED)
            leadership = Leadership(voter, clock=clock, session=session)
            await leadership.commit([change], deadline=clock.now() + COMMIT_TIMEOUT_S)


def _may_hold(registry: Registry) -> bool:
    """A full store has used some of its reserve. In a larger one, the former limit would refuse
    deployments and the scheduler's records, too (`store.reserve`)."""
    fits = registry.store_bytes <= STORE_BYTES_MAX + STORE_BYTES_MAX // 32
    return fits and registry.paged.size >= LARGE_BYTES
