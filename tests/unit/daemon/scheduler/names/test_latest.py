"""When a node asks the leader for the names of programs."""

from __future__ import annotations

import pytest
import trio

from muster.base.world import TrioClock
from muster.scheduler.names.latest import (
    CACHE_TTL_S,
    REFRESH_TIMEOUT_S,
    REPLY_TIMEOUT_S,
    LatestNames,
)
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S, RenewalReply
from muster_protocol.programs.listings import Receipt, Stamp
from muster_protocol.scheduler.overview import NamedProgram, Overview


class VirtualClock(TrioClock):
    """The host never sleeps."""

    def boot(self) -> float:
        return self.now()


class Leader:
    """Answers after `takes_s`."""

    def __init__(self) -> None:
        self.programs = {"web": NamedProgram(), "beacon": NamedProgram(may_overlap=True)}
        self.asked = 0
        self.takes_s = 0.1
        self.is_gone = False
        self.session = ""
        self.acknowledged = 0
        self.latest = LatestNames(VirtualClock(), self.overview, lambda: self.session)

    async def overview(self, *, names: bool, receipt: Receipt | None, deadline: float) -> Overview:
        assert names
        self.asked += 1
        if self.is_gone:
            await trio.sleep_until(deadline)
            raise Refused("timed-out", "no leader")
        await trio.sleep(self.takes_s)
        if receipt and receipt.acknowledged:
            self.acknowledged = receipt.acknowledged.counter
        stamp = Stamp(1, 0.0, self.asked, 5) if receipt else None
        return Overview(True, names=self.programs, stamp=stamp)

    async def read(self) -> tuple[list[str], float]:
        """The known programs, and how long the answer took."""
        began = trio.current_time()
        programs, _ = await self.latest.read()
        return list(programs), round(trio.current_time() - began, 2)


@pytest.fixture
async def leader(nursery: trio.Nursery) -> Leader:
    leader = Leader()
    nursery.start_soon(leader.latest.run)
    return leader


async def test_queries_share_one_request_and_its_answer(
    leader: Leader, autojump_clock: object
) -> None:
    await trio.sleep(60.0)
    assert not leader.asked, "nobody wanted to know"
    async with trio.open_nursery() as clients:
        for _ in range(10):
            clients.start_soon(leader.read)
    assert await leader.read() == (["web", "beacon"], 0.0)
    assert leader.asked == 1


async def test_a_change_is_seen_after_half_a_second(leader: Leader, autojump_clock: object) -> None:
    await leader.read()
    leader.programs = {"shop": NamedProgram()}
    await trio.sleep(CACHE_TTL_S)
    assert await leader.read() == (["shop"], 0.1)


async def test_without_a_leader_clients_wait_only_for_their_first_answer(
    leader: Leader, autojump_clock: object
) -> None:
    await leader.read()
    leader.is_gone = True
    await trio.sleep(CACHE_TTL_S)
    assert await leader.read() == (["web", "beacon"], REFRESH_TIMEOUT_S)
    await trio.sleep(EXPIRY_TIMEOUT_S)
    assert await leader.read() == (["beacon"], REPLY_TIMEOUT_S)


@pytest.mark.parametrize("next_session", ["", "b"])
async def test_the_last_answer_lasts_as_long_as_the_lease(
    leader: Leader, autojump_clock: object, next_session: str
) -> None:
    leader.session = "a"
    leader.latest.renewed(RenewalReply(1, "a"))
    await trio.sleep(3_600.0)
    leader.is_gone = True
    assert await leader.read() == (["web", "beacon"], REFRESH_TIMEOUT_S)
    assert await leader.latest.confirmed() is None
    assert await leader.read() == (["web", "beacon"], 0.0)
    leader.session = next_session
    assert (await leader.read())[0] == ["beacon"]


async def test_a_list_is_acknowledged_after_the_ttl_of_the_one_before(
    leader: Leader, autojump_clock: object
) -> None:
    leader.session = "a"
    await leader.read()
    leader.latest.renewed(RenewalReply(1, "a", wants_names=True))
    await trio.sleep(0.7)
    await leader.read()
    assert leader.acknowledged == 1
    await trio.sleep(0.5)
    assert leader.acknowledged >= 2


async def test_an_idle_cluster_is_asked_once_a_minute(
    leader: Leader, autojump_clock: object
) -> None:
    leader.session = "a"
    for number in range(100):
        leader.latest.renewed(RenewalReply(number, "a", revision=5))
        await trio.sleep(1.0)
    assert leader.asked == 3
