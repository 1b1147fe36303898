"""Requests and the leader work on the stored tasks of programs (`agents.stored.tasks`)."""

from __future__ import annotations

from typing import Final

from muster.agents.handlers.lost_pages import OverLostPages, give_up_pages, loss_since
from muster.agents.stored import tasks
from muster.agents.stored.access import AgentStore
from muster.base.notices import RateLimitedNotices
from muster.base.polling import next_poll
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords, consistency_of
from muster_protocol.base import features
from muster_protocol.control.programs import RemovedResult
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused
from muster_protocol.programs.records import PROGRAMS, PlanBasis, Program
from muster_protocol.store.deletions import TASKS
from muster_protocol.types import Severity

CHECK_INTERVAL_S: Final = 1.0
"""How often the leader looks for tasks, and how long it works on one before the next."""

REMOVAL_S: Final = 3.0
"""How long a request works on a removal. Its client waits for 10 s."""


def agent_store(node: StoreAccess) -> AgentStore:
    """The store, with a new deadline for each operation."""
    return AgentStore(lambda operation: StoredRecords(node).execute(operation))


def has_tasks(node: StoreAccess) -> bool:
    """Whether the cluster stores tasks. Otherwise, a request has to do all the work itself."""
    return features.LIFE_CYCLE.in_cluster(node.cluster_version())


async def finish_tasks(node: StoreAccess) -> None:
    """Finish all tasks while this node leads, until cancelled."""
    clock = node.clock
    notices = RateLimitedNotices(clock, lambda notice: node.log("balancing", notice))
    while True:
        await clock.sleep_until(next_poll(clock.now(), CHECK_INTERVAL_S))
        leadership = node.leadership()
        for entry in leadership.entries(TASKS.removesuffix("/")) if leadership else ():
            name = entry.key.removeprefix(TASKS)
            try:
                await _finish(node, name, within_s=CHECK_INTERVAL_S)
            except MusterError as error:
                fields = {"program": name, "reason": str(error)}
                notices.report(name, Notify("programs.task.delayed", Severity.WARNING, fields))


async def _finish(node: StoreAccess, name: str, *, within_s: float) -> bool:
    """As `tasks.finish`, but a lost page does not stop the task."""
    deadline = node.clock.now() + within_s
    while True:
        try:
            left_s = deadline - node.clock.now()
            return await tasks.finish(agent_store(node), name, node.clock, within_s=left_s)
        except Refused as refused:
            if not await give_up_pages(node, name, refused):
                raise


async def remove(
    node: StoreAccess, name: str, code: tuple[str, ...], expected: PlanBasis | None = None
) -> RemovedResult | None:
    """Remove a program. None if there was no such program."""
    store = AgentStore(OverLostPages(node, name).execute)  # the first step deletes a state
    revision = consistency_of(node).revision()
    was_there = await tasks.begin_removal(store, name, code, expected)
    try:
        has_ended = await _finish(node, name, within_s=REMOVAL_S)
        loss = await loss_since(node, revision)
    except (Refused, OutcomeUnknown) as error:
        rest = f"the cluster deletes the rest of its data later ({error})"
        return RemovedResult(message=f"{name} is removed, and {rest}: muster state list")
    if has_ended and not was_there:
        return None
    rest = "" if has_ended else ", and the cluster deletes the rest of its data: muster state list"
    warning = f"{loss}, and were given up" if loss else ""
    return RemovedResult(message=f"{name} is removed{rest}", warning=warning)


async def await_removal(node: StoreAccess, name: str) -> None:
    """Finish the removal of an earlier program with this name. Errors: Refused if that lasts."""
    store = agent_store(node)
    if await store.read(PROGRAMS + name) is not None:
        return  # the task is that of a program which somebody has just declared
    if await tasks.finish(store, name, node.clock, within_s=2 * REMOVAL_S):
        return
    reason = f"the cluster still stops the removed program {name}, or deletes its data"
    raise Refused("conflict", f"{reason}: try again when muster state list no longer shows it")


async def restart(
    node: StoreAccess,
    name: str,
    earlier: Program | None = None,
    *,
    within_s: float,
    expected: PlanBasis | None = None,
) -> None:
    """Roll a program back to an `earlier` version and its states, or else reset it. Errors: Refused
    if that has not begun; OutcomeUnknown if it goes on."""
    store = agent_store(node)
    await tasks.begin_restart(store, name, earlier, expected)
    goes_on = f"the cluster finishes this change of {name} by itself: muster state list"
    try:
        has_ended = await _finish(node, name, within_s=within_s)
    except Refused as error:
        raise OutcomeUnknown(f"the store does not answer now; {goes_on}") from error
    if not has_ended:
        raise OutcomeUnknown(f"it takes longer; {goes_on}")
