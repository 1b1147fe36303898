"""The schedule of the handshakes that make Caddy order certificates."""

import trio

from muster.base.world import TrioClock
from muster.ingress.probes import Probes
from muster_protocol.control.routes import RouteRow
from muster_protocol.programs.ingress import Settings


async def test_no_two_orders_begin_at_the_same_moment(tmp_path, monkeypatch, autojump_clock):
    """Caddy would refuse some of them, and again at each retry."""
    names = [f"site{number}.test" for number in range(20)]
    began = []
    all_retried = trio.Event()

    async def refuse(*_address):
        began.append(trio.current_time())
        if len(began) == 2 * len(names):
            all_retried.set()
        raise ConnectionRefusedError

    async def without_thread(function, *args):
        return function(*args)

    monkeypatch.setattr(trio, "open_tcp_stream", refuse)
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    probes = Probes(Settings(listen="127.0.0.1"), tmp_path, TrioClock())
    probes.follow(
        RouteRow(name=name, program="p", member="", port=80, backends=[]) for name in names
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(probes.run)
        await all_retried.wait()
        nursery.cancel_scope.cancel()
    assert len(set(began)) == len(began)
