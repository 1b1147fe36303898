"""Secret files stay secret in the store, and readable while the cluster's secret is exchanged."""

from __future__ import annotations

import itertools

import pytest

from muster_protocol.base.crypto.keyring import InsecureKeys, Keyring
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import secret_key
from muster_protocol.scheduler.secret_files import contents, resealed, seal, unseal
from muster_protocol.store.commands import Command, Done, Operation, Put
from muster_protocol.store.registry import Registry

KEY = secret_key("web", "password")
OLD, NEW = bytes([1]) * 32, bytes([2]) * 32


def ring(*secrets: bytes) -> Keyring:
    return Keyring(secrets, label="lan")


def nonces():
    count = itertools.count(1)
    return lambda: next(count).to_bytes(12, "big")


def applied(registry: Registry, *operations: Operation) -> None:
    for operation in operations:
        session = f"{registry.applied:032x}"
        assert isinstance(registry.apply(Command(session, 1, 2**60, 0.0, operation)), Done)


@pytest.mark.parametrize("keys", [ring(OLD), InsecureKeys(label="lan")])
def test_a_file_comes_back_as_it_was(keys) -> None:
    value = seal(keys, KEY, b"hunter2", nonce=bytes(12))
    assert unseal(keys, KEY, value) == b"hunter2"


def test_the_stored_value_does_not_show_the_file() -> None:
    assert b"hunter2" not in seal(ring(OLD), KEY, b"hunter2", nonce=bytes(12))


@pytest.mark.parametrize(
    ("keys", "key", "change", "why"),
    [
        (ring(NEW), KEY, b"", "which this cluster does not have"),
        (ring(OLD), secret_key("web", "other"), b"", "web/other is damaged"),
        (ring(OLD), KEY, b"x", "web/password is damaged"),
    ],
)
def test_a_file_that_cannot_be_opened_says_why(keys, key, change, why) -> None:
    value = seal(ring(OLD), KEY, b"hunter2", nonce=bytes(12)) + change
    with pytest.raises(LocalError, match=why):
        unseal(keys, key, value)


@pytest.mark.parametrize("value", [b"", b"\1", b"\1abc", b"something else"])
def test_a_value_that_is_no_sealed_file_is_refused(value: bytes) -> None:
    for keys in (ring(OLD), InsecureKeys(label="lan")):
        with pytest.raises(LocalError):
            unseal(keys, KEY, value)
        with pytest.raises(LocalError):
            unseal(keys, KEY, value[:1] + bytes.fromhex(keys.primary.id) + value[4:])


def test_files_stay_readable_when_the_secret_is_exchanged() -> None:
    """The three steps of docs/operating/cluster-secret.md: add, use, remove."""
    registry = Registry()
    added, used, removed = ring(OLD, NEW), ring(NEW, OLD), ring(NEW)
    value = seal(ring(OLD), KEY, b"hunter2", nonce=bytes(12))
    strange = seal(ring(bytes([3]) * 32), "\0secrets/web/lost", b"", nonce=bytes(12))
    for key, stored in ((KEY, value), ("\0secrets/web/lost", strange), ("user/key", b"v")):
        applied(registry, Put(key, stored))
    assert resealed(added, registry.read, fresh_nonce=nonces()) == []
    changes = resealed(used, registry.read, fresh_nonce=nonces())
    assert [change.key for change in changes] == [KEY]
    applied(registry, *changes)
    assert resealed(used, registry.read, fresh_nonce=nonces()) == []
    assert contents(removed, "web", ("password",), registry.read) == {"password": b"hunter2"}


def test_a_missing_file_is_named() -> None:
    with pytest.raises(LocalError, match="web/password is missing"):
        contents(ring(OLD), "web", ("password",), Registry().read)
