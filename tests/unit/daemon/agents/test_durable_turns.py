"""Durable turns and their saved steps, on a simulated cluster. A bank's ledger is the judge."""

import asyncio
import contextlib
import datetime
import functools
import json
import sys
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, ClassVar

import msgspec
import pydantic
import pytest
import trio

import muster
from muster.agents.handlers import states
from muster.client.errors import Unsupported
from muster.runtime import _saved_steps
from muster.runtime.asyncio_actions import in_trio
from muster.testing import AgentHarness, Cluster
from muster_protocol.agents import journal
from muster_protocol.agents.planned import FORGET, RESET, RETRY, planned_in, rolled_back
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.base import features
from muster_protocol.programs.agent_names import shard_of
from muster_protocol.programs.reasons import Code, code_of, detail_of
from muster_protocol.programs.records import STATES, entries_of
from muster_protocol.store.listing import items
from testkit.bank import Bank

DAY_S = 86_400.0


class World:
    """The outside of the agents. `failures`: how often each purpose still fails after paying."""

    def __init__(self):
        self.bank = Bank()
        self.failures = Counter()
        self.attempts = 0

    async def pay(self, purpose: str, wait_s: float = 0.0) -> int:
        number = self.bank.pay(muster.step_key(), purpose)
        if wait_s:
            await in_trio(trio.sleep, wait_s)
        if self.failures[purpose] > 0:
            self.failures[purpose] -= 1
            raise RuntimeError(f"{purpose}: status 429")
        return number

    def step(self, name, **options):
        return muster.step(name, self.pay, name, **options)


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(_saved_steps, "REPLAY_TIMEOUT_S", 0.05)
    return World()


class State(msgspec.Struct):
    lines: list[str] = []


def shop(body, *, is_keyed=True, expiry=None, **options):
    """A class whose durable turn `go` runs `body`."""

    class Base(muster.Agent):
        keyed = is_keyed
        state: State

    class Shop(Base, expire_after_s=expiry):
        @muster.action(**{"durable": True, "retries": 2, "timeout_s": 600} | options)
        async def go(self, order: str = "", count: int = 1) -> Any:
            self.state.lines.append(f"go {order}".strip())
            return await body(self)

        @muster.action
        def note(self, text: str, later_s: float = 0.0) -> None:
            if later_s:
                self.plan(later_s, Shop.note, text)
            else:
                self.state.lines.append(text)

        @muster.action
        def go_later(self) -> None:
            self.plan(1.0, Shop.go)

        @muster.action(read_only=True)
        def look(self) -> list[str]:
            return [*self.state.lines, *self.entries, *map(str, range(len(self.entries)))]

        @muster.action
        def leave(self) -> None:
            self.forget()

    return Shop


def steps(world, *names, **options):
    async def body(_agent):
        world.attempts += 1
        return [await world.step(name, **options) for name in names]

    return body


def anna(cluster, timeout_s=3_000):
    return cluster.agent("shop", "anna", timeout_s=timeout_s)


async def go(cluster, id_="r1", **params):
    return await anna(cluster).request(id_).call("go", **params)


async def refusal(call):
    with pytest.raises(muster.Refused) as refused:
        await call
    return refused.value


FULL_NAME = f"shop/{shard_of('anna')}/anna"


def stored(cluster, name=FULL_NAME):
    """The saved state and the entries of an agent, or None."""
    store = cluster._store.applied
    entry = store.entry(STATES + name)
    prefix = entries_of(name)
    entries = {each.key.removeprefix(prefix): each.value for each in items(store.read, prefix)}
    return entry and SAVED_STATES.decode(entry.value), entries


def planned(cluster):
    return planned_in("shop/anna", stored(cluster)[0])


async def retry(cluster):
    await anna(cluster).call(RETRY, ids=[each.id for each in planned(cluster)])


def problems(cluster):
    return [str(problem) for problem in cluster._agents.problems().values() if problem]


def awake(cluster):
    return [key for run in cluster._agents.runs.values() for key in run._awake]


# --- reruns ---------------------------------------------------------------------------------------


async def test_a_rerun_reuses_finished_steps_and_repeats_a_failed_one_with_its_key(
    world, autojump_clock
):
    world.failures["mail"] = 2
    async with Cluster(shop(steps(world, "pay", "mail"))) as cluster:
        assert await go(cluster) == [0, 1]
        assert await anna(cluster).call("look") == ["go"]
    assert world.bank.asked == {"pay": 1, "mail": 3}
    assert world.bank.paid == {"pay": 1, "mail": 1}


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("save", range(1, 7))
@pytest.mark.parametrize("id_", ["r1", None])
async def test_each_step_is_paid_once_whichever_save_kills_the_host(
    world, autojump_clock, save, is_saved, id_
):
    """The saves: the turn's start, the start and the end of two steps, and the turn's end."""
    async with Cluster(shop(steps(world, "pay", "mail"))) as cluster:
        cluster.kill_host_at_save(save, is_saved=is_saved)
        assert await (go(cluster) if id_ else anna(cluster).call("go")) == [0, 1]
        assert cluster.state("shop", "anna").lines == ["go"]
    assert world.bank.paid == {"pay": 1, "mail": 1}
    repeated = {3: ["pay"], 5: ["mail"]}.get(save, []) if not is_saved else []
    assert [name for name, count in world.bank.asked.items() if count > 1] == repeated


@pytest.mark.parametrize("is_keyed", [True, False])
async def test_a_turn_outlives_its_caller_and_its_host(world, autojump_clock, is_keyed):
    key = "anna" if is_keyed else ""
    async with Cluster(shop(steps(world, "pay", "mail", wait_s=5), is_keyed=is_keyed)) as cluster:
        with trio.move_on_after(7):
            await cluster.agent("shop", key).call("go")
        await cluster.kill_host()
        await cluster.advance(60)
        assert cluster.state("shop", key).lines == ["go"]
    assert world.bank.asked == {"pay": 1, "mail": 2}
    assert world.bank.paid == {"pay": 1, "mail": 1}


