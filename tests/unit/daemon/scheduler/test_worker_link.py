"""How renewals reach the voters, and how answers come back."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from muster.base.config.schema import Config, WorkerSection
from muster.base.world import TrioClock
from muster.scheduler.renewal_relay import (
    LAST_RENEWAL_LINGER_S,
    REDIAL_INTERVAL_S,
    RENEWAL_TIMEOUT_S,
    RenewalRelay,
)
from muster.scheduler.worker_link import WORKER_MISSING_AFTER_S, WorkerLink
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import Refused, RemoteError
from muster_protocol.programs.exchange import (
    LEASE_S,
    MESSAGES,
    DataStreamWanted,
    HostFacts,
    HostLoad,
    Poke,
    RenewalReply,
    WorkerRenewal,
)
from muster_protocol.scheduler.overview import Overview
from muster_protocol.types import Address, NodeId
from testkit.fake_node import FakeNode

SESSION = "5" * 32
A, B = NodeId("a" * 32), NodeId("b" * 32)
ADDRESS = Address("10.0.0.1", 7411)


class Pipe:
    """A stream of frames, and what its other side does."""

    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.is_closed = False
        self.reads = trio.Event()
        self.reads.set()
        self._send, self._receive = trio.open_memory_channel[bytes](100)

    def arrives(self, message: Any) -> None:
        self._send.send_nowait(message if isinstance(message, bytes) else encode(message))

    async def send(self, data: bytes) -> None:
        await self.reads.wait()
        self.sent.append(MESSAGES.decode(data))

    async def receive(self) -> bytes:
        return await self._receive.receive()

    async def aclose(self) -> None:
        self.is_closed = True


class Site:
    """A worker, two voters, and how they can be reached."""

    def __init__(self) -> None:
        self.worker = Pipe()
        self.dialled: dict[NodeId, list[Pipe]] = {A: [], B: []}
        self.unreachable: list[NodeId] = []
        self.taken: list[WorkerRenewal] = []
        self.wanted: list[DataStreamWanted] = []
        self.number = 0

    async def connect(self, wanted: DataStreamWanted) -> None:
        self.wanted.append(wanted)

    async def dial(self, voter: NodeId, address: Address, purpose: Purpose) -> Any:
        assert purpose is Purpose.PROGRAMS
        self.dialled[voter].append(Pipe())
        if voter in self.unreachable:
            await trio.sleep_forever()
        return self.dialled[voter][-1]

    async def renew(self) -> int:
        """The worker sends a renewal. Returns its number."""
        self.number += 1
        self.worker.arrives(
            WorkerRenewal(self.number, SESSION, False, HostFacts(boot="b"), HostLoad())
        )
        await trio.testing.wait_all_tasks_blocked()
        return self.number

    def numbers(self, voter: NodeId) -> list[list[int]]:
        """The renewals that each stream to this voter has carried."""
        return [[renew.number for renew in pipe.sent] for pipe in self.dialled[voter]]


@asynccontextmanager
async def carrying(site: Site) -> AsyncIterator[None]:
    worker: Any = site.worker
    link: Any = SimpleNamespace(
        clock=TrioClock(),
        rng=random.Random(1),
        streams=site,
        voters=lambda: {A: ADDRESS, B: ADDRESS},
        complete=lambda renew: replace(renew, load=HostLoad(nearness=0.8)),
        is_clone=lambda: False,
        for_leader=lambda renew: renew,
        refresh_names=lambda _reply: None,
        renew_locally=lambda renew, send: site.taken.append(renew),
        data=site,
        host_address="",
        member_addresses=(),
    )
    carrier = RenewalRelay(worker, link)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(carrier.run)
        yield
        nursery.cancel_scope.cancel()


async def test_every_voter_gets_each_renewal_and_the_answer_goes_back(
    autojump_clock: object,
) -> None:
    site = Site()
    async with carrying(site):
        await site.renew()
        await site.renew()
        assert site.numbers(A) == site.numbers(B) == [[1, 2]]
        assert [renew.number for renew in site.taken] == [1, 2], "this node may lead, too"
        assert site.taken[0] == site.dialled[A][0].sent[0]
        assert site.taken[0].load == HostLoad(nearness=0.8)
        answers = [RenewalReply(2, SESSION), Poke()]
        for answer in answers:
            site.dialled[B][0].arrives(answer)
        await trio.testing.wait_all_tasks_blocked()
        assert site.worker.sent == answers


async def test_a_voter_out_of_reach_delays_no_other(autojump_clock: object) -> None:
    site = Site()
    site.unreachable = [A]
    async with carrying(site):
        for _ in range(5):
            number = await site.renew()
            site.dialled[B][0].arrives(RenewalReply(number, SESSION))
            await trio.sleep(1.0)
        assert site.numbers(B) == [[1, 2, 3, 4, 5]]
        assert len(site.dialled[A]) > 1, "it is tried again"


async def test_a_stream_that_is_not_read_carries_only_the_newest_renewal(
    autojump_clock: object,
) -> None:
    site = Site()
    async with carrying(site):
        await site.renew()
        site.dialled[A][0].reads = trio.Event()
        for _ in range(3):
            await site.renew()
        site.dialled[A][0].reads.set()
        await trio.testing.wait_all_tasks_blocked()
        assert site.numbers(A) == [[1, 2, 4]], "the second one was already being sent"
        assert site.numbers(B) == [[1, 2, 3, 4]]


async def test_silence_leads_to_new_streams_and_the_old_ones_stay_until_then(
    autojump_clock: object,
) -> None:
    """After a cut, the kernel may wait for seconds before it sends again."""
    site = Site()
    async with carrying(site):
        await site.renew()
        site.unreachable = [A]
        await trio.sleep(RENEWAL_TIMEOUT_S)
        await site.renew()
        assert site.numbers(A) == [[1, 2], []]
        assert site.numbers(B)[1] == [2]
        await trio.sleep(LEASE_S + 0.1)
        assert not site.dialled[A][0].is_closed
        assert [pipe.is_closed for pipe in site.dialled[B]] == [True, False]


async def test_the_late_answer_of_a_slow_leader_arrives_on_a_replaced_stream(
    autojump_clock: object,
) -> None:
    site = Site()
    async with carrying(site):
        for _ in range(3):
            await site.renew()
            await trio.sleep(RENEWAL_TIMEOUT_S)
        assert site.numbers(B) == [[1, 2], [2, 3], [3]]
        site.dialled[B][0].arrives(RenewalReply(1, SESSION))
        await trio.testing.wait_all_tasks_blocked()
        assert site.worker.sent == [RenewalReply(1, SESSION)]


async def test_an_answer_keeps_the_streams(autojump_clock: object) -> None:
    site = Site()
    async with carrying(site):
        for _ in range(6):
            number = await site.renew()
            site.dialled[A][0].arrives(RenewalReply(number, SESSION))
            await trio.sleep(1.0)
        assert [len(pipes) for pipes in site.dialled.values()] == [1, 1]


async def test_a_broken_stream_is_opened_again_with_a_later_renewal(autojump_clock: object) -> None:
    site = Site()
    async with carrying(site):
        await site.renew()
        site.dialled[A][0].arrives(b"\xc1")
        await trio.testing.wait_all_tasks_blocked()
        assert site.dialled[A][0].is_closed
        await site.renew()
        assert len(site.dialled[A]) == 1, "not at once"
        await trio.sleep(REDIAL_INTERVAL_S)
        await site.renew()
        assert site.numbers(A) == [[1], [3]]


async def test_the_last_renewal_of_a_worker_still_leaves(autojump_clock: object) -> None:
    """It says that all instances have ended. A busy network must not lose that."""
    site = Site()
    async with carrying(site):
        await site.renew()
        site.dialled[A][0].reads = trio.Event()
        await site.renew()
        site.worker.arrives(b"")
        await trio.sleep(LAST_RENEWAL_LINGER_S / 2)
        site.dialled[A][0].reads.set()
        await trio.sleep(LAST_RENEWAL_LINGER_S)
        assert site.numbers(A) == [[1, 2]]
        assert site.worker.is_closed


async def test_a_worker_gets_a_connection_to_another_host(autojump_clock: object) -> None:
    site, wanted = Site(), DataStreamWanted(B, "wiki")
    async with carrying(site):
        site.worker.arrives(wanted)
        await site.renew()
        assert site.wanted == [wanted]
        assert site.numbers(A) == [[1]], "the renewals go on"


async def test_a_worker_that_sends_something_else_is_refused(autojump_clock: object) -> None:
    site = Site()
    with pytest.RaisesGroup(pytest.RaisesGroup(pytest.RaisesExc(RemoteError, match="no renewal"))):
        async with carrying(site):
            site.worker.arrives(Poke())
            await trio.sleep(1.0)
    assert site.worker.is_closed


def _link(
    state_dir: str = "",
    dial: Any = None,
    verdict: Any = None,
    here: Any = None,
    *,
    is_clone: bool = False,
) -> Any:
    """An agent whose node has only this."""
    node = FakeNode(
        world=SimpleNamespace(network=SimpleNamespace(dial_here=dial), configure_keeper=None),
        me=A,
        streams=SimpleNamespace(handlers={}),
        scheduler=lambda: here,
        config=Config(worker=WorkerSection(state_dir=state_dir)),
        verdict=verdict,
        log=print,
        is_clone=lambda: is_clone,
    )
    return WorkerLink(node)


@pytest.mark.parametrize("had_worker", [False, True])
async def test_a_worker_is_missed_only_where_one_has_run(
    autojump_clock: object, nursery: trio.Nursery, tmp_path: Path, had_worker: bool
) -> None:
    async def refuse(_: str) -> Any:
        raise ConnectionRefusedError

    host = _link(str(tmp_path if had_worker else tmp_path / "none"), refuse)
    nursery.start_soon(host.serve)
    await trio.sleep(WORKER_MISSING_AFTER_S - 1.0)
    assert not host.misses_worker, "it may be starting"
    await trio.sleep(2.0)
    assert host.misses_worker == had_worker


async def test_queries_wait_while_a_daemon_starts(autojump_clock: object) -> None:
    async def overview(_: object) -> Overview:
        return Overview(is_leader=True)

    def starting(quorate_at: float) -> Any:
        def verdict() -> SimpleNamespace:
            return SimpleNamespace(may_act=trio.current_time() >= quorate_at, reason="it starts")

        return _link(here=SimpleNamespace(overview=overview), verdict=verdict)

    assert (await starting(2.0).overview(deadline=60.0)).is_leader
    with pytest.raises(Refused, match="it starts"):
        await starting(30.0).overview(deadline=60.0)


async def test_dials_back_off_once_the_lease_is_over(autojump_clock: object) -> None:
    site, dials = Site(), []
    site.unreachable = [A, B]
    async with carrying(site):
        for _ in range(60):
            await site.renew()
            dials.append(len(site.dialled[A]))
            await trio.sleep(1.0)
    assert dials[8] >= 4, "every 2 s while the lease lasts"
    assert 4 <= dials[59] - dials[29] <= 7, "then every 4 to 6 s"


async def test_a_clone_passes_on_only_the_proven_end_of_its_own_lease() -> None:
    link = _link(is_clone=True)
    first = WorkerRenewal(1, SESSION, True, HostFacts(boot="b"), HostLoad(), version=8)
    ended = replace(first, replaces=("6" * 32,))
    assert link.for_leader(first) is None
    assert link.for_leader(replace(first, is_new=False)) is None
    assert link.for_leader(replace(ended, version=7)) is None, "it may name the original's"
    assert link.for_leader(ended) == replace(ended, is_leaving=True)
    assert _link().for_leader(first) == first
