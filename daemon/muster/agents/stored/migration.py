"""Converts the states and entries of a keyed class for its present code, while it runs.

Each agent converts itself, in calls that wait for their turn like any other. A state names the code
that has saved it, but an entry does not. So each agent with entries is called.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.agents.stored.access import AgentStore, concurrently
from muster.agents.stored.sizes import next_key, page_of
from muster_protocol.agents import link
from muster_protocol.agents.planned import MIGRATE
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.programs import AgentsParams
from muster_protocol.control.states import MigrationPage
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.programs.agent_names import called_name, key_of
from muster_protocol.store.commands import AgentSummary

if TYPE_CHECKING:
    from muster.agents.ports import CallAgent
    from muster.context import NodeContext

AGENTS_MAX: Final = 16
"""The agents that wake at a time: half of the places in a shard."""

REASON_LENGTH_MAX: Final = 300


async def migrate(
    store: AgentStore, params: AgentsParams, node: NodeContext, call_agent: CallAgent
) -> MigrationPage:
    """Migrate the next agents. Errors: Refused if the class does not run."""
    program, _ = await store.keyed_class(params.name)
    if not program.is_wanted:
        raise Refused("conflict", f"{params.name} is stopped: muster start {params.name}")
    assert program.task.agent is not None, "it has keys"
    code = program.task.agent.identity

    async def why_not_migrated(summary: AgentSummary) -> str:
        after = "" if summary.entries or summary.code != code else None
        name = called_name(summary.agent)
        session = node.entropy.token_bytes(16).hex()
        request = 0
        while after is not None:
            request += 1
            arguments = encode({"code": code, "after": after})
            call = link.AgentCall(0, name, MIGRATE, arguments, session, request)
            try:
                outcome = await call_agent(call, deadline=node.clock.now() + link.CALL_S)
            except OutcomeUnknown as error:  # a long turn holds up this agent, but not the others
                outcome = link.failure(error)
            if outcome.refusal:
                return outcome.why[:REASON_LENGTH_MAX] or outcome.refusal
            after = outcome.value
        return ""

    page = await store.summaries(replace(page_of(program, params), limit=AGENTS_MAX))
    agents = [each for each in page.agents if not each.is_blank]
    reasons = zip(agents, await concurrently(why_not_migrated, agents), strict=True)
    failed = {key_of(each.agent): reason for each, reason in reasons if reason}
    return MigrationPage(done=len(agents) - len(failed), failed=failed, next=next_key(page))