@pytest.mark.parametrize("kills", [False, True])
async def test_a_turn_keeps_the_lock_between_attempts(world, autojump_clock, kills):
    world.failures["mail"] = 2
    kind = shop(steps(world, "pay", "mail"), backoff=muster.Backoff(first_s=20))
    async with Cluster(kind) as cluster, trio.open_nursery() as nursery:
        await anna(cluster).call("note", text="timer", later_s=5.0)
        nursery.start_soon(go, cluster)
        await trio.sleep(10)
        if kills:
            await cluster.kill_host()
        assert await anna(cluster).call("look") == []
        await anna(cluster).call("note", text="call")
        await cluster.advance(1)
        first, *others = cluster.state("shop", "anna").lines
        assert (first, sorted(others)) == ("go", ["call", "timer"])


async def test_parallel_steps_finish_although_a_sibling_fails(world, autojump_clock):
    async def body(_agent):
        return await asyncio.gather(world.step("slow", wait_s=5), world.step("flaky"))

    world.failures["flaky"] = 2
    async with Cluster(shop(body)) as cluster:
        assert sorted(await go(cluster)) == [0, 1]
    assert world.bank.asked == {"slow": 1, "flaky": 3}


async def test_a_caught_error_of_a_step_starts_no_fallback(world, autojump_clock):
    async def body(_agent):
        try:
            return await world.step("card")
        except RuntimeError:
            return await world.step("voucher")

    world.failures["card"] = 1
    async with Cluster(shop(body)) as cluster:
        await go(cluster)
    assert world.bank.paid == {"card": 1}


async def test_a_step_that_exits_like_a_script_fails_only_its_turn(world, autojump_clock):
    async with Cluster(shop(lambda _: muster.step("tool", lambda: sys.exit(2)))) as cluster:
        assert "step tool has raised SystemExit(2)" in str(await refusal(go(cluster)))


async def test_a_cancelled_step_starts_no_fallback(world, autojump_clock):
    async def body(_agent):
        card = asyncio.create_task(world.step("card", wait_s=5))
        await in_trio(trio.sleep, 1)
        card.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            return await card
        return await world.step("voucher")

    async with Cluster(shop(body)) as cluster:
        await go(cluster)
    assert world.bank.asked == {"card": 1}


async def test_the_refusal_of_a_step_is_saved_and_may_be_caught(world, autojump_clock):
    async def decline() -> None:
        world.bank.pay(muster.step_key(), "card")
        raise muster.Refused("declined", "the card is declined")

    async def body(_agent):
        try:
            await muster.step("card", decline)
        except muster.Refused as refused:
            return refused.reason, await world.step("voucher")

    world.failures["voucher"] = 1
    async with Cluster(shop(body)) as cluster:
        assert await go(cluster) == ["declined", 1]
    assert world.bank.asked == {"card": 1, "voucher": 2}


async def test_a_refusal_keeps_its_class_on_the_first_run_and_on_a_rerun(world, autojump_clock):
    class Declined(muster.Refused):
        def __init__(self, card):
            super().__init__("declined", f"{card} is declined")

    async def charge() -> None:
        raise Declined("visa")

    async def body(_agent):
        try:
            await muster.step("card", charge)
        except Declined as declined:
            return declined.reason, str(declined), await world.step("voucher")

    world.failures["voucher"] = 1
    async with Cluster(shop(body)) as cluster:
        assert await go(cluster) == ["declined", "visa is declined", 0]


async def test_a_timeout_of_a_call_to_another_agent_is_no_saved_result(world, autojump_clock):
    async def body(agent):
        other = agent.cluster.agent("other", timeout_s=5)
        try:
            return await muster.step("call", other.call, "note", text="+1")
        except muster.Refused:
            return "fallback"

    kind = shop(body, backoff=muster.Backoff(first_s=20))
    async with Cluster(kind, other=shop(None, is_keyed=False)) as cluster:
        await cluster.programs.stop("other")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(go, cluster)
            await trio.sleep(10)
            await cluster.programs.start("other")
        assert await go(cluster) is None
        assert cluster.state("other").lines == ["+1"]


async def test_a_turn_that_has_paid_and_calls_a_missing_agent_is_parked(world, autojump_clock):
    async def body(agent):
        await world.step("pay")
        await muster.step("mail", agent.cluster.agent("mailer").call, "note", text="paid")

    async with Cluster(shop(body)) as cluster:
        refused = await refusal(go(cluster))
        assert (refused.reason, planned(cluster)[0].is_parked) == ("gave-up", True)
        assert "there is no agent 'mailer' (perhaps done: mail; done: pay)" in str(refused)


async def test_equal_calls_from_two_steps_both_count_after_a_rerun(world, autojump_clock):
    async def body(agent):
        add = functools.partial(agent.cluster.agent("shop", "bob").call, "note", text="+1")
        await muster.step("first", add)
        await world.step("mail")
        await muster.step("second", add)

    world.failures["mail"] = 1
    async with Cluster(shop(body)) as cluster:
        await go(cluster)
        assert cluster.state("shop", "bob").lines == ["+1", "+1"]


async def test_a_step_that_is_repeated_hours_later_joins_the_durable_turn_that_it_called(
    world, autojump_clock
):
    async def call_and_fail(agent):
        await agent.cluster.agent("other").call("go")
        await world.pay("after")

    world.failures["after"] = 1
    kind = shop(lambda agent: muster.step("call", lambda: call_and_fail(agent)), retries=0)
    async with Cluster(kind, other=shop(steps(world, "pay"), is_keyed=False)) as cluster:
        await refusal(go(cluster))
        await cluster.advance(DAY_S / 2)
        await retry(cluster)
        await go(cluster)
        assert cluster.state("other").lines == ["go"]


