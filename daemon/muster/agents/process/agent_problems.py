"""What operators should know of one agent: failed plans, limits that are near, and a backoff."""

from __future__ import annotations

import time
from collections.abc import Callable, Sized

from muster.agents.process.encoded_state import EncodedState
from muster.agents.process.plans import Plans
from muster.runtime.agent import Agent
from muster.runtime.mailbox import TIMERS_MAX
from muster_protocol.agents.entries import ENTRIES_BYTES_MAX, ENTRIES_MAX
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.health.signs import nearly_full


class AgentProblems:
    """Reads the parts of one agent's mailbox, and changes nothing."""

    def __init__(
        self,
        agent: Agent,
        *,
        state: EncodedState,
        plans: Plans,
        timers: Sized,
        held_until: Callable[[], float | None],
    ) -> None:
        """`held_until`: returns the wall time until which plans wait for a backoff, if they do."""
        self._agent = agent
        self._state = state
        self._plans = plans
        self._timers = timers
        self._held_until = held_until

    @property
    def worst(self) -> str:
        """The agent's problem; "" if all is well."""
        return self.lasting or self._plans.problem or self._agent.own_entries.problem

    @property
    def lasting(self) -> str:
        """A problem that keeps a keyed agent awake. A parked turn or an unreadable entry does not,
        because all keys may have one, and they would fill the memory."""
        problem = (
            self._plans.lasting_problem or self._agent.own_trouble or nearly_full(self._usage())
        )
        if (until := self._held_until()) is None:
            return problem
        at = time.strftime("%H:%M:%S", time.localtime(until))
        problem = problem or "an action has ended its process"
        return f"until {at}, nothing that it has planned runs: {problem}"

    def _usage(self) -> dict[str, tuple[int, int]]:
        """The use and the limit of all that has one, as in `nearly_full`."""
        entries = self._agent.own_entries.encoded
        return {
            "its state": (len(self._state.value) + self._plans.size, STATE_BYTES_MAX),
            "its list of planned actions": (len(self._timers), TIMERS_MAX),
            "its list of entries": (len(entries), ENTRIES_MAX),
            "its space for entries": (entries.size, ENTRIES_BYTES_MAX),
        }
