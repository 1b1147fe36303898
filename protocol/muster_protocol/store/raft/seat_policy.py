"""Decides which members should have a seat in the electorate (the Raft configuration).

`SeatPolicy` decides by itself, like Consul's autopilot, and `SeatRequestPolicy` answers the
requests of operators. Both name one step at a time, for the electorate that is committed. When that
step is committed, the leader asks them for the next one.

**`SeatPolicy`** decides once a second. Its aims, the most important first:

1. A member that left, or was removed, has no seat. If the leader itself has to go, it hands over
   first.
2. No more nodes vote than wanted.
3. A voter that has been unresponsive for long gives its seat to a learner that has the log. Without
   such a learner it keeps its seat: the smaller electorate would tolerate no more failures, and the
   unresponsive voter may return with data that no other node has. There is one exception: a member
   that is alive and reports that it has no journal, because an operator made it join again. It
   loses its seat and becomes a learner.
4. Enough nodes vote. Their number grows in steps to odd numbers, because two voters tolerate no
   more failures than one.
5. There are as many learners as voters are missing. The members that have been alive for longest
   come first. A new member learns at once, but votes only after `STABILIZATION_S`.
6. If the number of voters with data is even, and no other node can store data, a witness votes as
   well (`witness`). With it, two nodes tolerate the loss of one. It loses its seat when their
   number is odd again.

A step is taken only if a majority of the *new* electorate answers, so that the change can be
committed. Only answers from after the decision count (`can_commit`). Otherwise a node that has just
died would count, and the cluster could lose its quorum by the change. A leader on the side of a
minority can commit nothing anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from muster_protocol.base.wire.raft import Configuration, SeatRequest
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import BARRED_MAX, VOTER_NUMBERS, VOTERS_MAX
from muster_protocol.store.raft.electorate import promoted, with_barred, with_size, without
from muster_protocol.types import NodeId

RESPONSE_TIMEOUT_S: Final = 1.5
"""A follower counts as present for so long after its last answer: some heartbeats."""

CAUGHT_UP_ENTRIES: Final = 64
"""A learner that lacks no more entries than this counts as having the log. Under load no follower
has the very last entries."""

REPLACE_TIMEOUT_S: Final = 300.0
"""The default time after which an unresponsive voter is replaced. A host restarts faster, even with
its checks. An operator who is called at night needs longer."""

LEARNER_TIMEOUT_S: Final = 60.0
"""A learner that is unresponsive for so long loses its seat to another member."""

STABILIZATION_S: Final = 3.0
"""How long a member must have been alive before it votes. A learner counts for no majority, so it
copies the data meanwhile."""

ENLIST_RETRY_INTERVAL_S: Final = 5.0
"""How long to wait before a member that could not be enlisted is asked again."""

LEAVE_TIMEOUT_S: Final = 60.0
"""A member that announced its departure gets no seat for so long. By then the other members know
that it has left."""


class SeatCandidate(msgspec.Struct, frozen=True):
    """A member of the cluster that could have a seat, as gossip shows it. `since`: when it became
    alive."""

    is_alive: bool
    since: float
    has_left: bool = False
    is_witness: bool = False
    """It can be the witness, but no other kind of voter."""

    will_stop: bool = False
    """It has announced that it is about to stop."""

    has_journal: bool = True
    """It reports a journal, which a seat needs."""


class View(msgspec.Struct, frozen=True):
    """A leader's knowledge of the cluster. `answers`: for each follower the acknowledged index and
    the time of its last answer. `last_index`: the end of the leader's own log. `names`: for
    messages to users, with those of former members."""

    members: Mapping[NodeId, SeatCandidate]
    answers: Mapping[NodeId, tuple[int, float | None]]
    last_index: int
    now: float
    names: Mapping[NodeId, str] = msgspec.field(default_factory=dict)


class ChangeElectorate(msgspec.Struct, frozen=True):
    """Propose this electorate."""

    wanted: Configuration


class Enlist(msgspec.Struct, frozen=True):
    """Ask this member to make a journal. Then propose it as a learner, or as the witness."""

    node: NodeId
    as_witness: bool = False


class HandOver(msgspec.Struct, frozen=True):
    """Let another voter lead, but none of `avoid`. The new leader continues the work."""

    avoid: tuple[NodeId, ...] = ()


class Wait(msgspec.Struct, frozen=True):
    """Nothing to do yet: something else has to happen first."""


Step = ChangeElectorate | Enlist | HandOver | Wait


class SeatPolicy:
    """Decides the next change of the electorate, for one leader while it leads."""

    def __init__(self, *, me: NodeId, size: int, replace_after_s: float, now: float) -> None:
        """`size`: the wanted number of voters if the electorate does not say it yet. 0: as many as
        vote now, but at least three."""
        self._me = me
        self._size = size
        self.replace_after_s = replace_after_s
        """May be changed at any time."""
        self._led_since = now
        self._not_before: dict[NodeId, float] = {}
        self._leaving: dict[NodeId, float] = {}
        self._preferred: list[NodeId] = []

    # --- input ------------------------------------------------------------------------------

    def could_not_enlist(self, node: NodeId, now: float) -> None:
        """The member does not answer, or still has an old journal that it must delete first."""
        self._not_before[node] = now + ENLIST_RETRY_INTERVAL_S

    def leaves(self, node: NodeId, now: float) -> None:
        """The member has announced that it leaves."""
        self._leaving[node] = now

    def stays(self, node: NodeId) -> None:
        """The member could not leave, so it may keep its seat."""
        self._leaving.pop(node, None)

    def may_be_asked(self, node: NodeId, now: float) -> bool:
        """Whether enough time has passed to ask this member again to make a journal."""
        return now >= self._not_before.get(node, 0.0)

    def prefer(self, node: NodeId) -> None:
        """Give the next free seat to this member."""
        self._leaving.pop(node, None)
        if node not in self._preferred:
            self._preferred.append(node)

    # --- the decision -----------------------------------------------------------------------

    def decide(self, electorate: Configuration, view: View) -> Step | None:
        """The next step from this committed electorate. None if there is nothing to do."""
        self._forget(electorate, view)
        if not electorate.size:  # a new cluster
            size = self._size or size_for(len(electorate.voters))
            return ChangeElectorate(with_size(electorate, size))
        for find_step in (
            self._unwanted_voter,
            self._surplus_voter,
            self._dead_voter,
            self._unwanted_learner,
            self._promotion,
            self._enlistment,
            self._unbarring,
            self._witness,
        ):
            step = find_step(electorate, view)
            if step is not None:
                return step
        return None

    def may_remove(self, electorate: Configuration, node: NodeId, view: View) -> bool:
        """Whether a majority of the remaining voters answers, so that the removal can be
        committed."""
        remaining = without(electorate, node)
        responsive = sum(
            voter.node == self._me or self._answers(NodeId(voter.node), view)
            for voter in remaining.voters
        )
        return bool(remaining.data_voters) and responsive >= remaining.majority

    def has_free_seat(self, electorate: Configuration, view: View) -> bool:
        """Whether a seat is free, or held by a voter that is dead or must go."""
        return self._missing(electorate, view) > 0

    def awaits_learner(self, electorate: Configuration, view: View) -> bool:
        """Whether a learner answers but may not vote yet, which can change at any moment."""
        learners = (NodeId(seat.node) for seat in electorate.learners)
        ready = self._caught_up(electorate, view)
        return any(self._answers(node, view) and node not in ready for node in learners)

    def _forget(self, electorate: Configuration, view: View) -> None:
        self._not_before = {
            n: at for n, at in self._not_before.items() if not _is_retry_due(n, at, view)
        }
        self._leaving = {
            n: at for n, at in self._leaving.items() if not self._is_departure_over(n, at, view)
        }
        self._preferred = [
            node
            for node in self._preferred
            if node in view.members
            and not electorate.is_voter(node)
            and node not in electorate.barred
        ]

    def _is_departure_over(self, node: NodeId, left_at: float, view: View) -> bool:
        """Whether to forget that this member left: it was long ago, or the member has returned."""
        member = view.members.get(node)
        is_back = (
            member is not None and member.is_alive and member.since > left_at + STABILIZATION_S
        )
        return is_back or view.now >= left_at + LEAVE_TIMEOUT_S

    def _unwanted_voter(self, electorate: Configuration, view: View) -> Step | None:
        """Remove voters that must go. The leader itself goes last, so that its successor has little
        left to do."""
        unwanted = self.unwanted(electorate, view)
        for node in unwanted:
            if node != self._me and self.may_remove(electorate, node, view):
                return ChangeElectorate(without(electorate, node))
        if self._me in unwanted and self.has_successor(electorate, view):
            return HandOver(avoid=unwanted)
        return None

    def others(self, node: NodeId, view: View) -> list[NodeId]:
        """The other members that are alive, are not leaving, and can store data."""
        return [
            other
            for other, member in view.members.items()
            if other != node
            and member.is_alive
            and not member.is_witness
            and other not in self._leaving
        ]

    def unwanted(self, electorate: Configuration, view: View) -> tuple[NodeId, ...]:
        """Voters that have left, are about to leave, or were removed."""
        nodes = (NodeId(voter.node) for voter in electorate.voters)
        return tuple(node for node in nodes if self._must_go(electorate, node, view))

    def has_successor(self, electorate: Configuration, view: View) -> bool:
        """Whether another voter with data answers and is not about to go."""
        unwanted = self.unwanted(electorate, view)
        others = (NodeId(voter.node) for voter in electorate.data_voters)
        return any(self._answers(node, view) and node not in unwanted for node in others)

    def _surplus_voter(self, electorate: Configuration, view: View) -> Step | None:
        """Remove the voter that has been unresponsive for longest, and among equals the newest
        member."""
        if len(electorate.data_voters) <= electorate.size:
            return None
        others = [NodeId(voter.node) for voter in electorate.data_voters if voter.node != self._me]
        others.sort(key=lambda node: (self._answered(node, view), self._age(node, view), node))
        for node in others:
            if self.may_remove(electorate, node, view):
                return ChangeElectorate(without(electorate, node))
        return None

    def _dead_voter(self, electorate: Configuration, view: View) -> Step | None:
        has_successor = bool(self._caught_up(electorate, view))
        for node in self._dead(electorate, view):
            may_go = has_successor or self._lacks_journal(node, view)
            if may_go and self.may_remove(electorate, node, view):
                return ChangeElectorate(without(electorate, node))
        return None

    def _lacks_journal(self, node: NodeId, view: View) -> bool:
        member = view.members.get(node)
        return member is not None and member.is_alive and not member.has_journal

    def _unwanted_learner(self, electorate: Configuration, view: View) -> Step | None:
        wanted = self._missing(electorate, view)
        learners = self._by_preference(NodeId(seat.node) for seat in electorate.learners)
        for position, node in enumerate(learners):
            is_gone = self._unresponsive_s(node, view) >= LEARNER_TIMEOUT_S
            # From position `wanted` on, there are more learners than needed.
            if is_gone or position == wanted or self._must_go(electorate, node, view):
                self._not_before[node] = view.now + ENLIST_RETRY_INTERVAL_S
                return ChangeElectorate(without(electorate, node))
        return None

    def _promotion(self, electorate: Configuration, view: View) -> Step | None:
        unwanted = self.unwanted(electorate, view)
        staying = sum(voter.node not in unwanted for voter in electorate.data_voters)
        free_seats = electorate.size - staying
        ready = self._caught_up(electorate, view)
        # An even number of voters is no gain, unless it is a step to the next odd one.
        becomes_odd = staying % 2 == 0 or min(len(ready), free_seats) >= 2
        is_useful = becomes_odd or (free_seats >= 2 and self._has_witness(electorate, view))
        if not (ready and free_seats and is_useful):
            return None
        if len(electorate.voters) == VOTERS_MAX:
            # Only the witness can free a seat: voters that must go were removed by an earlier step.
            node = NodeId(electorate.witness)
            may_go = bool(node) and self.may_remove(electorate, node, view)
            return ChangeElectorate(without(electorate, node)) if may_go else None
        return ChangeElectorate(promoted(electorate, ready[0]))

    def _enlistment(self, electorate: Configuration, view: View) -> Step | None:
        if len(electorate.learners) >= self._missing(electorate, view):
            return None
        free = [node for node in view.members if self._may_learn(electorate, node, view)]
        free.sort(key=lambda node: (view.members[node].since, node))
        for node in self._by_preference(free):
            return Enlist(node)
        return None

    def _unbarring(self, electorate: Configuration, view: View) -> Step | None:
        """Remove the bar of a node that has left: it will not return. A node that is merely unknown
        stays barred, because a leader that has just started does not know all members yet."""
        members = view.members
        still_barred = [
            n for n in electorate.barred if n not in members or not members[NodeId(n)].has_left
        ]
        if len(still_barred) == len(electorate.barred):
            return None
        return ChangeElectorate(with_barred(electorate, still_barred))

    def _witness(self, electorate: Configuration, view: View) -> Step | None:
        if not electorate.witness:  # enlist one, if it helps
            free = [node for node in view.members if self._may_witness(electorate, node, view)]
            free.sort(key=lambda node: (view.members[node].since, node))
            return Enlist(free[0], as_witness=True) if free else None
        node = NodeId(electorate.witness)
        is_gone = self._unresponsive_s(node, view) >= self.replace_after_s
        others = (other for other in view.members if other != node)
        without_witness = without(electorate, node)
        is_replaced = is_gone and any(
            self._may_witness(without_witness, other, view) for other in others
        )
        is_surplus = bool(self.why_no_witness(without_witness))
        if (is_surplus or is_replaced) and self.may_remove(electorate, node, view):
            return ChangeElectorate(without_witness)
        return None

    def why_no_witness(self, electorate: Configuration) -> str:
        """Why this electorate needs no further witness, in a few words; "" if it needs one."""
        data = len(electorate.data_voters)
        if electorate.witness:
            return "the cluster already has a witness"
        if data % 2:
            return (
                f"the cluster has {data} voters with data, and a witness helps only an even number"
            )
        if data >= electorate.size:
            return f"the cluster already has as many voters as wanted ({electorate.size})"
        return ""

    # --- conditions -------------------------------------------------------------------------

    def _has_witness(self, electorate: Configuration, view: View) -> bool:
        """Whether some member can be the witness, and so make an even number of voters odd."""
        return any(
            member.is_witness
            and (node == electorate.witness or self._is_free(electorate, node, view))
            for node, member in view.members.items()
        )

    def _may_witness(self, electorate: Configuration, node: NodeId, view: View) -> bool:
        """Whether this member can become the witness. It cannot while there are learners: once they
        vote, no witness is needed."""
        is_free = not electorate.learners and not self.why_no_witness(electorate)
        is_one = view.members[node].is_witness and self._is_free(electorate, node, view)
        return is_free and is_one

    def _must_go(self, electorate: Configuration, node: NodeId, view: View) -> bool:
        member = view.members.get(node)
        has_left = member is not None and member.has_left
        return has_left or node in electorate.barred or node in self._leaving

    def _may_learn(self, electorate: Configuration, node: NodeId, view: View) -> bool:
        return not view.members[node].is_witness and self._is_free(electorate, node, view)

    def _is_free(self, electorate: Configuration, node: NodeId, view: View) -> bool:
        """Whether this member is alive, has no seat, and may get one."""
        member = view.members[node]
        is_too_new = member.is_witness and _is_new(node, view)  # it would vote at once
        is_free = electorate.seat(node) is None and node not in self._not_before
        is_fit = member.is_alive and not is_too_new
        return is_fit and is_free and not self._must_go(electorate, node, view)

    def _by_preference(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        """The preferred members first."""
        return sorted(nodes, key=lambda node: node not in self._preferred)

    def _missing(self, electorate: Configuration, view: View) -> int:
        """How many learners are needed: one for each free seat, and for each voter that must go or
        is dead."""
        going = {*self.unwanted(electorate, view), *self._dead(electorate, view)}
        going -= {electorate.witness}
        return max(0, electorate.size - len(electorate.data_voters) + len(going))

    def _dead(self, electorate: Configuration, view: View) -> list[NodeId]:
        others = (NodeId(voter.node) for voter in electorate.data_voters if voter.node != self._me)
        return [node for node in others if self._unresponsive_s(node, view) >= self.replace_after_s]

    def _caught_up(self, electorate: Configuration, view: View) -> list[NodeId]:
        """Learners that have the log, answer, and are not new."""
        learners = (NodeId(seat.node) for seat in electorate.learners)
        return [
            node
            for node in self._by_preference(learners)
            if self._answers(node, view)
            and not _is_new(node, view)
            and view.answers[node][0] >= max(electorate.index, view.last_index - CAUGHT_UP_ENTRIES)
        ]

    def _answers(self, node: NodeId, view: View) -> bool:
        return view.now - self._answered(node, view) <= RESPONSE_TIMEOUT_S

    def _answered(self, node: NodeId, view: View) -> float:
        _, at = view.answers.get(node, (0, None))
        return at if at is not None else float("-inf")

    def _unresponsive_s(self, node: NodeId, view: View) -> float:
        """Seconds since this node's last answer, but at most as long as this leader has led."""
        _, at = view.answers.get(node, (0, None))
        return view.now - max(self._led_since, at if at is not None else self._led_since)

    def _age(self, node: NodeId, view: View) -> float:
        """For sorting: the newest member comes first."""
        member = view.members.get(node)
        return -member.since if member is not None else float("-inf")