class Refund(pydantic.BaseModel):
    tags: set[str]


class Booked(msgspec.Struct):
    at: datetime.datetime


async def test_a_result_has_its_annotated_type_on_the_first_run_and_on_a_rerun(
    world, autojump_clock
):
    at = datetime.datetime.fromisoformat("2026-03-01T08:00+09:00")
    seen = []

    async def book(_refund: Refund, _amounts: dict[int, float]) -> Booked:
        return Booked(at)

    def refund() -> Refund:
        return Refund(tags={"a", "b"})

    async def body(_agent):
        model = await muster.step("model", refund)
        booked = await muster.step("struct", book, model, {1: 0.5})
        seen.append((model, booked.at.isoformat(), await muster.step("plain", lambda: (1, 2))))
        await world.step("mail")

    world.failures["mail"] = 1
    async with Cluster(shop(body)) as cluster:
        await go(cluster)
    assert seen == [(refund(), at.isoformat(), [1, 2])] * 2


def test_the_digest_of_arguments_ignores_the_order_of_sets_and_dicts():
    colliding = [0, 8, 16]  # their order in a set is that of their insertion

    class Numbers(pydantic.BaseModel):
        numbers: set[int]

    def arguments(numbers):
        return set(numbers), dict.fromkeys(numbers), Numbers(numbers=numbers)

    backwards = colliding[::-1]
    assert list(set(colliding)) != list(set(backwards))
    assert journal.digest(arguments(colliding)) == journal.digest(arguments(backwards))
    assert journal.digest(arguments(colliding)) != journal.digest(arguments(colliding[1:]))


async def test_a_turn_that_a_timer_starts_is_durable_and_leaves_nothing(world, autojump_clock):
    world.failures["mail"] = 1
    async with Cluster(shop(steps(world, "pay", "mail"))) as cluster:
        for _ in range(2):
            await anna(cluster).call("go_later")
            await cluster.advance(10)
        saved, entries = stored(cluster)
        assert (saved.timers, entries) == ((), {})
    assert world.bank.paid == {"pay": 2, "mail": 2}


async def test_the_harness_reuses_steps_between_attempts(world, autojump_clock):
    async def body(_agent):
        await world.step("pay")
        world.attempts += 1
        if world.attempts == 1:
            raise ConnectionError

    async with AgentHarness(shop(body)()) as harness:
        await harness.call("go")
    assert (world.attempts, world.bank.asked) == (2, {"pay": 1})


# --- parked turns ---------------------------------------------------------------------------------


async def test_a_turn_that_gives_up_is_parked_frees_its_agent_and_can_be_retried(
    world, autojump_clock
):
    world.failures["mail"] = 5
    async with Cluster(shop(steps(world, "pay", "mail"))) as cluster:
        refused = await refusal(go(cluster))
        assert refused.reason == "gave-up"
        assert "status 429 (perhaps done: mail; done: pay)" in str(refused)
        assert "The turn is parked: continue it with `muster state retry`" in str(refused)
        await anna(cluster).call("note", text="free")
        await cluster.kill_host()
        await cluster.advance(3 * DAY_S)
        assert str(await refusal(go(cluster))) == str(refused)
        assert "is parked" in (await cluster.states.sizes("shop"))[0].trouble
        await retry(cluster)
        assert await go(cluster) == [0, 1]
        assert cluster.state("shop", "anna").lines == ["free", "go"]
    assert world.bank.asked == {"pay": 1, "mail": 6}


async def test_a_parked_turn_is_a_problem_while_its_agent_sleeps(world, autojump_clock):
    world.failures["pay"] = 3
    async with Cluster(shop(steps(world, "pay"))) as cluster:
        await refusal(go(cluster))
        for _ in range(2):
            await cluster.advance(300)
            assert awake(cluster) == []
            assert problems(cluster) == [
                "anna: its turn go order= count=1 is parked: RuntimeError: pay: status 429"
            ]
            await cluster.kill_host()
        await retry(cluster)
        await cluster.advance(300)
        assert problems(cluster) == []


async def test_a_shard_counts_the_parked_turns_of_sleeping_and_awake_agents(world, autojump_clock):
    world.failures["pay"] = 3
    other = next(key for key in map(str, range(9_999)) if shard_of(key) == shard_of("anna"))
    async with Cluster(shop(steps(world, "pay"), retries=0)) as cluster:
        for id_ in ("r1", "r2"):
            await refusal(go(cluster, id_))
        await cluster.advance(300)
        await refusal(cluster.agent("shop", other).call("go"))
        [problem] = filter(None, cluster._agents.problems().values())
        assert (code_of(problem), detail_of(problem)) == (Code.PARKED_TURNS, "3")


async def test_each_death_of_the_host_counts_as_an_attempt(world, autojump_clock):
    async with Cluster(shop(steps(world, "pay", wait_s=100), retries=1)) as cluster:
        with trio.move_on_after(1):
            await go(cluster)
        for _ in range(2):
            await cluster.kill_host()
            await cluster.advance(20)
        assert (await refusal(go(cluster))).reason == "gave-up"
    assert world.bank.asked == {"pay": 2}


async def test_a_retried_turn_waits_for_the_open_one(world, autojump_clock):
    async def body(agent):
        return await world.step(agent.state.lines[-1], wait_s=10)

    world.failures.update({"go a": 1, "go b": 1})
    async with Cluster(shop(body, retries=0)) as cluster:
        for order in "ab":
            await refusal(go(cluster, order, order=order))
        await retry(cluster)
        await cluster.advance(100)
        assert cluster.state("shop", "anna").lines == ["go a", "go b"]


