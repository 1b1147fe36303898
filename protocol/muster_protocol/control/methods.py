"""All requests on the control socket (`METHODS`), with the types of their parameters and results.

Results are encoded as maps, so the CLI's JSON output has exactly these fields. `schema` in each
top-level result names its version; within one version, fields are only added. Ages are seconds at
the time of the reply. Show text from other nodes only through `control/cli/render.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from muster_protocol.control.access import ACCESS_METHODS
from muster_protocol.control.alerts import ALERT_METHODS
from muster_protocol.control.backups import BACKUP_METHODS
from muster_protocol.control.bases import ADMIN, VIEW, VIEW_ALL, Method
from muster_protocol.control.bases import ChangeParams as ChangeParams
from muster_protocol.control.bases import DoneResult as DoneResult
from muster_protocol.control.bases import NoParams as NoParams
from muster_protocol.control.bases import Params as Params
from muster_protocol.control.bases import Result as Result
from muster_protocol.control.blobs import BLOB_METHODS
from muster_protocol.control.declarations import DECLARATION_METHODS
from muster_protocol.control.durable import DURABLE_METHODS
from muster_protocol.control.exec import EXEC_METHODS
from muster_protocol.control.failover import FAILOVER_METHODS, LeaseState
from muster_protocol.control.health import HEALTH_METHODS
from muster_protocol.control.postgres import POSTGRES_METHODS
from muster_protocol.control.programs import PROGRAM_METHODS, FailoverRow, GpuRow
from muster_protocol.control.queues import QUEUE_METHODS
from muster_protocol.control.requests import REQUEST_METHODS
from muster_protocol.control.rollouts import ROLLOUT_METHODS
from muster_protocol.control.routes import ROUTE_METHODS
from muster_protocol.control.shared import SHARED_METHODS
from muster_protocol.control.signals import SIGNAL_METHODS
from muster_protocol.control.signals import SignalItem as SignalItem
from muster_protocol.control.sites import SITE_METHODS
from muster_protocol.control.states import STATE_METHODS
from muster_protocol.control.store import LOCK_METHODS, STORE_METHODS, TRANSACTION_METHODS
from muster_protocol.control.topology import TopologyResult
from muster_protocol.control.variables import VARIABLE_METHODS
from muster_protocol.health.problems import REPLAY
from muster_protocol.limits import SECRETS_MAX
from muster_protocol.types import Severity


class JoinParams(Params, frozen=True, kw_only=True):
    """`addresses`: IP addresses or host names, with optional ports."""

    addresses: Annotated[list[str], msgspec.Meta(min_length=1, max_length=100)]


class ForgetParams(Params, frozen=True, kw_only=True):
    """`node`: id or unambiguous name of a failed or stopped member. `force`: even if it has the
    last copy of a blob."""

    node: str
    force: bool = False


class LeaveParams(Params, frozen=True, kw_only=True):
    """`force`: leave even if the node cannot hand over its Raft seat first."""

    force: bool = False


class InfoParams(Params, frozen=True, kw_only=True):
    """`node`: id, id prefix or name; "" means the answering daemon's node."""

    node: str = ""


class AgentParams(Params, frozen=True, kw_only=True):
    """`name`: a component's name."""

    name: str


class CallParams(Params, frozen=True, kw_only=True):
    """`name`: a component's name. `action`: one of its actions that needs no parameters."""

    name: str
    action: str


class DoctorParams(Params, frozen=True, kw_only=True):
    """`peers`: addresses to check, besides the members and the configured addresses."""

    peers: Annotated[list[str], msgspec.Meta(max_length=32)] = []


