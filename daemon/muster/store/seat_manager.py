"""Keeps enough members voting, while this node leads: automatic Raft membership changes.

The electorate is the Raft configuration, and a seat is a place in it.

`SeatManager` is the shell of the pure machine `store.raft.seat_policy`. Once a second it shows the
machine what the leader knows, and executes the step that the machine decides: enlist (add) a
learner, promote it to voter, replace a voter that is gone. Requests of operators to change the
electorate take the same path. Two steps never overlap: each one is proposed only while the last
electorate is committed, and the guard, muster's layer around Raft, checks that again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from muster.base.disk_space import ENOUGH_BYTES
from muster.base.polling import until_poll
from muster.store.disk.page_files import disk_bytes
from muster.store.journal_lifecycle import ask_to_enlist
from muster.store.paging.exchange import disk_state_of
from muster.store.paging.policy import LARGE_BYTES
from muster_protocol.base import features
from muster_protocol.base.wire.raft import Configuration, EnlistRequest, SeatRequest, Voter
from muster_protocol.effects import Notify
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.store.raft import seat_policy
from muster_protocol.store.raft.electorate import with_learner, with_witness
from muster_protocol.store.raft.events import Role
from muster_protocol.store.raft.survivors import Departures, why_not_stop
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.store.ports import Ports
    from muster.store.voter import Voter as RunningVoter

RECONCILE_INTERVAL_S: Final = 1.0
"""Time between two steps. It does not matter if a seat stays empty for a second longer."""

LEARNING_INTERVAL_S: Final = 0.1
"""Replaces that time while a learner catches up, so that it votes as soon as it may."""

REPLY_TIMEOUT_S: Final = 1.0
"""A follower that runs answers within this time: some heartbeats, and a sync."""

POLL_INTERVAL_S: Final = 0.05
"""How often a request checks whether it can go on. A change is committed in a few milliseconds."""


class SeatManager:
    """Keeps enough members voting, while its voter leads."""

    def __init__(self, voter: RunningVoter, ports: Ports) -> None:
        self._voter = voter
        self._ports = ports
        self._clock = ports.world.clock
        self._step_lock = trio.Lock()
        self._in_flight = 0
        """Requests that have not ended."""
        self._too_small: set[NodeId] = set()
        """The members that got no seat for lack of space. Each is reported once."""
        self._term: int | None = None
        self._policy: seat_policy.SeatPolicy
        self._request_policy: seat_policy.SeatRequestPolicy
        self._departures: Departures

    async def run(self) -> None:
        """Change the seats step by step, one step at each poll, until cancelled."""
        is_learning = False
        while True:
            interval_s = LEARNING_INTERVAL_S if is_learning else RECONCILE_INTERVAL_S
            await until_poll(self._clock, interval_s)
            async with self._step_lock:
                is_learning = False
                if self._may_change():
                    electorate = self._electorate()
                    view = self._view()
                    step = self._policy.decide(electorate, view)
                    is_learning = step is None and self._policy.awaits_learner(electorate, view)
                    await self._perform(step)

    async def change(self, request: SeatRequest, *, deadline: float) -> None:
        """Execute an operator's request; returns when it is committed.

        Errors: UsageError; Refused("not-leader", "conflict"); OutcomeUnknown.
        """
        self._require_leader()
        if request.what == "stop":
            self._check_stop(NodeId(request.node), will_stop=bool(request.size))
            return
        if request.what == "transfer":
            if not self._voter.core.guard.peers.connected_replicas():
                raise Refused("conflict", "no other voter can lead")
            self._voter.transfer_leadership()
            return
        request_policy = self._request_policy
        self._in_flight += 1
        try:
            await self._execute(request, deadline)
        except BaseException:
            request_policy.withdrawn(request)
            raise
        finally:
            self._in_flight -= 1
        if request == SeatRequest("leave", self._voter.me):
            # This leader is about to stop, and the other requests still need its replies.
            while self._in_flight and self._clock.now() < deadline:
                await self._clock.sleep(POLL_INTERVAL_S)

    def _check_stop(self, node: NodeId, *, will_stop: bool) -> None:
        """Check that this node may be stopped now. `will_stop`: the node is about to stop, so from
        now on expect its absence. Errors: Refused("conflict") with the reason."""
        current = self._electorate()
        view = self._view()
        is_changing = current.index > self._voter.journal.commit_index
        affects_quorum = current.is_voter(node) and len(current.voters) > 1
        if will_stop and affects_quorum and not self._departures.is_settled(view.now):
            raise Refused("conflict", "the leader has just changed: try again in a few seconds")
        reason = why_not_stop(
            node,
            current,
            view,
            me=self._voter.me,
            connected=self._voter.core.guard.peers.connected(),
            leaving=self._departures.expected(view),
            is_changing=is_changing,
        )
        if reason:
            raise Refused("conflict", reason)
        if will_stop and current.is_voter(node):
            self._departures.expect(node, view.now)

    async def _execute(self, request: SeatRequest, deadline: float) -> None:
        while True:
            self._require_leader()
            async with self._step_lock:
                if self._may_change():
                    step = self._request_policy.next_step(request, self._electorate(), self._view())
                    if step is None:
                        return
                    if not await self._perform(step):
                        is_removal = request.what in ("remove", "leave")
                        raise Refused(
                            "conflict",
                            seat_policy.TOO_FEW if is_removal else seat_policy.TOO_FEW_NOW,
                        )
            if self._clock.now() >= deadline:
                raise OutcomeUnknown(
                    "no confirmation came in time; it is safe to repeat the command"
                )
            await self._clock.sleep(POLL_INTERVAL_S)

    def _require_leader(self) -> None:
        """Check that this voter leads. In a new term it begins with new machines, which know
        nothing from its earlier terms as leader. Errors: Refused("not-leader")."""
        core = self._voter.core
        if core.role is not Role.LEADER or not self._voter.is_running:
            raise Refused("not-leader", "this node does not lead")
        if self._term != core.term:
            self._term = core.term
            self._policy = seat_policy.SeatPolicy(
                me=self._voter.me,
                size=self._ports.settings().voters,
                replace_after_s=self._ports.settings().replace_voter_after_s,
                now=self._clock.now(),
            )
            self._request_policy = seat_policy.SeatRequestPolicy(
                me=self._voter.me, policy=self._policy
            )
            self._departures = Departures(began=self._clock.now())
        self._policy.replace_after_s = self._ports.settings().replace_voter_after_s

    def _leads_in(self, term: int) -> bool:
        core = self._voter.core
        return core.role is Role.LEADER and core.term == term

    def _may_change(self) -> bool:
        """True if this voter leads and no change of the electorate is in flight."""
        try:
            self._require_leader()
        except Refused:
            return False
        return not self._voter.core.guard.why_not_change(self._electorate())

    def _electorate(self) -> Configuration:
        return self._voter.configuration

    def _view(self) -> seat_policy.View:
        return seat_policy.View(
            members=self._ports.members(),
            answers=self._voter.core.guard.acknowledged(),
            last_index=self._voter.journal.last_index,
            now=self._clock.now(),
            names=self._ports.names(),
        )

    async def _perform(self, step: seat_policy.Step | None) -> bool:
        """Execute a step. False if too few voters answer, so that it was not tried."""
        if isinstance(step, seat_policy.ChangeElectorate):
            return await self._change(step.wanted)
        if isinstance(step, seat_policy.HandOver):
            self._voter.transfer_leadership(step.avoid)
        elif isinstance(step, seat_policy.Enlist):
            await self._enlist_member(step)
        return True

    async def _change(self, desired: Configuration) -> bool:
        """Propose an electorate as soon as a majority of it has answered, counted from now. False
        if that does not happen soon. A leader that loses its leadership meanwhile gets no replies,
        which says nothing about the others, so it returns True."""
        current = self._electorate()
        since = self._clock.now()
        term = self._voter.core.term

        def can_commit_now() -> bool:
            return seat_policy.can_commit(desired, self._voter.me, self._view(), since=since)

        with self._clock.move_on_after(REPLY_TIMEOUT_S):
            while self._leads_in(term) and not can_commit_now():
                await self._clock.sleep(POLL_INTERVAL_S)
        if not self._leads_in(term):
            return True
        if not can_commit_now():
            return False
        if self._may_change() and self._electorate() == current:
            self._propose(desired)
        return True

    async def _enlist_member(self, step: seat_policy.Enlist) -> None:
        node = step.node
        request = EnlistRequest(self._electorate(), step.as_witness)
        is_fit = step.as_witness or await self._has_space(node)
        generation = await ask_to_enlist(self._ports, node, request) if is_fit else ""
        if not self._may_change():
            return
        current = self._electorate()
        if not generation:
            self._policy.could_not_enlist(node, self._clock.now())
        elif current.seat(node) is None and not step.as_witness:
            await self._change(with_learner(current, Voter(node, generation)))
        elif not self._policy.why_no_witness(current):
            await self._change(with_witness(current, Voter(node, generation)))

    async def _has_space(self, node: NodeId) -> bool:
        """Whether the store fits this member's disk. If not, another one should get the seat."""
        size = self._voter.replica.registry.store_bytes
        if size < LARGE_BYTES or not features.PAGES.in_cluster(self._voter.version):
            return True
        needed = disk_bytes(size) + ENOUGH_BYTES
        state = await disk_state_of(self._ports, node)
        if state is not None and state.free_bytes < needed:
            if node not in self._too_small:
                name = self._ports.names().get(node, node[:8])
                reason = f"{name} needs {needed // 2**20} MiB of free space to become a voter"
                self._ports.notify(Notify("raft.electorate.refused", fields={"reason": reason}))
            self._too_small.add(node)
            return False
        self._too_small.discard(node)
        return True

    def _propose(self, desired: Configuration) -> None:
        refusal = self._voter.core.guard.why_not_change(desired)
        if refusal:
            self._ports.notify(Notify("raft.electorate.refused", fields={"reason": refusal}))
            return
        self._voter.reconfigure(desired)