async def test_all_steps_of_a_parked_turn_are_shown_with_their_keys(world, autojump_clock):
    names = [f"a long name of step {number}" for number in range(30)]
    world.failures[names[-1]] = 1
    async with Cluster(shop(steps(world, *names), retries=0)) as cluster:
        await refusal(go(cluster))
        [row] = states._planned_rows(planned(cluster), stored(cluster)[1])
    assert (row.state, row.is_parked) == ("failed", True)
    assert [(step.key, step.name) for step in row.steps] == world.bank.requests
    assert [step.state for step in row.steps] == ["done"] * 29 + ["perhaps done"]


async def test_a_forgotten_turn_answers_its_callers_and_does_not_run_again(world, autojump_clock):
    world.failures["mail"] = 1
    kind = shop(steps(world, "pay", "mail"), backoff=muster.Backoff(first_s=30))
    async with Cluster(kind) as cluster:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refusal, go(cluster))
            await trio.sleep(1)
            await anna(cluster).call(FORGET, ids=[planned(cluster)[0].id])
        assert "deleted before its end" in str(await refusal(go(cluster)))
        await anna(cluster).call("note", text="free")
    assert world.attempts == 1


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda world: world.step("pay"), "two steps are named pay"),
        (lambda world: muster.step("a", lambda: world.step("b")), "inside another step"),
        (lambda world: world.step(""), "the name of a step"),
        (lambda _: muster.step("a", print, object()), "cannot be saved"),
        (lambda _: muster.step("a", 3), "takes a function"),
        (lambda _: muster.step("a", lambda: object()), "cannot be serialized"),
        (lambda _: muster.step("a", lambda: "x" * 300_000), "step a cannot be saved"),
    ],
)
async def test_a_mistake_in_a_step_parks_the_turn_at_once(world, autojump_clock, mistake, message):
    async def body(_agent):
        world.attempts += 1
        await world.step("pay")
        with contextlib.suppress(Exception):
            await mistake(world)

    async with Cluster(shop(body)) as cluster:
        refused = await refusal(go(cluster))
        assert (refused.reason, world.attempts) == ("gave-up", 1)
        assert message in str(refused)
        assert planned(cluster)[0].is_parked


@pytest.mark.parametrize("part", ["state", "entries", "answer"])
async def test_a_turn_that_has_paid_and_cannot_be_saved_is_parked(world, autojump_clock, part):
    async def body(agent):
        await world.step("pay")
        if part == "state":
            agent.state.lines.append("x" * 200_000)
        for number in range(3 * (part == "entries")):
            agent.entries[str(number)] = "x" * 200_000
        return object() if part == "answer" else None

    async with Cluster(shop(body)) as cluster:
        assert "done: pay" in str(await refusal(go(cluster)))
        assert planned(cluster)[0].is_parked


def decline() -> None:
    raise muster.Refused("failed", "the check has failed")


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_a_refusal_after_a_payment_parks_the_turn(world, autojump_clock, is_in_step):
    async def body(_agent):
        world.attempts += 1
        await world.step("pay")
        with contextlib.suppress(*([muster.Refused] if world.attempts > 1 else [])):
            await muster.step("check", decline) if is_in_step else decline()

    async with Cluster(shop(body)) as cluster:
        refused = await refusal(go(cluster))
        assert (refused.reason, world.attempts) == ("gave-up", 1)
        assert "the check has failed (done: pay). The turn is parked" in str(refused)
        await retry(cluster)
        await go(cluster)
        assert cluster.state("shop", "anna").lines == ["go"]
    assert world.bank.asked == {"pay": 1}


async def test_a_parked_turn_can_keep_new_ones_of_its_action_from_paying(world, autojump_clock):
    world.failures["mail"] = 1
    kind = shop(steps(world, "pay", "mail"), retries=0, refuse_while_parked=True)
    async with Cluster(kind) as cluster:
        await refusal(go(cluster))
        await cluster.kill_host()
        for call in (go(cluster, "r2"), go(cluster, "r3", count=0), anna(cluster).call("go")):
            assert "an earlier turn of go is parked" in str(await refusal(call))
        await anna(cluster).call("go_later")
        await cluster.advance(60)
        assert world.attempts == 1
        await anna(cluster).call(RETRY, ids=[e.id for e in planned(cluster) if e.is_parked])
        assert await go(cluster) == [0, 1]
        await go(cluster, "r2")  # the refusal has not used this id up


async def test_a_turn_that_is_not_yet_undone_holds_back_its_action(world, autojump_clock):
    class Shop(shop(steps(world, "pay", "mail"), retries=0, refuse_while_parked=True)):
        @muster.action
        def undo(self) -> None:
            if not self.state.lines:
                raise ConnectionError("the books are closed")

        failures: ClassVar = {"go": undo}

    world.failures["mail"] = 1
    async with Cluster(Shop) as cluster:
        await refusal(go(cluster))
        await cluster.kill_host()
        assert "has failed, and undo has not ended" in str(await refusal(go(cluster, "r2")))
        assert world.attempts == 1
        await anna(cluster).call("note", text="open")
        await cluster.advance(60)
        await go(cluster, "r2")


def test_only_a_durable_turn_can_refuse_while_parked():
    with pytest.raises(muster.UsageError, match="add durable=True"):
        shop(None, durable=False, refuse_while_parked=True)


