"""Agents of muster itself that work in `serve`, and not in actions."""

from __future__ import annotations

from muster.agents.process.agent_client import SendCall
from muster.runtime.agent import Agent


class ServiceAgent(Agent):
    """Its process sets `send_call` before it starts, so that `serve` can call other agents."""

    send_call: SendCall

    async def drain(self) -> None:
        """Finish the work that has begun. This is cancelled when `--stop-after` runs out."""
