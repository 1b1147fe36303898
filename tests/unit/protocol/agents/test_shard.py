"""Which agents of a shard are awake."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.agents.shard import IDLE_TIMEOUT_S, AwakeAgents, PutToSleep, Wake


def always(_):
    return True


def test_an_agent_wakes_for_its_first_call_only():
    agents = AwakeAgents()
    assert agents.active("anna", now=0.0) == (Wake("anna"),)
    assert agents.active("anna", now=1.0) == ()


def test_an_agent_sleeps_after_a_minute_without_calls():
    agents = AwakeAgents()
    agents.active("anna", now=0.0)
    agents.active("anna", now=5.0)
    assert agents.deadline(now=5.0, wall=5.0) == 5.0 + IDLE_TIMEOUT_S
    assert agents.step(now=IDLE_TIMEOUT_S, wall=0.0, is_idle=always) == ()
    assert agents.step(now=5.0 + IDLE_TIMEOUT_S, wall=0.0, is_idle=always) == (PutToSleep("anna"),)


def test_an_agent_sleeps_at_its_deadline_whatever_the_last_bit_of_the_time():
    agents = AwakeAgents()
    agents.active("anna", now=10.000000000000007)
    now = agents.deadline(now=20.0, wall=20.0)
    assert agents.step(now=now, wall=now, is_idle=always) == (PutToSleep("anna"),)


def test_a_busy_agent_stays_awake():
    agents = AwakeAgents()
    agents.active("anna", now=0.0)
    assert agents.step(now=IDLE_TIMEOUT_S, wall=0.0, is_idle=lambda _: False) == ()
    assert agents.deadline(now=IDLE_TIMEOUT_S, wall=0.0) == 2 * IDLE_TIMEOUT_S


def test_the_longest_quiet_ones_sleep_earlier_if_too_many_are_awake():
    agents = AwakeAgents(awake_max=2)
    for now, key in enumerate("abc"):
        agents.active(key, now=now)
    assert agents.step(now=3.0, wall=0.0, is_idle=always) == (PutToSleep("a"),)


def test_an_agent_wakes_for_what_it_has_planned():
    agents = AwakeAgents()
    agents.active("anna", now=0.0)
    agents.ended("anna", 1000.0)
    assert agents.deadline(now=10.0, wall=900.0) == 110.0
    assert agents.step(now=110.0, wall=1000.0, is_idle=always) == (Wake("anna"),)


def test_an_agent_wakes_for_what_it_has_planned_although_others_never_sleep():
    agents = AwakeAgents(awake_max=1)
    agents.active("anna", now=0.0)
    agents.listed({"ben": 1_000.0})
    assert agents.step(now=1.0, wall=1_001.0, is_idle=lambda _: False) == (Wake("ben"),)


def test_sleeping_agents_wake_when_the_clock_is_set_back():
    """Their times come from the wrong clock, which only they can correct."""
    agents = AwakeAgents()
    agents.listed({"anna": 1e9})
    assert agents.step(now=0.0, wall=9e8, is_idle=always) == ()
    assert agents.step(now=1.0, wall=5e8, is_idle=always) == (Wake("anna"),)


def test_a_former_plan_wakes_nobody():
    """The agent was awake since, and has planned something else."""
    agents = AwakeAgents()
    agents.listed({"anna": 1000.0})
    agents.active("anna", now=0.0)
    agents.ended("anna", 2000.0)
    assert agents.step(now=10.0, wall=1500.0, is_idle=always) == ()


def test_a_late_list_does_not_replace_what_is_known():
    agents = AwakeAgents()
    agents.active("anna", now=0.0)
    agents.ended("anna", 2000.0)
    agents.listed({"anna": 0.0, "ben": 0.0})
    assert agents.step(now=10.0, wall=1500.0, is_idle=always) == (Wake("ben"),)


@pytest.mark.slow
@given(due=st.dictionaries(st.text(min_size=1), st.floats(0, 100), max_size=100))
def test_all_overdue_agents_wake_in_batches(due):
    agents = AwakeAgents(awake_max=8)
    woken = []
    now = 0.0
    agents.listed(due)
    while (at := agents.deadline(now=now, wall=100.0 + now)) is not None and len(woken) < len(due):
        assert at <= now + 1.0, "overdue agents wait"
        now = max(now, at)
        for step in agents.step(now=now, wall=100.0 + now, is_idle=always):
            if isinstance(step, Wake):
                woken.append(step.key)
            else:
                agents.ended(step.key, None)
    assert sorted(woken) == sorted(due)
    assert now < 10.0, "overdue agents wait until others have been quiet for a minute"