async def test_an_agent_that_forgets_keeps_its_parked_turns(world, autojump_clock):
    world.failures["mail"] = 1
    async with Cluster(shop(steps(world, "pay", "mail"), retries=0)) as cluster:
        await refusal(go(cluster))
        await anna(cluster).call("leave")
        await cluster.kill_host()
        await retry(cluster)
        assert await go(cluster) == [0, 1]
    assert world.bank.asked == {"pay": 1, "mail": 2}


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_a_refusal_before_any_effect_is_the_answer(world, autojump_clock, is_in_step):
    async def body(_agent):
        world.attempts += 1
        await muster.step("check", decline) if is_in_step else decline()

    async with Cluster(shop(body)) as cluster:
        for _ in range(2):
            assert str(await refusal(go(cluster))) == "the check has failed"
        assert (planned(cluster), cluster.state("shop", "anna").lines) == ([], [])
    assert world.attempts == 1


async def test_the_action_of_failures_gets_the_steps_before_any_waiting_call(world, autojump_clock):
    class Shop(shop(steps(world, "pay", "mail"))):
        @muster.action
        def undo(self, order: str, steps: dict[str, str], may_be_done: bool) -> None:
            self.state.lines.append(f"{order} {steps} {may_be_done}")

        failures: ClassVar = {"go": undo}

    world.failures["mail"] = 3
    async with Cluster(Shop) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(refusal, go(cluster, order="7"))
        await trio.sleep(0.1)
        await anna(cluster).call("note", text="call")
        assert cluster.state("shop", "anna").lines == [
            "7 {'pay': 'done', 'mail': 'perhaps done'} True",
            "call",
        ]
        assert (await refusal(go(cluster, order="7"))).reason == "gave-up"
        assert planned(cluster) == []


# --- changed code ---------------------------------------------------------------------------------


async def deployed_during(world, old, new):
    """The outcome of a turn whose second step has failed when new code comes."""
    world.failures["mail"] = 1
    async with Cluster(shop(old, backoff=muster.Backoff(first_s=30))) as cluster:
        with trio.move_on_after(1):
            await go(cluster)
        await cluster.replace(shop=new if isinstance(new, type) else shop(new))
        await cluster.advance(100)
        return cluster.state("shop", "anna").lines, [each.why for each in planned(cluster)]


@pytest.mark.parametrize("names", [["pay", "mail"], ["mail", "pay"], ["pay", "mail", "more"]])
async def test_new_code_may_reorder_and_append_steps(world, autojump_clock, names):
    outcome = await deployed_during(world, steps(world, "pay", "mail"), steps(world, *names))
    assert outcome == (["go"], [])
    assert world.bank.paid == dict.fromkeys(names, 1)


@pytest.mark.parametrize(
    "names", [["check", "pay", "mail"], ["mail"], ["pay2", "mail"], ["pay", "mail2"], []]
)
async def test_new_code_with_other_steps_starts_none(world, autojump_clock, names):
    lines, [why] = await deployed_during(world, steps(world, "pay", "mail"), steps(world, *names))
    assert (lines, world.bank.paid) == ([], {"pay": 1, "mail": 1})
    assert "no longer asks for step" in why


async def test_new_code_that_differs_otherwise_parks_the_turn(world, autojump_clock):
    async def as_text(_purpose: str) -> str:
        raise AssertionError("it is saved")

    async def refuse(_agent):
        raise muster.Refused("not-pending", "nothing is pending")

    for new, message in (
        (lambda _: muster.step("pay", world.pay, "more"), "other arguments"),
        (lambda _: muster.step("pay", as_text, "pay"), "does not fit its annotation"),
        (refuse, "no longer asks for step pay and 1 more"),
        (shop(steps(world, "pay", "mail"), durable=False, exclusive=True), "no longer durable"),
    ):
        lines, [why] = await deployed_during(world, steps(world, "pay", "mail"), new)
        assert (lines, message in why) == ([], True)
    assert set(world.bank.paid) == {"pay", "mail"}


async def test_a_planned_turn_with_an_unknown_outcome_does_not_rerun_once_it_is_durable(
    world, autojump_clock
):
    async def body(_agent):
        world.attempts += 1
        await in_trio(trio.sleep, 100)

    async with Cluster(shop(body, durable=False, exclusive=True, retries=None)) as cluster:
        await anna(cluster).call("go_later")
        await cluster.advance(5)
        await cluster.replace(shop=shop(body))
        await cluster.advance(1_000)
        assert (world.attempts, planned(cluster)[0].is_unknown) == (1, True)


@pytest.mark.parametrize("is_keyed", [True, False])
@pytest.mark.parametrize(("step_s", "requests"), [(2, 1), (60, 2)])
async def test_a_deployment_costs_no_attempt(world, autojump_clock, is_keyed, step_s, requests):
    """A step that outlasts the grace period is cut off, and a shorter one finishes."""
    kind = shop(steps(world, "a", "b", "c", wait_s=step_s), is_keyed=is_keyed, retries=0)
    async with Cluster(kind) as cluster, trio.open_nursery() as nursery:
        agent = cluster.agent("shop", "anna" if is_keyed else "", timeout_s=600)
        nursery.start_soon(agent.request("r1").call, "go")
        for _ in range(3):
            await trio.sleep(
                step_s * requests / 4 + (step_s if world.attempts > 1 else 0) * (requests - 1)
            )
            await cluster.replace(shop=kind)
    assert world.attempts >= 3
    assert world.bank.asked == dict.fromkeys("abc", requests)
    assert world.bank.paid == dict.fromkeys("abc", 1)


# --- request ids ----------------------------------------------------------------------------------


async def test_repeating_an_id_joins_the_turn_or_returns_its_outcome(world, autojump_clock):
    answers = []

    async def ask(id_):
        answers.append(await go(cluster, id_))

    async with Cluster(shop(steps(world, "pay", wait_s=5))) as cluster:
        async with trio.open_nursery() as nursery:
            for id_ in ("r1", "r1", "r2", "r2"):
                nursery.start_soon(ask, id_)
                await trio.sleep(1)
        await cluster.kill_host()
        await cluster.advance(DAY_S - 100)
        await ask("r1")
    assert answers == [[0], [0], [1], [1], [0]]
    assert world.attempts == 2


