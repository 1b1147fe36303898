"""The import of pysyncobj leaves the standard library as it was."""

from __future__ import annotations

import importlib
import socket


def test_addresses_can_still_be_formatted():
    importlib.import_module("muster.store.raft.rebound")
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"
