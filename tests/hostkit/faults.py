"""The faults of all tests on real hosts.

    with faults.POWER_CUT(cluster.leader()):
        ...  # the host is off, and boots at the end of the block

After an error in the block, the fault stays, so that the report shows what the test has seen.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from hostkit.cluster import each
from hostkit.host import LOG, Host, Service


class Fault(NamedTuple):
    name: str
    begin: Callable[[Host], object]
    end: Callable[[Host], object]

    @contextlib.contextmanager
    def __call__(self, *hosts: Host) -> Iterator[None]:
        LOG.info("%s begins on %s", self.name, hosts)
        each(hosts, self.begin)
        yield
        LOG.info("%s ends on %s", self.name, hosts)
        each(hosts, self.end)

    def __str__(self) -> str:
        return self.name


POWER_CUT: Final = Fault("power-cut", lambda x: x.cut_power(), lambda x: x.boot())
SHUTDOWN: Final = Fault("shutdown", lambda x: x.power_off(), lambda x: x.boot())
PARTITION: Final = Fault("partition", lambda x: x.isolate(), lambda x: x.reconnect())
DRAIN: Final = Fault(
    "drain", lambda x: x.run(f"muster drain {x.name}"), lambda x: x.run(f"muster undrain {x.name}")
)
FULL_DISK: Final = Fault("full-disk", lambda x: x.disk.fill(), lambda x: x.disk.free())
STALLED_DISK: Final = Fault("stalled-disk", lambda x: x.disk.stall(), lambda x: x.disk.release())
FULL_STATE_DISK: Final = Fault(
    "full-state-disk", lambda x: x.state_disk.fill(), lambda x: x.state_disk.free()
)
STALLED_STATE_DISK: Final = Fault(
    "stalled-state-disk", lambda x: x.state_disk.stall(), lambda x: x.state_disk.release()
)


def dead(service: Service) -> Fault:
    return Fault(f"dead-{service}", lambda x: x.kill(service), lambda x: x.start(service))


def stopped(service: Service) -> Fault:
    return Fault(f"stopped-{service}", lambda x: x.stop(service), lambda x: x.start(service))


def hung(service: Service) -> Fault:
    return Fault(
        f"hung-{service}",
        lambda x: x.signal(service, signal.SIGSTOP),
        lambda x: x.signal(service, signal.SIGCONT),
    )


def dropped(match: str) -> Fault:
    """The switch drops the packets to the host that match an expression of nftables."""
    return Fault(
        f"dropped {match}", lambda x: x.lan.drop(x.number, match), lambda x: x.lan.hear(x.number)
    )


def packet_loss(percent: int) -> Fault:
    return dropped(f"meta protocol ip numgen random mod 100 < {percent}")


def deaf_to(*senders: Host) -> Fault:
    """The host receives nothing from these. They still hear it."""
    return dropped(f"ip saddr {{ {', '.join(host.address for host in senders)} }}")


def stepped_clock(ahead_s: float) -> Fault:
    """It needs `Lab.namespaces(has_clocks=True)`."""
    return Fault(f"clock {ahead_s:+g} s", lambda x: x.clock.set(ahead_s), lambda x: x.clock.set(0))
