"""Every setting: its section, name, type, bounds, default, and why the default is what it is.

Units stand last in the names. For an empty text, `load` chooses a value, and `muster config show
--effective` shows it. The failure detector has a settings type of its own, which
`text_files.membership_config` makes from the section [gossip].

`configs/example.toml` says the same to operators; a test keeps the two consistent.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal, get_type_hints

import msgspec

from muster_protocol.base.addresses import HostName, parse_endpoint
from muster_protocol.health.checks import HealthCheck
from muster_protocol.limits import VOTERS_MAX
from muster_protocol.scheduler.placement import Strategy
from muster_protocol.store.raft.seat_policy import REPLACE_TIMEOUT_S
from muster_protocol.types import MAIL_ADDRESS, Address, MailAddress, parse_address
from muster_protocol.volumes.start_rules import BOOT_S

NODE_PORT = 7411
HTTP_PORT = 7412
DNS_PORT = 7414
API_PORT = 7415
JOIN_MAX = 100
"""The most addresses in `cluster.join`. `muster join` takes as many at once."""

Name = Annotated[str, msgspec.Meta(pattern=r"^([A-Za-z0-9][A-Za-z0-9._-]{0,62})?\Z")]
GroupName = Annotated[str, msgspec.Meta(pattern=r"^([A-Za-z_][A-Za-z0-9_.-]{0,31})?\Z")]
Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]
Duration = Annotated[float, msgspec.Meta(gt=0, le=366 * 86_400)]
"""Seconds. The upper bound catches values that were given in milliseconds."""

Multiplier = Annotated[float, msgspec.Meta(ge=1, le=100)]
UserName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z_][A-Za-z0-9_.-]{0,31}\Z")]
CertificateName = Annotated[
    str, msgspec.Meta(pattern=r"^(\*\.)?[A-Za-z0-9:][A-Za-z0-9_.:-]{0,250}\Z")
]
FullPath = Annotated[str, msgspec.Meta(pattern=r"^/[^\0]*\Z")]
UnitName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9:_.\\@-]{1,247}\.(service|mount)\Z")]
GpuId = Annotated[
    str, msgspec.Meta(pattern=r"^(auto|(GPU|MIG)-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})\Z")
]
Label = Annotated[
    str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._/-]{0,62}=[A-Za-z0-9._/-]{0,63}\Z")
]


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """Base of all sections."""


class NodeSection(Section, frozen=True, kw_only=True):
    """[node]: this host."""

    name: Name = ""
    """The node's name for operators. "": the host name."""
    state_dir: str = ""
    """Identity, journal, snapshots. "": /var/lib/muster (systemd's StateDirectory), or
    $XDG_STATE_HOME/muster in a user's own run."""
    bind: str = ""
    """The IP address to listen on. "": every IPv4 address if there is a secret, else loopback,
    because without a secret anybody could join."""
    advertise: str = ""
    """Where others reach this node: an IP address, with a port behind NAT. "": the node finds it
    out, and follows its changes (`muster_protocol.base.addresses`)."""
    port: Port = NODE_PORT
    """UDP and TCP. One number for both, so that a firewall needs one rule. 0: any (tests)."""
    keeper_port: Port = 0
    """The UDP port of this host's keeper. 0: five above `port`, which is 7416 by default."""