def _is_new(node: NodeId, view: View) -> bool:
    member = view.members.get(node)
    return member is not None and view.now < member.since + STABILIZATION_S


def _is_retry_due(node: NodeId, at: float, view: View) -> bool:
    """A new member may have refused because it was still starting. It is asked again as soon as it
    is no longer new."""
    member = view.members.get(node)
    refused_at = at - ENLIST_RETRY_INTERVAL_S
    was_new = member is not None and refused_at < member.since + STABILIZATION_S
    return view.now >= at or (was_new and not _is_new(node, view))


def size_for(voters: int) -> int:
    """The wanted number of voters if it was never set, and `voters` vote now."""
    return next((size for size in VOTER_NUMBERS[1:] if size >= voters), VOTER_NUMBERS[-1])


def removed(electorate: Configuration, node: NodeId) -> Configuration:
    """`node` loses its seat and is barred from getting another."""
    return with_barred(without(electorate, node), {*electorate.barred, node})


def admitted(electorate: Configuration, node: NodeId) -> Configuration:
    """`node` may have a seat again."""
    return with_barred(electorate, {*electorate.barred} - {node})


def can_commit(wanted: Configuration, me: NodeId, view: View, *, since: float) -> bool:
    """Whether a majority of this electorate, counting the leader `me`, has answered after
    `since`."""
    responsive = 0
    for voter in wanted.voters:
        _, at = view.answers.get(NodeId(voter.node), (0, None))
        if voter.node == me or (at is not None and at > since):
            responsive += 1
    return responsive >= wanted.majority


