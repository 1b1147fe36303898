"""Finds the problems of this node. It reports them to all others."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import PurePath
from shlex import quote
from typing import TYPE_CHECKING, Final

from muster.health.doctor.peer_findings import REFUSALS
from muster.health.monitor.own_lease import ignored_time
from muster.membership.other_clusters import latest_contact
from muster.runtime.host import HostState
from muster.store.paging.problems import page_problems
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.health.cluster_health import IDENTITY
from muster_protocol.health.problem_list import broken
from muster_protocol.health.problems import OUTDATED_DAEMON, RESTART_DAEMON, Problem
from muster_protocol.health.sign_rules import DISK_HANG_S, NEXT_STEPS
from muster_protocol.programs.failover import FALLBACK_TEXTS, Fallback
from muster_protocol.store.quorum import Standing
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.health.ports import HealthContext

FAILURES: Final = 3
"""A component that has failed so often in a short time is a problem, also while it runs."""

UNRESPONSIVE_S: Final = 10.0
"""An unresponsive peer becomes a problem after this time. A restarted node needs a fraction of it
from its first packet to its first answer to a leader."""

CONNECT_GRACE_S: Final = 20.0
"""Connections to a member have failed for so long: by then, gossip has found a host that is down.
Handshakes get twice the time, because they are retried with backoff."""

SHARED_LAG_GRACE_S: Final = 30.0
"""A host that is busy, or has just come back, gets shared data later, too."""

FALLBACK_GRACE_S: Final = 60.0
"""A host returns to fast failover 10 s after a restart or a late heartbeat."""

DOWN: Final = (MemberState.FAILED, MemberState.STOPPED)

FALLBACK_FIXES: Final = {
    Fallback.OLD_CLUSTER: "muster upgrade",
    Fallback.OLD_WORKER: "on {name}: systemctl restart muster-worker",
}


def node_problems(node: HealthContext) -> Iterator[Problem]:
    """The present problems of this node."""
    yield from _of_host(node)
    yield from _of_journal(node)
    yield from _of_failover(node)
    yield from _of_failover_setting(node)
    yield from _of_installation(node)
    yield from _of_components(node)
    yield from _of_shared(node)
    yield from _of_connections(node)
    yield from _of_tokens(node)


def make_problem(
    node: HealthContext,
    key: str,
    text: str,
    fix: str,
    *,
    host: str | None = None,
    severity: Severity = Severity.ERROR,
) -> Problem:
    """A problem that this node sees now. `host`: which one has it; None for this node."""
    wall = node.clock.wall()
    return Problem(key, node.name if host is None else host, severity, text, fix, wall)


def _of_host(node: HealthContext) -> Iterator[Problem]:
    name = node.name
    if node.disk_space.problem:
        fix = f"free some space on {name} (df -h; df -i); it then resumes by itself"
        yield make_problem(
            node, _disk(node), f"the disk of {name} is full: {node.disk_space.problem}", fix
        )
    if has_duplicate(node):
        text = (
            f"another node has the same id as {name}, so the copy at {node.address.host} does not "
            "vote, and runs no programs"
        )
        yield make_problem(node, IDENTITY, text, REFUSALS["duplicate-id"][2])
    if node.refused_reload:
        file = f" {quote(node.config_path)}" if node.config_path else ""
        first, _, _ = node.refused_reload.partition("\n")
        fix = f"on {name}: muster config check{file}"
        yield make_problem(node, "config", f"{name} has refused its new settings: {first}", fix)
    if node.dns_fault:
        text = f"{name} answers no DNS questions about programs: {node.dns_fault}"
        fix = f"on {name}: end what has that port, or choose another one: names.port"
        yield make_problem(node, "dns", text, fix, severity=Severity.WARNING)
    alerts = node.alert_sender()
    failing = alerts.failing if alerts is not None else {}
    program_channels = alerts.program_channels if alerts is not None else {}
    for channel, failure in failing.items():
        programs = ", ".join(
            sorted(
                program
                for program, its_channel in program_channels.items()
                if its_channel == channel
            )
        )
        whom = "ping_url" if channel == "ping" else f"all receivers by {channel.partition(':')[0]}"
        whom += f" about {programs}" if programs else ""
        text = f"{name} does not reach {whom}: {failure['reason']}"
        yield make_problem(
            node, f"alerts:{channel}", text, failure["hint"], severity=Severity.WARNING
        )
    hosting = node.worker_link()
    if hosting is not None and hosting.misses_worker:
        fix = f"on {name}: systemctl start muster-worker"
        yield make_problem(node, "worker", f"{name} runs no programs: its worker does not run", fix)


def _of_journal(node: HealthContext) -> Iterator[Problem]:
    store = node.store()
    if store is not None and store.is_disk_hanging(node.clock.now()):
        text = f"the disk of {node.name} hangs: it has taken no write for over {DISK_HANG_S:g} s"
        yield make_problem(node, "sync", text, NEXT_STEPS["sync"].format(node=node.name))
    elif store is not None and store.voter is not None:
        for each in page_problems(store.voter.pager, node.name, node.disk_space.free_bytes):
            yield make_problem(node, each.key, each.text, each.fix, severity=each.severity)


def _of_failover(node: HealthContext) -> Iterator[Problem]:
    """A host that has fallen back for long. A voter that is down explains that well enough."""
    hosting = node.worker_link()
    time = hosting.failover if hosting is not None else None
    if hosting is None or time is None or time.fallback in (Fallback.NONE, Fallback.UNITS):
        return
    lacks_voter = any(each.meta.voter and each.state in DOWN for each in node.members())
    if time.fallback is Fallback.FEW_OBSERVERS and lacks_voter:
        return
    if node.clock.now() - hosting.fell_back_at >= FALLBACK_GRACE_S:
        name = node.name
        text = f"a failover from {name} takes {time.timeout_s:g} s: {FALLBACK_TEXTS[time.fallback]}"
        fix = FALLBACK_FIXES.get(time.fallback, "on {name}: muster doctor").format(name=name)
        yield make_problem(node, "failover", text, fix, severity=Severity.WARNING)


def _of_failover_setting(node: HealthContext) -> Iterator[Problem]:
    """A time that has no effect. A new cluster needs some seconds to raise its version."""
    if (ignored := ignored_time(node)) and node.clock.now() - node.started_at >= FALLBACK_GRACE_S:
        fallback, reason = ignored
        text = f"{node.name} has the default failover time: {reason}"
        fix = FALLBACK_FIXES[fallback].format(name=node.name)
        yield make_problem(node, "failover", text, fix, severity=Severity.WARNING)


def _of_installation(node: HealthContext) -> Iterator[Problem]:
    """The processes that an upgrade has not restarted."""
    installation = node.world.installation
    if installation is None:
        return
    name = node.name
    if installation.running != installation.installed:
        text = f"musterd on {name} has not restarted since muster was installed there"
        fix = f"on {name}: {RESTART_DAEMON}"
        yield make_problem(node, OUTDATED_DAEMON, text, fix, severity=Severity.WARNING)
    hosting = node.worker_link()
    renewal = hosting.renewal if hosting is not None else None
    if renewal is not None and renewal.stamp != installation.installed:
        text = f"muster-worker on {name} has not restarted since muster was installed there"
        restart = "systemctl restart muster-worker"
        fix = f"on {name}: muster drain {name} && {restart} && muster undrain {name}"
        yield make_problem(node, "outdated:worker", text, fix, severity=Severity.WARNING)


def _of_shared(node: HealthContext) -> Iterator[Problem]:
    """The hosts that lack shared data of this one."""
    shared = node.shared_data()
    present = {member.id: member.name for member in node.others()}
    for other, for_s in shared.lags().items() if shared is not None else ():
        if other in present and for_s > SHARED_LAG_GRACE_S:
            text = f"{present[other]} has lacked shared data of {node.name} for {for_s:.0f} s"
            host = present[other]
            severity = Severity.WARNING
            yield make_problem(
                node, "shared-lag", text, "muster doctor", host=host, severity=severity
            )


def _of_tokens(node: HealthContext) -> Iterator[Problem]:
    """These name no host, so a token that is used on several hosts makes one problem."""
    for token in node.expiring_tokens:
        assert token.expires is not None
        name = token.name
        ends = "has expired" if token.has_expired(node.clock.wall()) else "expires"
        end = datetime.fromtimestamp(token.expires, UTC)
        text = f"the token {name} is in use, and {ends} at {end:%Y-%m-%d %H:%M} UTC"
        fix = (
            f"give its clients a new one from muster token create; then muster token revoke {name}"
        )
        yield make_problem(node, f"token:{name}", text, fix, host="", severity=Severity.WARNING)


def _of_components(node: HealthContext) -> Iterator[Problem]:
    """The daemon's components that have failed."""
    name = node.name
    for child in node.supervisor.statistics(with_hosts=False):
        key = f"agent:{child.name}"
        component = f"the component {child.name} of musterd on {name}"
        if child.state is HostState.PARKED:
            text = f"{component} has failed too often, and is parked: {child.last_error}"
            yield make_problem(node, key, text, f"on {name}: muster components unpark {child.name}")
        elif child.state is HostState.BACKING_OFF:
            text = f"{component} has failed, and starts again soon: {child.last_error}"
            yield make_problem(node, key, text, f"on {name}: muster components")
        elif child.restarts_recent >= FAILURES:
            fix = f"see why, on {name}: muster events --type agent.failed"
            text = f"{component} fails again and again"
            yield make_problem(node, key, text, fix, severity=Severity.WARNING)


