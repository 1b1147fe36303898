"""Whether the network is good enough for fast failover: pings in the place of heartbeats.

This is a sample of one second. `muster status` reports a host whose real heartbeats are unsteady.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from muster.health.doctor.findings import Finding, ok, skip, warn
from muster_protocol.control.methods import PingSample
from muster_protocol.programs.failover import HEARTBEAT_INTERVAL_S, OBSERVERS_MIN

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster_protocol.control.methods import DiagnosisResult

CHECK: Final = "fast-failover"

PINGS: Final = 50
PING_INTERVAL_S: Final = 0.01

LOST_MAX: Final = 0.15
"""Above this fraction of round trips, three lost heartbeats in a row are so common that a host
often falls back. A reply counts as lost if it takes longer than `HEARTBEAT_INTERVAL_S`."""


async def sample(ping: Callable[[float], Awaitable[bool]], clock: Clock) -> PingSample:
    """Send `PINGS` packets. `ping` sends one, and returns whether its reply came in this time."""
    times_s: list[float] = []

    async def ping_once() -> None:
        began = clock.now()
        if await ping(HEARTBEAT_INTERVAL_S):
            times_s.append(clock.now() - began)

    async with trio.open_nursery() as nursery:
        for _ in range(PINGS):
            nursery.start_soon(ping_once)
            await clock.sleep(PING_INTERVAL_S)
    slowest_ms = round(max(times_s, default=0.0) * 1000, 1)
    return PingSample(sent=PINGS, lost=PINGS - len(times_s), slowest_ms=slowest_ms)


def evaluate(here: DiagnosisResult) -> Finding:
    """One finding for all other voters. It is a warning only if this host wants fast failover."""
    if not here.back:
        return skip(CHECK, "not checked: this node's daemon is not running")
    if here.is_failover_fast is None:
        return skip(CHECK, "not checked: this node's daemon is an older release")
    samples = {peer.name: peer.pings for peer in here.peers if peer.pings is not None}
    lossy = [
        f"{each.lost} of {each.sent} packets to {name}"
        for name, each in samples.items()
        if each.lost > LOST_MAX * each.sent
    ]
    if len(samples) < OBSERVERS_MIN:
        what = f"it needs {OBSERVERS_MIN} other voters that reply by UDP, and has {len(samples)}"
        fix = "start the missing voters, or add a third host or a witness"
    elif lossy:
        what = f"{', '.join(lossy)} got no reply within {HEARTBEAT_INTERVAL_S * 1000:.0f} ms"
        fix = "check the network and the load of these hosts, or remove cluster.failover"
    else:
        slowest_ms = max(each.slowest_ms for each in samples.values())
        return ok(CHECK, f"the network is good enough: voters reply within {slowest_ms:g} ms")
    if here.is_failover_fast:
        return warn(CHECK, f"fast failover does not work well here: {what}", fix)
    return skip(CHECK, f"fast failover is off, and would not work well here: {what}")
