"""The messages between a worker and the leader, and the events and effects of `WorkerMachine`.

**Renewals.** The messages between a worker and the leader: the renewal of a session, and its
reply.

    worker ── WorkerRenewal 7 ─▶ every voter       worker ◀── RenewalReply 7 ── the leader alone
                                                   worker ◀── Poke ── "renew now, there is news"

A worker with instances renews once a second, an idle one every 5 s. A renewal reports the state of
all its instances, and a reply stands for all that the worker has to do (`orders`), so a lost
message needs no retry.

Only the leader answers, after a majority has confirmed it in a round that began after the renewal
arrived. Answers may overtake each other, also those of two leaders. So each names the revision of
the store that it shows, and the worker takes none with a lower revision than the last one.
Otherwise an old answer could start an instance again that has ended since, and that runs elsewhere.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.heartbeats import Heartbeat, HeartbeatAck
from muster_protocol.base.wire.keepers import LeaseAck, LeaseBeat
from muster_protocol.effects import Effect
from muster_protocol.programs.failover import DaemonNotice, FailoverTime
from muster_protocol.programs.images import ImageLookup, ImageReplies, is_unresolved
from muster_protocol.programs.reasons import Cause, Reason, cause_of
from muster_protocol.programs.records import (
    NO_MARK,
    DataRules,
    Digest,
    Extension,
    Health,
    ProgramName,
    Seconds,
    Task,
    VolumeVersion,
    Wall,
)
from muster_protocol.programs.released_reasons import OF_END, OF_HOST, OF_PROBLEM, received
from muster_protocol.programs.terms import KeeperNotice, LeaseOffer, LeaseReport
from muster_protocol.store.leases import ASK_TO_STOP_S as ASK_TO_STOP_S
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S as EXPIRY_TIMEOUT_S
from muster_protocol.store.leases import KILL_S as KILL_S
from muster_protocol.store.leases import LEASE_S as LEASE_S
from muster_protocol.types import Address, HexId, NodeId, UInt

RENEW_INTERVAL_S: Final = 1.0
IDLE_RENEW_INTERVAL_S: Final = 5.0
"""The period of renewals with and without instances. Each renewal also reports the host's load."""


class Phase(enum.StrEnum):
    """The state of one instance on its host."""

    STARTING = "starting"
    """It runs, but its health check has not succeeded yet."""
    RUNNING = "running"
    STOPPING = "stopping"
    ENDED = "ended"
    """None of its processes is left."""


class CallStats(msgspec.Struct, frozen=True, array_like=True):
    """The calls of an agent in the last ten minutes. `errors`: those that it answered with an
    error, or not at all. `median_s`, `p99_s`: half and 99 % of them took no longer."""

    calls: UInt
    errors: UInt
    median_s: Seconds
    p99_s: Seconds
    histogram: dict[int, UInt] = {}
    """The calls by the bucket of their time (`targets.bucket_of`). Of the shards of a keyed class,
    only one on each host has it."""


class MemberPhase(enum.StrEnum):
    """The state of one member of a group."""

    WAITING = "waiting"
    """For an earlier member, or for the end of its backoff."""
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    DONE = "done"
    FAILED = "failed"
    """It has `restart = "no"`, or is a migration in a group that runs on."""


class MemberState(msgspec.Struct, frozen=True, array_like=True):
    """One member of a group on this host. `memory_bytes`, `cores`: as in `Usage`."""

    name: str
    phase: MemberPhase
    serves: bool = False
    """It runs, has passed its health check if it has one, and was not asked to stop."""
    is_outdated: bool = False
    """The worker has the order to replace or remove it, and it has not ended yet."""
    digest: bytes = b""
    """The digest of the declaration that it runs, as in `GroupDigests`."""
    image: str = ""
    problem: str = ""
    restarts: UInt = 0
    """How often it was started again after a failure, since the group started."""
    ending: str = ""
    """How the newest of these failures came about."""
    failures: UInt = 0
    """How many of them were in a row."""
    version: UInt = 0
    """The version of the group with which it has started."""
    memory_bytes: int | None = None
    cores: float | None = None
    is_migration: bool = False
    """False from a worker before `features.AWAITED_MIGRATIONS`."""