async def test_other_arguments_under_the_same_id_are_refused(world, autojump_clock):
    async with Cluster(shop(steps(world, "pay", wait_s=5))) as cluster:
        with trio.move_on_after(1):
            await go(cluster, order="7")
        for _ in range(2):  # while it runs, and afterwards
            assert (await refusal(go(cluster, order="8"))).reason == "request-reused"
            assert await go(cluster, order="7", count=1) == [0]


class ModelOrder(pydantic.BaseModel):
    cents: int
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


class StructOrder(msgspec.Struct):
    cents: int
    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


@pytest.mark.parametrize("kind", [ModelOrder, StructOrder])
async def test_a_generated_default_makes_no_other_request(world, autojump_clock, kind):
    class Shop(muster.Agent):
        @muster.action(durable=True)
        async def go(self, order: kind) -> int:
            return await muster.step("pay", world.pay, str(order.id))

    async with Cluster(Shop) as cluster:
        request = cluster.agent("shop").request("r1")
        cluster.kill_host_at_save(3, is_saved=False)
        assert [await request.call("go", order={"cents": 1}) for _ in range(2)] == [0, 0]
        assert (await refusal(request.call("go", order={"cents": 2}))).reason == "request-reused"
    assert [*world.bank.paid.values()] == [1]


async def test_turns_of_several_agents_under_one_id_are_different_calls(world, autojump_clock):
    async def body(agent):
        await agent.cluster.agent("other").call("note", text="+1")
        return agent.current.call_id

    async with Cluster(shop(body), bar=shop(body), other=shop(None, is_keyed=False)) as cluster:
        ids = [
            await cluster.agent(name, key).request("payroll").call("go")
            for name, key in (("shop", "anna"), ("shop", "bob"), ("bar", "anna"))
        ]
        assert cluster.state("other").lines == ["+1"] * 3
    assert len(set(ids)) == 3


async def test_an_id_needs_a_durable_action_and_printable_text(world, autojump_clock):
    async with Cluster(shop(None)) as cluster:
        with pytest.raises(muster.UsageError, match="needs durable=True, which note lacks"):
            await anna(cluster).request("r1").call("note", text="a")
        for id_ in ("", "a\n", "x" * 256, 17):
            with pytest.raises(muster.UsageError, match="a request id has"):
                anna(cluster).request(id_)
        assert await anna(cluster).call("look") == []


async def test_wrong_arguments_do_not_use_an_id_up(world, autojump_clock):
    async with Cluster(shop(steps(world, "pay"))) as cluster:
        with pytest.raises(muster.UsageError):
            await go(cluster, count="many")
        assert await go(cluster, count=2) == [0]


@pytest.mark.parametrize("size", [70_000, 2_000_000])
async def test_a_large_answer_reaches_its_caller_but_no_repetition(world, autojump_clock, size):
    async def body(_agent):
        await world.step("pay")
        return "x" * size

    async with Cluster(shop(body)) as cluster:
        assert len(await go(cluster)) == size
        with pytest.raises(muster.AnswerLost):
            await go(cluster)
    assert world.bank.asked == {"pay": 1}


async def test_a_receipt_leaves_the_whole_save_to_the_entries_of_its_turn(world, autojump_clock):
    async def body(agent):
        await world.step("pay")
        for number in range(1_000):
            agent.entries[f"{number:04}"] = "x" * 517
        agent.state.lines.append("x" * 190_000)
        return "x" * 60_000

    async with Cluster(shop(body)) as cluster:
        await go(cluster)
        assert len(stored(cluster)[1]) == 1_001
        with pytest.raises(muster.AnswerLost):
            await go(cluster)


def test_the_blocking_client_has_requests(world):
    with Cluster(shop(steps(world, "pay")), talker(world)) as cluster:
        cluster.kill_host_at_save(4, is_saved=True)
        assert [anna(cluster).request("r1").call("go") for _ in range(2)] == [[0], [0]]
        world.failures["second"] = 1
        items = list(cluster.agent("talker").request("r1").stream("say"))
    assert items == ["first", "second 1", muster.Rewind(1), "second 2", "end"]


# --- streams --------------------------------------------------------------------------------------


def talker(world, wait_s=0.0):
    """Its second item differs in each attempt, until the step behind it has succeeded."""

    class Talker(muster.Agent):
        @muster.action(durable=True, timeout_s=600)
        async def say(self, last: str = "end", times: int = 1) -> AsyncIterator[str]:
            world.attempts += 1
            await world.step("first")
            yield "first"
            yield f"second {world.bank.asked['second'] + 1}" if last == "end" else "second"
            await world.step("second", wait_s=wait_s)
            yield last * times

    return Talker


async def items_of(stream):
    return [item async for item in stream]


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        ("end", ["first", "second 1", muster.Rewind(1), "second 2", "end"]),
        ("same", ["first", "second", "same"]),
    ],
)
async def test_a_stream_continues_after_a_failover_or_rewinds(
    world, autojump_clock, last, expected
):
    async def kill():
        await trio.sleep(2)
        await cluster.kill_host()

    async with Cluster(talker(world, wait_s=5)) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        request = cluster.agent("talker").request("r1")
        assert await items_of(request.stream("say", last=last)) == expected
        assert await items_of(request.stream("say", last=last)) == ["first", *expected[-2:]]


async def test_a_stream_without_an_id_survives_only_a_retry_with_equal_items(world, autojump_clock):
    async with Cluster(talker(world)) as cluster:
        world.failures["second"] = 1
        assert len(await items_of(cluster.agent("talker").stream("say", last="same"))) == 3
        world.failures["second"] = 1
        with pytest.raises(muster.OutcomeUnknown, match="yields other items"):
            await items_of(cluster.agent("talker").stream("say"))


