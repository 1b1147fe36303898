"""The terms of a worker's lease, and the messages by which they change. See `failover`."""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.base.wire.keepers import Elapsed, KeeperSettings
from muster_protocol.limits import EXPIRY_TIMEOUT_S, LEASE_S
from muster_protocol.types import Address, NodeId, UInt

KEEPER_MISSING_AFTER_S: Final = 15.0
"""A daemon that has just started needs some seconds to announce its keeper. After this time, the
keeper counts as missing."""


class KeeperAddress(msgspec.Struct, frozen=True, array_like=True):
    """The keeper of one voter. It counts towards the majority even if its address is unknown."""

    node: NodeId
    address: Address | None = None


Keepers = tuple[KeeperAddress, ...]


def majority_of(keepers: Keepers) -> int:
    return len(keepers) // 2 + 1


class Terms(msgspec.Struct, frozen=True, array_like=True):
    """Who grants a lease, and for how long. Each session begins with these defaults."""

    number: UInt = 0
    """Counts the changes in one session, so that a late request cannot undo a newer one."""
    keepers: Keepers = ()
    """A majority of these grants the lease. Without any, the leader's replies do."""
    length_s: Elapsed = LEASE_S
    timeout_s: Elapsed = EXPIRY_TIMEOUT_S
    """After this silence, nothing of the session runs. It is at least 1.25 times `length_s`."""
    pause: UInt = 0
    """The pause of failover for which the lease is so long, by the revision of its record."""

    def is_like(self, other: Terms) -> bool:
        """Whether they differ in their number at most."""
        return msgspec.structs.replace(self, number=other.number) == other


class LeaseOffer(msgspec.Struct, frozen=True, array_like=True):
    """In the leader's reply: the facts by which a worker chooses its terms."""

    stored: UInt = 0
    """The number of the terms in the session's record."""
    keepers: Keepers = ()
    """Those of the present voters."""
    incomplete_s: Elapsed | None = None
    """For so long, too many living voters have had no keeper: nobody could prove the death of one
    more host. None if that is not so."""
    pause: UInt = 0
    pause_left_s: Elapsed = 0.0


class LeaseReport(msgspec.Struct, frozen=True, array_like=True):
    """In a worker's renewal: the state of its lease."""

    terms: Terms = Terms()
    """The newest terms that it obeys. The leader stores them."""
    is_kept: bool = False
    """Keepers alone grant the lease, so it needs neither a leader nor a daemon."""
    pause: UInt = 0
    """The pause until whose end the lease holds."""
    is_restart_stored: bool = False
    """The session's record announces a restart of its daemon."""
    silent: Keepers = ()
    """The keepers with a known address that do not acknowledge its heartbeats."""


class KeeperNotice(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """From a daemon to its worker, which remembers it. `timeout_s`: `cluster.failover`."""

    settings: KeeperSettings
    timeout_s: Elapsed = EXPIRY_TIMEOUT_S