class MemberRun(msgspec.Struct, frozen=True, array_like=True):
    """The newest run of a member with a schedule. `run`: the number in its order, or 0 before the
    first. `code`: the exit code, or minus the signal; None until it has ended."""

    name: str
    run: UInt = 0
    began_wall: Wall = 0.0
    code: int | None = None
    why: str = ""
    cause: Cause | None = None
    was_interrupted: bool = False
    took_s: Seconds | None = None
    """The leader may learn of its end much later."""


class InstanceState(msgspec.Struct, frozen=True, array_like=True):
    """One instance on this host. `age_s`: how long it has run, or ran. `code`, `why`: as in
    `InstanceEnd`. `was_asked_to_stop`: it ended, or is ending, because the leader or the lapsing
    lease wanted it. `problem`: why its newest health check failed; "" if it did not.
    `memory_bytes`, `cores`: as in `Usage`. `musterd` adds `restarts`, how often it was started
    again here after it had failed, and `calls`. `version`: the newest version of the program whose
    health check it has; 0 from a worker that cannot change the check of a running instance."""

    name: ProgramName
    slot: str
    epoch: UInt
    phase: Phase
    age_s: Seconds
    code: int | None = None
    why: str = ""
    was_asked_to_stop: bool = False
    problem: str = ""
    memory_bytes: int | None = None
    cores: float | None = None
    restarts: UInt = 0
    calls: CallStats | None = None
    version: UInt = 0
    start_s: Seconds = 0.0
    """The part of `age_s` before it was `RUNNING`. 0 until then, and from an older worker."""
    cause: Cause | None = None
    problem_cause: Cause | None = None
    down_s: Seconds = 0.0
    """The part of `age_s` since its processes ended, in which it sends its final snapshot."""
    members: tuple[MemberState, ...] = ()
    group_digest: bytes = b""
    """`GroupDigests.group`, if its members can be replaced one by one."""
    updated_s: Seconds = 0.0
    """The part of `age_s` before the newest replacement of members."""
    lacks_check: bool = False
    """It should run the health checks of its images, but these have none, and it has no other."""
    runs: tuple[MemberRun, ...] = ()
    """One for each member with a schedule. These are not among `members`."""
    candidates: tuple[MemberState, ...] = ()
    """The migrations and start-first members of `version`, until the traffic has switched to it.
    Meanwhile `members` has those of the earlier version, which are not marked as outdated."""
    old_members: tuple[MemberState, ...] = ()
    """The members that finish their open requests after the switch."""

    @property
    def awaits_members(self) -> bool:
        """Whether a member is not up yet, or still has to be replaced."""
        pending = (MemberPhase.WAITING, MemberPhase.STARTING, MemberPhase.STOPPING)
        is_pending = any(each.is_outdated or each.phase in pending for each in self.members)
        return is_pending or bool(self.candidates)

    @property
    def problem_reason(self) -> Reason:
        return received(self.problem, self.problem_cause, OF_PROBLEM)

    @property
    def reason(self) -> Reason:
        return received(self.why, self.cause, OF_END)


class Usage(msgspec.Struct, frozen=True):
    """The resources that an instance uses; None if they are not measured yet. `memory_bytes`:
    without page cache. `cores`: the average of the last half minute."""

    memory_bytes: int | None = None
    cores: float | None = None


