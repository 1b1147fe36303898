"""Transferring a snapshot: an interrupted one goes on where it stopped."""

from __future__ import annotations

import pytest

from muster_protocol.base.wire.raft import Configuration, Entry, Manifest, Voter
from muster_protocol.errors import RemoteError
from muster_protocol.store.raft.snapshots import Transfer
from testkit.looking import seen

CONFIGURATION = Configuration((Voter("a" * 32, "c" * 16),))


def manifest(index: int = 9, size: int = 10, digest: bytes = b"d" * 32) -> Manifest:
    previous = Entry(b"p", index - 1, 3)
    last = Entry(b"l", index, 3)
    return Manifest(previous, last, CONFIGURATION, size, digest)


def test_an_interrupted_transfer_goes_on_where_it_stopped() -> None:
    transfer = Transfer()
    assert transfer.begin(manifest()) == 0
    transfer.add(b"0123")
    assert transfer.begin(manifest()) == 4
    assert not seen(transfer.is_complete)
    assert transfer.add(b"456789") == 4
    assert transfer.is_complete


@pytest.mark.parametrize("other", [manifest(10), manifest(size=11), manifest(digest=b"e" * 32)])
def test_another_snapshot_starts_from_the_beginning(other: Manifest) -> None:
    transfer = Transfer()
    transfer.begin(manifest())
    transfer.add(b"0123")
    assert transfer.begin(other) == 0
    assert transfer.begin(manifest()) == 0


def test_forgotten_data_is_not_kept() -> None:
    """So data with a wrong digest is fetched again as a whole."""
    transfer = Transfer()
    transfer.begin(manifest())
    transfer.add(b"0123456789")
    transfer.forget()
    assert not transfer.is_complete
    assert transfer.begin(manifest()) == 0


@pytest.mark.parametrize("piece", [b"", b"456789x"])
def test_a_piece_that_does_not_fit_is_refused_and_nothing_kept(piece: bytes) -> None:
    transfer = Transfer()
    transfer.begin(manifest())
    transfer.add(b"0123")
    with pytest.raises(RemoteError, match="rest"):
        transfer.add(piece)
    assert transfer.begin(manifest()) == 0


def test_a_snapshot_that_the_log_has_overtaken_is_not_kept() -> None:
    transfer = Transfer()
    transfer.begin(manifest(9))
    transfer.add(b"0123")
    assert not transfer.is_overtaken(8)
    assert transfer.is_overtaken(9)
