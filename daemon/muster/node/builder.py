"""Makes the components of a node from the list in `config.schema.AgentsSection`."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from muster.base.config.schema import component_modules
from muster.runtime.supervisor import AgentSpec

if TYPE_CHECKING:
    from muster.agents.caller import AgentCaller
    from muster.context import NodeContext
    from muster.health.alerts.sender import AlertSender
    from muster.health.monitor.component import HealthMonitor
    from muster.membership.discovery.component import NodeDiscovery
    from muster.membership.failure import FailureDetector
    from muster.runtime.agent import Agent
    from muster.scheduler.leader import ProgramLeader
    from muster.scheduler.move_history import MoveHistory
    from muster.scheduler.worker_link import WorkerLink
    from muster.shared.component import SharedData
    from muster.signals.relay import SignalRelay
    from muster.store.component import ConsistencyManager
    from muster.store.leadership import Leadership
    from muster.store.quorum import NetworkPartitionHandler


@dataclass
class Components:
    """The present instances; None if a component is switched off. A restarted component replaces
    its predecessor."""

    failure: FailureDetector | None = None
    signals: SignalRelay | None = None
    discovery: NodeDiscovery | None = None
    consistency: ConsistencyManager | None = None
    shared: SharedData | None = None
    partition: NetworkPartitionHandler | None = None
    balancing: ProgramLeader | None = None
    hosting: WorkerLink | None = None
    migration: MoveHistory | None = None
    calling: AgentCaller | None = None
    alerts: AlertSender | None = None
    health: HealthMonitor | None = None

    def leadership(self) -> Leadership | None:
        return self.consistency.leadership() if self.consistency is not None else None


def component_specs(node: NodeContext, components: Components) -> list[AgentSpec]:
    """The components that are switched on, in the order in which they start."""
    specs = []
    for setting, module in component_modules():
        if getattr(node.config.agents, setting):
            spec: AgentSpec = importlib.import_module(module).spec(node)
            specs.append(replace(spec, factory=_registering(spec, components)))
    return specs


def _registering(spec: AgentSpec, components: Components) -> Callable[[], Agent]:
    """The factory of `spec`, which also puts each new instance into `components`."""

    def make() -> Agent:
        component = spec.factory()
        setattr(components, spec.name, component)
        return component

    return make
