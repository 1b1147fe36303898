"""Sources of addresses: the interface of all, and how the configured ones are made.

A source knows where other nodes may be. It only hints: whoever answers at an address must prove
that it belongs to the cluster. A `SourceRunner` searches each source in a task of its own, so one
that hangs or fails delays no other.

`SOURCES` lists the classes. A class is imported and made only if its setting is set. Its
constructor declares by name what it needs, as keyword arguments, and gets just that:

    clock: Clock
    entropy: Entropy
    offload: Offload
    label: str                       the cluster's label
    port: int                        of addresses that come without one
    keys: Callable[[], PacketKeys]   the keys in force now; a reload may replace them
    refuse: Callable[[RemoteError, Address], None]   counts a packet that was refused
    dns: str                         each setting of `[discovery]`, by its own name

Parameters with other names need defaults; tests may use them. The constructor runs in the event
loop, so it must not block. It may raise `SourceFailed` for a setting that cannot work.
"""

from __future__ import annotations

import importlib
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from muster.base.host_load import interface_with
from muster.base.introspection import parameters_of
from muster_protocol.errors import LocalError
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.config.schema import DiscoverySection


class Presence(msgspec.Struct, frozen=True):
    """The facts that a source may announce about this node. None of them is secret."""

    node: NodeId
    name: str
    address: Address
    label: str
    """The cluster's label. Nodes with another one are none of ours."""


class SourceFailed(LocalError):
    """A source gave no answer, or a wrong one. The message is one line for an operator."""


class AddressSource(Protocol):
    """One method to find other nodes."""

    name: str
    """As `muster discovery` shows it, such as `mdns`."""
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


SOURCES: Final[Mapping[str, str]] = {
    "exec": "ExecSource",
    "mdns": "MdnsSource",
    "multicast": "MulticastSource",
    "dns": "DnsSource",
    "consul": "ConsulSource",
    "kubernetes": "KubernetesSource",
}
"""The class for each setting that switches a source on. Its module in `sources` has the setting's
name, and is imported only if the setting is set, because some of them load large libraries."""


def configured(settings: DiscoverySection, given: Mapping[str, Any]) -> Iterator[AddressSource]:
    """The sources that are switched on. Each gets those of the settings and of `given` that its
    constructor names."""
    values = {**given, **msgspec.structs.asdict(settings)}
    for setting, name in SOURCES.items():
        if values[setting]:
            try:
                module = importlib.import_module(f"muster.membership.discovery.sources.{setting}")
                source_class = getattr(module, name)
                parameters = parameters_of(source_class)
                yield source_class(
                    **{key: value for key, value in values.items() if key in parameters}
                )
            except (ImportError, SourceFailed) as error:
                yield Unusable(setting, str(error))


class Unusable:
    """Stands for a source that cannot be made, so that `muster discovery` shows the reason."""

    timeout_s = 1.0
    interval_s = 60.0

    def __init__(self, name: str, why: str) -> None:
        self.name = name
        self._why = why

    async def find(self, me: Presence) -> Sequence[Address]:  # noqa: ARG002 (the interface)
        raise SourceFailed(self._why)

    async def close(self) -> None:
        """There is nothing to withdraw."""


def interface_of(host: str) -> int:
    """The index of the interface that has this address now. An interface that disappears and
    returns has another index, and is in no multicast group any more.

    Errors: SourceFailed if none has it, as with the address of a gateway.
    """
    name = interface_with(host)
    if not name:
        raise SourceFailed(f"no interface of this host has the address {host}")
    return socket.if_nametoindex(name)
