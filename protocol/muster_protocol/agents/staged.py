"""The keys in which an import stages a large agent. The daemon's `staging` writes them."""

from __future__ import annotations

from typing import Final

from muster_protocol.agents.state import IMPORTING, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.records import STAGED

BLANK: Final = encode(SavedState(0, IMPORTING, b""))
"""The state of an agent while an import replaces its entries."""


def directory_of(agent: str) -> str:
    """The beginning of all staged keys of an agent."""
    return f"{STAGED}{agent}\0"


def head_of(agent: str) -> str:
    """The key with the size of the staged entries, and after the last piece with the state. It is
    sorted first, so a piece that follows any deletion fails its condition."""
    return directory_of(agent) + "a"


def staged_entries_of(agent: str) -> str:
    """The beginning of the keys of an agent's staged entries."""
    return directory_of(agent) + "e"