# --- requests of operators ------------------------------------------------------------------

TOO_FEW: Final = "too few voters would answer without it; nothing changed"
"""The refusal to remove a node."""

TOO_FEW_NOW: Final = "too few voters answer; nothing changed"
"""The refusal of any other change."""


class SeatRequestPolicy:
    """Answers requests for seats, for one leader while it leads: to change the number of voters, to
    add or remove a node, or to let one leave.

    `next_step` is called repeatedly, each time with the electorate that is committed by then,
    until it returns None. Requests are idempotent, so a client may retry one at the next
    leader if this one fails."""

    def __init__(self, *, me: NodeId, policy: SeatPolicy) -> None:
        self._me = me
        self._policy = policy
        self._methods: Mapping[str, Callable[[SeatRequest, Configuration, View], Step | None]] = {
            "size": self._size,
            "add": self._add,
            "remove": self._remove,
            "leave": self._leave,
        }

    def next_step(self, request: SeatRequest, electorate: Configuration, view: View) -> Step | None:
        """The next step for this request, None if it is done. Not for `transfer` requests.

        Errors: UsageError; Refused("conflict") if the cluster's present state does not allow it.
        """
        return self._methods[request.what](request, electorate, view)

    def _size(self, request: SeatRequest, electorate: Configuration, _view: View) -> Step | None:
        if request.size not in VOTER_NUMBERS:
            raise UsageError(f"the number of voters must be 1, 3, 5 or 7, not {request.size}")
        if electorate.size == request.size:
            return None
        return ChangeElectorate(with_size(electorate, request.size))

    def _add(self, request: SeatRequest, electorate: Configuration, view: View) -> Step | None:
        node = NodeId(request.node)
        if node in electorate.barred:
            return ChangeElectorate(admitted(electorate, node))
        if electorate.seat(node) is not None:
            return None
        member = view.members.get(node)
        if member is None or not member.is_alive:
            raise Refused("conflict", "only a member that is alive can become a voter")
        if member.is_witness:
            return self._add_witness(electorate, node, view)
        if not electorate.size:
            return Wait()  # the cluster is new: the leader is about to set the number of voters
        if not self._policy.has_free_seat(electorate, view):
            raise Refused(
                "conflict",
                f"the node may vote again, but the cluster already has {electorate.size} "
                "voters: raise the number with `muster raft voters`, or remove one",
            )
        self._policy.prefer(node)
        return Enlist(node) if self._policy.may_be_asked(node, view.now) else Wait()

    def _add_witness(self, electorate: Configuration, node: NodeId, view: View) -> Step:
        if reason := self._policy.why_no_witness(electorate):
            raise Refused(
                "conflict", f"this node can only be a witness, and the cluster needs none: {reason}"
            )
        if self._policy.may_be_asked(node, view.now):
            return Enlist(node, as_witness=True)
        return Wait()

    def _remove(self, request: SeatRequest, electorate: Configuration, view: View) -> Step | None:
        node = NodeId(request.node)
        if node in electorate.barred and electorate.seat(node) is None:
            return None
        if node not in view.members and node != self._me and electorate.seat(node) is None:
            raise Refused("conflict", "this cluster has no member or voter with this name")
        if node not in electorate.barred and len(electorate.barred) == BARRED_MAX:
            raise Refused(
                "conflict",
                f"{BARRED_MAX} nodes are already barred from voting: allow one again with "
                "`muster raft add`",
            )
        if _is_last(electorate, node):
            raise Refused("conflict", "this is the last voter: add another voter first")
        return self._without(electorate, node, view, removed(electorate, node))

    def _leave(self, request: SeatRequest, electorate: Configuration, view: View) -> Step | None:
        """The only voter with data stays until another member has a seat and the data. If no other
        member can store data, it may leave at once."""
        node = NodeId(request.node)
        if electorate.seat(node) is None:
            return None
        is_last = _is_last(electorate, node)
        if is_last and not self._policy.others(node, view):
            return None  # no other member could take over the data
        if not is_last:
            self._check_removal(electorate, node, view)
        self._policy.leaves(node, view.now)
        return (
            Wait() if is_last else self._without(electorate, node, view, without(electorate, node))
        )

    def withdrawn(self, request: SeatRequest) -> None:
        """The request was cancelled. It must have no effect later."""
        if request.what == "leave":
            self._policy.stays(NodeId(request.node))

    def _check_removal(self, electorate: Configuration, node: NodeId, view: View) -> None:
        """Errors: Refused("conflict")."""
        if electorate.is_voter(node) and not self._policy.may_remove(electorate, node, view):
            raise Refused("conflict", TOO_FEW)

    def _without(
        self, electorate: Configuration, node: NodeId, view: View, wanted: Configuration
    ) -> Step:
        """The step that removes one of several voters, or a learner."""
        self._check_removal(electorate, node, view)
        if node != self._me:
            return ChangeElectorate(wanted)
        avoid = (node, *self._policy.unwanted(electorate, view))
        return HandOver(avoid) if self._policy.has_successor(electorate, view) else Wait()


def _is_last(electorate: Configuration, node: NodeId) -> bool:
    """Whether this node is the only voter with data."""
    return [voter.node for voter in electorate.data_voters] == [node]
