"""A rolling upgrade from an earlier release's package, as docs/operating/upgrade.md says.

No command has a terminal. Clients outside the hosts write all the time: see `workload`. If the
release has `muster backup`, this code also restores its backup: see `old_backup`.
"""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from systemd import workload
from systemd.cluster import each, install, set_up
from systemd.containers import Container, join_bridge
from systemd.journey import CONFIG, READY_S, expect, installed, is_healthy
from systemd.old_backup import OldBackup
from systemd.report import Report
from systemd.worker import ADDRESS, await_keepers, shown
from systemd.workload import SERVICE, Client

PROGRAMS: Final = {
    "0.3.0-early": ("service", "tally"),
    "0.3.0": ("service", "tally", "backlog"),
    "0.4.0": ("service", "tally", "backlog"),
    "0.5.0": ("service", "tally", "backlog"),
    "0.6.0": ("service", "tally", "backlog"),
}
"""For each release. Queues and volumes came together."""

WITH_BACKUP: Final = ("0.4.0", "0.5.0", "0.6.0")
"""The releases that have `muster backup`. Their tests need three more hosts."""

WITH_DOWNGRADE: Final = "0.6.0"
DOWNGRADE: Final = "apt-get install -y --allow-downgrades -o Dpkg::Options::=--force-confold"

NO_DAEMONS_S: Final = 35.0
"""Longer than any lease that needs a leader."""

UNATTENDED: Final = """set -e
mkdir /srv/apt && cd /srv/apt && mv {package} muster.deb
{{
    dpkg-deb --field muster.deb
    echo "Filename: ./muster.deb"
    echo "Size: $(stat -c %s muster.deb)"
    echo "SHA256: $(sha256sum muster.deb | cut -c -64)"
}} >Packages
echo "deb [trusted=yes] copy:/srv/apt ./" >/etc/apt/sources.list
echo 'Unattended-Upgrade::Origins-Pattern {{ "origin=*"; }};' >/etc/apt/apt.conf.d/51muster
apt-get update
unattended-upgrade --verbose
"""
"""It skips a package if it expects a question about a conffile."""


def upgrade(
    report: Report, hosts: Sequence[Container], release: str, *, old: Path, new: Path
) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    programs = PROGRAMS[release]
    is_recent = "backlog" in programs
    allowed = f'addresses = ["{ADDRESS}/24"]\n' + ('data = ["/srv"]\n' if is_recent else "")
    hosts, spares = hosts[:3], hosts[3:]
    backup = OldBackup(hosts, spares, new.parent) if release in WITH_BACKUP else None
    join_bridge()
    step("boot three hosts", lambda: each(hosts, Container.boot))
    step(f"install {release}", lambda: each(hosts, lambda host: install(host, old)))
    step("muster init on one, muster join on the others", lambda: set_up(hosts))
    step("start the workers", lambda: _start_workers(hosts, allowed))
    step(f"run {', '.join(programs)}", lambda: _run(hosts, release, has_volume=is_recent))
    kinds = ("store", "agent", "queue") if is_recent else ("store", "agent")
    clients = [Client(kind, workload.gateways(hosts)) for kind in kinds]
    service = Client("service", [SERVICE])
    if backup:
        step(f"{release} makes a backup", lambda: backup.make([*clients, service]))
    if release == WITH_DOWNGRADE:
        step("upgrade one host with its worker, and go back", lambda: _go_back(hosts[0], old, new))
    retried = set(service.retried)
    for host, how in zip(hosts, (install, install, _unattended), strict=True):
        step(f"upgrade {host.name}", partial(_upgrade, host, partial(how, host, new)))
    expect(service.retried == retried, "the upgrade of a package has interrupted the service")
    step("the cluster version rises", lambda: _finish(hosts[0]))
    step("the status names the old workers", lambda: _await_outdated(hosts[0], hosts))
    step("old workers move the programs, with the new files", lambda: _move(hosts, programs))
    step("restart the first worker without a drain", lambda: _restart_worker(hosts[0]))
    for host in hosts[1:]:
        step(f"drain {host.name}, and restart its worker", partial(_drain_and_restart, host))
    step("the status names none", lambda: _await_outdated(hosts[0], []))
    step("configure the package on all at once: they take turns", lambda: _all_at_once(hosts))
    step("the gateways still run", lambda: each(hosts, workload.check_gateway))
    for client in (*clients, service):
        client.close()
        step(f"no request to the {client.kind} has failed", client.check_requests)
    for client in (*clients, service) if is_recent else clients:
        step(f"the {client.kind} has each number once", client.check_data)
    step("the keepers grant the leases", lambda: each(hosts, await_keepers))
    step("the service outlives all daemons", lambda: _stop_daemons(hosts))
    if backup:
        backup.restore(report, new, allowed=allowed)


def _start_workers(hosts: Sequence[Container], allowed: str) -> None:
    for host in hosts:
        host.write(CONFIG, host.read(CONFIG) + allowed)
        host.run("systemctl enable --now muster-worker")


