"""Prometheus metrics, read from the node's components at the moment of the scrape.

Each component counts for itself (`statistics()`). This module gives the numbers their names, units
and help texts. A test compares `docs/reference/metrics.md` with the table below.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from muster.control.http import Page, json_page
from muster.control.requests import bug_notice
from muster.health.handlers import site_metrics
from muster.health.handlers.exposition import Line, Sample, exposed, number
from muster.health.handlers.status import ALL_VERDICTS, status_of
from muster.health.monitor.own_lease import lease_state
from muster.health.monitor.problems import problems_of
from muster.runtime.host import HostState
from muster.version import __version__
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.failover import LeaseState
from muster_protocol.store.quorum import Standing
from muster_protocol.store.raft.events import Role
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.base.histogram import Histogram
    from muster.health.handlers.ports import HealthHandlerContext
    from muster.store.voter import Voter
    from muster_protocol.programs.exchange import InstanceState


@dataclass(frozen=True, slots=True)
class Family:
    """One metric: its name, its meaning, and the function that reads its samples."""

    name: str
    is_counter: bool
    help: str
    labels: tuple[str, ...]
    read: Callable[[HealthHandlerContext], Iterable[Sample]]

    @property
    def kind(self) -> str:
        """Its type for Prometheus, which reserves the label `quantile` for summaries."""
        if self.is_counter:
            return "counter"
        return "summary" if "quantile" in self.labels else "gauge"


def _members(node: HealthHandlerContext) -> Iterable[Sample]:
    members = node.members()
    for state in MemberState:
        yield (state.name.lower(),), sum(member.state is state for member in members)


def _components_running(node: HealthHandlerContext) -> Iterable[Sample]:
    for child in node.supervisor.statistics():
        yield (child.name,), float(child.state is HostState.RUNNING)


def _restarts(node: HealthHandlerContext) -> Iterable[Sample]:
    for child in node.supervisor.statistics():
        yield (child.name,), child.restarts


def _hosts(read: Callable[[Any], float]) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        for child in node.supervisor.statistics():
            if child.host is not None:
                yield (child.name,), read(child.host)

    return samples


def _packets(read: Callable[[Any], float]) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        yield (), read(node.channel.statistics())

    return samples


def _refused(node: HealthHandlerContext) -> Iterable[Sample]:
    for cause, count in node.channel.statistics().refused:
        yield ("packet", cause), count
    for cause, count in node.streams.statistics().refused:
        yield ("stream", cause), count


def _voter(read: Callable[[Any], float]) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        if (voter := _voter_of(node)) is not None:
            yield (), read(voter)

    return samples


def _voter_of(node: HealthHandlerContext) -> Voter | None:
    """The node's voter, while it runs."""
    store = node.store()
    return store.voter if store is not None else None


def _by_cause(
    read: Callable[[Any], Mapping[str, int]],
) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        if (voter := _voter_of(node)) is not None:
            for cause, count in read(voter).items():
                yield (cause,), count

    return samples


def _proposals(node: HealthHandlerContext) -> Iterable[Sample]:
    if (voter := _voter_of(node)) is not None:
        proposals = voter.proposals
        yield ("committed",), proposals.committed
        yield ("unknown",), proposals.unknown
        yield ("not-leader",), proposals.refused
        yield ("overload",), proposals.overloaded


def _reads(node: HealthHandlerContext) -> Iterable[Sample]:
    if (voter := _voter_of(node)) is not None:
        yield ("confirmed",), voter.reads.confirmed
        yield ("not-leader",), voter.reads.refused
        yield ("overload",), voter.reads.overloaded


def _lag_entries(node: HealthHandlerContext) -> Iterable[Sample]:
    for name, voter, (acknowledged, _) in _followers(node, with_witness=False):
        yield (name,), voter.journal.last_index - acknowledged


def _answer_age(node: HealthHandlerContext) -> Iterable[Sample]:
    for name, _, (_, answered_at) in _followers(node, with_witness=True):
        if answered_at is not None:
            yield (name,), node.clock.now() - answered_at


