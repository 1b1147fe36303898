"""The leader's verdicts on new versions, and automatic rollbacks. `programs.rollouts` has the
record.

A trial passes when each instance on a responsive host is healthy. It fails when

- an instance of the new version fails: it exits, or its health check ends it;
- a new member with `restart = "no"` fails, or one with `start-first`, or a candidate;
- an instance is not healthy within the deadline;
- the hosts refuse the version, such as for an image that they cannot pull;
- its labels or its list of hosts leave an instance no host to move to;
- no other host can keep the snapshot for its rollback.

An instance that was interrupted has not failed, so a host that dies is no verdict. Nor is the
lack of a host, while one that may run the version is starting, up to `NO_HOST_TIMEOUT_S`. The
deadline counts by the age that a worker reports, so a new leader does not prolong it.
"""

from __future__ import annotations

import collections
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs import rollouts
from muster_protocol.programs.conditions import condition_of, serves
from muster_protocol.programs.exchange import InstanceState, MemberPhase, MemberState, Phase
from muster_protocol.programs.overlap import Role, starting_first
from muster_protocol.programs.reasons import (
    FAILED_LOADS,
    LOADS,
    Cause,
    Code,
    Plain,
    Reason,
    Tagged,
    code_of,
    prefixed,
)
from muster_protocol.programs.records import (
    PROGRAMS,
    ROLLOUTS,
    START_GRACE_S,
    InstanceEnd,
    Program,
    record_bytes,
)
from muster_protocol.programs.rollouts import UP_S, Failure, Rollout, Verdict
from muster_protocol.programs.side_members import lacks_server
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.kind_group import with_migrations
from muster_protocol.scheduler.overview import RolloutView
from muster_protocol.scheduler.placement import (
    Choice,
    awaited_hosts,
    explained,
    is_refusal,
    mismatch,
)
from muster_protocol.scheduler.rollout import (
    has_failures,
    is_replacing,
    min_healthy_s,
    proven_s,
    without_failed_members,
)
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.store.commands import Condition, Delete, Put, Transaction
from muster_protocol.types import NodeId

REFUSAL_TIMEOUT_S: Final = 3.0
"""How long the hosts refuse a version until it has failed. Not all answer at the same time."""

NO_HOST_TIMEOUT_S: Final = 90.0
"""How long starting hosts may delay a verdict in all. A host without a worker counts as starting
again whenever it has refuted a suspicion, which a bad link repeats for ever."""

NO_CUSTODIAN_TIMEOUT_S: Final = 15.0
"""How long a rollout waits for a host that could keep its snapshot. The leader takes 10 s to notice
that the one with the replica has died."""

MISPLACED_TIMEOUT_S: Final = 30.0
"""How long an instance that has to move waits for a host that fits, but does not take it. Such a
host may first need a replica of the volume, which it begins to get within 17 s."""

SWITCH_TIMEOUT_S: Final = 30.0
"""How long after the deadline healthy candidates may wait for the traffic. Their worker switches
within seconds, so it would do that before a rollback could reach it."""

ROLLOUT_FAILED: Final = "cluster.rollout.failed"


