"""An explicit `retries` limits the tries of a planned action."""

import pytest
from msgspec.structs import replace

import muster
from muster.agents.handlers.states import _planned_row
from muster.testing import Cluster
from muster_protocol.agents.planned import planned_in, problem
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.records import STATES
from muster_protocol.store.commands import List, Put

# The record of the attempts has to outlive a host.
pytestmark = pytest.mark.filterwarnings("ignore::muster.testing.UnsavedDataWarning")

DAY = 86_400.0
SLOWLY = muster.Backoff(first_s=100.0, max_s=1_000.0)

errors = []
"""The next attempts raise these."""
attempts = []


@pytest.fixture(autouse=True)
def nothing_was_tried_yet():
    errors.clear()
    attempts.clear()


class Asks(muster.Agent):
    def attempt(self):
        attempts.append(self.current.wall)
        if errors:
            raise errors.pop(0)

    @muster.action
    def begin(self, name: str) -> None:
        self.plan(0.0, getattr(Asks, name))

    @muster.action(retries=2, backoff=SLOWLY)
    async def ask(self) -> None:
        self.attempt()

    @muster.action(retries=2, backoff=SLOWLY, exclusive=True)
    async def turn(self) -> None:
        self.attempt()

    @muster.action(retries=2, backoff=SLOWLY)
    def plain(self) -> None:
        self.attempt()

    @muster.action(retries=0)
    def once(self) -> None:
        self.attempt()

    @muster.action
    def unlimited(self) -> None:
        self.attempt()

    @muster.action(retries=1)
    async def interrupted(self) -> None:
        await self.cluster.agent("other").call(Other.count)

    @muster.action
    async def step(self) -> None:
        raise ValueError("no")

    @muster.action(retries=2, backoff=SLOWLY)
    async def undo(self) -> None:
        self.attempt()

    failures = {step: undo}  # noqa: RUF012 (it is only read)


class Other(muster.Agent):
    @muster.action
    def count(self) -> None:
        attempts.append(self.current.wall)


def planned(cluster):
    (entry,) = [e for e in cluster._store.applied.read(List(STATES)).entries if "asks" in e.key]
    return planned_in("asks", SAVED_STATES.decode(entry.value))


@pytest.mark.parametrize("name", ["ask", "turn", "plain", "step"])
@pytest.mark.parametrize("kinds", [[ValueError], [OSError], [ValueError, OSError]])
async def test_a_planned_action_stops_after_its_retries(name, kinds, autojump_clock):
    errors.extend(kinds * 10)
    async with Cluster(Asks) as cluster:
        await cluster.agent("asks").call(Asks.begin, name)
        await cluster.advance(DAY)
        await cluster.kill_host()
        await cluster.advance(DAY)
        (failed,) = planned(cluster)
    assert [at - attempts[0] for at in attempts] == pytest.approx([0, 100, 300], abs=1)
    assert _planned_row(failed).state == "failed"
    assert "has failed 3 times, and has no retries left" in problem([failed])


async def test_an_operator_adds_one_try_at_a_time(autojump_clock):
    errors.extend([ValueError] * 2)
    async with Cluster(Asks) as cluster:
        await cluster.agent("asks").call(Asks.begin, "once")
        for count in (1, 2):
            await cluster.advance(DAY)
            assert len(attempts) == count
            assert any("no retries left" in text for text in cluster._agents.problems().values())
            await cluster.agent("asks").call("muster.retry", ids=[planned(cluster)[0].id])
        await cluster.advance(1.0)
        assert (len(attempts), planned(cluster)) == (3, [])


async def test_a_plain_action_without_retries_is_retried_until_it_succeeds(autojump_clock):
    errors.extend([ValueError] * 8)
    async with Cluster(Asks) as cluster:
        await cluster.agent("asks").call(Asks.begin, "unlimited")
        await cluster.advance(DAY)
        assert (len(attempts), planned(cluster)) == (9, [])


async def test_a_try_counts_if_its_host_dies(autojump_clock):
    async with Cluster(Asks, Other) as cluster:
        cluster.kill_host_during("count")
        await cluster.agent("asks").call(Asks.begin, "interrupted")
        await cluster.advance(1.0)
        cluster.kill_host_during("count")
        await cluster.advance(DAY)
        (failed,) = planned(cluster)
    assert (len(attempts), cluster.deaths) == (2, 2)
    assert "no retries left: it was interrupted" in problem([failed])


class Bank(muster.Agent):
    @muster.action
    def ping(self) -> None:
        pass


def paying(retries):
    """A workflow whose step always fails."""

    class Pay(muster.Agent):
        @muster.action
        def begin(self) -> None:
            self.plan(0.0, Pay.charge)

        @muster.action(retries=retries, backoff=SLOWLY)
        async def charge(self) -> None:
            attempts.append("charge")
            await self.cluster.agent("bank").call(Bank.ping)
            raise ValueError("no")

        @muster.action
        def undo(self) -> None:
            attempts.append("undo")

        failures = {charge: undo}  # noqa: RUF012 (it is only read)

    return Pay


@pytest.mark.parametrize(
    ("before", "after", "is_interrupted", "tries"),
    [
        (1, 3, True, 4),
        (5, 0, True, 2),
        (5, None, True, 2),
        (2, 3, False, 4),
        (5, 0, False, 3),
        (5, None, False, 3),
    ],
)
async def test_a_step_ends_although_a_deployment_changes_its_retries(
    before, after, is_interrupted, tries, autojump_clock
):
    async with Cluster(Bank, asks=paying(before)) as cluster:
        await cluster.agent("asks").call("begin")
        await cluster.advance(1.0)
        if is_interrupted:
            cluster.kill_host_during("ping")
        await cluster.advance(100.0)
        assert (len(attempts), planned(cluster)[0].has_begun) == (2, is_interrupted)
        await cluster.replace(asks=paying(after))
        await cluster.advance(DAY)
        assert (attempts, planned(cluster)) == (["charge"] * tries + ["undo"], [])


async def test_a_step_goes_on_if_it_was_saved_without_a_try_left(autojump_clock):
    """Release 0.6 saves that after a deployment has raised the limit."""
    async with Cluster(Bank, asks=paying(2)) as cluster:
        await cluster.agent("asks").call("begin")
        await cluster.advance(1.0)
        await cluster.programs.stop("asks")
        (step,) = planned(cluster)
        store = cluster._daemon._store
        saved = SAVED_STATES.decode((await store.read(STATES + "asks")).value)
        saved = replace(saved, timers=(replace(step, tries=1).saved(),))
        await store.execute(Put(STATES + "asks", encode(saved)))
        await cluster.programs.start("asks")
        await cluster.advance(DAY)
    assert attempts == ["charge"] * 3 + ["undo"]
