"""A process of agents to which the kernel does not pass its connection to the daemon."""

from __future__ import annotations

import trio

from muster.agents.process.process import Process
from muster_protocol.agents import process_control as control
from muster_protocol.base.wire.framing import encode


async def test_a_process_without_free_descriptors_asks_again(autojump_clock: object) -> None:
    worker, theirs = trio.socket.socketpair(type=trio.socket.SOCK_SEQPACKET)
    with worker, theirs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Process(theirs, None).run)
            for _ in range(2):
                wanted = await worker.recv(control.PACKET_BYTES_MAX)
                assert wanted == encode(control.ConnectionWanted())
                await worker.send(encode(control.DaemonConnection()))
            nursery.cancel_scope.cancel()
