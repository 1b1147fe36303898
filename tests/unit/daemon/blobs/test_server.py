"""The blob server outlives each order of its daemon that it cannot carry out."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs import messages as m

pytestmark = pytest.mark.slow


def test_a_bad_order_ends_only_its_connection(tmp_path: Path) -> None:
    daemon, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    command = sys.executable, "-m", "muster.blobs"
    with daemon, theirs, subprocess.Popen(command, stdin=theirs, stderr=subprocess.PIPE) as server:
        daemon.send(encode(m.Start("a" * 32, "n1", str(tmp_path / "blobs"))))
        assert daemon.recv(m.PACKET_BYTES_MAX) == encode(m.Ready())
        daemon.send(encode(m.ServeDaemon()))  # its socket is lost
        with Path(os.devnull).open() as no_socket:
            socket.send_fds(daemon, [encode(m.ServeDaemon())], [no_socket.fileno()])
        client, passed = socket.socketpair()
        with client, passed:
            socket.send_fds(daemon, [b"\xc1"], [passed.fileno()])
        daemon.close()
        _, errors = server.communicate()
    assert (server.returncode, errors.count(b"drops a connection")) == (0, 3), errors
