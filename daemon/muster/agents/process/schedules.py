"""The periodic actions of one agent (`Agent.schedules`): when each runs next, and which fail.

The next run of each is saved with the state, so a schedule keeps its rhythm after a failover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from muster.runtime.agent import Agent, Tick
from muster.runtime.directives import Schedule
from muster_protocol.agents.call_failures import is_answer
from muster_protocol.agents.link import failure
from muster_protocol.agents.planned import ENDED, PlannedAction
from muster_protocol.agents.state import SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused


class Schedules:
    """The saved form of one agent's schedules. `Plans` has their timers."""

    def __init__(self, agent: Agent, *, wall: Callable[[], float]) -> None:
        self._agent = agent
        self._wall = wall
        self._loaded: list[SavedTimer] = []
        """Saved runs whose schedules have not started here yet."""
        self._next_runs: dict[int, SavedTimer] = {}
        """By the index of the schedule."""
        self._failing: dict[int, PlannedAction] = {}
        """The schedules whose last run has failed, by index."""

    @property
    def size(self) -> int:
        """Their bytes in the saved state."""
        if not self._next_runs:  # each event asks, and most agents have no schedules
            return 0
        return sum(len(encode(timer)) for timer in self._next_runs.values())

    def saved(self) -> Iterable[SavedTimer]:
        """The next run of each, as it is saved."""
        return self._next_runs.values()

    def failing(self) -> Iterable[PlannedAction]:
        """The schedules whose last run has failed."""
        return self._failing.values()

    def load(self, timers: Iterable[SavedTimer]) -> None:
        """Take the periodic ones of these saved timers."""
        self._loaded = [timer for timer in timers if timer.period_s]

    def next_run(self, tick: Tick, delay_s: float, now: float) -> Schedule:
        """Record that a schedule runs next after `delay_s`, and return the timer to set. If it ran
        on the last host, the saved time applies instead."""
        every = self._agent.every(tick)
        timer = SavedTimer(self._wall() + delay_s, every.action.name, period_s=every.period_s)
        saved = next((loaded for loaded in self._loaded if _is_same(loaded, timer)), None)
        if saved is None:
            self._next_runs[tick.index] = timer
            return Schedule(tick, delay_s)
        self._loaded.remove(saved)
        self._next_runs[tick.index] = saved
        delay_s = saved.due_wall - self._wall()
        return Schedule(Tick(tick.index, now + delay_s), delay_s)

    def record_result(self, tick: Tick, error: Exception | None) -> None:
        """A run of this schedule has ended. Count its failures in a row."""
        if error is None or (isinstance(error, Refused) and is_answer(error)):
            self._failing.pop(tick.index, None)
        else:
            self._record_failure(tick, failure(error).why, self._agent.every(tick).params)

    def _record_failure(self, tick: Tick, reason: str, params: Mapping[str, Any]) -> None:
        """`params`: they show the operator which schedule of the action it is."""
        timer = SavedTimer(0.0, self._agent.every(tick).action.name, dict(params))
        before = self._failing.get(tick.index)
        run = PlannedAction(f"(schedule {tick.index + 1})", timer, before.failures if before else 0)
        self._failing[tick.index] = run.failed(reason, wall=0.0)

    def record_crash(self, action: str) -> None:
        """This action has ended the agent's last process. If it has a schedule, that starts anew: a
        missed run would come at once."""
        if all(loaded.action != action for loaded in self._loaded):
            return
        self._loaded = [loaded for loaded in self._loaded if loaded.action != action]
        for first in self._agent.first_ticks(0.0):  # only the action's name is known
            if self._agent.every(first.event).action.name == action:
                self._record_failure(first.event, ENDED, {})

    def checkpoint(self) -> dict[int, SavedTimer]:
        """The next runs, for `roll_back`."""
        return dict(self._next_runs)

    def roll_back(self, checkpoint: dict[int, SavedTimer]) -> None:
        """Return to the next runs of a checkpoint."""
        self._next_runs = checkpoint


def _is_same(saved: SavedTimer, timer: SavedTimer) -> bool:
    """Whether both belong to the same entry of the agent's `schedules`."""
    return (saved.action, saved.period_s) == (timer.action, timer.period_s)
