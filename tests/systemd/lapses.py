"""The end of a lease ends everything, whatever hangs beside it: no instance runs beside another
one.

The service of these steps is a container: its processes belong to the container's daemon, and only
`ExecStopPost=` in its unit removes it. A script stands in for docker. The hosts have one clock, so
the times that the service writes can be compared.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from systemd.containers import Container
from systemd.journey import READY_S, expect
from systemd.report import Report
from systemd.worker import await_keepers, shown

BEATS: Final = "/run/beats"
BEATS_S: Final = 0.05

DOCKER: Final = f"""\
#!/bin/sh
case "$1" in
run)
    systemd-run --quiet --unit=box --collect /usr/local/bin/docker box
    trap "" TERM
    while systemctl --quiet is-active box; do sleep 0.1; done
    ;;
box)
    trap "" TERM
    while read -r now rest </proc/uptime; do
        echo "$now" >>{BEATS}
        sleep {BEATS_S}
    done
    ;;
rm)
    sleep 0.5
    systemctl kill --signal=KILL box
    ;;
esac
"""

SHOP: Final = """\
[Service]
ExecStartPre=-/usr/local/bin/docker rm --force shop
ExecStart=/usr/local/bin/docker run --rm --name shop registry.example.org/shop:7
ExecStopPost=-/usr/local/bin/docker rm --force shop
"""
"""As docs/programs/containers.md has it."""

LOOPS: Final = """
[ -e /dev/loop-control ] || mknod /dev/loop-control c 10 237
for n in $(seq 0 255); do [ -e /dev/loop$n ] || mknod /dev/loop$n b 7 $n; done
truncate -s 16M /root/disk && mkfs.ext4 -q /root/disk
"""
"""A container begins without devices."""

OUTPUT: Final = "/var/lib/muster-worker/output"

RESTARTS: Final = 6


def lapses(report: Report, hosts: Sequence[Container]) -> None:
    """Run all steps. The workers of the hosts may run shop.service. Errors: Failed."""
    step = report.step
    step("a service that is a container", lambda: _run(hosts))
    step("its host loses the cluster: it is removed in time", lambda: _lose_cluster(hosts))
    step("a program's disk hangs, and the worker dies", lambda: _hang(hosts, "/srv/disk"))
    step("the worker's disk hangs, and the worker dies", lambda: _hang(hosts, OUTPUT))
    step("systemctl edit with an empty condition", lambda: _edit(hosts))
    step(f"{RESTARTS} restarts in ten minutes", lambda: _restart(hosts))
    hosts[0].run("muster rm shop alone")


def _run(hosts: Sequence[Container]) -> None:
    for host in hosts:
        host.write("/usr/local/bin/docker", DOCKER, mode=0o755)
        host.write("/etc/systemd/system/shop.service", SHOP)
        host.run("systemctl daemon-reload && systemctl reload muster-worker")
    hosts[0].run("muster run --unit shop.service --stop-after 1s")
    hosts[0].run("muster run --name alone --everywhere --when-alone keep -- sleep 10000")


def _lose_cluster(hosts: Sequence[Container]) -> str:
    """Its network fails. What may run without the cluster runs on."""
    holder = holder_of(hosts)
    worker = shown(holder, "muster-worker", "MainPID")
    alone = holder.run("pidof sleep")
    summary = moved(hosts, holder, holder.isolate)
    expect(shown(holder, "muster-worker", "MainPID") == worker, "the worker was killed")
    expect(set(alone.split()) & set(holder.run("pidof sleep").split()), "all programs were killed")
    holder.reconnect()
    await_keepers(holder)
    return summary


def _hang(hosts: Sequence[Container], disk: str) -> str:
    """A program writes to this disk. Not even SIGKILL ends a process that waits for it."""
    holder = holder_of(hosts)
    holder = next(host for host in hosts if host is not holder)
    holder.run(f"systemctl stop muster-worker && {LOOPS}")
    holder.run(f"mkdir -p {disk} && mount -o loop /root/disk {disk} && chmod 777 {disk}")
    holder.run("systemctl start muster-worker")
    # The worker writes its output to the other disk.
    write = "while :; do date | tee -a /srv/disk/file; sleep 0.1; done"
    holder.run(f"muster run --detach --name writes --on {holder.name} -- sh -c '{write}'")
    runs = "muster ps 2>/dev/null | grep 'writes *running'"
    holder.until(lambda: holder.run(runs, code=None), READY_S, "the program does not run")
    holder.run(f"muster move shop --to {holder.name}")
    holder.run(f"fsfreeze --freeze {disk}")
    try:
        time.sleep(1.0)  # until somebody waits for the disk
        pid = shown(holder, "muster-worker", "MainPID")
        summary = moved(hosts, holder, lambda: holder.run(f"kill -KILL {pid}"))
    finally:
        holder.run(f"fsfreeze --unfreeze {disk}")
    holder.run(f"muster rm writes && systemctl stop muster-worker && umount {disk}")
    holder.run("systemctl reset-failed muster-worker; systemctl start muster-worker")
    return summary


def moved(hosts: Sequence[Container], holder: Container, fault: Callable[[], object]) -> str:
    """Wait until the service runs on another host, and compare the times."""
    others = [host for host in hosts if host is not holder]
    for host in others:
        host.run(f"rm -f {BEATS}")
    began = _now()
    fault()
    others[0].until(lambda: any(map(_beats, others)), READY_S, "the service runs nowhere")
    last = _beats(holder)[-1]
    first = min(_beats(host)[0] for host in others if _beats(host))
    expect(last < first, f"two copies for {last - first:.2f} s")
    time.sleep(1.0)  # an instance that lives writes every `BEATS_S`
    expect(_beats(holder)[-1] == last, "the old copy lives")
    return f"it ended after {last - began:.2f} s, and started elsewhere after {first - began:.2f} s"


def _edit(hosts: Sequence[Container]) -> None:
    other = next(host for host in hosts if host is not holder_of(hosts))
    other.run("mkdir -p /etc/systemd/system/shop.service.d && rm -f " + BEATS)
    other.write(
        "/etc/systemd/system/shop.service.d/override.conf", "[Unit]\nConditionFileNotEmpty=\n"
    )
    other.run("systemctl daemon-reload && systemctl start shop")
    time.sleep(1.0)  # enough for a start
    expect(not _beats(other), "it runs on a second host")


def _restart(hosts: Sequence[Container]) -> None:
    for unit in ("musterd", "muster-worker"):
        for _ in range(RESTARTS):
            hosts[0].run(f"systemctl restart {unit}")
        expect(shown(hosts[0], unit, "ActiveState") == "active", f"{unit} is dead")


def holder_of(hosts: Sequence[Container]) -> Container:
    """The host on which the service runs."""

    def found() -> Container | None:
        now = _now()
        return next((host for host in hosts if _beats(host) and now - _beats(host)[-1] < 1.0), None)

    holder = hosts[0].until(found, READY_S, "the service runs nowhere")
    assert holder is not None
    return holder


def _now() -> float:
    """The time of /proc/uptime."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _beats(host: Container) -> list[float]:
    """When the container was alive."""
    return [float(line) for line in host.run(f"[ ! -e {BEATS} ] || cat {BEATS}").splitlines()]
