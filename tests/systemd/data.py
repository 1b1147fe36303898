"""Two hosts: a service that systemd watches takes its data along. It is frozen for each
snapshot."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from muster_protocol.programs.records import LIVE
from systemd.containers import Container, Failed
from systemd.journey import CONFIG, READY_S, SECRET, expect, host_config
from systemd.report import Report
from systemd.worker import shown

UNIT: Final = """\
[Service]
Type=notify
ExecStart=/usr/bin/python3 /usr/local/bin/beat
WatchdogSec=2
Restart=always
TimeoutStopSec=20
[Install]
WantedBy=multi-user.target
"""

BEAT: Final = """\
import os, socket, time

systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
systemd.connect(os.environ["NOTIFY_SOCKET"].replace("@", "\\0", 1))
beats = open("/srv/beat/beats", "a")
systemd.send(b"READY=1")
while True:
    systemd.send(b"WATCHDOG=1")
    print(time.time(), file=beats, flush=True)
    time.sleep(0.1)
"""

DIRECTORY: Final = "/srv/beat"
ALLOWED: Final = f"""\
[worker]
units = ["beat.service"]
users = ["nobody"]
data = ["{DIRECTORY}"]
"""

FILES: Final = 2_000
"""So many take long enough to scan that a command can meet a freeze. With more, there are fewer
snapshots, because a service stands still for at most 2 % of its time."""

SNAPSHOTS: Final = 5
GROUP: Final = "/sys/fs/cgroup/system.slice/beat.service"
FREEZE: Final = f"timeout 60 sh -c 'until grep -qs 1 {GROUP}/cgroup.freeze; do :; done'"
"""A command that ends when the service is being frozen."""

DIAGNOSTICS: Final = """
    muster data beat; muster explain beat; muster logs -n 20 beat
    journalctl --no-pager --output=cat --unit=muster-worker | tail