class MonitorParams(Params, frozen=True, kw_only=True):
    """`part`: a component of the daemon, "" for all. `last`: begin with this many earlier lines.
    `follow`: go on with new lines."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    part: str = ""
    last: Annotated[int, msgspec.Meta(ge=0)] = 0
    follow: bool = True


class EventsParams(Params, frozen=True, kw_only=True):
    """`since`: wall seconds. `limit`: at most this many events, the newest. `pattern`: event types;
    `*` matches one segment, `**` any number. `follow`: go on with new events."""

    since: float = 0.0
    limit: Annotated[int, msgspec.Meta(ge=0)] = 50
    pattern: str = "**"
    follow: bool = False


# --- results ----------------------------------------------------------------------------------


class MemberRow(Result, frozen=True, kw_only=True):
    """One member as the answering node sees it. `state`: alive, suspect, failed, stopped, left.
    `role`: leader, voter, member (no seat) or "" if unknown. `why`, `next`: why it does not answer,
    and what to do. `labels`, `memory_bytes`, `cores`, `gpus`, `gpus_in_use`: as in `HostRow`;
    `muster members --wide` adds them."""

    id: str
    name: str
    address: str
    state: str
    role: str
    incarnation: int
    state_age_s: float
    seen_age_s: float | None
    build: str
    protocol: str
    is_me: bool
    why: str = ""
    tags: dict[str, str] = {}
    next: str = ""
    labels: dict[str, str] = {}
    memory_bytes: int = 0
    cores: int = 0
    gpus: list[GpuRow] = []
    gpus_in_use: int = 0


class MembersResult(Result, frozen=True, kw_only=True):
    schema: str = "muster.members/1"
    node: str
    members: list[MemberRow]


class Problem(Result, frozen=True, kw_only=True):
    """A `Problem`, and what to do about it (a command if there is one). `address`: of the node
    that has the problem, if `muster doctor` also checks that node; otherwise ""."""

    what: str
    next: str = ""
    address: str = ""
    key: str = ""
    node: str = ""
    severity: Severity = Severity.ERROR


SHOWN_MAX: Final = 8
"""`muster status` shows so many problems, the most severe first."""


class StatusResult(Result, frozen=True, kw_only=True):
    """`verdict`: HEALTHY, DEGRADED or NOT QUORATE (FOUNDING before there is a cluster). If the node
    has no replica, or has not caught up yet since its start, `keys_known` is false and `keys` is
    0. During an election, `verdict` is NOT QUORATE and `standing` is "electing". `members_off`:
    those whose host is up without its daemon. `agents_running`, `agents_total`: the daemon's
    components. `failover`: of this host; None if it has no worker. `lease`: what its programs
    depend on: keepers, leader, paused or none; "" without a worker."""

    schema: str = "muster.status/1"
    verdict: str
    reason: str
    problems: list[Problem]
    node: str
    name: str
    cluster: str
    label: str
    address: str
    uptime_s: float
    build: str
    members_alive: int
    members_total: int
    voters_reachable: int
    voters_total: int
    is_voter: bool
    role: str
    leader: str
    leader_name: str
    term: int
    commit_index: int
    applied_index: int
    standing: str
    agents_running: int
    agents_total: int
    keys: int
    keys_known: bool = True
    members_off: int = 0
    failover: FailoverRow | None = None
    lease: str = ""

    @property
    def outlasts_leader(self) -> bool:
        """Whether this host's programs run on without a leader."""
        return self.lease in (LeaseState.KEEPERS, LeaseState.PAUSED)

    @property
    def gravest(self) -> list[Problem]:
        """The problems to show at a glance."""
        more = Problem(what=f"{len(self.problems) - SHOWN_MAX} more", next="muster alerts")
        shown = self.problems[:SHOWN_MAX]
        return [*shown, more] if len(self.problems) > SHOWN_MAX else shown

    @property
    def failing(self) -> list[str]:
        """The programs with an error, or with a route that has one."""
        keys = (problem.key for problem in self.problems if problem.severity is Severity.ERROR)
        kinds = "program:", "route:", "route-errors:"
        names = (key.partition(":")[2] for key in keys if key.startswith(kinds))
        return list(dict.fromkeys(names))

    @property
    def _lacks_disks(self) -> bool:
        """Whether so many disks hang that the other voters are no majority."""
        errors = (each for each in self.problems if each.severity is Severity.ERROR)
        hanging = len({each.node for each in errors if each.key == "sync"})
        return hanging > 0 and self.voters_reachable - hanging <= self.voters_total // 2

    @property
    def word(self) -> str:
        """The verdict for operators. Programs know an election by `standing`."""
        return "ELECTING" if self.standing == "electing" else self.verdict

    @property
    def meaning(self) -> str:
        """What the verdict means, for operators who do not know the word."""
        match self.word:
            case "HEALTHY" if not self.problems:
                return "Everything works. There is nothing to do."
            case "HEALTHY":
                return "The cluster works. Look at this when you have time."
            case "DEGRADED" if self._lacks_disks:
                return "Too many disks hang: writes wait, and nothing starts or moves."
            case "DEGRADED" if self.failing:
                return f"Not all programs work: {', '.join(self.failing)}."
            case "DEGRADED" if (
                self.voters_total // 2 + 1 == self.voters_reachable < self.voters_total
            ):
                return "The cluster works, but stops if one more voter fails."
            case "DEGRADED":
                return "The cluster works, but something needs your attention."
            case "ELECTING" if any(problem.key == REPLAY for problem in self.problems):
                return f"{self.name} is loading its data. Its agents wait until it has finished."
            case "ELECTING" | "NOT QUORATE" if self.outlasts_leader:
                is_paused = self.lease == LeaseState.PAUSED
                limit = "failover is paused" if is_paused else "most keepers answer"
                return (
                    f"{self.name} has no leader. Its programs run on while {limit}, but agents "
                    "cannot save, locks lapse, and nothing starts or moves here."
                )
            case "ELECTING":
                return "The hosts are choosing a leader. This takes a few seconds."
            case "FOUNDING":
                return "There is no cluster yet."
        return self._meaning_without_quorum()

    def _meaning_without_quorum(self) -> str:
        if self.voters_reachable <= self.voters_total // 2 < self.members_alive:
            return (
                f"{self.name} reaches other hosts, but too few voters. So it only takes changes of "
                "shared data, and ends programs that must not run twice."
            )
        unresponsive = self.voters_total - self.voters_reachable - self.members_off
        others = "The others have no quorum, either."
        if unresponsive > self.voters_total // 2:
            others = "If the others still reach each other, they go on, and run its programs."
        return (
            f"{self.name} does not reach musterd on enough other hosts. So it only takes changes "
            f"of shared data, and ends programs that must not run twice. {others} {self.name} goes "
            "on by itself when it reaches enough of them."
        )