def _followers(
    node: HealthHandlerContext, *, with_witness: bool
) -> Iterator[tuple[str, Voter, tuple[int, float | None]]]:
    """On the leader, for each follower: its name, this node's voter, the index of the last entry
    that the follower acknowledged, and the time of its last answer."""
    voter = _voter_of(node)
    if voter is None or voter.core.role is not Role.LEADER:
        return
    names = node.names()
    followers = voter.core.guard.acknowledged()
    name_counts = collections.Counter(names.get(follower, follower) for follower in followers)
    for follower, reply in followers.items():
        if with_witness or follower != voter.configuration.witness:
            name = names.get(follower, follower)
            # A host that was installed anew has the same name as the voter that it replaces.
            yield name if name_counts[name] == 1 else f"{name}-{follower[:8]}", voter, reply


def _standing(node: HealthHandlerContext) -> Iterable[Sample]:
    standing = node.verdict().standing
    for candidate in Standing:
        yield (candidate.value,), float(candidate is standing)


def _status(node: HealthHandlerContext) -> Iterable[Sample]:
    verdict = status_of(node).verdict
    for candidate in ALL_VERDICTS:
        yield (candidate.lower().replace(" ", "-"),), float(candidate == verdict)


def _errors(node: HealthHandlerContext) -> Iterable[Sample]:
    yield (), sum(problem.severity is Severity.ERROR for problem in problems_of(node))


def _problems(node: HealthHandlerContext) -> Iterable[Sample]:
    """`node`: "" if it is about the whole cluster."""
    for problem in problems_of(node):
        yield (problem.key, problem.node, problem.severity.value), 1.0


def _knows_leader(node: HealthHandlerContext) -> Iterable[Sample]:
    if (store := node.store()) is not None:
        yield (), float(store.leader() is not None)


def _voting_suspended(node: HealthHandlerContext) -> Iterable[Sample]:
    store = node.store()
    if store is not None and store.has_seat:
        yield (), float(bool(store.suspended))


def _local_health(node: HealthHandlerContext) -> Iterable[Sample]:
    if (swim := node.swim()) is not None:
        yield (), swim.statistics().local_health


def _events(node: HealthHandlerContext) -> Iterable[Sample]:
    for severity, count in node.event_store.recorded.items():
        yield (severity,), count


def _vitals(read: Callable[[Any], float]) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    return lambda node: [((), read(node.world.vitals.read()))]


def _programs(
    read: Callable[[InstanceState], float | None], combine: Callable[[list[float]], float] = sum
) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    """`combine`: the value of several instances on one host, such as the shards of a class."""

    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        hosting = node.worker_link()
        states = hosting.states if hosting is not None else ()
        values = collections.defaultdict[str, list[float]](list)
        for newest in {(state.name, state.slot): state for state in states}.values():
            if (value := read(newest)) is not None:
                values[newest.name].append(value)
        return [((name,), combine(per_instance)) for name, per_instance in values.items()]

    return samples


def _lease(node: HealthHandlerContext) -> Iterable[Sample]:
    if (present := lease_state(node)) is not None:
        for state in LeaseState:
            yield (state.value,), float(state is present)


def _conditions(node: HealthHandlerContext) -> Iterable[Sample]:
    for name, condition in node.program_conditions.items():
        for kind in ("serving", "starting", "impaired", "down"):
            yield (name, kind), float(condition.kind == kind)


def _group_members(field: str) -> Callable[[HealthHandlerContext], Iterable[Sample]]:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        hosting = node.worker_link()
        newest = {state.name: state for state in (hosting.states if hosting is not None else ())}
        for name, state in newest.items():
            for member in state.members:
                if (value := getattr(member, field)) is not None:
                    yield (name, member.name), value

    return samples


def _calls(node: HealthHandlerContext) -> Iterable[Sample]:
    for name, calls in node.recent_calls().items():
        yield (name, "answered"), calls.total - calls.errors
        yield (name, "failed"), calls.errors


