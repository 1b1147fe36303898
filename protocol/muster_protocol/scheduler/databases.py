"""The problems of databases, and the order in which their servers restart."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from muster_protocol.health.problems import Problem
from muster_protocol.limits import EXPIRY_TIMEOUT_S
from muster_protocol.programs.postgres.declaration import belongs_to_database, is_database
from muster_protocol.programs.postgres.generations import Database, Report, founding
from muster_protocol.programs.postgres.proxies import entry_in, proxy_name
from muster_protocol.programs.postgres.servers import (
    TURN_SYNCHRONOUS,
    accepts_commits,
    closed_ports,
    is_asynchronous,
    passwords_to_set,
    primary_of,
    standbys_of,
    why_needed,
)
from muster_protocol.programs.reasons import Plain, Reason
from muster_protocol.scheduler.database_archives import archive_findings
from muster_protocol.scheduler.entries import clients_of
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster_protocol.programs.records import Program
    from muster_protocol.scheduler.decision import Decision
    from muster_protocol.scheduler.overview import InstanceView, Overview
    from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms

GRACE_S: Final = 15.0
"""A new problem raises no alert for so long. A switchover and a restart take less."""

NO_COMMITS: Final = "database"
"""The kind of the problem of a database that is down."""

Finding = tuple[str, Severity, str, str]
"""The kind, severity, text and next step of a problem."""

Names = Mapping[NodeId, str]


class Objection(NamedTuple):
    """`reason`: why an operation has to wait; "" if it need not. `is_temporary`: that is expected
    to end without an operator."""

    reason: str = ""
    is_temporary: bool = False


def reports_of(overview: Overview, name: str, names: Names) -> dict[str, Report]:
    """The reports of a database's running servers, by host."""
    running = (each for each in overview.instances if each.name == name and each.epoch)
    epochs = {names.get(NodeId(each.slot), ""): each.epoch for each in running}
    return overview.databases.get(name, Database()).current(epochs)


def cut_off_entries(overview: Overview, name: str, names: Names) -> list[str]:
    """The hosts that take programs, but have no entry that reports a connection to the gate."""
    if entry_in(overview.programs, name) is None:
        return []
    connected = overview.databases.get(name, Database()).entries
    running = (each for each in overview.instances if each.name == proxy_name(name) and each.epoch)
    epochs = {names.get(NodeId(each.slot), ""): each.epoch for each in running}
    hosts = {*epochs, *(names.get(each.node, "") for each in overview.hosts if not each.is_drained)}
    return sorted(
        host for host in hosts if host not in epochs or connected.get(host) != epochs[host]
    )


def primary_first(
    overview: Overview, names: Names, instances: Sequence[InstanceView]
) -> list[InstanceView]:
    """The order in which `muster exec` chooses among the instances of one program. A dump from a
    standby could lack commits."""
    primary = primary_of(reports_of(overview, instances[0].name, names))
    return sorted(instances, key=lambda each: names.get(NodeId(each.slot)) != primary)


def objection_to_stop(overview: Overview, names: Names, host: str) -> Objection:
    """The objection of a database to the stop of this host, a permanent one first."""
    drained = _drained(overview, names)
    objections = [
        Objection(reason, _may_recover_without(overview, name, names, host))
        for name in overview.databases
        if (reason := why_needed(name, reports_of(overview, name, names), host, drained))
    ]
    return min(objections, key=lambda each: each.is_temporary, default=Objection())


def _may_recover_without(overview: Overview, name: str, names: Names, host: str) -> bool:
    """Whether two other servers run or are about to, and Patroni may give them their roles."""
    if any(each.is_paused for each in reports_of(overview, name, names).values()):
        return False
    program = overview.programs.get(name)
    available = {names.get(each.node) for each in overview.hosts if not each.is_drained}
    available.update(overview.starting)
    for each in overview.instances:
        if each.name == name and (each.is_refused or each.allocation.has_given_up):
            available.discard(names.get(NodeId(each.slot)))
    return program is not None and len(available.intersection(program.on) - {host}) >= 2


def objection_to_new_password(overview: Overview, holders: Collection[str]) -> Objection:
    """The instances that a paused rollout leaves on an earlier version cannot restart, so they
    would keep the revoked password. `holders`: the programs that have it."""
    for each in overview.instances:
        name = each.name
        rollout = overview.rollouts.get(name)
        program = overview.programs.get(name)
        if name not in holders or not (each.epoch and program and rollout):
            continue
        if each.allocation.version == program.version:
            continue
        if rollout.state == "failed":
            reason = f"{name} still runs an earlier version, which would keep the old password"
            return Objection(
                f"{reason}: first run muster rollback {name}, or deploy one that works"
            )
        if rollout.state == "trial" and rollout.is_new and program.on_failure != "rollback":
            return Objection(f"a new version of {name} is on trial", is_temporary=True)
    return Objection()


def why_not_start(stored: StoredPrograms, program: Program) -> Reason:
    """In a restored cluster, a program would fail and give up while its database is unpacked."""
    if not stored.restoring or belongs_to_database(program):
        return ""
    name = stored.restoring[0]
    return Plain(f"it waits for the restore of the database {name}, or for muster stop {name}")


