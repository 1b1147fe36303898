"""The control methods about programs, and about the hosts that run them. See `methods`.

A program is declared with the record that is in the store (`program_records`). A daemon refuses a
declaration with fields that it does not know: an older one would otherwise drop a condition, and
start the program where it must not run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec

from muster_protocol.agents.link import CALL_S
from muster_protocol.control.bases import (
    ADMIN,
    DEPLOY_ALL,
    DEPLOY_NAME,
    USE_NAME,
    VIEW,
    VIEW_ALL,
    VIEW_FILTER,
    VIEW_NAME,
    ChangeParams,
    DoneResult,
    Method,
    NoParams,
    Params,
    Result,
    Right,
)
from muster_protocol.limits import EXPIRY_TIMEOUT_S
from muster_protocol.programs.agent_names import CalledName
from muster_protocol.programs.conditions import Condition, judge, stops_calls
from muster_protocol.programs.failover import FALLBACK_TEXTS, FailoverTime
from muster_protocol.programs.plans import Notice
from muster_protocol.programs.reasons import Cause, Plain, Reason
from muster_protocol.programs.records import (
    NAME,
    NO_MARK,
    AgentCode,
    Artifact,
    ConfigFile,
    Container,
    DataRules,
    Dependencies,
    Health,
    MemberSchedule,
    PlanBasis,
    Program,
    ProgramName,
    Route,
    Task,
    VolumeVersion,
    Wall,
)
from muster_protocol.programs.released_reasons import OF_HOST, OF_NOTE, received
from muster_protocol.programs.terms import Terms
from muster_protocol.types import UInt

SecretName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")]
"""The name of a file that a program gets."""

SecretPath = Annotated[
    str, msgspec.Meta(pattern=r"^([A-Za-z0-9._-]{1,63}/)?[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")
]
"""A `SecretName`, or MEMBER/NAME for a file that only one member of a group gets."""


class DeclaredHealth(Health, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `Health` in a request."""


