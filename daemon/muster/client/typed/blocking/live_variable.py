# Generated from live_variable.py: edit that, and run `make update-client`.
"""A client's handle to a variable, which also follows its value."""

from __future__ import annotations

from muster.client.target import Target
from muster.client.typed.blocking.variable import Callee, VariableCalls
from muster.client.variable_handle import VariableHandle


class LiveVariable(VariableHandle, VariableCalls):
    """A handle to a `muster.Variable`, as `cluster.variable(name)` returns it."""

    def __init__(self, target: Target, name: str, agent: Callee) -> None:
        VariableCalls.__init__(self, agent)
        VariableHandle.__init__(self, target, name)