def why_not_restart(decision: Decision, instance: InstanceKey, program: Program) -> str:
    """Why a server has to wait for its new version. The primary comes last, so that there is only
    one switchover. Without commits, a restart may be the cure."""
    name, slot = instance
    if not is_database(program) or instance in decision.previous_leaving:
        return ""
    running = {
        decision.hosts.name(key[1]): entry
        for key, entry in decision.stored.allocations.items()
        if key[0] == name and entry.record.session
    }
    database = decision.stored.databases.get(name, Database())
    reports = database.current({host: entry.revision for host, entry in running.items()})
    host = decision.hosts.name(slot)
    if not (standbys := standbys_of(reports)):
        is_risky = any(each.fault == "cannot-start" for each in reports.values())
        if is_risky and host == primary_of(reports):  # it still serves reads
            return f"the primary might not start again either{_first_fault(reports)}"
        return ""
    is_early = any(running[each].record.version != program.version for each in standbys)
    if host == primary_of(reports) and is_early:
        return "the primary restarts after its standbys"
    reason = why_needed(name, reports, host)
    return reason and reason + _first_fault(reports)


def database_problems(
    overview: Overview, names: Names, known: Mapping[str, Problem], *, wall: float
) -> Iterator[Problem]:
    """The problems of all databases that should run. `known`: the problems so far, by key."""
    for name, program in overview.programs.items():
        if not (is_database(program) and program.is_wanted) or overview.is_held:
            continue
        for kind, severity, text, fix in findings(overview, name, names):
            key = f"{kind}:{name}"
            since = known[key].since if key in known else wall
            is_new = 0 <= wall - since < GRACE_S
            yield Problem(key, "", Severity.INFO if is_new else severity, text, fix, since)


def _of_late_standbys(
    name: str, late: list[str], reports: Mapping[str, Report], drained: list[str], silent: list[str]
) -> Finding:
    """`silent`: the hosts whose reports are out of date."""
    host = late[0]
    logs = f"muster logs {name}"
    subject = f"the standby of the database {name} on {host}"
    if not standbys_of(reports):
        text = f"the database {name} has no standby, so its new commits have only one copy"
        return "standby", Severity.WARNING, text, logs
    if set(late) <= set(drained):
        return "standby", Severity.INFO, f"{subject} is drained", f"muster undrain {host}"
    replacement = f"if that host is gone: muster postgres replace {name} {host} NEW"
    if host in silent:
        text = f"{subject} does not report: its host or daemon is down"
        return "standby", Severity.WARNING, text, f"muster status; {replacement}"
    report = reports.get(host)
    if report is not None and report.fault == "cannot-start":
        clone = f"muster postgres ctl {name} -- reinit {name} {host}"
        fix = f"{_edit_config(name)}; if its data are damaged: {clone}"
        return "standby", Severity.WARNING, f"{subject} cannot start: {report.note}", fix
    if report is not None and not report.is_serving:
        return "standby", Severity.WARNING, f"{subject} is not ready: {report.note}", logs
    if report is not None and report.fault == "cannot-stream":
        text = f"{subject} is behind, because it does not stream: {report.note}"
        return "standby", Severity.WARNING, text, logs
    fix = f"{logs}; {replacement}"
    return "standby", Severity.WARNING, f"{subject} is {'behind' if report else 'down'}", fix


def _edit_config(name: str) -> str:
    return f"change a setting with muster postgres ctl {name} -- edit-config"


def _first_fault(reports: Mapping[str, Report]) -> str:
    """The end of a sentence, with PostgreSQL's message."""
    faults = (f" ({host}: {each.note})" for host, each in sorted(reports.items()) if each.fault)
    return next(faults, "")


def _of_refusal(name: str, host: str, report: Report, *, is_outage: bool) -> Finding:
    whose = "an application's" if report.fault == "refuses-one" else "new"
    text = f"the database {name} refuses {whose} connections on {host}: {report.note}"
    fix = f"{_edit_config(name)}, or end idle sessions if it is full"
    if is_outage:
        return NO_COMMITS, Severity.ERROR, text, fix
    return "database-clients", Severity.WARNING, text, fix


def _of_servers(name: str, reports: Mapping[str, Report]) -> Iterator[Finding]:
    """The problems that stop no commits."""
    subject = f"the database {name}"
    primary = primary_of(reports)
    refusing = [
        host
        for host, each in sorted(reports.items())
        if each.fault == "refuses-one" or (each.fault == "refuses-all" and host != primary)
    ]
    if refusing:
        yield _of_refusal(name, refusing[0], reports[refusing[0]], is_outage=False)
    if any(each.is_paused for each in reports.values()):
        text = f"{subject} does not fail over, because Patroni is paused"
        yield "patroni", Severity.WARNING, text, f"muster postgres ctl {name} resume"
    elif primary and is_asynchronous(reports[primary]):
        text = f"{subject} commits without a synchronous standby, so a failover may lose commits"
        yield "patroni", Severity.INFO, text, TURN_SYNCHRONOUS.format(name)
    if low := sorted(host for host, each in reports.items() if each.is_disk_low):
        text = f"the disk of {subject} is almost full on {', '.join(low)}"
        fix = "free space, but never delete files in pg_wal"
        yield "database-disk", Severity.WARNING, text, fix


