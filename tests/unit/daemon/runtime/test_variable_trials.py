"""Trials of a variable, with both strategies: through failovers, new versions and partitions."""

from __future__ import annotations

import collections
import random
import re

import msgspec
import numpy as np
import pytest

import muster
from muster.client.typed.variable import AsyncVariableCalls
from muster.testing import AgentHarness, Cluster, simulate
from muster_protocol.agents import trial_ledger
from muster_protocol.agents.search import SearchState, Tried
from muster_protocol.base.wire.framing import encode

RATES = {"a": 0.5, "b": 0.6, "c": 0.7, "d": 0.8}
BANDIT = muster.Bandit()
both = pytest.mark.parametrize("strategy", [None, BANDIT], ids=["search", "bandit"])


def knobs(values=tuple(RATES), strategy=BANDIT, **attributes):
    return type("Knobs", (muster.Variable,), dict(values=values, strategy=strategy, **attributes))


def handle(cluster, name="knobs"):
    return AsyncVariableCalls(cluster.agent(name))


async def counts(agent):
    return {row["value"]: row["results"] for row in await agent.call("Tried")}


def without_entries(variable):
    variable.own_entries.why_not = "as with --when-alone keep"
    return variable


class Asker(muster.Agent):
    @muster.action(retries=1)
    async def answer(self, fails_once: bool = False) -> list[str]:
        trial = await self.cluster.variable("knobs").ask()
        await trial.tell(True)
        if fails_once and not hasattr(type(self), "has_failed"):
            type(self).has_failed = True
            raise OSError("the model is away")
        return [trial.value, await self.cluster.variable("knobs").best()]

    @muster.action
    async def peek(self) -> str:
        return self.cluster.variable("knobs").value

    @muster.action
    def plain(self) -> None:
        self.cluster.variable("knobs")


@both
def test_an_agent_asks_and_tells_and_its_retry_counts_once(strategy):
    async def scenario():
        async with Cluster(
            knobs=knobs(strategy=strategy), asker=type("A", (Asker,), {})
        ) as cluster:
            value, best = await cluster.agent("asker").call("answer", fails_once=True)
            assert await counts(cluster.agent("knobs")) == {value: 1}
            assert best == value
            with pytest.raises(muster.UsageError, match="only an async action"):
                await cluster.agent("asker").call("plain")
            with pytest.raises(muster.UsageError, match=r"awaits best\(\)"):
                await cluster.agent("asker").call("peek")

    simulate(scenario)


@both
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_trial_counts_once_also_after_failovers(strategy, is_saved):
    async def scenario():
        async with Cluster(knobs=knobs(strategy=strategy)) as cluster:
            variable = handle(cluster)
            early, late = await variable.ask(), await variable.ask()
            cluster.kill_host_at_save(is_saved=is_saved)
            await early.tell(True)
            await cluster.kill_host()
            await cluster.advance(3_600.0)
            again = await variable.ask()
            assert len({early.id, late.id, again.id}) == 3
            told = [await variable.tell(each.id, 0.5) for each in (early, late, late)]
            assert told == [False, True, False]
            assert sum((await counts(cluster.agent("knobs"))).values()) == 2

    simulate(scenario)


@both
def test_callers_that_ask_before_any_result_get_all_options(strategy):
    async def scenario():
        async with AgentHarness(knobs(strategy=strategy)()) as harness:
            trials = [await AsyncVariableCalls(harness).ask() for _ in range(200)]
            shares = collections.Counter(trial.value for trial in trials)
            assert min(shares[option] for option in RATES) >= 25, shares

    simulate(scenario)


@both
def test_best_set_and_tried_agree_and_distrust_one_lucky_result(strategy):
    async def scenario():
        async with AgentHarness(knobs(strategy=strategy, start="b")()) as harness:
            variable = AsyncVariableCalls(harness)
            assert await variable.best() == "b"
            for at in range(40):
                await harness.call("Feedback", value="c", result=at % 5 != 1)
            await harness.call("Feedback", value="a", result=True)
            assert [*await counts(harness)] == ["c", "a"]
            assert await variable.best() == await harness.call("Set") == "c"
            await harness.call("Set", value="d")
            trial = await variable.ask()
            assert await trial.tell(False)
            assert trial.value == await variable.best() == await harness.call("Get") == "d"
            await harness.call("Adapt")
            await (await variable.ask()).tell(False)
            assert await variable.best() == await harness.call("Get") == "c"
            assert harness.emitted[-1].data["value"] == "c"

    simulate(scenario)


