"""Clients whose requests arrive in any pieces share one window."""

import random

import pytest

from muster.control.write_admission import RECEIVE_BYTES, ClientWrites, WriteWindow
from muster_protocol.control import connection as c
from muster_protocol.control.large_writes import STORE_WRITES, is_large_write

WINDOW_BYTES = 100_000
SIZES = (10, 2_000, 2_050, 30_000, 90_000)


class Client:
    def __init__(self, window, rng):
        self.writes = ClientWrites(window, rng.randrange(3), lambda: None)
        self.session = c.ServerSession()
        self.session.receive(c.to_bytes(c.ClientHello(c.PROTOCOL_MAJOR, 0, "test")))
        methods = (*STORE_WRITES, "programs.call")
        self.unread = b"".join(
            c.to_bytes(c.Request(number, rng.choice(methods), {"v": bytes(rng.choice(SIZES))}))
            for number in (1, 300, 70_000, 2**40)
        )

    def read(self, available):
        size = min(available, self.writes.receive_bytes())
        data, self.unread = self.unread[:size], self.unread[size:]
        for request in self.session.receive(data):
            if is_large_write(request.method, len(request.params)):
                self.writes.begun(request.id, len(request.params))
        self.writes.received(data, self.session.unfinished_bytes)


@pytest.mark.parametrize("seed", range(10))
def test_the_window_is_kept_and_every_client_gets_its_turn(seed):
    rng = random.Random(seed)
    window = WriteWindow(WINDOW_BYTES)
    clients = [Client(window, rng) for _ in range(20)]
    for _ in range(100_000):
        readable = [each for each in clients if each.unread and not each.writes.is_waiting]
        unanswered = [(each, number) for each in clients for number in each.writes.unanswered]
        if rng.random() < 0.005:
            clients.pop(rng.randrange(len(clients))).writes.close()
        elif readable:
            rng.choice(readable).read(rng.choice((3, 20, 5_000, RECEIVE_BYTES)))
        elif unanswered:
            client, number = rng.choice(unanswered)
            rng.choice((client.writes.answered, client.writes.abandon))(number)
        elif window.in_flight_bytes:
            window.check()
            window.check()
            assert not window.in_flight_bytes or any(each.unread for each in clients)
        else:
            break
        assert window.in_flight_bytes <= WINDOW_BYTES + max(SIZES) + 100
    assert not any(each.unread for each in clients)
    assert (window.in_flight_bytes, window.waiting) == (0, {})


def test_some_writes_finish_in_time_although_most_time_out():
    """Three writes come in each step, and one is admitted. Each waits for ten steps at most."""
    window = WriteWindow(1)
    window.in_flight_bytes = 1
    waits = []
    for step in range(100):
        for number in range(3):
            window.enter("pid", (step, number), 1)
        for item in [item for item in window.waiting["pid"] if item[0] == step - 10]:
            window.withdraw("pid", item)
        window.in_flight_bytes = 0
        waits += [step - came for came, _ in window.admit()]
    assert sum(wait < 5 for wait in waits) > 80
