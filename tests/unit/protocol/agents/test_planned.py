"""What agents have planned, and how it is saved."""

from __future__ import annotations

import pytest

from muster_protocol.agents.planned import (
    ENDED,
    NEVER,
    Interrupted,
    PlannedAction,
    PlannedActions,
    after_clock_change,
    opened,
    plan,
    planned_in,
    problem,
    rolled_back,
)
from muster_protocol.agents.state import SAVED_STATES, SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode


def pay(n: int, due_wall: float = 60.0) -> PlannedAction:
    return plan("shop", "Pay", {"n": n}, due_wall, ())


LONG = plan("shop", "Pay", {"n": "1" * 60}, 60.0, ())


def failing(planned: PlannedAction) -> PlannedAction:
    for why in ("a", "b", "a bug"):
        planned = planned.failed(why, wall=0.0)
    return planned


def saved(*planned: PlannedAction, epoch: int = 1) -> SavedState:
    """A state with these planned actions, as the store returns it."""
    timers = tuple(each.saved() for each in planned)
    return SAVED_STATES.decode(encode(SavedState(epoch, "a", b"\x80", timers)))


def test_two_planned_actions_never_share_an_id() -> None:
    first = pay(1)
    assert plan("shop", "Pay", {"n": 1}, 60.0, (first.id,)).id != first.id
    others = (pay(2), pay(1, 61.0), plan("mail", "Pay", {"n": 1}, 60.0, ()))
    assert first.id not in {other.id for other in others}


def test_all_that_is_known_of_a_planned_action_is_saved_with_its_id() -> None:
    failed = pay(1).failed("OSError: no way", wall=70.0)
    every = (pay(1), failed, pay(2).begun(), pay(3).begun().unknown("it was interrupted"))
    assert planned_in("shop", saved(*every)) == list(every)
    assert failed.id == pay(1).id


def test_an_earlier_release_does_not_try_again_what_has_begun_or_failed() -> None:
    """It runs each timer at its time, and drops those that fail."""
    for tried in (pay(1).begun(), pay(1).failed("a bug", wall=0.0)):
        assert saved(tried).timers[0].due_wall == NEVER
    assert saved(pay(1)).timers == (SavedTimer(60.0, "Pay", {"n": 1}),)


def test_the_backoff_grows_up_to_an_hour() -> None:
    planned = pay(1)
    backoffs = []
    for _ in range(40):
        planned = planned.failed("a bug", wall=0.0)
        backoffs.append(planned.next_wall)
    assert backoffs[:4] == [1.0, 2.0, 4.0, 8.0]
    assert set(backoffs[12:]) == {3_600.0}


def test_after_a_rollback_only_what_has_run_since_may_have_been_done() -> None:
    then = saved(pay(1), pay(2))
    back = rolled_back("shop", then, saved(pay(2), pay(3), epoch=2))
    one, two = planned_in("shop", back)
    assert one.id == pay(1).id
    assert one.is_unknown
    assert two == pay(2)


@pytest.mark.parametrize(
    ("planned", "text"),
    [
        ([pay(1), pay(2).begun(), pay(3).failed("a bug", wall=0.0)], ""),
        (
            [failing(pay(1))],
            "its planned Pay n=1 has failed 3 times: a bug",
        ),
        (
            [pay(1).unknown("it was interrupted"), pay(2).unknown("no way")],
            "nobody knows whether its planned Pay n=1 was done: it was interrupted (and 1 more)",
        ),
        (
            [failing(pay(1)), pay(2).unknown("no way")],
            "nobody knows whether its planned Pay n=2 was done: no way (and 1 more)",
        ),
        (
            [plan("shop", "Pay", {"n": "a\nb"}, 60.0, ()).parked("429\r\n\tSee the docs\n")],
            "its planned Pay n=a b has failed, and has no retries left: 429 See the docs",
        ),
        ([pay(1).failed(ENDED, wall=0.0)], f"its planned Pay n=1 has failed: {ENDED}"),
        (
            [failing(LONG)],
            f"its planned Pay {LONG.id} has failed 3 times: a bug",
        ),
    ],
)
def test_a_problem_names_what_needs_an_operator(planned: list[PlannedAction], text: str) -> None:
    assert problem(planned) == text


def test_an_action_with_any_params_has_the_same_id_after_it_was_saved() -> None:
    params = {"to": ("ada", "bob"), "at": 1.0, "raw": b"\x00", "more": {"a": None}}
    planned = plan("shop", "Mail", params, 60.0, ())
    (again,) = planned_in("shop", saved(planned))
    assert again.id == planned.id == opened("shop", again.timer).id


def test_the_clock_of_the_last_host_does_not_delay_what_is_planned() -> None:
    """What was due by that clock may run, so its id stays."""
    schedule = SavedTimer(1_090.0, "Look", period_s=90.0)
    ahead = 1_000.0
    runs = pay(1, 1_000.0)
    waits = pay(2, 1_060.0)
    timers = saved(runs, waits).timers
    moved = after_clock_change("shop", (schedule, *timers), was=ahead, wall=100.0)
    assert moved[0].due_wall == 190.0
    running, waiting = (opened("shop", timer) for timer in moved[1:])
    assert (running.id, running.due_wall, waiting.due_wall) == (runs.id, 100.0, 160.0)
    assert after_clock_change("shop", timers, was=ahead, wall=970.0) == timers


def test_changes_are_taken_back_with_their_size() -> None:
    planned = PlannedActions()
    for each in (pay(1), pay(2)):
        planned[each.id] = each
    before = dict(planned), sorted(planned.saved(), key=str)
    planned.begin()
    del planned[pay(1).id]
    planned[pay(2).id] = pay(2).failed("a bug", wall=0.0)
    planned[pay(3).id] = pay(3)
    assert planned.size == sum(action.size for action in planned.values())
    planned.undo()
    assert (dict(planned), sorted(planned.saved(), key=str)) == before
    assert planned.size == sum(len(encode(timer)) - 2 for timer in planned.saved())


def test_the_interruptions_that_earlier_releases_saved_are_recognised() -> None:
    crash = "it has ended the agent's process, or never returned: muster logs has more"
    assert isinstance(pay(1).unknown("it was interrupted").interruption(), Interrupted)
    assert not isinstance(pay(1).unknown(crash).interruption(), Interrupted)
    assert pay(1).failed(crash, wall=0.0, backoff_s=0.0).next_wall > 0.0
