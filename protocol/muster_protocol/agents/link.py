"""The messages that carry calls to agents, from the first attempt to the reply.

**The route.** The messages between daemons, and between a daemon and a process of agents.

    caller ─▶ its daemon ── AgentCall ─▶ the agent's daemon ── AgentCall ─▶ the agent's process
                         ◀─ CallReply ─                    ◀─ CallReply ─

An agent's process is a child of `muster-worker`, which hands it a connection to the daemon. The
daemon serves nothing else on it: the process gets its code, reads and saves the states of its
agents, and exchanges calls and signals. All messages of one turn of the event loop share a frame.

Numbers match answers to requests on one connection. Values of users travel encoded, so that only
the two ends decode them.

**Attempts.** One call to an agent, which its caller retries until the outcome is certain.

An attempt has one of three ends: the agent has answered; nothing has happened; or nobody knows.
In the last case the call may have been done. So each later attempt carries the age of the first
one (`gate.CallId.since`), and the agent sees whether it would still remember the call.

While an earlier attempt may still arrive, a refusal counts only if the agent remembers it.

A call that ends its agent would do so again, with all agents in the same process. So it is given
up after `LOST_MAX` attempts without a reply.

Only the instance that did a call remembers it. So after an attempt with an unclear end, all others
go to the same instance. If its host dies, and the call named no instance, another one is offered
the call (`CallAttempts.for_failover`). It takes only an action that may run twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents import chunks, traces
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.programs.agent_names import AgentName, CalledName
from muster_protocol.programs.records import Seconds
from muster_protocol.types import UInt

if TYPE_CHECKING:
    from muster_protocol.access.rights import Rights

CALL_S: Final = 30.0
"""How long a call is retried by default: a host that dies is replaced after 12 s."""

CALL_S_MAX: Final = 3_600.0
"""The longest time for which a caller may retry a call. So long, an agent remembers up to when it
has forgotten answers, although nothing else is left of it."""

PING: Final = "muster.ping"
"""An action of every agent, which does nothing."""


UNMEASURED: Final = "page-"
"""A call whose session begins so is the daemon's own, and counts towards no figure or target. The
session of a client has only hexadecimal digits."""


class CallOutcome(msgspec.Struct, frozen=True, array_like=True):
    """How a call ended. `refusal`: "" if it succeeded; otherwise a stable word, with `why` for
    users. `is_forgotten`: the agent does not remember this refusal, so another attempt of the same
    call may still succeed. `tracebacks`: as in `agents.traces`. `trace_id`: see `for_caller`."""

    value: Any = None
    refusal: str = ""
    why: str = ""
    is_forgotten: bool = False
    tracebacks: tuple[tuple[str, str], ...] = ()
    trace_id: str = ""

    @property
    def progress(self) -> int | None:
        """None, unless the agent has *deferred* the call for lack of capacity. Then the call has
        not begun, and this number changes as the agent gets on with other calls. An action cannot
        defer a call: the agent remembers its refusals."""
        is_deferred = self.is_forgotten and self.refusal in ("busy", "overload")
        return (self.value or 0) if is_deferred else None


_HINTS: Final = {
    "no running event loop": " (a function with asyncio needs @muster.action(..., asyncio=True))",
    "must be called from async context": " (async methods wait with asyncio, not with trio)",
}


def failure(error: Exception) -> CallOutcome:
    """The outcome of a call that has ended with this error. It always says why: a user may raise an
    error without a text."""
    text = str(error).encode(errors="backslashreplace").decode()  # it may quote a file's name
    reason = text or type(error).__name__
    if isinstance(error, Refused):
        return CallOutcome(refusal=error.reason, why=reason)
    for kind, word in ((UsageError, "usage"), (OutcomeUnknown, "unknown-outcome")):
        if isinstance(error, kind):
            return CallOutcome(refusal=word, why=reason)
    hint = _HINTS.get(text, "")
    return CallOutcome(refusal="failed", why=f"{type(error).__name__}: {text}{hint}")


NEW: Final = CallOutcome(refusal="new", why="the agent has not got this call")


class OfStep(msgspec.Struct, frozen=True, array_like=True):
    """A saved step makes this call. `place`: the same for the n-th call of one action in each run
    of the step, whatever its arguments. `begun_wall`: when the step ran first; 0 if it does now,
    and makes this call for the first time."""

    place: Annotated[str, msgspec.Meta(max_length=32)]
    begun_wall: float = 0.0


class AgentCall(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Do this action. `agent`: its full name. From a caller to its own daemon: as users call it
    (`agent_names`). `params`: an encoded mapping. `is_text`: its values are strings from a command
    line. `session`, `request`, `since`: as in `gate.CallId`. `within_s`: how long the calling agent
    waits for the reply; 0 for `CALL_S`. `above`: digests of the calls between agents that have led
    to this one, and wait for it. `is_question`: if it has not come before, answer with `NEW`, and
    do nothing. `if_repeatable`: such a question is a call after all, if its action has `retries`
    and changes no state. An earlier release drops this field, and answers `NEW`. `defer_after_s`:
    the agent defers the call if it has waited there for longer; 0 for never. `prefer`: the full
    name of the instance that has the call's chunks (`agents.chunks`). `takes_chunks`: the caller
    can fetch a reply that exceeds a frame. `trace_id`: of the calling agent (`agents.traces`).
    `is_json`: the values come from JSON, which has bytes as base64. `takes_blobs`: the caller can
    fetch the reply as a blob. `waited_s`: the time since a call that was deferred was first sent,
    which gives it its place among the waiting calls; None from an earlier release.
    `trace_context`: of the caller's span (`agents.trace_context`). `request_id`: the digest of the
    id that the caller has chosen for a durable turn. Any other action refuses it, or ignores it if
    `id_is_optional`. `step`: a saved step makes the call, so any action keeps a receipt."""

    number: UInt
    agent: CalledName
    action: Annotated[str, msgspec.Meta(max_length=128)]
    params: bytes
    session: Annotated[str, msgspec.Meta(max_length=64)]
    request: UInt
    since: UInt | None = None
    is_text: bool = False
    within_s: Seconds = 0.0
    above: tuple[bytes, ...] = ()
    is_question: bool = False
    if_repeatable: bool = False
    defer_after_s: Seconds = 0.0
    prefer: str = ""
    takes_chunks: bool = False
    trace_id: str = ""
    is_json: bool = False
    takes_blobs: bool = False
    waited_s: Seconds | None = None
    trace_context: str = ""
    request_id: Annotated[str, msgspec.Meta(max_length=32)] = ""
    id_is_optional: bool = False
    step: OfStep | None = None


