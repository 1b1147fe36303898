"""The records that the cluster stores about its users' programs.

The records are ordinary entries of the replicated store. Their keys begin with a zero character, so
that no user's key meets them, and listings leave them out. Compared with log commands and Raft
snapshots of their own, this costs nothing: every release replicates, backs up and restores them,
also one that does not know them.

    programs/NAME        `Program`: what a user wants to run, written by `muster run`
    places/NAME/SLOT     `Allocation`: which worker holds one instance, written by the leader alone
    updates/NAME/SLOT    `Update`: a newer version that this instance got while it ran
    runs/NAME/MEMBER     `MemberJob`: the newest run of a member with a schedule (`member_jobs`)
    last-lines/NAME/M    `LastLines`: the output before the newest failure (`last_lines`)
    sessions/ID          `WorkerSession`: one lease of one worker, written by the leader alone
    former-sessions/ID   the same for a former cluster, until its programs resume
    pauses/failover      `Pause`: an operator has paused failover
    probe                empty: the leader writes it to see whether commits work
    drains/NODE          `Drain`: an operator wants this host to be empty
    undone-drains/NODE   the same, after the leader has undone it (`scheduler.drains`)
    moves/NAME/SLOT      the name of the node to which an operator moves an instance
    history/NAME/N       `Declaration`: one of its last declarations (`history`)
    rollouts/NAME        `Rollout`: its last good version and its trial, written by the leader alone
    secrets/NAME/FILE    a sealed file that the program gets; see `secret_key`
    secrets/NAME/.token  the same for its token, if it has `may`; see `Token.with_grants`
    code/DIGEST          a zip file with code, or a lock (`dependencies`)
    states/AGENT         the saved state of an agent (`agents.state`), written by its process
    entries/AGENT\\0KEY one of its entries (`agents.entries`), from cluster version 3 on
    entries//AGENT\\0... the pieces of its import, until they replace it, from version 8 on
    fences/NODE          `Fence`: how a host was last fenced, written by the leader, or by
                           an operator who has done it
    before/AGENT         the last state that an earlier version of it has saved
    undo/NAME            the `Program` of that version
    withdrawn/NAME       after the rollback of a keyed class: the version in `undo`, which it left
    apart/AGENT          its state on a host without the quorum (`agents.state.Apart`)
    idle/NAME/SLOT       how long the agents of a shard have been idle (`agents.expiry`)
    tasks/NAME           a removal, reset, rollback or import that the cluster has yet to finish
    data/NAME            the newest replica of a program's volume, written by the leader alone
    removed/DIGEST       `RemovedVolume`: the hosts with a removed program's newest data
    routes               the program that last claimed a route; see `routes.LAST_CLAIM`
    listed/NAME          its ports that an ingress may still use; see `listings.LISTED`
    ingress              `IngressReport`: the certificates, written for the ingress
    ingress/NODE         the same for one of its `fronts`: the backends that it cannot reach
    conversions/ingress  `Conversion`: the leader adds or drops `--everywhere` (`conversions`)
    cluster              the id of the cluster in which these programs run
    resume               the id of another one in which an operator lets them run

AGENT is the full name of an agent (`agent_names`).

A recovered or restored cluster has another id than its former one. So its programs are on hold
until an operator resumes them. The leader then waits for the end of the old leases, and writes the
new id.

**The epoch** of an instance is the store's revision at which its `Allocation` was last written. It
is a fencing token: revisions rise through restarts, recoveries and restored backups, so no epoch is
ever used twice. Every change of an `Allocation` names the revision that it replaces. A leader that
was deposed can therefore assign nothing that its successor has already assigned.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.keepers import Eviction
from muster_protocol.programs.reasons import Cause, Code, Reason, code_of
from muster_protocol.programs.released_reasons import OF_END, received
from muster_protocol.programs.terms import Terms
from muster_protocol.types import HexId, MailAddress, UInt

R = TypeVar("R")

PREFIX: Final = "\0"
LAST: Final = "\0\U0010ffff"
"""Comes after all records, and before all keys of users."""

PROGRAMS: Final = "\0programs/"
ALLOCATIONS: Final = "\0places/"
UPDATES: Final = "\0updates/"
HISTORY: Final = "\0history/"
ROLLOUTS: Final = "\0rollouts/"

SESSIONS: Final = "\0sessions/"
DRAINS: Final = "\0drains/"
UNDONE_DRAINS: Final = "\0undone-drains/"
MOVES: Final = "\0moves/"
SECRETS: Final = "\0secrets/"
CODE: Final = "\0code/"
STATES: Final = "\0states/"
ENTRIES: Final = "\0entries/"
SAVED_BY_AGENTS: Final = (STATES, ENTRIES)
STAGED: Final = f"{ENTRIES}/"
"""These keys are paged as entries are, but belong to no program's quota."""

