"""Where other nodes may be: configured, found by sources, or remembered.

**Peers.** All addresses are only hints: a node that answers there must prove that it belongs to the
cluster. The address of a live member is not hinted. While this node is alone, it hints often, and
later now and then. These later hints heal a partition that outlasted every failure timeout: nobody
else tries isolated members again.

The record on disk holds the newest addresses and names of members that were seen alive. A member
that left is removed. The names stay longer than in the member table, because seats do too, and
operators should see whose seat it is. The record is written only after a change, and at most once
in `SAVE_INTERVAL_S`.

**Sources.** `SourceState` says when to search a source of addresses again, and has the result of
the last search.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.effects import DeadlineReached, Effect, Emit, Notify, Persist, earliest
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, HexId, NameText, NodeId, Rng, Severity

SEARCH_DELAY_MIN_S: Final = 1.0
"""The shortest delay between two searches. Some sources block until something changes and need no
delay, but one that fails to wait must not keep the host busy."""

BACKOFF_MAX_S: Final = 60.0
"""The longest backoff after a failed search. The first failure costs `SEARCH_DELAY_MIN_S`, and each
further one doubles the backoff."""

JITTER: Final = 0.2
"""The random part of each delay. Hosts that got their power back together should not ask a server
in step."""

EXPEDITED_DELAY_S: Final = 2.0
"""A search that is wanted at once still comes this long after the last one, because many members
may fail one after the other."""


class SourceState(msgspec.Struct, frozen=True):
    """The state of one source. Each method returns the state after an event."""

    next_at: float | None = None
    """None: the first search has not begun, or one is in progress."""
    ended_at: float | None = None
    """When the last search ended; None if there was none."""
    found: tuple[Address, ...] = ()
    """The addresses from the last successful search. They stay valid after a failure, as hints."""
    error: str = ""
    """Why the last search failed; "" if it did not."""
    failures: int = 0
    """Failures since the last success."""

    def began(self) -> SourceState:
        return msgspec.structs.replace(self, next_at=None)

    def succeeded(
        self, found: tuple[Address, ...], *, delay_s: float, now: float, rng: Rng
    ) -> SourceState:
        return SourceState(_after(delay_s, now, rng), now, found)

    def failed(self, error: str, *, now: float, rng: Rng) -> SourceState:
        backoff_s = ExponentialBackoff(SEARCH_DELAY_MIN_S, BACKOFF_MAX_S).delay_s(self.failures)
        return SourceState(_after(backoff_s, now, rng), now, self.found, error, self.failures + 1)

    def expedited(self, *, now: float) -> SourceState:
        """The state after somebody has asked for a search now."""
        if self.next_at is None or self.ended_at is None:
            return self
        soon = max(now, self.ended_at + EXPEDITED_DELAY_S)
        return msgspec.structs.replace(self, next_at=min(self.next_at, soon))


def _after(delay_s: float, now: float, rng: Rng) -> float:
    return now + max(SEARCH_DELAY_MIN_S, delay_s) * (1 + JITTER * rng.random())


PEERS_MAX: Final = 1_000
"""The largest simulated cluster. Each peer takes about 70 bytes."""

HINT_INTERVAL_ALONE_S: Final = 2.0
"""Time between hints while this node is alone, so that it finds its cluster soon."""

HINT_INTERVAL_JOINED_S: Final = 10.0
"""Time between hints otherwise. The sides of a healed partition meet again within it."""

HINT_BATCH_MAX: Final = 128
"""Half of the addresses that the failure detector asks at a time (`joining.HINTS_MAX`). More hints
would displace each other there, so that the first were never asked. The next hints cover the
others."""

SAVE_INTERVAL_S: Final = 2.0

STATIC: Final = "static"
"""The source of the addresses in `cluster.join`."""

RECORD_NAME: Final = "peers"
DISCOVERED: Final = "cluster.node.discovered"
"""The signal that carries hints: data is {"addresses": [[host, port], ...]}."""


class Peer(msgspec.Struct, frozen=True, array_like=True):
    """A remembered node."""

    node: HexId
    address: Address
    name: NameText | None = None
    """None if an older release stored this peer without its name, and it was not seen since."""


class StoredPeers(msgspec.Struct, frozen=True, array_like=True):
    """All remembered peers, as stored on disk."""

    format: int
    peers: Annotated[tuple[Peer, ...], msgspec.Meta(max_length=PEERS_MAX)]


_RECORDS: Decoder[StoredPeers] = Decoder(StoredPeers)


def peers_in(stored: bytes) -> tuple[Peer, ...]:
    """The peers in a stored record. Errors: RemoteError."""
    return _RECORDS.decode(stored).peers


class MemberSeen(msgspec.Struct, frozen=True):
    """A member is alive at this address."""

    node: NodeId
    address: Address
    name: str | None = None


class MemberGone(msgspec.Struct, frozen=True):
    """A member stopped, failed (both may return at the same address) or left for good."""

    node: NodeId
    left: bool


class AddressesFound(msgspec.Struct, frozen=True):
    """A source has found these addresses. They replace those that it found before."""

    source: str
    addresses: tuple[Address, ...]


class KnownPeers:
    """The state machine of the discovery component."""

    def __init__(
        self,
        *,
        me: NodeId,
        own: Address,
        static: tuple[Address, ...],
        stored: bytes | None,
        now: float,
    ) -> None:
        """`own`: our own address, which operators list with the others. `stored`: the record from
        the disk. An unreadable one is only reported, because it holds hints and the static
        addresses remain."""
        self._me = me
        self._own = own
        self._found = {STATIC: static}
        """The addresses that each source knows."""
        self._peers: dict[NodeId, Address] = {}
        self._names: dict[NodeId, str] = {}
        """The names of these peers, if known. A separate dictionary, because flight records of the
        first release hold only the peers' addresses."""
        self._live: dict[NodeId, Address] = {}
        self._hint_at = now
        self._hinted = 0
        """The position of the next address to hint, if there are too many for one time."""
        self._save_at: float | None = None
        self._damaged = ""
        self._load(stored)

    @property
    def deadline(self) -> float | None:
        return earliest(self._hint_at, self._save_at)

    def remembered(self) -> tuple[Peer, ...]:
        """All remembered peers, oldest first."""
        return tuple(
            Peer(node, address, self._names.get(node)) for node, address in self._peers.items()
        )

    def names(self) -> Mapping[NodeId, str]:
        """The last known names of the remembered peers."""
        return self._names

    def found(self, source: str) -> tuple[Address, ...] | None:
        """The addresses that this source has found; None before its first result."""
        return self._found.get(source)

    def given(self) -> tuple[Address, ...]:
        """All addresses that the configuration and the sources name, without repetition."""
        return tuple(
            dict.fromkeys(address for addresses in self._found.values() for address in addresses)
        )

    def record(self) -> bytes:
        """The peers as bytes, for the disk and for the state machine that replaces this one."""
        return encode(StoredPeers(1, self.remembered()))

    def handle(
        self, event: MemberSeen | MemberGone | AddressesFound | DeadlineReached, *, now: float
    ) -> tuple[Effect, ...]:
        if isinstance(event, MemberSeen):
            return self._on_seen(event, now)
        if isinstance(event, MemberGone):
            return self._on_gone(event, now)
        if isinstance(event, AddressesFound):
            return self._on_found(event)
        effects: list[Effect] = []
        if self._damaged:  # found by the constructor, which cannot return effects
            fields = {"reason": self._damaged}
            effects.append(Notify("discovery.peers.unreadable", Severity.WARNING, fields))
            self._damaged = ""
        if self._save_at is not None and now >= self._save_at:
            self._save_at = None
            effects.append(Persist(RECORD_NAME, self.record()))
        if now >= self._hint_at:
            self._hint_at = now + (HINT_INTERVAL_JOINED_S if self._live else HINT_INTERVAL_ALONE_S)
            effects.extend(self._hints())
        return tuple(effects)

    def _on_seen(self, event: MemberSeen, now: float) -> tuple[Effect, ...]:
        if event.node == self._me:
            return ()
        # The member moves to the end of the dictionaries, which drop their oldest entries.
        self._live.pop(event.node, None)
        self._live[event.node] = event.address
        if len(self._live) > PEERS_MAX:
            del self._live[next(iter(self._live))]
        known = self._peers.get(event.node), self._names.get(event.node)
        if known != (event.address, event.name):
            self._forget(event.node)
            self._peers[event.node] = event.address
            if event.name is not None:
                self._names[event.node] = event.name
            if len(self._peers) > PEERS_MAX:
                self._forget(next(iter(self._peers)))
            self._schedule_save(now)
        return ()

    def _on_gone(self, event: MemberGone, now: float) -> tuple[Effect, ...]:
        self._live.pop(event.node, None)
        if event.left and event.node in self._peers:
            self._forget(event.node)
            self._schedule_save(now)
        if not self._live:
            self._hint_at = min(self._hint_at, now + HINT_INTERVAL_ALONE_S)
        return ()

    def _on_found(self, event: AddressesFound) -> tuple[Effect, ...]:
        """Hint at new addresses at once. The next round has the others."""
        before = {self._own, *self.given(), *self._peers.values(), *self._live.values()}
        self._found[event.source] = event.addresses
        new_addresses = [address for address in event.addresses if address not in before]
        return _hint(new_addresses[:HINT_BATCH_MAX])

    def _forget(self, node: NodeId) -> None:
        self._peers.pop(node, None)
        self._names.pop(node, None)

    def _hints(self) -> tuple[Effect, ...]:
        in_use = (self._own, *self._live.values())
        wanted = dict.fromkeys((*self.given(), *self._peers.values()))
        addresses = [address for address in wanted if address not in in_use]
        if len(addresses) > HINT_BATCH_MAX:
            # Continue where the last hints ended.
            first = self._hinted % len(addresses)
            self._hinted = first + HINT_BATCH_MAX
            addresses = (addresses[first:] + addresses[:first])[:HINT_BATCH_MAX]
        return _hint(addresses)

    def _schedule_save(self, now: float) -> None:
        if self._save_at is None:
            self._save_at = now + SAVE_INTERVAL_S

    def _load(self, stored: bytes | None) -> None:
        if stored is None:
            return
        try:
            peers = peers_in(stored)
        except RemoteError as error:
            self._damaged = str(error)
            return
        self._peers = {NodeId(peer.node): peer.address for peer in peers}
        self._names = {NodeId(peer.node): peer.name for peer in peers if peer.name}


def _hint(addresses: list[Address]) -> tuple[Effect, ...]:
    if not addresses:
        return ()
    return (Emit(DISCOVERED, {"addresses": [[a.host, a.port] for a in addresses]}),)