class Fit(msgspec.Struct, frozen=True, array_like=True):
    """Whether this host can run a version of a program: `why_not` is "" if it can.

    `runs_unit`: the program's systemd unit runs here, but no leader has given it to this host.
    `asked`, `only_build`: as in the `CheckProgram` that this answers.
    """

    name: ProgramName
    version: UInt
    why_not: str
    runs_unit: bool = False
    asked: Seconds = 0.0
    only_build: bool = False
    is_unresolved: bool = False
    """The task still waited for its digests. Once it has them, this answer no longer counts."""
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.why_not, self.cause, OF_HOST)


class HostLoad(msgspec.Struct, frozen=True, array_like=True):
    """The free fractions of this host, from 0 to 1; None if they cannot be measured. `nearness`: to
    the other members, which `musterd` adds (`discovery.topology.nearness`)."""

    cpu: float | None = None
    memory: float | None = None
    nearness: float | None = None


class Gpu(msgspec.Struct, frozen=True, array_like=True):
    """One GPU of a host. `memory_bytes`: 0 if that is not known."""

    uuid: str
    name: str = ""
    memory_bytes: UInt = 0


class HostFacts(msgspec.Struct, frozen=True, array_like=True):
    """Facts about a host that seldom change. `boot`: the kernel's boot id. `memory_bytes`, `cores`:
    all that it has; 0 if it does not say. `booted`: when it has booted; 0 from an older worker."""

    boot: str
    labels: dict[str, str] = {}
    memory_bytes: UInt = 0
    cores: UInt = 0
    booted: Wall = 0.0
    gpus: tuple[Gpu, ...] = ()
    architecture: str = ""
    """Such as "amd64"; "" from an older worker."""


class SetAside(msgspec.Struct, frozen=True, array_like=True):
    """A directory with changes that no newer replica has. `wall`: when the program wrote it last; 0
    if it never did, as with the files of a package."""

    path: str
    wall: Wall


class FinalStep(enum.StrEnum):
    """The work on the final snapshot of a program that has ended."""

    SEND = "send"
    VERIFY = "verify"


class SentReplica(msgspec.Struct, frozen=True, array_like=True):
    """A replica of a volume, as its sender knows it. `mark`: of the newest
    snapshot that is safe on that node's disk. `wall`: when that was taken. `missing_bytes`: how
    much the initial sync still lacks. `why_not`: why that node takes none now."""

    node: NodeId
    mark: VolumeVersion = NO_MARK
    wall: Wall = 0.0
    missing_bytes: UInt = 0
    why_not: str = ""
    verified: Wall = 0.0
    """When that replica was last found equal to its source; 0 if never."""
    verify: UInt = 0
    """The newest `DataOrder.verify` that is answered."""
    is_verifying: bool = False
    """A planned move waits until this verification has ended."""
    is_over_limit: bool = False
    """The volume is beyond the default engine's limits for a running program."""
    is_precopied: bool = False
    """That node has most of the data for a move. This is no snapshot, so `mark` is unchanged."""
    final_step: FinalStep | None = None
    """During this step, and during a pre-copy, `missing_bytes` says how much work is left."""


class Repair(msgspec.Struct, frozen=True, array_like=True):
    """A verification has found that the replica on this node differed, and has repaired it."""

    node: NodeId
    wall: Wall
    what: str


class Pruning(msgspec.Struct, frozen=True, array_like=True):
    """Retained snapshots were deleted, because their image was nearly full."""

    wall: Wall
    what: str


