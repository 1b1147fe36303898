"""A client's handle to a variable, which also follows its value."""

from __future__ import annotations

from muster.client.target import Target
from muster.client.typed.variable import AsyncCallee, AsyncVariableCalls
from muster.client.variable_handle import VariableHandle


class AsyncLiveVariable(VariableHandle, AsyncVariableCalls):
    """A handle to a `muster.Variable`, as `cluster.variable(name)` returns it."""

    def __init__(self, target: Target, name: str, agent: AsyncCallee) -> None:
        AsyncVariableCalls.__init__(self, agent)
        VariableHandle.__init__(self, target, name)