class ClusterSection(Section, frozen=True, kw_only=True):
    """[cluster]: the cluster that this node belongs to."""

    label: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]{1,63}\Z")] = "muster"
    """Nodes with different labels never talk to each other, even if they have the same secret."""
    secret_file: str = ""
    """Made by `muster keys generate`, the same on every host, mode 0600. "": systemd's credential
    `muster.secret`; without systemd, and for root, /etc/muster/secret if it is there; else none."""
    insecure: bool = False
    """Listen beyond loopback without a secret: everybody who can send a packet is a member. Off,
    because that is never right outside a laboratory."""
    bootstrap_expect: Annotated[int, msgspec.Meta(ge=0, le=VOTERS_MAX)] = 0
    """How many nodes create the cluster together; the same on each of them. 0: this node only
    joins. Ignored once the cluster exists, so that nobody has to change it afterwards."""
    voters: Literal[0, 1, 3, 5, 7] = 0
    """How many members should vote. The others forward requests. 0: as many as create the cluster,
    but at least three. The first leader applies this setting; later, `muster raft voters` changes
    the number."""
    replace_voter_after_s: Annotated[float, msgspec.Meta(ge=10.0, le=604_800.0)] = REPLACE_TIMEOUT_S
    """How long a voter may be unresponsive until another member that has the log gets its seat."""
    hosts_boot_within_s: Annotated[float, msgspec.Meta(ge=0.0, le=604_800.0)] = BOOT_S
    """After an outage of the whole site, a program with a volume waits for its last host so long.
    Then it starts from a replica."""
    witness: bool = False
    """This node only votes, and stores no data: the third device for a site with two nodes. It does
    not help create the cluster (`bootstrap_expect` stays 0). It gets its seat automatically, while
    the number of other voters is even. Off, because a node with data is worth more."""
    auto_upgrade: bool = True
    """Raise the cluster's version as soon as every member's release knows it. On, so that no
    upgrade is left half done; off, to be able to go back until `muster upgrade --finish`."""
    auto_rebalance: bool = False
    """Move agents, and programs that allow it, to hosts with less load. Off, because each move
    interrupts a program for a moment. `muster rebalance` does the same once."""
    on_failure: Literal["pause", "rollback"] = "pause"
    """The default of `--on-failure`, for programs that are declared on this node. pause, because
    muster cannot know of an outside database that a new version has migrated."""
    failover: str = "default"
    """How long this host may be silent before its programs start elsewhere: "default" (10 s),
    "fast" (2.5 s), or a time from "10s" to "1h". A network outage of two thirds of that time stops
    this host's programs, so a site with one switch may want "90s"."""
    placement: Strategy = "weighted"
    """How the leader chooses a host: see `muster_protocol.scheduler.placement`."""
    join: Annotated[tuple[str, ...], msgspec.Meta(max_length=JOIN_MAX)] = ()
    """Addresses or host names of other members. One member that answers is enough: it knows the
    others. The node skips its own address, and looks names up again and again, because addresses
    change. Empty: this node waits for another one, or for `muster join`."""


class GossipSection(Section, frozen=True, kw_only=True):
    """[gossip]: the failure detector. The profile gives the values that are not set.

    The profiles and the reason for each number: `muster_protocol.membership.config`.
    """

    profile: Literal["lan", "wan", "local"] = "lan"
    """lan: one network. wan: far apart. local: several nodes on one machine."""
    probe_interval_s: Duration | None = None
    """One member is probed per interval."""
    probe_timeout_s: Duration | None = None
    """If a member does not answer within this time, the node asks others to probe it too."""
    suspicion_mult: Multiplier | None = None
    """The shortest time from suspected to failed, in probe intervals (up to ten members)."""
    gossip_interval_s: Duration | None = None
    """Time between two rounds of gossip."""
    sync_interval_s: Duration | None = None
    """Time between two comparisons of whole member tables, in quiet times."""
    reconnect_interval_s: Duration | None = None
    """How often a failed or stopped member is tried again."""
    forget_failed_s: Duration | None = None
    """When a failed member is dropped from the table."""
    forget_left_s: Duration | None = None
    """When a member that left is dropped from the table."""
    forget_stopped_s: Duration | None = None
    """When a member that stopped, and never came back, is dropped from the table."""


class ControlSection(Section, frozen=True, kw_only=True):
    """[control]: the socket that `muster` speaks to."""

    socket: str = ""
    """"": /run/muster/muster.sock (systemd's RuntimeDirectory), or $XDG_RUNTIME_DIR/muster/ in a
    user's own run. If this is empty, $MUSTER_SOCKET sets it for daemon and client alike."""
    group: GroupName = ""
    """Members of this group may use the control socket, and so may root. "": the group of the
    daemon's user, which has no members until somebody adds them."""
    role: Literal["admin", "deploy", "use", "view", "none"] = "admin"
    """The role of that group on this host. Root and the daemon's user always have admin."""