async def test_a_second_reader_gets_all_items_and_one_with_other_arguments_none(
    world, autojump_clock
):
    async with Cluster(talker(world, wait_s=5)) as cluster:
        request = cluster.agent("talker").request("r1")
        async with contextlib.aclosing(request.stream("say")) as first:
            assert await anext(first) == "first"
        assert (await refusal(anext(request.stream("say", last="x")))).reason == "request-reused"
        assert await items_of(request.stream("say")) == ["first", "second 1", "end"]
    assert world.attempts == 1


async def test_a_large_item_parks_the_turn(world, autojump_clock):
    async with Cluster(talker(world)) as cluster:
        stream = cluster.agent("talker").request("r1").stream("say", times=1_000_000)
        refused = await refusal(items_of(stream))
    assert (refused.reason, "done: first, second" in str(refused)) == ("gave-up", True)


# --- the journal among the agent's data -----------------------------------------------------------


async def test_an_agent_neither_sees_nor_deletes_its_journal(world, autojump_clock):
    async def body(agent):
        await world.step("pay")
        assert (list(agent.entries), len(agent.entries)) in (([], 0), (["a"], 1))
        agent.entries.clear()
        agent.entries.delete_range("", "z")
        agent.entries["a"] = 1
        await world.step("mail")

    async with Cluster(shop(body)) as cluster:
        for id_ in ("r1", "r2", "r1"):
            world.failures["mail"] = 1
            await go(cluster, id_)
        assert await anna(cluster).call("look") == ["go", "go", "a", "0"]
    assert world.bank.asked["pay"] == 2


async def test_forget_keeps_the_receipts_and_a_reset_does_not(world, autojump_clock):
    async def body(agent):
        agent.entries["a"] = await world.step("pay")
        agent.forget()

    async with Cluster(shop(body)) as cluster:
        await go(cluster)
        await anna(cluster).call("leave")
        await cluster.kill_host()
        await go(cluster)
        assert (await anna(cluster).call("look"), world.bank.asked) == ([], {"pay": 1})
        await anna(cluster).call(RESET)
        assert stored(cluster)[1] == {}


async def test_receipts_expire_while_their_agent_sleeps(world, autojump_clock):
    async with Cluster(shop(steps(world, "pay"))) as cluster:
        await anna(cluster).call("go")
        for number in range(3):
            await go(cluster, f"r{number}")
        await cluster.kill_host()
        await cluster.advance(DAY_S - 100)
        assert (len(stored(cluster)[1]), awake(cluster)) == (3, [])
        await cluster.advance(4_000)
        saved, entries = stored(cluster)
        assert (saved.timers, entries, awake(cluster)) == ((), {}, [])


@pytest.mark.parametrize("expires", [True, False])
async def test_an_agent_that_has_gone_leaves_only_its_receipts(world, autojump_clock, expires):
    async def body(agent):
        agent.entries["a"] = await steps(world, "pay")(agent)

    async with Cluster(shop(body, expiry=40_000 if expires else None)) as cluster:
        await go(cluster)
        await (cluster.advance(50_000) if expires else anna(cluster).call("leave"))
        saved, entries = stored(cluster)
        assert (saved.state, len(entries)) == (b"", 1)
        assert len(await cluster.states("shop")) == 0
        lines = [line async for line in cluster.states.export_lines("shop")]
        await cluster.states.import_lines("shop", lines, replace=True)
        await cluster.kill_host()
        await go(cluster)
        assert await anna(cluster).call("look") == []
        await cluster.advance(2 * DAY_S)
        assert (stored(cluster), world.attempts) == ((None, {}), 1)


async def test_an_agent_with_a_parked_turn_does_not_expire(world, autojump_clock):
    world.failures["pay"] = 1
    async with Cluster(shop(steps(world, "pay"), expiry=600, retries=0)) as cluster:
        await refusal(go(cluster))
        await anna(cluster).call("note", text="kept")
        await cluster.advance(2_000)
        assert (len(planned(cluster)), await anna(cluster).call("look")) == (1, ["kept"])


@pytest.mark.parametrize("part", ["entries", "planned"])
async def test_a_cluster_with_older_hosts_imports_no_turns(
    world, autojump_clock, monkeypatch, part
):
    world.failures["pay"] = 1
    async with Cluster(shop(steps(world, "pay"), retries=0)) as cluster:
        await refusal(go(cluster))
        [line] = [json.loads(line) async for line in cluster.states.export_lines("shop")]
        line = {"key": "bob", "state": {}, part: line[part]}
        monkeypatch.setattr(features, "DURABLE_TURNS", features.Feature("turns", 99))
        with pytest.raises(Unsupported, match="bob has saved turns or receipts: their import"):
            await cluster.states.import_lines("shop", [json.dumps(line)], replace=True)


@pytest.mark.parametrize("full_at", ["start", "step", "end"])
async def test_a_full_quota_repeats_no_step_and_costs_no_attempt(world, autojump_clock, full_at):
    async def large() -> str:
        await world.pay("pay")
        return "x" * (150_000 if full_at == "step" else 1)

    async def body(agent):
        await muster.step("pay", large)
        agent.entries["a"] = "x" * 150_000

    async with Cluster(shop(body, retries=0)) as cluster:
        if full_at == "start":
            await anna(cluster).call("note", text="x" * 100_000)
        await cluster.set_quota("shop", 10_000)
        with pytest.raises(muster.Refused if full_at == "start" else muster.OutcomeUnknown):
            await anna(cluster, timeout_s=20).request("r1").call("go")
        assert world.bank.asked["pay"] == (full_at != "start")
        await cluster.set_quota("shop", 0)
        await go(cluster)
        assert cluster.state("shop", "anna").lines[-1] == "go"
    assert world.bank.asked == {"pay": 1}