class HostData(msgspec.Struct, frozen=True, array_like=True):
    """The volume of one program on this host, if it is there and not empty. `wall`: when its
    contents were current; if nobody has marked it, the time of its newest file. `pause_s`: how long
    the program was frozen for its newest snapshot. `replicas`: those that this host sends.
    `problem`: why it takes or sends no snapshots. `asked`: the newest `DataOrder.asked` since which
    a complete snapshot has become safe on another host."""

    name: ProgramName
    mark: VolumeVersion = NO_MARK
    wall: Wall = 0.0
    size_bytes: UInt = 0
    pause_s: Seconds = 0.0
    replicas: tuple[SentReplica, ...] = ()
    aside: tuple[SetAside, ...] = ()
    problem: str = ""
    asked: UInt = 0
    verifies: bool = False
    """This host sends it, and its release has the following fields."""
    verified: Wall = 0.0
    """When another host had the same manifest at the program's end; 0 if none had."""
    edits: UInt = 0
    """How often somebody has changed it since. Among equal marks, the highest count is newest."""
    is_original: bool = False
    """The program ran here last, or was moved here while it was stopped."""
    is_changed: bool = False
    """It was a replica, and has lost its mark, because somebody has changed it."""
    warning: str = ""
    outside: str = ""
    """A symbolic link that leads out of it, with the fix."""
    repair: Repair | None = None
    """The newest one."""
    fault: str = ""
    """Damage, or a part that snapshots leave out, with the fix."""
    pruned: Pruning | None = None
    """The newest one."""
    image_bytes: UInt = 0
    """The size of its btrfs image, when this host last inspected, received or started it."""
    is_over_limit: bool = False
    """An inspection or a snapshot has met the default engine's limits, and no later snapshot was
    within them."""
    disk_error: str = ""
    """Why its disk takes no writes, such as "Read-only file system"."""
    is_unreadable: bool = False
    """The host has also failed to send it from that disk, so no program can get these data."""

    @property
    def rank(self) -> tuple[VolumeVersion, int]:
        """The higher, the newer."""
        return self.mark, self.edits


