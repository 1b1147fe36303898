"""Forwards to `_lease_clock`, until the commands import that."""

from muster.client._lease_clock import Holding, lease_lost, now

__all__ = ["Holding", "lease_lost", "now"]