BEFORE: Final = "\0before/"
UNDO: Final = "\0undo/"
WITHDRAWN: Final = "\0withdrawn/"
APART: Final = "\0apart/"
DATA: Final = "\0data/"
REMOVED: Final = "\0removed/"
FENCES: Final = "\0fences/"
CLUSTER: Final = "\0cluster"
RESUME: Final = "\0resume"
FORMER_SESSIONS: Final = "\0former-sessions/"
FORMER_HOSTS: Final = "\0former-hosts/"
PAUSES: Final = "\0pauses/"
PAUSE: Final = f"{PAUSES}failover"
COMMIT_PROBE: Final = "\0probe"

PROGRAMS_MAX: Final = 1_000
"""Programs in one cluster. The leader goes through all of them several times a second."""

REPLICAS_MAX: Final = 100

INGRESS_COMMAND: Final = ("muster-ingress",)
"""Each worker replaces this with the module of its own installation."""

GPU: Final = "gpu"
GPUS_MAX: Final = 64
"""GPUs of one host. Each renewal lists them. Eight cards with seven MIG instances each are 56."""

DIRECTORIES_MAX: Final = 16
"""Directories in one volume. Each snapshot walks all of them while the program is frozen."""

NAME: Final = r"^[A-Za-z0-9][A-Za-z0-9._@-]{0,62}\Z"
ProgramName = Annotated[str, msgspec.Meta(pattern=NAME)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
"""A duration."""

PortNumber = Annotated[int, msgspec.Meta(ge=1, le=65_535)]

Wall = Annotated[float, msgspec.Meta(ge=0)]
"""Seconds since 1970."""


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A record is stored with the names of its fields, so that a later release can add some. That
    release writes them only when the cluster version shows that every member knows them."""


START_GRACE_S: Final = 60.0
"""The default of `Health.start_period_s`."""

IMPORT_TIMEOUT_S: Final = 600.0
"""The default of `Task.start_within_s`. A large model takes minutes to load."""


class Health(Record, frozen=True, kw_only=True):
    """The health check of a program. `target`: a URL, or HOST:PORT; "" to run `command`."""

    target: str = ""
    command: tuple[str, ...] = ()
    every_s: Seconds = 10.0
    within_s: Seconds = 5.0
    failures: Annotated[int, msgspec.Meta(ge=1)] = 3
    """The program is restarted after so many failures in a row."""
    start_period_s: Seconds = START_GRACE_S
    """Before the first success, failures count only after this time: a program may start slowly."""
    from_image: bool = False
    """Run the image's own HEALTHCHECK, with its times where these have their defaults. An image
    without one runs unchecked."""


class AgentCode(Record, frozen=True, kw_only=True):
    """Where the class of an agent is. `digest`: of the zip file that the store has; "" if the
    module is installed on the hosts. `kind`: the name of the class; "" for the module's only
    agent. `python`: the interpreter with the packages that it needs; "" for muster's own."""

    module: str
    kind: str = ""
    digest: str = ""
    python: str = ""
    keyed: bool = False
    """The class has one agent for each key (`agent_names`)."""
    lock: str = ""
    """The daemon copies `Dependencies.lock` here: with other packages, it is other code."""

    @property
    def identity(self) -> str:
        """Equal for equal code, as far as the cluster can tell."""
        code = self.digest or f"{self.module}:{self.kind}"
        return f"{code}+{self.lock}" if self.lock else code


Digest = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")]
"""The SHA-256 of a file in the store; "" if there is none."""


class Dependencies(Record, frozen=True, kw_only=True):
    """The Python environment of a command or an agent. `lock`: lists its packages. `project`: a zip
    file with the code of a command, which starts among these files."""

    lock: Digest = ""
    project: Digest = ""


class Artifact(Record, frozen=True, kw_only=True):
    """A file or a directory that travels with a program. `digest`: of the tar archive with its
    contents. `file`: the name of the file; "" for a directory."""

    digest: Digest
    file: str = ""


class VolumeVersion(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The version of a volume, ordered like Raft's (term, index): see `volumes.start_rules`.
    `term`: the epoch of the instance that wrote it. `number`: of the snapshot, or `LIVE`."""

    term: UInt = 0
    number: UInt = 0


LIVE: Final = 2**53 - 1
"""The number of a volume that has all that was written in its term."""

NO_MARK: Final = VolumeVersion()
"""Of a directory that somebody else has made."""

BTRFS_INTERVAL_S: Final = 2.0
"""The default of `--data-every` with btrfs."""


def frozen_fraction_max(engine: str) -> float:
    """The fraction of the time for which snapshots may freeze a program."""
    return 0.2 if engine == "btrfs" else 0.02


class DataRules(Record, frozen=True, kw_only=True):
    """How a program's volume (`Task.data`) is replicated to other hosts."""

    every_s: Annotated[float, msgspec.Meta(ge=1, le=86_400)] = 30.0
    copies: Annotated[int, msgspec.Meta(ge=0, le=REPLICAS_MAX)] = 1
    """The number of replicas on other hosts. 0: the program stays on its host until an operator
    moves it."""
    max_loss_s: Seconds = 300.0
    """After a failure, the program starts from a replica by itself only if it lacks no more than
    the changes of this time."""
    use: str = ""
    """The node whose volume an operator has chosen, whatever other hosts have."""
    use_wall: Wall = 0.0
    """When that was. A choice counts for one start."""
    size_bytes: UInt = 0
    """The size of the image, for the btrfs engine. It can grow while the program runs."""
    keep: tuple[UInt, UInt] | None = None
    """How many hourly and daily snapshots the btrfs engine retains."""
    nocow: bool = False
    """The image is mounted with `nodatacow`, so its files have no checksums."""
    treelog: bool = False
    """An `fsync` writes the tree log of btrfs, and does not commit a whole transaction."""


class PushedImage(Record, frozen=True, kw_only=True):
    """An image that travels as blobs. `id`: the digest of its configuration. `layers`: those of its
    uncompressed layers, the lowest first. `architecture`: such as "amd64"."""

    id: Digest
    architecture: str
    layers: tuple[Digest, ...] = ()


class Container(Record, frozen=True, kw_only=True):
    """A container that Podman runs. `Task.command` has the arguments after the image."""

    image: str
    publish: tuple[str, ...] = ()
    """Ports of the host for those of the container, such as "8080:80" or "127.0.0.1:53:53/udp"."""
    volumes: tuple[str, ...] = ()
    """Values for `podman run --volume`. In a group with a volume, a source that is only a name
    stands for that folder of the volume."""
    network: str = ""
    """The value for `podman run --network`. "": Podman's default, or the network of its group."""
    entrypoint: tuple[str, ...] | None = None
    """An argument list in place of the image's. The image's command is dropped with it."""
    hostname: str = ""
    aliases: tuple[str, ...] = ()
    """More names for this member in the network of its group."""
    init: bool = False
    """Process 1 is an init that forwards signals and reaps orphans."""
    stop_signal: str = ""
    """Such as "SIGINT". "": the image's."""
    shm_bytes: UInt = 0
    """The size of /dev/shm. 0: Podman's default."""
    tmpfs: tuple[str, ...] = ()
    """Values for `podman run --tmpfs`."""
    read_only: bool = False
    """Its root file system is read-only."""
    cap_add: tuple[str, ...] = ()
    """Capabilities such as "NET_ADMIN". Each host has to allow them."""
    cap_drop: tuple[str, ...] = ()
    security_options: tuple[str, ...] = ()
    """Values for `podman run --security-opt`. Each host has to allow those that lift a limit."""
    pids_max: UInt = 0
    """0: Podman's default."""
    ulimits: tuple[str, ...] = ()
    """Values for `podman run --ulimit`, such as "nofile=1024:2048"."""
    digest: str = ""
    """Set by the cluster: the image that all hosts run. "": each runs what it has under `image`."""
    resolve: Literal["", "host", "registry"] = ""
    """Set by the cluster while it looks for the digest: where it looks."""
    routed: tuple[tuple[PortNumber, PortNumber], ...] = ()
    """Set by the cluster: each port that has a route, with the host port that leads to it."""
    pushed: PushedImage | None = None
    """Set by `muster run --push`. `image` is then only a label, which no host looks up."""
    secret_env: dict[str, str] = {}
    """Variables whose values are secrets, each with the name of its secret."""
    starts_first: bool = False
    """A new version starts beside the old one, and gets the traffic once it is healthy. The daemon
    stores a single container with this option as a group with one member."""
    is_internal: bool = False
    """This member connects only to the others in its group's network, and to its host."""
    permissions: dict[str, str] = {}
    """For a member: UID:GID:MODE of some of its files and secrets, by their paths in it."""

    @property
    def has_own_ports(self) -> bool:
        """Whether `publish` has an effect in its network."""
        return self.network.partition(":")[0] not in ("host", "none", "container", "ns")


class ConfigFile(Record, frozen=True, kw_only=True):
    """A configuration file that travels with a program. It is read-only, and no secret.

    `path`: for a container, where it is mounted. For a command, a relative path below
    $MUSTER_FILES.
    """

    path: str
    content: bytes
    is_executable: bool = False


class MemberSchedule(Record, frozen=True, kw_only=True):
    """When a member of a group runs. Each field means what it does in the `Program` of a job."""

    cron: str
    zone: str = ""
    retry: bool = False
    delay_s: Seconds = 0.0
    waits: bool = False


class Task(Record, frozen=True, kw_only=True):
    """What one instance of a `Program` runs: a `command`, a systemd `unit`, a `container`, an
    `agent`, or a group of `members`. The other fields set its user, environment, limits and health
    check.

    `command` is an argument list, and no shell interprets it.

        muster.Task(command=("/usr/bin/python3", "-m", "http.server"), directory="/srv/www")
    """

    command: tuple[str, ...] = ()
    unit: str = ""
    """An existing systemd unit, in place of a command."""
    agent: AgentCode | None = None
    """A Python agent, in place of a command."""
    user: str = ""
    directory: str = ""
    environment: dict[str, str] = {}
    secrets: tuple[str, ...] = ()
    """The names of its secret files. A group lists one that only a member gets as MEMBER/FILE."""
    memory_bytes_max: UInt = 0
    cpus_max: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    mounts: tuple[str, ...] = ()
    """Paths that must be mounted."""
    address: str = ""
    """An address with its prefix length that this host gets while it runs the instance."""
    where: tuple[str, ...] = ()
    """Without a program: a command that succeeds on the one host that should have the address."""
    health: Health | None = None
    stop_within_s: Seconds = 5.0
    """The time between SIGTERM and SIGKILL. A lapsing lease gives less."""
    once: bool = False
    """It runs to its end, and is not started again when it succeeds or fails. Such a member has to
    succeed at each start of its group, before the next member starts."""
    may_overlap: bool = False
    """It goes on without a quorum, so two instances may run for a time."""
    data: str = ""
    """Its volume: the directory that moves with the program. "": it has none."""
    container: Container | None = None
    """A container, in place of a command of the host."""
    members: tuple[Task, ...] = ()
    """The members of a group, in place of a command. They run on one host, start in this order, and
    stop in the other."""
    limit_s: Seconds = 0.0
    """A job that runs for longer is ended, and has failed. 0: it has no limit."""
    more_data: tuple[str, ...] = ()
    """Further directories of the volume. Each snapshot shows all of them at one moment. The program
    finds them in MUSTER_DATA_2, MUSTER_DATA_3 and so on."""
    start_within_s: Seconds = 0.0
    """How long the import of an agent may take on a host. 0: 10 minutes."""
    like_cron: bool = False
    """A job gets cron's PATH and SHELL, and runs until its background processes have ended."""
    files: tuple[ConfigFile, ...] = ()
    """The configuration files of a command or a container."""
    has_network: bool = False
    """The containers of this group have a network of their own, with their names in its DNS."""
    name: str = ""
    """Of a member. "": it is named after its unit, image or command."""
    restarts_alone: bool = False
    """If this member ends, it starts again while the others run on."""
    awaits_health: bool = True
    """False: the member after this one starts at once, before this one's health check succeeds."""
    may: tuple[str, ...] = ()
    """Its grants in the cluster, such as "use:cart*". It gets a token with these, and no others."""
    not_as_root: bool = False
    """A host refuses to run it as root. The daemon sets this when a limited `deploy` changes it."""
    needs: dict[str, UInt] = {}
    """Devices that each instance has to itself. So far only `{"gpu": N}`."""
    deps: Dependencies | None = None
    """Set by `muster run --deps`: each host installs its Python packages."""
    data_engine: Literal["", "files", "btrfs"] = ""
    """How the volume is stored and replicated. A stored program has "" in place of "files"."""
    restart: Literal["", "on-failure", "no"] = ""
    """This member may finish: it starts again only after a failure, or never. The daemon sets
    `restarts_alone` with it."""
    artifacts: dict[str, Artifact] = {}
    """Set by `muster run --artifact`, by name. Those of a group are for all its members."""
    blobs: dict[Digest, UInt] = {}
    """Set by the cluster: the sizes of its artifacts, and of code that is too large for the store,
    by digest. A group lists those of its members, too."""
    is_migration: bool = False
    """If this member changes, the members before it run on, and those after it restart. The daemon
    sets `once` with it."""
    schedule: MemberSchedule | None = None
    """This member is a cron job. It does not start with its group."""
    second_address: str = ""
    """For the ingress: an IPv6 address that moves together with its IPv4 `address`."""
    replicas: Annotated[int, msgspec.Meta(ge=0, le=REPLICAS_MAX)] = 0
    """This member runs in so many instances of its group. 0: in as many as `Program.replicas`."""
    stops_its_children: bool = False
    """Only the main process of its command gets SIGTERM, and has to end the others."""
    restarts_with: tuple[str, ...] = ()
    """A release that replaces one of these earlier members also restarts this one."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All its floating addresses: `address`, then `second_address`."""
        return tuple(filter(None, (self.address, self.second_address)))

    @property
    def gpus(self) -> int:
        """How many GPUs each instance gets."""
        return self.needs.get(GPU, 0)

    @property
    def volume(self) -> tuple[str, ...]:
        """All directories that move with the program: `data`, then `more_data`."""
        return (self.data, *self.more_data) if self.data else ()

    @property
    def is_mount(self) -> bool:
        """It is a file system that systemd mounts."""
        return self.unit.endswith(".mount")

    def member(self, number: int) -> Task:
        """A member as a host runs it: with the group's `may`, `not_as_root` and artifacts."""
        task = self.members[number]
        not_as_root = self.not_as_root or task.not_as_root
        artifacts = {} if task.unit else self.artifacts | task.artifacts
        return msgspec.structs.replace(
            task, may=self.may, not_as_root=not_as_root, artifacts=artifacts, blobs=self.blobs
        )

    def secrets_of(self, member: str) -> dict[str, str]:
        """The entries of `secrets` that only this member gets, by the names of their files. For "",
        those of the whole program."""
        parts = ((each, *each.rpartition("/")) for each in self.secrets)
        return {file: entry for entry, owner, _, file in parts if owner == member}

    @property
    def has_member_secrets(self) -> bool:
        """Whether a member has secrets of its own."""
        return any("/" in each for each in self.secrets)

    @property
    def member_names(self) -> tuple[str, ...]:
        """A name for each member, for users. Equal ones get a number."""
        plain = [
            each.name
            or each.unit.removesuffix(".service")
            or (each.container or Container(image="".join(each.command[:1]))).image.split("/")[-1]
            for each in self.members
        ]
        return tuple(
            f"{name} {plain[:at].count(name) + 1}" if plain.count(name) > 1 else name
            for at, name in enumerate(plain)
        )

    @property
    def units(self) -> tuple[str, ...]:
        """The systemd units that it manages, with those of its members."""
        return tuple(each.unit for each in (self, *self.members) if each.unit)

    @property
    def keyed(self) -> bool:
        """Whether it runs a keyed class of agents."""
        return self.agent is not None and self.agent.keyed

    @property
    def has_stack_options(self) -> bool:
        """Whether it or a member uses what release 0.3.0 does not know of containers, groups
        and health checks."""
        container = self.container
        if container is not None:
            # A request has a subclass, which never equals a `Container`.
            plain = type(container)(
                image=container.image,
                publish=container.publish,
                volumes=container.volumes,
                network=container.network,
                digest=container.digest,
                resolve=container.resolve,
                routed=container.routed,
            )
            if container != plain:
                return True
        if self.health is not None and self.health.start_period_s != START_GRACE_S:
            return True
        if self.files or self.has_network or (self.members and self.data):
            return True
        return any(
            each.name
            or each.once
            or each.restarts_alone
            or not each.awaits_health
            or each.has_stack_options
            for each in self.members
        )


class Route(Record, frozen=True, kw_only=True):
    """The ingress passes requests for the host `name` to this `port`. In a group, it is a port of
    this `member`. With a `path` such as "/api", it passes only those for that path and below.
    The name "*.example.org" stands for each name with one more label that has no route itself."""

    name: str
    port: PortNumber
    member: str = ""
    path: str = ""

    @property
    def prefix(self) -> str:
        """The name with the path, such as shop.example.org/api."""
        return self.name + self.path


class Program(Record, frozen=True, kw_only=True):
    """The declaration of a program, as `muster run` makes it: its `task`, and where and when it
    runs. Pass it to `cluster.programs.put`.

        task = muster.Task(command=("/bin/sleep", "600"))
        await cluster.programs.put("sleeper", muster.Program(task=task, replicas=2), replace=True)

    Most fields match an option of `muster run`. The daemon keeps its own records in further
    fields: leave those at their defaults.
    """

    task: Task
    version: UInt = 1
    """Grows when the task changes, and when the user asks for a restart."""
    is_wanted: bool = True
    """False after `muster stop`."""
    replicas: Annotated[int, msgspec.Meta(ge=1, le=REPLICAS_MAX)] = 1
    everywhere: bool = False
    on: tuple[str, ...] = ()
    """The names of the only nodes that may run it. Empty: every node may."""
    prefer: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    """Labels that a node must have."""
    cron: str = ""
    """When to start it. Its task then has `once`."""
    zone: str = ""
    """The time zone of `cron`, such as Europe/Berlin. Without one, the schedule is in UTC."""
    retry: bool = False
    """Repeat a run that was interrupted, because its host died or had to stop it."""
    declared_wall: float = 0.0
    """When the schedule was declared, changed or started again. No run before that was missed."""
    asked_wall: float = 0.0
    """When a user last started an extra run of a schedule (`muster start`)."""
    balance: bool = False
    """The cluster may move it to a host with less load. Agents may always be moved."""
    email_to: tuple[MailAddress, ...] = ()
    """These addresses get its alerts, instead of those that `[alerts]` names."""
    data: DataRules | None = None
    """Set if its task has `data`."""
    ports: dict[str, PortNumber] = {}
    """The ports on which clients find it, by the name of the service, such as `http`."""
    fence: bool = False
    """If its host stops responding, it starts elsewhere only once that host is fenced."""
    delay_s: Seconds = 0.0
    """The runs of its schedule begin so much later. Its user gives the longest delay, and its name
    decides."""
    at_boot: bool = False
    """A job that runs on each host once after each of its boots."""
    waits: bool = False
    """A run that is due while the last one goes on starts after it. Otherwise it is skipped."""
    is_paused: bool = False
    """Its schedule is paused. A user can still start a run."""
    alike_since: UInt = 0
    """The instances of this version and of later ones differ from the newest one only in their
    health check, so they need no restart. 0: there are none."""
    on_failure: Literal["", "pause", "rollback"] = ""
    """What happens if this version does not become healthy: the rollout pauses, or all instances
    return to the last good version. "": the setting `cluster.on_failure` decides when the program
    is declared. A stored program has "" in place of "pause"."""
    healthy_within_s: Seconds = 0.0
    """The deadline for each instance of a new version. 0: 5 minutes, or more for long start
    periods."""
    number: UInt = 1
    """The number of this declaration in `muster history`."""
    secrets_id: str = ""
    """Names the contents of its secret files, which a rollback needs, too. See `secret_key`."""
    targets: tuple[str, ...] = ()
    """The calls of an agent have to meet these, such as "99% in 100ms" and "1% errors"."""
    routes: tuple[Route, ...] = ()
    """The host names under which the ingress publishes it."""
    redirects: dict[str, str] = {}
    """The ingress redirects each of these host names to another one."""
    allow_from: dict[str, tuple[str, ...]] = {}
    """The only networks that may reach a name, or a path such as shop.example.org/admin."""
    trusted_proxies: tuple[str, ...] = ()
    """For the ingress: the networks of HTTP proxies whose X-Forwarded-For it believes."""
    tcp_balancers: tuple[str, ...] = ()
    """For the ingress: the networks of load balancers that hide their clients' addresses."""
    in_place_since: UInt = 0
    """The instances of this version of a group, and of later ones, only have to replace the members
    that differ (`members`). 0: all restart."""
    member_restarts: dict[str, UInt] = {}
    """The version with which each member was last restarted."""
    secret_origins: dict[str, str] = {}
    """For each secret of a group that is older than `secrets_id`: the id that it came with."""
    quota_bytes: UInt = 0
    """The states and entries of its agents may take so much of the store. 0: there is no quota."""
    name_rank: UInt = 0
    """Of the programs that would have the same DNS name, the one with the lowest rank gets it."""
    is_returned: bool = False
    """A rollback has brought back the migrations of this group with `start-first`, so the data may
    be newer than they are. They run only when the whole group starts, and may fail then."""

    def secret_origin(self, file: str) -> str:
        """An id that changes with the content of this secret."""
        return self.secret_origins.get(file, self.secrets_id)

    @property
    def has_schedule(self) -> bool:
        """It runs at its times, or at boot."""
        return bool(self.cron) or self.at_boot

    @property
    def has_trial(self) -> bool:
        """A new version of it is on trial until it is healthy. Not so a job, an address without a
        program, or what only systemd runs."""
        task = self.task
        is_of_systemd = all(each.unit for each in task.members or (task,))
        return not (task.once or self.has_schedule or task.where or is_of_systemd)

    @property
    def keyed(self) -> bool:
        """It has one agent for each key. Its instances are then its shards."""
        return self.task.keyed

    @property
    def has_many_agents(self) -> bool:
        """It has several agents, each with its own state."""
        has_instances = self.everywhere or self.replicas > 1
        return self.task.agent is not None and (has_instances or self.keyed)

    @property
    def image_rules(self) -> DataRules | None:
        """`data`, if the volume is in an image. Its hosts then need the size and the retention."""
        return self.data if self.task.data_engine == "btrfs" else None

    @property
    def has_more_data(self) -> bool:
        """Its volume has several directories."""
        return bool(self.task.more_data)

    @property
    def has_start_limit(self) -> bool:
        """Its user has set how long the import of its agent may take."""
        return bool(self.task.start_within_s)

    @property
    def is_like_cron(self) -> bool:
        """It is a job that runs as under cron."""
        return self.task.like_cron

    @property
    def has_stack_options(self) -> bool:
        """It uses options of containers, groups or health checks that 0.3.0 does not know."""
        return self.task.has_stack_options

    @property
    def has_access_options(self) -> bool:
        """It has grants, or must not run as root."""
        return any(each.may or each.not_as_root for each in (self.task, *self.task.members))

    @property
    def has_model_options(self) -> bool:
        """It has dependencies, GPUs or targets."""
        return bool(self.task.deps or self.task.needs or self.targets)

    @property
    def has_rollout_options(self) -> bool:
        """Its user has set what a failed rollout does, or its deadline."""
        return self.on_failure == "rollback" or bool(self.healthy_within_s)

    @property
    def needs_new_worker(self) -> bool:
        """The worker of release 0.3.0 would drop a part of its task, or mix the states of its
        agents."""
        task = self.task
        parts = task.data, task.container, task.members, task.limit_s, self.has_many_agents
        return any(parts)


class PlanBasis(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `Program` on which a change is based (`plans`). The defaults mean that there is none.
    `version` tells a removed program from a later one with the same name."""

    number: UInt = 0
    version: UInt = 0
    is_wanted: bool = False


class InstanceEnd(Record, frozen=True, kw_only=True):
    """How the last finished run of an instance ended."""

    node: str
    epoch: UInt
    code: int | None = None
    """The exit code, or minus the signal; None if there is none."""
    why: str = ""
    wall: float = 0.0
    was_interrupted: bool = False
    """The instance did not end by itself: its host died, or had to stop it."""
    cause: Cause | None = None
    ran_until: float = 0.0
    """It cannot have written to its volume after this wall time. 0: a leader granted its lease, so
    it has ended soon after a leader last saw it."""
    likely_until: float = 0.0
    """An earlier bound from the keepers' stamps, after a power cut; 0 if there is none. A stalled
    disk makes a stamp too old, so an announced loss never relies on this."""

    @property
    def reason(self) -> Reason:
        return received(self.why, self.cause, OF_END)

    @property
    def was_cut_short(self) -> bool:
        """muster has ended this run. Many programs answer SIGTERM with exit code 0 all the same."""
        return self.was_interrupted or code_of(self.reason) is Code.TIME_LIMIT


class Origin(Record, frozen=True, kw_only=True):
    """The data with which the newest start of a program began."""

    base: VolumeVersion = NO_MARK
    """The mark of the volume from which it started."""
    wall: Wall = 0.0
    """When these data were current."""
    before: VolumeVersion = NO_MARK
    """The mark that had everything then. If that is not `base`, changes are missing."""
    node: str = ""
    """The node that has them."""
    until: Wall = 0.0
    """When the program that wrote them had ended."""
    lost: tuple[tuple[VolumeVersion, VolumeVersion], ...] = ()
    """A volume with a mark above the first and up to the second of such a pair has changes that
    no later one has. They are set aside before another snapshot takes its place."""
    use_wall: Wall = 0.0
    """`DataRules.use_wall` of the newest choice that was followed."""
    is_told: bool = False
    """An operator has chosen these data."""
    cluster: str = ""
    """The id of the cluster that decided this. After a restored backup, it is another one."""
    kept_on: tuple[str, ...] = ()
    """For a gated start (`rollouts`): the other nodes that keep `base` until the verdict."""
    likely_until: Wall = 0.0
    """As in `InstanceEnd`. `DataRules.max_loss_s` is judged by this rather than by `until`."""
    imported_wall: Wall = 0.0
    """`use_wall` of the newest import. The data that it has replaced are no loss."""
    parted: tuple[tuple[VolumeVersion, Wall], ...] = ()
    """The first marks of the pairs in `lost`, each with the time at which those data were current.
    It is stored from the same cluster version on as `imported_wall`."""

    @property
    def has_loss(self) -> bool:
        """Whether the start lacks changes that nobody has meant to replace."""
        is_import = self.is_told and self.imported_wall == self.use_wall > 0
        return self.base != self.before and not is_import


class Allocation(Record, frozen=True, kw_only=True):
    """The assignment of one instance to a worker (Nomad's allocation), and its history."""

    session: str = ""
    """The holder; "" if nobody runs this instance."""
    node: str = ""
    """The holder's node."""
    version: UInt = 0
    """The version of the program that it runs."""
    failures: UInt = 0
    """How often this instance has failed since it last ran for `instances.STABLE_S`."""
    has_given_up: bool = False
    """It failed too often, and waits for an operator."""
    due_wall: float = 0.0
    """For a program with a schedule: the planned time of the newest run."""
    ended: InstanceEnd | None = None
    origin: Origin | None = None
    """For a program with data."""
    unfenced: str = ""
    """For a program with `fence`: the session that has held this instance. If it has expired, that
    host has to be fenced before the instance starts elsewhere."""
    boot: str = ""
    """For a job at boot: the kernel's boot id of the newest boot that it has followed."""
    gpus: UInt = 0
    """How many GPUs it holds, or held. Its program may need another number by now."""
    may: tuple[str, ...] = ()
    """The grants of the version that it runs, from `features.OWN_GRANTS` on."""
    ports: tuple[str, ...] = ()
    """The `claimed_ports` of that version, from `features.PORTS` on."""
    claims: tuple[str, ...] = ()
    """Its `exclusive_claims`, from `features.KEEPERS` on."""
    succeeded_wall: float = 0.0
    """For a job: when a run has last succeeded, from `features.JOB_SUCCESSES` on."""


class Update(Record, frozen=True, kw_only=True):
    """The instance with this epoch has the order to replace members, and so to run `version`."""

    epoch: UInt
    version: UInt
    ports: tuple[str, ...] = ()
    """The host ports that the instance claims. A new route adds one."""

    def applied(self, allocation: Allocation, epoch: int) -> Allocation:
        """The allocation as if it had started with this version. Such a start is never gated."""
        if epoch != self.epoch:
            return allocation
        origin = allocation.origin and msgspec.structs.replace(allocation.origin, kept_on=())
        return msgspec.structs.replace(
            allocation, version=self.version, ports=self.ports, failures=0, origin=origin
        )


class NewestReplica(Record, frozen=True, kw_only=True):
    """The newest complete replica of a program's volume, as the leader has heard of it."""

    mark: VolumeVersion = NO_MARK
    wall: Wall = 0.0
    """When these data were current."""
    nodes: tuple[str, ...] = ()
    """The nodes that have it, besides that of the program."""
    seen: Wall = 0.0
    """When the program was last known to run. At most `start_rules.SEEN_INTERVAL_S` behind."""
    term: UInt = 0
    """The newest start that took place: its host has reported a volume of this term."""


class RemovedVolume(Record, frozen=True, kw_only=True):
    """One directory of the removed program `name`. Each of the `nodes` has its newest data.
    `tried_on`: a node where a version on trial has changed them since. `folders`: as
    `RemovedFoldersResult.folders`, from `features.REMOVED_FOLDERS` on."""

    name: str
    directory: str
    nodes: tuple[str, ...]
    tried_on: str = ""
    image_rules: DataRules | None = None
    folders: tuple[tuple[str, str, str], ...] | None = None


class Extension(msgspec.Struct, frozen=True, array_like=True):
    """A worker's request for the extended lease, or the withdrawal of that request. `number` counts
    these changes in one session, so that a late renewal cannot undo a newer one."""

    number: UInt = 0
    is_wanted: bool = False


class WorkerSession(Record, frozen=True, kw_only=True):
    """A session of one worker, as `worker_sessions` explains. The record is deleted when the
    session is closed, and its id is never used again."""

    node: HexId
    extension: Extension = Extension()
    """While it is wanted, every leader waits 30 s for this session (`worker.earlier_lease`)."""
    terms: Terms = Terms()
    eviction: Eviction = Eviction()
    """The newest one. It and `terms` are stored from `features.KEEPERS` on."""
    may_be_clone: bool = False
    """Its worker has not seen the end of a session of its node that may have to be fenced. It is
    stored from `features.CLONES` on."""


class Pause(Record, frozen=True, kw_only=True):
    """No program stops for a lost network or quorum until this time. The leader then deletes it."""

    until: Wall
    duration_s: Seconds
    by: str = ""

    def left_s(self, wall: float) -> float:
        return min(max(0.0, self.until - wall), self.duration_s)


class Drain(Record, frozen=True, kw_only=True):
    """A host gets no instances until this is deleted."""

    boot: str = ""
    """The kernel's boot id, for a drain that ends with the next boot."""
    until: float = 0.0
    """For a sick host that the cluster has drained by itself: after this wall time, it deletes this
    record as soon as the host is well. 0: an operator has drained the host."""
    databases: tuple[str, ...] = ()
    """Until the leader has confirmed it: those that have to commit without the host by `deadline`.
    Once it is undone: those that could not."""
    deadline: Wall = 0.0


class Fence(Record, frozen=True, kw_only=True):
    """The newest attempt to fence a host."""

    session: str
    """The session that has expired. For an unknown one, see `former_cluster` and `admission`."""
    wall: Wall
    why: str = ""
    """Why it failed; "" if the host is fenced."""


class StoredRecord(msgspec.Struct, Generic[R], frozen=True):
    """A record with the revisions of its last change and of its creation."""

    revision: int
    record: R
    created: int = 0


DECODERS: Final[Mapping[str, Decoder[Any]]] = {
    PROGRAMS: Decoder(Program),
    ALLOCATIONS: Decoder(Allocation),
    UPDATES: Decoder(Update),
    SESSIONS: Decoder(WorkerSession),
    FORMER_SESSIONS: Decoder(WorkerSession),
    FORMER_HOSTS: Decoder(str),
    PAUSES: Decoder(Pause),
    DRAINS: Decoder(Drain),
    UNDONE_DRAINS: Decoder(Drain),
    MOVES: Decoder(str),
    UNDO: Decoder(Program),
    DATA: Decoder(NewestReplica),
    FENCES: Decoder(Fence),
}
"""How to read the records under each prefix."""


def entries_of(agent: str) -> str:
    """The beginning of the keys of an agent's entries. No name has a zero character, so this is
    never the beginning of another agent's."""
    return f"{ENTRIES}{agent}\0"


def allocation_key(name: str, slot: str = "0") -> str:
    """The key of an instance's `Allocation`. A single instance has the slot "0"."""
    return f"{ALLOCATIONS}{name}/{slot}"


def update_key(name: str, slot: str) -> str:
    """The key of an instance's `Update`."""
    return f"{UPDATES}{name}/{slot}"


def secret_key(name: str, file: str, secrets_id: str = "") -> str:
    """The key of a program's secret file. Before version 5, there is no `secrets_id`, and a
    new file replaces the old one."""
    return f"{SECRETS}{name}/{secrets_id}/{file}" if secrets_id else f"{SECRETS}{name}/{file}"


def record_bytes(record: Record | str) -> bytes:
    """The stored value of a record."""
    return encode(record)
