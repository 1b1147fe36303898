"""The failure detector's settings, and the values derived from them and the cluster's size.

The defaults are memberlist's LAN profile, which has been in the field the longest, except where
something better was measured, here or by kinship, another SWIM library:

| setting | memberlist | here | why |
|---|---|---|---|
| `suspicion_mult` | 4 | 3 | with 6 retransmissions, kinship measured 50 nodes: detection p50 6.9 s
instead of 8.6, 0.13 false deaths instead of 0.61 | | `retransmit_mult` | 4 | 6 | removed every
false death that kinship screened, for 10 % more bytes at 50 nodes, 4 % at 200 | | confirmations K |
mult - 2 | 3, at most the members that can confirm | the paper's K; see `lifeguard` | | probe
timeout under bad local health | not stretched | stretched | as in the paper: a node that reads late
needs to wait longer, not to ask less often | | `reconnect_interval_s` | none (serf 30) | 10 | a
partition of a small cluster heals in seconds; one small packet each time |

`suspicion_min` is 3 s in clusters of up to ten. It must leave a slow member time to refute: the
model of the Lifeguard replications reads packets 0.5-2.5 s late, so such a member answers within
2.5 s and a round trip. A suspicion may be shorter (`suspicion_refused_min_s`, see `lifeguard`) if
the suspect's own kernel reported to every possible accuser that no process listens there.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import ConfigError
from muster_protocol.limits import PACKET_BYTES_MAX

SEALING_BYTES: Final = 54
"""Header and tag of a sealed packet (`base.crypto.sealing`)."""

BODY_ENVELOPE_BYTES: Final = 48
"""Bytes of a packet's body beside its messages: a version, the cluster id (34) and the arrays."""

DAY_S: Final = 86_400.0