def _of_connections(node: HealthContext) -> Iterator[Problem]:
    name = node.name
    if node.is_address_lost:
        text = f"{name} lost its address {node.address.host}, which the others still use"
        fix = "check its network; if node.bind names that address, correct it and restart musterd"
        yield make_problem(node, "address", text, fix)
    elif node.is_address_doubted:
        text = f"other nodes cannot reach {name} at {node.address}"
        yield make_problem(node, "address", text, f"on {name}: muster doctor")
    for what, others in (("packets", _unheard(node)), ("link", _lost(node)), *_unconnected(node)):
        for other in others:
            yield broken(what, name, other, wall=node.clock.wall())
    foreign_peer = latest_contact(node.channel, node.streams)
    if foreign_peer and node.verdict().standing is Standing.QUORATE:
        text = (
            f"the node at {foreign_peer} has this cluster's secret, but belongs to another cluster"
        )
        yield make_problem(node, "stranger", text, "muster doctor")


def has_duplicate(node: HealthContext) -> bool:
    """Check for another node with the same id as this one."""
    swim = node.swim()
    return swim is not None and swim.identity_conflict


def is_component_down(node: HealthContext, component: str) -> bool:
    """Check for a component of this node that has failed, and does not run now."""
    down = (HostState.PARKED, HostState.BACKING_OFF)
    children = node.supervisor.statistics(with_hosts=False)
    return any(child.name == component and child.state in down for child in children)