class Trials:
    """The trials that one leader follows, in one term."""

    def __init__(
        self,
        cluster_version: Callable[[], int] = lambda: 0,
        has_saved: Callable[[str, str], bool] = lambda _name, _code: False,
    ) -> None:
        """`has_saved`: see `Usage.has_saved`. Without arguments, there are no trials."""
        self.cluster_version = cluster_version
        self._has_saved = has_saved
        self._obstacles: dict[tuple[str, int, float], float] = {}
        """Since when a version cannot start, by name, version and the timeout of that obstacle."""

    @property
    def are_on(self) -> bool:
        """Whether all members know the records."""
        return features.ROLLOUTS.in_cluster(self.cluster_version())

    def rollouts(self, stored: StoredPrograms) -> dict[str, Rollout]:
        """The rollouts of these programs; none before all members know the records."""
        return rollouts_of(stored) if self.are_on else {}

    def views(self, stored: StoredPrograms) -> dict[str, RolloutView]:
        """What users may see of all rollouts."""
        return {
            name: RolloutView(
                number=rollout.number,
                state=rollout.state,
                good=rollout.good.number if rollout.good is not None else 0,
                is_new=rollout.is_change,
                is_gated=stored.is_gated((name, "0")),
                continuing=rollout.continuing,
                failure=rollout.failure,
            )
            for name, rollout in self.rollouts(stored).items()
            if rollout.state != "untried"
        }

    def decide(self, decision: Decision) -> list[PlannedChange]:
        """The changes that store new rollouts and verdicts. Call this after `Plan.make`."""
        stored = decision.stored
        changes = []
        before = self._obstacles
        self._obstacles = {}
        for name, rollout in decision.rollouts.items():
            trial = Trial(decision, name, with_migrations(decision, name, rollout))
            if not (rollout.is_open and trial.program.is_wanted):
                change = trial.begin()
            elif trial.has_passed():
                change = trial.verdict(trial.passed())
            elif rollout.state == "trial" and (failure := self._failure(trial, before)):
                change = self._fail(trial, failure)
            else:
                change = trial.begin()
                decision.on_trial[name] = None
            if change is not None:
                changes.append(change)
                decision.on_trial[name] = None
        return [] if stored.is_held else changes

    def _failure(
        self, trial: Trial, obstacles: Mapping[tuple[str, int, float], float]
    ) -> Failure | None:
        """Why a trial has failed by now. `obstacles`: those of the previous decision."""
        now = trial.decision.now
        for failure, timeout_s in _with_starting_hosts(trial):
            key = trial.name, trial.rollout.version, timeout_s
            self._obstacles[key] = obstacles.get(key, now)
            if now - self._obstacles[key] >= timeout_s:
                return failure
        return None

    def _fail(self, trial: Trial, failure: Failure) -> PlannedChange:
        """Store a failure, with the rollback if the program wants one. An agent that did not load
        has done nothing, so it is always rolled back, as is a version that has got no traffic."""
        if trial.rollout.awaits_switch:
            trial.rollout = rollouts.based_on_serving(trial.rollout)
        rollout = trial.rollout
        good = rollout.good
        did_not_load = trial.program.task.agent and code_of(failure.reason) in FAILED_LOADS
        is_unseen = did_not_load or rollout.awaits_switch
        if rollout.is_change and (trial.program.on_failure == "rollback" or is_unseen):
            reason = trial.why_no_rollback() or self._why_agent_stays(trial)
            if good is not None and not reason:
                return trial.roll_back(good, failure)
            failure = replace(failure, note=f"there is no rollback: {reason}")
        if rollout.is_new and rollout.serving is not None and not failure.note:
            failure = replace(failure, note="the traffic has switched to this version, and stays")
        failed = replace(rollout, state="failed", failure=failure)
        if rollout.is_change or not rollout.awaits_switch:  # else only a restart has failed
            failed = rollouts.with_verdict(failed, Verdict(state="failed", why=failure.why))
        return trial.verdict(failed, signals=(trial.signal(failure),) if rollout.is_change else ())

    def _why_agent_stays(self, trial: Trial) -> str:
        """Why an agent keeps its failed version; "" if that has handled no event."""
        code = trial.program.task.agent
        good = trial.rollout.good
        if code is None or good is None or not trial.rollout.is_new:
            return ""
        if any(trial.is_up(instance) for instance in trial.instances):
            return "an instance of the new version takes calls"
        if good.task.agent is not None and good.task.agent.identity == code.identity:
            return ""
        has_saved = self._has_saved(trial.name, code.identity)
        return "the new version has saved a state" if has_saved else ""


def _with_starting_hosts(trial: Trial) -> Iterator[tuple[Failure, float]]:
    """A trial's `failures`. The lack of a host gets more time while a starting one may end it."""
    for failure, timeout_s in trial.failures():
        if code_of(failure.reason) is Code.NO_HOST:
            yield failure, NO_HOST_TIMEOUT_S
            if awaited_hosts(trial.program, trial.decision.starting):
                continue
        yield failure, timeout_s


def rollouts_of(stored: StoredPrograms) -> dict[str, Rollout]:
    """The rollouts of these programs, also those that are not stored yet."""
    allocations = collections.defaultdict(list)
    for (name, _), entry in stored.allocations.items():
        allocations[name].append(entry.record)
    found = {
        name: rollouts.current(
            stored.rollout(name), entry.record, allocations[name], stored.cluster
        )
        for name, entry in stored.programs.items()
    }
    return {name: rollout for name, rollout in found.items() if rollout is not None}