class MembershipConfig(msgspec.Struct, frozen=True, kw_only=True):
    """All durations are in seconds. `lan`, `wan` and `local` make the usual profiles.

    Errors: ConfigError for values that contradict each other.
    """

    probe_interval_s: float = 1.0
    """One member is probed per interval."""
    probe_timeout_s: float = 0.5
    """Without an ack for this long, the prober asks relays and tries a stream."""
    indirect_checks: int = 3
    """The number of relays. SWIM's k; the paper's estimate for 5 % loss gives 3."""
    nack_fraction: float = 0.8
    """When a relay reports that it has no reply yet, as a fraction of the probe timeout
    (Lifeguard)."""
    stream_probes: bool = True
    """Also try a stream, beside the indirect probes: a firewall may block UDP alone."""

    suspicion_mult: float = 3.0
    suspicion_max_mult: float = 6.0
    """The longest suspicion as a multiple of the shortest. Lifeguard's beta."""
    suspicion_confirmations: int = 3
    """K: this many independent confirmations shorten a suspicion to its minimum."""
    suspicion_refused_min_s: float = 1.0
    """The shortest suspicion if the suspect's own host refused every accuser's connection."""

    retransmit_mult: int = 6
    gossip_interval_s: float = 0.2
    gossip_nodes: int = 3
    gossip_to_dead_s: float = 30.0
    """How long a failed or stopped member still receives gossip, so that it can refute."""

    sync_interval_s: float = 30.0
    """Time between two push-pulls in a stable cluster of up to 32 members. Larger ones wait
    longer."""
    sync_interval_min_s: float = 1.0
    """Time between two push-pulls while they still bring changes."""
    reconnect_interval_s: float = 10.0
    """How often a node tries to reach one failed or stopped member again."""
    join_retry_min_s: float = 0.5
    join_retry_max_s: float = 30.0
    """A node asks a hinted address until it answers. The backoff doubles between these limits."""
    join_retry_alone_s: float = 2.0
    """The longest backoff while this node knows no other member: it has nothing else to do."""

    awareness_max: int = 8
    """The local health score is below this, so probe interval and timeout grow up to 8 times."""
    lag_tolerated_s: float = 0.1
    """A longer lag of the event loop lowers the local health. The driver does not report shorter
    ones."""

    forget_failed_s: float = DAY_S
    forget_left_s: float = DAY_S
    forget_stopped_s: float = 30 * DAY_S
    """How long the table retains an absent member before it is reaped. A stopped one is expected to
    return, but hosts that are switched off for good must not fill the table."""
    farewell_s: float = 1.0
    """How long a stopping or leaving node announces its departure; memberlist's propagate delay."""

    lha_probe: bool = True
    """Lifeguard, part 1: probe more slowly while this node's own health is in doubt."""
    lha_suspicion: bool = True
    """Part 2: a suspicion with few accusers lasts long, one with many is short."""
    buddy: bool = True
    """Part 3: notify a suspected member of the suspicion at once, so that it can refute it."""

    packet_body_bytes_max: int = PACKET_BYTES_MAX - SEALING_BYTES - BODY_ENVELOPE_BYTES
    """The space for the encoded messages of one packet."""

    def __post_init__(self) -> None:
        if not 0 < self.probe_timeout_s < self.probe_interval_s:
            raise ConfigError("membership: probe_timeout_s must lie between 0 and probe_interval_s")
        if not 0 < self.nack_fraction < 1:
            raise ConfigError("membership: nack_fraction must lie between 0 and 1")
        if self.suspicion_max_mult < 1:
            raise ConfigError("membership: suspicion_max_mult below 1")
        if self.awareness_max < 1:
            raise ConfigError("membership: awareness_max below 1")

    @classmethod
    def lan(cls) -> MembershipConfig:
        """Hosts on one network: the defaults."""
        return cls()

    @classmethod
    def wan(cls) -> MembershipConfig:
        """Hosts far apart: memberlist's WAN timings with our multipliers."""
        return cls(
            probe_interval_s=5.0,
            probe_timeout_s=3.0,
            gossip_interval_s=0.5,
            gossip_nodes=4,
            gossip_to_dead_s=60.0,
            sync_interval_s=60.0,
            reconnect_interval_s=30.0,
            suspicion_refused_min_s=5.0,
        )

    @classmethod
    def local(cls) -> MembershipConfig:
        """Several nodes on one host, for development and tests."""
        return cls(
            probe_timeout_s=0.2,
            indirect_checks=1,
            gossip_interval_s=0.1,
            gossip_to_dead_s=15.0,
            sync_interval_s=15.0,
            reconnect_interval_s=5.0,
        )

    def forget_after_s(self, state: MemberState) -> float:
        """How long the table retains a member in this state; for ever while it is present."""
        return {
            MemberState.FAILED: self.forget_failed_s,
            MemberState.LEFT: self.forget_left_s,
            MemberState.STOPPED: self.forget_stopped_s,
        }.get(state, math.inf)

    def without_lifeguard(self) -> MembershipConfig:
        """A copy with all three parts switched off: SWIM with a stream fallback."""
        return replace(self, lha_probe=False, lha_suspicion=False, buddy=False)

    def suspicion_min_s(self, members: int) -> float:
        """The shortest suspicion in a cluster of this size (memberlist's formula)."""
        scale = max(1.0, math.log10(max(1, members)))
        return self.suspicion_mult * scale * self.probe_interval_s

    def suspicion_max_s(self, members: int) -> float:
        """The longest suspicion: one accuser and no confirmation."""
        return self.suspicion_max_mult * self.suspicion_min_s(members)

    def retransmit_limit(self, members: int) -> int:
        """How often one node piggybacks an update. SWIM proves that O(log n) suffices."""
        return self.retransmit_mult * math.ceil(math.log10(members + 1))

    def sync_interval_at(self, members: int) -> float:
        """Time between push-pulls in a stable cluster. Above 32 members it grows with log2, as
        memberlist's does."""
        if members <= 32:
            return self.sync_interval_s
        return self.sync_interval_s * (math.ceil(math.log2(members) - 5) + 1)