def trace_of(call: AgentCall) -> str:
    """The id of the trace that this call begins or continues."""
    return traces.of_request(call.session, call.request, call.trace_id)


def for_caller(outcome: CallOutcome, call: AgentCall, rights: Rights) -> CallOutcome:
    """An outcome as the caller's daemon hands it over. An error gets the trace id. A traceback
    shows code, so it needs the same right as its program's log."""
    if not outcome.refusal:
        return outcome
    visible = tuple(
        (agent, text)
        for agent, text in outcome.tracebacks
        if rights.covers("deploy", agent.partition("/")[0])
    )
    return replace(outcome, tracebacks=visible, trace_id=trace_of(call))


def defer_after_s(within_s: float, *, may_defer: bool) -> float:
    """Slow actions may hold up the call, its save and its reply, each for so long. The rest of the
    timeout is for the action."""
    return within_s / 6 if may_defer else 0.0


def as_try(
    call: AgentCall, action: str, within_s: float, *, may_defer: bool, waited_s: float
) -> AgentCall:
    """A call as a caller sends it in a burst, or the `PING` that it sends in its place."""
    if action != call.action:  # the reply to a ping must not count as that of the call
        return replace(call, action=action, session=f"ping-{call.session}"[:64], request_id="")
    defer_s = defer_after_s(within_s, may_defer=may_defer)
    return replace(call, within_s=within_s, defer_after_s=defer_s, waited_s=waited_s)


