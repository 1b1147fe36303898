"""Find nodes by multicast DNS, as a service that `avahi-browse _muster._tcp` shows.

The library zeroconf answers and asks in threads of its own. All calls to it may block, and some for
ever, so they run in threads that a search abandons when its time is up. The next search then starts
anew.

Zeroconf uses the interface of the node's own address only. On several networks at once it would
mix up their names. Other nodes keep the entry of a node that vanished for up to 19 minutes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

import trio
import zeroconf
from zeroconf import ServiceInfo, ServiceListener, Zeroconf

from muster.membership.discovery.source import SourceFailed, interface_of
from muster_protocol.base.crypto.sealing import VERSION
from muster_protocol.types import Address

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.membership.discovery.source import Presence

T = TypeVar("T")

SERVICE: Final = "_muster._tcp.local."

SEARCH_TIMEOUT_S: Final = 10.0
"""A search without news ends after this time. The next search notices if this node's address or
network interface has changed."""

GATHER_S: Final = 0.1
"""How long a search waits for more answers after the first one. They come in groups: a service, its
address, other services."""

CLOSE_TIMEOUT_S: Final = 1.0
THREADS_MAX: Final = 4
"""Calls that may hang at the same time. Further ones wait, and then their search has failed."""

NAMES_MAX: Final = 256
"""Services to remember, as in `announcement.ADDRESSES_MAX`."""

QUERIES_MAX: Final = 3
QUERY_TIMEOUT_MS: Final = 1_000
"""How many services a search asks for their address, and how long it waits for each. Nearly all
send it with their name."""


def service_info(me: Presence, label: str) -> ServiceInfo:
    """How others see this node."""
    name = f"{me.name[:46].replace('.', '-')}-{me.node[:16]}"  # 63 bytes; zeroconf splits at dots
    return ServiceInfo(
        SERVICE,
        f"{name}.{SERVICE}",
        port=me.address.port,
        server=f"muster-{me.node[:16]}.local.",  # not the host's own name, which avahi announces
        parsed_addresses=[me.address.host],
        properties={"label": label, "node": me.node, "protocol": str(VERSION)},
    )


def addresses_of(info: ServiceInfo, me: Presence, label: str) -> tuple[Address, ...]:
    """Where another node of this cluster may be. Empty for other services, and for our own."""
    properties = info.decoded_properties
    if properties.get("label") != label or properties.get("node") == me.node or not info.port:
        return ()
    return tuple(Address(host, info.port) for host in info.parsed_addresses())


class Responder(Protocol):
    """Announces one node, and knows the others. All methods block."""

    def open(self) -> None:
        """Announce the node. Errors: OSError, RuntimeError, zeroconf.Error."""

    def addresses(self) -> tuple[Address, ...]:
        """The addresses of the nodes that have announced themselves. Errors: as `open`."""

    def close(self) -> None:
        """Withdraw the node, also if `open` has not ended yet."""


class ZeroconfResponder(ServiceListener):
    """A `Responder` on a network."""

    def __init__(self, me: Presence, label: str, on_change: Callable[[], None]) -> None:
        """`on_change` is called in a thread of zeroconf when `addresses` may have changed."""
        self._me = me
        self._label = label
        self._on_change = on_change
        self._zeroconf: Zeroconf | None = None
        self._is_closed = False
        self._found: dict[str, tuple[Address, ...]] = {}
        """The services' addresses, which are empty until they are known. Two threads use this, but
        each step is one operation of the dictionary."""

    def open(self) -> None:
        opened = self._zeroconf = Zeroconf([self._me.address.host], use_asyncio=False)
        if self._is_closed:  # nobody waited for us
            opened.close()
            return
        if not opened.engine.senders:
            raise SourceFailed(f"cannot send multicast DNS from {self._me.address.host}")
        opened.add_service_listener(SERVICE, self)
        # There is no need to probe whether the name is free, because the node's id is in it. On
        # networks with a repeater, our own announcements would look like a conflict.
        opened.register_service(service_info(self._me, self._label), cooperating_responders=True)

    def addresses(self) -> tuple[Address, ...]:
        assert self._zeroconf is not None
        queries = 0
        for name, known in tuple(self._found.items()):
            info = ServiceInfo(SERVICE, name)
            is_answered = info.load_from_cache(self._zeroconf)
            if not is_answered and (known or queries == QUERIES_MAX):
                continue  # keep the known address, or ask in the next search
            if not is_answered:
                queries += 1
                is_answered = info.request(self._zeroconf, QUERY_TIMEOUT_MS)
            found = addresses_of(info, self._me, self._label) if is_answered else ()
            if found:
                self._found[name] = found
            else:  # if it changes, zeroconf reports it again
                self._found.pop(name, None)
        return tuple(address for found in tuple(self._found.values()) for address in found)

    def close(self) -> None:
        self._is_closed = True
        if self._zeroconf is not None:
            self._zeroconf.close()

    # zeroconf calls these in a thread that an exception would end.

    def add_service(self, _zc: Zeroconf, _type: str, name: str) -> None:
        with contextlib.suppress(zeroconf.BadTypeInNameException):  # anybody may announce any name
            ServiceInfo(SERVICE, name)
            if len(self._found) < NAMES_MAX:
                self._found.setdefault(name, ())
            self._on_change()

    def update_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        self.add_service(zc, type_, name)

    def remove_service(self, _zc: Zeroconf, _type: str, name: str) -> None:
        self._found.pop(name, None)


class MdnsSource:
    """Announces this node on its LAN, and finds others with the same label."""

    name = "mdns"
    timeout_s = 2 * SEARCH_TIMEOUT_S
    interval_s = 0.0

    def __init__(
        self,
        *,
        clock: Clock,
        label: str,
        respond: Callable[[Presence, str, Callable[[], None]], Responder] = ZeroconfResponder,
        find_interface: Callable[[str], int] = interface_of,
    ) -> None:
        self._clock = clock
        self._label = label
        self._respond = respond
        self._find_interface = find_interface
        self._threads = trio.CapacityLimiter(THREADS_MAX)
        self._responder: Responder | None = None
        self._opened_as: tuple[Presence, int] | None = None
        """None while a search is under way, so that one which fails leaves nothing to the next."""
        self._news = trio.Event()

    async def find(self, me: Presence) -> Sequence[Address]:
        """Ends when there may be a new address, at the latest after `SEARCH_TIMEOUT_S`."""
        opened_as = self._opened_as
        self._opened_as = None
        here = (me, self._find_interface(me.address.host))
        if self._responder is None or here != opened_as:
            await self.close()
            token = trio.lowlevel.current_trio_token()
            self._responder = self._respond(me, self._label, lambda: self._wake(token))
            await self._in_thread(self._responder.open)
        with self._clock.move_on_after(SEARCH_TIMEOUT_S):
            await self._news.wait()
            await self._clock.sleep(GATHER_S)
        self._news = trio.Event()
        found = await self._in_thread(self._responder.addresses)
        self._opened_as = here
        return found

    async def close(self) -> None:
        responder = self._responder
        self._responder = None
        if responder is not None:
            with self._clock.move_on_after(CLOSE_TIMEOUT_S):
                await self._in_thread(responder.close)

    def _wake(self, token: trio.lowlevel.TrioToken) -> None:
        """Wake the search, from another thread."""
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(self._on_change, idempotent=True)

    def _on_change(self) -> None:
        self._news.set()

    async def _in_thread(self, work: Callable[[], T]) -> T:
        """Run `work` in a thread, which a cancellation leaves to itself. Errors: SourceFailed,
        OSError."""
        try:
            return await trio.to_thread.run_sync(
                work, abandon_on_cancel=True, limiter=self._threads
            )
        except (zeroconf.Error, RuntimeError) as error:
            raise SourceFailed(f"zeroconf failed: {error!r}") from error
