"""Seal (encrypt and authenticate) gossip packets, and verify that incoming ones are authentic and
fresh.

The header has 38 bytes, and the tag behind the body 16:

     0   1  version (4 bits) | kind: data, challenge, answer
     1   3  key id: identifies secret and label without decrypting
     4  16  sender's node id
    20  12  boot salt: random at each start of the process, never stored
    32   6  counter: from 1, one per boot for all destinations and kinds
    38   n  AES-256-GCM-SIV
            key              HKDF(secret, salt = boot salt, info = label | node id)
            nonce            counter
            associated data  header | label | receiver id (zero if unknown)

**Why a salt and a counter.** A counter stored on disk would repeat (key, nonce) pairs after a
restore from an image; a new salt at each start cannot. A virtual machine resumed from a snapshot
still repeats counters within one boot. So the cipher tolerates that (GCM-SIV, RFC 8452), and the
node calls `renew` when it notices.

**Why a challenge.** A replay window protects only as long as the receiver remembers it. After a
restart, the receiver would accept every packet ever recorded, and packets of a sender's earlier
boots verify for ever. So if a (node id, boot salt) pair is not *established*, the receiver opens
its packet but holds it back. It sends a challenge of 8 random bytes to the packet's source. A
reply that echoes them establishes the boot, opens its replay window at the reply's counter, and
replaces the sender's older boot. This compares no clocks and stores nothing, and a node may
change its address.

    A                                                    B
    data ------------------------------------------------>  unknown boot: held
      <------------------------------- challenge(nonce b)   at most 1/s for a boot
    answer(echo b, nonce a, recent) --------------------->  A established, data delivered
      <-------------------------------------- answer(echo a)
    B established

If the challenger is unknown too, the reply carries a challenge of its own. So two unknown nodes
trust each other after three extra packets, and the first packet is not lost.

**Held packets may be replays too.** An attacker can send a recorded packet to a restarted
receiver, which holds it; the real sender's next answer would then deliver it. So a reply says
how many of the preceding counters were used *recently* (between `VOUCH_WINDOW_S` and three times
that), and the receiver drops older held packets. A recent packet may still reach a receiver that
restarted meanwhile, but a slow network does the same.

**No amplification.** Challenge and answer have the same size, and a node never replies to a
smaller packet. Both tables are bounded and drop the least recently used entry; a forgotten boot
is challenged again. The rate limit counts per boot, not per node, so that replayed packets of an
old boot cannot use up the challenges of the current one.

Rejected: a boot counter or a time in the header (a restored image has lost both); binding to the
address (nodes move; NAT); the cluster id in the associated data (a joining node does not know it,
so it stands in the sealed body).

This module is pure: time and random bytes are arguments. `open` raises `RemoteError` for a
refused packet, with a cause that is counted, and has then changed no state.

**Repeated packets.** The replay window: remembers which packet counters of one boot were received.

This is IPsec's scheme (RFC 4303, section 3.4.3). It keeps the highest accepted counter and one
bit for each of the `WINDOW_BITS` counters up to it. It refuses a counter below the window,
because that may be a replay.
"""

from __future__ import annotations

import enum
import struct
from collections import OrderedDict
from types import SimpleNamespace
from typing import Final, NamedTuple, Protocol

import msgspec
from cryptography.exceptions import InvalidTag

from muster_protocol.base.crypto.keyring import Aead, KeyId
from muster_protocol.errors import LocalError, RemoteError
from muster_protocol.limits import PACKET_BYTES_MAX, RECEIVED_PACKET_BYTES_MAX
from muster_protocol.types import Address, NodeId

WINDOW_BITS: Final = 1_024
"""RFC 4303 advises 64 for a counter between two parties. Our counter is shared by all destinations,
so one receiver sees gaps as wide as a round of gossip. Sixteen times as many bits cost nothing."""

_ALL_SEEN: Final = (1 << WINDOW_BITS) - 1


