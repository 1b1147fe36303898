"""`muster doctor`: finds out what only an examination shows, and takes the rest from the daemon.

If the daemon runs, it checks the other nodes itself, as a member and from its own port. Otherwise
this process does. For users other than root, checks that need root are reported as skipped.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from muster.base.config.load import CREDENTIAL, ConfigHost, Loaded, is_set
from muster.base.config.paths import client_socket
from muster.base.config.reloading import LIVE, RELOADED_BY_OTHERS
from muster.base.config.schema import NODE_PORT
from muster.client.blocking import Client
from muster.client.errors import SocketForbidden, TimedOut
from muster.control.cli.requests import Requests
from muster.health.doctor import production, state_directory, this_host
from muster.health.doctor.findings import CHECKS, Finding, fail, of_problem, ok, skip, warn
from muster.health.doctor.firewall import check_firewall
from muster.health.doctor.peer_check import Target
from muster.health.doctor.peer_findings import OF_PEERS, evaluate_peers
from muster_protocol.control import methods as m
from muster_protocol.control.failover import LEASE_TEXTS, LeaseState
from muster_protocol.errors import IdentityError, LocalError, MusterError
from muster_protocol.health.problems import QUORUM
from muster_protocol.health.sign_rules import limits_of
from muster_protocol.store.quorum import Standing
from muster_protocol.types import Address, Severity, parse_address

TIMEOUT_S: Final = 10.0
"""Time for each answer of the daemon. Its checks of the other nodes take at most 8 s
(`peer_check.CHECK_TIMEOUT_S`)."""

STATUS_TIMEOUT_S: Final = 3.0
"""Time for the first answer. If it takes longer, the daemon's loop is stuck."""

ELECTION_POLL_INTERVAL_S: Final = 0.1

KEEPERS_GRACE_S: Final = 60.0
"""By this time after a start, a worker has turned to the keepers, or the status says why not."""

INVALID: Final = "the configuration is not valid"

DAEMON_CHECKS: Final = ("status", "applied", "quorum", "release", "keepers")
"""Checks that need a daemon."""

ABSENCE_PROBLEMS: Final = ("member", "stopped", QUORUM)
UNREACHABLE_CHECKS: Final = ("tcp", "secret", "cluster")
"""The problems that name nodes which do not answer, and the checks that find the same."""


class DoctorReport(msgspec.Struct, frozen=True, kw_only=True):
    """All findings. `verdict`: FAIL, WARN or OK."""

    schema: str = "muster.doctor/1"
    verdict: str
    daemon_runs: bool
    findings: list[Finding]


class DaemonReplies(msgspec.Struct):
    """A daemon's replies; None where it has refused the request. `error`: why it cannot be asked at
    all. `refusal`: the reason why there is no `diagnosis`."""

    socket: str
    error: MusterError | None = None
    status: m.StatusResult | None = None
    config: m.ConfigResult | None = None
    upgrade: m.UpgradeResult | None = None
    diagnosis: m.DiagnosisResult | None = None
    refusal: str = ""


def examine(
    *,
    config: str | None,
    peers: Sequence[str],
    socket: str | None,
    timeout_s: float | None,
    environ: Mapping[str, str],
    check_backup: Callable[[str], Finding] | None = None,
) -> DoctorReport:
    """Run all checks. Blocks, for some ten seconds at most. With `check_backup`, which gets the
    cluster's id, it also goes through the production checklist.

    Errors: UsageError if one of `peers` is not an address.
    """
    extra = [parse_address(text, default_port=NODE_PORT) for text in peers]
    host = ConfigHost(environ, os.geteuid(), os.uname().nodename)
    configured = socket or _socket_of(this_host.check_config(config, host)[0], environ)
    # The daemon may read another file than the default one, and it knows which.
    first_socket = configured if config is not None else socket or client_socket(environ)
    replies = _ask(first_socket, peers, timeout_s or TIMEOUT_S)
    if replies.error is not None and first_socket != configured:
        replies = _ask(configured, peers, timeout_s or TIMEOUT_S)
    if (running := replies.config) is not None:
        host = ConfigHost(_environ_of_daemon(running, environ), host.uid, host.name)
        config = config or (running.path if os.path.isabs(running.path) else None)
    loaded, findings = this_host.check_config(config, host)
    findings.append(this_host.check_wall_clock(time.time(), host.name))
    if loaded is None:
        findings.append(check_daemon(replies, None))
    else:
        findings += _host_findings(replies, loaded, host, extra)
    if replies.error is None:
        findings += _daemon_findings(replies, loaded)
    findings += _skipped(findings, replies, has_config=loaded is not None)
    if check_backup is not None:
        findings += _production_findings(replies, check_backup, timeout_s or STATUS_TIMEOUT_S)
    order = (*CHECKS, *production.PRODUCTION_CHECKS)
    verdicts = [str(finding.verdict) for finding in findings]
    return DoctorReport(
        verdict=next((verdict for verdict in ("FAIL", "WARN") if verdict in verdicts), "OK"),
        daemon_runs=replies.error is None,
        findings=sorted(findings, key=lambda finding: order.index(finding.check)),
    )


