"""A holder relies on an extension only while that is safe."""

from __future__ import annotations

import contextlib

import pytest

from muster.client._extension import Extension
from muster.client._lease_clock import Holding
from muster.client.target import Target
from muster.store.handlers.lease_extensions import _remove
from muster_protocol.control.store import LeaseExtension
from muster_protocol.store.leases import EXTENDED_EXPIRY_S, LEASE_S, RESTART_S

ID = "1" * 32


@pytest.fixture
def marker(tmp_path):
    (path := tmp_path / "restart-1").write_text(ID)
    return path


@pytest.fixture
def extension(tmp_path):
    with contextlib.closing(Extension(Target(str(tmp_path / "sock")))) as made:
        yield made


@pytest.fixture
def end_as_of(extension, monkeypatch):
    """The end of a lease that was renewed at 0, as its holder sees it at some time."""
    holding = Holding()
    holding.renewed(0.0)

    def end_as_of(now):
        monkeypatch.setattr("muster.client._extension.now", lambda: now)
        extension.prolong(holding)
        return holding.over_at

    return end_as_of


def test_a_lease_lasts_until_its_marker_is_removed(extension, marker, end_as_of):
    extension.update(LeaseExtension(id=ID, marker=str(marker)), 0.0)
    assert end_as_of(5.0) == 5.0 + LEASE_S
    assert _remove(marker) == (ID, True)
    assert end_as_of(6.0) == 5.0 + LEASE_S


def test_a_holder_in_a_container_gives_up_before_the_leader_does(extension, marker, end_as_of):
    extension.update(LeaseExtension(id=ID, marker=f"/elsewhere/{marker.name}"), 0.0)
    assert end_as_of(1e3) == RESTART_S + LEASE_S < EXTENDED_EXPIRY_S / 1.22


@pytest.mark.parametrize("name", ["restart-1", "restart-2"])
def test_another_marker_or_none_extends_nothing(extension, marker, end_as_of, name):
    extension.update(LeaseExtension(id="2" * 32, marker=str(marker.with_name(name))), 0.0)
    assert end_as_of(5.0) == LEASE_S
    assert _remove(marker) == (ID, False)


def test_an_extension_that_was_given_up_is_never_used_again(extension, marker, end_as_of):
    granted = LeaseExtension(id=ID, marker=str(marker))
    extension.update(granted, 0.0)
    extension.update(None, 0.0)
    assert extension.unused == ID
    extension.update(granted, 0.0)
    assert end_as_of(5.0) == LEASE_S
    assert _remove(marker) == (ID, False)