class ReplayWindow:
    """Accepts each counter at most once, and none up to the one at which it was opened."""

    __slots__ = ("_highest", "_seen")

    def __init__(self, opened_at: int) -> None:
        """All counters up to `opened_at` count as seen: the receiver may have accepted them before
        it restarted."""
        self._highest = opened_at
        self._seen = _ALL_SEEN

    def accept(self, counter: int) -> bool:
        """Returns True, once, for a new counter; False for one that was seen or is too old."""
        ahead = counter - self._highest
        if ahead > 0:
            self._seen = (self._seen << ahead | 1) & _ALL_SEEN if ahead < WINDOW_BITS else 1
            self._highest = counter
            return True
        bit = 1 << -ahead if -ahead < WINDOW_BITS else 0
        if not bit or self._seen & bit:
            return False
        self._seen |= bit
        return True


VERSION: Final = 1
"""The major version of the packet format. Packets of another one are refused and counted."""

_HEADER: Final = struct.Struct(">B3s16s12s6s")
_PROOF: Final = struct.Struct(">8s8sH")  # echo, nonce, recent
_TAG_BYTES: Final = 16
_NONE: Final = bytes(8)
_ANY_RECEIVER: Final = bytes(16)

OVERHEAD_BYTES: Final = _HEADER.size + _TAG_BYTES
"""The bytes that sealing adds to a body: 54."""

BODY_BYTES_MAX: Final = PACKET_BYTES_MAX - OVERHEAD_BYTES
PROOF_BYTES: Final = OVERHEAD_BYTES + _PROOF.size
"""The size of a challenge or answer: 72. A smaller packet of an unknown boot gets no challenge."""

BOOT_SALT_BYTES: Final = 12
NONCE_BYTES: Final = 8
COUNTER_MAX: Final = 2**48 - 1
"""Six bytes last nine years at a million packets per second. Then `renew` starts a new boot."""

PEERS_MAX: Final = 4_096
"""Established boots: four times the largest cluster that the simulator runs."""

CANDIDATES_MAX: Final = 256
"""Boots with an open challenge. Each needs a valid packet of its own, so only recorded packets can
fill the table, and 256 nodes that restart at once fit."""

HELD_MAX: Final = 4
"""Packets held per candidate: a ping, and others that a node sends within one round trip."""

CHALLENGE_INTERVAL_S: Final = 1.0
"""The shortest time between two challenges to one boot: the failure detector's probe interval, so
that each probe can replace a lost challenge."""

CANDIDATE_TTL_S: Final = 10.0
"""The age at which a candidate starts afresh, so that no older answer can establish it."""

VOUCH_WINDOW_S: Final = 1.0
"""A reply vouches for all packets that its sender sealed within at least this time before it:
many round trips of a LAN."""


class PacketKind(enum.IntEnum):
    """The low four bits of a packet's first byte."""

    DATA = 1
    CHALLENGE = 2
    ANSWER = 3


_KINDS: Final = {int(kind): kind for kind in PacketKind}


class PacketKey(Protocol):
    """One key: `Key` or `InsecureKeys`."""

    @property
    def id(self) -> KeyId: ...

    def packet_cipher(self, node_id: bytes, boot_salt: bytes) -> Aead: ...

    def file_cipher(self) -> Aead: ...


class PacketKeys(Protocol):
    """All keys of one label: `Keyring` or `InsecureKeys`."""

    @property
    def label(self) -> str: ...

    @property
    def primary(self) -> PacketKey: ...

    @property
    def keeper_keys(self) -> tuple[bytes, ...]: ...

    def find(self, key_id: bytes) -> PacketKey | None: ...


class Delivery(msgspec.Struct, frozen=True):
    """The body of an authentic and fresh packet.

    `is_bound` is False if the sender did not know its receiver. Such a packet may have been
    redirected, so only messages meant for any node (a join) may be trusted.
    """

    sender: NodeId
    body: bytes
    source: Address
    is_bound: bool


class Opened(msgspec.Struct, frozen=True):
    """The result of one packet: bodies to deliver, in the order of their counters, and packets to
    send. If `used_nonce` is set, the caller must not pass the same random bytes again."""

    delivered: tuple[Delivery, ...] = ()
    replies: tuple[tuple[bytes, Address], ...] = ()
    used_nonce: bool = False


