"""Forwards to `_remote`."""

from muster.client._remote.addresses import parse_addresses as parse_addresses
