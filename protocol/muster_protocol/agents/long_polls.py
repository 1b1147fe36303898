"""Calls whose callers ask to wait, as a consumer does for a job. Their time is no latency.

The caller's host does not know the class of an agent, so only the call itself can show this.
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.agents.link import AgentCall

ACTIONS: Final = ("take", "result")
"""The actions of a queue that wait for up to `within_s` seconds."""


class _Wait(msgspec.Struct, frozen=True):
    within_s: float = 0.0


def is_long_poll(call: AgentCall) -> bool:
    """Whether this call asks a queue to wait for a job or its result."""
    if call.action not in ACTIONS:
        return False
    try:  # a command line gives the number as text
        return msgspec.msgpack.decode(call.params, type=_Wait, strict=False).within_s > 0
    except (msgspec.DecodeError, UnicodeError, RecursionError):  # the agent reports bad arguments
        return False