class HttpSection(Section, frozen=True, kw_only=True):
    """[http]: metrics and health checks, read-only."""

    enabled: bool = True
    """On, so that every daemon can be monitored without a change of its settings."""
    bind: str = "127.0.0.1"
    """A loopback address. Others are refused, because HTTP has no authentication here."""
    port: Port = HTTP_PORT
    """The default is the number after the node's port. 0: any (tests)."""


class ApiSection(Section, frozen=True, kw_only=True):
    """[api]: TLS for remote clients. Only `muster-api` reads this section."""

    bind: str = ""
    """The IP address to listen on. "": all of IPv4 and IPv6, since nothing runs unless enabled."""
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)] = API_PORT
    """TCP, for HTTP and for the CLI and the library alike."""
    names: Annotated[tuple[CertificateName, ...], msgspec.Meta(max_length=32)] = ()
    """More host names and addresses for the certificate, besides this host's own."""
    certificate: str = ""
    """The operator's own certificate with its chain, in PEM. "": one from the cluster's CA."""
    key: str = ""
    """The private key of `certificate`."""
    connections_max: Annotated[int, msgspec.Meta(ge=1, le=3_072)] = 1_024
    """Connections with a valid token, and as many without. Each may take one of the daemon's 4,096
    slots, and the rest is for local clients."""
    peer_connections_max: Annotated[int, msgspec.Meta(ge=1, le=3_072)] = 256
    """The limit on such connections from one client address."""
    requests_per_s_max: Annotated[int, msgspec.Meta(ge=10, le=1_000_000)] = 5_000
    """Requests of all remote clients together; further ones wait. The daemon can do several times
    as many, and so has time left for Raft and for local clients."""


class NamesSection(Section, frozen=True, kw_only=True):
    """[names]: the names of programs, such as `web.muster.internal`, by DNS."""

    port: Port = DNS_PORT
    """UDP and TCP, at the address of `http.bind`, since DNS has no authentication either. 0: off.
    7413 is taken by announcements (`discovery.multicast`)."""


class Runs(msgspec.Struct, frozen=True):
    """Marks a setting in `[agents]` that enables a component. The function `spec` in the
    component's module makes its specification for the supervisor."""

    module: str


class AgentsSection(Section, frozen=True, kw_only=True):
    """[agents]: the components of the daemon, in the order in which they start.

    This is the only list of them. `docs/internals/add-a-component.md` shows how to add one. A
    component's own settings stand below its switch, and begin with its name.
    """

    failure: Annotated[bool, Runs("muster.membership.failure"), Runs("muster.signals.relay")] = True
    """Watch the other nodes, and exchange signals with them."""
    discovery: Annotated[bool, Runs("muster.membership.discovery.component")] = True
    """Find other nodes."""
    consistency: Annotated[
        bool, Runs("muster.store.wiring"), Runs("muster.health.alerts.sender")
    ] = True
    """Run the strongly consistent store (Raft), and on the leader, send alerts. It gets the
    addresses of the voters from `failure`."""
    shared: Annotated[bool, Runs("muster.shared.component")] = True
    """Maintain this host's replica of the shared data (CRDTs)."""
    partition: Annotated[bool, Runs("muster.store.quorum")] = True
    """Decide whether this node reaches a quorum, and so may act. It gets the voters from
    `consistency`."""
    balancing: Annotated[bool, Runs("muster.scheduler.leader")] = True
    """As leader, decide which host runs which program."""
    hosting: Annotated[bool, Runs("muster.scheduler.worker_link")] = True
    """Connect this host's worker with the leader. Without a worker, this does nothing."""
    migration: Annotated[bool, Runs("muster.scheduler.move_history")] = True
    """Follow programs and agents that move between hosts."""
    calling: Annotated[bool, Runs("muster.agents.caller")] = True
    """Carry calls to agents, and save their states."""
    health: Annotated[bool, Runs("muster.health.monitor.component")] = True
    """The old name of `health.enabled`, from which `load` sets it."""