def _of_entries(
    overview: Overview, name: str, names: Names, reports: Mapping[str, Report]
) -> Iterator[Finding]:
    primary = primary_of(reports)
    entry = entry_in(overview.programs, name)
    if entry is None and (clients := clients_of(overview.databases[name], overview.programs)):
        text = f"the database {name} has no proxies, so {', '.join(clients)} cannot connect"
        fix = f"muster postgres create {name} --proxy --replace, or repeat muster postgres add"
        yield "database-proxy", Severity.ERROR, text, fix
    if entry is None or not (hosts := cut_off_entries(overview, name, names)):
        return
    proxy = proxy_name(name)
    running = {names.get(NodeId(x.slot)) for x in overview.instances if x.name == proxy and x.epoch}
    if absent := [host for host in hosts if host not in running]:
        text = f"the proxy of the database {name} does not run on {', '.join(absent)}"
        fix = f"muster {'explain' if overview.programs[proxy].is_wanted else 'start'} {proxy}"
    elif reports[primary].is_switching:  # the primary has closed its gate on purpose
        text = f"new connections through the proxies of the database {name} wait for its switchover"
        yield "database-proxy", Severity.ERROR, text, f"muster logs {name}"
        return
    else:
        text = f"the proxy of the database {name} on {', '.join(hosts)} does not reach the primary"
        fix = f"let firewalls pass TCP port {entry.port} to {primary}"
        fix += f", or see muster logs {name} and muster logs {proxy}"
    yield "database-proxy", Severity.ERROR, f"{text}, so programs there cannot connect", fix


def findings(overview: Overview, name: str, names: Names) -> Iterator[Finding]:
    """The problems of one database."""
    hosts = overview.programs[name].on
    database = overview.databases.get(name, Database())
    reports = reports_of(overview, name, names)
    primary = primary_of(reports)
    standbys = standbys_of(reports)
    subject = f"the database {name}"
    logs = f"muster logs {name}"
    drained = [host for host in hosts if host in _drained(overview, names)]
    cure = f"muster undrain {drained[0]}, or see {logs}" if drained else logs
    if any(each.fault for each in reports.values()):
        cure += f"; {_edit_config(name)}"
    if closed := next(iter(closed_ports(reports).values()), ""):  # it may cause what follows
        fix = "if that server runs, let the firewalls pass this port between all its hosts"
        yield "database-port", Severity.WARNING, f"the server of {subject} on {closed}", fix
    if not database.generation and isinstance(reason := founding(database, hosts, reports), str):
        fix = f"bring its hosts back, use muster restore, or muster postgres recover {name}"
        fix += ", which may lose commits"
        fix = fix if database.has_begun or database.awaits_backup else f"muster explain {name}"
        yield NO_COMMITS, Severity.ERROR, f"{subject} has no primary: {reason}", fix
    elif not primary:
        text = f"{subject} has no primary{_first_fault(reports)}"
        yield NO_COMMITS, Severity.ERROR, text, cure
    elif user := reports[primary].confirmed_by:
        text = f"{subject} has no synchronous standby, and a replication client of {user} confirms"
        text += " its commits: they would be lost with the primary's disk"
        yield NO_COMMITS, Severity.ERROR, text, f"stop that client to make commits wait; {cure}"
    elif not accepts_commits(reports):
        text = f"{subject} has no synchronous standby: commits wait{_first_fault(reports)}"
        yield NO_COMMITS, Severity.ERROR, text, cure
    elif reports[primary].fault == "refuses-all":
        yield _of_refusal(name, primary, reports[primary], is_outage=True)
    elif late := [x for x in hosts if x != primary and standbys.get(x, "behind") == "behind"]:
        yield _of_late_standbys(name, late, reports, drained, _silent(overview, names))
    if primary:
        yield from _of_entries(overview, name, names, reports)
    if users := ", ".join(sorted(user for user, each in database.new_passwords.items() if each)):
        text = f"{subject} has not set the new password of {users}, so the old one is still valid"
        fix = logs if passwords_to_set(database) else f"it waits for a current standby: {cure}"
        yield "database-password", Severity.WARNING, text, fix
    yield from _of_servers(name, reports)
    for kind, text, fix in archive_findings(name, database.wanted_archive, reports):
        yield kind, Severity.WARNING, text, fix


def _drained(overview: Overview, names: Names) -> list[str]:
    return [names.get(host.node, "") for host in overview.hosts if host.is_drained]


def _silent(overview: Overview, names: Names) -> list[str]:
    overdue = (each for each in overview.leases if each.unanswered_s >= EXPIRY_TIMEOUT_S)
    return [names.get(each.node, "") for each in overdue]
