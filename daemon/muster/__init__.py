"""The Python library of muster, which keeps programs running on a small cluster of Linux hosts.

A client talks to the daemon of its own host, or to a remote cluster
(docs/operating/remote-access.md). It gives access to the key-value store, locks, shared data,
agents and queues (docs/python/client-library.md):

    async with muster.connect() as cluster:  # asyncio or trio
        await cluster.kv.put("colour", b"blue")

    with muster.Client() as cluster:  # the same API, blocking
        print(cluster.kv.get("colour").value)

An agent is a durable actor. The cluster saves its state, and restarts it on another host if its own
dies (docs/python/write-an-agent.md):

    class State(msgspec.Struct):
        total: int = 0

    class Counter(muster.Agent):
        state: State

        @muster.action
        def add(self, amount: int = 1) -> int:
            self.state.total += amount
            return self.state.total

Deploy it with `muster run counter.py`, and call it with `cluster.agent("counter").call("add")`.

Start with `help(muster.Agent)` and `help(muster.Client)`. `Queue` and `Variable` are ready-made
agents, and `muster.testing` tests agents in simulated time. All errors derive from `MusterError`.
"""

from __future__ import annotations

TYPE_CHECKING = False  # type checkers assume True; importing it from typing costs 8 ms
if TYPE_CHECKING:
    from typing import Any

    from muster.client._requests import Rewind
    from muster.client.aio import AsyncClient, connect
    from muster.client.blocking import Client
    from muster.client.errors import (
        AnswerLost,
        ChangesForgotten,
        Conflict,
        Forbidden,
        LeaseLost,
        NotFound,
        NotQuorate,
        TimedOut,
        Unreachable,
    )
    from muster.client.shared_values import ConflictingValue, Rival
    from muster.client.typed.blocking.queue import Job
    from muster.client.typed.leases import Lock
    from muster.client.typed.queue import AsyncJob
    from muster.runtime._artifacts import artifact
    from muster.runtime._inference import Batch
    from muster.runtime._saved_steps import step, step_key
    from muster.runtime.actions import Action, ActionContext, Backoff, action
    from muster.runtime.agent import Agent
    from muster.runtime.directives import Invoke, Schedule
    from muster.runtime.method_actions import cancel
    from muster.runtime.queue import Queue
    from muster.runtime.resources import resource
    from muster.runtime.sensors import PeriodicSensor, Sensor, every
    from muster.runtime.skills import Skill
    from muster.runtime.triggers import Every
    from muster.runtime.variable import Variable
    from muster.version import __version__
    from muster_protocol.agents.bandit import Bandit
    from muster_protocol.agents.search import Number
    from muster_protocol.control.store import KeyChange, KeyRow
    from muster_protocol.effects import Emit
    from muster_protocol.errors import (
        LocalError,
        MusterError,
        OutcomeUnknown,
        Refused,
        RemoteError,
        UsageError,
    )
    from muster_protocol.programs.records import (
        ConfigFile,
        Container,
        DataRules,
        Health,
        MemberSchedule,
        Program,
        Route,
        Task,
    )
    from muster_protocol.signals.signal import Signal
    from muster_protocol.store.commands import Condition, Delete, Put

