"""Finds what users notice: services that do not serve, and writes that were lost.

The list of problems gives a start or a failover time before it counts as an error, so that nobody
is alerted in vain. Users notice it at once, so the page decides by the state of the instances.
"""

from __future__ import annotations

import msgspec

from muster.health.page.collect import LOSS_SHOWN_S, PageView
from muster_protocol.control.methods import EventItem
from muster_protocol.control.programs import InstanceRow, ProgramRow
from muster_protocol.programs.conditions import is_partial, outage_words, program_condition, serves
from muster_protocol.programs.ingress import is_ingress
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.scheduler.progress_notes import reworded


class Outage(msgspec.Struct, frozen=True):
    """A service that should serve, and does not. `is_partial`: a part of it still does."""

    name: str
    reason: str
    is_partial: bool = False

    @property
    def words(self) -> str:
        return outage_words(is_partial=self.is_partial)


def outages(view: PageView) -> dict[str, Outage]:
    """By program."""
    return {row.name: outage for row in view.rows if (outage := outage_of(view, row))}


def outage_of(view: PageView, row: ProgramRow) -> Outage | None:
    """A job has none, and neither has a program that a user has stopped."""
    program = row.program
    if program is None or not program.is_wanted or program.task.once:
        return None
    idle = [instance for instance in row.copies if not serves(instance.judged)]
    condition = program_condition(program, [instance.judged for instance in row.copies])
    if not (serves(condition) or is_partial(condition)):
        return Outage(row.name, _why_idle(idle[0]) if idle else "it has no instance")
    if row.rollout is not None and row.rollout.is_gated:
        return Outage(row.name, f"version {row.rollout.number} gets no clients until it is healthy")
    routes = view.routes_of(row.name)
    if down := [route for route in routes if route.is_down]:
        return Outage(row.name, down[0].problem, is_partial=len(down) < len(routes))
    if serves(condition):
        return None
    return Outage(row.name, _why_idle(idle[0]) if program.keyed else condition.why, is_partial=True)


def state_words(state: str) -> str:
    return "has failed" if state == "failed" else f"is {state}"


def _why_idle(instance: InstanceRow) -> str:
    where = f"on {instance.node}" if instance.node else ""
    state = " ".join(filter(None, ("" if instance.state == "running" else instance.state, where)))
    if code_of(instance.reason) is Code.AWAITS_HEALTH:  # a check fails during each normal start
        return f"{state}, and waiting for its health check"
    reason = instance.judged.reason if instance.judged.is_up else instance.reason
    note = reworded(reason, pulling=instance.pulling)
    return f"{state} ({note})" if note else state


def lost_period(event: EventItem) -> tuple[float, float] | None:
    """When a program made the writes that it lacks since this event; None if it lacks none."""
    since, until = event.data.get("lost_since"), event.data.get("lost_until")
    if isinstance(since, int | float) and isinstance(until, int | float):
        return since, until
    return None


def recent_losses(view: PageView) -> dict[tuple[str, float, float], EventItem]:
    """The events that report lost writes, by program and period, the newest first. The ingress
    is left out, because it orders a lost certificate again."""
    harmless = [row.name for row in view.rows if row.program and is_ingress(row.program.task)]
    return {
        (event.subject, *period): event
        for event in view.events
        if event.subject not in harmless
        if (period := lost_period(event)) and view.wall - event.wall <= LOSS_SHOWN_S
    }
