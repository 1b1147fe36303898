"""Clients that upload blobs and refer to them, through the production handlers. Some are hasty, and
some stall until their pin has ended."""

from __future__ import annotations

import contextlib
import hashlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import trio

from muster.base.polling import next_poll
from muster.blobs.durable.references import reference_conditions
from muster.blobs.durable.upkeep import POLL_INTERVAL_S
from muster.blobs.handlers.durable import DurableHandlers
from muster.control.requests import Audit
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.blobs.durable.records import BlobFile
from muster_protocol.control.durable import BlobParams, OwnerParams, PrepareParams
from muster_protocol.errors import MusterError, Refused
from muster_protocol.programs.records import PROGRAMS, Program, Task, record_bytes
from muster_protocol.store.commands import Put, Transacted, Transaction
from muster_protocol.store.leases import LEASES
from muster_simulator.blobs.disks import Disks
from muster_simulator.cluster import ProcessGone, SimCluster, SimNode
from muster_simulator.program_operator import ME

DIGESTS: Final = [hashlib.sha256(bytes(size)).hexdigest() for size in range(4)]
"""They are few, so that the same content comes back while it is being collected."""


def handlers_of(sim: SimNode) -> DurableHandlers:
    """The control methods of a running node."""
    node = sim.running
    audit = Audit(clock=node.world.clock, notify=node.notify, every_change=lambda: False)
    return DurableHandlers(node.ports, audit)


@contextlib.asynccontextmanager
async def pinned(sim: SimNode, owner: str) -> AsyncIterator[str]:
    """Keep the stream of a pin open, and yield its lease."""
    items = handlers_of(sim).blobs_pin(OwnerParams(name=owner), ME)
    lease = (await anext(items)).lease
    scope = trio.CancelScope()

    async def renew() -> None:
        with scope:
            await anext(items, None)

    if sim.process is None:
        await items.aclose()
        raise Refused("down", "the daemon has ended")
    sim.process.start_soon(renew)
    try:
        yield lease
    finally:
        scope.cancel()


class Clients:
    """`tolerated`: the number of copies whose loss a committed blob must survive."""

    def __init__(self, cluster: SimCluster, disks: Disks, rng: random.Random, tolerated: int):
        self._cluster = cluster
        self._disks = disks
        self._rng = rng
        self._tolerated = tolerated
        self.commits = 0

    async def attempt(self, work: Callable[[SimNode], Awaitable[object]]) -> bool:
        """Run `work` on any node. False if it has failed."""
        sim = self._rng.choice(self._cluster.nodes)
        if sim.is_up and sim.has_started and sim.running.ports.blob_surveys is not None:
            with contextlib.suppress(ProcessGone, MusterError):
                await self._cluster.call(sim, lambda: work(sim))
                return True
        return False

    async def deploy_forever(self, owner: str) -> None:
        """A version names its blob in its command."""
        while True:
            await self.attempt(lambda sim: self._deploy(sim, owner))
            await trio.sleep(self._rng.expovariate(1 / 15))

    async def upload(
        self, sim: SimNode, owner: str, digest: str, lease: str, *, is_hasty: bool = False
    ) -> BlobFile:
        """A hasty client does not wait for the copies. Errors: Refused."""
        handlers = handlers_of(sim)
        params = PrepareParams(name=owner, sha256=digest, size=1, lease=lease)
        result = await handlers.blobs_prepare(params, ME)
        if not result.nodes:
            await self._disks.of[sim].write(result.file)
        while not (is_hasty or result.is_complete):
            await trio.sleep(0.5)
            result = await handlers.blobs_replicate(BlobParams(name=owner, sha256=digest), ME)
            if not result.nodes:
                raise Refused("missing", "the upload was lost")
        return result.file

    async def _deploy(self, sim: SimNode, owner: str) -> None:
        ports = sim.running.ports
        if self._rng.random() < 0.15:
            await StoredRecords(ports).write(PROGRAMS + owner, None)
            return
        digest = self._rng.choice(DIGESTS)
        async with pinned(sim, owner) as lease:
            file = await self.upload(sim, owner, digest, lease, is_hasty=self._rng.random() < 0.15)
            conditions = await reference_conditions(StoredRecords(ports), owner, [digest])
        if self._rng.random() < 0.4:
            await self._until_collection(sim, lease)
        program = Program(task=Task(command=(digest,)), is_wanted=False, declared_wall=0.0)
        version = Put(PROGRAMS + owner, record_bytes(program))
        result = await StoredRecords(ports).execute(Transaction(conditions, (version,)))
        if isinstance(result, Transacted) and result.succeeded:
            self.commits += 1
            for _ in range(self._rng.randint(0, self._tolerated)):
                self._disks.harm(file, tolerated=self._tolerated)

    async def _until_collection(self, sim: SimNode, lease: str) -> None:
        """Stall until about the moment at which the leader collects the upload."""
        while await StoredRecords(sim.running.ports).read(LEASES + lease) is not None:
            await sim.host.clock.sleep(1.0)
        for leader in self._cluster.up:
            if leader.has_started and leader.components.leadership() is not None:
                now = leader.host.clock.now()
                left_s = next_poll(now, POLL_INTERVAL_S) - now
                await sim.host.clock.sleep(left_s + self._rng.uniform(-0.004, 0.002))
