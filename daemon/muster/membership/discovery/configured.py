"""Makes the sources of addresses that the settings switch on.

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
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.base.introspection import parameters_of
from muster.membership.discovery.source import AddressSource, Presence, SourceFailed
from muster_protocol.types import Address

if TYPE_CHECKING:
    from muster.base.config.schema import DiscoverySection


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

    def __init__(self, name: str, reason: str) -> None:
        self.name = name
        self._reason = reason

    async def find(self, me: Presence) -> Sequence[Address]:  # noqa: ARG002 (the interface)
        raise SourceFailed(self._reason)

    async def close(self) -> None:
        """There is nothing to withdraw."""