_PLACES = {
    "__version__": "muster.version",
    "connect": "muster.client.aio",
    "AsyncClient": "muster.client.aio",
    "Client": "muster.client.blocking",
    "AnswerLost": "muster.client.errors",
    "Conflict": "muster.client.errors",
    "Forbidden": "muster.client.errors",
    "NotFound": "muster.client.errors",
    "NotQuorate": "muster.client.errors",
    "TimedOut": "muster.client.errors",
    "Unreachable": "muster.client.errors",
    "LeaseLost": "muster.client.errors",
    "ChangesForgotten": "muster.client.errors",
    "KeyChange": "muster_protocol.control.store",
    "KeyRow": "muster_protocol.control.store",
    "Job": "muster.client.typed.blocking.queue",
    "AsyncJob": "muster.client.typed.queue",
    "Lock": "muster.client.typed.leases",
    "ConflictingValue": "muster.client.shared_values",
    "Rival": "muster.client.shared_values",
    "Condition": "muster_protocol.store.commands",
    "Delete": "muster_protocol.store.commands",
    "Put": "muster_protocol.store.commands",
    "Program": "muster_protocol.programs.records",
    "Route": "muster_protocol.programs.records",
    "MemberSchedule": "muster_protocol.programs.records",
    "Task": "muster_protocol.programs.records",
    "ConfigFile": "muster_protocol.programs.records",
    "Container": "muster_protocol.programs.records",
    "DataRules": "muster_protocol.programs.records",
    "Health": "muster_protocol.programs.records",
    "Action": "muster.runtime.actions",
    "ActionContext": "muster.runtime.actions",
    "Backoff": "muster.runtime.actions",
    "Batch": "muster.runtime._inference",
    "action": "muster.runtime.actions",
    "artifact": "muster.runtime._artifacts",
    "Agent": "muster.runtime.agent",
    "Every": "muster.runtime.triggers",
    "Invoke": "muster.runtime.directives",
    "Schedule": "muster.runtime.directives",
    "cancel": "muster.runtime.method_actions",
    "step": "muster.runtime._saved_steps",
    "step_key": "muster.runtime._saved_steps",
    "Rewind": "muster.client._requests",
    "Queue": "muster.runtime.queue",
    "resource": "muster.runtime.resources",
    "PeriodicSensor": "muster.runtime.sensors",
    "Sensor": "muster.runtime.sensors",
    "every": "muster.runtime.sensors",
    "Skill": "muster.runtime.skills",
    "Variable": "muster.runtime.variable",
    "Bandit": "muster_protocol.agents.bandit",
    "Number": "muster_protocol.agents.search",
    "Signal": "muster_protocol.signals.signal",
    "Emit": "muster_protocol.effects",
    "LocalError": "muster_protocol.errors",
    "MusterError": "muster_protocol.errors",
    "OutcomeUnknown": "muster_protocol.errors",
    "Refused": "muster_protocol.errors",
    "RemoteError": "muster_protocol.errors",
    "UsageError": "muster_protocol.errors",
}
"""Name -> the module that defines it."""

__all__ = [
    "Action",
    "ActionContext",
    "Agent",
    "AnswerLost",
    "AsyncClient",
    "AsyncJob",
    "Backoff",
    "Bandit",
    "Batch",
    "ChangesForgotten",
    "Client",
    "Condition",
    "ConfigFile",
    "Conflict",
    "ConflictingValue",
    "Container",
    "DataRules",
    "Delete",
    "Emit",
    "Every",
    "Forbidden",
    "Health",
    "Invoke",
    "Job",
    "KeyChange",
    "KeyRow",
    "LeaseLost",
    "LocalError",
    "Lock",
    "MemberSchedule",
    "MusterError",
    "NotFound",
    "NotQuorate",
    "Number",
    "OutcomeUnknown",
    "PeriodicSensor",
    "Program",
    "Put",
    "Queue",
    "Refused",
    "RemoteError",
    "Rewind",
    "Rival",
    "Route",
    "Schedule",
    "Sensor",
    "Signal",
    "Skill",
    "Task",
    "TimedOut",
    "Unreachable",
    "UsageError",
    "Variable",
    "__version__",
    "action",
    "artifact",
    "cancel",
    "connect",
    "every",
    "resource",
    "step",
    "step_key",
]


def __getattr__(name: str) -> Any:
    if name not in _PLACES:
        raise AttributeError(f"module 'muster' has no attribute {name!r}")
    import importlib

    value = getattr(importlib.import_module(_PLACES[name]), name)
    globals()[name] = value  # next time, Python finds it without this function
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_PLACES})