@pytest.mark.parametrize(("old", "new"), [(a, b) for a in (None, BANDIT) for b in (None, BANDIT)])
def test_a_new_version_keeps_the_results_and_trials_of_the_values_that_it_has(old, new, capsys):
    async def scenario():
        async with Cluster(knobs=knobs(strategy=old)) as cluster:
            agent, trials = cluster.agent("knobs"), {}
            for option in "abd":
                await agent.call("Set", value=option)
                trials[option] = await handle(cluster).ask()
                await agent.call("Feedback", result=RATES[option])
            await trials["b"].tell(0.6)
            await cluster.replace(knobs=knobs(["e", "d", "b"], new))
            assert await counts(agent) == {"d": 1, "b": 2}
            assert [await trials[option].tell(0.7) for option in "abd"] == [False, False, True]
            assert await counts(agent) == {"d": 2, "b": 2}

    simulate(scenario)
    assert "variable.result.dropped" in capsys.readouterr().err


@both
@pytest.mark.parametrize(("old", "new"), [([0, 1], [0.0, 0.5, 1.0]), ([0.0, 1.0], [0, 1, 2])])
def test_an_option_stays_the_same_as_an_integer_and_as_a_float(strategy, old, new):
    with Cluster(knobs=knobs(old, strategy)) as cluster:
        variable = cluster.variable("knobs")
        cluster.agent("knobs").call("Set", value=1)
        assert variable.ask().tell(True)
        trial = variable.ask()
        cluster.replace(knobs=knobs(new, strategy))
        assert trial.tell(True)
        assert variable.ask().tell(True)
        assert cluster.agent("knobs").call("Tried") == [{"value": 1, "mean": 1.0, "results": 3}]


@both
def test_bad_ids_and_results_are_refused_and_leave_the_trial_open(strategy):
    async def scenario():
        kind = knobs(strategy=strategy)
        async with Cluster(knobs=kind, other=kind) as cluster:
            trial, foreign = await handle(cluster).ask(), await handle(cluster, "other").ask()
            for wrong in ("", "t_1_2_3", trial.id[:-1], trial.id + " ", foreign.id):
                with pytest.raises(muster.UsageError, match="not the id of a trial of knobs"):
                    await handle(cluster).tell(wrong, 1)
            with pytest.raises(
                muster.UsageError, match=r"another variable or instance.*--replicas"
            ):
                await handle(cluster).tell(foreign.id, 1)
            for wrong in (float("nan"), float("inf"), 10**400, np.ones(2), None, "good"):
                with pytest.raises(muster.UsageError, match="result"):
                    await trial.tell(wrong)
            assert await trial.tell(1)

    simulate(scenario)


def test_a_page_with_all_its_results_shrinks_and_still_knows_them():
    pages = {}
    ledger = trial_ledger.Ledger(pages, 1, {})
    page = ledger.begin_page(0.0, 0)
    trials = [trial_ledger.TrialId(page, at, "") for at in range(trial_ledger.PAGE_TRIALS)]
    random.Random(0).shuffle(trials)
    assert all(map(ledger.record, trials))
    assert not any(map(ledger.record, trials))
    assert [len(page) for page in pages.values()] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("has_entries", [True, False])
def test_a_full_ledger_refuses_old_trials_and_counts_none_twice(monkeypatch, has_entries):
    monkeypatch.setattr(trial_ledger, "PAGE_TRIALS", 8)
    monkeypatch.setattr(trial_ledger, "PAGES_MAX" if has_entries else "STATE_PAGES_MAX", 3)
    rng = random.Random(1)

    async def scenario():
        variable = knobs()() if has_entries else without_entries(knobs()())
        async with AgentHarness(variable) as harness:
            trials, counted, refused = [], [], set()
            for _ in range(150):
                trials.append(await AsyncVariableCalls(harness).ask())
                trial = rng.choice(trials[-40:])
                try:
                    assert await trial.tell(True) == (trial not in counted)
                    counted += [trial] * (trial not in counted)
                except muster.Refused as refusal:
                    refused.add((refusal.reason, trial in trials[-16:]))
            assert refused == {("expired", False)}
            assert sum((await counts(harness)).values()) == len(counted)
            assert len(variable.own_entries.encoded) == (4 if has_entries else 0)

    simulate(scenario)


@both
def test_a_merge_counts_each_result_of_both_sides_once(strategy):
    kind = knobs(strategy=strategy)

    async def scenario():
        async with AgentHarness(without_entries(kind())) as first:
            ids = []
            for option in "abcd":
                await first.call("Set", value=option)
                ids.append((await first.call("Ask"))["id"])
            await first.call("Tell", id=ids[0], result=True)
            before = first.agent.state
            async with AgentHarness(without_entries(kind(state=before)), seed="1") as second:
                for side, told in ((first, ids[1:3]), (second, ids[2:])):
                    for each in told:
                        assert await side.call("Tell", id=each, result=True)
                await second.call("Merge", other=first.agent.state, before=before)
                assert await counts(second) == dict.fromkeys("abcd", 1)
                assert not any([await second.call("Tell", id=each, result=0) for each in ids])

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "bytes_max"), [(None, 170_000), (BANDIT, 20_000)])
def test_long_prompts_fit_the_state_and_leave_the_ids_short(strategy, bytes_max):
    prompts = [f"{'Be brief. ' * 1_000}{number}" for number in range(30)]
    kind = knobs({"prompt": prompts, "temperature": muster.Number(0.0, 1.0)}, strategy)

    async def scenario():
        async with AgentHarness(kind()) as harness:
            for at in range(80):
                trial = await AsyncVariableCalls(harness).ask()
                assert re.fullmatch(r"[\w.-]{1,64}", trial.id)
                assert await trial.tell(at % 2)
                assert len(encode(harness.agent.state)) < bytes_max

    simulate(scenario)


