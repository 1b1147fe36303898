"""Three hosts with fast failover: each kind of program ends before it starts elsewhere.

Each program ignores SIGTERM, and writes the time to a file of its host (`lapses`). Either the host
loses its network, and the worker ends the program, or the worker hangs, and the kernel and systemd
have to.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from muster_protocol.programs.failover import HEARTBEAT_INTERVAL_S
from systemd.cluster import each, install, set_up
from systemd.containers import Container
from systemd.images import CONTAINERS_CONF, IMAGE, MAKE_IMAGE, STORAGE_CONF
from systemd.journey import CONFIG, READY_S, expect
from systemd.lapses import BEATS, holder_of, moved
from systemd.report import Report
from systemd.worker import shown

ALLOWED: Final = """\
images = ["registry.example.org/*"]
units = ["shop.service"]
data = ["/srv"]
"""

BEAT: Final = """\
trap "" TERM
while read -r now rest </proc/uptime; do echo $now >>$1; sleep 0.02; done
"""
UNIT: Final = f"[Service]\nExecStart=/bin/sh /etc/beat.sh {BEATS}\n"

ESCAPE: Final = f"(echo 0 >/sys/fs/cgroup/init.scope/cgroup.procs; sh /etc/beat.sh {BEATS}) & wait"
BOX: Final = f"--image {IMAGE} --network host --volume /run:/run/host --volume /etc:/host"
KINDS: Final = {
    "a container": (f"{BOX} -- sh /host/beat.sh /run/host/beats", 2.5),
    "a program with a volume": (
        f"--data /srv/shop --data-every 1s -- sh /etc/beat.sh {BEATS}",
        2.5,
    ),
    "a command as root that leaves its group": (f"--user root -- sh -c '{ESCAPE}'", 4.0),
    "a unit": ("--unit shop.service", 4.0),
}
"""The options of each, and the failover time of its host."""

BUSY_LOOPS: Final = 4


def failover(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    step("boot three hosts with Podman", lambda: each(hosts, lambda host: host.boot()))
    step("install the package on each", lambda: each(hosts, lambda host: install(host, package)))
    step("muster init on one, muster join on the others", lambda: set_up(hosts))
    step("start the workers, and reload with fast failover", lambda: each(hosts, _set_up))
    step("the units have their weights", lambda: _weights(hosts[0]))
    for kind, (options, timeout_s) in KINDS.items():
        each(hosts, lambda host: host.run("chmod 1777 /run"))  # for `BEATS`
        hosts[0].run(f"muster run --name shop --stop-after 1s {options}")
        step(f"{kind}: its host loses the network", partial(_unplug, hosts, timeout_s))
        step(f"{kind}: its worker hangs", partial(_hang, hosts, timeout_s))
        step(f"{kind}: the same, beside busy loops", partial(_hang_when_busy, hosts, timeout_s))
        hosts[0].run("muster rm shop")
        each(hosts, lambda host: host.run(f"rm -f {BEATS}"))
    hosts[0].run(f"muster run --name shop --stop-after 1s -- sh /etc/beat.sh {BEATS}")
    step("musterd is away for 15 s: the program runs on", lambda: _restart(hosts))
    step("a shutdown extends no lease", lambda: _shut_down(hosts))


def _set_up(host: Container) -> None:
    host.write("/etc/containers/containers.conf", CONTAINERS_CONF)
    host.write("/etc/containers/storage.conf", STORAGE_CONF)
    host.write("/etc/beat.sh", BEAT)
    host.write("/etc/systemd/system/shop.service", UNIT)
    config = re.sub(r"(?m)^\[cluster\]$", '[cluster]\nfailover = "fast"', host.read(CONFIG))
    host.write(CONFIG, re.sub(r"(?m)^users = .*$", 'users = ["daemon", "root"]', config) + ALLOWED)
    host.run(MAKE_IMAGE)
    host.run("systemctl daemon-reload && systemctl enable --now muster-worker")
    host.run("systemctl reload musterd")


def _weights(host: Container) -> None:
    for unit in ("musterd", "muster-worker", "muster-units"):
        for name in ("CPUWeight", "IOWeight"):
            expect(100 < int(shown(host, unit, name)) <= 10_000, f"{unit} has no {name}")


def _timeout_s(host: Container) -> float | None:
    failover = json.loads(host.run("muster status --json", code=None))["failover"]
    return failover["timeout_s"] if failover else None


def _settled_holder(hosts: Sequence[Container], timeout_s: float) -> Container:
    """The host of the program, once all hosts have their short leases."""
    holder = holder_of(hosts)
    for host in hosts:
        wanted_s = timeout_s if host is holder else 2.5
        is_fast = partial(lambda host, wanted_s: _timeout_s(host) == wanted_s, host, wanted_s)
        host.until(is_fast, READY_S, f"its failover time is not {wanted_s} s")
    return holder


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _fail_over(
    hosts: Sequence[Container], holder: Container, timeout_s: float, *, silent_since: float
) -> str:
    """Check the end against the timeout, because a slow start elsewhere would hide a late one. The
    last heartbeat has left up to one interval before the silence."""
    moved(hosts, holder, lambda: None)
    ended_s = float(holder.run(f"tail -n 1 {BEATS}")) - silent_since
    holder.reconnect()
    summary = f"it ended after {ended_s:.2f} s, of {timeout_s:g} s"
    expect(ended_s < timeout_s - HEARTBEAT_INTERVAL_S, summary)
    return summary


def _unplug(hosts: Sequence[Container], timeout_s: float) -> str:
    holder = _settled_holder(hosts, timeout_s)
    holder.isolate()
    return _fail_over(hosts, holder, timeout_s, silent_since=_now())


def _hang(hosts: Sequence[Container], timeout_s: float) -> str:
    """The next worker would report the end of this one, so it must not reach the leader."""
    holder = _settled_holder(hosts, timeout_s)
    pid = shown(holder, "muster-worker", "MainPID")
    silent_since = float(holder.run(f"kill -STOP {pid}; read now rest </proc/uptime; echo $now"))
    holder.isolate()
    summary = _fail_over(hosts, holder, timeout_s, silent_since=silent_since)
    holder.run("systemctl reset-failed muster-worker; systemctl start muster-worker")
    return summary


def _hang_when_busy(hosts: Sequence[Container], timeout_s: float) -> str:
    holder = _settled_holder(hosts, timeout_s)
    loops = f"for n in $(seq {BUSY_LOOPS}); do while :; do :; done & done; wait"
    holder.run(f"systemd-run --unit=busy --collect -p RuntimeMaxSec={READY_S:g} sh -c '{loops}'")
    summary = _hang(hosts, timeout_s)
    holder.run("systemctl stop busy", code=None)  # it may have reached its time limit
    return summary


def _restart(hosts: Sequence[Container]) -> None:
    holder = _settled_holder(hosts, 2.5)
    starts = "journalctl --unit=muster-worker | grep -c program.started"
    before = holder.run(starts)
    holder.run("systemctl stop musterd")
    time.sleep(15.0)  # longer than the ordinary timeout
    holder.run("systemctl start musterd")
    expect(_settled_holder(hosts, 2.5) is holder, "the program has moved")
    expect(holder.run(starts) == before, "it has restarted")


def _shut_down(hosts: Sequence[Container]) -> str:
    holder = _settled_holder(hosts, 2.5)
    others = [host for host in hosts if host is not holder]
    began = time.monotonic()
    holder.power_off()
    holder_of(others)
    took_s = time.monotonic() - began
    expect(took_s < 25.0, f"the program was away for {took_s:.1f} s")
    return f"it ran elsewhere after {took_s:.1f} s at the latest"