def component_modules() -> Iterator[tuple[str, str]]:
    """For each component, in the order of `AgentsSection`: the setting that enables it, and its
    module."""
    for setting, kind in get_type_hints(AgentsSection, include_extras=True).items():
        for annotation in getattr(kind, "__metadata__", ()):
            if isinstance(annotation, Runs):
                yield setting, annotation.module


class HealthSection(Section, frozen=True, kw_only=True):
    """[health]: what is wrong with this host, and what the cluster may do about it."""

    enabled: bool = True
    """Watch the vital signs of this host, and collect the problems of all."""
    recovery: tuple[Literal["restart", "hand-over", "drain"], ...] = ()
    """The remedies that the cluster may use by itself: `muster_protocol.health.remedies`.
    Empty, because it should surprise nobody. Then the problem only names what would help."""
    certificates: tuple[str, ...] = (
        "/etc/letsencrypt/live/*/cert.pem",
        "/etc/kubernetes/pki/*.crt",
    )
    """Patterns of certificate files. An alert is sent before one of them expires. By default,
    these are certificates that other programs renew, because nobody notices when a renewal fails.
    Files that the daemon may not read are skipped."""
    limits: dict[str, Any] = {}
    """This host's thresholds, by vital sign: see `muster_protocol.health.sign_rules`."""
    checks: dict[str, HealthCheck] = {}
    """Checks of the administrator, by name."""


RENAMED: Final = {
    "agents.health": "health.enabled",
    "agents.health_recovery": "health.recovery",
    "agents.health_certificates": "health.certificates",
}
"""Old names of settings, which still work."""


class DiscoverySection(Section, frozen=True, kw_only=True):
    """[discovery]: where to look for other nodes, besides `cluster.join`.

    A node that finds others in this way needs no addresses in its settings. The found addresses are
    only hints: a node must also have the secret to be a member.
    """

    mdns: bool = False
    """Announce this node on the LAN by multicast DNS, and look for others with the same label. Off,
    because it reveals to the LAN that this host runs muster."""
    multicast: bool = False
    """Announce this node, and find others, by multicast packets that only nodes with the same
    secret can read."""
    dns: str = ""
    """A name in the DNS: of SRV records if it begins with `_`, such as `_muster._tcp.example.org`,
    else of A and AAAA records."""
    exec: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """A command that prints addresses, one in each line: for any cloud that muster does not
    know."""
    consul: str = ""
    """The URL of a Consul agent, such as `http://127.0.0.1:8500`. This node registers there as the
    service `muster`, with its label as tag."""
    consul_token_file: str = ""
    """A file with the token for Consul. It is read again for each request."""
    kubernetes: str = ""
    """A service of Kubernetes, as `SERVICE` or `NAMESPACE/SERVICE`. Its endpoints are the nodes."""


class PartitionSection(Section, frozen=True, kw_only=True):
    """[partition]: how many voters a side of a network partition needs to act."""

    quorum_size: Annotated[int, msgspec.Meta(ge=0, le=VOTERS_MAX)] = 0
    """How many voters a side must reach, if that is more than a majority. 0: a majority. It can
    never be less: with a fixed 3, both sides of a partition into 3 and 3 could act."""