def stale_rollouts(stored: StoredPrograms) -> list[PlannedChange]:
    """The changes that delete the rollouts of removed programs."""
    return [
        PlannedChange(Delete(ROLLOUTS + name, entry.revision))
        for name, entry in stored.rollouts.items()
        if name not in stored.programs
    ]


class Trial:
    """One program with its rollout, in one decision."""

    def __init__(self, decision: Decision, name: str, rollout: Rollout) -> None:
        self.decision = decision
        self.name = name
        self.rollout = rollout
        self.program = decision.stored.programs[name].record
        self.instances = [(name, slot) for slot in decision.slots(name, self.program)]
        if rollout.is_open and starting_first(self.program.task):
            self.rollout = self._with_switches()

    def _with_switches(self) -> Rollout:
        rollout = self.rollout
        switched = list(map(self._has_switched, self._placed()))
        if any(switched):
            serving = self.program if all(switched) else rollout.serving
            return replace(rollout, has_switched=True, serving=serving)
        if rollout.has_switched and any(map(self._has_crashed, self.instances)):
            return replace(rollout, serving=None)
        return rollout

    def _has_crashed(self, instance: InstanceKey) -> bool:
        """Whether its group, or a member with `start-first`, is recovering from a crash."""
        state = self.decision.state(instance)
        if state is not None and _crashed_servers(self.program, state):
            return True
        return has_failures(self.program, self.decision.allocation(instance))

    def _has_switched(self, instance: InstanceKey) -> bool:
        state = self.decision.state(instance)
        if state is None or state.candidates or not self.is_up(instance):
            return False
        if self.decision.stored.is_gated(instance) or self._is_misplaced(instance):
            return False
        is_current = state.version in (self.program.version, *self.rollout.continuing)
        return is_current and not (lacks_server(self.program, state) or self._has_crashed(instance))

    # --- success ------------------------------------------------------------------------------

    def has_passed(self) -> bool:
        """Whether all instances are healthy, besides those for which no host is left."""
        placed = self._placed()
        return bool(placed) and all(map(self._is_healthy, placed))

    def _placed(self) -> list[InstanceKey]:
        return [instance for instance in self.instances if not self._has_no_host(instance)]

    def _has_no_host(self, instance: InstanceKey) -> bool:
        decision = self.decision
        if decision.is_silent(instance):
            return True
        allocation = decision.allocation(instance)
        is_queued = instance in decision.awaiting_gpus and not has_failures(
            self.program, allocation
        )
        return not allocation.session and (is_queued or instance in decision.refused)

    def passed(self) -> Rollout:
        """The rollout of a version that has become the good one."""
        version = self.program.version
        held = [self.decision.allocation(instance) for instance in self.instances]
        versions = {version, *(allocation.version for allocation in held if allocation.session)}
        versions |= {
            self.decision.version(instance) for instance in self.instances if self.is_up(instance)
        }
        failure = self.rollout.failure
        rollout = replace(
            self.rollout,
            state="healthy",
            good=self.program,
            good_versions=tuple(sorted(versions)),
            passed=version,
            serving=None,
            failure=None if self.rollout.state == "failed" else failure,
        )
        return rollouts.with_verdict(rollout, Verdict(state="healthy"))

    def is_up(self, instance: InstanceKey) -> bool:
        """Whether an instance runs this version, and has started."""
        return self.decision.condition(instance).is_up and self._is_current(instance)

    def _is_current(self, instance: InstanceKey) -> bool:
        return self.decision.version(instance) in (self.program.version, *self.rollout.continuing)

    def _is_healthy(self, instance: InstanceKey) -> bool:
        state = self.decision.state(instance)
        if state is None or not self.is_up(instance) or instance in self.decision.written:
            return False
        if self._is_ill(state) or self._is_misplaced(instance):
            return False
        if is_replacing(self.decision.allocation(instance), state) or self._failed_member(instance):
            return False
        return proven_s(self.program, state) >= self._min_age_s(instance)

    def _is_misplaced(self, instance: InstanceKey) -> bool:
        """Whether the declaration excludes the host on which an instance runs, or ran last."""
        hosts = self.decision.hosts
        node = self.decision.allocation(instance).node
        facts = hosts.facts(node)
        return facts is not None and bool(mismatch(self.program, hosts.name(node), facts.labels))

    def _is_ill(self, state: InstanceState) -> bool:
        """An agent's problems are those of its planned actions, perhaps of an earlier version."""
        condition = condition_of(self.program, without_failed_members(state))
        return not serves(condition) and self.program.task.agent is None

    def _min_age_s(self, instance: InstanceKey) -> float:
        allocation = self.decision.allocation(instance)
        task = self.program.task
        age_s = min_healthy_s(self.program, allocation)
        if allocation.failures or task.agent is not None or self.decision.stored.is_gated(instance):
            return age_s  # clients wait for the verdict on a gated start
        return max(age_s, UP_S) if self.rollout.is_new else UP_S

    # --- failure ------------------------------------------------------------------------------

    def failures(self) -> Iterator[tuple[Failure, float]]:
        """What stands against this version, each with how long it has to last."""
        decision = self.decision
        for instance in self.instances:
            allocation = decision.allocation(instance)
            has_failed = has_failures(self.program, allocation)
            if has_failed and allocation.ended and self._is_on_trial(allocation.ended.epoch):
                yield (
                    self._failure(
                        instance, _how_it_ended(allocation.ended), allocation.ended.epoch
                    ),
                    0.0,
                )
            elif reason := Plain(self._failed_member(instance)) or self._why_late(instance):
                yield (
                    self._failure(instance, reason, decision.stored.allocations[instance].revision),
                    0.0,
                )
            elif reason := self._why_refused(instance):
                yield self._failure(instance, reason), REFUSAL_TIMEOUT_S
            elif instance in decision.without_custodian:
                yield self._failure(instance, decision.notes[instance]), NO_CUSTODIAN_TIMEOUT_S
        yield from self._placement_failures()

    def _failed_member(self, instance: InstanceKey) -> str:
        """How a member of this version has failed; "" if none has, or if it may try again."""
        state = self.decision.state(instance)
        if state is None or not self._is_on_trial(state.epoch):
            return ""
        for member in (*state.candidates, *state.members):
            if member.phase is MemberPhase.FAILED and member.version == self.program.version:
                return f"{member.name} {member.ending}"
        if self.rollout.is_new and self.rollout.has_switched:
            for member in _crashed_servers(self.program, state):
                if member.version == self.program.version:
                    return f"{member.name}: {member.problem}"
        return ""

    def _is_on_trial(self, epoch: int) -> bool:
        """Whether the run with this epoch counts. If only the options of a healthy version have
        changed, they are not to blame for runs that began earlier."""
        is_proven = self.program.version <= self.rollout.passed
        return not is_proven or epoch > self.decision.stored.programs[self.name].revision

    def _placement_failures(self) -> Iterator[tuple[Failure, float]]:
        """The failure of a declaration that excludes an instance's host, and offers it no other."""
        decision = self.decision
        good = self.rollout.good
        stuck = [each for each in self.instances if each in decision.refused]
        stuck = list(filter(self._is_misplaced, stuck))
        if not self.instances and good and not rollouts.has_same_hosts(good, self.program):
            stuck = [(self.name, "")]  # it runs everywhere, so excluded hosts have no instance
        if not stuck or any(name == self.name for name, _ in decision.leaving):
            return
        if all(map(is_refusal, decision.hosts.answers(self.name, self.program).values())):
            reason = explained(say(Code.NO_HOST), decision.hosts.evaluate(self.name, self.program))
            yield self._failure(stuck[0], reason), REFUSAL_TIMEOUT_S
        elif running := [each for each in stuck if decision.allocation(each).session]:
            yield self._failure(running[0], decision.notes[running[0]]), MISPLACED_TIMEOUT_S

    def _why_late(self, instance: InstanceKey) -> Reason:
        """Why an instance of this version has missed the deadline; "" if it has not."""
        state = self.decision.state(instance)
        deadline_s = rollouts.deadline_s(self.program)
        is_looping = state is not None and code_of(state.problem_reason) is Code.MEMBER_RESTARTS
        # It may wait for a slow member that creates its data. That is over if there is a good
        # version, or if only side members are missing.
        is_settled = self.rollout.good is not None or self._lacks_only_side_members(state)
        is_own_loop = is_looping and state is not None and not state.candidates
        if is_own_loop and is_settled and not self.program.healthy_within_s:
            deadline_s = START_GRACE_S
        is_started = self.decision.allocation(instance).version == self.program.version
        if state is None or not is_started:
            return ""
        if (age_s := state.age_s - state.updated_s) <= deadline_s:
            return ""
        if any(each.is_outdated or state.version < self.program.version for each in state.members):
            return ""  # the deadline counts from the end of the outdated members
        if not self._is_on_trial(state.epoch):
            return ""
        reason = f"it was not healthy within {deadline_s:g} s"
        if state.candidates:
            return _why_candidates_are_late(state, reason, late_s=age_s - deadline_s)
        if state.phase is not Phase.STARTING and not (self.is_up(instance) and self._is_ill(state)):
            return ""
        if state.problem and self.program.task.health is not None:
            return prefixed(reason, say(Code.UNHEALTHY, detail=state.problem))
        if code_of(state.problem_reason) in LOADS:
            return Tagged(Cause(Code.LOAD_FAILED.value), f"{reason}: {state.problem}")
        return prefixed(reason, state.problem_reason) if state.problem else Plain(reason)

    def _lacks_only_side_members(self, state: InstanceState | None) -> bool:
        return state is not None and bool(state.members) and not lacks_server(self.program, state)

    def _why_refused(self, instance: InstanceKey) -> Reason:
        """Why the version itself is refused: by the host that runs the instance, or by all. Hosts
        that are excluded, or too slow to answer, say nothing about it."""
        allocation = self.decision.allocation(instance)
        if allocation.version == self.program.version or instance not in self.decision.refused:
            return ""
        hosts = self.decision.hosts
        replies = hosts.answers(self.name, self.program)
        refusing = {
            node: Choice(node, hosts.name(node), reason, 0.0)
            for node, reason in replies.items()
            if is_refusal(reason) and code_of(reason) is not Code.LOAD_TOO_SLOW
        }
        if refusing and len(refusing) == len(replies):
            return explained(say(Code.NO_HOST), list(refusing.values()))
        own = refusing.get(NodeId(allocation.node)) if allocation.session else None
        return Plain(f"{own.name} cannot run it: {own.why_not}" if own is not None else "")

    def _failure(self, instance: InstanceKey, reason: Reason, epoch: int = 0) -> Failure:
        allocation = self.decision.allocation(instance)
        has_ended = allocation.ended is not None and allocation.ended.epoch == epoch
        state = self.decision.state(instance)
        knows_members = features.MEMBERS.in_cluster(self.decision.cluster_version)
        return Failure(
            number=self.program.number,
            why=str(reason),
            cause=self.decision.stored_cause(reason),
            wall=self.decision.wall,
            declared_wall=self.program.declared_wall if self.rollout.overlaps else 0.0,
            slot=instance[1],
            node=allocation.ended.node if allocation.ended and has_ended else allocation.node,
            epoch=epoch,
            member=_blamed(state) if state and knows_members else "",
        )

    # --- rollback -----------------------------------------------------------------------------

    def why_no_rollback(self) -> str:
        """Why the good version cannot come back by itself; "" if it can."""
        good = self.rollout.good
        allocation = self.decision.allocation((self.name, "0"))
        if good is None:
            return "no version that was healthy can come back"
        has_good_data = rollouts.has_good_data(
            self.rollout, allocation, self.decision.stored.cluster
        )
        if good.task.volume != self.program.task.volume or not has_good_data:
            return "the new version may have migrated the data, and no earlier snapshot is kept"
        return ""

    def roll_back(self, good: Program, failure: Failure) -> PlannedChange:
        """The change that declares the good version again."""
        decision = self.decision
        failure = replace(failure, note=self._note_on_data())
        verdict = Verdict(state="rolled-back", why=failure.why)
        program = rollouts.returned(self.program, good, wall=decision.wall)
        allocations = [
            decision.allocation(each)
            for each in decision.stored.allocations
            if each[0] == self.name
        ]
        before = rollouts.with_verdict(self.rollout, verdict)
        rollout = rollouts.current(before, program, allocations, decision.stored.cluster)
        assert rollout is not None
        signal = self.signal(failure, returns_to=good.number)
        return self.verdict(replace(rollout, failure=failure), program, signals=(signal,))

    def _note_on_data(self) -> str:
        """What becomes of the data that the failed version has written."""
        instance = self.name, "0"
        if self.rollout.awaits_switch:
            return "the failed version has got no traffic"
        if self.rollout.overlaps and self.program.task.data:
            return "its data stay as the failed version has left them"
        if not self.decision.stored.is_gated(instance):
            return ""
        node = self.decision.allocation(instance).node
        host = self.decision.hosts.name(node)
        directory = self.program.task.data
        above, last = posixpath.split(directory)
        where = f"is set aside on {host}, in {posixpath.join(above, f'.{last}.muster')}"
        if self.program.task.data_engine:  # it is in the image
            where = f"is set aside on {host}, at the path that muster data {self.name} shows"
        if node not in self.decision.hosts:  # only a new replica sets it aside
            where = f"stays on {host}, which is down, in {directory}"
        since = datetime.fromtimestamp(self.program.declared_wall)
        until = datetime.fromtimestamp(self.decision.wall)
        return (
            "its data return to the snapshot from before; what the failed version wrote between "
            f"{since:%Y-%m-%d %H:%M:%S} and {until:%H:%M:%S} {where}"
        )

    # --- changes ------------------------------------------------------------------------------

    def signal(self, failure: Failure, *, returns_to: int = 0) -> ClusterSignal:
        """The signal about a failed rollout."""
        fields = {
            "name": self.name,
            "slot": failure.slot,
            "node": self.decision.hosts.name(failure.node),
            "number": failure.number,
            "why": failure.why,
            "note": failure.note,
            "returns_to": returns_to,
        }
        return ClusterSignal(ROLLOUT_FAILED, fields)

    def begin(self) -> PlannedChange | None:
        """Store the rollout; None if it is stored already. This holds also if a user has changed
        the program meanwhile, because so does an assignment of this decision."""
        entry = self.decision.stored.rollouts.get(self.name)
        if entry is not None and entry.record == self.rollout:
            return None
        revision = entry.revision if entry is not None else 0
        return PlannedChange(Put(ROLLOUTS + self.name, record_bytes(self.rollout), revision))

    def verdict(
        self,
        rollout: Rollout,
        program: Program | None = None,
        *,
        signals: tuple[ClusterSignal, ...] = (),
    ) -> PlannedChange:
        """Store these records, unless a user has changed the program meanwhile."""
        stored = self.decision.stored
        entry = stored.rollouts.get(self.name)
        program_key = PROGRAMS + self.name
        rollout_key = ROLLOUTS + self.name
        conditions = (
            Condition(program_key, "revision", "=", stored.programs[self.name].revision),
            Condition(rollout_key, "revision", "=", entry.revision if entry is not None else 0),
        )
        puts = [Put(rollout_key, record_bytes(rollout))]
        if program is not None:
            puts.append(Put(program_key, record_bytes(program)))
        return PlannedChange(Transaction(conditions, tuple(puts)), signals)


