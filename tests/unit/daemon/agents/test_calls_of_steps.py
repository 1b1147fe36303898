"""A saved step that runs again repeats its calls to other agents. They must count once."""

import itertools

import msgspec
import pytest
import trio

import muster
from muster.agents.process import agent_client
from muster.runtime.asyncio_actions import in_trio
from muster.testing import Cluster
from muster_protocol.agents import entries, journal
from muster_protocol.agents.planned import RETRY, planned_in
from muster_protocol.agents.state import REPLIES_MAX, SAVED_STATES
from muster_protocol.programs.records import STATES, entries_of
from muster_protocol.store.listing import items


class Balance(msgspec.Struct):
    cents: int = 0


@muster.action(name="CreditByFunction")
def credit_by_function(state, _params, context):
    return Balance(state.cents + 1), (context.reply(str(state.cents + 1)),)


class Ledger(muster.Agent):
    state: Balance
    actions = (credit_by_function,)

    @muster.action
    def credit(self, size: int = 0) -> str:
        self.state.cents += 1
        return f"{self.state.cents}{' ' * size}"

    @muster.action
    def credit_unless_locked(self) -> str:
        if not self.entries:
            raise muster.Refused("locked", "try again")
        return self.credit()

    @muster.action(exclusive=True)
    async def credit_slowly(self) -> str:
        await in_trio(trio.sleep, 5)
        return self.credit()

    @muster.action(exclusive=True)
    async def credit_in_turn(self) -> str:
        return self.credit()

    @muster.action
    async def wire(self, wait_s: float) -> str:
        print("wired")
        await in_trio(trio.sleep, wait_s)
        raise ConnectionError("the line is down")

    @muster.action(durable=True)
    async def credit_durably(self, size: int) -> str:
        return self.credit(size)

    @muster.action
    def fill(self, count: int) -> None:
        self.entries.update({f"line {number}": number for number in range(count)})

    @muster.action
    def close(self) -> str:
        self.forget()
        return str(len(self.entries))

    @muster.action
    def report(self, size: int) -> str:
        return " " * size

    @muster.action(retries=1)
    async def poll(self) -> str:
        return str(self.state.cents)


def desk(action, *, times=1, **params):
    """Its step fails once, after its calls. An argument that is a function gives its value anew."""
    failures = [ConnectionError("the line is down")]

    class Desk(muster.Agent):
        async def book(self) -> str:
            for _ in range(times):
                given = {name: each() if callable(each) else each for name, each in params.items()}
                answer = await self.cluster.agent("ledger").call(action, **given)
            if failures:
                raise failures.pop()
            return answer

        @muster.action(durable=True, retries=0)
        async def go(self) -> str:
            return await muster.step("book", self.book)

    return Desk


async def go(cluster):
    return await cluster.agent("desk").request("r1").call("go")


async def park(cluster):
    with pytest.raises(muster.Refused, match="the line is down"):
        await go(cluster)


async def go_on(cluster):
    saved = cluster._store.applied.entry(STATES + "desk").value
    [parked] = planned_in("desk", SAVED_STATES.decode(saved))
    await cluster.agent("desk").call(RETRY, ids=[parked.id])
    return await go(cluster)


def receipts(cluster):
    return [*items(cluster._store.applied.read, entries_of("ledger"))]


