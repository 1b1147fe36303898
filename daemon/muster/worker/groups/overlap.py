"""Starts a new version of a group beside the old one, and switches the traffic to it.
`programs.overlap` has the rules.

Releases follow each other, and only the newest order counts:

1. Wait until the old members of earlier releases have ended, if they hold the next lane, or if a
   migration may remove what they still need.
2. Run the changed migrations, one after the other.
3. Start the candidates, and wait until all have been healthy for `PROVEN_S`.
4. Switch. The group now follows the new order, and so replaces its side members.
5. Stop the old members after `LINGER_S`.

A candidate that ends, or that its check ends, never restarts and never fails the group. It stays in
the report until the next order, which discards all candidates, but waits for a running migration.

If the old version does not serve, an overlap would protect nobody. The group then stops first.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from muster.base.world import Clock
from muster.worker.groups.member import Member, Shared, waiting_state
from muster.worker.instances import CannotStart, ExitStatus
from muster_protocol.programs.exchange import Described, HealthChecked, MemberPhase, RunInstance
from muster_protocol.programs.member_jobs import started_names
from muster_protocol.programs.members import differing
from muster_protocol.programs.overlap import Role, migrations_of, overlaps
from muster_protocol.programs.reasons import Plain

PROVEN_S: Final = 3.0
"""A server often answers its first check before all of its processes have loaded."""

LINGER_S: Final = 3.0
"""The old version accepts the connections that were in its backlog at the switch."""


class RunningGroup(Protocol):
    @property
    def order(self) -> RunInstance:
        """The order that its current members follow."""

    @property
    def current(self) -> Mapping[str, Member]:
        """The members that have had their turn."""

    def start(self, run: RunInstance, name: str, role: Role) -> Member:
        """Start a member. The events of a candidate come to `on_check` and `on_end`."""

    async def stop(self, member: Member) -> None:
        """Return once it has ended."""

    def follow(self, run: RunInstance, candidates: Sequence[Member] = ()) -> None:
        """Take these as current members, and replace the others that differ from this order."""

    def changed(self) -> None:
        """Report the members, and call `wake`."""


class Overlap:
    """The releases of one running group."""

    def __init__(
        self,
        run: RunInstance,
        group: RunningGroup,
        *,
        shared: Shared,
        clock: Clock,
        note: Callable[[str], object],
    ) -> None:
        self.wanted = run
        """The newest order."""
        self._begun = run
        """The newest order whose release has begun. The leader's deadline counts from then."""
        self._planned: list[str] = []
        """The migrations and start-first members of that release, until the switch."""
        self._candidates: dict[str, Member] = {}
        """Those of them that have started."""
        self._old: list[Member] = []
        self._group = group
        self._holders = shared.holders
        self._clock = clock
        self._note = note
        self._woken = trio.Event()
        self._scope = trio.CancelScope()

    @property
    def members(self) -> list[Member]:
        """The members that run beside the current ones."""
        return [*self._candidates.values(), *self._old]

    @property
    def is_under_way(self) -> bool:
        return bool(self._planned) and not self._must_give_up()

    def added_to(self, described: Described) -> Described:
        run = self._begun
        tasks = dict(zip(run.task.member_names, run.task.members, strict=True))
        states = {name: waiting_state(run, name, tasks[name]) for name in self._planned}
        states |= {name: each.state for name, each in self._candidates.items()}
        candidates = tuple(
            replace(each, ending=each.problem if each.phase is MemberPhase.FAILED else "")
            for each in states.values()
        )
        old = tuple(each.state for each in self._old)
        return replace(described, version=run.version, candidates=candidates, old_members=old)

    def wake(self) -> None:
        self._woken.set()

    def cancel(self) -> None:
        """Take no further step. The group stops all `members` itself."""
        self._scope.cancel()

    # --- the events of candidates -------------------------------------------------------------

    def on_check(self, candidate: Member, event: HealthChecked) -> None:
        if candidate.run.task.once or candidate.outcome:
            return
        candidate.problem = event.why
        candidate.has_worked |= not event.why
        candidate.is_up = candidate.has_worked
        if not event.may_go_on:
            candidate.failed_check = event.why

    def on_end(self, candidate: Member, status: ExitStatus) -> None:
        self._note(f"{candidate.label}: {status.ending}")
        if candidate.run.task.once and not (status.code or status.why):
            candidate.skip()
            candidate.problem = ""
        elif candidate.failed_check or not candidate.stopping.is_set():
            candidate.outcome = MemberPhase.FAILED
            candidate.problem = Plain(status.ending)
        else:  # another candidate is to blame
            candidate.problem = ""

    # --- the steps ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Follow the orders, until `cancel`."""
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                while True:
                    await self._until(self._may_begin)
                    await self._release(self.wanted)

    async def _until(self, condition: Callable[[], object], timeout_s: float = math.inf) -> None:
        with self._clock.move_on_after(timeout_s):
            await trio.lowlevel.checkpoint()
            while not condition():
                self._woken = trio.Event()
                await self._woken.wait()
        await trio.lowlevel.checkpoint_if_cancelled()  # nothing may start once the group stops

    def _is_superseded(self) -> bool:
        return self.wanted.version != self._begun.version

    def _may_begin(self) -> bool:
        if not self._is_superseded():
            return False
        digests = self.wanted.digests
        planned = self._plan(self.wanted)
        lanes = [self._holders[name].lanes[1] for name in planned if name in self._holders]
        migrates = len(lanes) < len(planned) and not (digests and digests.is_returned)
        return not any(migrates or each.lane in lanes for each in self._old)

    def _plan(self, run: RunInstance) -> list[str]:
        """The members that this order starts beside the current ones, the migrations first."""
        before = self._group.order
        if before.digests is None or run.digests is None:
            return []
        changed = differing(before.digests.members, run.digests.members)
        current = self._group.current
        running = started_names(before.task)
        kept = [
            name for name in self._holders if name in running and name in started_names(run.task)
        ]
        needed = [name for name in running if name not in before.digests.side]
        has_started = all(
            name in current and current[name].lets_next_start and not current[name].is_outdated
            for name in (*needed, *kept)
        )
        if not (has_started and overlaps(run.task, changed, run.digests.side)):
            return []
        servers = [name for name in kept if name in changed]
        if servers and not any(current[name].is_up for name in servers):
            return []
        return [name for name in migrations_of(run.task) if name in changed] + servers

    async def _release(self, run: RunInstance) -> None:
        self._begun = run
        self._planned = self._plan(run)
        self._candidates = {}
        if not self._planned:
            self._group.follow(run)
        elif await self._start_candidates(run) and await self._forward():
            self._take_over()
        else:
            await self._discard()

    def _must_give_up(self) -> bool:
        has_failed = any(
            each.failed_check or each.outcome is MemberPhase.FAILED
            for each in self._candidates.values()
        )
        return has_failed or self._is_superseded()

    def _servers(self) -> list[Member]:
        return [each for each in self._candidates.values() if each.lane is not None]

    async def _start_candidates(self, run: RunInstance) -> bool:
        """Returns whether they are ready for the switch."""

        def are_healthy() -> bool:
            return all(each.is_up and not each.problem for each in self._candidates.values())

        for name in self._planned:
            self._note(f"{Role.CANDIDATE.label(name)}: it starts, while the old version serves")
            candidate = self._candidates[name] = self._group.start(run, name, Role.CANDIDATE)
            if candidate.lane is None and not candidate.is_up:
                candidate.problem = Plain("it has not finished yet")
            self._group.changed()
            if candidate.lane is None:
                await self._until(lambda: are_healthy() or self._must_give_up())
                if self._must_give_up():
                    return False
        while self._servers() and not self._must_give_up():
            await self._until(lambda: are_healthy() or self._must_give_up())
            await self._until(lambda: not are_healthy() or self._must_give_up(), PROVEN_S)
            if are_healthy():
                break
        return not self._must_give_up()

    async def _forward(self) -> bool:
        """Send the traffic to the candidates, or else to none. Returns whether they have it."""
        for candidate in self._servers():
            holder = self._holders[candidate.name]
            try:
                await holder.forward_to(holder.lanes[1])
            except CannotStart as error:
                candidate.failed_check = Plain(str(error))
                break
        if not any(each.failed_check or each.outcome for each in self._servers()):
            return True
        for candidate in self._servers():
            holder = self._holders[candidate.name]
            try:
                await holder.forward_to(holder.lanes[0])
            except CannotStart as error:
                self._note(f"{candidate.name}: {error}")
        return False

    def _take_over(self) -> None:
        """Make the candidates the current members, all in one step of the event loop."""
        for candidate in self._servers():
            self._note(f"{candidate.name}: the traffic has switched to its new version")
            holder = self._holders[candidate.name]
            holder.lanes = *holder.lanes[1:], holder.lanes[0]
            old = self._group.current[candidate.name]
            old.role = Role.OLD
            old.is_outdated = True
            self._old.append(old)
            self._nursery.start_soon(self._drain, old)
        candidates = list(self._candidates.values())
        for candidate in candidates:
            candidate.role = Role.CURRENT
            candidate.lets_next_start = True
        self._planned = []
        self._candidates = {}
        self._group.follow(replace(self._begun, runs=self.wanted.runs), candidates)

    async def _drain(self, old: Member) -> None:
        await self._clock.sleep(LINGER_S)
        await self._stop(old)
        self._note(f"{old.label}: it has ended")
        self._old.remove(old)
        self._group.changed()

    async def _discard(self) -> None:
        """End the candidates. They stay in the report until the next release begins."""
        for candidate in self._candidates.values():
            left_s = candidate.awaited_until - self._clock.now()
            if left_s > 0 and not candidate.has_ended.is_set():
                self._note(f"{candidate.label}: the next version waits for this migration")
                await self._until(candidate.has_ended.is_set, left_s)
        async with trio.open_nursery() as nursery:
            for candidate in self._candidates.values():
                nursery.start_soon(self._stop, candidate)

    async def _stop(self, member: Member) -> None:
        await member.await_connection(self._clock)
        await self._group.stop(member)
