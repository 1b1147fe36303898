"""Claims whose requests are abandoned, or that disagree about the places of their lock."""

from __future__ import annotations

import contextlib

import pytest
import trio

from muster.store.handlers.transactions import LockHandlers
from muster_protocol.control.store import GiveParams, LeaseParams, LocksParams, TakeParams
from muster_protocol.errors import Refused
from testkit.control import ME, audit_of
from testkit.node_cluster import node_cluster

pytestmark = pytest.mark.slow

FIRST, SECOND = "1" * 32, "2" * 32


class Locks:
    def __init__(self, sim):
        self.handlers = LockHandlers(sim.running.ports, audit_of(sim), sim.process)

    async def take(self, lease, **more):
        params = TakeParams(lease=lease, name="report", value=lease, **more)
        return await self.handlers.locks_take(params, ME)

    async def give(self, lease):
        await self.handlers.locks_give(GiveParams(lease=lease, name="report"), ME)

    async def claims(self):
        listed = await self.handlers.locks_list(LocksParams(), ME)
        return [claim.value for lock in listed.locks for claim in lock.claims]


@contextlib.asynccontextmanager
async def with_two_leases():
    async with node_cluster(3) as cluster:
        await cluster.start()
        locks = Locks(await cluster.founded())
        for lease in (FIRST, SECOND):
            await locks.handlers.leases_open(LeaseParams(lease=lease), ME)
        yield locks


async def test_an_abandoned_claim_keeps_its_position_until_its_time_is_over(autojump_clock):
    async with with_two_leases() as locks:
        await locks.take(FIRST)
        with trio.move_on_after(1.0):
            await locks.take(SECOND, within_s=3.0)
        await trio.sleep(1.0)
        assert await locks.claims() == [FIRST, SECOND]
        await trio.sleep(2.0)
        assert await locks.claims() == [FIRST]


@pytest.mark.parametrize(("holder", "after_s"), [(FIRST, 1.0), (FIRST, 0), (SECOND, 0), ("", 0)])
async def test_a_claim_that_ends_with_its_request_leaves_the_lock_as_it_was(
    autojump_clock, holder, after_s
):
    async with with_two_leases() as locks:
        if holder:
            await locks.take(holder)
        with trio.move_on_after(after_s):
            await locks.take(SECOND, within_s=60.0, ends_with_request=True)
        await trio.sleep(1.0)
        assert await locks.claims() == ([holder] if holder else [])


async def test_a_claim_learns_that_another_has_other_places(autojump_clock):
    async with with_two_leases() as locks:
        assert (await locks.take(FIRST)).other_places == 0
        assert (await locks.take(SECOND, places=3)).other_places == 1
        await locks.give(FIRST)
        with pytest.raises(Refused, match="with places=1 and with places=3"):
            await locks.take(FIRST, within_s=1.0)
