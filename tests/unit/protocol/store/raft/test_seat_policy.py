"""From any beginning, the leader reaches the right number of voters, and then changes nothing."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from muster_protocol.base.wire.raft import Configuration, SeatRequest, Voter
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import VOTER_NUMBERS, VOTERS_MAX
from muster_protocol.store.raft.electorate import (
    at_index,
    promoted,
    why_not_next,
    with_learner,
    with_witness,
    without,
)
from muster_protocol.store.raft.seat_policy import (
    LEARNER_TIMEOUT_S,
    STABILIZATION_S,
    ChangeElectorate,
    Enlist,
    HandOver,
    SeatCandidate,
    SeatPolicy,
    SeatRequestPolicy,
    View,
    Wait,
    can_commit,
)
from muster_protocol.types import NodeId

ME = NodeId("1" * 32)
REPLACE_S = 100.0


def node(number: int) -> NodeId:
    return NodeId(f"{number:x}" * 32)


def seat(number: int) -> Voter:
    return Voter(node(number), "a" * 16)


def electorate(*voters: int, learners: tuple[int, ...] = (), size: int = 3) -> Configuration:
    return Configuration(
        tuple(seat(v) for v in voters), 5, tuple(seat(each) for each in learners), size
    )


def view(*alive: int, left: tuple[int, ...] = (), now: float = 1000.0) -> View:
    """Those that are alive have caught up; the others are unresponsive since this node leads, at
    0."""
    members = {node(n): SeatCandidate(n in alive, 0.0, n in left) for n in (*alive, *left)}
    answers: dict[NodeId, tuple[int, float | None]] = {node(n): (100, now - 0.1) for n in alive}
    return View(members, answers, 100, now)


def policy(size: int = 0) -> SeatPolicy:
    return SeatPolicy(me=ME, size=size, replace_after_s=REPLACE_S, now=0.0)


@pytest.mark.parametrize(("configured", "founders", "size"), [(0, 1, 3), (0, 5, 5), (1, 3, 1)])
def test_the_first_leader_sets_the_number_of_voters(
    configured: int, founders: int, size: int
) -> None:
    held = electorate(*range(1, founders + 1), size=0)
    step = policy(configured).decide(held, view(*range(1, founders + 1)))
    assert isinstance(step, ChangeElectorate)
    assert step.wanted.size == size
    assert step.wanted.voters == held.voters


def test_the_member_that_was_alive_for_longest_learns_first() -> None:
    shown = view(1, 2, 3)
    members = {**shown.members, node(2): SeatCandidate(True, since=50.0)}
    step = policy().decide(electorate(1), msgspec.structs.replace(shown, members=members))
    assert step == Enlist(node(3))


def test_one_voter_takes_no_second_without_a_third() -> None:
    one = electorate(1, learners=(2,))
    assert policy().decide(one, view(1, 2)) is None
    two = electorate(1, learners=(2, 3))
    assert policy().decide(two, view(1, 2, 3)) == ChangeElectorate(promoted(two, node(2)))


def test_a_learner_that_lacks_much_of_the_log_does_not_vote() -> None:
    held = electorate(1, 2, learners=(3,))
    shown = view(1, 2, 3)
    behind = {**shown.answers, node(3): (10, shown.now)}
    assert policy().decide(held, msgspec.structs.replace(shown, answers=behind)) is None
    assert policy().decide(held, shown) == ChangeElectorate(promoted(held, node(3)))


def test_an_unresponsive_voter_loses_its_seat_only_to_a_learner_that_has_the_log() -> None:
    held = electorate(1, 2, 3)
    assert policy().decide(held, view(1, 2)) is None
    assert policy().decide(held, view(1, 2, 4)) == Enlist(node(4))
    learning = electorate(1, 2, 3, learners=(4,))
    step = policy().decide(learning, view(1, 2, 4))
    assert isinstance(step, ChangeElectorate)
    assert [v.node for v in step.wanted.voters] == [node(1), node(2)]
    assert policy().decide(learning, view(1, 2, 4, now=REPLACE_S - 1)) is not None
    assert policy().decide(electorate(1, 2, 3), view(1, 2, 4, now=REPLACE_S - 1)) is None


def test_an_unresponsive_voter_that_is_there_without_a_journal_learns_anew() -> None:
    """Nobody else was there to take its seat, and it could not learn as long as it had one."""
    held = electorate(1, 2, 3)
    seen = view(1, 2)
    empty = SeatCandidate(is_alive=True, since=0.0, has_journal=False)
    seen = msgspec.structs.replace(seen, members={**seen.members, node(3): empty})
    smaller = without(held, node(3))
    assert policy().decide(held, seen) == ChangeElectorate(smaller)
    assert policy().decide(smaller, seen) == Enlist(node(3))
    gone = msgspec.structs.replace(empty, is_alive=False)
    seen = msgspec.structs.replace(seen, members={**seen.members, node(3): gone})
    assert policy().decide(held, seen) is None


def test_no_voter_is_removed_if_too_few_would_remain() -> None:
    held = electorate(1, 2, 3, 4, 5, learners=(6,), size=5)
    assert policy().decide(held, view(1, 2, 6)) is None


def test_a_voter_that_left_is_removed_and_a_leader_hands_over_first() -> None:
    held = electorate(1, 2, 3)
    step = policy().decide(held, view(1, 2, left=(3,)))
    assert isinstance(step, ChangeElectorate)
    assert not step.wanted.is_voter(node(3))
    barred = Configuration(held.voters, 5, (), 3, (ME,))
    assert policy().decide(barred, view(1, 2, 3)) == HandOver(avoid=(ME,))


def test_a_learner_that_is_gone_or_not_needed_any_more_goes() -> None:
    unneeded = electorate(1, 2, 3, learners=(4,))
    step = policy().decide(unneeded, view(1, 2, 3, 4))
    assert isinstance(step, ChangeElectorate)
    assert step.wanted.learners == ()
    gone = electorate(1, learners=(2,))
    assert policy().decide(gone, view(1, now=LEARNER_TIMEOUT_S - 1)) is None
    assert policy().decide(gone, view(1, now=LEARNER_TIMEOUT_S + 1)) is not None


def test_a_member_that_could_not_be_enlisted_is_asked_again_later() -> None:
    mine = policy()
    mine.could_not_enlist(node(2), 1000.0)
    assert mine.decide(electorate(1), view(1, 2)) is None
    assert mine.decide(electorate(1), view(1, 2, now=1010.0)) == Enlist(node(2))


def with_new(shown: View, number: int) -> View:
    """This member has been alive since 1000."""
    member = msgspec.structs.replace(shown.members[node(number)], since=1000.0)
    return msgspec.structs.replace(shown, members={**shown.members, node(number): member})


def test_a_new_member_learns_at_once_and_votes_when_it_is_stable() -> None:
    new = with_new(view(1, 2, 3), 3)
    assert policy().decide(electorate(1, 2), new) == Enlist(node(3))
    held = electorate(1, 2, learners=(3,))
    assert policy().decide(held, new) is None
    assert policy().awaits_learner(held, new)
    stable = with_new(view(1, 2, 3, now=1000.0 + STABILIZATION_S), 3)
    assert policy().decide(held, stable) == ChangeElectorate(promoted(held, node(3)))


def test_a_new_learner_neither_displaces_a_voter_nor_counts_as_the_third() -> None:
    assert policy().decide(electorate(1, 2, 3, learners=(4,)), with_new(view(1, 2, 4), 4)) is None
    assert policy().decide(electorate(1, learners=(2, 3)), with_new(view(1, 2, 3), 3)) is None


def test_a_new_witness_gets_no_seat_because_it_would_vote_at_once() -> None:
    shown = with_new(with_witnesses(view(1, 2, 9), 9), 9)
    assert policy().decide(electorate(1, 2), shown) is None


def test_no_learner_is_awaited_that_is_ready_or_unresponsive() -> None:
    held = electorate(1, learners=(2,))
    assert not policy().awaits_learner(held, view(1, 2))
    assert not policy().awaits_learner(held, view(1))


def test_a_member_that_refused_while_it_was_new_is_asked_again_when_it_is_stable() -> None:
    mine = policy()
    mine.could_not_enlist(node(2), 1000.1)
    assert mine.decide(electorate(1), with_new(view(1, 2, now=1001.0), 2)) is None
    stable = with_new(view(1, 2, now=1000.0 + STABILIZATION_S), 2)
    assert mine.decide(electorate(1), stable) == Enlist(node(2))
    mine.could_not_enlist(node(2), stable.now + 0.1)
    assert mine.decide(electorate(1), with_new(view(1, 2, now=stable.now + 4), 2)) is None


def apply(step: object, held: Configuration) -> Configuration:
    if isinstance(step, Enlist):
        make = with_witness if step.as_witness else with_learner
        wanted = make(held, Voter(step.node, "b" * 16))
    else:
        assert isinstance(step, ChangeElectorate), step
        wanted = step.wanted
    assert why_not_next(held, wanted) == ""
    return at_index(wanted, held.index + 1)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    voters=st.integers(1, 7),
    alive=st.sets(st.integers(2, 9)),
    left=st.sets(st.integers(2, 9)),
    size=st.sampled_from(VOTER_NUMBERS),
    witnesses=st.sets(st.sampled_from((10, 11))),
    had_witness=st.booleans(),
)
def test_it_comes_to_rest_and_never_takes_the_quorum_away(
    voters: int, alive: set[int], left: set[int], size: int, witnesses: set[int], had_witness: bool
) -> None:
    """Whoever is alive answers and is level at once. Each step can be committed by those alive.
    10 and 11 can be nothing but witnesses."""
    replicas = {1, *alive} - left
    alive = replicas | witnesses
    held = electorate(*range(1, voters + 1), size=size)
    if had_witness and voters < VOTERS_MAX:
        held = with_witness(held, seat(10))
    if len([v for v in held.voters if int(v.node[0], 16) in alive]) < held.majority:
        return  # there is no leader then
    mine = policy()
    now = 1000.0
    for _ in range(100):
        now += 10.0
        shown = view(*sorted(alive), left=tuple(sorted(left)), now=now)
        step = mine.decide(held, with_witnesses(shown, 10, 11))
        if step is None:
            break
        held = apply(step, held)
        there = [v for v in held.voters if int(v.node[0], 16) in alive]
        assert len(there) >= held.majority
    else:
        raise AssertionError("it never comes to rest")
    live = [v for v in held.data_voters if int(v.node[0], 16) in alive]
    assert len(held.voters) <= size
    if len(replicas) >= size:
        assert len(live) == size
    if held.witness:
        assert len(held.data_voters) % 2 == 0
    if witnesses and len(live) == len(held.data_voters):
        assert len(live) == min(len(replicas), size)
        assert (not held.witness) == bool(len(live) % 2 or len(live) == size)
    assert all(int(v.node[0], 16) not in left for v in held.voters)


# --- the witness ----------------------------------------------------------------------------------


def with_witnesses(shown: View, *numbers: int) -> View:
    """These members can be nothing but a witness."""
    members = {
        each: msgspec.structs.replace(member, is_witness=each in map(node, numbers))
        for each, member in shown.members.items()
    }
    return msgspec.structs.replace(shown, members=members)


def site(*voters: int, size: int = 3, learners: tuple[int, ...] = ()) -> Configuration:
    """With the witness 9."""
    return with_witness(electorate(*voters, size=size, learners=learners), seat(9))


def test_two_voters_get_a_witness_and_not_a_learner_of_it() -> None:
    shown = with_witnesses(view(1, 2, 9), 9)
    assert policy().decide(electorate(1, 2), shown) == Enlist(node(9), as_witness=True)
    assert policy().decide(site(1, 2), shown) is None
    assert policy().decide(electorate(1, 2), view(1, 2, 9)) == Enlist(node(9))


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)])
def test_an_odd_number_of_voters_gets_no_witness(voters: tuple[int, ...]) -> None:
    shown = with_witnesses(view(*voters, 9), 9)
    assert policy().decide(electorate(*voters), shown) is None
    assert policy().decide(site(*voters), shown) == ChangeElectorate(electorate(*voters))


def test_a_witness_does_not_keep_a_third_node_from_its_seat() -> None:
    shown = with_witnesses(view(1, 2, 3, 9), 9)
    assert policy().decide(site(1, 2), shown) == Enlist(node(3))
    learning = site(1, 2, learners=(3,))
    assert policy().decide(learning, shown) == ChangeElectorate(promoted(learning, node(3)))
    assert policy().decide(electorate(1, 2, learners=(3,)), shown) != Enlist(node(9), True)


def test_where_a_witness_makes_four_odd_the_fourth_votes() -> None:
    held = electorate(1, 2, 3, learners=(4,), size=5)
    assert policy().decide(held, view(1, 2, 3, 4)) is None
    shown = with_witnesses(view(1, 2, 3, 4, 9), 9)
    assert policy().decide(held, shown) == ChangeElectorate(promoted(held, node(4)))
    four = electorate(1, 2, 3, 4, size=5)
    assert policy().decide(four, shown) == Enlist(node(9), as_witness=True)


def test_a_witness_frees_its_seat_for_the_seventh_node() -> None:
    held = site(1, 2, 3, 4, 5, 6, size=7, learners=(7,))
    shown = with_witnesses(view(1, 2, 3, 4, 5, 6, 7, 9), 9)
    assert policy().decide(held, shown) == ChangeElectorate(without(held, node(9)))
    full = electorate(1, 2, 3, 4, 5, 6, 8, size=7, learners=(7,))
    shown = view(1, 2, 7, left=(8,))
    assert policy().decide(full, shown) is None, "too few answer for 8 to go"


def test_a_witness_that_is_gone_gives_way_to_another_one_only() -> None:
    held = site(1, 2)
    assert policy().decide(held, view(1, 2)) is None
    shown = with_witnesses(view(1, 2, 8), 8)
    assert policy().decide(held, shown) == ChangeElectorate(electorate(1, 2))


def test_a_leader_does_not_hand_over_to_a_witness() -> None:
    leaving = policy()
    shown = with_witnesses(view(1, 9), 9)
    leaving.leaves(ME, shown.now)
    assert not leaving.has_successor(site(1, 2), shown)
    assert not leaving.others(ME, shown)


def test_a_seat_for_a_witness_is_refused_with_the_reason() -> None:
    shown = with_witnesses(view(1, 2, 3, 8, 9), 8, 9)
    for held, why in (
        (electorate(1, 2, 3), "the cluster has 3 voters with data"),
        (site(1, 2), "the cluster already has a witness"),
        (electorate(1, 2, size=1), "the cluster already has as many voters as wanted"),
    ):
        with pytest.raises(Refused, match=why):
            seats().next_step(SeatRequest("add", node(8)), held, shown)
    step = seats().next_step(SeatRequest("add", node(8)), electorate(1, 2), shown)
    assert step == Enlist(node(8), as_witness=True)


def test_the_last_voter_that_has_the_data_stays_though_a_witness_votes() -> None:
    with pytest.raises(Refused, match="this is the last voter"):
        seats().next_step(SeatRequest("remove", ME), site(1), view(1, 9))


# --- requests -------------------------------------------------------------------------------------


def seats() -> SeatRequestPolicy:
    return SeatRequestPolicy(me=ME, policy=policy())


def test_a_request_is_done_when_the_electorate_says_so() -> None:
    held = electorate(1, 2, 3)
    assert seats().next_step(SeatRequest("size", size=3), held, view(1, 2, 3)) is None
    assert seats().next_step(SeatRequest("add", node(2)), held, view(1, 2, 3)) is None
    assert seats().next_step(SeatRequest("leave", node(9)), held, view(1, 2, 3)) is None


def test_a_seat_that_is_asked_for_before_anybody_said_how_many_there_are_comes_later() -> None:
    """Right after a founding: it was refused, "all 0 are taken"."""
    held = msgspec.structs.replace(electorate(1, 2, 3), size=0)
    assert seats().next_step(SeatRequest("add", node(4)), held, view(1, 2, 3, 4)) == Wait()


def test_what_cannot_be_done_is_refused_with_the_reason() -> None:
    held = electorate(1, 2, 3)
    shown = view(1, 2, 3, 4)
    with pytest.raises(UsageError, match="1, 3, 5 or 7"):
        seats().next_step(SeatRequest("size", size=2), held, shown)
    with pytest.raises(Refused, match="already has 3 voters"):
        seats().next_step(SeatRequest("add", node(4)), held, shown)
    with pytest.raises(Refused, match="a member that is alive"):
        seats().next_step(SeatRequest("add", node(9)), electorate(1), shown)
    with pytest.raises(Refused, match="this is the last voter"):
        seats().next_step(SeatRequest("remove", ME), electorate(1), shown)
    with pytest.raises(Refused, match="too few voters would answer"):
        seats().next_step(SeatRequest("leave", node(2)), held, view(1, 2))
    with pytest.raises(Refused, match="no member"):
        seats().next_step(SeatRequest("remove", node(9)), held, shown)


def test_a_member_that_was_removed_gets_no_seat_before_it_is_added() -> None:
    held = electorate(1, 2, 3)
    shown = view(1, 2, 3)
    step = seats().next_step(SeatRequest("remove", node(3)), held, shown)
    assert isinstance(step, ChangeElectorate)
    assert step.wanted.barred == (node(3),)
    assert policy().decide(step.wanted, shown) is None
    again = seats().next_step(SeatRequest("add", node(3)), step.wanted, shown)
    assert isinstance(again, ChangeElectorate)
    assert again.wanted.barred == ()
    assert seats().next_step(SeatRequest("add", node(3)), again.wanted, shown) == Enlist(node(3))


def test_a_leader_that_leaves_hands_over_and_the_last_member_just_goes() -> None:
    leave = SeatRequest("leave", ME)
    step = seats().next_step(leave, electorate(1, 2, 3), view(1, 2, 3))
    assert isinstance(step, HandOver)
    assert ME in step.avoid
    assert seats().next_step(leave, electorate(1), view(1)) is None


def test_the_only_voter_that_leaves_waits_for_a_member_to_learn_and_to_vote() -> None:
    mine = policy()
    asked = SeatRequestPolicy(me=ME, policy=mine)
    leave = SeatRequest("leave", ME)
    alone = electorate(1, size=1)
    assert asked.next_step(leave, alone, view(1, 2)) == Wait()
    assert mine.decide(alone, view(1, 2)) == Enlist(node(2))
    learning = electorate(1, learners=(2,), size=1)
    assert mine.decide(learning, view(1, 2)) == ChangeElectorate(promoted(learning, node(2)))
    both = electorate(1, 2, size=1)
    assert mine.decide(both, view(1, 2)) == HandOver(avoid=(ME,))


def test_a_leave_that_was_refused_is_not_carried_out_later() -> None:
    mine = policy()
    asked = SeatRequestPolicy(me=ME, policy=mine)
    held = electorate(1, 2, 3)
    with pytest.raises(Refused):
        asked.next_step(SeatRequest("leave", node(2)), held, view(1, 2))
    assert mine.decide(held, view(1, 2, 3)) is None
    leave = SeatRequest("leave", node(2))
    assert asked.next_step(leave, held, view(1, 2, 3)) is not None
    asked.withdrawn(leave)
    assert mine.decide(held, view(1, 2, 3)) is None


def test_a_leader_does_not_hand_over_to_a_voter_that_leaves_too() -> None:
    mine = policy()
    asked = SeatRequestPolicy(me=ME, policy=mine)
    held = electorate(1, 2, 3)
    shown = view(1, 2, 3)
    for number in (2, 3):
        asked.next_step(SeatRequest("leave", node(number)), held, shown)
    assert asked.next_step(SeatRequest("leave", ME), held, shown) == Wait()


def test_only_answers_from_after_the_decision_count_for_it() -> None:
    held = electorate(1, 2, 3)
    shown = view(1, 2, 3)
    assert can_commit(held, ME, shown, since=shown.now - 1.0)
    assert not can_commit(held, ME, shown, since=shown.now)
    assert can_commit(electorate(1), ME, shown, since=shown.now)


def test_a_bar_stays_until_its_node_has_left() -> None:
    held = Configuration((seat(1), seat(2), seat(3)), 5, (), 3, (node(4),))
    assert policy().decide(held, view(1, 2, 3)) is None
    step = policy().decide(held, view(1, 2, 3, left=(4,)))
    assert isinstance(step, ChangeElectorate)
    assert step.wanted.barred == ()


def test_a_member_that_left_and_returned_may_have_a_seat() -> None:
    mine = policy()
    mine.leaves(node(2), 900.0)
    held = electorate(1, 2, 3)
    assert mine.decide(held, view(1, 2, 3, now=901.0)) is not None
    back = view(1, 2, 3, now=930.0)
    members = {**back.members, node(2): SeatCandidate(True, since=925.0)}
    assert mine.decide(held, msgspec.structs.replace(back, members=members)) is None