def _skipped(
    findings: Sequence[Finding], replies: DaemonReplies, *, has_config: bool
) -> list[Finding]:
    """A line for each check that could not run, with the reason."""
    checked = {finding.check for finding in findings}
    skipped = []
    for check in [check for check in CHECKS if check not in checked]:
        reason = replies.refusal if has_config else INVALID
        if replies.error and check in DAEMON_CHECKS:
            reason = "no daemon answers"
        if reason:
            skipped.append(skip(check, reason))
    return skipped


def _socket_of(loaded: Loaded | None, environ: Mapping[str, str]) -> str:
    if loaded is None or not is_set(loaded.origin("control.socket")):
        return client_socket(environ)
    return loaded.config.control.socket


def _environ_of_daemon(running: m.ConfigResult, environ: Mapping[str, str]) -> Mapping[str, str]:
    """`environ` with the directories that systemd gave to the daemon, but not to this process.
    Without them, the default paths would be those of this user."""
    given = dict(environ)
    for item in running.items:
        path = str(item.value)
        is_given = not is_set(item.origin)
        if item.key == "node.state_dir" and is_given:
            given["STATE_DIRECTORY"] = path
        elif item.key == "control.socket" and is_given:
            given["RUNTIME_DIRECTORY"] = os.path.dirname(path)
        elif item.key == "cluster.secret_file" and CREDENTIAL in item.origin:
            given["CREDENTIALS_DIRECTORY"] = os.path.dirname(path)
    return given


# --- the daemon ---------------------------------------------------------------------------------


def _ask(socket: str, peers: Sequence[str], timeout_s: float) -> DaemonReplies:
    """Ask the daemon everything. It may refuse a request."""
    replies = DaemonReplies(socket)
    with Client(socket, timeout_s=timeout_s, name="muster doctor") as client:
        try:
            replies.status = _status_after_election(client, min(STATUS_TIMEOUT_S, timeout_s))
        except MusterError as error:
            replies.error = error
            return replies
        with contextlib.suppress(MusterError):
            replies.config = client.admin.config()
        with contextlib.suppress(MusterError):
            replies.upgrade = client.admin.upgrade()
        try:
            replies.diagnosis = client.admin.diagnose(peers)
        except MusterError as error:
            replies.refusal = str(error)
    return replies


def _status_after_election(client: Client, timeout_s: float) -> m.StatusResult:
    """An election follows each start of a leader's daemon, and is no fault unless it lasts."""
    deadline = time.monotonic() + timeout_s
    while True:
        status = Requests(client, timeout_s).status()
        if status.standing != Standing.ELECTING or time.monotonic() > deadline:
            return status
        time.sleep(ELECTION_POLL_INTERVAL_S)  # the status has no watch


def check_daemon(replies: DaemonReplies, holder: int | None) -> Finding:
    """`holder`: the process that has the state directory (`state_directory.holder_of`)."""
    socket = replies.socket
    error = replies.error
    if error is None:
        return ok("daemon", f"the daemon answers at {socket}")
    if isinstance(error, SocketForbidden):
        how = "run this command as root, or join the group that [control] group names"
        return fail("daemon", f"this user may not use {socket}", how)
    if holder:
        who = f"process {holder}" if holder > 0 else "a process"
        what = f"{who} uses the state directory, but does not answer at {socket}: {error}"
        how = "name the daemon's socket with --socket PATH; if it has none, restart the daemon"
        return fail("daemon", what, how)
    if isinstance(error, TimedOut):
        what = f"a process listens at {socket}, but does not answer: {error}"
        return fail("daemon", what, "the daemon hangs or is very busy; if this lasts, restart it")
    return skip("daemon", f"no daemon runs at {socket}: checks that need one are skipped")


