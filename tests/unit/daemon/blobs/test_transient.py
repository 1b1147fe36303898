"""Transient blobs on a full disk."""

import contextlib
import socket
import threading

import pytest

from muster.blobs import scratch_files
from muster.blobs.session import Session
from muster.blobs.space import Space
from muster.blobs.transient import TransientBlobs
from muster.client._blob_channel import Channel, NoSpace
from muster_protocol.access.rights import ADMIN
from muster_protocol.blobs.messages import Held, Put, Ready, Start

SIZE = 1000
WHOLE_DISK = 2**62


@contextlib.contextmanager
def holding(blobs, sender):
    client, server = map(Channel, socket.socketpair())
    session = Session(server, ADMIN, sender)
    thread = threading.Thread(target=session.serve, args=(blobs.of_clients, "n1"))
    thread.start()
    try:
        client.send(Put("shop", SIZE))
        client.expect(Ready)
        client.send_bytes(bytes(SIZE))
        yield client.expect(Held)
    finally:
        client.close()
        thread.join()


def test_senders_with_the_same_rights_have_separate_limits(tmp_path, monkeypatch):
    take = scratch_files.ScratchFiles.take

    def take_from_a_full_disk(files, size, sender, *, leave):
        return take(files, size, sender, leave=leave + WHOLE_DISK)

    monkeypatch.setattr(scratch_files.ScratchFiles, "take", take_from_a_full_disk)
    monkeypatch.setattr(scratch_files, "BLOB_SENDER_MEMORY_BYTES_MAX", SIZE)
    blobs = TransientBlobs(Start("id", "n1", ""), Space(tmp_path, "n1"), None)
    with holding(blobs, "one"), holding(blobs, "other") as held:
        assert held.ref.size == SIZE
        with pytest.raises(NoSpace), holding(blobs, "one"):
            pass
