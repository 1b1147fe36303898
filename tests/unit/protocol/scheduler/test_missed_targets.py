"""Targets: from the calls on each host to the problem."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from muster_protocol.agents.recent_calls import RecentCalls
from muster_protocol.base.wire.framing import encode
from muster_protocol.health.problems import Problem, program_of
from muster_protocol.programs.exchange import CallStats, InstanceState, Phase
from muster_protocol.programs.records import AgentCode, Allocation, Program, Task
from muster_protocol.programs.targets import score, why_no_targets
from muster_protocol.scheduler.missed_targets import missed_targets
from muster_protocol.scheduler.overview import OVERVIEWS, InstanceView, Overview

CART = Program(task=Task(agent=AgentCode(module="cart")), targets=("99% in 100ms", "1% errors"))


def stats(times_s: list[float], errors: int = 0) -> CallStats | None:
    calls = RecentCalls()
    for number, seconds in enumerate(times_s):
        calls.observe(seconds, has_failed=number < errors, now=0.0)
    return calls.figures(0.0)


def slow(misses: int, calls: int) -> CallStats | None:
    return stats([0.101] * misses + [0.1] * (calls - misses))


def overview(*hosts: CallStats | None) -> Overview:
    instances = []
    for number, calls in enumerate(hosts):
        state = InstanceState("cart", str(number), 7, Phase.RUNNING, 1.0, calls=calls)
        instances.append(InstanceView("cart", state.slot, 7, Allocation(node=f"n{number}"), state))
    view = Overview(True, programs={"cart": CART}, instances=tuple(instances))
    return OVERVIEWS.decode(encode(view))


def problems(view: Overview, before: dict[str, Problem] | None = None) -> dict[str, Problem]:
    return {each.key: each for each in missed_targets(view, before or {}, wall=0.0)}


@pytest.mark.parametrize(("misses", "calls"), [(6, 6), (6, 100), (120, 10_000)])
def test_a_problem_begins_only_when_a_target_is_clearly_missed(misses: int, calls: int) -> None:
    assert not problems(overview(slow(misses - 1, calls)))
    assert problems(overview(slow(misses, calls)))


def test_a_problem_lasts_until_the_target_is_met() -> None:
    before = problems(overview(slow(9, 100)))
    assert problems(overview(slow(2, 100)), before)
    assert not problems(overview(slow(1, 100)), before)
    assert not problems(overview(None), before), "nobody calls it any more"


def test_a_problem_outlasts_a_missing_report_but_not_a_stop() -> None:
    view = overview(slow(9, 100))
    before = problems(view)
    silent = replace(view, instances=(replace(view.instances[0], state=None),))
    assert problems(silent, before) == before
    assert not problems(replace(silent, programs={"cart": replace(CART, is_wanted=False)}), before)


def test_all_hosts_count_together() -> None:
    assert not problems(overview(slow(9, 10), slow(0, 990)))
    (problem,) = problems(overview(slow(4, 50), stats([0.2] * 4 + [0.01] * 46, errors=2))).values()
    assert program_of(problem.key) == "cart"
    assert problem.text == (
        "cart misses its targets '99% in 100ms' (8 of 100 calls took longer); "
        "'1% errors' (2 of 100 calls failed)"
    )


@pytest.mark.parametrize("seed", range(10))
def test_a_score_agrees_with_counting_each_call(seed: int) -> None:
    rng = random.Random(seed)
    hosts = [[10 ** rng.uniform(-6, 5) for _ in range(300)] for _ in range(3)]
    reports = list(map(stats, hosts))

    def longer(limit_ms: float) -> int:
        return sum(seconds * 1_000 > limit_ms for times in hosts for seconds in times)

    for limit_ms in (0.1, 1, 9, 25, 70, 100, 250, 350, 1_500, 60_000):
        assert score(f"99% in {limit_ms}ms", reports).misses == longer(limit_ms)
    for limit_ms in rng.sample(range(1, 5_000), 10):
        misses = score(f"99% in {limit_ms}ms", reports).misses
        assert longer(limit_ms * 1.1) <= misses <= longer(limit_ms)


def test_rounding_does_not_miss_a_target_that_is_just_met() -> None:
    assert score("99.9% in 100ms", [slow(1, 1_000)]).is_met


@pytest.mark.parametrize(
    "text", ["", "fast", "101% in 1s", "0% in 1s", "100% errors", "99% in 0ms", "99% in 61m"]
)
def test_a_target_without_sense_is_refused(text: str) -> None:
    assert repr(text) in why_no_targets(replace(CART, targets=(text,)))