"""

STOP_S: Final = 8.0
"""A stop takes the last snapshot first. If it waited for the end of a freeze, systemd would need
TimeoutStopSec."""

THAW_S: Final = 2.5
"""No freeze may last longer than 2 s, whatever happens."""


def data(report: Report, hosts: Sequence[Container], first: Path, second: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    step("two hosts, and a service with a watchdog", lambda: found(hosts, first))
    step("an artifact reaches the other host, through both sandboxes", lambda: artifact(hosts))
    step("muster run --unit --data", lambda: run(hosts[0]))
    step(f"{SNAPSHOTS} snapshots: the watchdog does not notice", lambda: watch(hosts))
    step("systemctl stop of the service in a freeze", lambda: stop_unit(hosts))
    step("kill -9 of the worker in a freeze", lambda: kill_worker(hosts))
    step("a newer package, while it runs", lambda: upgrade(hosts, second))
    step("systemctl stop of the worker in a freeze: nothing is lost", lambda: stop_worker(hosts))
    for host in hosts:
        step(f"power off {host.name}", host.power_off)


def artifact(hosts: Sequence[Container]) -> None:
    first, other = hosts
    digest = first.run("head -c 50M /dev/urandom | tee /root/weights | sha256sum").split()[0]
    options = f"--name sum --user nobody --on {other.name} --artifact w=/root/weights"
    output = first.run(f"muster run --once {options} -- sh -c 'sha256sum $MUSTER_ARTIFACT_W'")
    expect(digest in output, f"the job printed: {output}")


def found(hosts: Sequence[Container], package: Path) -> None:
    for host in hosts:
        host.boot()
        host.run(f"apt-get install -y {host.take(package)}")
        host.write("/usr/local/bin/beat", BEAT)
        host.write("/etc/systemd/system/beat.service", UNIT)
        host.write(CONFIG, host_config(host, expect_nodes=2, others=[h.address for h in hosts]))
        host.write(CONFIG, host.read(CONFIG) + ALLOWED)
    hosts[0].run(f"muster keys generate {SECRET}")
    hosts[1].write(SECRET, hosts[0].read(SECRET), 0o600)
    for host in hosts:
        host.run("systemctl daemon-reload && systemctl enable --now --no-block musterd")
    for host in hosts:
        is_quorate(host)
        host.run("systemctl enable --now muster-worker")


def is_quorate(host: Container) -> None:
    host.until(lambda: "2/2 voters" in host.property("StatusText"), READY_S, "no quorum")


def run(host: Container) -> str:
    host.run(f"mkdir -p {DIRECTORY}/many && cd {DIRECTORY}/many && seq {FILES} | xargs touch")
    return host.run(
        f"muster run --name beat --unit beat.service --data {DIRECTORY} --data-every 1"
    ).strip()


def watch(hosts: Sequence[Container]) -> str:
    holder, other = order(hosts)
    pid = shown(holder, "beat", "MainPID")
    began = time.monotonic()
    seen = set[tuple[int, int]]()

    def is_enough() -> bool:
        seen.add(mark(holder, other))
        return len(seen) > SNAPSHOTS

    holder.until(is_enough, 6 * READY_S, "not enough snapshots")
    expect(shown(holder, "beat", "MainPID") == pid, "the service was started again")
    expect(shown(holder, "beat", "NRestarts") == "0", "systemd has restarted it")
    (row,) = table(holder)
    return f"in {time.monotonic() - began:.0f} s; the last pause took {row['pause_s']:.3f} s"


def stop_unit(hosts: Sequence[Container]) -> str:
    holder, _ = order(hosts)
    began = frozen(holder, "systemctl stop beat")
    summary = f"after {began:.1f} s"
    expect(began < STOP_S, f"it stopped {summary}")
    expect(shown(holder, "beat", "Result") == "success", "systemd had to kill it")
    order(hosts)
    return summary


def kill_worker(hosts: Sequence[Container]) -> str:
    holder, _ = order(hosts)
    pid = shown(holder, "muster-worker", "MainPID")
    frozen(holder, f"kill -KILL {pid}")
    began = time.monotonic()
    thawed = f"! grep -qs 1 {GROUP}/cgroup.freeze && echo it runs"
    holder.until(lambda: "it runs" in holder.run(thawed, code=None), THAW_S, "it is still frozen")
    summary = f"thawed after {time.monotonic() - began:.1f} s"
    order(hosts)
    return summary


def upgrade(hosts: Sequence[Container], package: Path) -> str:
    """The worker runs on, and starts the new release for each connection. `systemd.worker` looks at
    its programs: on a busy machine, a lease may end meanwhile."""
    before = mark(*order(hosts))
    for host in hosts:
        host.run(f"apt-get install -y {host.take(package)}")
        is_quorate(host)

    def has_newer() -> bool:
        return mark(*order(hosts)) > before

    hosts[0].until(has_newer, READY_S, "no new snapshots")
    return "new snapshots arrive"


def stop_worker(hosts: Sequence[Container]) -> str:
    holder, other = order(hosts)
    took_s = frozen(holder, "systemctl stop muster-worker")
    expect(shown(holder, "muster-worker", "Result") == "success", "systemd had to kill it")
    other.until(lambda: is_active(other), READY_S, "the service does not move")
    written = holder.run(f"cat {DIRECTORY}/beats")
    expect(other.run(f"cat {DIRECTORY}/beats").startswith(written), "it lacks the last lines")
    holder.run("systemctl start muster-worker")
    return f"after {took_s:.1f} s"


def order(hosts: Sequence[Container]) -> tuple[Container, Container]:
    """The host on which the service runs, and the other one, as soon as that has a complete
    replica."""
    one, two = hosts

    def found() -> tuple[Container, Container] | None:
        for holder, other in ((one, two), (two, one)):
            if is_active(holder) and not is_active(other) and 0 < mark(holder, other)[1] < LIVE:
                return holder, other
        return None

    try:
        found_ones = one.until(found, 3 * READY_S, "the service has no replica")
    except Failed as error:
        diagnostics = [host.run(DIAGNOSTICS, code=None) for host in hosts]
        raise Failed(f"{error}\n" + "\n".join(diagnostics)) from error
    assert found_ones is not None
    return found_ones


def is_active(host: Container) -> bool:
    return shown(host, "beat", "ActiveState") == "active"


def table(host: Container) -> list[dict[str, object]]:
    """What `muster data` says."""
    output = host.run("muster data --json", code=None)
    return list(json.loads(output)["programs"]) if output.startswith("{") else []


def mark(asked: Container, host: Container) -> tuple[int, int]:
    """How new the replica on a host is."""
    for row in table(asked):
        for each in row["hosts"]:  # type: ignore[attr-defined]
            if each["node"] == host.name:
                term, number = each.get("mark", (0, 0))
                return term, number
    return 0, 0


def frozen(host: Container, command: str) -> float:
    """Run a command while the service is frozen. Returns how long it took."""
    host.run(FREEZE)
    began = time.monotonic()
    host.run(command)
    return time.monotonic() - began
