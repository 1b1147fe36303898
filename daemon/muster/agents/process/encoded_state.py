"""An agent's state in encoded form, as its last successful event has left it.

Users also change a state in place, and then the object before and after an event is the same one.
So only the encoded form shows a change, and only it can undo one.
"""

from __future__ import annotations

from muster.runtime import _constraints
from muster.runtime._saved_form import decode_state
from muster.runtime.agent import Agent


class EncodedState:
    """The state to which an agent returns if its next event fails."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._type = type(agent.state)
        self.value = agent.own_saved_form.settle_if_valid(agent)

    def pending(self, bytes_max: int) -> bytes:
        """Give the agent's state its saved form, and return that. `bytes_max`: the space for it.
        Errors: any, if it cannot be saved."""
        value = self._agent.own_saved_form.settle(self._agent, bytes_max)
        if value != self.value:
            _constraints.check_change(self._type, self._agent.state, self.value, "state")
        return value

    def commit(self, pending: bytes) -> None:
        """The event that has led to this result of `pending` has succeeded."""
        self.value = pending

    def restore(self, value: bytes) -> None:
        """Give the agent this state."""
        self._agent.state = decode_state(value, self._type)
        self.value = value