class WorkerRenewal(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Extend this session. `is_new`: the leader has not answered it yet, and has to open it.

    `replaces`: earlier sessions of this worker, of which no process is left. The leader may close
    them at once. `is_leaving`: the worker ends, and takes no more instances. When all of its
    instances have ended, the leader may close this session, too.
    """

    number: UInt
    session: HexId
    is_new: bool
    facts: HostFacts
    load: HostLoad
    states: tuple[InstanceState, ...] = ()
    fits: tuple[Fit, ...] = ()
    orders_digest: bytes = b""
    """The digest of the orders that this worker has."""
    replaces: tuple[HexId, ...] = ()
    is_leaving: bool = False
    data: tuple[HostData, ...] | None = None
    """The volumes of programs that it knows. None: its release replicates none."""
    version: UInt = 0
    """The newest cluster version that its release knows; 0 before version 5."""
    stamp: int | None = None
    """Of the installation that the worker has started from, for its own daemon. None: a release
    before 0.4.0."""
    images: ImageReplies = ()
    notice: DaemonNotice = DaemonNotice()
    """The newest one that the worker has, for its own daemon."""
    extension: Extension = Extension()
    failover: FailoverTime = FailoverTime()
    orders_tag: bytes = b""
    """The `RenewalReply.tag` of the orders that this worker has."""
    lease: LeaseReport = LeaseReport()
    is_disk_hanging: bool = False
    """The worker's own daemon adds this, about the disk with its journal."""
    is_copy: bool = False
    """Its directory was copied from a running worker's, so its volumes may be outdated."""

    @property
    def known_version(self) -> int:
        """The worker's version. One that sends none knows groups if it reports volumes."""
        return self.version or (0 if self.data is None else features.GROUPS.worker_version)

    def knows(self, feature: features.Feature) -> bool:
        """Whether the worker's release has this feature."""
        return feature.in_worker(self.known_version)


class DataOrder(msgspec.Struct, frozen=True, array_like=True):
    """Send snapshots of an instance's volume to these nodes. `asked`: with another value than
    before, take one at once. `lost`, `base`: as in `Origin`."""

    to: tuple[NodeId, ...] = ()
    every_s: Seconds = 30.0
    asked: UInt = 0
    lost: tuple[tuple[VolumeVersion, VolumeVersion], ...] = ()
    base: VolumeVersion = NO_MARK
    verify: UInt = 0
    """The value of `asked` with which somebody last wanted a scrub at once."""
    is_trial: bool = False
    """A rollback may still discard these data. So the instance does not get its address yet."""
    rules: DataRules | None = None
    """Set for a volume in an image."""
    precopy: bool = False
    """The program is about to move. If it is too large for a snapshot, copy it while it runs."""


class GroupDigests(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The digest of what a group's members share, and that of each (`programs.members`)."""

    group: bytes
    members: dict[str, bytes]
    side: tuple[str, ...] = ()
    """The side members. They follow from the program's routes and ports, which a task lacks."""
    migration_wait_s: Seconds = 0.0
    """With `start-first`: how long a migration of this version holds up the next one."""
    is_returned: bool = False
    """Its migrations may be older than the data (`Program.is_returned`)."""


class RunOrder(msgspec.Struct, frozen=True, array_like=True):
    """Start this run of a member once, or stop it. Either way, the worker reports its end."""

    run: UInt
    is_stopping: bool = False


class RunInstance(msgspec.Struct, frozen=True, array_like=True, tag="run"):
    """Run this instance. `secrets`: the contents of the task's secret files. `data`: set if the
    task has a volume. `token`: the program's, if the task has `may`."""

    name: ProgramName
    slot: str
    epoch: UInt
    version: UInt
    task: Task
    secrets: dict[str, bytes] = {}
    data: DataOrder | None = None
    token: bytes = b""
    delay_s: Seconds = 0.0
    """It starts so much later, because the ingress may still send requests to its ports."""
    digests: GroupDigests | None = None
    """A group that runs an earlier version replaces the members whose digests differ."""
    runs: dict[str, RunOrder] = {}
    """By member, until the leader has stored their ends. Any other run has to stop."""
    marks_versions: bool = False
    """Its btrfs volume may record the program's version, and retain a snapshot before a new one."""

    def updates(self, version: int) -> bool:
        """Whether this replaces members of its instance, which runs this version."""
        return self.digests is not None and version < self.version


class StopInstance(msgspec.Struct, frozen=True, array_like=True, tag="stop"):
    """Stop this instance, and report that it has ended. It never starts again with this epoch."""

    name: ProgramName
    slot: str
    epoch: UInt


class CheckProgram(msgspec.Struct, frozen=True, array_like=True, tag="check"):
    """Report whether this host could run this task. `asked`: the time of the last `muster explain`.
    With another value than before, the host checks at once. `alike_since`: as in `Program`.
    Instances that run here get the new health check if it succeeds."""

    name: ProgramName
    version: UInt
    task: Task
    asked: Seconds = 0.0
    alike_since: UInt = 0
    send: DataOrder | None = None
    """The program does not run. Send its volume, which has the mark `base`, to another host."""
    may_load: bool = False
    """The leader knows the replies of `loading`."""
    token: bytes = b""
    """The program's, if the check runs its commands (`needs_token`)."""
    only_build: bool = False
    """Only fetch its blobs and build its environment. The reply does not say whether it can run."""
    rules: DataRules | None = None
    other_volumes: dict[str, tuple[str, ...]] = {}
    """Before the first start with a volume: the directories of the programs that have run."""

    @property
    def needs_token(self) -> bool:
        """Whether the check runs `where`, or the health command of a unit, with grants."""
        return bool(self.task.may and (self.task.where or self.task.units))

    def reply(self, reason: Reason, *, runs_unit: bool = False) -> Fit:
        """The reply to this check. `reason` is "" if this host can run the task."""
        fit = Fit(self.name, self.version, str(reason), runs_unit, self.asked, self.only_build)
        return replace(fit, is_unresolved=is_unresolved(self.task), cause=cause_of(reason))

    def is_alike(self, run: RunInstance) -> bool:
        """Whether this instance only needs another health check to run this version."""
        is_about_it = run.name == self.name and not self.only_build
        return is_about_it and 0 < self.alike_since <= run.version < self.version


Order = RunInstance | StopInstance | CheckProgram

CheckKey = tuple[str, int]
OrderKey = int | CheckKey
"""Identifies an order by the epoch of an instance, or by the name and version of a program."""


class OrderChanges(msgspec.Struct, frozen=True, array_like=True):
    """How a worker's orders differ from the earlier ones with the tag `base`."""

    base: bytes
    changed: tuple[Order, ...] = ()
    """The new orders, and those that replace one with the same key."""
    withdrawn: tuple[OrderKey, ...] = ()


class RenewalReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The reply to renewal `number`. `orders`: all orders for this worker; None if it has them
    already, or gets `changes`. `is_closed`: this session is over, and the worker must open another
    one. `revision`: that of the leader's replica of the store."""

    number: UInt
    session: HexId
    digest: bytes = b""
    orders: tuple[Order, ...] | None = None
    is_closed: bool = False
    revision: UInt = 0
    lookups: tuple[ImageLookup, ...] = ()
    """They come with `orders` or `changes`."""
    address: str = ""
    """The worker's own daemon adds the address at which the other hosts reach this one."""
    extension: Extension = Extension()
    tag: bytes = b""
    """A hash of all orders, as the worker has them after this reply (`orders`)."""
    changes: OrderChanges | None = None
    members: tuple[str, ...] = ()
    """The worker's own daemon adds the IP addresses of all members, which may reach routed ports.
    An earlier worker ignores them."""
    offer: LeaseOffer | None = None
    """Set from `features.KEEPERS` on. Without it, a worker asks for no other terms."""
    wants_names: bool = False
    """The worker's own daemon should fetch and acknowledge the names of programs (`listings`)."""


class Poke(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The leader has news for this worker, which should renew now."""


class DataStreamWanted(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The worker asks its daemon for a connection to this node's worker, to send it snapshots of a
    program's volume (`local.DataStream`)."""

    node: NodeId
    name: ProgramName


class CodeWanted(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The worker asks its daemon for a file of the store (`worker.messages.StoredCode`)."""

    digest: Digest
    owner: str = ""
    """Ask for the record of this program's blob instead, to learn whether it is still needed."""


FromWorker = WorkerRenewal | DataStreamWanted | CodeWanted | Heartbeat
ToWorker = RenewalReply | Poke | DaemonNotice | HeartbeatAck | KeeperNotice

MESSAGES: Final[Decoder[FromWorker | ToWorker]] = Decoder(FromWorker | ToWorker)


def digest_of(inputs: object) -> bytes:
    """A short value for `WorkerRenewal.orders_digest`. `inputs`: all that the orders follow
    from."""
    return hashlib.blake2b(encode(inputs), digest_size=8).digest()


# --- events of `WorkerMachine` --------------------------------------------------------------------


class LeaseAcks(msgspec.Struct, frozen=True):
    """The authentic replies of keepers that have arrived together."""

    acks: tuple[LeaseAck, ...]


class Exited(msgspec.Struct, frozen=True):
    """No process of this instance is left. `code`: its exit code, or minus the signal.
    `was_interrupted`: another instance has ended it, so this is no failure."""

    epoch: int
    code: int | None
    why: Reason = ""
    was_interrupted: bool = False


class Killed(msgspec.Struct, frozen=True):
    """All processes of this instance were killed. What removes its container may take longer."""

    epoch: int


class HealthChecked(msgspec.Struct, frozen=True):
    """The result of an instance's health check. `why`: "" if the instance works. An instance
    without a check gets one such event, when it has started. `may_go_on`: False if the check has
    failed too often."""

    epoch: int
    why: Reason
    may_go_on: bool = False
    is_preparing: bool = False
    """Its volume is being copied. That does not count towards its age, and so to no deadline."""


class Described(msgspec.Struct, frozen=True):
    """The current parts of an instance. `version`: of the order that its members follow.
    `has_check`: False if it turns out to have no health check at all."""

    epoch: int
    version: int = 0
    members: tuple[MemberState, ...] = ()
    has_check: bool = True
    runs: tuple[MemberRun, ...] = ()
    candidates: tuple[MemberState, ...] = ()
    old_members: tuple[MemberState, ...] = ()


class Measured(msgspec.Struct, frozen=True):
    """The host's load, and the usage of its instances, by the epochs of their starts."""

    load: HostLoad
    usage: Mapping[int, Usage] = {}
    of_members: Mapping[tuple[int, str], Usage] = {}


class WorkerReloaded(msgspec.Struct, frozen=True):
    """The administrator of this host has changed its labels, or what may run here."""

    labels: dict[str, str]
    gpus: tuple[Gpu, ...] = ()


class DataKnown(msgspec.Struct, frozen=True):
    """All volumes of programs on this host, as in `WorkerRenewal.data`."""

    data: tuple[HostData, ...]


class ImagesKnown(msgspec.Struct, frozen=True):
    """All answers that this host has to the leader's lookups."""

    images: ImageReplies


class StopRequested(msgspec.Struct, frozen=True):
    """End all instances, then the worker."""


# --- effects of `WorkerMachine` -------------------------------------------------------------------


class SendRenewal(Effect, msgspec.Struct, frozen=True):
    """Send this renewal to every voter."""

    renew: WorkerRenewal


class SendHeartbeat(Effect, msgspec.Struct, frozen=True):
    """Send this heartbeat to every voter."""

    beat: Heartbeat


class SendBeats(Effect, msgspec.Struct, frozen=True):
    """Send each of these heartbeats to its keeper. The replies come as `LeaseAcks`."""

    beats: tuple[tuple[Address, LeaseBeat], ...]


class Launch(Effect, msgspec.Struct, frozen=True):
    """Start an instance. `Exited` must follow, also if that fails."""

    run: RunInstance


class AskToStop(Effect, msgspec.Struct, frozen=True):
    """Send SIGTERM to an instance."""

    epoch: int


class NewCheck(Effect, msgspec.Struct, frozen=True):
    """Check a running instance in this way from now on. `version`: of the program that says so."""

    epoch: int
    version: int
    health: Health | None


class ReplaceMembers(Effect, msgspec.Struct, frozen=True):
    """Replace the members of a running group that differ from this order, and follow its `runs`."""

    epoch: int
    run: RunInstance


class Kill(Effect, msgspec.Struct, frozen=True):
    """Kill all processes of an instance."""

    epoch: int


class InstanceVolume(Effect, msgspec.Struct, frozen=True):
    """Send snapshots of an instance's volume as this says. None: the session of an instance that
    has ended is over, so its last snapshot has to be given up soon."""

    epoch: int
    order: DataOrder | None


class SendVolumes(Effect, msgspec.Struct, frozen=True):
    """Send the volumes of these programs as their `send` says, and no others."""

    checks: tuple[CheckProgram, ...]


class LookUpImages(Effect, msgspec.Struct, frozen=True):
    """Make these lookups, and no others. `ImagesKnown` has their replies."""

    lookups: tuple[ImageLookup, ...]


class KeepAgents(Effect, msgspec.Struct, frozen=True):
    """Keep the trial processes of these agents, and end all others. `versions`: by program."""

    versions: Mapping[str, int]


class TryFit(Effect, msgspec.Struct, frozen=True):
    """Find out whether this host can run a task. A `Fit` must follow."""

    check: CheckProgram


class LeaseUntil(Effect, msgspec.Struct, frozen=True):
    """Kill this worker at this time, unless another `LeaseUntil` comes before. None: no instance
    has to end with the lease. This host loses the addresses of its instances at the same time."""

    at: float | None


class Finished(Effect, msgspec.Struct, frozen=True):
    """All instances have ended after a `StopRequested`, and a renewal has reported this."""