class AgentRow(Result, frozen=True, kw_only=True):
    """A component of the daemon. `state`: running, backing-off, parked, stopped."""

    name: str
    state: str
    uptime_s: float
    restarts: int
    handled: int
    dropped: int
    mailbox: int
    last_error: str = ""
    actions: list[str] = []
    sensors: list[str] = []
    skills: list[str] = []
    details: dict[str, Any] = {}


class AgentsResult(Result, frozen=True, kw_only=True):
    schema: str = "muster.agents/1"
    node: str
    agents: list[AgentRow]


class ReleaseRow(Result, frozen=True, kw_only=True):
    """A member and the minor versions that its release speaks."""

    name: str
    state: str
    build: str
    oldest: int
    newest: int


class ReloadParams(Params, frozen=True, kw_only=True):
    """`secrets`: the content of the secret file, the primary first, for a daemon that may not read
    it. Only root may send them, and they are never shown."""

    secrets: Annotated[list[bytes], msgspec.Meta(max_length=SECRETS_MAX)] = []

    def __repr__(self) -> str:
        return "ReloadParams()"


class ReloadResult(Result, frozen=True, kw_only=True):
    """Changed settings: `applied` are in force, `waiting` need a restart. `secrets`: the ids of the
    secrets that were read, the primary first. `note`: for operators."""

    schema: str = "muster.reload/1"
    applied: list[str]
    waiting: list[str]
    secrets: list[str]
    note: str = ""


