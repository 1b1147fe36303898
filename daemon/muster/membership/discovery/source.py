"""The interface of all sources of addresses. `configured` makes them.

A source knows where other nodes may be. It only hints: whoever answers at an address must prove
that it belongs to the cluster. A `SourceRunner` searches each source in a task of its own, so one
that hangs or fails delays no other.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Protocol

import msgspec

from muster.base.host_load import interface_with
from muster_protocol.errors import LocalError
from muster_protocol.types import Address, NodeId


class Presence(msgspec.Struct, frozen=True):
    """The facts that a source may announce about this node. None of them is secret."""

    node: NodeId
    name: str
    address: Address
    label: str
    """The cluster's label. Nodes with another one are none of ours."""


class SourceFailed(LocalError):
    """A source gave no reply, or a wrong one. The message is one line for an operator."""


class AddressSource(Protocol):
    """One method to find other nodes."""

    name: str
    """The name in `muster discovery`, such as `mdns`."""
    timeout_s: float
    """The component cancels a search that takes longer."""
    interval_s: float
    """Time between two searches. 0 if `find` itself waits for news. After a failure, the component
    backs off."""

    async def find(self, me: Presence) -> Sequence[Address]:
        """All addresses where other nodes may be, and perhaps our own. If this source can announce
        nodes, it announces `me`, which may have changed since the last search.

        The first search does not wait for news. It takes no longer than it needs to find nodes that
        run already, because no cluster is founded before it ends.

        Errors: SourceFailed, OSError. Cancellation: the next search begins anew.
        """

    async def close(self) -> None:
        """Withdraw what was announced, and free everything. It may take 1 s."""


def interface_of(host: str) -> int:
    """The index of the interface that has this address now. An interface that disappears and
    returns has another index, and is in no multicast group any more.

    Errors: SourceFailed if none has it, as with the address of a gateway.
    """
    name = interface_with(host)
    if not name:
        raise SourceFailed(f"no interface of this host has the address {host}")
    return socket.if_nametoindex(name)