def _problem_findings(
    status: m.StatusResult, peer_findings: Sequence[Finding]
) -> Iterator[tuple[m.Problem, Finding]]:
    """The problems of the status, without those about which the checks of other nodes know more."""
    failed = {finding.check for finding in peer_findings if finding.fix}
    for problem in status.problems:
        is_next = problem.next.removeprefix(f"on {status.name}: ") in ("", "muster doctor")
        is_lost_quorum = problem.key == QUORUM and status.standing != Standing.FOUNDING
        if is_next and not is_lost_quorum and failed:
            continue
        fix = "see the findings about other nodes, and muster status" if is_next else problem.next
        finding = of_problem(problem.key, problem.severity, problem.what, fix)
        # A member is only suspect at first. One that was stopped is expected not to answer.
        is_early = problem.severity == Severity.INFO and problem.key != "stopped"
        if not (is_early and finding.check in failed):
            yield problem, finding


def _daemon_findings(replies: DaemonReplies, loaded: Loaded | None) -> Iterator[Finding]:
    """The daemon's own report, and the results of its checks of other nodes.
    Each problem is reported once: in the words of `muster status`, unless its next step is this
    command, which finds the cause. A lost quorum is always reported, because the findings about
    single nodes do not say that the cluster refuses writes."""
    status = replies.status
    assert status is not None
    peer_findings = evaluate_peers(replies.diagnosis) if replies.diagnosis else []
    reported = set()
    absent = set[str]()
    for problem, finding in _problem_findings(status, peer_findings):
        reported.add(finding.check)
        if problem.key in ABSENCE_PROBLEMS:
            absent.update(re.split(r"[\s,:]+", f"{problem.what} {problem.next}"))
        yield finding
    for finding in peer_findings:
        is_absent = (
            finding.check in UNREACHABLE_CHECKS and finding.subject.partition(" (")[0] in absent
        )
        if not finding.fix or not (is_absent or finding.check in reported - {*UNREACHABLE_CHECKS}):
            yield finding
    passed = dict.fromkeys(("disk-space", "disk-sync"), "the daemon watches it, and all is well")
    passed["port"] = "the daemon has it"
    if status.verdict == "HEALTHY":  # else a problem says so, or the cause of one
        passed["status"] = f"{status.verdict}: {status.reason}"
        passed["quorum"] = f"{status.voters_reachable} of {status.voters_total} voters are in reach"
    yield from (ok(check, what) for check, what in passed.items() if check not in reported)
    if "keepers" not in reported:
        yield check_keepers(status)
    if replies.upgrade is not None:
        yield check_release(replies.upgrade)
    if loaded is not None and replies.config is not None:
        yield check_applied(replies.config, loaded)


def _production_findings(
    replies: DaemonReplies, check_backup: Callable[[str], Finding], timeout_s: float
) -> Iterator[Finding]:
    status = replies.status
    if status is None:
        fix = "systemctl start musterd; on a new host: muster init, or muster join"
        yield warn("voters", "the production checklist needs a daemon", fix)
        yield from (skip(check, "no daemon answers") for check in production.PRODUCTION_CHECKS[1:])
        return
    yield production.check_voters(status)
    yield production.check_boot(has_worker=status.failover is not None)
    yield check_backup(status.cluster)
    if replies.config is None:
        reason = "the daemon does not show its settings"
        yield from (skip(check, reason) for check in ("alerts", "alert-ping"))
    else:
        yield from production.check_alerts(replies.config)
    try:
        with Client(replies.socket, timeout_s=timeout_s, name="muster doctor") as client:
            listed = client.programs.list()
    except MusterError as error:
        yield from (skip(check, str(error)) for check in ("workers", "placement", "health-checks"))
    else:
        yield from production.check_programs(listed)


def check_keepers(status: m.StatusResult) -> Finding:
    """Whether this host's programs would outlast the loss of the leader."""
    if status.failover is None:
        return ok("keepers", "this host has no worker, so it needs no lease")
    if status.outlasts_leader:
        return ok("keepers", f"this host's lease: {LEASE_TEXTS[status.lease]}")
    if status.lease != LeaseState.LEADER or status.uptime_s < KEEPERS_GRACE_S:
        return skip("keepers", "this host has no lease from the keepers yet")
    fix = "run muster-keeper on each voter; after an upgrade, restart muster-worker"
    return warn("keepers", f"this host's lease is {LEASE_TEXTS[status.lease]}", fix)