class UpgradeResult(Result, frozen=True, kw_only=True):
    """`version`: the cluster version, at most `newest`, which this node's release knows. `wanted`:
    the version to which it can be raised, once the blockers (`hindrances`) are gone; equal to
    `version` if there is no higher one. `automatic`: this node raises it by itself when it leads.
    `programs`: as in `SafeToStopResult`."""

    schema: str = "muster.upgrade/1"
    node: str
    version: int
    newest: int
    wanted: int
    hindrances: list[str]
    automatic: bool
    members: list[ReleaseRow]
    programs: int = 0


class KeyRing(Result, frozen=True, kw_only=True):
    """The ids of a member's secrets, the primary first. None if the member does not report them."""

    node: str
    name: str
    state: str
    ids: list[str] | None


class KeyStatusResult(Result, frozen=True, kw_only=True):
    """`alike`: all present members hold the same secrets and use the same primary, so the next step
    of a rotation locks nobody out. `files`: the ids of the secrets that encrypt files of programs,
    as far as there is a quorum to read them."""

    schema: str = "muster.key-status/1"
    node: str
    alike: bool
    members: list[KeyRing]
    files: list[str] = []


class SafeToStopParams(Params, frozen=True, kw_only=True):
    """`will_stop`: the node will stop if it may. From then on, the leader counts it as absent when
    other nodes ask. `vote`: a host may vote against it."""

    will_stop: bool = False
    vote: bool = True


class SafeToStopResult(Result, frozen=True, kw_only=True):
    """Whether this node may stop for a while. `reason`: why not, or why that does no harm.
    `programs`: how many programs run on this host, as far as the leader answers."""

    schema: str = "muster.safe-to-stop/1"
    node: str
    safe: bool
    reason: str
    programs: int = 0


class PingSample(Result, frozen=True, kw_only=True):
    """A burst of packets to a voter. `lost`: those without a reply in time for a heartbeat."""

    sent: int
    lost: int
    slowest_ms: float


class PeerSeen(Result, frozen=True, kw_only=True):
    """One node's view of another, for `muster doctor`.

    `origin`: member, join or asked. `state`: the member's state, "" for a node that is no member.
    `stream`: "fine", or the cause of the failure, which `why` gives in words. `told`: "fine" if the
    node answered the questions of `base.wire.diagnosis`, else a cause. `packets`,
    `back_packets`: a result of `base.wire.diagnosis`. `back_stream`: "fine", a cause, or "" if it
    was not tried. `skew_ms`: its wall clock minus ours, plus or minus `uncertainty_ms`.
    `shown_label`, `shown_key`: unverified claims from the certificate of a node with another
    secret. `twin`, `namesake`: where it knows another node with our id, or with our name.
    `pings`: only for a voter that answers packets."""

    address: str
    origin: str
    name: str = ""
    node: str = ""
    state: str = ""
    stream: str = ""
    why: str = ""
    connect_ms: float | None = None
    protocol_min: int | None = None
    protocol_max: int | None = None
    told: str = ""
    build: str = ""
    cluster_version: int = 0
    settings: dict[str, str] = {}
    skew_ms: int | None = None
    uncertainty_ms: int = 0
    packets: str = ""
    back_stream: str = ""
    back_packets: str = ""
    seen_host: str = ""
    shown_label: str = ""
    shown_key: str = ""
    twin: str = ""
    namesake: str = ""
    pings: PingSample | None = None


class DiagnosisResult(Result, frozen=True, kw_only=True):
    """One node's view of the others. `back`: the address at which they were asked to reach it, ""
    for none. `unasked`: the number of nodes beyond its limit. `cluster`: "" if it has none yet."""

    schema: str = "muster.diagnosis/1"
    node: str
    back: str
    key_ids: list[str]
    settings: dict[str, str]
    peers: list[PeerSeen]
    unasked: int = 0
    label: str = ""
    cluster: str = ""
    is_failover_fast: bool | None = None
    """None from a release that does not know the setting, and sends no `pings`."""


