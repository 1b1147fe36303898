"""Makes an agent of a running class use the state that an import has written."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster_protocol.agents.link import AgentCall
from muster_protocol.agents.planned import RELOAD
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown, Refused

if TYPE_CHECKING:
    from muster.agents.ports import CallAgent
    from muster.context import NodeContext

RELOAD_TIMEOUT_S: Final = 60.0
"""The agent may wait for a failover, and then load 250,000 entries."""


async def reload(node: NodeContext, call: CallAgent, agent_name: str, revision: int) -> None:
    """Wake the agent with a state of this revision, or a later one. Errors: Refused."""
    session = node.entropy.token_bytes(16).hex()
    request = AgentCall(0, agent_name, RELOAD, encode({"revision": revision}), session, 1)
    imported = f"{agent_name} is imported, but may still use its earlier data"
    try:
        outcome = await call(request, deadline=node.clock.now() + RELOAD_TIMEOUT_S)
    except (Refused, OutcomeUnknown) as error:
        raise Refused("failed", f"{imported} ({error}): repeat the import") from error
    if outcome.refusal == "failed":
        raise Refused("failed", f"{agent_name} is imported, but cannot run: {outcome.why}")
    if outcome.refusal:  # its process still runs an earlier release
        raise Refused("failed", f"{imported}: muster restart {agent_name.partition('/')[0]}")
