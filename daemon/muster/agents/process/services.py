"""Agents of muster itself that work in `serve`, and not in actions."""

from __future__ import annotations

from muster.agents.process.agent_client import SendCall
from muster.client._blobs import Blobs
from muster.runtime.agent import Agent


class ServiceAgent(Agent):
    """Its process sets these fields before it starts, so that `serve` can call other agents."""

    send_call: SendCall
    blobs: Blobs

    async def drain(self) -> None:
        """Finish the work that has begun. This is cancelled when `--stop-after` runs out."""