class JoinResult(Result, frozen=True, kw_only=True):
    """`hinted`: the addresses that the node asks now. `unresolved`: host names that lead to no
    other node, with the reason; this node looks them up again."""

    schema: str = "muster.join/1"
    hinted: list[str]
    unresolved: dict[str, str] = {}


class SourceRow(Result, frozen=True, kw_only=True):
    """One source of addresses. `found`: the addresses that it knows. `error`: why its last poll
    failed, "" if it did not. `looked_age_s`: time since the end of the last poll; None if there was
    none. `next_s`: time until the next poll, 0 if one is under way. The sources `static` and
    `remembered` are lists, which need no polls: there, both are None."""

    name: str
    found: list[str]
    error: str = ""
    looked_age_s: float | None = None
    next_s: float | None = None


class DiscoveryResult(Result, frozen=True, kw_only=True):
    schema: str = "muster.discovery/1"
    node: str
    sources: list[SourceRow]


class InfoResult(Result, frozen=True, kw_only=True):
    """Everything about one node; `statistics` is free-form, for operators and bug reports."""

    schema: str = "muster.info/1"
    member: MemberRow
    statistics: dict[str, Any] = {}


class ConfigItem(Result, frozen=True, kw_only=True):
    key: str
    value: Any
    origin: str


class ConfigResult(Result, frozen=True, kw_only=True):
    """The running daemon's settings. Secrets are shown by their id only."""

    schema: str = "muster.config/1"
    path: str
    items: list[ConfigItem]


class VersionResult(Result, frozen=True, kw_only=True):
    schema: str = "muster.version/1"
    build: str
    control_protocol: str
    wire_protocol: str


class VersionReport(Result, frozen=True, kw_only=True):
    """What `muster version` prints. `daemon` is None where none answers; that is no error."""

    schema: str = "muster.version-report/1"
    build: str
    control_protocol: str
    daemon: VersionResult | None


class LogItem(Result, frozen=True, kw_only=True):
    """One line of the daemon's log, as text and as fields. `part`: the component. An item with
    `lost` stands for that many lines, dropped because the client reads too slowly."""

    time: str = ""
    level: str = ""
    part: str = ""
    event: str = ""
    fields: dict[str, Any] = {}
    text: str = ""
    lost: int = 0


class EventItem(Result, frozen=True, kw_only=True):
    """One event: see `health.events`. `words`: its text. `missed`: this many events before it are
    no longer stored."""

    number: int
    wall: float
    type: str
    severity: str
    subject: str
    words: str
    cause: str
    data: dict[str, Any] = {}
    missed: int = 0


class EventsResult(Result, frozen=True, kw_only=True):
    """What `muster events` prints: the events that were asked for, the oldest first."""

    schema: str = "muster.events/1"
    events: list[EventItem]


class MetricsResult(Result, frozen=True, kw_only=True):
    """Metrics in Prometheus' text format."""

    schema: str = "muster.metrics/1"
    text: str


class FileSlice(Result, frozen=True, kw_only=True):
    """A part of one of the daemon's files, beginning at `offset`."""

    name: str
    offset: int
    data: bytes