@pytest.mark.slow
def test_a_bandit_goes_on_with_exactly_its_results_after_its_host_was_killed():
    """`test_bandit` has 20 seeds without a runtime, and an acceptance test has real nodes."""
    rng, chosen = random.Random(0), []

    async def scenario():
        async with Cluster(knobs=knobs()) as cluster:
            for at in range(200):
                if at == 100:
                    cluster.kill_host_at_save(2)
                trial = await handle(cluster).ask()
                await trial.tell(rng.random() < RATES[trial.value])
                chosen.append(trial.value)
            assert await counts(cluster.agent("knobs")) == collections.Counter(chosen)

    simulate(scenario)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: knobs(muster.Number(1, 10**12))(), "at most 1,000 values"),
        (lambda: knobs(dict.fromkeys("abc", muster.Number(0.0, 1.0)))(), "`values` has 1,331"),
        (lambda: knobs(strategy=muster.Bandit)(), "with the parentheses"),
        (lambda: muster.Bandit(half_life=0.9), "number of results, at least 10"),
        (lambda: muster.Bandit(half_life=float("nan")), "at least 10"),
    ],
)
def test_a_bandit_refuses_what_it_cannot_do(make, reason):
    with pytest.raises(muster.UsageError, match=reason):
        make()


def test_a_class_of_an_earlier_release_may_use_the_new_names():
    class Own(muster.Variable):
        values = ("a", "b")
        strategy = "mine"

        @muster.action
        def Best(self) -> str:  # noqa: N802 (as the actions of a variable)
            return "mine"

    async def scenario():
        with pytest.warns(UserWarning, match="strategy is ignored"):
            own = Own()
        async with AgentHarness(own) as harness:
            assert await harness.call("Best") == "mine"

    simulate(scenario)


async def takes(agent, value):
    try:
        return await agent.call("Set", value=value) == value
    except muster.UsageError:
        return False


def test_a_stored_variable_keeps_its_step_until_its_values_change():
    kind = knobs(muster.Number(0.0, 1.0), None)
    state = {"value": 1.0, "known": msgspec.to_builtins(SearchState((Tried(1.0, 2.0, 0.5),)))}

    async def scenario():
        nonlocal state
        for version, is_fine in (
            (kind, False),
            (kind, False),
            (knobs(muster.Number(0.0, 1.0)), False),
            (knobs(muster.Number(0.5, 1.5)), True),
            (kind, True),
        ):
            async with AgentHarness(version(state=state)) as harness:
                assert await counts(harness) == {1.0: 2}
                assert await takes(harness, 0.7) == is_fine
                assert ("variable.step.kept" not in harness.notices) == is_fine
                state = harness.agent.state

    simulate(scenario)


def test_a_variable_of_an_earlier_release_that_comes_with_other_values_gets_the_finer_step():
    async def scenario():
        async with AgentHarness(knobs(muster.Number(0.0, 1.0), None)(state={"value": 7})) as new:
            assert await takes(new, 0.7)

    simulate(scenario)


def test_a_new_variable_gets_the_finer_step_once_no_host_would_drop_its_values():
    kind = knobs(muster.Number(0.0, 1.0), None)

    async def scenario():
        early = kind()
        early.has_fine_steps = False
        async with AgentHarness(early) as harness:
            assert not await takes(harness, 0.7)
        async with AgentHarness(kind(state=early.state)) as harness:
            assert await takes(harness, 0.7)
        async with Cluster(knobs=kind) as cluster:
            assert await takes(cluster.agent("knobs"), 0.7)

    simulate(scenario)


@pytest.mark.parametrize("has_entries", [True, False])
def test_no_trial_from_before_a_reset_counts(has_entries):
    def blank():
        return knobs()() if has_entries else without_entries(knobs()())

    async def scenario():
        async with AgentHarness(blank()) as old:
            told, still_open = [await AsyncVariableCalls(old).ask() for _ in range(2)]
            assert await told.tell(True)
        async with AgentHarness(blank(), seed="1") as new:
            variable = AsyncVariableCalls(new)
            for _ in range(2):
                for trial in (told, still_open):
                    with pytest.raises(muster.Refused, match="reset") as refusal:
                        await variable.tell(trial.id, True)
                    assert refusal.value.reason == "expired"
                assert await (await variable.ask()).tell(True)
            assert sum((await counts(new)).values()) == 2

    simulate(scenario)