def _disk(node: HealthContext) -> str:
    """The vital sign of the disk with this node's state: both are one problem."""
    health = node.health_monitor()
    here = health.cluster.hosts.get(node.me) if health is not None else None
    disks = [sign for sign in (here.signs if here is not None else ()) if sign.startswith("disk:")]
    path = PurePath(node.disk_space.path)
    holds = [disk for disk in disks if path.is_relative_to(disk.partition(":")[2])]
    return max(holds, key=len, default="disk")


def _lost(node: HealthContext) -> list[str]:
    """The members that only others reach."""
    topology = node.topology()
    links = topology.outlook().links if topology is not None else ()
    lost = [link.node for link in links if link.is_lost]
    return [
        member.name
        for member in node.others()
        if member.id in lost and member.state is MemberState.ALIVE
    ]


def _unconnected(node: HealthContext) -> Iterator[tuple[str, list[str]]]:
    """The members that answer pings, but accept no connections, or complete no handshakes."""
    topology = node.topology()
    links = topology.outlook().links if topology is not None else ()
    answering = {link.node for link in links if not link.unanswered}
    unreached_s = node.streams.reachability.unreached_for()
    missing_s = node.mesh.missing_for()
    for member in node.others():
        if member.id not in answering or member.state is not MemberState.ALIVE:
            continue
        if unreached_s.get(member.id, 0.0) >= CONNECT_GRACE_S:
            yield "tcp", [member.name]
        elif missing_s.get(member.id, 0.0) >= 2 * CONNECT_GRACE_S:
            yield "stream", [member.name]


def _unheard(node: HealthContext) -> list[str]:
    """The voters that this node reaches by streams and not by packets. The stream of a host that
    has just died stays open for some seconds, so suspect and newly failed members do not count."""
    store = node.store()
    swim = node.swim()
    now = node.clock.now()
    if store is None or store.voter is None or swim is None:
        return []
    members = {member.id: member for member in node.members()}
    if is_component_down(node, "failure") or now - members[node.me].since < UNRESPONSIVE_S:
        return []  # this node does not receive packets, or has only just begun to
    blocked = swim.blocked()
    heard = {
        member.id
        for member in members.values()
        if member.id not in blocked
        and (member.state is not MemberState.FAILED or now - member.since < UNRESPONSIVE_S)
    }
    connected = store.voter.core.guard.connected()
    names = node.names()
    return sorted(
        names.get(voter, voter[:8])
        for voter in connected
        if voter not in heard and voter != node.me
    )
