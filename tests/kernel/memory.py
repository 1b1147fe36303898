"""The kernel kills a command at its memory limit, muster restarts it, and its neighbour lives.

Containers are not tried. User-mode Linux has no time namespaces, so muster refuses to run them.
"""

from __future__ import annotations

import time
from typing import Final

from kernel.guest import Guest
from muster.health.monitor.component import READ_INTERVAL_S
from systemd.containers import Container
from systemd.journey import expect
from systemd.report import Report

LIMIT_MIB: Final = 40
START_TIMEOUT_S: Final = 90.0

PROGRAM: Final = f"""
allocate() {{ dd if=/dev/zero of=/dev/null count=1 bs=$1M status=none; }}
allocate {LIMIT_MIB // 2} && echo half of the limit fits
read -r order </run/$MUSTER_PROGRAM
allocate {LIMIT_MIB * 2}
exec sleep 1000
"""
"""It exceeds its limit when a line comes through its pipe. Only a child allocates, so the program
restarts only if the kernel kills all its processes."""


def memory(report: Report, guest: Guest, peer: Container) -> None:
    """Run all steps. Errors: Failed."""
    report.step(f"start two commands with {LIMIT_MIB} MiB each", lambda: _start(guest, peer))
    report.step("one needs more, and only that one is restarted", lambda: _exceed(guest, peer))
    report.step(
        "a command of exec needs more, and ends alone", lambda: _exceed_in_exec(guest, peer)
    )
    report.step("the status does not blame the host", lambda: _check_status(peer))


def _start(guest: Guest, peer: Container) -> None:
    options = f"--on {guest.name} --memory {LIMIT_MIB}M"
    for name in ("neighbour", "hog"):
        guest.run(f"mkfifo /run/{name}")
        peer.run(f"muster run --name {name} {options} -- sh -c '{PROGRAM}'")
        guest.until(lambda name=name: _starts(peer, name), START_TIMEOUT_S, f"no start of {name}")


def _starts(peer: Container, name: str) -> int:
    return peer.run(f"muster logs {name}").count("half of the limit fits")


def _exceed(guest: Guest, peer: Container) -> None:
    neighbour = "grep . /sys/fs/cgroup/*/muster-worker.service/copy-neighbour-*/cgroup.procs"
    before = guest.run(neighbour)
    guest.run("echo >/run/hog")
    guest.until(lambda: _starts(peer, "hog") > 1, START_TIMEOUT_S, "it does not restart")
    guest.run("dmesg | grep 'CONSTRAINT_MEMCG.*oom_memcg=[^,]*/copy-hog-'")
    log = peer.run("muster logs hog")
    expect(f"more than its {LIMIT_MIB} MiB" in log, f"its log does not name the limit: {log}")
    expect(guest.run(neighbour) == before, "the neighbour has other processes")


def _exceed_in_exec(guest: Guest, peer: Container) -> None:
    group = "/sys/fs/cgroup/*/muster-worker.service/copy-neighbour-*"
    state = f"grep . {group}/cgroup.procs {group}/memory.oom.group"
    before = guest.run(state)
    allocate = f"dd if=/dev/zero of=/dev/null count=1 bs={LIMIT_MIB * 2}M"
    output = peer.run(f"muster exec neighbour -- {allocate} </dev/null || echo code $?")
    expect("code 137" in output, f"the command was not killed: {output}")
    expect(guest.run(state) == before, "the program has changed")


def _check_status(peer: Container) -> None:
    time.sleep(2 * READ_INTERVAL_S)  # a false alarm would have come by then
    status = peer.run("muster status || true")
    expect("leader" in status and "ran out of memory" not in status, status)
