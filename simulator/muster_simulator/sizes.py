"""Measure every collection in a node that can grow, against its limit.

| what grows | where | at its limit |
|---|---|---|
| a component's mailbox, timers, calls, actions | `runtime/host` | dropped, refused, or a bug |
| effects behind a sync | `runtime/driver` | no more input is accepted |
| signals for a reader, and readers | `runtime/bus` | the oldest is dropped; refused |
| members, tombstones, accusers, hints, probes | `membership` | refused; the oldest is dropped |
| broadcasts, and how often each is sent | `membership/broadcasts` | replaced; sent enough |
| signals for other members | `signals/relay` | the oldest is dropped and counted |
| senders of sealed packets | `base/crypto/sealing` | the least recently used is dropped |
| streams from other nodes | `base/net/peers` | refused |
| the log, and its unsynced end | `store/raft/replication`, `voter` | no more is accepted; refused |
| log entries that a snapshot covers | `store/disk/journal` | trimmed |
| votes and requests behind a sync | `store/raft/elections` | dropped |
| frames for another voter | `store/links` | its link is closed |
| commands and reads without an outcome | `proposals`, `forwarding` | refused |
| sessions and the store | `store/registry` | the oldest is dropped; rejected |
| the flight recorder's buffer | `base/flight/recorder` | dropped and counted |
| events, and those not written | `health/events/event_store` | the oldest is dropped; counted |

This module imports the limits from these places. Clients of the control socket and of HTTP are
limited too (`control/server`), but no simulated node has any.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from muster.base.flight.recorder import BUFFER_BYTES_MAX
from muster.base.net.mesh import QUEUE_MESSAGES_MAX
from muster.health.events.event_store import CACHED_BYTES_MAX, WAITING_MAX
from muster.runtime.bus import SUBSCRIPTIONS_MAX
from muster.store.links import QUEUE_BYTES_MAX, QUEUE_FRAMES_MAX
from muster.store.proposals import URGENT_BYTES, URGENT_COMMANDS
from muster_protocol.base.crypto.sealing import CANDIDATES_MAX, PEERS_MAX
from muster_protocol.limits import PUSH_PULL_MEMBERS_MAX, WAITING_BYTES_MAX, WAITING_COMMANDS_MAX
from muster_protocol.signals.relay import RING_BYTES_MAX, RING_SIGNALS_MAX
from muster_protocol.types import Size
from muster_simulator.machines.voter import sizes_of_core

if TYPE_CHECKING:
    from muster.node.node import Node
    from muster.node.view import Parts


def sizes_of_voter(voter: Any) -> Iterator[Size]:
    """The sizes of a whole voter."""
    yield from sizes_of_core(voter.core, voter.compaction.policy)
    yield Size("waiting reads", voter.reads.waiting, WAITING_COMMANDS_MAX)
    proposals = voter.proposals
    registry = voter.replica.registry
    yield Size("pending commands", proposals.pending, WAITING_COMMANDS_MAX + URGENT_COMMANDS)
    yield Size("pending command bytes", proposals.pending_bytes, WAITING_BYTES_MAX + URGENT_BYTES)
    yield Size("sessions", registry.sessions, registry.sessions_max)
    yield Size("store bytes", registry.store_bytes, registry.store_bytes_max)
    for peer, frames, size in voter.links.queued():
        yield Size(f"frames for {peer}", frames, QUEUE_FRAMES_MAX)
        yield Size(f"frame bytes for {peer}", size, QUEUE_BYTES_MAX)


def sizes_of_node(node: Node) -> Iterator[Size]:
    """The sizes of a running node, without its voter."""
    parts = node.parts
    assert parts is not None
    for host in parts.supervisor.hosts():
        for what, size, limit in host.sizes():
            yield Size(f"{host.name}: {what}", size, limit)
    bus = parts.bus.statistics().subscriptions
    queues = [subscription for subscription in bus if subscription.queue_max is not None]
    yield Size("subscriptions", len(queues), SUBSCRIPTIONS_MAX)
    for subscription in queues:
        yield Size(
            f"signals for {subscription.name}",
            subscription.queue_length,
            subscription.queue_max or 0,
        )
    yield from _sizes_of_network(parts)
    yield from _sizes_of_components(parts)
    yield Size("recorder bytes", node.recorder.buffered_bytes, BUFFER_BYTES_MAX)
    yield Size("bytes of events", node.event_store.cached_bytes, CACHED_BYTES_MAX)
    yield Size("events without a write", node.event_store.waiting, WAITING_MAX)


def _sizes_of_network(parts: Parts) -> Iterator[Size]:
    sealer = parts.channel.sealer.statistics()
    streams = parts.streams.statistics()
    yield Size("senders of packets", sealer.peers, PEERS_MAX)
    yield Size("senders to be challenged", sealer.candidates, CANDIDATES_MAX)
    yield Size("accepted streams", streams.slots, parts.streams.limits.total)
    yield Size("unauthenticated streams", streams.pending, parts.streams.limits.pending)


def _sizes_of_components(parts: Parts) -> Iterator[Size]:
    failure = parts.components.failure
    signals = parts.components.signals
    consistency = parts.components.consistency
    if failure is not None:
        yield from failure.swim.sizes()
    if signals is not None:
        relay = signals.relay.statistics()
        yield Size("signals in the ring", relay.ring_signals, RING_SIGNALS_MAX)
        yield Size("bytes of signals in the ring", relay.ring_bytes, RING_BYTES_MAX)
        yield Size("subscribers to the ring", relay.subscribers, PUSH_PULL_MEMBERS_MAX)
        for peer, waiting in signals.queued():
            yield Size(f"relay messages for {peer}", waiting, QUEUE_MESSAGES_MAX)
    if consistency is not None:
        forwarder = consistency.forwarder
        yield Size("forwarded commands", forwarder.waiting, WAITING_COMMANDS_MAX)
        yield Size("forwarded command bytes", forwarder.waiting_bytes, WAITING_BYTES_MAX)
        yield Size("streams to voters", forwarder.channels, PUSH_PULL_MEMBERS_MAX)