class _Header(NamedTuple):  # every packet needs one, and a tuple is four times as fast
    raw: bytes
    kind: PacketKind
    key_id: bytes
    sender: bytes
    boot_salt: bytes
    counter: int


class _Boot(msgspec.Struct):
    """One boot of one node. `ciphers` caches the ciphers by key id."""

    node_id: NodeId
    salt: bytes
    ciphers: dict[bytes, Aead] = msgspec.field(default_factory=dict)


class _Peer(msgspec.Struct):
    """An established boot."""

    boot: _Boot
    window: ReplayWindow


class _Candidate(msgspec.Struct):
    """A boot that has not yet answered a challenge."""

    boot: _Boot
    since: float
    nonce: bytes = b""  # empty: not yet challenged
    challenged_at: float = 0.0
    answered: int = 0  # counter of its last challenge that we answered
    held: dict[int, Delivery] = msgspec.field(default_factory=dict)


class PacketSealer:
    """Seals the packets of this boot of this node, and opens those of others. One per process."""

    def __init__(self, keys: PacketKeys, *, node_id: NodeId, boot_salt: bytes) -> None:
        """`boot_salt`: 12 random bytes, generated at each start and never stored."""
        assert len(boot_salt) == BOOT_SALT_BYTES
        self._keys = keys
        self._label = keys.label.encode()
        self._id = bytes.fromhex(node_id)
        self._node_id = node_id
        self._own = _Boot(node_id, boot_salt)
        self._counter = 0
        self._checkpoint_at = -2 * VOUCH_WINDOW_S
        self._checkpoint = 1
        self._recent_from = 1
        self._peers: OrderedDict[bytes, _Peer] = OrderedDict()
        self._candidates: OrderedDict[tuple[bytes, bytes], _Candidate] = OrderedDict()
        self._challenges_sent = 0
        self._answers_sent = 0
        self._held_dropped = 0

    # --- sending ---------------------------------------------------------------------------

    def seal(self, body: bytes, receiver: NodeId | None, *, now: float) -> bytes:
        """Seal a packet for `receiver`, or for any node if `receiver` is None.

        `body` is at most `BODY_BYTES_MAX` bytes. Errors: LocalError when the counter is used up
        (check `is_exhausted` before); then nothing was sealed.
        """
        assert len(body) <= BODY_BYTES_MAX, f"body of {len(body)} bytes"
        bound_to = _ANY_RECEIVER if receiver is None else bytes.fromhex(receiver)
        return self._seal(PacketKind.DATA, body, bound_to, now)

    @property
    def is_exhausted(self) -> bool:
        """Whether the counter is used up. If so, `seal` fails until `renew`."""
        return self._counter >= COUNTER_MAX

    @property
    def boot_salt(self) -> bytes:
        return self._own.salt

    def boot_of(self, node: NodeId) -> bytes:
        """The salt of the boot from which that node's packets come; b"" if there were none."""
        peer = self._peers.get(bytes.fromhex(node))
        return peer.boot.salt if peer is not None else b""

    def renew(self, boot_salt: bytes) -> None:
        """Continue as a new boot: when the counter is used up, or after a resume from a snapshot,
        which set it back. Established peers stay; they will challenge the new boot."""
        assert len(boot_salt) == BOOT_SALT_BYTES
        assert boot_salt != self._own.salt
        self._own = _Boot(self._node_id, boot_salt)
        self._counter = 0
        self._checkpoint = 1
        self._recent_from = 1

    def replace_keys(self, keys: PacketKeys) -> None:
        """Seal and open with another keyring of the same label. Boots stay established."""
        assert keys.label == self._keys.label
        self._keys = keys
        for boot in (self._own, *(peer.boot for peer in self._peers.values())):
            boot.ciphers.clear()  # keep nothing of a removed secret
        self._candidates.clear()

    def statistics(self) -> SimpleNamespace:
        """Sizes of the tables, and counts of challenges, answers and dropped packets."""
        return SimpleNamespace(
            peers=len(self._peers),
            candidates=len(self._candidates),
            counter=self._counter,
            challenges_sent=self._challenges_sent,
            answers_sent=self._answers_sent,
            held_dropped=self._held_dropped,
        )

    def _seal(self, kind: PacketKind, body: bytes, receiver: bytes, now: float) -> bytes:
        if self.is_exhausted:
            raise LocalError("packet counter used up: this boot cannot seal any more")
        self._update_recent(now)
        self._counter += 1
        key = self._keys.primary
        counter = self._counter.to_bytes(6, "big")
        key_id = bytes.fromhex(key.id)
        header = _HEADER.pack(VERSION << 4 | kind, key_id, self._id, self._own.salt, counter)
        cipher = self._cipher(self._own, key, key_id)
        return header + cipher.encrypt(_nonce(counter), body, header + self._label + receiver)

    def _update_recent(self, now: float) -> None:
        """Update `_recent_from`: the first counter used within `VOUCH_WINDOW_S` to three times
        that."""
        age = now - self._checkpoint_at
        if age < VOUCH_WINDOW_S:
            return
        upcoming = self._counter + 1
        self._recent_from = self._checkpoint if age < 2 * VOUCH_WINDOW_S else upcoming
        self._checkpoint = upcoming
        self._checkpoint_at = now

    def _prove(
        self, kind: PacketKind, receiver: bytes, echo: bytes, nonce: bytes, now: float
    ) -> bytes:
        self._update_recent(now)
        recent = min(self._counter + 1 - self._recent_from, 0xFFFF)
        return self._seal(kind, _PROOF.pack(echo, nonce, recent), receiver, now)

    # --- receiving -------------------------------------------------------------------------

    def open(self, packet: bytes, source: Address, *, now: float, nonce8: bytes) -> Opened:
        """Verify `packet`. `nonce8`: 8 random bytes, in case a challenge is due.

        Errors: RemoteError with cause truncated, oversized, version, unknown-kind, foreign-key,
        not-for-us (our own packet came back), forged (damaged, another secret with the same id, or
        sealed for another node: the tag cannot distinguish these), replayed, unproven (too small
        to be challenged), garbage (authentic but malformed).
        """
        header = _parse(packet)
        if header.sender == self._id and header.boot_salt == self._own.salt:
            raise RemoteError("not-for-us", "a packet of our own came back")
        key = self._find_key(header)
        peer = self._peers.get(header.sender)
        if peer is not None and peer.boot.salt == header.boot_salt:  # an established boot
            body, is_bound = self._decrypt(packet, header, key, peer.boot)
            return self._from_peer(
                peer, header, Delivery(peer.boot.node_id, body, source, is_bound), now
            )
        # An unknown boot: hold its data until it has answered a challenge.
        candidate = self._candidate(header, now)
        body, is_bound = self._decrypt(packet, header, key, candidate.boot)
        delivery = Delivery(candidate.boot.node_id, body, source, is_bound)
        if header.kind is PacketKind.DATA:
            return self._hold(candidate, header, delivery, len(packet), now, nonce8)
        if header.kind is PacketKind.CHALLENGE:
            return self._answer_candidate(candidate, header, delivery, now, nonce8)
        return self._establish(candidate, header, delivery, now)

    def open_hint(self, packet: bytes, source: Address) -> Delivery:
        """Open a multicast announcement: authentic, but perhaps old, repeated or redirected.

        This sends no challenge or reply and stores nothing. The result only hints at a node's
        address, and the caller must verify it by talking to the node. Errors: RemoteError, as
        `open`.
        """
        header = _parse(packet)
        if header.sender == self._id:
            raise RemoteError("not-for-us", "a packet of our own came back")
        if header.kind is not PacketKind.DATA:
            raise RemoteError("unknown-kind", f"a {header.kind.name.lower()} as an announcement")
        boot = _Boot(NodeId(header.sender.hex()), header.boot_salt)
        body, is_bound = self._decrypt(packet, header, self._find_key(header), boot)
        return Delivery(boot.node_id, body, source, is_bound)

    def _from_peer(self, peer: _Peer, header: _Header, delivery: Delivery, now: float) -> Opened:
        proof = None if header.kind is PacketKind.DATA else _parse_proof(delivery.body)
        if not peer.window.accept(header.counter):
            raise RemoteError("replayed", "a packet that came before, or is too old to tell")
        self._peers.move_to_end(header.sender)
        if proof is None:
            return Opened(delivered=(delivery,))
        # The peer does not know our boot (any more), and challenges it.
        return Opened(replies=self._answer(header, proof.nonce, _NONE, delivery.source, now))

    def _hold(
        self,
        candidate: _Candidate,
        header: _Header,
        delivery: Delivery,
        size: int,
        now: float,
        nonce8: bytes,
    ) -> Opened:
        """Hold a packet of an unknown boot, and challenge the boot if that is due."""
        if header.counter in candidate.held:
            raise RemoteError("replayed", "a packet that is held already")
        if size < PROOF_BYTES:
            raise RemoteError("unproven", "an unknown boot, and too small a packet to ask it")
        self._remember(header, candidate)
        is_due = self._challenge_is_due(candidate, now)
        if len(candidate.held) >= HELD_MAX:
            self._held_dropped += 1
            if not is_due:
                return Opened()
            del candidate.held[min(candidate.held)]  # the reply will not vouch for the oldest
        candidate.held[header.counter] = delivery
        if not is_due:
            return Opened()
        nonce, is_fresh = self._challenge(candidate, nonce8, now)
        packet = self._prove(PacketKind.CHALLENGE, header.sender, _NONE, nonce, now)
        self._challenges_sent += 1
        return Opened(replies=((packet, delivery.source),), used_nonce=is_fresh)

    def _answer_candidate(
        self, candidate: _Candidate, header: _Header, delivery: Delivery, now: float, nonce8: bytes
    ) -> Opened:
        """Answer the challenge of a boot that is not established, and challenge it back."""
        proof = _parse_proof(delivery.body)
        if header.counter <= candidate.answered:
            raise RemoteError("replayed", "a challenge that was answered")
        self._remember(header, candidate)
        candidate.answered = header.counter
        nonce = _NONE
        is_fresh = False
        if self._challenge_is_due(candidate, now):
            nonce, is_fresh = self._challenge(candidate, nonce8, now)
        replies = self._answer(header, proof.nonce, nonce, delivery.source, now)
        return Opened(replies=replies, used_nonce=is_fresh)

    def _establish(
        self, candidate: _Candidate, header: _Header, delivery: Delivery, now: float
    ) -> Opened:
        """A reply to our challenge came: establish this boot and replace the node's others."""
        proof = _parse_proof(delivery.body)
        if not candidate.nonce or proof.echo != candidate.nonce:
            raise RemoteError("replayed", "an answer to no challenge of ours")
        for entry in [entry for entry in self._candidates if entry[0] == header.sender]:
            del self._candidates[entry]
        peer = _Peer(candidate.boot, ReplayWindow(header.counter))
        self._peers[header.sender] = peer
        self._peers.move_to_end(header.sender)
        if len(self._peers) > PEERS_MAX:
            self._peers.popitem(last=False)
        # Deliver the held packets that the reply vouches for. Others may be replays.
        fresh: list[Delivery] = []
        for counter in sorted(candidate.held):
            if counter > header.counter:
                peer.window.accept(counter)  # it overtook the reply on its way
            if counter >= header.counter - proof.recent:
                fresh.append(candidate.held[counter])
        self._held_dropped += len(candidate.held) - len(fresh)
        replies = self._answer(header, proof.nonce, _NONE, delivery.source, now)
        return Opened(delivered=tuple(fresh), replies=replies)

    def _answer(
        self, header: _Header, echo: bytes, nonce: bytes, source: Address, now: float
    ) -> tuple[tuple[bytes, Address], ...]:
        """Answer a challenge by returning its nonce, `echo`. If `echo` is all zeros, there was no
        challenge, and the result is empty."""
        if echo == _NONE:
            return ()
        self._answers_sent += 1
        return ((self._prove(PacketKind.ANSWER, header.sender, echo, nonce, now), source),)

    # --- candidates and ciphers ------------------------------------------------------------

    def _candidate(self, header: _Header, now: float) -> _Candidate:
        """The candidate for a boot that is not established. A new one is not stored yet."""
        candidate = self._candidates.get((header.sender, header.boot_salt))
        if candidate is None or now - candidate.since > CANDIDATE_TTL_S:
            return _Candidate(_Boot(NodeId(header.sender.hex()), header.boot_salt), since=now)
        return candidate

    def _remember(self, header: _Header, candidate: _Candidate) -> None:
        entry = (header.sender, header.boot_salt)
        self._candidates[entry] = candidate
        self._candidates.move_to_end(entry)
        if len(self._candidates) > CANDIDATES_MAX:
            self._candidates.popitem(last=False)

    @staticmethod
    def _challenge_is_due(candidate: _Candidate, now: float) -> bool:
        return not candidate.nonce or now - candidate.challenged_at >= CHALLENGE_INTERVAL_S

    @staticmethod
    def _challenge(candidate: _Candidate, nonce8: bytes, now: float) -> tuple[bytes, bool]:
        """The nonce to send. A candidate keeps its nonce, so that a late answer is still valid."""
        assert len(nonce8) == NONCE_BYTES
        is_fresh = not candidate.nonce
        candidate.nonce = candidate.nonce or nonce8
        candidate.challenged_at = now
        return candidate.nonce, is_fresh

    def _find_key(self, header: _Header) -> PacketKey:
        key = self._keys.find(header.key_id)
        if key is None:
            raise RemoteError(
                "foreign-key", f"sealed with key {header.key_id.hex()}: another secret or label"
            )
        return key

    @staticmethod
    def _cipher(boot: _Boot, key: PacketKey, key_id: bytes) -> Aead:
        cipher = boot.ciphers.get(key_id)
        if cipher is None:
            cipher = key.packet_cipher(bytes.fromhex(boot.node_id), boot.salt)
            boot.ciphers[key_id] = cipher
        return cipher

    def _decrypt(
        self, packet: bytes, header: _Header, key: PacketKey, boot: _Boot
    ) -> tuple[bytes, bool]:
        """The body, and whether the packet was sealed for this node and not for any node."""
        cipher = self._cipher(boot, key, header.key_id)
        nonce = _nonce(packet[32:38])
        sealed = packet[_HEADER.size :]
        context = header.raw + self._label
        try:
            return cipher.decrypt(nonce, sealed, context + self._id), True
        except InvalidTag:
            if header.kind is not PacketKind.DATA:  # challenges and answers are always for one node
                raise _forged() from None
        try:
            return cipher.decrypt(nonce, sealed, context + _ANY_RECEIVER), False
        except InvalidTag:
            raise _forged() from None


