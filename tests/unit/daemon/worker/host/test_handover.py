"""The floating address waits for its requests, and holds new connections up only briefly."""

import contextlib
from types import SimpleNamespace

import pytest
import trio

from muster.base.world import TrioClock
from muster.worker.host import handover
from muster_protocol.programs.fronts import LAST_REQUESTS_TIMEOUT_S, REQUESTS_TIMEOUT_S


class Front:
    """A request of `stall_s` begins just before the first SYN is dropped."""

    def __init__(self, stall_s):
        self.stall_s = stall_s
        self.ends_at = None
        self.deferred_s = []
        self.released_at = None

    @contextlib.asynccontextmanager
    async def deferring(self, _instance):
        began = trio.current_time()
        self.ends_at = self.ends_at or began + self.stall_s
        yield
        self.deferred_s.append(trio.current_time() - began)

    def release(self, _instance):
        self.released_at = trio.current_time()

    def connections(self, _ips, _uid):
        return [("front", "client")] if trio.current_time() < (self.ends_at or 0) else []


async def handed_over(front, monkeypatch, directory):
    monkeypatch.setattr(handover, "open_connections", front.connections)
    instance = SimpleNamespace(run=SimpleNamespace(task=SimpleNamespace(addresses=())))
    notes = []
    moving = handover.Handover(instance, front, TrioClock(), directory / "flag", 0)
    await moving.run(trio.lowlevel.checkpoint, notes.append)
    return notes


@pytest.mark.parametrize("stall_s", [0.2, 7, 25])
async def test_a_last_request_that_waits_for_a_switchover_is_not_broken(
    autojump_clock, monkeypatch, tmp_path, stall_s
):
    front = Front(stall_s)
    assert await handed_over(front, monkeypatch, tmp_path) == []
    assert front.ends_at <= front.released_at < front.ends_at + 1
    assert max(front.deferred_s) < 1


async def test_a_stream_without_an_end_delays_the_move_only_up_to_its_limit(
    autojump_clock, monkeypatch, tmp_path
):
    front = Front(3_600)
    (note,) = await handed_over(front, monkeypatch, tmp_path)
    assert "breaks 1" in note
    assert front.released_at <= REQUESTS_TIMEOUT_S + LAST_REQUESTS_TIMEOUT_S
