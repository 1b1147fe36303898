"""The orders of one worker, and their digest, from the outcome of the newest decision.

The leader needs every worker's digest after each decision, and hashing whole tasks would be too
slow. So it makes an *outline*, which names records by their revisions. The digest is the hash of
the outline, and the orders are written from the outline and those records alone.

Only `_for_start` reads more. A worker acts on the first order that it gets for an instance, so what
matters only to the start needs no new digest.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.exchange import (
    CheckProgram,
    DataOrder,
    Order,
    RunInstance,
    RunOrder,
    StopInstance,
    digest_of,
)
from muster_protocol.programs.images import ImageLookup
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.overlap import starting_first
from muster_protocol.programs.records import Program, StoredRecord
from muster_protocol.programs.rollouts import migration_wait_s
from muster_protocol.programs.side_members import side_members
from muster_protocol.programs.slots import in_slot
from muster_protocol.programs.workloads import is_group
from muster_protocol.scheduler.backends import start_delay_s
from muster_protocol.scheduler.checks import Checks, never_runs
from muster_protocol.scheduler.held import is_superseded, may_stay
from muster_protocol.scheduler.images import Images
from muster_protocol.scheduler.list_holders import ListHolders
from muster_protocol.scheduler.member_runs import run_orders
from muster_protocol.scheduler.outcome import Outcome
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.scheduler.worker_sessions import ReportedWorker


class _Assigned(msgspec.Struct, frozen=True, array_like=True):
    epoch: int
    program_revision: int
    is_stopping: bool
    version: int


class _Checked(msgspec.Struct, frozen=True, array_like=True):
    name: str
    program_revision: int
    asked: float
    only_build: bool
    fetches_blobs: bool


class Outline(msgspec.Struct, frozen=True):
    """Everything that a worker's orders follow from."""

    assigned: list[_Assigned]
    unexpected: list[int]
    """The epochs that the worker reports, although the store has not given them to it."""
    checked: list[_Checked]
    data: dict[int, DataOrder]
    """By epoch. Without one, a host goes on as a former leader has said."""
    sends: list[tuple[str, DataOrder | None]]
    lookups: tuple[ImageLookup, ...]
    session_revision: int
    """With this, the worker hears at once of its terms, its extension and a pause."""
    has_side: bool
    """The orders of groups name their side members."""
    runs: dict[int, dict[str, RunOrder]] = {}
    """By the epoch of their group."""
    marks_versions: bool = False
    """All hosts would keep the snapshots from before new versions."""
    volumes: dict[str, tuple[str, ...]] = {}
    """`CheckProgram.other_volumes`, if a check needs them."""

    def digest(self) -> bytes:
        """The hash of all fields, in the form that release 0.5.0 hashes, too."""
        fields = msgspec.structs.asdict(self) | {"data": list(self.data.values())}
        for later in ("has_side", "runs", "marks_versions", "volumes"):
            if not fields[later]:
                del fields[later]
        return digest_of(list(fields.values()))