class _Proof(msgspec.Struct, frozen=True):
    echo: bytes
    nonce: bytes
    recent: int


def _parse(packet: bytes) -> _Header:
    if len(packet) > RECEIVED_PACKET_BYTES_MAX:
        raise RemoteError("oversized", f"packet of {len(packet)} bytes")
    if not packet:
        raise RemoteError("truncated", "empty packet")
    if packet[0] >> 4 != VERSION:
        raise RemoteError("version", f"packet format {packet[0] >> 4}; this node speaks {VERSION}")
    if len(packet) < OVERHEAD_BYTES:
        raise RemoteError("truncated", f"packet of {len(packet)} bytes")
    first, key_id, sender, boot_salt, counter = _HEADER.unpack_from(packet)
    kind = _KINDS.get(first & 0x0F)
    if kind is None:
        raise RemoteError("unknown-kind", f"packet of kind {first & 0x0F}")
    raw = packet[: _HEADER.size]
    return _Header(raw, kind, key_id, sender, boot_salt, int.from_bytes(counter, "big"))


def _parse_proof(body: bytes) -> _Proof:
    if len(body) != _PROOF.size:
        raise RemoteError("garbage", f"a challenge or answer of {len(body)} bytes")
    return _Proof(*_PROOF.unpack(body))


def _nonce(counter: bytes) -> bytes:
    return bytes(6) + counter


def _forged() -> RemoteError:
    return RemoteError(
        "forged", "not sealed with our secret for this node: damaged, forged or redirected"
    )
