"""The history of moves: which programs and agents move between hosts, and how each move ended.

The leader decides about moves and makes them (`scheduler.plan`). It publishes a signal for each
step (`scheduler.overview`). So every node can show the same moves, and a new leader forgets none.

Each action records one step of a move, and has the name of what the cluster does in that step.
"""

from __future__ import annotations

import functools
import statistics
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster.runtime.sensors import at_polls
from muster.runtime.supervisor import AgentSpec
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import MusterError
from muster_protocol.programs.exchange import Phase
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.scheduler.ports import MoveHistoryContext
    from muster_protocol.scheduler.overview import Overview

HISTORY_MAX: Final = 100
ASK_LEADER_INTERVAL_S: Final = 30.0
"""How often this node asks the leader which programs cannot leave their host."""

PROGRESS_INTERVAL_S: Final = 5.0
OVERDUE_AFTER_S: Final = 30.0
"""A move that takes longer is logged once. Even the programs of a dead host move within 12 s."""

ActionResult = tuple[Any, tuple[Effect, ...]]


class Moving(msgspec.Struct, frozen=True):
    """A move that is in progress. `to`: "" until the leader has chosen the host."""

    name: str
    slot: str
    node: str
    why: str = ""
    to: str = ""
    wall: float = 0.0
    is_reported: bool = False
    reason_code: str = Code.OTHER.value


class Moved(msgspec.Struct, frozen=True):
    """A move that has ended. `to`: "" if it was cancelled. `lost_since`, `lost_until`: when the
    program made the changes that it lacks now."""

    name: str
    slot: str
    node: str
    to: str
    why: str
    took_s: float
    wall: float
    lost_since: float = 0.0
    lost_until: float = 0.0
    reason_code: str = Code.OTHER.value


class Migrations(msgspec.Struct, frozen=True):
    """The state of this component. `waiting`: programs that should leave their host, and why they
    cannot."""

    active: tuple[Moving, ...] = ()
    history: tuple[Moved, ...] = ()
    waiting: dict[str, Reason] = {}
    slow: tuple[str, ...] = ()
    """Hosts to which moves take long. `muster move` without `--to` prefers others."""


class MoveStep(msgspec.Struct, frozen=True):
    """The data of a signal about a move: see `plan.loss`."""

    name: str
    slot: str
    node: str
    previous: str = ""
    why: str = ""
    took_s: float = 0.0
    lost: str = ""
    lost_since: float = 0.0
    lost_until: float = 0.0
    reason_code: str = Code.OTHER.value


class Waiting(msgspec.Struct, frozen=True):
    """A reading of `MigrationOpportunitySensor`. `running`: names and slots of instances."""

    programs: dict[str, Reason]
    running: tuple[tuple[str, str], ...]


class Overdue(msgspec.Struct, frozen=True):
    """A reading of `StateTransferProgressSensor`."""

    names: tuple[str, ...]


class Slow(msgspec.Struct, frozen=True):
    """A reading of `MigrationPerformanceSensor`."""

    hosts: tuple[str, ...]


def spec(node: MoveHistoryContext) -> AgentSpec:
    """How a node makes this component."""

    async def overview() -> Overview | None:
        worker_link = node.worker_link()
        now = node.clock.now()
        if worker_link is None or not node.verdict().may_act:
            return None
        try:
            return await worker_link.overview(deadline=now + PROGRESS_INTERVAL_S)
        except MusterError:
            return None  # there is no leader now

    latest: MoveHistory | None = None

    def make() -> MoveHistory:
        nonlocal latest
        latest = MoveHistory(
            overview=overview,
            wall=node.clock.wall,
            state=latest.state if latest is not None else None,
        )
        return latest

    return AgentSpec(MoveHistory.name, make)