class Orders(msgspec.Struct, frozen=True):
    """Writes the orders of one leader. Users may ask for checks and images between decisions."""

    survey: Survey
    checks: Checks
    images: Images
    lists: ListHolders
    cluster_version: Callable[[], int]

    def outline(self, session: str, stored: StoredPrograms, outcome: Outcome) -> Outline:
        """Outline this session's orders. `stored` may be newer than `outcome`."""
        worker = self.survey.sessions.workers[session]
        host = outcome.names.get(worker.node, "")
        assigned = []
        for instance, entry in self.survey.held_in(stored).by_session.get(session, ()):
            program = stored.programs.get(instance[0])
            revision = program.revision if program is not None else 0
            is_stopping = instance in outcome.stopping
            assigned.append(_Assigned(entry.revision, revision, is_stopping, entry.record.version))
        epochs = {row.epoch: None for row in assigned}
        unexpected = [
            epoch
            for epoch, state in worker.states.items()
            if epoch not in epochs and not may_stay(state, stored)
        ]
        names = self.checks.of(worker, host, stored)
        checked = [self._checked(name, stored.programs[name], worker, host) for name in names]
        orders = outcome.data_orders
        data = {epoch: orders[epoch] for epoch in epochs if epoch in orders} if orders else {}
        sends = [
            (name, each.order if each.node == worker.node else None)
            for name, each in outcome.hand_overs.items()
        ]
        revision = stored.sessions[session].revision + (
            stored.pause.revision if stored.pause else 0
        )
        lookups = self.images.of(worker)
        has_side = features.SIDE_MEMBERS.in_cluster(self.cluster_version())
        has_side &= worker.renew.knows(features.SIDE_MEMBERS)
        runs = run_orders(stored, session)
        marks = features.SNAPSHOT_FILES.in_cluster(self.cluster_version())
        outline = Outline(
            assigned, unexpected, checked, data, sends, lookups, revision, has_side, runs, marks
        )
        is_known = features.LINKED_VOLUMES.in_cluster(self.cluster_version())
        is_known &= worker.renew.knows(features.LINKED_VOLUMES)
        if is_known and any(_has_new_volume(name, stored) for name in names):
            used = (name for name in stored.data if name in stored.programs)
            volumes = {name: stored.programs[name].record.task.volume for name in used}
            return replace(outline, volumes=volumes)
        return outline

    def _checked(
        self, name: str, entry: StoredRecord[Program], worker: ReportedWorker, host: str
    ) -> _Checked:
        fetches = bool(entry.record.task.blobs) and not never_runs(entry.record, worker, host)
        asked = self.checks.asked_at(name)
        return _Checked(name, entry.revision, asked, self.checks.is_only_build(name), fetches)

    def write(self, outline: Outline, session: str, stored: StoredPrograms) -> tuple[Order, ...]:
        """The orders for an outline that was made from the same records."""
        states = self.survey.sessions.workers[session].states
        held = self.survey.held_in(stored).by_session.get(session, ())
        orders: list[Order] = []
        for (instance, _), row in zip(held, outline.assigned, strict=True):
            entry = stored.programs.get(instance[0])
            if entry is None or not entry.record.is_wanted or row.is_stopping:
                orders.append(StopInstance(*instance, row.epoch))
            else:
                run = _run(instance, row, entry.record, outline.data.get(row.epoch))
                if row.epoch in outline.runs:
                    run = replace(run, runs=outline.runs[row.epoch])
                if outline.marks_versions and entry.record.image_rules is not None:
                    run = replace(run, marks_versions=True)
                order = run if row.epoch in states else _for_start(run, stored, self.lists)
                orders.append(_with_side(order, entry.record) if outline.has_side else order)
        unexpected = (states[epoch] for epoch in outline.unexpected)
        orders += (StopInstance(state.name, state.slot, state.epoch) for state in unexpected)
        sends = dict(outline.sends)
        for check in outline.checked:
            program = stored.programs[check.name].record
            others = outline.volumes if _has_new_volume(check.name, stored) else {}
            order = _check(check, program, sends.get(check.name))
            orders.append(replace(order, other_volumes=others))
        return tuple(orders)


def _has_new_volume(name: str, stored: StoredPrograms) -> bool:
    return bool(stored.programs[name].record.task.data) and name not in stored.data


def _run(key: InstanceKey, row: _Assigned, program: Program, data: DataOrder | None) -> RunInstance:
    program = in_slot(program, key[1])
    task = program.task
    digests = digests_of(program) if is_group(task) and row.version == program.version else None
    return RunInstance(*key, row.epoch, row.version, task, data=data, digests=digests)


def _for_start(run: RunInstance, stored: StoredPrograms, lists: ListHolders) -> Order:
    """The order for an instance that its worker has not reported yet. It must know its data."""
    instance = run.name, run.slot
    allocation = stored.allocations[instance].record
    program = stored.programs[run.name].record
    if is_superseded(allocation, program, stored.rollout(run.name)):
        return StopInstance(*instance, run.epoch)
    if run.data is None and (origin := allocation.origin) is not None:
        data = DataOrder(lost=origin.lost, base=origin.base, rules=program.image_rules)
        run = replace(run, data=replace(data, is_trial=stored.is_gated(instance)))
    if run.digests is None and is_group(run.task):
        run = replace(run, digests=digests_of(in_slot(program, run.slot)))
    return run if lists.knows_all_lists else replace(run, delay_s=start_delay_s(stored, instance))


def _with_side(order: Order, program: Program) -> Order:
    if not isinstance(order, RunInstance) or order.digests is None:
        return order
    digests = replace(order.digests, side=side_members(program))
    if starting_first(program.task):
        wait_s = migration_wait_s(program)
        digests = replace(digests, migration_wait_s=wait_s, is_returned=program.is_returned)
    return replace(order, digests=digests)


def _check(row: _Checked, program: Program, send: DataOrder | None) -> CheckProgram:
    task = program.task
    if task.blobs and not row.fetches_blobs:
        task = replace(task, blobs={}, deps=None)
    return CheckProgram(
        row.name,
        program.version,
        task,
        row.asked,
        program.alike_since,
        send,
        may_load=True,
        only_build=row.only_build,
        rules=program.image_rules,
    )