@pytest.mark.parametrize("action", ["credit", "credit_in_turn"])
@pytest.mark.parametrize(("wait_s", "others"), [(0, REPLIES_MAX + 2), (400_000, 2)])
async def test_a_repeated_step_gets_the_first_answer(autojump_clock, action, wait_s, others):
    async with Cluster(desk(action), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(wait_s)
        async with trio.open_nursery() as nursery:
            for _ in range(others - 1):
                nursery.start_soon(cluster.agent("ledger").call, "credit")
        await cluster.agent("ledger").call("credit")
        await cluster.kill_host()
        assert await go_on(cluster) == "1"
        assert cluster.state("ledger").cents == 1 + others
        await cluster.advance(2 * journal.STEP_CALL_RETENTION_S)
        assert receipts(cluster) == []


@pytest.mark.parametrize("action", ["CreditByFunction", "Credit"])
async def test_a_receipt_does_not_depend_on_how_an_action_is_named(autojump_clock, action):
    async with Cluster(desk(action), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(100)
        await cluster.agent("ledger").call("credit")
        assert await go_on(cluster) == "1"
        assert cluster.state("ledger").cents == 2


async def test_a_repeated_step_gets_news_from_a_repeatable_action(autojump_clock):
    async with Cluster(desk("poll"), Ledger) as cluster:
        await park(cluster)
        await cluster.agent("ledger").call("credit")
        assert await go_on(cluster) == "1"


async def test_large_answers_leave_space_for_the_agents_own_entries(autojump_clock, monkeypatch):
    for module in (entries, journal):
        monkeypatch.setattr(module, "ENTRIES_BYTES_MAX", 100_000)
    async with Cluster(desk("credit", times=10, size=15_000), Ledger) as cluster:
        await park(cluster)
        await cluster.agent("ledger").call("fill", count=900)
        assert len(receipts(cluster)) == 910


@pytest.mark.parametrize("action", ["credit", "credit_durably"])
async def test_a_lost_answer_is_neither_a_refusal_nor_a_second_change(autojump_clock, action):
    async with Cluster(desk(action, size=100_000), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(100)
        await cluster.agent("ledger").call("credit")
        with pytest.raises(muster.Refused, match=r"to keep.*state forget` .perhaps done: book"):
            await go_on(cluster)
        assert cluster.state("ledger").cents == 2


async def test_a_call_that_changes_nothing_leaves_no_receipt(autojump_clock):
    async with Cluster(desk("report", size=20_000), Ledger) as cluster:
        await park(cluster)
        assert receipts(cluster) == []
        assert len(await go_on(cluster)) == 20_000


async def test_a_busy_agent_drops_its_oldest_receipts(autojump_clock, monkeypatch):
    monkeypatch.setattr(journal, "STEP_CALLS_MAX", 10)
    monkeypatch.setattr(journal, "TRIM_INTERVAL", 3)
    async with Cluster(desk("credit", times=40), Ledger) as cluster:
        await park(cluster)
        assert 10 <= len(receipts(cluster)) <= 14


async def test_a_call_whose_receipt_was_dropped_does_not_run_again(autojump_clock, monkeypatch):
    monkeypatch.setattr(journal, "STEP_CALLS_MAX", 10)
    monkeypatch.setattr(journal, "TRIM_INTERVAL", 3)
    async with Cluster(desk("credit"), Ledger, busy=desk("credit", times=40)) as cluster:
        await park(cluster)
        await cluster.advance(100)
        with pytest.raises(muster.Refused, match="the line is down"):
            await cluster.agent("busy").call("go")
        with pytest.raises(muster.Refused, match="has forgotten whether"):
            await go_on(cluster)
        assert cluster.state("ledger").cents == 41


@pytest.mark.parametrize("action", ["credit", "credit_durably"])
async def test_a_repeated_step_cannot_call_with_other_arguments(autojump_clock, action):
    async with Cluster(desk(action, size=itertools.count().__next__), Ledger) as cluster:
        await park(cluster)
        with pytest.raises(muster.Refused, match=r"other arguments.*perhaps done: book"):
            await go_on(cluster)
        assert cluster.state("ledger").cents == 1


def insistent_desk(action, *, then=()):
    """Its step tries a call until that succeeds, and fails once. `then`: the rerun's more calls."""
    failures = [ConnectionError("the line is down")]

    class Desk(desk(action)):
        async def book(self) -> str:
            ledger = self.cluster.agent("ledger", timeout_s=2)
            answer = None
            while answer is None:
                try:
                    answer = await ledger.call(action)
                except (muster.Refused, muster.OutcomeUnknown):
                    await self.cluster.agent("ledger").call("fill", count=1)
            if failures:
                raise failures.pop()
            for each in then:
                answer += await ledger.call(each)
            return answer

    return Desk


@pytest.mark.parametrize("action", ["credit_unless_locked", "credit_slowly"])
async def test_a_step_that_retries_its_call_changes_the_agent_once(autojump_clock, action):
    async with Cluster(insistent_desk(action), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(100)
        assert await go_on(cluster) == "1"
        assert cluster.state("ledger").cents == 1


async def test_a_retried_call_looks_for_its_receipt_in_all_instances(autojump_clock, monkeypatch):
    """The daemon does so for a call with a `begun_wall`."""
    sent = []
    as_try = agent_client.as_try
    monkeypatch.setattr(
        agent_client, "as_try", lambda call, *a, **k: sent.append(call) or as_try(call, *a, **k)
    )
    async with Cluster(insistent_desk("credit_unless_locked"), Ledger) as cluster:
        await park(cluster)
    assert [bool(call.step.begun_wall) for call in sent] == [False, False, True]


async def test_an_equal_call_after_a_retried_one_is_new(autojump_clock):
    action = "credit_unless_locked"
    async with Cluster(insistent_desk(action, then=[action]), Ledger) as cluster:
        await park(cluster)
        assert await go_on(cluster) == "12"


async def test_a_call_that_has_changed_nothing_may_get_other_arguments(autojump_clock):
    async with Cluster(desk("report", size=itertools.count().__next__), Ledger) as cluster:
        await park(cluster)
        assert await go_on(cluster) == " "


@pytest.mark.parametrize("action", ["credit", "credit_durably"])
@pytest.mark.parametrize("days", [3, 9])
async def test_a_step_that_is_repeated_days_later_changes_nothing(autojump_clock, action, days):
    async with Cluster(desk(action, size=0), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(days * 86_400)
        await cluster.agent("ledger").call("credit")
        if days == 3:
            assert await go_on(cluster) == "1"
        else:
            with pytest.raises(muster.Refused, match="has forgotten whether"):
                await go_on(cluster)
        assert cluster.state("ledger").cents == 2


async def test_the_problem_of_a_refused_repetition_names_the_way_out(autojump_clock):
    async with Cluster(desk("credit"), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(9 * 86_400)
        with pytest.raises(muster.Refused):
            await go_on(cluster)
        [problem] = filter(None, cluster._agents.problems().values())
        assert str(problem).endswith("check ledger, and use `muster state forget`")


async def test_a_repeatable_action_is_repeated_however_late(autojump_clock):
    async with Cluster(desk("poll"), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(9 * 86_400)
        assert await go_on(cluster) == "0"


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_an_action_without_retries_begins_once(autojump_clock, capsys, is_interrupted):
    async with Cluster(desk("wire", wait_s=5), Ledger) as cluster:
        with trio.move_on_after(1 if is_interrupted else 20), pytest.raises(muster.Refused):
            await go(cluster)
        await cluster.kill_host()
        await cluster.advance(100)
        await cluster.agent("ledger").call("credit")
        with pytest.raises(muster.Refused, match="perhaps done: book"):
            await go_on(cluster)
    assert capsys.readouterr().out.count("wired") == 1


async def test_an_instance_with_a_receipt_answers_a_question(autojump_clock, monkeypatch):
    """A repeated step asks each instance of an agent so."""
    async with Cluster(desk("credit"), Ledger) as cluster:
        await park(cluster)
        await cluster.advance(100)
        await cluster.agent("ledger").call("credit")
        as_try = agent_client.as_try
        monkeypatch.setattr(
            agent_client,
            "as_try",
            lambda *args, **more: msgspec.structs.replace(as_try(*args, **more), is_question=True),
        )
        assert await go_on(cluster) == "1"


async def test_a_queue_has_no_receipts_among_its_jobs(autojump_clock):
    async with Cluster(desk("put", data="anna", id="a"), ledger=muster.Queue) as cluster:
        await park(cluster)
        await cluster.kill_host()
        assert await go_on(cluster) == "a"
        assert not any(journal.RECEIPTS in each.key for each in receipts(cluster))


@pytest.mark.parametrize("count", [3, 900])
async def test_a_repeated_step_does_not_make_an_agent_forget_again(autojump_clock, count):
    async with Cluster(desk("close"), Ledger) as cluster:
        await cluster.agent("ledger").call("fill", count=count)
        await park(cluster)
        await cluster.advance(100)
        await cluster.agent("ledger").call("credit")
        await cluster.kill_host()
        assert await go_on(cluster) == str(count)
        assert (cluster.state("ledger").cents, len(receipts(cluster))) == (1, 1)
