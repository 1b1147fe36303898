"""Tiny entries fill the store by their number."""

import pytest

from muster_protocol.store.commands import Command, Delete, Done, Put
from muster_protocol.store.registry import Registry


@pytest.mark.parametrize("version", [6, 7])
def test_too_many_keys_fill_the_store_from_version_7_on(monkeypatch, version):
    monkeypatch.setattr("muster_protocol.store.capacity.STORE_KEYS_MAX", 100)
    store = Registry()
    store.version = version

    def apply(operation):
        return store.apply(Command("1" * 32, store.applied + 1, 0, 1.0, operation))

    results = [apply(Put(f"k{number}", b"")) for number in range(101)]
    assert len(store) == (100 if version == 7 else 101)
    if version == 7:
        assert "or 100 keys" in results[-1].reason
    for allowed in (Delete("k0"), Put("new", b""), Put("\0places/web", b"")):
        assert isinstance(apply(allowed), Done)


def test_a_store_that_is_upgraded_with_too_many_keys_still_fails_over(monkeypatch):
    monkeypatch.setattr("muster_protocol.store.capacity.STORE_KEYS_MAX", 100)
    store = Registry()

    def put(key):
        return store.apply(Command("1" * 32, store.applied + 1, 0, 1.0, Put(key, b"")))

    for number in range(150):
        put(f"k{number}")
    store.version = 7
    assert put("new").is_full
    for key in ("\0places/web", "\0programs/web", "\0leases/1"):
        assert isinstance(put(key), Done)
