"""The faults. Each lasts for a `with` block."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from acceptance.site.hosts import Host
from systemd.cluster import each

Hit = Callable[[Sequence[Host]], contextlib.AbstractContextManager[None]]

QUORUM_TIMEOUT_S: Final = 60.0


class Fault(NamedTuple):
    hit: Hit
    is_everywhere: bool = False
    """It hits all hosts, and not only one."""
    causes_failover: bool = False
    """If it comes alone, it lasts until all services answer without its host."""
    seconds: tuple[float, float] = (20.0, 60.0)
    """Otherwise, the seed chooses its length from this range."""


def _between(begin: Callable[[Host], object], end: Callable[[Host], object]) -> Hit:
    @contextlib.contextmanager
    def hit(hosts: Sequence[Host]) -> Iterator[None]:
        each(hosts, begin)
        yield
        each(hosts, end)

    return hit


_unplugged: Final = _between(Host.isolate, Host.reconnect)
_dead: Final = _between(Host.kill_daemon, Host.start_daemon)
_stalled: Final = _between(Host.stall_disk, Host.release_disk)
_reloaded: Final = _between(Host.reload_firewall, lambda _: None)


@contextlib.contextmanager
def _paused(hosts: Sequence[Host]) -> Iterator[None]:
    """The operator pauses failover, and reboots the switch."""
    host = hosts[0]
    host.run("muster failover pause --for 30m")
    with _unplugged(hosts):
        yield
    resume = "muster failover resume >/dev/null 2>&1 && echo yes || sleep 1"
    host.until(lambda: host.run(resume), QUORUM_TIMEOUT_S, "failover does not resume")


FAULTS: Final = {
    "power": Fault(_between(Host.cut_power, Host.start), causes_failover=True),
    "partition": Fault(_unplugged, causes_failover=True),
    "disk": Fault(_between(Host.fill_disk, Host.free_disk)),
    "daemon": Fault(_dead),
    "daemons": Fault(_dead, is_everywhere=True),
    "stall": Fault(_stalled),
    "stalls": Fault(_stalled, is_everywhere=True),
    "firewalls": Fault(_reloaded, is_everywhere=True, seconds=(10.0, 15.0)),
    "pause": Fault(_paused, is_everywhere=True),
}
