"""The keeper's socket on a host with several addresses."""

from muster.base.datagrams import bound_socket, receive_request, send_reply, serving_socket
from muster_protocol.types import Address


def test_a_reply_comes_from_the_address_that_was_asked() -> None:
    with (
        serving_socket(Address("0.0.0.0", 0)) as server,
        bound_socket(Address("127.0.0.1", 0)) as client,
    ):
        server.settimeout(30.0)
        client.settimeout(30.0)
        asked = "127.0.0.2", server.getsockname()[1]
        client.sendto(b"beat", asked)
        send_reply(server, receive_request(server), b"ack")
        assert client.recvfrom(16) == (b"ack", asked)
