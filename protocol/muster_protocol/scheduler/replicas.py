"""Which hosts have the volumes of programs, and which get replicas, as one leader sees it.

`volumes.start_rules` decides where a program starts. This module knows the facts for that from the
workers' reports, and stores the newest replica of each program while it runs.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.exchange import DataOrder, HostData, Phase, SentReplica
from muster_protocol.programs.reasons import Code, Plain, Reason, cause_of, code_of
from muster_protocol.programs.records import (
    DATA,
    LIVE,
    NO_MARK,
    Allocation,
    NewestReplica,
    Program,
    StoredRecord,
    record_bytes,
)
from muster_protocol.programs.rollouts import is_gated
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.hand_over import (
    HandOver,
    best_target,
    copy_for_trial,
    hand_over,
    progress,
)
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.overview import DataView
from muster_protocol.scheduler.placement import NO_WORKER, Choice, copying, reasons, summary
from muster_protocol.scheduler.port_usage import lacks_port
from muster_protocol.scheduler.receivers import Receivers, for_replicas
from muster_protocol.scheduler.returning_hosts import ReturningHosts
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.scheduler.volume_events import VolumeEvents
from muster_protocol.scheduler.worker_sessions import WorkerSessions
from muster_protocol.store.commands import Put
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import SEEN_INTERVAL_S, DataChoice, KnownData, choose

RESUME_REPORT_TIMEOUT_S: Final = 20.0
"""No host can report its data while a recovered cluster is on hold. So all get at least this time
afterwards. Otherwise the first one would start a program, although another has newer data."""

CHOOSE_INTERVAL_S: Final = 2.0
"""How often the leader checks whether other hosts should get the replicas of a program."""

ON_TRIAL: Final = Plain("its new version stays on its host until the verdict")
OLDER: Final = "its muster-worker is older: restart it"
UNVERIFIED: Final = "its data were not verified, because one of the hosts has an older release"
EDITED: Final = "its volume was edited while it was stopped"

CUSTODIANS: Final = 2
"""So many other hosts keep the snapshot during a trial, if there are enough. Then the death of one
does not block the rollback."""

SECOND_CUSTODIAN_TIMEOUT_S: Final = 30.0
"""How long a program that is down waits for the copy to a second custodian. A full copy can take
hours, and one custodian is enough for a rollback."""


class Replicas:
    """The data of all programs, as one leader knows them, in one term."""

    def __init__(
        self, sessions: WorkerSessions, returning: ReturningHosts, *, boot_s: float
    ) -> None:
        self._returning = returning
        self._known = KnownData(boot_s=boot_s)
        """The facts that the decisions about all programs share."""
        self._left: Collection[NodeId] = ()
        self._led_since = math.inf
        self._boot_began = 0.0
        """After a hold, the hosts' time to boot counts from here at the earliest."""
        self.orders: dict[int, DataOrder] = {}
        """For each program that runs with data, by epoch. A new leader has none at first, and the
        hosts go on as before."""
        self.waits: dict[str, Reason] = {}
        """Why a program does not start yet, although hosts could run it."""
        self._sessions = sessions
        self._receivers: dict[InstanceKey, Receivers] = {}
        self._sync_requests: dict[str, int] = {}
        """How often somebody wanted a snapshot of a program at once."""
        self._verify: dict[tuple[str, int], int] = {}
        """`DataOrder.verify`, by name and epoch."""
        self._events = VolumeEvents(sessions)
        self._failed_custodians: dict[str, tuple[int, list[NodeId]]] = {}
        """By program: the epoch of its last run, and the hosts that took no copy since."""
        self._failures: dict[str, dict[str, str]] = {}
        """`DataView.failure`, by program and name of the host."""
        self._wanted_replicas: dict[InstanceKey, None] = {}
        """Those for which the last decision has called `request_replica`."""
        self.hand_overs: dict[str, HandOver] = {}
        """For programs that do not run, by name."""
        self._previous_hand_overs = self.hand_overs

    def bind(self, stored: StoredPrograms, hosts: Hosts) -> None:
        """Call this before each decision."""
        self._stored = stored
        self._hosts = hosts

    def for_query(self, stored: StoredPrograms, hosts: Hosts) -> Replicas:
        """A copy for `restrict` and `views`, so that a user's question leaves this one alone."""
        query = copy.copy(self)
        query.waits = dict(self.waits)
        query.bind(stored, hosts)
        return query

    # --- running programs -------------------------------------------------------------------

    def follow(
        self,
        names: Mapping[NodeId, str],
        *,
        left: Collection[NodeId],
        quorate_since: float,
        cluster_version: int,
        now: float,
        wall: float,
    ) -> list[PlannedChange]:
        """Begin a decision: choose who gets replicas of the running programs. Returns the changes
        that store the newest replicas. `left`: the nodes that have left the cluster."""
        self._left = left
        self._led_since = min(self._led_since, now)
        if self._stored.is_held:
            self._boot_began = wall - max(0.0, self._known.boot_s - RESUME_REPORT_TIMEOUT_S)
        self._known = replace(
            self._known,
            members=names,
            name=self._hosts.name,
            quorate_since=max(quorate_since, self._boot_began),
            cluster=self._stored.cluster,
            revision=self._stored.revision,
            wall=wall,
            returning=self._returning.with_volumes(),
            notes_imports=features.IMPORTS.in_cluster(cluster_version),
            is_new_leader=now < self._led_since + RESUME_REPORT_TIMEOUT_S,
        )
        changes = self._events.new(self._hosts.name, wall)
        self.waits = {}
        self.orders = {}
        self._previous_hand_overs = self.hand_overs
        self.hand_overs = {}
        for instance, entry in self._stored.allocations.items():
            program = self._stored.programs.get(instance[0])
            allocation = entry.record
            if program is None or program.record.data is None or allocation.origin is None:
                continue
            if allocation.session not in self._sessions.workers:
                continue  # it does not run, or its host has not reported to this leader yet
            report = self._report(allocation, instance[0])
            changes += self._store_newest(instance[0], entry.revision, allocation, report)
            self._note_failure(instance[0], entry, report)
            is_trial = self._stored.is_gated(instance)
            to = tuple[NodeId, ...]()
            if not is_trial:  # else the replicas keep the snapshot from before
                to = self._choose_receivers(instance, program.record, report, now=now)
            self.orders[entry.revision] = DataOrder(
                to=to,
                every_s=program.record.data.every_s,
                asked=self._sync_requests.get(instance[0], report.asked),
                lost=allocation.origin.lost,
                base=allocation.origin.base,
                verify=self._verify.get((instance[0], entry.revision), 0),
                is_trial=is_trial,
                rules=program.record.image_rules,
                precopy=self._needs_precopy(instance, program.record),
            )
        self._wanted_replicas = {}
        return changes

    def _needs_precopy(self, instance: InstanceKey, program: Program) -> bool:
        """Whether a program has to end on its host, but is too large for a snapshot."""
        allocation = self._stored.allocations[instance].record
        node = allocation.node
        return self._report(allocation, instance[0]).is_over_limit and (
            instance in self._stored.moves
            or allocation.version != program.version
            or self._hosts.drains(node)
            or bool(self._hosts.why_not_here(instance[0], program, node))
        )

    def _note_failure(self, name: str, entry: StoredRecord[Allocation], report: HostData) -> None:
        """Remember why a final snapshot has failed. The next run replaces this report."""
        state = self._sessions.workers[entry.record.session].states.get(entry.revision)
        if state is not None and state.phase is Phase.ENDED:
            failed = [each for each in report.replicas if each.why_not]
            self._failures[name] = {self._hosts.name(each.node): each.why_not for each in failed}

    def _report(self, allocation: Allocation, name: str) -> HostData:
        """What the host of a running program says of its volume. A session that is about to be
        closed counts, too: the last renewal of a worker reports who has the last snapshot."""
        worker = self._sessions.workers.get(allocation.session)
        nothing = HostData(name)
        return worker.data.get(name, nothing) if worker is not None else nothing

    def _store_newest(
        self, name: str, epoch: int, allocation: Allocation, report: HostData
    ) -> list[PlannedChange]:
        """The change that stores the newest replica of a running program. None is due if there is
        no newer one, and the store has heard of the program lately."""
        stored_newest = self._stored.data.get(name)
        known = self._known
        before = stored_newest.record if stored_newest is not None else NewestReplica()
        after = before
        is_new = before.term != epoch
        if is_new and allocation.origin is not None:
            base = allocation.origin.base
            wall = allocation.origin.wall
            after = NewestReplica(mark=base, wall=wall, nodes=(allocation.node,))
        replicas = [each for each in report.replicas if each.mark.term == epoch]
        best = max(replicas, key=lambda each: each.mark, default=SentReplica(NodeId("")))
        if best.mark >= after.mark:
            nodes = tuple(each.node for each in replicas if each.mark == best.mark)
            after = NewestReplica(mark=best.mark, wall=best.wall, nodes=nodes)
        had_outage = before.seen < known.quorate_since <= known.wall
        is_old = had_outage or abs(known.wall - before.seen) >= SEEN_INTERVAL_S
        # Only a session that is older than this record can show that there was no outage since.
        revision = stored_newest.revision if stored_newest is not None else 0
        is_old |= self._returning.newest_lease > revision
        # Without that term, the program has not started yet, as far as anybody knows.
        if report.mark.term != epoch or not (is_new or is_old or after.mark > before.mark):
            return []
        record = record_bytes(replace(after, term=epoch, seen=known.wall))
        return [PlannedChange(Put(DATA + name, record, revision))]

    def _is_drained(self, node: str) -> bool:
        """Whether an operator has drained this host, which may be off by now. A worker that only
        shuts down does not count, because no transfer should begin then."""
        hosts = self._hosts
        return node in self._stored.drains and (node not in hosts or hosts.drains(node))

    def _choose_receivers(
        self, instance: InstanceKey, program: Program, report: HostData, *, now: float
    ) -> tuple[NodeId, ...]:
        """The hosts that get replicas, and the one to which an operator moves the program."""
        name = instance[0]
        entry = self._stored.allocations[instance]
        hosts = self._hosts
        node = entry.record.node
        sent = {each.node: each.why_not for each in report.replicas}
        needs_precopy = self._needs_precopy(instance, program)
        if needs_precopy:  # these hosts do not refuse, and must not be replaced during the copy
            sent |= {each.node: "" for each in report.replicas if each.is_over_limit}
        receivers = self._receivers.get(instance)
        if receivers is None or receivers.epoch != entry.revision:
            receivers = Receivers(entry.revision, tuple(sent))
            self._receivers[instance] = receivers
        receivers.is_urgent &= report.asked < self._sync_requests.get(name, 0)
        if instance in self._wanted_replicas:
            receivers.trial_version = program.version
            receivers.is_urgent = True
            receivers.chosen = -math.inf
        if self._is_drained(node) and any(map(self._is_drained, receivers.to)):
            receivers.is_urgent = True  # the program can only leave for a host with a replica
            receivers.chosen = -math.inf
        if now - receivers.chosen >= CHOOSE_INTERVAL_S:
            self._choose_again(receivers, name, program, node=node, refusals=sent, now=now)
        move = self._stored.moves.get(instance)
        more = [each for each in self._known.members if move and hosts.name(each) == move.record]
        more = [each for each in more if each in hosts] or more  # not the host that it replaced
        # The program would stay down until every other receiver has caught up, too.
        to = more if needs_precopy and more else (*receivers.to, *more)
        return tuple(dict.fromkeys(each for each in to if each != node))

    def _choose_again(
        self,
        receivers: Receivers,
        name: str,
        program: Program,
        *,
        node: str,
        refusals: Mapping[NodeId, str],
        now: float,
    ) -> None:
        """Hosts with the newest replicas come first, because they need the least data. `node`: the
        program's host. `refusals`: why it could not send to a host."""
        hosts = self._hosts
        receivers.to = tuple(filter(self._may_return, receivers.to))
        choices = for_replicas(hosts.evaluate(name, program, instead=node))
        choices = [each for each in choices if each.node not in ("", node)]
        choices = [
            replace(each, why_not=each.why_not or refusals.get(each.node, ""))
            for each in receivers.admit(choices, hosts)
        ]
        marks = {each: volume.mark for each, volume in hosts.data(name, program).items() if volume}
        choices.sort(key=lambda each: marks.get(each.node, NO_MARK), reverse=True)
        receivers.refusals = reasons([each for each in choices if each.why_not])
        assert program.data is not None
        wanted = program.data.copies
        if receivers.trial_version == program.version:  # a trial cannot wait for a host to boot
            receivers.to = tuple(each for each in receivers.to if each in hosts)
            wanted = max(wanted, CUSTODIANS)
        others = {
            each.node: each.why_not
            for each in receivers.prefer_free_ports(choices, wanted)
            if not hosts.is_drained(each.node)
        }
        receivers.choose(others, wanted, boot_s=self._known.boot_s, now=now)

    def _may_return(self, node: NodeId) -> bool:
        """Whether a host is there or could boot: it has neither left, nor been replaced."""
        hosts = self._hosts
        present = (hosts.name(each) for each in self._known.members if each in hosts)
        return node in hosts or not (node in self._left or hosts.name(node) in present)

    # --- programs that should start, or move ------------------------------------------------

    def _volumes(
        self, name: str, program: Program, allocation: Allocation
    ) -> dict[NodeId, HostData | None]:
        """The volume of a free program on each host that has checked it."""
        volumes = self._hosts.data(name, program)
        epoch = allocation.ended.epoch if allocation.ended else 0
        # The last host knows first which replicas are complete, and it may have left since. But a
        # host that has no volume any more, or a changed one, knows that best.
        reports = [each.data[name] for each in self._sessions.workers.values() if name in each.data]
        for replica in [replica for report in reports for replica in report.replicas]:
            own = volumes.get(replica.node)
            if (
                own
                and not own.is_changed
                and replica.mark.term == epoch
                and replica.mark >= own.mark
            ):
                verified = max(own.verified if replica.mark == own.mark else 0.0, replica.verified)
                volumes[replica.node] = replace(
                    own, mark=replica.mark, wall=replica.wall, verified=verified
                )
        return volumes

    def choose(self, name: str, program: Program, allocation: Allocation) -> DataChoice:
        """Where a free program may start, and with which data."""
        hosts = self._hosts
        stored_newest = self._stored.data.get(name)
        found = self._volumes(name, program, allocation)
        running = hosts.strays(name, program)
        home = next((node for node in found if [hosts.name(node)] == running), None)
        if home is not None and found[home] is None:
            found[home] = HostData(name)  # the unit runs there, and has written nothing yet
        known = replace(
            self._known,
            found=found,
            newest=stored_newest.record if stored_newest and allocation.origin else NewestReplica(),
            home=home or allocation.node,
            is_gated=is_gated(self._stored.rollout(name), allocation, self._stored.cluster),
            was_steady=self._returning.has_lease_since(
                stored_newest.revision if stored_newest else 0
            ),
        )
        assert program.data is not None
        has_files = any(each is not None and each.wall for each in found.values())
        if program.task.units and not (has_files or allocation.origin or program.data.use):
            # The service would go on, and its real data would be safe nowhere.
            return DataChoice(why_not=self._why_no_files(name, program, found))
        choice = choose(program.data, allocation, known)
        is_open = program.data.use_wall > (allocation.origin.use_wall if allocation.origin else 0.0)
        if is_open and (chosen := self._refusing(name, program, found, program.data.use)):
            return DataChoice(
                why_not=summary(Plain(f"{reasons(chosen)}; {choice.why_not}"), chosen)
            )
        return choice

    def _refusing(
        self, name: str, program: Program, checked: Collection[NodeId], only: str | None = None
    ) -> list[Choice]:
        """The hosts that may not check a program's volume. `only`: a host's name."""
        hosts = self._hosts
        others = [each for each in hosts.evaluate(name, program) if each.node not in checked]
        there = [each for each in others if each.node in hosts and only in (None, each.name)]
        return [each for each in there if not hosts.why_not_here(name, program, each.node)]

    def _why_no_files(self, name: str, program: Program, checked: Collection[NodeId]) -> Reason:
        """Why a unit does not start whose files no host reports. A host that may not check for them
        may have them, so its reason comes first."""
        where = " or ".join(program.task.volume)
        refusing = self._refusing(name, program, checked)
        if not refusing:
            reason = f"no host has files in {where}: correct this, or choose a host"
            return Plain(f"{reason}: muster data use {name} HOST")
        others = f"; no other host has files in {where}" if checked else ""
        return summary(Plain(reasons(refusing) + others), refusing)

    def start_fields(
        self, name: str, program: Program, allocation: Allocation, node: NodeId
    ) -> dict[str, str]:
        """The data of the signal about a free program that starts on this host."""
        data = self._volumes(name, program, allocation).get(node)
        if not data or data.mark.number != LIVE or not allocation.ended:
            return {}
        if data.edits or allocation.ended.node == node:
            return {"note": EDITED} if data.edits else {}
        senders = [
            each for each in self._sessions.workers.values() if each.node == allocation.ended.node
        ]
        warning = "".join(each.data[name].warning for each in senders if name in each.data)
        if program.task.data_engine:  # its final snapshot is verified while it runs
            return {}
        note = warning if data.verified else UNVERIFIED
        return {"note": note} if note else {}

    def hand_over(
        self, instance: InstanceKey, program: Program, allocation: Allocation
    ) -> tuple[NodeId | None, Reason]:
        """Bring the volume of a free program to the host that an operator has chosen, or else to
        one that can run it. Returns that host once it has the data, or else a note; "" if there is
        nothing to do."""
        name = instance[0]
        hosts = self._hosts
        move = self._stored.moves.get(instance)
        choices = hosts.evaluate(name, program)
        volumes = self._volumes(name, program, allocation)
        if any(code_of(each.why_not) is Code.UNCHECKED for each in choices):
            return None, say(Code.CHECKING) if move else ""
        data = self.choose(name, program, allocation)
        former = self._previous_hand_overs.get(name)
        target = (
            best_target(choices, volumes, former) if program.data and program.data.copies else None
        )
        if move is not None:
            chosen = (each for each in choices if each.name == move.record)
            target = next(chosen, Choice(NodeId(""), move.record, NO_WORKER, 0.0))
        if target is None:
            return None, ""
        order = hand_over(data, volumes, target.node)
        if self._needs_copy_for_trial(name, choices, data, target):
            order = copy_for_trial(data, volumes, target.node, former)
        reason = target.why_not or data.why_not
        if order is None and not reason:
            if target.node in data.nodes:
                return target.node, ""
            reason = Plain("no host has all that it wrote: start it first")
        if order is not None and not reason and hosts.is_older(order.node):
            reason = Plain(f"{hosts.name(order.node)} has its data, and {OLDER}")
        if reason or order is None or hosts.is_older(target.node):
            note = summary(Plain(f"it cannot move to {target.name}: {reason or OLDER}"), [target])
            return None, note if move else ""
        self.hand_overs[name] = order
        return None, progress(volumes.get(order.node), target)

    def _needs_copy_for_trial(
        self, name: str, choices: Sequence[Choice], data: DataChoice, target: Choice
    ) -> bool:
        """Whether a busy port or a failed disk blocks a host with the newest data. The target then
        gets a copy even if no host has all that the program wrote, as after a failover."""
        is_blocked = any(
            lacks_port(each.why_not) or self._hosts.disk_error(each.node, name)
            for each in choices
            if each.node in data.nodes
        )
        return is_blocked and target.node not in data.nodes and data.origin.base != NO_MARK

    def add_custodian(self, name: str, program: Program, allocation: Allocation) -> Reason:
        """Copy the data of a free program to one more host, if fewer than `CUSTODIANS` keep them
        during its trial. Returns a note while that goes on; "" if no copy is needed or possible."""
        hosts = self._hosts
        data = self.choose(name, program, allocation)
        if (
            not 0 < len(data.nodes) <= CUSTODIANS
            or data.origin.is_told
            or data.origin.base == NO_MARK
        ):
            return ""
        down_since = max(program.declared_wall, allocation.ended.wall if allocation.ended else 0.0)
        if len(data.nodes) > 1 and self._known.wall - down_since > SECOND_CUSTODIAN_TIMEOUT_S:
            return ""
        volumes = self._volumes(name, program, allocation)
        former = self._previous_hand_overs.get(name)
        failed = self._failed_targets(name, allocation, [volumes.get(node) for node in data.nodes])
        choices = [
            each
            for each in for_replicas(hosts.evaluate(name, program))
            if not (each.why_not or each.node in data.nodes or hosts.is_older(each.node))
        ]
        target = best_target([each for each in choices if each.node not in failed], volumes, former)
        if target is None and len(data.nodes) == 1:  # it cannot start without one, so try again
            target = best_target(choices, volumes, former)
        if target is None:
            return ""
        order = copy_for_trial(data, volumes, target.node, former)
        if hosts.is_older(order.node):
            return ""
        self.hand_overs[name] = order
        return "" if target.node in failed else progress(volumes.get(order.node), target)

    def _failed_targets(
        self, name: str, allocation: Allocation, reports: Sequence[HostData | None]
    ) -> list[NodeId]:
        """The hosts that have refused a copy since the program ended. A sender reports only its
        newest attempt, so two such hosts would otherwise take turns for ever."""
        epoch = allocation.ended.epoch if allocation.ended else 0
        since, earlier = self._failed_custodians.get(name, (epoch, []))
        latest = {each.node: each.why_not for data in reports if data for each in data.replicas}
        failed = [node for node in earlier if since == epoch and node not in latest]
        failed += [node for node, reason in latest.items() if reason]
        self._failed_custodians[name] = epoch, failed
        return failed

    def has_chosen_custodians(self, instance: InstanceKey, program: Program) -> bool:
        """Whether `request_replica` has had its effect, which takes one more decision."""
        receivers = self._receivers.get(instance)
        return receivers is not None and receivers.trial_version == program.version

    def restrict(
        self,
        instance: InstanceKey,
        program: Program,
        allocation: Allocation,
        choices: Sequence[Choice],
    ) -> list[Choice]:
        """These choices, with the reason of each host that may not get the program because of its
        data."""
        if allocation.session:
            lacks = self._lacks(instance, allocation) | self._lacks_precopy(instance, allocation)
        elif allocation.origin and self._hosts.is_checking(allocation.node, instance[0], program):
            # Its last host may have edits. Nothing else waits for a host that is drained.
            lacks = dict.fromkeys((each.node for each in choices), say(Code.UNCHECKED))
        else:
            choice = self.choose(instance[0], program, allocation)
            self.waits[instance[0]] = choice.why_not
            reason = choice.why_not or Plain(
                "another host has newer data, or somebody has chosen others"
            )
            if code_of(reason) in (Code.UNCHECKED, Code.PULLING, Code.LOAD_BLOCKED):
                reason = Plain(str(reason))  # it quotes another host, and these do not get ready
            lacks = {each.node: reason for each in choices if each.node not in choice.nodes}
        return [replace(each, why_not=each.why_not or lacks.get(each.node, "")) for each in choices]

    def request_replica(
        self, instance: InstanceKey, allocation: Allocation
    ) -> dict[NodeId, Reason]:
        """Why each other host that is there has no replica of a running program; "" if it has one.
        From now on, `CUSTODIANS` hosts get one. Those that are away are replaced at once."""
        self._wanted_replicas[instance] = None
        lacks = self._lacks(instance, allocation)
        return {
            node: reason
            for node, reason in lacks.items()
            if node != allocation.node and node in self._hosts
        }

    def _lacks(self, instance: InstanceKey, allocation: Allocation) -> dict[NodeId, Reason]:
        """Why a running program cannot leave its host for each other one. It only leaves for a host
        that has a replica of this run, so that the last snapshot is small."""
        if self._stored.is_gated(instance):
            return {**dict.fromkeys(self._known.members, ON_TRIAL), NodeId(allocation.node): ""}
        epoch = self._stored.allocations[instance].revision
        to = self.orders.get(epoch, DataOrder()).to
        lacks: dict[NodeId, Reason] = dict.fromkeys(self._known.members, say(Code.NO_REPLICA))
        lacks |= {node: copying(self._hosts.name(node)) for node in to}
        report = self._report(allocation, instance[0])
        for each in report.replicas:
            if report.disk_error and each.mark.term == epoch:
                lacks[each.node] = ""  # snapshots of a running program fail on that disk
            elif each.why_not or (each.mark.term == epoch and not each.is_verifying):
                lacks[each.node] = Plain(each.why_not)
            elif each.missing_bytes:
                lacks[each.node] = copying(self._hosts.name(each.node), each.missing_bytes)
        return lacks | {NodeId(allocation.node): ""}

    def _lacks_precopy(self, instance: InstanceKey, allocation: Allocation) -> dict[NodeId, Reason]:
        """Replaces the reasons of `_lacks` for the move of a volume beyond the limits. The program
        runs until all receivers have their pre-copy, because each gets the final snapshot."""
        order = self.orders.get(self._stored.allocations[instance].revision, DataOrder())
        report = self._report(allocation, instance[0])
        if not report.is_over_limit:
            return {}
        # A new connection has not met the limit yet, and may report an old replica of this run.
        affected = [each for each in report.replicas if each.is_over_limit or not each.why_not]
        pending = [each for each in affected if each.node in order.to and not each.is_precopied]
        ready = order.to if order.precopy and not pending else ()
        return {
            each.node: ""
            if each.node in ready
            else copying(self._hosts.name(each.node), each.missing_bytes)
            for each in affected
        }

    def request_snapshot(self, name: str, stored: StoredPrograms, *, verify: bool) -> None:
        """Somebody wants a snapshot of this program at once. `verify`: after a scrub."""
        entry = stored.allocations.get((name, "0"))
        if entry is not None and entry.record.session in self._sessions.workers:
            # Above all that its host has answered, also to a former leader.
            asked = self._report(entry.record, name).asked
            self._sync_requests[name] = max(self._sync_requests.get(name, 0), asked) + 1
            if receivers := self._receivers.get((name, "0")):
                receivers.is_urgent = True
                receivers.chosen = -math.inf  # or a drained host could take the snapshot first
            if verify:
                self._verify = {key: at for key, at in self._verify.items() if key[0] != name}
                self._verify[name, entry.revision] = self._sync_requests[name]

    def views(self) -> dict[str, DataView]:
        """All that users may see."""
        stored = self._stored
        workers = self._sessions.workers.values()
        views = {}
        for name in [name for name, each in stored.programs.items() if each.record.data]:
            stored_newest = stored.data.get(name)
            receivers = self._receivers.get((name, "0"))
            runs = receivers is not None and receivers.epoch in self.orders
            reason: Reason = (
                Plain(receivers.refusals) if receivers and runs else self.waits.get(name, "")
            )
            failures = self._failures.get(name, {})
            views[name] = DataView(
                newest=stored_newest.record if stored_newest is not None else None,
                hosts={each.node: each.data[name] for each in workers if name in each.data},
                asked=self._sync_requests.get(name, 0),
                why_not=str(reason),
                cause=cause_of(reason),
                verify=self._verify.get((name, receivers.epoch), 0) if receivers else 0,
                failure="; ".join(f"{host}: {text}" for host, text in failures.items()),
                failed_on=tuple(failures),
            )
        return views