async def test_an_export_carries_receipts_and_parked_turns_even_into_another_class(
    world, autojump_clock
):
    kind = shop(steps(world, "pay", "mail"), retries=0)
    async with Cluster(old=kind) as cluster:
        await cluster.agent("old", "anna").request("r1").call("go")
        world.failures["mail"] = 1
        await refusal(cluster.agent("old", "anna").request("r2").call("go"))
        lines = [line async for line in cluster.states.export_lines("old")]
    async with Cluster(kind) as cluster:
        await cluster.programs.stop("shop")
        damaged = json.loads(lines[0]) | {"entries": {journal.RECEIPTS + "a": 1}}
        with pytest.raises(muster.UsageError, match="of a durable turn is damaged"):
            await cluster.states.import_lines("shop", [json.dumps(damaged)])
        await cluster.states.import_lines("shop", lines)
        await cluster.programs.start("shop")
        await retry(cluster)
        assert [await go(cluster, id_) for id_ in ("r1", "r2")] == [[0, 1], [2, 3]]
    assert (world.bank.asked, world.bank.paid) == ({"pay": 2, "mail": 3}, {"pay": 2, "mail": 2})


async def test_a_turn_keeps_its_ids_and_later_keys_under_another_name(world, autojump_clock):
    """The old class goes on after the export."""
    ids = set()

    async def body(agent):
        ids.add(agent.current.call_id)
        return await steps(world, "pay", "mail")(agent)

    world.failures["pay"] = 1
    async with Cluster(shop(body, retries=0)) as cluster:
        await refusal(go(cluster))
        lines = [line async for line in cluster.states.export_lines("shop")]
        [parked] = planned(cluster)
        await retry(cluster)
        await go(cluster)
    async with Cluster(new=shop(body, retries=0)) as cluster:
        await cluster.programs.stop("new")
        await cluster.states.import_lines("new", lines)
        await cluster.programs.start("new")
        await cluster.agent("new", "anna").call(RETRY, ids=[parked.id])
        assert await cluster.agent("new", "anna").request("r1").call("go") == [0, 1]
    assert (world.bank.paid, len(ids)) == ({"pay": 1, "mail": 1}, 1)


async def test_a_rollback_keeps_a_turn_that_has_begun_since_and_revives_none_that_has_ended(
    world, autojump_clock
):
    async with Cluster(shop(steps(world, "pay", wait_s=10))) as cluster:
        saved = []
        for id_ in ("then", "now"):
            with trio.move_on_after(1):
                await go(cluster, id_)
            saved.append(stored(cluster)[0])
            await cluster.advance(20)
    [begun] = planned_in("shop/anna", saved[1])
    assert planned_in("shop/anna", rolled_back("shop/anna", *saved)) == [begun]


async def test_a_cluster_with_older_hosts_refuses_durable_turns(world, autojump_clock):
    async with Cluster(shop(steps(world, "pay"))) as cluster:
        cluster._agents.ports.saves_turns = False
        refused = await refusal(go(cluster))
        assert (refused.reason, stored(cluster)[1], world.attempts) == ("unsupported", {}, 0)


# --- declarations ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options", [{"ends_with_call": True}, {"read_only": True}, {"retry_on": (OSError,)}]
)
def test_an_option_that_contradicts_durable_is_refused(options):
    with pytest.raises(muster.UsageError, match=next(iter(options))):
        shop(None, **options)


async def test_steps_need_a_durable_turn(world, autojump_clock):
    kind = shop(steps(world, "pay"), durable=False, exclusive=True)
    async with Cluster(kind) as cluster:
        with pytest.raises(muster.UsageError, match="only in an action with durable=True"):
            await anna(cluster).call("go")
    with pytest.raises(muster.UsageError, match="only inside"):
        muster.step_key()


async def test_a_class_may_have_actions_named_step_and_cancel(world, autojump_clock):
    class Robot(muster.Agent):
        @muster.action(durable=True)
        async def step(self) -> int:
            self.plan(5.0, Robot.step)
            return await world.step("pay")

        @muster.action
        def cancel(self) -> None:
            muster.cancel(self, Robot.step)

    async with Cluster(Robot) as cluster:
        await cluster.agent("robot").call(Robot.step)
        await cluster.agent("robot").call(Robot.cancel)
        await cluster.advance(60)
    assert world.bank.paid == {"pay": 1}


# --- turns that are not durable -------------------------------------------------------------------


async def test_an_interrupted_turn_with_retries_is_listed_if_its_caller_has_died_too(
    world, autojump_clock
):
    async def body(_agent):
        await in_trio(trio.sleep, 5)

    async with Cluster(shop(body, durable=False, exclusive=True)) as cluster:
        with trio.move_on_after(1):
            await anna(cluster).call("go")
        await cluster.kill_host()
        await cluster.advance(300)
        assert "is parked: it was interrupted" in (await cluster.states.sizes("shop"))[0].trouble
        await retry(cluster)
        await cluster.advance(10)
        assert (cluster.state("shop", "anna").lines, planned(cluster)) == (["go"], [])


async def test_the_resend_of_an_interrupted_turn_takes_its_record_over(world, autojump_clock):
    async def body(_agent):
        return "done"

    async with Cluster(shop(body, durable=False, exclusive=True)) as cluster:
        cluster.kill_host_during("go")
        assert await anna(cluster).call("go") == "done"
        await cluster.advance(300)
        assert (cluster.state("shop", "anna").lines, planned(cluster)) == (["go"], [])


async def test_a_turn_that_is_called_with_a_capital_runs_once(autojump_clock, world):
    async with Cluster(shop(steps(world, "pay"))) as cluster:
        request = anna(cluster, timeout_s=30).request("r1")
        assert await request.call("Go") == await request.call("Go") == await go(cluster)
        assert world.attempts == 1