def _call_seconds(node: HealthHandlerContext) -> Iterable[Sample]:
    now = node.clock.now()
    for name, calls in node.recent_calls().items():
        if (figures := calls.figures(now)) is not None:
            yield (name, "0.5"), figures.median_s
            yield (name, "0.99"), figures.p99_s


FAMILIES: Final = (
    Family("muster_status", False,
           "1 for the current verdict of `muster status`, 0 for the other verdicts.", ("verdict",),
           _status),
    Family("muster_problems", False, "Number of errors that `muster status` lists.", (), _errors),
    Family("muster_trouble", False, "1 for each problem that `muster status` lists.",
           ("key", "node", "severity"), _problems),
    Family("muster_standing", False,
           "1 for this node's current standing towards the quorum, 0 for the others.",
           ("standing",), _standing),
    Family("muster_read_only", False,
           "1 while the store is read-only, because too many voters have full disks.", (),
           lambda node: [((), float(bool(node.why_read_only())))]),
    Family("muster_leader_known", False, "1 if this node knows the current leader.", (),
           _knows_leader),
    Family("muster_members", False, "Number of members in each state, as this node sees them.",
           ("state",), _members),
    Family("muster_may_write", False,
           "1 if this side of the cluster accepts writes, 0 if it is fenced.", (),
           lambda node: [((), float(node.verdict().may_act))]),
    Family("muster_voters_reachable", False, "Voters that this node can reach, including itself.",
           (), lambda node: [((), node.verdict().reachable)]),
    Family("muster_raft_leader", False, "1 on the leader, 0 on other nodes.", (),
           _voter(lambda voter: float(voter.core.role is Role.LEADER))),
    Family("muster_raft_term", False, "Current Raft term.", (),
           _voter(lambda voter: voter.core.term)),
    Family("muster_raft_commit_index", False, "Highest log index that is committed.", (),
           _voter(lambda voter: voter.journal.commit_index)),
    Family("muster_raft_applied_index", False, "Highest log index that this node has applied.", (),
           _voter(lambda voter: voter.applied_index)),
    Family("muster_raft_durable_index", False, "Highest log index that is on this node's disk.", (),
           _voter(lambda voter: voter.journal.durable_index)),
    Family("muster_raft_campaigns", True, "Elections that this node started, by cause.",
           ("cause",), _by_cause(lambda voter: voter.core.guard.statistics().campaigns_by_cause)),
    Family("muster_raft_elections_won", True, "Elections that this node won.", (),
           _voter(lambda voter: voter.core.guard.statistics().elections_won)),
    Family("muster_raft_leaderships_lost", True, "Times that this node lost leadership, by cause.",
           ("cause",), _by_cause(lambda voter: voter.core.guard.statistics().leaderships_lost)),
    Family("muster_raft_follower_lag_entries", False,
           "On the leader: log entries that a follower has not acknowledged yet.", ("follower",),
           _lag_entries),
    Family("muster_raft_follower_answer_age_seconds", False,
           "On the leader: time since a follower last answered.", ("follower",), _answer_age),
    Family("muster_raft_proposals_pending", False, "Commands that wait to be committed.", (),
           _voter(lambda voter: voter.proposals.pending)),
    Family("muster_raft_proposals_pending_bytes", False,
           "Size of the commands that wait for their commit.", (),
           _voter(lambda voter: voter.proposals.pending_bytes)),
    Family("muster_raft_proposals", True, "Commands that this voter received, by outcome.",
           ("outcome",), _proposals),
    Family("muster_raft_reads", True, "Linearizable reads that this voter received, by outcome.",
           ("outcome",), _reads),
    Family("muster_raft_reads_waiting", False,
           "Linearizable reads that wait for confirmation by a majority.", (),
           _voter(lambda voter: voter.reads.waiting)),
    Family("muster_raft_voters", False, "Number of voters.", (),
           _voter(lambda voter: len(voter.configuration.voters))),
    Family("muster_raft_voters_wanted", False, "Members that should vote (0: not set yet).", (),
           _voter(lambda voter: voter.configuration.size)),
    Family("muster_raft_learners", False, "Learners: members that receive the log but do not vote.",
           (), _voter(lambda voter: len(voter.configuration.learners))),
    Family("muster_raft_witness_called", False,
           "On the leader: 1 while the witness votes in place of a missing voter.", (),
           _voter(lambda voter: int(voter.core.guard.is_witness_called))),
    Family("muster_raft_voting_suspended", False,
           "1 if this node is a voter but has suspended its vote.", (), _voting_suspended),
    Family("muster_raft_states_diverged", False,
           "Voters whose stored data is known to differ from the majority's.", (),
           _voter(lambda voter: len(voter.divergence.diverged))),
    Family("muster_raft_journal_bytes", False, "Size of the journal on this node's disk.", (),
           _voter(lambda voter: voter.journal.bytes_on_disk)),
    Family("muster_raft_journal_commits", True,
           "Group commits of the journal; each one is a sync of the disk.", (),
           _voter(lambda voter: voter.journal.commits)),
    Family("muster_raft_snapshots_taken", True, "Snapshots that this voter took of its own state.",
           (), _voter(lambda voter: voter.compaction.taken)),
    Family("muster_raft_snapshots_installed", True,
           "Snapshots that this node received from a leader and installed.", (),
           _voter(lambda voter: voter.compaction.installed)),
    Family("muster_store_keys", False, "Keys in the replicated store.", (),
           _voter(lambda voter: len(voter.replica.registry))),
    Family("muster_store_bytes", False, "Size of all keys and agents in the replicated store.", (),
           _voter(lambda voter: voter.replica.registry.store_bytes)),
    Family("muster_store_limit_bytes", False, "Limit of the replicated store.", (),
           _voter(lambda voter: voter.replica.registry.store_bytes_max)),
    Family("muster_store_page_loads", True, "Pages of agents' data that were not in the cache.", (),
           _voter(lambda voter: voter.pager.loader.loaded)),
    Family("muster_store_repairs", True, "Times that this node repaired damaged pages.", (),
           _voter(lambda voter: voter.pager.repair.repairs)),
    Family("muster_agent_running", False, "1 if the component is running.", ("agent",),
           _components_running),
    Family("muster_agent_restarts", True,
           "Times that a component was restarted after a failure.", ("agent",), _restarts),
    Family("muster_agent_events", True, "Events that a component has handled.", ("agent",),
           _hosts(lambda host: host.driver.events_handled)),
    Family("muster_agent_events_dropped", True,
           "Events that a component lost because its mailbox was full.", ("agent",),
           _hosts(lambda host: host.driver.events_dropped)),
    Family("muster_agent_lag_seconds", False, "Delay of the component's latest timer.",
           ("agent",),
           _hosts(lambda host: host.driver.lag_last_s)),
    Family("muster_program_calls", True,
           "Calls to an agent on this host, by outcome. Failed: refused, or not answered.",
           ("program", "outcome"), _calls),
    Family("muster_program_call_seconds", False,
           "Median and 99 % of the times of an agent's calls in the last ten minutes.",
           ("program", "quantile"), _call_seconds),
    Family("muster_worker_lease", False,
           "1 for what the lease of this host's programs depends on, 0 for the other states.",
           ("state",), _lease),
    Family("muster_program_condition", False,
           "On the leader: 1 for the condition of each service that should run, 0 for the others.",
           ("program", "condition"), _conditions),
    Family("muster_job_last_success_timestamp_seconds", False,
           "On the leader: the Unix time at which a job has last succeeded, or 0.",
           ("program", "node"), lambda node: node.job_successes.items()),
    Family("muster_program_restarts", True,
           "Times that a program was started again on this host after it had failed.",
           ("program",), _programs(lambda instance: instance.restarts, max)),
    Family("muster_program_cores", False,
           "Processor time that a program uses on this host, in cores.", ("program",),
           _programs(lambda instance: instance.cores)),
    Family("muster_program_memory_bytes", False, "Memory that a program uses on this host.",
           ("program",), _programs(lambda instance: instance.memory_bytes)),
    Family("muster_group_member_restarts", True,
           "Times that a member was started again after a failure, since its group started.",
           ("program", "member"), _group_members("restarts")),
    Family("muster_group_member_cores", False,
           "Processor time that a member of a group uses, in cores.", ("program", "member"),
           _group_members("cores")),
    Family("muster_group_member_memory_bytes", False, "Memory that a member of a group uses.",
           ("program", "member"), _group_members("memory_bytes")),
    Family("muster_route_requests", True,
           "Requests that this host's ingress has passed to a route, by the class of their status.",
           ("route", "program", "status"), site_metrics.route_requests),
    Family("muster_database_primary", False,
           "1 if this host's server of a database is its primary, 0 for a standby.", ("database",),
           site_metrics.databases(lambda each: float(each.is_primary))),
    Family("muster_database_connections", False, "Connections of clients to this host's server.",
           ("database",), site_metrics.databases(lambda each: each.connections)),
    Family("muster_database_connections_max", False, "Connections that applications may have.",
           ("database",), site_metrics.databases(lambda each: each.connections_max)),
    Family("muster_database_size_bytes", False, "On the primary: the size of all its databases.",
           ("database",), site_metrics.databases(lambda each: each.size_bytes)),
    Family("muster_database_lag_bytes", False,
           "On the primary: WAL that a streaming standby has not replayed yet.",
           ("database", "standby"), site_metrics.standbys(lambda lag: lag.bytes)),
    Family("muster_database_lag_seconds", False,
           "On the primary: time until a streaming standby has replayed a recent commit.",
           ("database", "standby"), site_metrics.standbys(lambda lag: lag.seconds)),
    Family("muster_database_archive_age_seconds", False,
           "On a primary with an archive: how long the oldest finished WAL segment has waited.",
           ("database",), site_metrics.databases(lambda each: each.archive_age_s)),
    Family("muster_database_backup_timestamp_seconds", False,
           "On a primary with an archive: the Unix time of its newest base backup.",
           ("database",), site_metrics.databases(lambda each: each.backup_wall)),
    Family("muster_local_health", False,
           "Lifeguard's local health score: 0 if this node's probes are answered in time, higher "
           "if not.", (), _local_health),
    Family("muster_packets_sent", True, "UDP packets sent.", (),
           _packets(lambda packets: packets.packets_sent)),
    Family("muster_packets_received", True, "UDP packets received.", (),
           _packets(lambda packets: packets.packets_received)),
    Family("muster_packet_sent_bytes", True, "Bytes sent in UDP packets.", (),
           _packets(lambda packets: packets.bytes_sent)),
    Family("muster_packet_received_bytes", True, "Bytes received in UDP packets.", (),
           _packets(lambda packets: packets.bytes_received)),
    Family("muster_refused", True, "Packets and streams that this node refused, by cause.",
           ("kind", "cause"), _refused),
    Family("muster_events", True,
           "Events recorded for `muster events` since the start, by severity.", ("severity",),
           _events),
    Family("muster_events_lost", True,
           "Events that were lost because the disk could not store them in time.", (),
           lambda node: [((), node.event_store.lost)]),
    Family("muster_recorder_records_dropped", True,
           "Records that the flight recorder lost because the disk was too slow or full.", (),
           lambda node: [((), node.recorder.records_dropped)]),
    Family("muster_state_free_bytes", False,
           "Free space on the file system of the state directory, measured every second, or every "
           "5 s above 5 GiB.", (),
           lambda node: [((), node.disk_space.free_bytes)]),
    Family("muster_process_memory_bytes", False, "Resident memory of the daemon.", (),
           _vitals(lambda vitals: vitals.process_memory_bytes)),
    Family("muster_process_cpu_seconds", True, "CPU time that the daemon has used.", (),
           _vitals(lambda vitals: vitals.process_cpu_s)),
    Family("muster_uptime_seconds", False, "Time since the daemon started.", (),
           lambda node: [((), node.clock.now() - node.started_at)]),
    Family("muster_loop_lag_max_seconds", False,
           "The longest delay or turn of the event loop since the start.", (),
           lambda node: [((), node.loop_lag.max_s)]),
    Family("muster_build_info", False, "Always 1; the label is the release.", ("build",),
           lambda _node: [((__version__,), 1.0)]),
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class HistogramFamily:
    """One histogram of durations: its name, its meaning, and the function that reads its lines."""

    name: str
    help: str
    read: Callable[[HealthHandlerContext], Iterable[Line]]
    labels: tuple[str, ...] = ()


def _voter_seconds(
    read: Callable[[Voter], Histogram],
) -> Callable[[HealthHandlerContext], Iterable[Line]]:
    def histogram(node: HealthHandlerContext) -> Iterable[Line]:
        voter = _voter_of(node)
        return () if voter is None else buckets(read(voter))

    return histogram


HISTOGRAMS: Final = (
    HistogramFamily("muster_raft_sync_seconds",
                    "Duration of a group commit of the journal: write, sync, and the hand-over "
                    "between threads.", _voter_seconds(lambda voter: voter.commits.seconds)),
    HistogramFamily("muster_raft_commit_seconds",
                    "Time from the proposal of a batch of commands on this node until this node "
                    "has applied it.",
                    _voter_seconds(lambda voter: voter.proposals.commit_seconds)),
    HistogramFamily("muster_loop_lag_seconds",
                    "How late the event loop runs its timers, measured once a second.",
                    lambda node: buckets(node.loop_lag.seconds)),
    HistogramFamily("muster_loop_turn_seconds",
                    "How long one turn of the event loop takes. Every task waits meanwhile.",
                    lambda node: buckets(node.loop_lag.turns.seconds)),
    HistogramFamily("muster_route_response_seconds",
                    "Time from a request's arrival at this host's ingress until its backend's "
                    "response begins. The sum is an estimate.",
                    site_metrics.route_seconds, ("route", "program")),
)  # fmt: skip


def metrics_text(node: HealthHandlerContext) -> str:
    """One node's metrics, as Prometheus scrapes them. One that cannot be read is logged."""
    text = []
    for family in (*FAMILIES, *HISTOGRAMS):
        try:
            text += _exposed(family, node)
        except Exception as error:  # noqa: BLE001 (a bug in one must not take the others away)
            node.log("control", bug_notice(family.name, error))
    return "".join(text)


def _exposed(family: Family | HistogramFamily, node: HealthHandlerContext) -> list[str]:
    if isinstance(family, HistogramFamily):
        return list(exposed(family.name, "histogram", family.help, family.read(node)))
    name = f"{family.name}_total" if family.is_counter else family.name
    samples = [
        ("", zip(family.labels, labels, strict=True), value) for labels, value in family.read(node)
    ]
    return list(exposed(name, family.kind, family.help, samples))


def buckets(histogram: Histogram) -> Iterator[Line]:
    count = 0
    for bound, count in histogram.cumulative():
        yield "_bucket", [("le", number(bound))], count
    yield "_count", (), count
    yield "_sum", (), histogram.sum_s


def pages(node: HealthHandlerContext) -> dict[str, Callable[[], Page]]:
    """The pages of the HTTP listener."""

    def metrics() -> Page:
        body = metrics_text(node).encode()
        return Page(200, "text/plain; version=0.0.4; charset=utf-8", body)

    def health() -> Page:
        """Say that the event loop runs. If it did not, there would be no reply."""
        return json_page(200, {"alive": True})

    def ready() -> Page:
        """Say whether this node can serve requests."""
        if node.is_stopping:
            return json_page(503, {"verdict": "STOPPING", "reason": "this node is stopping"})
        status = status_of(node)
        code = 200 if status.verdict in ("HEALTHY", "DEGRADED") else 503
        return json_page(code, {"verdict": status.verdict, "reason": status.reason})

    return {"/metrics": metrics, "/healthz": health, "/readyz": ready}