class WorkerSection(Section, frozen=True, kw_only=True):
    """[worker]: which programs of the cluster may run on this host.

    The program `muster-worker` reads this section itself. `musterd` only needs the socket.
    """

    users: Annotated[tuple[UserName, ...], msgspec.Meta(max_length=100)] = ()
    """Commands may run as these users. A program that names no user runs as the first one. Empty,
    because only the administrator of a host can say this."""
    units: Annotated[tuple[UnitName, ...], msgspec.Meta(max_length=100)] = ()
    """The systemd units that the cluster may start and stop here."""
    images: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """The container images that the cluster may run here, as root; * stands for any text."""
    pushed_images: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """The same for images that clients upload with `--push` or `--build`, and name as they like."""
    privileges: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """Privileges for containers beyond Podman's defaults: capabilities such as NET_ADMIN,
    security options such as seccomp=unconfined, and ulimit=memlock; * stands for any text."""
    data: Annotated[tuple[FullPath, ...], msgspec.Meta(max_length=100)] = ()
    """Programs may have volumes in these directories on this host, and in all below them."""
    data_below: str = ""
    """A directory before each of them. `muster dev` gives each node its own."""
    scrub_every_s: Annotated[float, msgspec.Meta(ge=1, le=366 * 86_400)] = 86_400.0
    """The time between two scrubs of a replica of a volume whose program runs here."""
    scrub_mb_per_s: Annotated[float, msgspec.Meta(ge=0.1, le=100_000)] = 20.0
    """How fast a scrub reads, on this host and on that of the replica."""
    addresses: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """Addresses that programs may bring to this host, with their prefix lengths."""
    route_sources: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """The addresses and networks that reach routed containers, besides the cluster's members."""
    open_ports: Literal["all", "routed", "none"] = "all"
    """Which declared ports of containers pass a default policy of iptables that drops."""
    labels: Annotated[tuple[Label, ...], msgspec.Meta(max_length=16)] = ()
    """NAME=VALUE. A program can demand them. Each renewal carries them, hence the bound."""
    gpus: Annotated[tuple[GpuId, ...], msgspec.Meta(max_length=64)] = ("auto",)
    """The UUIDs of the GPUs that `--gpus` may give out. "auto": all that nvidia-smi lists."""
    package_indexes: Annotated[tuple[str, ...], msgspec.Meta(max_length=16)] = ()
    """The URLs of the indexes for `--deps`. Empty: uv's default, or none with `wheel_dirs`."""
    wheel_dirs: Annotated[tuple[FullPath, ...], msgspec.Meta(max_length=16)] = ()
    """Directories with wheels for `--deps`."""
    environments_dir: str = ""
    """Where `--deps` installs packages. "": `state_dir` with "-environments" appended."""
    socket: str = ""
    """Where `musterd` reaches the worker. "": /run/muster-worker/worker.sock, in a directory that
    belongs to the worker's unit, because /run/muster disappears with `musterd`. With a
    configuration file of its own, a node has a worker of its own: worker.sock in its state_dir."""
    state_dir: str = ""
    """Output of programs, and the sessions of the worker's earlier runs. "":
    /var/lib/muster-worker, or the directory `worker` in the node's own state_dir."""

    @property
    def labels_by_name(self) -> dict[str, str]:
        """The value of each label."""
        return dict(label.split("=", 1) for label in self.labels)


class FencingSection(Section, frozen=True, kw_only=True):
    """[fencing]: how the leader fences an unresponsive host, for programs with `--fence`. So these
    settings must be the same on each host that may lead."""

    command: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """This command runs on the leader's host. It succeeds only if the unresponsive host is off."""
    within_s: Annotated[float, msgspec.Meta(ge=1, le=3_600)] = 120.0
    """A command that takes longer is ended, and has failed. Power switches take up to a minute."""


class VotesSection(Section, frozen=True, kw_only=True):
    """[votes]: how this host votes on questions of the cluster (`muster_protocol.store.votes`)."""

    commands: dict[str, Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]] = {}
    """A command for each question. Without one, this host abstains."""


