"""A transient blob never leaves the kernel a large burst to write."""

import os
import socket
import threading
import time

import pytest

from muster.blobs import scratch_files, transient, writeback
from muster.blobs.session import Session
from muster.blobs.space import Space
from muster.client._blob_channel import PIECE_BYTES, Channel
from muster_protocol.access.rights import ADMIN
from muster_protocol.blobs.messages import Held, Put, Ready, Start

SIZE = 8 * PIECE_BYTES


@pytest.fixture
def put(tmp_path, monkeypatch):
    """It returns the blobs, and the offsets of the steps that were flushed."""
    offsets = []

    def flush_step(descriptor, offset):
        writeback.flush_step(descriptor, offset)
        offsets.append(offset)

    def fdatasync(descriptor):
        offsets.append(os.lseek(descriptor, 0, os.SEEK_CUR) - PIECE_BYTES)

    monkeypatch.setattr(os, "fdatasync", fdatasync)
    monkeypatch.setattr(scratch_files, "STEP_BYTES", PIECE_BYTES)
    monkeypatch.setattr(scratch_files, "flush_step", flush_step)
    blobs = transient.TransientBlobs(Start("id", "n1", ""), Space(tmp_path, "n1"), None)
    client, server = map(Channel, socket.socketpair())
    thread = threading.Thread(target=Session(server, ADMIN).serve, args=(blobs.of_clients, "n1"))
    thread.start()

    def run(*, may_stay_dirty):
        monkeypatch.setattr(scratch_files, "may_stay_dirty", lambda _: may_stay_dirty)
        client.send(Put("shop", SIZE))
        client.expect(Ready)
        client.send_bytes(bytes(SIZE))
        client.expect(Held)
        return blobs, offsets

    yield run
    client.close()
    thread.join()
    blobs._files.close_spare(float("inf"))


def test_it_is_flushed_as_it_arrives_if_the_host_has_many_dirty_pages(put):
    assert not writeback.may_stay_dirty(2**31)
    _, offsets = put(may_stay_dirty=False)
    assert offsets == list(range(0, SIZE, PIECE_BYTES))


def test_otherwise_it_is_flushed_only_when_it_is_old(put, monkeypatch):
    monkeypatch.setattr(scratch_files, "FLUSH_AFTER_S", 1000.0)
    blobs, offsets = put(may_stay_dirty=True)
    blobs.flush_old(time.monotonic())
    assert not offsets
    blobs.flush_old(time.monotonic() + 1000.0)
    assert offsets == list(range(0, SIZE, PIECE_BYTES))
