"""A backend counts only if it answers by HTTP."""

import socket

import pytest
import trio

from muster.base.world import TrioClock
from muster.ingress.backend_probe import TIMEOUT_S, probe
from muster_protocol.control.routes import BackendRow

OK = b"HTTP/1.1 200 OK\r\n\r\n"


@pytest.mark.parametrize(
    ("replies", "answers"),
    [
        ([OK], True),
        ([b"HTTP/1.0 501 Not Implemented\r\n\r\n"], True),
        ([b"", OK], True),
        ([b"SSH-2.0-OpenSSH\r\n"] * 2, False),
        ([None], False),  # like the socket with which Podman holds a port
    ],
)
async def test_a_connection_alone_is_no_answer(mock_clock, replies, answers):
    async def serve():
        for reply in replies:
            connection, _ = await listener.accept()
            with connection:
                assert b"\r\nHost: shop.test\r\n" in await connection.recv(999)
                if reply is None:
                    mock_clock.jump(TIMEOUT_S)
                    await connection.recv(1)
                else:
                    await connection.send(reply)

    with trio.socket.from_stdlib_socket(socket.create_server(("127.0.0.1", 0))) as listener:
        backend = BackendRow(node="n1", host="127.0.0.1", port=listener.getsockname()[1])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            failure = await probe("shop.test", backend, "", TrioClock())
    assert failure is None if answers else failure.takes_requests