class MoveHistory(Agent):
    """The component `migration`: follows the moves of programs, and plans none itself."""

    name = "migration"
    state_schema = Migrations

    def __init__(
        self,
        *,
        overview: Callable[[], Awaitable[Overview | None]],
        wall: Callable[[], float],
        state: Migrations | None = None,
    ) -> None:
        """`overview`: the leader's view of all programs; None if there is none now."""
        step = functools.partial(action, params=MoveStep)
        self.routes = {
            "cluster.agent.displaced": step(name="PlanAgentMigration")(self._planned),
            "cluster.agent.moved": step(name="ExecuteStatefulMigration")(self._assigned),
            "cluster.agent.settled": step(name="ValidateMigrationSuccess")(self._completed),
            "cluster.agent.stayed": step(name="RollbackFailedMigration")(self._stayed),
        }
        self.readings = {
            "MigrationOpportunitySensor": action(name="NoteOpportunities", params=Waiting)(
                _note_waiting
            ),
            "StateTransferProgressSensor": action(name="ReportProgress", params=Overdue)(
                _report_overdue
            ),
            "MigrationPerformanceSensor": action(name="OptimizeMigrationRoutes", params=Slow)(
                _note_slow_hosts
            ),
        }
        self.sensors = (
            at_polls(ASK_LEADER_INTERVAL_S, "MigrationOpportunitySensor", self.ask_leader),
            at_polls(PROGRESS_INTERVAL_S, "StateTransferProgressSensor", self._read_overdue),
            at_polls(PROGRESS_INTERVAL_S, "MigrationPerformanceSensor", self._read_slow),
        )
        super().__init__(state=state)
        self._overview = overview
        self._wall = wall

    def statistics(self) -> Mapping[str, Any]:
        state: Migrations = self.state
        return {
            "active": len(state.active),
            "finished": len(state.history),
            "waiting": len(state.waiting),
        }

    # --- the steps of a move ------------------------------------------------------------------

    def _planned(self, state: Migrations, step: MoveStep, _context: ActionContext) -> ActionResult:
        moving = Moving(
            step.name,
            step.slot,
            step.node,
            step.why,
            wall=self._wall(),
            reason_code=step.reason_code,
        )
        return replace(state, active=(*_without(state, step), moving)), ()

    def _assigned(self, state: Migrations, step: MoveStep, _context: ActionContext) -> ActionResult:
        active = tuple(
            replace(move, to=step.node) if _is_of(move, step) else move for move in state.active
        )
        return replace(state, active=active), ()

    def _completed(
        self, state: Migrations, step: MoveStep, _context: ActionContext
    ) -> ActionResult:
        reason = f"{step.why}; {step.lost}" if step.lost else step.why
        moved = Moved(
            step.name, step.slot, step.previous, step.node, reason, step.took_s, self._wall(),
            step.lost_since, step.lost_until, step.reason_code,
        )  # fmt: skip
        return _ended(state, step, moved)

    def _stayed(self, state: Migrations, step: MoveStep, _context: ActionContext) -> ActionResult:
        stayed = Moved(step.name, step.slot, step.node, "", step.why, 0.0, self._wall())
        return _ended(state, step, replace(stayed, reason_code=step.reason_code))

    # --- sensors --------------------------------------------------------------------------------

    async def ask_leader(self) -> Waiting | None:
        """Ask the leader which programs cannot leave their host. None if there is none now."""
        overview = await self._overview()
        if overview is None:
            return None
        return Waiting(
            {
                instance.name: instance.reason
                for instance in overview.instances
                if instance.epoch and instance.note
            },
            tuple(
                (instance.name, instance.slot)
                for instance in overview.instances
                if instance.state is not None and instance.state.phase is Phase.RUNNING
            ),
        )

    def _read_overdue(self) -> Overdue | None:
        now = self._wall()
        active = self.state.active
        names = [
            move.name
            for move in active
            if now - move.wall > OVERDUE_AFTER_S and not move.is_reported
        ]
        return Overdue(tuple(names)) if names else None

    def _read_slow(self) -> Slow | None:
        """Hosts whose moves take more than twice as long as usual, and at least a second."""
        took: dict[str, list[float]] = {}
        for moved in self.state.history:
            if moved.to:
                took.setdefault(moved.to, []).append(moved.took_s)
        if len(took) < 2:
            return None
        medians = {host: statistics.median(times) for host, times in took.items()}
        usual = statistics.median(medians.values())
        return Slow(tuple(host for host in medians if medians[host] > max(1.0, 2 * usual)))


def _ended(state: Migrations, step: MoveStep, moved: Moved) -> ActionResult:
    history = (*state.history, moved)[-HISTORY_MAX:]
    return replace(state, active=_without(state, step), history=history), ()


def _without(state: Migrations, step: MoveStep) -> tuple[Moving, ...]:
    return tuple(move for move in state.active if not _is_of(move, step))


def _is_of(moving: Moving, step: MoveStep) -> bool:
    return (moving.name, moving.slot) == (step.name, step.slot)


def _note_waiting(state: Migrations, reading: Waiting, _context: ActionContext) -> ActionResult:
    """Take the leader's view. A move has ended if its instance runs, even if a leader died before
    it could publish that."""
    active = tuple(
        move for move in state.active if not (move.to and (move.name, move.slot) in reading.running)
    )
    return replace(state, active=active, waiting=reading.programs), ()


def _report_overdue(state: Migrations, reading: Overdue, _context: ActionContext) -> ActionResult:
    active = tuple(
        replace(move, is_reported=move.is_reported or move.name in reading.names)
        for move in state.active
    )
    fields = {"programs": list(reading.names)}
    return replace(state, active=active), (Notify("migration.slow", Severity.WARNING, fields),)


def _note_slow_hosts(state: Migrations, reading: Slow, _context: ActionContext) -> ActionResult:
    return replace(state, slow=reading.hosts), ()