def _run(hosts: Sequence[Container], release: str, *, has_volume: bool) -> None:
    each(hosts, workload.start_gateway)
    workload.run_service(hosts[0], has_volume=has_volume, has_secret=release in WITH_BACKUP)
    for host, name in zip(hosts[1:], PROGRAMS[release][1:], strict=False):
        host.run(f"muster run /opt/{name}.py --prefer {host.name}")
    each(hosts, workload.check_gateway)


def _unattended(host: Container, package: Path) -> None:
    host.run(UNATTENDED.format(package=host.take(package)))


def _upgrade(host: Container, install_package: Callable[[], None]) -> str:
    version = installed(host)
    settings = host.read(CONFIG)
    daemon = host.property("MainPID")
    worker = shown(host, "muster-worker", "MainPID")
    host.run("muster safe-to-stop --wait 60")
    install_package()
    expect(installed(host) != version, "it has the old package")
    expect(not host.run("dpkg --audit"), "the package is not configured")
    expect(host.read(CONFIG) == settings, "its settings have changed")
    expect(host.property("MainPID") != daemon, "the old daemon runs on")
    expect(shown(host, "muster-worker", "MainPID") == worker, "the worker was restarted")
    is_healthy(host, voters=3)
    return f"{version} to {installed(host)}"


def _go_back(host: Container, old: Path, new: Path) -> None:
    """The other hosts keep the cluster version from rising. Each worker runs the service once."""

    def downgrade() -> None:
        host.run(f"{DOWNGRADE} {host.take(old)}")

    for change, keeper in ((partial(install, host, new), "active"), (downgrade, "inactive")):
        host.run(f"muster drain {host.name}")
        _upgrade(host, change)
        expect(shown(host, "muster-keeper", "ActiveState") == keeper, f"the keeper is not {keeper}")
        _restart_worker(host)
        host.run(f"muster undrain {host.name}")
        is_here = f"muster where service | grep -w {host.name}"
        move = f"muster move service --to {host.name} >/dev/null 2>&1; {is_here} || true"
        host.until(lambda move=move: host.name in host.run(move), READY_S, "it gets no service")
    host.until(lambda: ":8000" in host.run("ss -ltn"), READY_S, "the service does not listen")
    time.sleep(2 * workload.CONNECT_TIMEOUT_S)  # until the client's last retry has ended


def _stop_daemons(hosts: Sequence[Container]) -> str:
    client = Client("service", [SERVICE])
    each(hosts, lambda host: host.run("systemctl stop musterd"))
    time.sleep(NO_DAEMONS_S)  # the length of the fault
    each(hosts, lambda host: host.run("systemctl start musterd"))
    each(hosts, lambda host: is_healthy(host, voters=3))
    client.close()
    expect(not client.retried, "the service was interrupted")
    return client.check_requests()


def _finish(host: Container) -> None:
    def is_finished() -> bool:
        versions = json.loads(host.run("muster upgrade --json"))
        return versions["version"] == versions["newest"]

    host.until(is_finished, READY_S, "it does not rise")


def _await_outdated(asked: Container, hosts: Sequence[Container]) -> None:
    wanted = {(host.name, "outdated:worker") for host in hosts}

    def reported() -> set[tuple[str, str]]:
        problems = json.loads(asked.run("muster status --json"))["problems"]
        return {(row["node"], row["key"]) for row in problems if "outdated" in row["key"]}

    asked.until(lambda: reported() == wanted, READY_S, f"the status does not have just {wanted}")


def _move(hosts: Sequence[Container], programs: Sequence[str]) -> None:
    for name in programs:
        place = hosts[0].run(f"muster where {name}")
        target = next(host for host in hosts if host.name not in place)
        target.run(f"muster move {name} --to {target.name}")


def _drain_and_restart(host: Container) -> None:
    host.run(f"muster drain {host.name}")
    _restart_worker(host)
    host.run(f"muster undrain {host.name}")


def _restart_worker(host: Container) -> None:
    host.run("systemctl restart muster-worker")
    log = host.run("journalctl --no-pager --output=cat --unit='muster*'")
    _, found, rest = log.partition("Traceback")
    expect(not found, f"its log has a traceback{rest[:3000]}")


def _all_at_once(hosts: Sequence[Container]) -> None:
    """All hosts have one clock."""
    before = [_last_downtime(host) for host in hosts]
    each(hosts, lambda host: host.run("dpkg-reconfigure muster"))
    downtimes = sorted(map(_last_downtime, hosts))
    expect(downtimes[0] > max(before), "a daemon was not restarted")
    for (_, back), (stopped, _) in itertools.pairwise(downtimes):
        expect(back < stopped, f"two daemons were away at once: {downtimes}")


def _last_downtime(host: Container) -> tuple[int, int]:
    """A time in which the daemon has certainly not voted. It votes again shortly before it tells
    systemd that it is ready, so the second half of its start does not count."""
    stopped, started, ready = (
        int(host.property(f"{name}TimestampMonotonic"))
        for name in ("ActiveExit", "ExecMainStart", "ActiveEnter")
    )
    return stopped, (started + ready) // 2
