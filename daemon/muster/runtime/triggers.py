"""How agents and skills name the actions that their routes and schedules run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from muster.runtime.actions import Action
from muster_protocol.errors import UsageError

Target = Action | Callable[..., Any]
"""An action, or a method that is one."""

Targets = Target | Sequence[Target]
"""The target of a route: one action, or several in order."""


@dataclass(frozen=True, slots=True)
class Every:
    """Run an action periodically. List it in the `schedules` of an agent.

    - `period_s`: seconds between runs, or a `timedelta`. The first run is after one period.
    - `action`: the action to run.
    - `params`: its arguments, by name.

    Runs do not drift. If several were missed, as during a failover, the action runs once, late.
    A slow `async` action overlaps with its next run, unless it is `exclusive`.
    Keyed agents cannot have schedules: use `Agent.plan` there.

        class Janitor(muster.Agent):
            @muster.action
            def sweep(self, folder: str) -> None:
                print("sweeping", folder)

            schedules = (muster.Every(60.0, sweep, {"folder": "/tmp"}),)
    """

    period_s: float
    action: Action
    params: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        period: float | timedelta = self.period_s
        if isinstance(period, timedelta):
            object.__setattr__(self, "period_s", period.total_seconds())
        if not self.period_s > 0:
            raise UsageError(f"the period of muster.Every must be above 0, not {self.period_s}")

    if TYPE_CHECKING:

        def __init__(
            self, period_s: float | timedelta, action: Target, params: Mapping[str, Any] = ...
        ) -> None: ...
