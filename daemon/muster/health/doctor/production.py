"""The part of the production checklist that a program can check.

A cluster that misses an item works today, but would not survive a failure, or would hide it. That
is fine for a trial, so these checks run only on request, and only warn.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.health.doctor.findings import Finding, ok, skip, warn
from muster_protocol.control.methods import ConfigResult, StatusResult
from muster_protocol.control.programs import ProgramsResult
from muster_protocol.programs import workloads
from muster_protocol.programs.records import Container, Health, Program
from muster_protocol.programs.routes import targets_of

PRODUCTION_CHECKS: Final = (
    "voters", "workers", "boot", "alerts", "alert-ping", "placement", "health-checks", "backup",
)  # fmt: skip

VOTERS_MIN: Final = 3
HOSTS_MIN: Final = 2
"""The smallest numbers with which one host may fail."""

CHANNELS: Final = ("alerts.email_to", "alerts.webhook", "alerts.command")

BOOTED: Final = Path("/run/systemd/system")
"""It exists if systemd has booted this host: see sd_booted(3)."""

SYSTEMCTL_TIMEOUT_S: Final = 2.0
"""`is-enabled` only reads a few links."""


def check_voters(status: StatusResult) -> Finding:
    if status.voters_total >= VOTERS_MIN:
        return ok("voters", f"the cluster has {status.voters_total} voters")
    what = f"the loss of one host can stop a cluster with fewer than {VOTERS_MIN} voters"
    fix = "wait for hosts that have just joined (see muster raft), or add hosts or a witness"
    return warn("voters", what, fix)


def check_boot(*, has_worker: bool) -> Finding:
    """Whether systemd starts muster after a reboot. Blocks."""
    if not BOOTED.is_dir():
        return skip("boot", "this host does not run systemd")
    units = ["musterd", "muster-worker"] if has_worker else ["musterd"]
    try:
        disabled = [unit for unit in units if not _is_enabled(unit)]
    except (OSError, subprocess.TimeoutExpired) as error:
        return skip("boot", f"systemctl does not answer: {error}")
    if disabled:
        what = f"a reboot would not start {' and '.join(disabled)}"
        return warn("boot", what, f"systemctl enable {' '.join(disabled)}")
    return ok("boot", f"a reboot starts {' and '.join(units)}")


def _is_enabled(unit: str) -> bool:
    """The exit code would also accept `enabled-runtime`, which a reboot forgets."""
    argv = ["systemctl", "is-enabled", unit]
    done = subprocess.run(argv, capture_output=True, timeout=SYSTEMCTL_TIMEOUT_S, check=False)  # noqa: S603 (no shell)
    return done.stdout.strip() == b"enabled"


def check_alerts(running: ConfigResult) -> Iterator[Finding]:
    """Whether anybody would learn of a failure while this host leads."""
    given = {item.key for item in running.items if item.value}
    if channels := [key for key in CHANNELS if key in given]:
        yield ok("alerts", f"alerts go to {', '.join(channels)}")
    else:
        fix = "set email_to, webhook or command under [alerts], then: muster config reload"
        yield warn("alerts", "nobody gets the alerts while this host leads", fix)
    if "alerts.ping_url" in given:
        yield ok("alert-ping", "alerts.ping_url is set")
    else:
        fix = "set ping_url under [alerts] to a check at an outside service"
        yield warn("alert-ping", "no alert is sent if all hosts are down", fix)


def check_programs(listed: ProgramsResult) -> Iterator[Finding]:
    """Whether the services have somewhere to go, and whether muster would notice a hang."""
    hosts = [host.name for host in listed.hosts if not host.is_drained]
    if len(hosts) >= HOSTS_MIN:
        yield ok("workers", f"{len(hosts)} hosts take programs")
    else:
        what = f"only {hosts[0]} takes programs" if hosts else "no host takes programs"
        fix = "systemctl enable --now muster-worker on more hosts, or muster undrain HOST"
        yield warn("workers", what, fix)
    services = {
        row.name: row.program
        for row in listed.programs
        if row.program is not None and row.program.is_wanted and not row.program.task.once
    }
    if tied := [name for name, program in services.items() if _is_tied(program, listed)]:
        fix = "allow two undrained hosts in --on and --label, and give each volume a replica"
        yield warn("placement", f"{', '.join(tied)} cannot fail over", fix)
    else:
        yield ok("placement", "the options of each service allow a second host")
    yield _check_health({name: _health_checks(program) for name, program in services.items()})


def _check_health(checks: dict[str, list[Health | None]]) -> Finding:
    if unchecked := [name for name in checks if None in checks[name]]:
        what = f"muster would not restart {', '.join(unchecked)} after a hang"
        return warn("health-checks", what, "add --health, or a healthcheck in the Compose file")
    if unknown := [name for name in checks if any(h and h.from_image for h in checks[name])]:
        return skip("health-checks", f"see that the images of {', '.join(unknown)} have one")
    return ok("health-checks", "each service with a route, a port or an address has one")


def _is_tied(program: Program, listed: ProgramsResult) -> bool:
    if program.data is not None and program.data.copies == 0:
        return True
    if program.everywhere or not (program.on or program.labels):
        return False
    allowed = [
        host
        for host in listed.hosts
        if not host.is_drained
        and (not program.on or host.name in program.on)
        and program.labels.items() <= host.labels.items()
    ]
    return len(allowed) < HOSTS_MIN


def _health_checks(program: Program) -> list[Health | None]:
    """The check of each part that serves clients, or None where it has none. In a group without
    routes, any member may be that part."""
    task = program.task
    if program.routes:
        return [targets_of(task)[route.member].health for route in program.routes]
    if not (program.ports or task.address):
        return []
    workload = workloads.workload_of(task)
    match workload:
        case workloads.Postgres() | workloads.Agent() | workloads.Address() | workloads.Ingress():
            return []  # muster watches these by itself
        case workloads.Command() | workloads.Unit() | Container():
            return [task.health]
        case workloads.Group(members):
            return [member.health for member in members if member.health] or [None]