class AlertsSection(Section, frozen=True, kw_only=True):
    """[alerts]: how muster sends alerts about problems and events of programs. The leader sends
    them, so these settings must be the same on each host that may lead."""

    command: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    """This command runs on the leader's host for each problem, when a program moves, fails or gives
    up, and when a scheduled run was missed."""
    webhook: str = ""
    """The URL to which alerts are sent by POST, or a file with it, because such a URL is often a
    secret."""
    webhook_form: Literal["json", "slack", "text"] = "json"
    """json: everything, for programs. slack: what Slack, Mattermost and bridges to Matrix take.
    text: what ntfy takes."""
    webhook_token_file: str = ""
    """A file with the bearer token for the webhook. It is read again for each message."""
    email_to: Annotated[tuple[MailAddress, ...], msgspec.Meta(max_length=100)] = ()
    """The addresses that get alerts by e-mail."""
    email_from: Annotated[str, msgspec.Meta(pattern=rf"^({MAIL_ADDRESS})?\Z")] = ""
    """The sender. "": the first receiver, because every mail server knows that address."""
    smtp: str = "localhost"
    """The mail server, with an optional port. Without one: 465 for tls, 587 for starttls, or 25."""
    smtp_security: Literal["auto", "starttls", "tls", "none"] = "auto"
    """auto: tls on port 465, none on this host itself, starttls otherwise."""
    smtp_user: Annotated[str, msgspec.Meta(pattern=r"^[ -~]*\Z")] = ""
    """Empty: no login."""
    smtp_password_file: str = ""
    """A file with the password. It is read again for each message."""
    ca_file: str = ""
    """The authorities that may sign the servers' certificates. "": those that this host trusts."""
    ping_url: str = ""
    """The URL that the leader requests once a minute, or a file with it. An outside service sends
    an alert when these requests stop, because then the whole site is dead, or has no quorum."""


class LogSection(Section, frozen=True, kw_only=True):
    """[log]: the log, which goes to standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """info: what has changed. debug: also the reasons."""
    format: Literal["auto", "console", "json"] = "auto"
    """auto: JSON lines under journald, readable text otherwise."""


class RecorderSection(Section, frozen=True, kw_only=True):
    """[recorder]: the flight recorder."""

    enabled: bool = True
    """On, because it takes only 8 MiB of disk, and a failure of yesterday can be replayed today."""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """All settings of one daemon."""

    node: NodeSection = NodeSection()
    cluster: ClusterSection = ClusterSection()
    gossip: GossipSection = GossipSection()
    control: ControlSection = ControlSection()
    http: HttpSection = HttpSection()
    api: ApiSection = ApiSection()
    names: NamesSection = NamesSection()
    agents: AgentsSection = AgentsSection()
    health: HealthSection = HealthSection()
    discovery: DiscoverySection = DiscoverySection()
    partition: PartitionSection = PartitionSection()
    worker: WorkerSection = WorkerSection()
    fencing: FencingSection = FencingSection()
    votes: VotesSection = VotesSection()
    alerts: AlertsSection = AlertsSection()
    log: LogSection = LogSection()
    recorder: RecorderSection = RecorderSection()

    @property
    def bind_address(self) -> Address:
        """The address to listen on. Valid only after `load` has filled in `node.bind`."""
        return parse_address(self.node.bind, default_port=self.node.port)

    @property
    def advertise_address(self) -> Address | None:
        """The address at which others reach this node. None: the node finds it out."""
        if not self.node.advertise:
            return None
        return parse_address(self.node.advertise, default_port=self.node.port)

    @property
    def join_addresses(self) -> tuple[Address, ...]:
        """The addresses in `cluster.join`, without its host names."""
        return tuple(place for place in self._join_allocations if isinstance(place, Address))

    @property
    def join_names(self) -> tuple[HostName, ...]:
        """The host names in `cluster.join`."""
        return tuple(place for place in self._join_allocations if isinstance(place, HostName))

    @property
    def _join_allocations(self) -> Iterator[Address | HostName]:
        port = self.node.port or NODE_PORT
        return (parse_endpoint(text, default_port=port) for text in self.cluster.join)

    @property
    def http_address(self) -> Address | None:
        """The address of the HTTP listener; None if it is off."""
        return Address(self.http.bind, self.http.port) if self.http.enabled else None

    @property
    def names_address(self) -> Address | None:
        """The address of the DNS server; None if it is off."""
        return Address(self.http.bind, self.names.port) if self.names.port else None


SECTIONS: dict[str, type[Section]] = get_type_hints(Config)