class DeclaredCode(AgentCode, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An `AgentCode` in a request. The daemon fills in `digest`."""


class DeclaredDependencies(Dependencies, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`Dependencies` in a request. The daemon fills in the digests."""


class DeclaredContainer(Container, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `Container` in a request."""


class DeclaredFile(ConfigFile, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `ConfigFile` in a request."""


class DeclaredArtifact(Artifact, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An `Artifact` in a request."""


class DeclaredSchedule(MemberSchedule, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `MemberSchedule` in a request."""


class DeclaredTask(Task, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `Task` in a request. The daemon fills in `secrets`."""

    health: DeclaredHealth | None = None
    agent: DeclaredCode | None = None
    container: DeclaredContainer | None = None
    members: tuple[DeclaredTask, ...] = ()
    files: tuple[DeclaredFile, ...] = ()
    deps: DeclaredDependencies | None = None
    schedule: DeclaredSchedule | None = None
    artifacts: dict[str, DeclaredArtifact] = {}  # type: ignore[assignment]  # it is never changed


class DeclaredRules(DataRules, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `DataRules` in a request. The daemon fills in `use_wall`."""


class DeclaredRoute(Route, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `Route` in a request."""


class Declared(Program, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `Program` in a request. The daemon fills in `version`, `is_wanted` and `declared_wall`."""

    task: DeclaredTask
    data: DeclaredRules | None = None
    routes: tuple[DeclaredRoute, ...] = ()


class PutParams(Params, frozen=True, kw_only=True):
    """Run a program. `secrets`: the contents of its secret files, by name; they are never shown.

    `replace`: change the program of this name, if there is one. `restart`: start its instances
    again even if nothing changed. `dry_run`: only say what would change. `takes_address`: another
    program still has its address, and the client takes that away from it next.
    """

    name: ProgramName
    program: Declared
    secrets: dict[SecretPath, bytes] = {}
    code: bytes = b""
    """A zip file with the code of an agent, or of a command with `deps`."""
    replace: bool = False
    restart: bool = False
    dry_run: bool = False
    takes_address: bool = False
    lock: bytes = b""
    """The packages of a task with `deps`, as `muster run --deps` resolves them."""
    pull: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """A random text, to resolve the tags of its images again. While the outcome is `pulling`,
    nothing is stored, and the client repeats the request with the same text."""
    kept_secrets: tuple[SecretPath, ...] = ()
    """These secrets keep the contents that the present version of this program has."""
    keeps_code: bool = False
    """Refuse the program unless the store has the code and the lock that it names by digest."""
    takes_routes: bool = False
    """It may take the names of its routes from another program."""
    stays_stopped: bool = False
    """Store the program without starting it. This is refused for one that is not stopped."""
    expected: PlanBasis | None = None
    """Refuse a change if the program is no longer this one."""

    def __repr__(self) -> str:
        return f"PutParams(name={self.name!r})"


class ProgramsParams(Params, frozen=True, kw_only=True):
    """`name`: only this program; "" for all; `cart/anna` for the instance with this agent. `here`:
    only what runs on this host. That needs no quorum."""

    name: str = ""
    here: bool = False


class ProgramParams(Params, frozen=True, kw_only=True):
    """`name`: an existing program."""

    name: str


class RemovedResult(DoneResult, frozen=True, kw_only=True):
    """`warning`: names the agents whose damaged pages the removal has given up."""

    warning: str = ""


class RemoveParams(ProgramParams, frozen=True, kw_only=True):
    """`name`: an existing program. `expected`: as in `PutParams`."""

    expected: PlanBasis | None = None


class RestartParams(ProgramParams, frozen=True, kw_only=True):
    """`name`: an existing program. `member`: restart only this member of a group."""

    member: str = ""


class HoldParams(Params, frozen=True, kw_only=True):
    """`name`: an existing program with a schedule. `is_held`: False to let the schedule go on."""

    name: str
    is_held: bool = True


class MoveParams(Params, frozen=True, kw_only=True):
    """`to`: the name of a node; "" for the best other one. `copy`: which instance; "" if the
    program has only one."""

    name: str
    to: str = ""
    copy: str = ""


class DataParams(Params, frozen=True, kw_only=True):
    """`name`: only this program; "" for all."""

    name: str = ""


class DataUseParams(Params, frozen=True, kw_only=True):
    """`node`: the name of the member whose replica of the volume the program gets."""

    name: str
    node: str


class ProgramLogsParams(Params, frozen=True, kw_only=True):
    """The newest `last` lines of a program's output, of one instance or of all. `since`: wall
    seconds. `follow`: go on with new lines. `quiet`: leave out what the hosts say about the
    program. `member`: only the lines of this member of a group, without its name. `failed`:
    only the stored last lines of the newest failures. `until`: wall seconds; 0 for no end. `grep`:
    only lines with this text. `whole`: all lines instead of the newest `last`. With any of these
    three, notes with the epoch 0 say which lines are missing."""

    name: ProgramName
    copy: str = ""
    last: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 100
    since: Wall = 0.0
    follow: bool = False
    quiet: bool = False
    member: str = ""
    failed: bool = False
    until: Wall = 0.0
    grep: Annotated[str, msgspec.Meta(max_length=1_024, pattern=r"^[^\n]*\Z")] = ""
    whole: bool = False


class CallLogsParams(Params, frozen=True, kw_only=True):
    """The newest `last` lines with the trace id or W3C trace id `call`, of all programs whose logs
    the caller may read, or only of `name`. `since`: wall seconds."""

    call: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{16}){1,2}\Z")]
    name: Annotated[str, msgspec.Meta(pattern=rf"^\Z|{NAME}")] = ""
    last: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 1_000
    since: Wall = 0.0


class OutputParams(Params, frozen=True, kw_only=True):
    """Ask for a job's output after its first `at` bytes. `node`, `epoch`: of its instance."""

    name: ProgramName
    node: str
    epoch: UInt
    at: UInt = 0


class AgentCallParams(ChangeParams, frozen=True, kw_only=True):
    """Have an agent do something. `name`: as users write it, such as `cart/anna`
    (`programs.agent_names`). `is_text`: the values are command-line arguments. `within_s`: how
    long the call waits while the agent does not run. `to_all`: all instances do it. `may_defer`:
    the caller sends the call again if the agent defers it, so it may do that behind slow
    actions. `prefer`: the instance that has the chunks of a large call. `takes_chunks`: the caller
    can fetch a large reply. `is_json`: the values come from JSON, which has bytes as base64.
    `takes_blobs`: the caller can fetch a large reply as a blob. `waited_s`: the time since the
    call was first sent, by which it keeps its place after a deferral.
    `trace_context`: the caller's W3C `traceparent`, and after a space its `tracestate`, if any. A
    malformed one is ignored. `request_id`: the digest of the id that the caller has chosen for a
    durable turn. Any other action refuses it, or ignores it if `id_is_optional`."""

    name: CalledName
    action: str
    params: dict[str, Any] = {}
    is_text: bool = False
    within_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = CALL_S
    to_all: bool = False
    may_defer: bool = False
    prefer: Annotated[str, msgspec.Meta(max_length=512)] = ""
    takes_chunks: bool = False
    is_json: bool = False
    takes_blobs: bool = False
    waited_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] | None = None
    trace_context: str = ""
    request_id: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{32})?\Z")] = ""
    id_is_optional: bool = False


class AgentsParams(Params, frozen=True, kw_only=True):
    """List the agents of a class with keys, from the first one after the key `after` on."""

    name: ProgramName
    after: str = ""


class EntriesParams(Params, frozen=True, kw_only=True):
    """List the entries of the agent `name` whose keys begin with `prefix`, from the first one after
    the key `after` on."""

    name: str
    prefix: str = ""
    after: str = ""


class DrainParams(Params, frozen=True, kw_only=True):
    """`node`: id or unambiguous name of a member. `until_boot`: until that host has rebooted.
    `vote`: a host may vote against it."""

    node: str
    until_boot: bool = False
    vote: bool = True


class UndrainParams(Params, frozen=True, kw_only=True):
    """`node`: id or unambiguous name of a member."""

    node: str


class ConfirmParams(Params, frozen=True, kw_only=True):
    """`node`: id or unambiguous name of a member that is off for certain."""

    node: str


# --- results --------------------------------------------------------------------------------------


class PutResult(Result, frozen=True, kw_only=True):
    """`outcome`: created, changed, restarted or unchanged. `changes`: the changed fields.
    `restarts`: instances that run end, and start again. `note`: what the user should know; may be
    "". `number`: of this declaration in the history. `before`, `after`: the program as it was and
    as it is stored; only for a dry run that changes it. `members`: if a group runs on, the members
    that are replaced, added or removed. `skips_newer_data`: its `data-from` names a host with an
    older copy, as the note explains. `notice`: what visitors will notice of the change."""

    schema: str = "muster.program-put/1"
    name: str
    outcome: str
    changes: list[str] = []
    restarts: bool = False
    note: str = ""
    number: int = 0
    before: Program | None = None
    after: Program | None = None
    members: list[str] = []
    skips_newer_data: bool = False
    notice: Notice | None = None


class ApplyResult(Result, frozen=True, kw_only=True):
    """What `muster apply` prints. `programs`: those of the file. `removed`, `kept`: the names of
    all others."""

    schema: str = "muster.apply/1"
    programs: list[PutResult]
    removed: list[str]
    kept: list[str]


class InstanceAnswer(Result, frozen=True, kw_only=True):
    """The reply of one instance. `copy`: as `muster ps` shows it: its number, or the name of its
    node. The rest is as in `CallResult`."""

    copy: str
    value: Any = None
    refusal: str = ""
    why: str = ""
    trace_id: str = ""
    tracebacks: tuple[tuple[str, str], ...] = ()


class CallResult(Result, frozen=True, kw_only=True):
    """An agent's reply. `refusal`: "" if the call succeeded; otherwise a stable code, with `why`
    for users. `answers`: of all instances, if all were asked. Then `refusal` and `why` are those of
    the first instance that has refused. `deferred`: `CallOutcome.progress`, if there is one.
    `trace_id`: of a call that has not succeeded, for `muster logs --call`. `tracebacks`: the name
    and the traceback of each agent that has failed, if the caller may read its log."""

    schema: str = "muster.call/1"
    value: Any = None
    refusal: str = ""
    why: str = ""
    answers: list[InstanceAnswer] = []
    deferred: int | msgspec.UnsetType = msgspec.UNSET
    trace_id: str = ""
    tracebacks: tuple[tuple[str, str], ...] = ()

    @property
    def progress(self) -> int | None:
        return None if self.deferred is msgspec.UNSET else self.deferred


class AgentRow(Result, frozen=True, kw_only=True):
    """An agent with a key. `wall`: when it was last saved. `size`: its bytes, with all that is
    planned. `trouble`: the problem, if a planned action has failed or it `is_incomplete`, and
    refuses calls until it is imported or reset. `stored_bytes`: what it takes of the store with its
    `entries`; both are None before cluster version 7. `is_outdated`: other code than the present
    one has saved its state."""

    key: str
    wall: float
    size: int
    trouble: str = ""
    entries: int | None = None
    stored_bytes: int | None = None
    is_outdated: bool = False
    is_incomplete: bool = False


class AgentsResult(Result, frozen=True, kw_only=True):
    """One page of a class's agents, in no useful order. `next`: `AgentsParams.after` for the next
    page; "" if there is none."""

    schema: str = "muster.agents-of/1"
    agents: list[AgentRow]
    next: str = ""


class EntryRow(Result, frozen=True, kw_only=True):
    """An entry of an agent."""

    key: str
    value: Any


class EntriesResult(Result, frozen=True, kw_only=True):
    """One page of an agent's entries, by key. `next`: `EntriesParams.after` for the next page; ""
    if there is none."""

    schema: str = "muster.agent-entries/1"
    entries: list[EntryRow]
    next: str = ""


class ApartState(Result, frozen=True, kw_only=True):
    """The last state of an agent on a host that has run it without the cluster, while another one
    did, too. `since`, `until`: wall times. `why_not`: why it is not merged."""

    node: str
    since: float
    until: float
    is_merged: bool
    why_not: str
    state: dict[str, Any]


class StepRow(Result, frozen=True, kw_only=True):
    """A saved step of a durable turn. `state`: done, refused, or perhaps done. `key`: its
    `muster.step_key()`."""

    name: str
    state: str
    key: str


class PlannedRow(Result, frozen=True, kw_only=True):
    """An action that an agent has planned, until its outcome is saved. `state`: waiting, begun,
    failed if it has no try left, or unknown if it has ended and nobody knows whether it was done.
    `due`: the wall time of the next try. `failures`: how often it has failed, and `why` the last
    time. `tries`: how often it is tried; 0 if there is no limit. `is_parked`: it is a turn that has
    failed. `steps`: the newest saved steps of a durable turn, and `step_count` how many it has."""

    id: str
    action: str
    params: dict[str, Any]
    state: str
    due: float
    failures: int = 0
    why: str = ""
    tries: int = 0
    is_parked: bool = False
    steps: list[StepRow] = []
    step_count: int = 0


class StateResult(Result, frozen=True, kw_only=True):
    """The saved state of an agent. `timers`: the wall time, name and parameters of each action that
    is due later. `size`: its bytes, of which `size_max` fit. `apart`: of the newest such host.
    `planned`: all planned actions, without the agent's `schedules`. `entries`: how many it has, and
    `entries_size` the bytes of their keys and values."""

    schema: str = "muster.agent-state/1"
    name: str
    state: dict[str, Any]
    wall: float
    size: int
    size_max: int
    timers: list[tuple[float, str, dict[str, Any]]] = []
    apart: ApartState | None = None
    planned: list[PlannedRow] = []
    entries: int = 0
    entries_size: int = 0


class MoveRow(Result, frozen=True, kw_only=True):
    """A move of an instance (`copy`). `state`: leaving, starting, moved, or stayed if it was called
    off. `to`: "" if that is not known. `wall`: when it began, or ended. `took_s`: None unless it
    has ended. `lost_since`, `lost_until`: when the program made the changes that it lacks since
    then; 0 if it lacks none."""

    name: str
    copy: str
    state: str
    node: str
    to: str
    why: str
    wall: float
    took_s: float | None = None
    lost_since: float = 0.0
    lost_until: float = 0.0
    cause: Cause | None = None


class MoveResult(DoneResult, frozen=True, kw_only=True):
    """A move has begun. `host` is its target, or "" from a daemon up to release 0.4.0."""

    host: str = ""


class MovesResult(Result, frozen=True, kw_only=True):
    """The moves that are under way, then the last hundred, the newest first. `waiting`: programs
    that should leave their host, and why they cannot."""

    schema: str = "muster.moves/1"
    moves: list[MoveRow]
    waiting: dict[str, str]
    waiting_causes: dict[str, Cause | None] = {}

    def reason(self, name: str) -> Reason:
        """Why this program in `waiting` cannot leave its host."""
        return received(self.waiting[name], self.waiting_causes.get(name), OF_NOTE)


class BalanceRow(Result, frozen=True, kw_only=True):
    """A move that would even out the load of the hosts. `node`, `to`: their names. `gain`: how much
    better the new host is, in points of the score that `programs.explain` shows."""

    name: str
    copy: str
    node: str
    to: str
    gain: float
    why: str


class BalanceResult(Result, frozen=True, kw_only=True):
    """The moves that are worth it now. None has begun."""

    schema: str = "muster.balance/1"
    moves: list[BalanceRow]


class EndedRow(Result, frozen=True, kw_only=True):
    """How an instance ended last. `code`: its exit code, or minus the signal; None if its host
    died. `was_interrupted`: it did not end by itself, as in a move."""

    node: str
    epoch: int
    code: int | None
    why: str
    wall: float
    was_interrupted: bool = False
    cause: Cause | None = None


class MemberRow(Result, frozen=True, kw_only=True):
    """One member of a group's instance. `image`: the one that it runs; "" if it is no container.

    `state`: waiting (for its turn, or for a restart), starting, running, stopping, done (it has
    succeeded) or failed (it does not start again). `restarts`: how often it was started again after
    a failure, since the group started. `memory_bytes`, `cores`: as in `Usage`.

    `role`: during a release with `start-first`, a member has further rows. A `candidate` gets no
    traffic yet, and an `old` one finishes its requests. Their `name` is such as web@candidate.
    """

    name: str
    state: str
    image: str = ""
    problem: str = ""
    restarts: int = 0
    memory_bytes: int | None = None
    cores: float | None = None
    role: str = ""

    @property
    def judged(self) -> Condition:
        return judge(self.state, Plain(self.problem))


class InstanceRow(Result, frozen=True, kw_only=True):
    """One instance of a program. Of a class with keys, it is all that one host has: `copy` is then
    "", unless only one of its 64 shards was asked for.

    `state`: waiting, starting, running, stopping, stopped, scheduled (the next run is not due yet),
    done (a job that succeeded) or failed (it does not start again by itself). `node`, `address`:
    the host that has the instance; "" if none has it. `age_s`: how long it has run, None if it does
    not run. `version`: the version of the program that it runs, or ran. `failures`: how often it
    failed since it last ran for long. `note`: why it does not run or work, or does not leave its
    host yet. `is_refused`: all hosts have said that they cannot run it.

    `restarts`: how often it was started again on its host after it had failed, since `musterd`
    started there. `calls`, `errors`, `median_s`, `p99_s`: of an agent, as in `CallStats`.
    `memory_bytes`, `cores`: as in `Usage`.

    While it waits for its image, `pulling` has the hosts that pull it. While its volume is copied
    for a move, `volume_bytes` is its size, and `missing_bytes` what is still to copy.
    `is_leaving`: the leader has decided that it ends on its host, which may not know that yet.
    `gpus`: how many GPUs it holds. `members`: of a group, while a host runs it. `lacks_check`: it
    should run the health checks of its images, but these have none, and it has no other.
    """

    copy: str
    state: str
    node: str = ""
    address: str = ""
    age_s: float | None = None
    epoch: int = 0
    version: int = 0
    failures: int = 0
    ended: EndedRow | None = None
    note: str = ""
    is_refused: bool = False
    restarts: int = 0
    calls: int = 0
    errors: int = 0
    median_s: float = 0.0
    p99_s: float = 0.0
    memory_bytes: int | None = None
    cores: float | None = None
    pulling: list[str] = []
    volume_bytes: int = 0
    missing_bytes: int = 0
    is_leaving: bool = False
    gpus: int = 0
    cause: Cause | None = None
    members: list[MemberRow] = []
    lacks_check: bool = False
    condition: Condition | None = None
    """Whether it serves. None from a daemon before 0.6.0."""

    @property
    def judged(self) -> Condition:
        """Its condition, also if the daemon has sent none."""
        members = {each.name: each.judged for each in self.members if each.state != "done"}
        problem: Reason = self.reason if self.state != "running" or stops_calls(self.reason) else ""
        return self.condition or judge(self.state, problem, members=members)

    @property
    def reason(self) -> Reason:
        return received(self.note, self.cause, OF_NOTE)


class RolloutRow(Result, frozen=True, kw_only=True):
    """The newest rollout of a program. `number`: of its declaration in the history.

    `state`: trial until each instance has become healthy; then healthy, failed, or rolled-back if
    it has failed and the program has returned to declaration `good`. A failed one may still become
    healthy. `good`: the last declaration that was healthy; 0 if none was. `is_new`: it replaces
    another version; False for a program's first one, and for a restart. `is_gated`: it gets its
    address and name only once it is healthy.

    Of a failure: `why`; `copy`, `node` and `epoch` of the instance, if one ran; `note`: what has
    become of the data, or why there was no rollback; `member`: of a group, if one is to blame.
    `declared_wall`: when an overlapping release that has failed was declared.
    """

    number: int
    state: str
    good: int = 0
    is_new: bool = False
    is_gated: bool = False
    why: str = ""
    copy: str = ""
    node: str = ""
    epoch: int = 0
    note: str = ""
    cause: Cause | None = None
    member: str = ""
    declared_wall: float = 0.0


class ConversionRow(Result, frozen=True, kw_only=True):
    """The ingress gets or loses `--everywhere`. `state`: converting; undoing after a failure; or
    undone, until somebody changes the ingress. Of a failure: `why`, and the `program` that has
    failed, with `instance` and `epoch` if it ran."""

    state: str
    why: str = ""
    program: str = ""
    instance: str = ""
    epoch: int = 0


class TargetRow(Result, frozen=True, kw_only=True):
    """A target of an agent, and the `calls` of all its instances in the last ten minutes. `misses`:
    those that were too slow, or have failed. `summary`: the same as a text."""

    target: str
    calls: int
    misses: int
    is_met: bool
    summary: str


class ProgramRow(Result, frozen=True, kw_only=True):
    """`copies`: the instances. `state`: that of the instance that needs attention most. `program`:
    None if it was removed and still has instances. `next_wall`: its next run, if it has a schedule.
    None while a run takes too long. `agents`: how many agents a class with keys has; None for all
    others. `rollout`: None if the program has no trial: a job, a systemd unit, an address, or any
    program before cluster version 5."""

    name: str
    state: str
    copies: list[InstanceRow]
    agents: int | None = None
    program: Program | None = None
    next_wall: float | None = None
    rollout: RolloutRow | None = None
    targets: list[TargetRow] = []
    jobs: list[ProgramRow] = []
    """The members of a group that have a schedule, each as a job with the name GROUP/MEMBER."""
    conversion: ConversionRow | None = None
    """Only of the ingress. None once it has succeeded."""
    verdict: str = ""
    """On its newest deployment: pending; up; partial, while some instances are up, and the others
    are expected; refused by the hosts; failed; or rolled-back. "" if it is stopped, or a job."""


class GpuRow(Result, frozen=True, kw_only=True):
    """One GPU of a host. `name`, `memory_bytes`: "" and 0 if nvidia-smi does not report them."""

    uuid: str
    name: str = ""
    memory_bytes: int = 0


class FailoverRow(Result, frozen=True, kw_only=True):
    """How long a host may be silent now before its programs start elsewhere. `setting`: its
    `cluster.failover`. `fallback`: a code for why the time is longer than that asks for, or "".
    `why`: the same in words. `is_paused`: the time includes a pause of failover, during which only
    the host itself knows a time in its setting."""

    timeout_s: float
    setting: str
    fallback: str = ""
    why: str = ""
    is_paused: bool = False

    @classmethod
    def of(cls, time: FailoverTime, terms: Terms | None = None) -> FailoverRow:
        terms = terms or Terms()
        is_long = terms.timeout_s > EXPIRY_TIMEOUT_S and not terms.pause
        setting = f"{terms.timeout_s:g}s" if is_long else "default"
        return cls(
            timeout_s=time.timeout_s,
            setting="fast" if time.is_fast else setting,
            is_paused=bool(terms.pause),
            fallback=time.fallback.value,
            why=FALLBACK_TEXTS[time.fallback],
        )

    @property
    def text(self) -> str:
        """Such as "after 2.5 s (fast)"."""
        if self.is_paused:
            return "paused"
        if self.why:
            return f"after {self.timeout_s:g} s, because {self.why} (setting: {self.setting})"
        return f"after {self.timeout_s:g} s" + (
            f" ({self.setting})" if self.setting.isalpha() else ""
        )


class HostRow(Result, frozen=True, kw_only=True):
    """A host that can run programs. `copies`: how many instances it has. `memory_bytes`, `cores`:
    all that it has; 0 if it does not say. `homeless`: its programs for which no other host has
    enough of what `lacking` names: "memory" or "GPUs". `gpus`: all that it gives out.
    `architecture`: such as "amd64"; "" if it does not say."""

    name: str
    copies: int
    is_drained: bool
    labels: dict[str, str] = {}
    memory_bytes: int = 0
    cores: int = 0
    homeless: list[str] = []
    lacking: str = ""
    gpus: list[GpuRow] = []
    gpus_in_use: int = 0
    failover: FailoverRow | None = None
    architecture: str = ""


class DrainRow(Result, frozen=True, kw_only=True):
    """The drain of a host with database servers. `state`: checking, until these `databases` commit
    without the host; undone, if they could not. A confirmed drain has no row."""

    node: str
    state: str
    databases: list[str]


class DrainResult(DoneResult, frozen=True, kw_only=True):
    """A drain has begun. `is_checked`: the leader confirms or undoes it (`DrainRow`)."""

    is_checked: bool = False


class ProgramsResult(Result, frozen=True, kw_only=True):
    """`is_held`: the programs come from a backup or a recovered cluster, and none starts before
    `programs.resume`. `is_store_full`: agents may be unable to start, or to save their states.
    `former_hosts`: those that may have a lease of the former cluster, which prolongs a hold.
    `starting_hosts`: those that are not in `hosts` yet, but whose worker is expected soon.
    `common_version`: the lowest of the cluster's version and those of its workers; 0 if unknown."""

    schema: str = "muster.programs/1"
    is_held: bool
    programs: list[ProgramRow]
    hosts: list[HostRow]
    is_store_full: bool = False
    former_hosts: list[str] = []
    starting_hosts: list[str] = []
    drains: list[DrainRow] = []
    common_version: int = 0


class ChoiceRow(Result, frozen=True, kw_only=True):
    """One candidate host for the next instance. `why_not`: "" if it can get it. `has_room`: it has
    the memory capacity for it. Without, it gets the instance only if no other host can."""

    name: str
    score: float
    why_not: str = ""
    has_room: bool = True
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.why_not, self.cause, OF_HOST)


class ExplainResult(Result, frozen=True, kw_only=True):
    """`choices`: all hosts, the best first. `note`: why no host can run the program, or only one
    although another one should be able to replace it; "" if there is nothing to say. `is_refused`:
    all hosts have said that they cannot run it, besides those that are starting. `failover`: of the
    hosts that run it, by name."""

    schema: str = "muster.explain/1"
    program: ProgramRow
    choices: list[ChoiceRow]
    note: str = ""
    is_refused: bool = False
    cause: Cause | None = None
    failover: dict[str, FailoverRow] = {}

    @property
    def reason(self) -> Reason:
        return received(self.note, self.cause, OF_NOTE)


class HostDataRow(Result, frozen=True, kw_only=True):
    """A replica of a program's volume on one host. `mark`: its version, as term and number; [0, 0]
    if no program of the cluster has written it. `wall`: when it looked like this. `missing_bytes`:
    what the initial replication still lacks. `trouble`: why the host gets no replica, or sends
    none. `aside`: the former replicas that it retains."""

    node: str
    mark: VolumeVersion = NO_MARK
    wall: float = 0.0
    size_bytes: int = 0
    missing_bytes: int = 0
    trouble: str = ""
    aside: list[str] = []
    verified: float = 0.0
    """When it was last found equal to the volume on another host; 0 if it was not."""
    edits: int = 0
    """How often somebody has changed it while the program was stopped. With equal versions, the
    highest count is newest."""
    is_original: bool = False
    """The program runs here, ran here last, or was moved here while it was stopped."""
    image_bytes: int = 0
    """The size of its btrfs image, if that is larger than `--data-size`; otherwise 0."""


class DataRow(Result, frozen=True, kw_only=True):
    """The volume of a program. `node`: where it runs; "" if nowhere. `last`: where it ran before.
    `why_not`: the hosts that take no replicas, and why not. `pause_s`: how long it was paused for
    its newest snapshot. `hosts`: the one with the newest data first. `was_empty`: no host had such
    a directory at its newest start."""

    name: str
    directory: str
    node: str
    last: str = ""
    why_not: str = ""
    pause_s: float
    rules: DataRules
    hosts: list[HostDataRow]
    was_empty: bool = False
    more_directories: list[str] = []
    warnings: list[str] = []
    """What its host says of the volume: that it nears a limit, or has a link that leads outside."""
    home: str = ""
    """Where it runs, or would start again."""
    failure: str = ""
    """Why the final snapshot of its last run has not arrived on a host."""
    kept_on: list[str] = []
    """While a version is on trial: the hosts that keep the snapshot for its rollback."""
    cause: Cause | None = None
    outside: str | None = None
    """The warning about a link that leads outside, or "". None from an earlier release."""
    failed_on: list[str] = []
    """The hosts that `failure` is about."""
    engine: str = "files"
    is_over_limit: bool = False
    """It is too large for snapshots while it runs. A move or a drain copies it first."""

    @property
    def directories(self) -> list[str]:
        """All directories of the volume: `directory`, then `more_directories`."""
        return [self.directory, *self.more_directories]


class DataResult(Result, frozen=True, kw_only=True):
    """The volumes of programs, on all hosts that have them. `here`: the node that answers.
    `below`: a directory there before each of them, for a test cluster."""

    schema: str = "muster.data/1"
    programs: list[DataRow]
    here: str = ""
    below: str = ""


class NameRow(Result, frozen=True, kw_only=True):
    """Where clients find a program. `host_name`: such as web.muster.internal; "" if others would
    have the same. `addresses`: what DNS answers now. `ports`: as declared."""

    name: str
    host_name: str = ""
    addresses: list[str] = []
    ports: dict[str, int] = {}


class NamesResult(Result, frozen=True, kw_only=True):
    """The names of programs, as this node answers DNS questions."""

    schema: str = "muster.names/1"
    programs: list[NameRow]


class ProgramLogItem(Result, frozen=True, kw_only=True):
    """One line that a program wrote, or that its host says about it (`is_note`). `program`: its
    name among the lines of a call; otherwise "". `key`, `trace_id`, `w3c_trace_id`: of the agent
    and the call that wrote it, if any."""

    wall: float
    node: str
    copy: str
    epoch: int
    text: str
    is_note: bool = False
    program: str = ""
    key: str = ""
    trace_id: str = ""
    w3c_trace_id: str = ""


class OutputResult(Result, frozen=True, kw_only=True):
    """Output of a job, as it came. `at`: how many bytes it wrote before. If that is more than were
    asked for, those between are lost. `is_last`: the job has ended. `errors`: where in the whole
    output each piece of standard error begins and ends."""

    data: bytes
    at: int
    is_last: bool
    errors: list[tuple[int, int]] = []


class FenceRow(Result, frozen=True, kw_only=True):
    """The newest attempt to fence an unresponsive host. `wall`: when it ended; 0 if there was none
    yet. `why`: why it failed; "" if the host is off. `programs`: those that wait for it."""

    node: str
    wall: float
    why: str
    programs: list[str]


class FencesResult(Result, frozen=True, kw_only=True):
    """`can_fence`: the leader's host has a fencing command."""

    schema: str = "muster.fences/1"
    can_fence: bool
    fences: list[FenceRow]


PROGRAM_METHODS: Final[Mapping[str, Method]] = {
    "programs.put": Method("command", DEPLOY_NAME, PutParams, PutResult),
    "programs.list": Method("read", VIEW_FILTER, ProgramsParams, ProgramsResult),
    "programs.explain": Method("read", VIEW_NAME, ProgramParams, ExplainResult),
    "programs.stop": Method("command", DEPLOY_ALL, ProgramParams, DoneResult),
    "programs.start": Method("command", DEPLOY_NAME, ProgramParams, DoneResult),
    "programs.restart": Method("command", DEPLOY_NAME, RestartParams, DoneResult),
    "programs.move": Method("command", DEPLOY_ALL, MoveParams, MoveResult),
    "programs.call": Method("change", USE_NAME, AgentCallParams, CallResult),
    "programs.agents": Method("read", USE_NAME, AgentsParams, AgentsResult),
    "programs.state": Method("read", USE_NAME, ProgramParams, StateResult),
    "programs.entries": Method("read", USE_NAME, EntriesParams, EntriesResult),
    "programs.reset": Method("command", DEPLOY_ALL, ProgramParams, DoneResult),
    "programs.moves": Method("read", VIEW_FILTER, ProgramsParams, MovesResult),
    "programs.balance": Method("read", VIEW, NoParams, BalanceResult),
    "programs.data": Method("read", VIEW_FILTER, DataParams, DataResult),
    "programs.names": Method("read", VIEW, NoParams, NamesResult),
    "programs.sync": Method("wait", DEPLOY_NAME, ProgramParams, DoneResult),
    "programs.verify": Method("wait", DEPLOY_ALL, ProgramParams, DoneResult),
    "programs.use": Method("command", DEPLOY_ALL, DataUseParams, DoneResult),
    "programs.remove": Method("command", DEPLOY_ALL, RemoveParams, RemovedResult),
    "programs.logs": Method("items", DEPLOY_NAME, ProgramLogsParams, ProgramLogItem),
    "programs.trace": Method("items", Right("deploy", "filter"), CallLogsParams, ProgramLogItem),
    "programs.output": Method("read", DEPLOY_NAME, OutputParams, OutputResult),
    "programs.hold": Method("command", DEPLOY_ALL, HoldParams, DoneResult),
    "programs.resume": Method("command", ADMIN, NoParams, DoneResult),
    "hosts.drain": Method("command", ADMIN, DrainParams, DrainResult),
    "hosts.undrain": Method("command", ADMIN, UndrainParams, DoneResult),
    "hosts.fences": Method(
        "read",
        VIEW_ALL,
        NoParams,
        FencesResult,
        "List the newest attempts to fence unresponsive hosts.",
        "fences",
    ),
    "hosts.confirm": Method(
        "command",
        ADMIN,
        ConfirmParams,
        DoneResult,
        "Confirm that an unresponsive host is powered off, so that its programs start "
        "elsewhere, also during a pause of failover. If it is not, they may run twice.",
        "confirm_off",
    ),
}
