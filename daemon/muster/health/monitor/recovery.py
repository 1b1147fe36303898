"""Takes the steps that `muster_protocol.health.remedies` advises, if the settings allow them. If
not, it reports the advice."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from muster.base.polling import until_poll
from muster_protocol.effects import Notify
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.health.remedies import Advice, RecoveryStep, advise, remedy
from muster_protocol.programs.records import DECODERS, DRAINS, Drain, record_bytes
from muster_protocol.scheduler.databases import objection_to_stop
from muster_protocol.scheduler.overview import HostView, OverviewRequest
from muster_protocol.scheduler.stored import items
from muster_protocol.store.commands import Delete, Done, Put
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster.health.ports import HealthContext
    from muster.store.leadership import Leadership
    from muster_protocol.health.problems import Problem

CHECK_INTERVAL_S: Final = 10.0
COMMIT_TIMEOUT_S: Final = 10.0

DRAIN_MIN_S: Final = 1_800.0
"""How long an unhealthy host is drained at least, so that programs do not move to and fro."""

RETRY_INTERVAL_S: Final = 3_600.0
"""If a step did not help, the node waits for this time before it takes the same step again."""

TEXTS: Final = {
    "restart": "start {what} on {node} again",
    "hand-over": "hand leadership over from {node}",
    "drain": "drain {node} until it is well",
}


class Recovery:
    """Takes or reports the steps of one node."""

    def __init__(self, node: HealthContext, notify: Callable[[Notify], None]) -> None:
        self._node = node
        self._clock = node.clock
        self._notify = notify
        self._tried: dict[tuple[RecoveryStep, str, str], float] = {}

    async def serve(self) -> None:
        """Help unhealthy hosts, until cancelled."""
        while True:
            await until_poll(self._clock, CHECK_INTERVAL_S)
            await self._take_step()

    async def _take_step(self) -> None:
        node = self._node
        now = self._clock.now()
        wall = self._clock.wall()
        monitor = node.health_monitor()
        verdict = node.verdict()
        problems = list(monitor.published.values()) if monitor is not None else []
        leadership = node.leadership()
        if not verdict.may_act:
            return  # without a quorum, nothing may move
        if leadership is not None:
            await self._undrain(leadership, problems, wall)
        self._tried = {step: at for step, at in self._tried.items() if now - at < RETRY_INTERVAL_S}
        if node.why_read_only():  # the last space may suffice for a stop, but not for the start
            problems = [problem for problem in problems if remedy(problem) != "drain"]
        if not any(remedy(problem) for problem in problems):
            return
        hosts, needed = await self._hosts() if leadership is not None else ({}, [])
        advice = advise(
            problems,
            me=node.name,
            is_leader=leadership is not None,
            drained=[name for name, host in hosts.items() if host.is_drained],
            needed=needed,
            has_spare_voter=verdict.reachable > verdict.bar,
            tried=self._tried,
            wall=wall,
        )
        if advice is None:
            return
        problem = advice.problem
        self._tried[advice.step, problem.key, problem.node] = now
        host = hosts.get(problem.node)
        if advice.step == "drain" and (host is None or not (host.instances or problem.drains)):
            return  # no programs run there
        is_allowed = problem.drains or advice.step in node.config.health.recovery
        if is_allowed:
            await self._carry_out(advice, leadership, host)
        text = TEXTS[advice.step].format(what=problem.key.partition(":")[2], node=problem.node)
        fields = {"step": advice.step, "node": problem.node, "text": text, "reason": problem.text}
        event = "health.step.taken" if is_allowed else "health.step.advised"
        self._notify(Notify(event, Severity.WARNING, fields))

    async def _hosts(self) -> tuple[dict[str, HostView], list[str]]:
        """The hosts that run programs, by name, and those that a database cannot do without."""
        scheduler = self._node.scheduler()
        names = self._node.names()
        overview = await scheduler.overview(OverviewRequest()) if scheduler is not None else None
        if overview is None:
            return {}, []
        hosts = {names.get(host.node, host.node): host for host in overview.hosts}
        return hosts, [name for name in hosts if objection_to_stop(overview, names, name).reason]

    async def _carry_out(
        self, advice: Advice, leadership: Leadership | None, host: HostView | None
    ) -> None:
        if advice.step == "restart":
            with contextlib.suppress(UsageError):  # an operator was faster
                self._node.supervisor.unpark(advice.problem.key.partition(":")[2])
        elif advice.step == "hand-over":
            store = self._node.store()
            assert store is not None
            store.transfer_leadership()
        elif leadership is not None and host is not None:
            record = record_bytes(Drain(until=self._clock.wall() + DRAIN_MIN_S))
            put = Put(DRAINS + host.node, record, expected=0)
            await leadership.commit([put], deadline=self._clock.now() + COMMIT_TIMEOUT_S)

    async def _undrain(self, leadership: Leadership, problems: list[Problem], wall: float) -> None:
        """End the drains of hosts that are healthy again."""
        names = self._node.names()
        unhealthy = {problem.node for problem in problems if remedy(problem) == "drain"}
        for entry in items(leadership.read, DRAINS):
            try:
                drain: Drain = DECODERS[DRAINS].decode(entry.value)
            except RemoteError:
                continue  # `StoredReader` reports it
            host = NodeId(entry.key.removeprefix(DRAINS))
            name = names.get(host, host)
            # If the clock was ahead when the host was drained, the end lies too far ahead.
            lasts = wall <= drain.until <= wall + DRAIN_MIN_S
            if drain.until and not lasts and name not in unhealthy:
                delete = Delete(entry.key, entry.revision)
                deadline = self._clock.now() + COMMIT_TIMEOUT_S
                (result,) = await leadership.commit([delete], deadline=deadline)
                if isinstance(result, Done):
                    self._notify(Notify("health.step.ended", fields={"node": name}))