def _crashed_servers(program: Program, state: InstanceState) -> list[MemberState]:
    """The members with `start-first` that have crashed, and are not healthy again yet."""
    servers = starting_first(program.task)
    return [
        each for each in state.members if each.name in servers and each.failures and each.problem
    ]


def _why_candidates_are_late(state: InstanceState, reason: str, *, late_s: float) -> Reason:
    """`reason` with its details; "" if they are about to get the traffic."""
    if late := _troubled(state.candidates):
        return Plain(f"{reason}: {late.name}: {late.problem}")
    are_ready = all(each.serves or each.phase is MemberPhase.DONE for each in state.candidates)
    return "" if are_ready and late_s <= SWITCH_TIMEOUT_S else Plain(reason)


def _troubled(members: Iterable[MemberState]) -> MemberState | None:
    """The member that has failed for good, or else the first one with a problem."""
    troubled = (each for each in members if each.problem)
    return min(troubled, key=lambda each: each.phase is not MemberPhase.FAILED, default=None)


def _blamed(state: InstanceState) -> str:
    """`Failure.member`."""
    if candidate := _troubled(state.candidates):
        return Role.CANDIDATE.label(candidate.name)
    return next((each.name for each in state.members if each.problem), "")


def _how_it_ended(ended: InstanceEnd) -> Reason:
    if ended.was_interrupted:
        return Plain("it has failed before")
    code = ended.code or 0
    how = f"it ended with exit code {code}" if code >= 0 else f"it ended with signal {-code}"
    if ended.why and code_of(ended.reason) is not Code.LOAD_CRASHED and code < 0:
        return ended.reason  # the worker has ended it, and says why
    return prefixed(how, ended.reason) if ended.why else Plain(how)
