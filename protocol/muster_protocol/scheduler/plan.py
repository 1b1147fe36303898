"""One scheduling pass: reconcile the stored programs with the workers' reports.

`Plan` changes nothing itself, but fills a `Decision`. First it finds the instances that have ended,
and those that have to leave their host. Then it assigns free instances to hosts.

These steps are the same for all programs. What differs is in four places:

    kind          each program has one: service, agent, keyed class, job, scheduled job, boot job
    constraints   it may have several: everywhere, systemd unit, address, volume
    fencing       belongs to an allocation, which may outlive its program
    gpu_queue     the instances with GPUs compete, so they come last, and in its order
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.addresses import address_conflicts
from muster_protocol.programs.conditions import serves
from muster_protocol.programs.declare import exclusive_claims
from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.programs.host_ports import claimed_ports
from muster_protocol.programs.reasons import Code, Plain, Reason, code_of, with_text
from muster_protocol.programs.records import SAVED_BY_AGENTS, Allocation, InstanceEnd, StoredRecord
from muster_protocol.programs.wording import say
from muster_protocol.scheduler import instances, placement, rollout
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.constraints import KeptSnapshot, constraints_of
from muster_protocol.scheduler.databases import why_not_start
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.drain_order import DrainOrder
from muster_protocol.scheduler.gpu_queue import GpuQueue
from muster_protocol.scheduler.gpus import is_busy
from muster_protocol.scheduler.kinds import kind_of
from muster_protocol.scheduler.member_runs import decide_runs, why_run_goes_first
from muster_protocol.scheduler.member_updates import MemberUpdate, update_of
from muster_protocol.scheduler.migrations import (
    why_migration_goes_first,
    why_release_goes_first,
    why_start_goes_first,
)
from muster_protocol.scheduler.placement import Choice, is_awaited, is_refusal
from muster_protocol.scheduler.starting_hosts import HOST_START_TIMEOUT_S
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.store.commands import DeletePrefix
from muster_protocol.types import NodeId

PREFERRED_TIMEOUT_S: Final = 5.0
"""How long an instance waits for the check of a preferred host. There is no automatic failback, so
a busy one is worth the wait."""


def _awaits_build(prefer: tuple[str, ...], allocation: Allocation, choices: list[Choice]) -> bool:
    """Whether the host of a running instance still installs packages, or a preferred host of one
    that has never run. Otherwise the fastest build would decide. A failover does not wait."""
    building = [choice for choice in choices if code_of(choice.why_not) is Code.BUILDING]
    if allocation.session:
        return any(choice.node == allocation.node for choice in building)
    return not allocation.node and any(choice.name in prefer for choice in building)


class Plan:
    """Makes one decision about all pending programs."""

    def __init__(self, decision: Decision) -> None:
        self.updates: dict[InstanceKey, MemberUpdate] = {}
        """The groups that may replace members now. The caller commits these changes."""
        self._decision = decision
        self._stored = decision.stored
        self._hosts = decision.hosts
        programs = {name: entry.record for name, entry in decision.stored.programs.items()}
        same_address = address_conflicts(programs)
        self._kinds = {name: kind_of(program) for name, program in programs.items()}
        self._constraints = {
            name: constraints_of(decision, name, program, same_address.get(name, ()))
            for name, program in programs.items()
        }
        self._wanted = {
            (name, slot): None
            for name, program in programs.items()
            for slot in decision.slots(name, program)
        }
        self._gpus = GpuQueue(decision, self._wanted)
        self._drain_order = DrainOrder(decision)

    def make(self) -> None:
        """Fill the decision."""
        allocations = self._stored.allocations.items()  # in a failover, large programs go first
        for instance, entry in sorted(allocations, key=lambda item: -self._hosts.need(item[0][0])):
            if instance in self._gpus.instances:
                continue
            if entry.record.session:
                self._reconcile_assigned(instance, entry)
            elif instance not in self._wanted:
                self._reconcile_unwanted(instance, entry.record)
        for instance in self._wanted:
            if instance not in self._gpus.instances:
                self._reconcile_free(instance)
        for instance in self._gpus.instances:
            if self._decision.allocation(instance).session:
                self._reconcile_assigned(instance, self._stored.allocations[instance])
            else:
                self._reconcile_free(instance)
        self._displace()
        self._keep_stand_ins()
        decide_runs(self._decision)

    def _displace(self) -> None:
        decision = self._decision
        for instance in decision.refused:
            other = self._kinds[instance[0]].displaced_by(decision, self, instance)
            if other is not None and self._may_leave(other, decision.allocation(other)):
                decision.leaving[other] = None
                decision.notes[other] = Plain(f"it leaves its host to instance {instance[1]}")

    def _keep_stand_ins(self) -> None:
        decision = self._decision
        for name in decision.rollouts:
            for instance in rollout.stand_ins(decision, name, self._kinds[name].program):
                del decision.leaving[instance]
                decision.notes[instance] = Plain(rollout.KEEPS_EARLIER.format("the new one"))

    def _reconcile_free(self, instance: InstanceKey) -> None:
        """Start an instance that should run, unless a worker holds it."""
        decision = self._decision
        allocation = decision.allocation(instance)
        kind = self._kinds[instance[0]]
        if allocation.session or kind.correct_records(decision, instance, allocation):
            return
        if decision.fencing.is_resolved(kind.program, allocation):
            decision.write(instance, replace(allocation, unfenced=""))
        else:
            self._assign(instance, allocation)

    def _reconcile_unwanted(self, instance: InstanceKey, allocation: Allocation) -> None:
        """A free instance that should not run. Its allocation is deleted, unless its program is
        only stopped, or its kind retains it."""
        decision = self._decision
        kind = self._kinds.get(instance[0])
        if kind is None or kind.program.is_wanted:
            retained = kind.retained(decision, instance, allocation) if kind else None
            retained = retained or decision.fencing.retained(allocation)
            if retained != allocation:
                decision.write(instance, retained)
        elif decision.fencing.is_resolved(kind.program, allocation):  # later workers cannot know
            decision.write(instance, replace(allocation, unfenced=""))
        elif instance in self._stored.moves and decision.may_assign:
            for constraint in self._constraints[instance[0]]:
                constraint.move_stopped(instance, allocation)

    # --- instances that a worker holds ------------------------------------------------------

    def _reconcile_assigned(self, instance: InstanceKey, entry: StoredRecord[Allocation]) -> None:
        allocation = entry.record
        state = self._decision.states.get((allocation.session, entry.revision))
        if allocation.session not in self._stored.sessions:
            self._end(instance, entry, None)  # its worker is unresponsive, or has left
        elif state is not None and state.phase is Phase.ENDED:
            self._end(instance, entry, state)
        elif instance not in self._wanted and (note := self._drain_order.why_stays(instance)):
            self._decision.notes[instance] = note
        elif (
            instance not in self._wanted
            or self._stored.is_evicted(entry)
            or entry.revision in self._decision.lists.overdue
            or (self._must_leave(instance, allocation) and self._may_leave(instance, allocation))
        ):
            self._decision.leaving[instance] = None
        else:
            for constraint in self._constraints[instance[0]]:
                constraint.on_staying(instance, allocation)
            self._kinds[instance[0]].on_staying(self._decision, instance, allocation)

    def _end(
        self, instance: InstanceKey, entry: StoredRecord[Allocation], state: InstanceState | None
    ) -> None:
        """Record an end. `state`: what the worker reports; None if its session was closed."""
        decision = self._decision
        name, slot = instance
        allocation = entry.record
        kind = self._kinds.get(name)
        # It may have got a new health check. A group may have failed before its update began.
        if state is not None and (state.members or state.version > allocation.version):
            allocation = replace(allocation, version=state.version)
        if kind is None:  # a user has removed it, but a shard could save new agents until now
            decision.write(
                instance, decision.fencing.retained(allocation) if state is None else None
            )
            if features.LIFE_CYCLE.in_cluster(decision.cluster_version):
                return  # its stored task deletes them. Here, the whole log would wait for the disk
            for prefix in SAVED_BY_AGENTS:
                decision.changes.append(PlannedChange(DeletePrefix(f"{prefix}{name}/{slot}/")))
            return
        ended = self._describe_end(entry, state, is_job=kind.program.task.once)
        after = kind.freed(allocation, ended, lived_s=state.age_s if state is not None else None)
        after = decision.with_success(kind.program, after)
        lost_session = allocation.session if state is None else ""
        after = decision.fencing.marked(kind.program, after, lost_session)
        signals = []
        if instances.has_failed(kind.program, after):
            event = "cluster.agent.parked" if after.has_given_up else "cluster.agent.failed"
            signals.append(decision.signal(event, instance, after, code=ended.code, why=ended.why))
        signals += kind.on_ended(decision, instance, allocation, ended)
        self._hosts.drop(name, allocation.node)
        # Only an interrupted instance may start again at once, so that a move takes one commit.
        may_restart = instance in self._wanted and ended.was_interrupted and not after.unfenced
        if may_restart and instance in self._gpus.instances:
            may_restart = False  # its GPUs are free only once this end is stored
            if not kind.why_not_now(after, decision.wall):
                decision.check(name)
                self._gpus.reserve(instance, self.choices(instance, after))
        if not (may_restart and self._assign(instance, after, *signals)):
            decision.write(instance, after, *signals)

    def _describe_end(
        self, entry: StoredRecord[Allocation], state: InstanceState | None, *, is_job: bool
    ) -> InstanceEnd:
        decision = self._decision
        allocation = entry.record
        if state is None:
            # After a restore, the job may have finished since the backup was made.
            is_unknown = self._stored.is_held and is_job
            reason: Reason = say(Code.RESULT_UNKNOWN if is_unknown else Code.HOST_LOST)
        elif state.was_asked_to_stop and self._stored.is_evicted(entry):
            reason = say(Code.EVICTED)
        else:
            reason = state.reason
        return InstanceEnd(
            node=allocation.node,
            epoch=entry.revision,
            code=state.code if state is not None else None,
            why=str(reason),
            cause=decision.stored_cause(reason),
            wall=decision.wall,
            was_interrupted=state is None or state.was_asked_to_stop,
            ran_until=decision.ran_until(allocation.session) if allocation.origin else 0.0,
            likely_until=decision.likely_until(allocation.session) if allocation.origin else 0.0,
        )

    def _must_leave(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether an instance that should run has to end on its host."""
        decision = self._decision
        kind = self._kinds[instance[0]]
        constraints = self._constraints[instance[0]]
        for constraint in constraints:
            constraint.on_running()
        if kind.is_outdated(decision, self, instance, allocation):
            may_replace = kind.may_replace(decision, self, instance, allocation)
            if may_replace and self._stays_for_update(instance, allocation):
                return False
            return may_replace and all(
                each.may_replace(instance, allocation) for each in constraints
            )
        if kind.runs_to_completion:
            return False
        for constraint in constraints:
            constraint.on_serving(instance, allocation)
        if instance in self._stored.moves:
            return self._must_move(instance, allocation)
        if not kind.is_misplaced(decision, instance, allocation):
            return False
        if not kind.may_move(decision, self, instance, allocation):
            return False
        choice = self.find_host(instance, allocation)
        if choice is None and self._is_spare(instance, allocation):
            del decision.refused[instance]
            return True
        return choice is not None and choice.node != allocation.node

    def _is_spare(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether an instance that no other host takes may stop, because its host is about to
        reboot, and another instance serves."""
        decision = self._decision
        drain = self._stored.drains.get(NodeId(allocation.node))
        will_boot = drain is not None and drain.record.boot and self._hosts.drains(allocation.node)
        program = self._kinds[instance[0]].program
        if not will_boot or program.keyed or instance not in decision.refused:
            return False
        others = ((instance[0], slot) for slot in decision.slots(instance[0], program))
        return any(
            serves(decision.condition(each)) and each not in decision.leaving
            for each in others
            if not self._hosts.drains(decision.allocation(each).node)
        )

    def _may_leave(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether a planned stop can begin. It takes the instance away from its clients, so its
        worker has to get the order, and the ingress has to find its successor."""
        decision = self._decision
        reason: Reason = ""
        if decision.is_silent(instance):
            reason = say(Code.UNRESPONSIVE)
        elif instance not in decision.previous_leaving and not self._keeps_place(
            instance, allocation
        ):
            reason = decision.lists.why_not_move(instance[0])
        if not reason and instance not in decision.previous_leaving:
            reason = why_run_goes_first(decision, instance)
            reason = reason or why_release_goes_first(decision, instance)
            reason = reason or why_migration_goes_first(decision, instance)
            reason = reason or self._drain_order.why_front_goes_first(instance)
        if reason:
            decision.notes[instance] = reason
        return not reason

    def _keeps_place(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether the successor of a leaving instance will have the same host and ports."""
        target = self._hosts.ports.targets.get(instance, allocation.node)
        ports = claimed_ports(self._kinds[instance[0]].program)
        return target == allocation.node and set(allocation.ports) <= set(ports)

    def _stays_for_update(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether an outdated group replaces only some members, now or once its host is ready."""
        decision = self._decision
        program = self._kinds[instance[0]].program
        if not program.in_place_since or self._starts_gated(instance[0]):
            return False
        if decision.state(instance) is None:
            return True  # its host has not reported to this leader yet
        if note := why_start_goes_first(decision, instance):
            decision.notes[instance] = note
            return True
        update = update_of(decision, instance, program)
        choices = self.choices(instance, allocation)
        own = next((each for each in choices if each.node == allocation.node), None)
        if update is None or own is None or is_refusal(own.why_not):
            return False
        if own.why_not:  # another host was faster, for example with the image
            decision.notes[instance] = own.why_not
        elif reason := (
            self._why_still_listed(instance[0], own.node)
            or why_run_goes_first(decision, instance, update.members)
            or why_migration_goes_first(decision, instance, in_place=True)
        ):
            decision.notes[instance] = reason
        else:
            self.updates[instance] = update
            decision.updating[instance] = None
        return True

    def _must_move(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether an instance has to end, because an operator moves it to a host that fits."""
        target = self._stored.moves[instance].record
        if self._hosts.name(allocation.node) == target:  # it has arrived
            self._decision.delete_move(instance)
            return False
        choice = self.find_host(instance, allocation)
        if choice is not None and choice.name != target:
            choices = self.choices(instance, allocation)
            program = self._kinds[instance[0]].program
            self._decision.notes[instance] = placement.why_not_moved(
                program, allocation, choices, target
            )
        return choice is not None and choice.name == target

    # --- free instances ---------------------------------------------------------------------

    def _assign(
        self, instance: InstanceKey, allocation: Allocation, *end_signals: ClusterSignal
    ) -> bool:
        """Assign a free instance to a host. False if it stays free; a note then has the reason.

        An instance that has just ended is assigned in the commit that records its end.
        `end_signals`: those about that end.
        """
        decision = self._decision
        name, slot = instance
        kind = self._kinds[name]
        reason = self._why_on_hold() or why_not_start(self._stored, kind.program)
        reason = reason or kind.why_not_now(allocation, decision.wall, self._hosts.boot_id(slot))
        reason = reason or kind.why_not_yet(decision, instance)
        if reason:  # such as a backoff after a failure, or a run that is not due
            decision.notes[instance] = reason
            return False
        choice = self.find_host(instance, allocation) if decision.may_assign else None
        if choice is not None and allocation.unfenced:
            decision.notes[instance] = decision.fencing.wait(name, allocation)
            choice = None
        if choice is not None and (reason := self._why_still_held(name)):
            decision.notes[instance] = reason
            choice = None
        if choice is not None and (reason := self._why_still_listed(name, choice.node)):
            decision.notes[instance] = reason
            choice = None
        if choice is not None:
            self._start(instance, allocation, choice, end_signals)
            return True
        for constraint in self._constraints[name]:
            constraint.on_unassigned(instance, allocation)
        decision.notes.setdefault(instance, say(Code.NEW_LEADER))
        kind.on_unassigned(decision, instance, allocation)
        return False

    def _starts_gated(self, name: str) -> bool:
        return any(isinstance(each, KeptSnapshot) for each in self._constraints[name])

    def _why_still_listed(self, name: str, node: str) -> Reason:
        program = self._kinds[name].program
        is_gated = self._starts_gated(name)
        return self._decision.lists.why_not_start(name, program, node, is_gated=is_gated)

    def _why_still_held(self, name: str) -> Reason:
        """Why a program cannot have its address or unit yet: another one has given it up, but the
        instance with it has not ended. On a silent host, that may take hours."""
        for claim in exclusive_claims(self._kinds[name].program):
            for (other, _), entry in self._stored.allocations.items():
                held = entry.record
                if other == name or not held.session or claim not in held.claims:
                    continue
                kind = self._kinds.get(other)
                if kind is None or claim not in exclusive_claims(kind.program):
                    return Plain(f"{other} still has {claim} on {self._hosts.name(held.node)}")
        return ""

    def _why_on_hold(self) -> Reason:
        """Why no program starts in a recovered or restored cluster; "" if they do."""
        if not self._stored.is_held:
            return ""
        if self._stored.may_resume:
            return say(Code.FORMER_CLUSTER)
        return Plain("all programs are on hold, until `muster resume`")

    def _start(
        self,
        instance: InstanceKey,
        allocation: Allocation,
        choice: Choice,
        end_signals: tuple[ClusterSignal, ...],
    ) -> None:
        """Write the allocation with which an instance starts on the chosen host."""
        decision = self._decision
        name, slot = instance
        kind = self._kinds[name]
        session = self._hosts.session(choice.node)
        after = kind.assigned(
            allocation, session, choice.node, decision.wall, self._hosts.boot_id(slot)
        )
        if features.OWN_GRANTS.in_cluster(decision.cluster_version):
            after = replace(after, may=kind.program.task.may)
        if features.PORTS.in_cluster(decision.cluster_version):
            after = replace(after, ports=claimed_ports(kind.program))
        if features.KEEPERS.in_cluster(decision.cluster_version):
            after = replace(after, claims=exclusive_claims(kind.program))
        after = decision.fencing.marked(kind.program, after, session)
        for constraint in self._constraints[name]:
            after = constraint.assigned(allocation, after)
        self._hosts.add(name, choice.node)
        has_moved = allocation.node not in ("", choice.node) and not kind.has_planned_starts
        fields = {
            "previous": self._hosts.name(allocation.node) if has_moved else "",
            "is_planned": kind.has_planned_starts,
            **self._hosts.loss(after),
        }
        if allocation.ended is not None and code_of(allocation.ended.reason) is Code.EVICTED:
            fields["note"] = allocation.ended.why
        for constraint in self._constraints[name]:
            fields |= constraint.start_fields(allocation, choice.node)
        event = "cluster.agent.moved" if has_moved else "cluster.agent.started"
        signals = [*end_signals, decision.signal(event, instance, after, **fields)]
        signals += kind.on_assigned(decision, instance, allocation, after)
        decision.write(instance, after, *signals)
        decision.delete_move(instance)

    # --- `HostSearch` -----------------------------------------------------------------------

    def find_host(self, instance: InstanceKey, allocation: Allocation) -> Choice | None:
        """The host for this instance. None if there is none yet; a note then has the reason."""
        choice = self._search(instance, allocation)
        if choice is not None:
            self._hosts.ports.reserve(instance, choice.node)
        if instance in self._gpus.instances:
            self._gpus.reserve(instance, [choice] if choice else self.choices(instance, allocation))
        return choice

    def _search(self, instance: InstanceKey, allocation: Allocation) -> Choice | None:
        decision = self._decision
        name = instance[0]
        kind = self._kinds[name]
        program = kind.program
        waited_s = decision.now - decision.check(name)
        if note := kind.cached_wait(allocation) or self._why_await_last_host(instance, allocation):
            decision.notes[instance] = note
            return None
        may_wait = waited_s < kind.check_timeout_s
        may_wait |= any(each.needs_all_answers for each in self._constraints[name])
        # The usual case: the first that fits is best.
        if self._favours_no_host(instance, allocation):
            best = self._hosts.best(name, program)
            if best is not None and best.node not in decision.full_disks:
                return best
            if may_wait and self._hosts.must_check(name, program):
                decision.notes[instance] = say(Code.CHECKING)
                return None
        choices = self.choices(instance, allocation)
        if self._awaits_conversion(instance, allocation, choices):
            return None
        fitting = [choice for choice in choices if not choice.why_not]
        is_refused = all(is_refusal(choice.why_not) for choice in choices)
        if not (fitting or is_refused):
            kind.on_no_verdict(decision, name)
        awaited = {choice.name for choice in choices if is_awaited(choice.why_not)}
        may_wait |= waited_s < PREFERRED_TIMEOUT_S and not awaited.isdisjoint(program.prefer)
        may_wait |= _awaits_build(program.prefer, allocation, choices)
        if may_wait and awaited:
            note = placement.progress(program, allocation, choices) or say(Code.CHECKING)
            decision.notes[instance] = note
            kind.cache_wait(allocation, note)
            return None
        if not fitting:
            decision.notes[instance] = self._wait(instance, allocation, choices)
            if is_refused:
                decision.refused[instance] = None
            return None
        return self._pick(instance, allocation, fitting)

    def _pick(
        self, instance: InstanceKey, allocation: Allocation, fitting: list[Choice]
    ) -> Choice | None:
        """One of these hosts. None if the instance waits for a better one."""
        decision = self._decision
        name = instance[0]
        kind = self._kinds[name]
        if note := self._why_await_preferred(name, allocation, fitting):
            decision.notes[instance] = note
            decision.checks[name] = decision.now  # that host gets its full time for the check
            return None
        move = self._stored.moves.get(instance)
        for choice in fitting:
            if move is not None and choice.name == move.record:
                return choice
        return kind.pick_host(decision, instance, allocation, self._with_space(allocation, fitting))

    def _why_await_preferred(
        self, name: str, allocation: Allocation, fitting: list[Choice]
    ) -> Reason:
        """The note if a first start waits for a starting host, which it prefers to all that fit.
        The declaration's age limits the wait, so a new leader does not prolong it."""
        decision = self._decision
        kind = self._kinds[name]
        program = kind.program
        if allocation.node or program.everywhere or kind.spreads_evenly or kind.has_planned_starts:
            return ""
        if abs(decision.wall - program.declared_wall) >= HOST_START_TIMEOUT_S:
            return ""
        names = {choice.name for choice in fitting}
        better = takewhile(lambda host: host not in names, program.prefer)
        awaited = placement.awaited_hosts(program, [x for x in better if x in decision.starting])
        # Commands of earlier releases know this code, and go on waiting.
        checking = say(Code.CHECKING)
        return with_text(checking, f"{checking}: {awaited}") if awaited else ""

    def _why_await_last_host(self, instance: InstanceKey, allocation: Allocation) -> Reason:
        decision = self._decision
        node = allocation.node
        if allocation.session or node in self._hosts or instance in self._stored.moves:
            return ""
        if not decision.returning.is_awaited(allocation, decision.wall):
            return ""
        return say(Code.AWAITS_LAST_HOST, host=self._hosts.name(node))

    def _with_space(self, allocation: Allocation, fitting: list[Choice]) -> list[Choice]:
        """These hosts without those whose disks are full. But a full disk is no reason to leave the
        present host, or to take one on which the program is more likely to fail."""
        full = set(self._decision.full_disks) - {allocation.node}
        others = [choice for choice in fitting if choice.node not in full]
        avoid = instances.avoided(allocation)
        if others and placement.flaws(others[0], avoid) <= placement.flaws(fitting[0], avoid):
            return others
        return fitting

    def _awaits_conversion(
        self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]
    ) -> bool:
        """Whether an instance stays, because its host has not copied its volume for a new engine.
        Another host would have to copy all of it while the program is down."""
        reason: Reason = next((c.why_not for c in choices if c.node == allocation.node), "")
        if code_of(reason) not in (Code.CONVERTING, Code.CANNOT_CONVERT):
            return False
        self._decision.notes[instance] = reason
        if is_refusal(reason):
            self._decision.refused[instance] = None
        return True

    def _wait(self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]) -> Reason:
        """Let an instance wait that none of these hosts takes now. Returns its note."""
        name = instance[0]
        program = self._kinds[name].program
        if any(is_busy(choice.why_not) for choice in choices):
            queued = self._gpus.enqueue(instance, choices)
            return placement.under_way(program, allocation, choices) or queued
        for_volume = self._decision.replicas.waits.get(name)
        return for_volume or placement.why_none(program, allocation, choices)

    def _favours_no_host(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether the score alone decides among the hosts that can run this instance."""
        kind = self._kinds[instance[0]]
        if kind.program.prefer or kind.spreads_evenly or instance in self._gpus.instances:
            return False
        if instance in self._stored.moves or allocation.node in self._hosts:
            return False
        return not any(each.restricts_hosts for each in self._constraints[instance[0]])

    def choices(self, instance: InstanceKey, allocation: Allocation) -> list[Choice]:
        """All hosts for this instance, the best first. A running instance would leave its host, so
        it is not counted there."""
        name = instance[0]
        program = self._kinds[name].program
        instead = allocation.node if allocation.session else ""
        choices = self._hosts.evaluate(
            name, program, avoid=instances.avoided(allocation), instead=instead
        )
        for constraint in self._constraints[name]:
            choices = constraint.restrict(instance, allocation, choices)
        if instance in self._gpus.instances:
            choices = self._gpus.restrict(instance, choices)
        return choices