SHARED: Final = "shared"
"""Agents call this name, with a request as the action, to use shared data. The daemon answers."""


class CallReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The call has ended. `outcome`: an encoded `CallOutcome`. `busy_percent`: how much of the last
    second or more the agent's process was at work. It measures this once a second at most, and
    sends 0 otherwise."""

    number: UInt
    outcome: bytes
    busy_percent: UInt = 0


class NotHere(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Nothing has happened: the agent does not run here, or not yet, or no more."""

    number: UInt


class CallLost(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """The agent or its connection has ended. The call may have been done."""

    number: UInt


Ending = CallReply | NotHere | CallLost
"""How an attempt to call an agent ends."""


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Send the stored code with this digest."""

    digest: str


class Fetched(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """`content`: a zip file; None if there is none with this digest."""

    digest: str
    content: bytes | None


class Begin(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """The process's first message on a connection. The daemon then opens another one to the worker,
    for the next process. `supports_cancel`: the process knows `CancelCall`. A daemon that knows it,
    too, sends the same message back, with the socket and the token for its blob server.
    `saves_in_bulk`: the cluster knows `BulkTransaction`. `stores_large_jobs`: it knows `job_parts`.
    `saves_turns`: it has `features.DURABLE_TURNS`. If it learns any of them later, the daemon sends
    the message again. From the process, `saves_turns` says that it knows request ids and journals.
    """

    supports_cancel: bool = False
    blob_socket: str = ""
    blob_token: str = ""
    saves_in_bulk: bool = False
    stores_large_jobs: bool = False
    saves_turns: bool = False


class ProcessScope(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """What the process on this connection runs (`process_rights`). It counts only as the first
    frame, which the worker sends before it hands the connection over. `process`: a random id.
    `programs`: whose agents it may hold. `digest`: of its code. `may`: as in `Task`."""

    process: str
    programs: tuple[str, ...]
    digest: str
    may: tuple[str, ...]


class OpenAgent(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """An agent starts here. Send its saved state, and then its calls and signals. `patterns`: of
    the signals that it wants. `epoch`: 0 to see the state only. `code`: if other code has
    saved the state, the daemon keeps a copy for `muster rollback`. `with_entries`: send them, too,
    before the state."""

    agent: AgentName
    epoch: UInt
    code: str = ""
    patterns: tuple[str, ...] = ()
    with_entries: bool = False


class EntriesOpened(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Some of an agent's saved entries. `is_first`: those that came before do not count."""

    agent: AgentName
    epoch: UInt
    entries: dict[str, bytes]
    is_first: bool


class AgentOpened(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """`value`: an encoded `SavedState`; None if there is none. `revision`: of its key.
    `saved_wall`: when it was saved, by the clock of that host. `full_name`: the full name of this
    agent, if any one of a shard was wanted. `supports_entries`: this daemon can save entries.
    `stores_traces`: the cluster has `features.STORED_TRACES`. `has_fine_steps`: it has
    `features.FINE_STEPS`."""

    agent: AgentName
    epoch: UInt
    revision: UInt
    value: bytes | None
    saved_wall: float = 0.0
    full_name: str = ""
    supports_entries: bool = False
    stores_traces: bool = False
    has_fine_steps: bool = False


class OpenShard(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """A shard of a class with keys (`agent_names`) starts here, or has a new connection. Send the
    calls to all of its agents. `patterns`: of the signals that they want, each with the key of one
    agent in its data. `lists`: also send a `ShardOpened`. `expire_after_s`: send `ExpireAgents` for
    those that have been idle for so long; 0 for never."""

    agent: AgentName
    epoch: UInt
    patterns: tuple[str, ...] = ()
    lists: bool = False
    expire_after_s: Seconds = 0.0


class ExpireAgents(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """For a shard whose agents expire (`agents.expiry`). `marked`: the revision of its newest mark.
    `revisions`: delete the agents with these keys, if they sleep and still have this revision."""

    agent: AgentName
    epoch: UInt
    marked: UInt
    revisions: dict[str, UInt] = {}


class ShardOpened(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The agents of a shard that have something to do, by key, with the wall time at which they
    must wake; 0 for at once. `more`: another message has further agents."""

    agent: AgentName
    epoch: UInt
    due: dict[str, float]
    more: bool = False


class CancelCall(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """The caller waits no longer for this call. An earlier release does not know this message.
    `agent`: as in the `AgentCall`."""

    agent: CalledName
    session: str
    request: UInt


class SaveState(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Save an agent's state, if its key still has the revision `expected`. `value`: b"" deletes the
    state of an agent with a key. `is_apart`: `value` is an encoded `Apart`, which has a key of its
    own. An earlier release writes nothing then, because the agent's key has another revision.
    `entries`: those that have changed; b"" deletes one. `wall`: the time of the clock by which the
    timers are set; 0 from an earlier release. The next holder compares it with its own clock. The
    daemon's time would mislead it if somebody sets the clock while the save is on its way.
    `answers`: to send to their callers as soon as it is committed, which saves a round trip to the
    process. An earlier release ignores them. `ranges`: the first and last keys of the entries to
    delete before `entries` are written; only after `Begin.saves_in_bulk`."""

    agent: AgentName
    epoch: UInt
    expected: UInt
    value: bytes
    is_apart: bool = False
    entries: dict[str, bytes] = {}
    wall: float = 0.0
    answers: tuple[CallReply, ...] = ()
    ranges: tuple[tuple[str, str], ...] = ()


class StateSaved(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The outcome of a `SaveState`. `revision`: of the saved state; 0 if it was not saved. Then
    `refusal` says why, or is "" if the key has another revision than expected. `is_apart`: as in
    the `SaveState`. `answered`: the numbers of the calls whose replies the daemon has sent."""

    agent: AgentName
    epoch: UInt
    expected: UInt
    revision: UInt
    refusal: str = ""
    is_apart: bool = False
    answered: tuple[UInt, ...] = ()


class CloseAgent(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """An agent has ended here."""

    agent: AgentName
    epoch: UInt


def is_reserved_signal(signal_type: str) -> bool:
    """Whether only muster itself may send signals of this type: its own agents act on them."""
    return signal_type.startswith(("cluster.", "shared."))


class PublishSignal(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """An agent publishes an encoded signal."""

    signal: bytes


class SignalForAgent(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """A signal for an agent."""

    agent: AgentName
    epoch: UInt
    signal: bytes


ToAgent = ShardOpened | EntriesOpened | AgentOpened | StateSaved | SignalForAgent | ExpireAgents
"""The messages of the daemon about one agent, or one shard."""

Message = (
    AgentCall
    | CallReply
    | NotHere
    | Fetch
    | Fetched
    | OpenAgent
    | AgentOpened
    | SaveState
    | StateSaved
    | CloseAgent
    | PublishSignal
    | SignalForAgent
    | Begin
    | CallLost
    | OpenShard
    | ShardOpened
    | CancelCall
    | EntriesOpened
    | ProcessScope
    | ExpireAgents
)

FRAMES: Final[Decoder[tuple[Message, ...]]] = Decoder(tuple[Message, ...])
SCOPES: Final[Decoder[tuple[ProcessScope]]] = Decoder(tuple[ProcessScope])
OUTCOMES: Final[Decoder[CallOutcome]] = Decoder(CallOutcome)
PARAMS: Final[Decoder[dict[str, Any]]] = Decoder(dict[str, Any])


def messages_in(frames: Iterable[bytes]) -> list[Message]:
    """Decode frames. Errors: RemoteError."""
    return [message for frame in frames for message in FRAMES.decode(frame)]


class _Head(msgspec.Struct, array_like=True):
    """The beginning of a `CallOutcome`, for a daemon that only passes it on."""

    value: msgspec.Raw
    refusal: str


_HEADS: Final[Decoder[_Head]] = Decoder(_Head)


def has_failed(ending: Ending) -> bool:
    """The agent has answered with an error, or not at all."""
    if not isinstance(ending, CallReply):
        return True
    refusal = _HEADS.decode(ending.outcome).refusal
    if refusal in ("", chunks.MISSING):
        return False
    return not chunks.is_large_reply(refusal, OUTCOMES.decode(ending.outcome).value)


LOST_MAX: Final = 2


class CallAttempts:
    """The attempts of one call."""

    def __init__(self, call: AgentCall, *, revision: int) -> None:
        """`revision`: one that the store has reached before the first attempt."""
        self.agent = call.agent
        """The name by which users call it."""
        self.prefer = call.prefer
        self.instance = ""
        """The full name of the instance that may have done this."""
        self.node = ""
        """The host on which that instance ran then."""
        self.avoided: tuple[str, ...] = ()
        """The instances whose hosts have died during this call."""
        self.misses: dict[str, int] = {}
        """How often each instance has not taken the call, by its full name."""
        self._call = call
        self._sent = call
        self._revision = revision
        self._lost = 0
        self._sent_to = ""

    @property
    def sent(self) -> AgentCall:
        """The call as the last attempt has sent it."""
        return self._sent

    def begin(self, agent: str = "", node: str = "") -> AgentCall:
        """The call as the next attempt sends it. `agent`, `node`: the full name and the host, if
        they are known."""
        self._sent_to = node
        if agent not in ("", self._call.agent):
            self._call = replace(self._call, agent=agent)
        self._sent = self._call
        if self._call.since is None:
            self._call = replace(self._call, since=self._revision)
        return self._sent

    def ended(self, ending: Ending) -> CallOutcome | None:
        """An attempt has ended. None: try again."""
        if isinstance(ending, CallReply):
            # An earlier attempt may still arrive, and this refusal would not stop it.
            outcome = OUTCOMES.decode(ending.outcome)
            is_in_doubt = self._sent.since is not None and outcome.is_forgotten
            return None if is_in_doubt else outcome
        if isinstance(ending, NotHere) or self._sent.action in chunks.ACTIONS:
            # Nothing has happened to the agent, as if this was never sent.
            self._call = self._sent
            self.missed(self._sent.agent)
            return None
        self._lost += 1  # the agent has ended, and may have done it
        self.instance = self._sent.agent
        self.node = self._sent_to
        if self._lost < LOST_MAX:
            return None
        reason = f"{self.agent} has ended twice while it did this"
        return CallOutcome(refusal="unknown-outcome", why=reason)

    def missed(self, instance: str) -> None:
        """The instance with this full name has not taken the call."""
        self.misses[instance] = self.misses.get(instance, 0) + 1

    def for_failover(self) -> CallAttempts:
        """This call for any other instance, to which it is new."""
        offer = replace(self._call, agent=self.agent, since=None)
        offer = replace(offer, is_question=True, if_repeatable=True)
        attempts = CallAttempts(offer, revision=self._revision)
        attempts.avoided = (*self.avoided, self.instance)
        return attempts

    @property
    def may_be_done(self) -> bool:
        """Whether an attempt may have reached the agent."""
        return self._call.since is not None

    def given_up(self) -> Refused | OutcomeUnknown:
        """The error for a caller who waits no longer."""
        if self.may_be_done:
            reason = f"{self.agent} has not answered in time, and may still do it"
            return OutcomeUnknown(f"{reason}: muster state show {self.agent}")
        program = self.agent.partition("/")[0]
        return Refused("timed-out", f"{self.agent} does not run: muster explain {program}")