METHODS: Final[Mapping[str, Method]] = {
    "status": Method("read", VIEW, NoParams, StatusResult),
    "members": Method("read", VIEW, NoParams, MembersResult),
    "info": Method("read", VIEW_ALL, InfoParams, InfoResult),
    "join": Method(
        "command",
        ADMIN,
        JoinParams,
        JoinResult,
        "Give this node the addresses of members of its cluster to contact.",
    ),
    "leave": Method(
        "command",
        ADMIN,
        LeaveParams,
        DoneResult,
        "Take this node out of the cluster permanently, and stop its daemon. With `force`, it "
        "leaves even if it cannot hand over its Raft seat or its shared data.",
    ),
    "forget": Method(
        "command",
        ADMIN,
        ForgetParams,
        DoneResult,
        "Remove a failed or stopped member that will not come back. `force` does so even if it "
        "has the last copy of an artifact.",
    ),
    "safe-to-stop": Method(
        "idempotent",
        ADMIN,
        SafeToStopParams,
        SafeToStopResult,
        "Check whether the cluster can do without this node now. `will_stop` reserves the stop "
        "for 30 s, so that no other node stops too. `vote` lets other hosts veto it.",
    ),
    "keys": Method(
        "read", VIEW_ALL, NoParams, KeyStatusResult, "List the ids of the cluster's secrets."
    ),
    "upgrade": Method(
        "read",
        VIEW,
        NoParams,
        UpgradeResult,
        "Return the members' releases, and the cluster version.",
    ),
    "upgrade.finish": Method(
        "command",
        ADMIN,
        NoParams,
        DoneResult,
        "Raise the cluster version. Older releases can no longer join afterwards.",
        typed="finish_upgrade",
    ),
    "doctor": Method(
        "read",
        ADMIN,
        DoctorParams,
        DiagnosisResult,
        "Return this daemon's findings for `muster doctor`. `peers` are further addresses to "
        "check.",
        typed="diagnose",
    ),
    "agents": Method(
        "read",
        VIEW_ALL,
        NoParams,
        AgentsResult,
        "List the daemon's own components. Your agents are in `cluster.programs`.",
    ),
    "agents.unpark": Method(
        "command",
        ADMIN,
        AgentParams,
        DoneResult,
        "Restart a component of the daemon that has failed too often.",
        typed="unpark_agent",
    ),
    "agents.call": Method(
        "command",
        ADMIN,
        CallParams,
        DoneResult,
        "Run an action without parameters on a component of the daemon.",
        typed="call_agent",
    ),
    "discovery": Method(
        "read", VIEW_ALL, NoParams, DiscoveryResult, "Report how this node discovers others."
    ),
    "topology": Method(
        "read",
        VIEW,
        NoParams,
        TopologyResult,
        "List the connections between the nodes, with their latencies.",
    ),
    "bootstrap.reset": Method(
        "command",
        ADMIN,
        NoParams,
        DoneResult,
        "Withdraw from a cluster creation that cannot complete.",
        typed="reset_bootstrap",
    ),
    "config": Method("read", ADMIN, NoParams, ConfigResult, "Return the settings of this daemon."),
    "config.reload": Method(
        "command",
        ADMIN,
        ReloadParams,
        ReloadResult,
        "Reload the settings. If the daemon may not read the secret file, root can pass its "
        "contents as `secrets`.",
        typed="reload_config",
        for_root=("secrets",),
    ),
    "version": Method("read", VIEW, NoParams, VersionResult),
    "monitor": Method(
        "items",
        ADMIN,
        MonitorParams,
        LogItem,
        "Iterate over this daemon's log from `level` up. `part` selects a component, `last` "
        "starts with that many past lines, and `follow` waits for new ones.",
        typed="log",
    ),
    "events": Method("items", VIEW, EventsParams, EventItem),
    "debug.metrics": Method("read", VIEW_ALL, NoParams, MetricsResult),
    "debug.flight": Method(
        "items",
        ADMIN,
        NoParams,
        FileSlice,
        "Iterate over slices of the flight recorder's files, for `muster replay`.",
        typed="flight_record",
    ),
    **ACCESS_METHODS,
    **ALERT_METHODS,
    **BACKUP_METHODS,
    **EXEC_METHODS,
    **BLOB_METHODS,
    **DURABLE_METHODS,
    **FAILOVER_METHODS,
    **HEALTH_METHODS,
    **LOCK_METHODS,
    **PROGRAM_METHODS,
    **ROLLOUT_METHODS,
    **ROUTE_METHODS,
    **REQUEST_METHODS,
    **SITE_METHODS,
    **POSTGRES_METHODS,
    **VARIABLE_METHODS,
    **DECLARATION_METHODS,
    **QUEUE_METHODS,
    **SHARED_METHODS,
    **SIGNAL_METHODS,
    **STATE_METHODS,
    **STORE_METHODS,
    **TRANSACTION_METHODS,
}
"""All requests. See `bases.Method` for what follows from a row."""