class Notes(muster.Variable):
    values = ("a", "b")
    entry_schema = int

    @muster.action
    def fill(self) -> list[int]:
        self.entries.update(a=1, n=2, z=3)
        return [len(self.entries), *self.entries.values()]

    @muster.action(exclusive=True)
    async def wipe(self) -> list[int]:
        deleted = [self.entries.delete_range(*ends) for ends in (("b", "c"), ("x",), ("b", "o"))]
        self.entries.clear()
        return [*deleted, len(self.entries)]


def test_a_subclass_neither_sees_nor_deletes_the_ledger():
    with Cluster(Notes) as cluster:
        told, still_open = [cluster.variable("notes").ask() for _ in range(2)]
        assert told.tell(True)
        assert cluster.agent("notes").call("fill") == [3, 1, 2, 3]
        assert cluster.agent("notes").call("wipe") == [0, 1, 1, 0]
        cluster.kill_host()
        assert [told.tell(True), still_open.tell(True)] == [False, True]


@both
@pytest.mark.parametrize("remedy", ["Set", "Adapt"])
def test_a_released_pin_is_a_problem_until_somebody_decides(strategy, remedy):
    async def scenario():
        async with AgentHarness(knobs(strategy=strategy)()) as old:
            await old.call("Set", value="b")
        kind = knobs(["a", "c"], strategy)
        async with AgentHarness(kind(state=old.agent.state)) as new:
            assert "variable.pin.released" in new.notices
            await (await AsyncVariableCalls(new).ask()).tell(True)
        async with AgentHarness(kind(state=new.agent.state)) as moved:
            assert "dropped its pinned value" in moved.agent.own_trouble
            await moved.call(remedy)
            assert not moved.agent.own_trouble

    simulate(scenario)


@both
@pytest.mark.parametrize(
    ("values", "best"),
    [
        ({"p": ["a", "b"], "n": muster.Number(1, 3), "a": [0, 1]}, {"p": "b", "n": 2, "a": 0}),
        ({"p": ["a", "b"]}, {"p": "b"}),
        ({"p": ["a", "b"], "n": [7, 8]}, {"p": "b", "n": 7}),
        (["x", "y"], "x"),
    ],
)
def test_a_version_with_other_settings_keeps_the_rest_of_the_best_value(
    strategy, values, best, capsys
):
    with Cluster(knobs=knobs({"p": ["a", "b"], "n": muster.Number(1, 3)}, strategy)) as cluster:
        for p, n in [("a", 1), ("b", 2)] * 3:
            cluster.agent("knobs").call("Feedback", value={"p": p, "n": n}, result=n)
        cluster.kill_host()
        assert "variable.results.discarded" not in capsys.readouterr().err
        cluster.replace(knobs=knobs(values, strategy))
        assert cluster.variable("knobs").best() == cluster.variable("knobs").value == best
        assert "variable.results.discarded" in capsys.readouterr().err


@both
def test_a_version_that_minimizes_has_the_new_best_value(strategy):
    with Cluster(knobs=knobs([1, 5], strategy)) as cluster:
        variable = cluster.variable("knobs")
        for trial in [variable.ask() for _ in range(30)]:
            trial.tell(trial.value)
        assert variable.value == 5
        cluster.replace(knobs=knobs([1, 5], strategy, minimize=True))
        assert variable.value == cluster.agent("knobs").call("Get") == 1


@both
def test_values_may_come_from_numpy(strategy):
    values = {
        "list": list(np.linspace(0, 1, 5)),
        "array": np.arange(2),
        "range": muster.Number(np.int64(1), np.int64(3)),
    }
    start = {"list": np.float64(0.25), "array": np.int64(1), "range": np.int64(2)}
    with Cluster(knobs=knobs(values, strategy, start=start)) as cluster:
        variable = cluster.variable("knobs")
        assert variable.best() == {"list": 0.25, "array": 1, "range": 2}
        assert all(variable.ask().tell(at) for at in range(10))


@pytest.mark.parametrize("keyed", [False, True])
def test_the_error_of_a_constructor_ends_the_test(keyed):
    broken = knobs(strategy=muster.Bandit, keyed=keyed)
    with pytest.raises(muster.UsageError, match="parentheses"), Cluster(knobs=broken):
        pass
    with Cluster(knobs=knobs(keyed=keyed)) as cluster:
        cluster.settle()
        with pytest.raises(muster.UsageError, match="parentheses"):
            cluster.replace(knobs=broken)