def check_release(upgrade: m.UpgradeResult) -> Finding:
    builds = sorted({row.build for row in upgrade.members if row.state in ("alive", "suspect")})
    what = f"the cluster uses version {upgrade.version}, and its members run {', '.join(builds)}"
    is_due = upgrade.wanted > upgrade.version and not upgrade.automatic
    if is_due or upgrade.hindrances or len(builds) > 1:
        return warn("release", what, "muster upgrade says what is missing")
    return ok("release", what)


def check_applied(running: m.ConfigResult, loaded: Loaded) -> Finding:
    """Compare the settings of the running daemon with those that a start would read. Those that
    were given to it at its start are meant to differ."""
    path = str(Path(loaded.path).absolute()) if loaded.path else ""
    if path != running.path:
        what = f"the daemon reads {running.path or 'no file'}, and this check {path or 'none'}"
        return skip("applied", f"{what}: name the daemon's file with --config")
    configured = {item.key: item.value for item in loaded.items}
    differing = [
        item.key
        for item in running.items
        if configured.get(item.key, item.value) != item.value
        and not (item.origin.startswith(("flag", "environment")) or CREDENTIAL in item.origin)
        and item.key not in RELOADED_BY_OTHERS
    ]
    if not differing:
        return ok("applied", "the daemon runs with the settings in the configuration")
    how = "systemctl restart musterd, once muster safe-to-stop says yes"
    if set(differing) <= set(LIVE):
        how = "systemctl reload musterd"
    what = f"the daemon still runs with other values of: {', '.join(differing)}"
    return warn("applied", what, how)


# --- this host ----------------------------------------------------------------------------------


def _host_findings(
    replies: DaemonReplies, loaded: Loaded, host: ConfigHost, peers: Sequence[Address]
) -> Iterator[Finding]:
    """Check this host for the next start of a daemon. If none answers, also check the disks and the
    other nodes, as it would."""
    config = loaded.config
    directory = Path(loaded.config.node.state_dir)
    runs = replies.error is None
    stored = state_directory.identity_in(directory)
    cluster = replies.status.cluster if replies.status else stored.cluster
    named, nameless = this_host.look_up(config.join_names)
    yield this_host.check_secret(loaded, host)
    yield this_host.check_group(config.control.group)
    yield this_host.check_name(config.node.name)
    yield from this_host.check_addresses(config, named, nameless, is_member=bool(cluster))
    seen = replies.diagnosis.peers if replies.diagnosis else ()
    nodes = [parse_address(each.address, default_port=NODE_PORT) for each in seen]
    nodes = nodes or [*peers, *this_host.other_nodes(config, named)]
    yield check_firewall(config.worker, (each.host for each in nodes), host.uid)
    yield this_host.check_selinux()
    access = state_directory.check_directory(directory, host.uid, runs=runs)
    yield from access
    holder = None if runs else state_directory.holder_of(directory)
    yield check_daemon(replies, holder)
    if runs:
        return
    limits = limits_of(config.health.limits)
    yield from state_directory.check_disks(directory, config.node.name, limits)
    if access[0].verdict != "SKIP":
        yield from state_directory.check_stored_data(directory)
    others = [
        Target(address, "asked" if address in peers else "join")
        for address in dict.fromkeys((*peers, *this_host.other_nodes(config, named)))
        if not this_host.is_own(address, config)
    ]
    import trio

    from muster.health.doctor.before_start import check_before_start

    try:
        if isinstance(replies.error, SocketForbidden):
            raise LocalError("this user may not use the control socket")
        keyring = this_host.read_keyring(config, host)
        may_bind = not (holder or isinstance(replies.error, TimedOut))
        check = partial(check_before_start, loaded, keyring, stored, others, may_bind=may_bind)
        diagnosis, ports = trio.run(check)
        yield from (*ports, *evaluate_peers(diagnosis))
    except LocalError as error:
        reason = "the secret cannot be used" if isinstance(error, IdentityError) else str(error)
        yield from (skip(check, reason) for check in ("port", *OF_PEERS))
