"""The history of a store (clients' requests, answers and times), and the terms of its checkers.

The format is JSON lines: a header, then one event per line in the order of time. Each request is an
`invoke`, followed by at most one of

    ok       it was answered: `result` "done", "conflict" or "not-found", with the store's revision
    fail     it certainly did not take effect
    unknown  it may or may not have taken effect, at any time from then on

A request without such an event is also unknown. `time` is in seconds of one clock for all clients
(the simulator's), or any other number that orders the events. `entry` is the revision of the last
change of this key. After a put, that is the put itself. `entry` is 0 or missing if the key does not
exist now. A value that is not valid UTF-8 appears as `value_base64`, as in all of muster's JSON.

A transaction appears as one request for each change, all by the same client at the same time. Those
that were made have the same revision, and the others have failed. The checkers need to know which,
so a client asks for the result of a transaction until it has it.

    {"schema":"muster.history/1"}
    {"event":"invoke","id":0,"client":"c1","op":"put","key":"a","value":"x","time":0.1}
    {"event":"ok","id":0,"result":"done","revision":1,"entry":1,"time":0.2}

In memory, values are text, with `surrogateescape` for invalid UTF-8. So they can be printed without
losing anything.
"""

from __future__ import annotations

import base64
import binascii
import enum
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any, Final, Generic, Literal, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.store import commands
from muster_protocol.types import UInt

# --- vocabulary -----------------------------------------------------------------------------------
# Types that the checkers share: operations, models, budgets and verdicts.

I = TypeVar("I", covariant=True)  # noqa: E741 - input
O = TypeVar("O", covariant=True)  # noqa: E741 - output
S = TypeVar("S", bound=Hashable)
InputT = TypeVar("InputT", contravariant=True)
OutputT = TypeVar("OutputT", contravariant=True)

STEPS_MAX: Final = 5_000_000
"""The limit of steps for each key. A step examines one call or return. The limit takes 10 s and
0.6 GiB of configurations (2 million steps: 3.9 s and 224 MiB, with 30 simultaneous appends). A
history of 5,000 operations with 100 lost answers takes 1.7 million."""


class Verdict(enum.StrEnum):
    """The possible verdicts on a history."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown"


class Operation(msgspec.Struct, Generic[I, O], frozen=True):
    """One operation of one client. `call` and `ret` are times of one clock, in any unit. If
    `output` is None, the operation may or may not have taken effect, and `ret` is infinite."""

    client: str
    input: I
    output: O | None
    call: float
    ret: float = math.inf

    def __post_init__(self) -> None:
        assert self.call <= self.ret
        assert (self.output is None) == (self.ret == math.inf)


class Model(Protocol[S, InputT, OutputT]):
    """The expected behaviour of operations on one key. Models are stateless, and states are
    values."""

    def initial(self) -> tuple[S, ...]:
        """The possible initial states."""

    def step(self, state: S, request: InputT, reply: OutputT | None) -> tuple[S, ...]:
        """The possible states after `request` took effect and gave `reply`; none if it cannot have.
        `reply` None: it took effect, but its result is unknown."""

    def changes(self, operation: Operation[InputT, OutputT]) -> bool:
        """Whether it may change the state. If not, `step` only says whether it fits."""

    def covers(self, state: S, other: S) -> bool:
        """Whether `state` allows everything that `other` allows."""

    def rank(self, operation: Operation[InputT, OutputT]) -> int:
        """If two operations have different ranks, the lower one took effect first. Operations with
        the same rank change nothing, so their order does not matter. 0: nothing is known."""


class Budget(msgspec.Struct):
    """The limits of a search: `steps` for each key, and a total time until `is_over`."""

    steps: int = STEPS_MAX
    is_over: Callable[[], bool] = lambda: False


class SearchReport(msgspec.Struct, Generic[I, O], frozen=True):
    """The result of a search on the operations of one key."""

    verdict: Verdict
    operations: tuple[Operation[I, O], ...]
    longest: tuple[Operation[I, O], ...] = ()
    """The longest order that was found."""
    stuck: Operation[I, O] | None = None
    """If not linearizable: the operation whose return the search could not pass. Operations called
    after that return do not matter."""
    steps: int = 0


# --- history --------------------------------------------------------------------------------------

SCHEMA: Final = "muster.history/1"


class ReplyOutcome(enum.StrEnum):
    """The result of a request that took effect or was refused for its condition."""

    DONE = "done"
    CONFLICT = "conflict"
    NOT_FOUND = "not-found"


class HistoryRequest(msgspec.Struct, frozen=True):
    """A client's request. `action`: get, put, delete, append or cas; muster has only the first
    three. `expected`: the revision (muster) or value (cas) that the key must have."""

    action: str
    key: str
    value: str | None = None
    expected: int | str | None = None


class HistoryReply(msgspec.Struct, frozen=True):
    """The reply to a request. `value`: the result of a get. Only muster's own histories have
    `revision`, the store's, and `entry`, that of the key's last change if the reply contains it."""

    outcome: ReplyOutcome = ReplyOutcome.DONE
    value: str | None = None
    revision: int | None = None
    entry: int | None = None


Op = Operation[HistoryRequest, HistoryReply]


class ClientHistory(msgspec.Struct, frozen=True):
    """`kind` selects the model for the check: "registry", "register" or "text"."""

    kind: str
    operations: tuple[Op, ...]


class _Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    schema: Literal["muster.history/1"]


class _Event(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    omit_defaults=True,
    tag_field="event",
    forbid_unknown_fields=True,
):
    id: int


class _Invoke(_Event, frozen=True, kw_only=True, tag="invoke"):
    client: str
    op: Literal["get", "put", "delete"]
    key: str
    value: str | None = None
    value_base64: str | None = None
    expected: UInt | None = None
    time: float


class _Ok(_Event, frozen=True, kw_only=True, tag="ok"):
    result: ReplyOutcome
    value: str | None = None
    value_base64: str | None = None
    revision: UInt
    entry: UInt | None = None
    time: float


class _Fail(_Event, frozen=True, kw_only=True, tag="fail"):
    time: float


class _Unknown(_Event, frozen=True, kw_only=True, tag="unknown"):
    time: float


_HEADERS = msgspec.json.Decoder(_Header)
_EVENTS = msgspec.json.Decoder(_Invoke | _Ok | _Fail | _Unknown)


def request_of(operation: commands.Put | commands.Get | commands.Delete) -> HistoryRequest:
    """Convert one of muster's operations."""
    if isinstance(operation, commands.Put):
        return HistoryRequest("put", operation.key, _text(operation.value), operation.expected)
    if isinstance(operation, commands.Delete):
        return HistoryRequest("delete", operation.key, None, operation.expected)
    return HistoryRequest("get", operation.key)


def reply_of(
    result: commands.Done | commands.Conflict | commands.NotFound, request: HistoryRequest
) -> HistoryReply:
    """Convert the store's result to a reply in the history. Only the reply to a get has a value."""
    if isinstance(result, commands.NotFound):
        return HistoryReply(ReplyOutcome.NOT_FOUND, revision=result.revision)
    stored = result.entry
    entry = stored.revision if stored is not None else None
    if isinstance(result, commands.Conflict):
        return HistoryReply(ReplyOutcome.CONFLICT, revision=result.revision, entry=entry)
    if request.action == "get" and stored is not None:
        return HistoryReply(ReplyOutcome.DONE, _text(stored.value), result.revision, entry)
    # A delete returns the removed entry, but the key has no revision now.
    entry = entry if request.action == "put" else None
    return HistoryReply(ReplyOutcome.DONE, revision=result.revision, entry=entry)


def requests_of(operation: commands.Transaction) -> list[HistoryRequest]:
    """Convert a transaction of puts: first those of `then`, which expect what its conditions say,
    and then those of `otherwise`."""
    expected: dict[str, Any] = {each.key: each.operand for each in operation.conditions}
    then = [replace(request_of(put), expected=expected.get(put.key)) for put in operation.then]
    return then + [request_of(put) for put in operation.otherwise]


class HistoryRecorder:
    """Records events in the order of the calls. The time is an argument and must not go back.

    Errors of all methods: UsageError if the event is impossible here; then nothing is recorded.
    """

    def __init__(self) -> None:
        self._events: list[tuple[str, int, float]] = []
        self._requests: list[tuple[str, HistoryRequest, float]] = []
        self._ends: dict[int, tuple[str, HistoryReply | None, float]] = {}

    def invoke(self, client: str, request: HistoryRequest, now: float) -> int:
        """Record a client's request. Returns the id for its result."""
        self._add("invoke", len(self._requests), now)
        self._requests.append((client, request, now))
        return len(self._requests) - 1

    def ok(self, number: int, reply: HistoryReply, now: float) -> None:
        """The request was answered."""
        self._end("ok", number, reply, now)

    def fail(self, number: int, now: float) -> None:
        """The request certainly had no effect."""
        self._end("fail", number, None, now)

    def unknown(self, number: int, now: float) -> None:
        """Nobody can tell whether the request takes effect."""
        self._end("unknown", number, None, now)

    def answered(self, number: int, result: commands.StoreResult, now: float) -> None:
        """Record muster's result, as `ok`, `fail` or `unknown`."""
        if isinstance(result, commands.Done | commands.Conflict | commands.NotFound):
            self.ok(number, reply_of(result, self._requests[number][1]), now)
        elif isinstance(result, commands.Rejected) and not result.is_unknown:
            self.fail(number, now)
        else:
            self.unknown(number, now)

    def transacted(
        self,
        numbers: Sequence[int],
        operation: commands.Transaction,
        result: commands.Transacted,
        now: float,
    ) -> None:
        """Record the result of a transaction. `numbers`: the ids of its requests."""
        for index, number in enumerate(numbers):
            is_of_then = index < len(operation.then)
            if result.succeeded == is_of_then:
                self.ok(number, HistoryReply(revision=result.revision, entry=result.revision), now)
            else:
                self.fail(number, now)

    def made_by_others(self, revisions: Iterable[int], now: float) -> None:
        """Record the revisions that changes of other keys have made, at any time until now. Which
        keys these were does not matter, because no client here knows them."""
        for revision in revisions:
            number = len(self._requests)
            self._requests.append(("others", HistoryRequest("put", "\0", ""), 0.0))
            self._events.insert(0, ("invoke", number, 0.0))
            self.ok(number, HistoryReply(revision=revision, entry=revision), now)

    def operations(self) -> tuple[Op, ...]:
        """The operations to check, without failed requests and unanswered reads."""
        operations = []
        for number, (client, request, call) in enumerate(self._requests):
            end, reply, now = self._ends.get(number, ("unknown", None, math.inf))
            if reply is not None:
                operations.append(Operation(client, request, reply, call, now))
            elif end == "unknown" and request.action != "get":
                operations.append(Operation(client, request, None, call))
        return tuple(operations)

    def to_lines(self) -> Iterator[str]:
        """The lines of the file, without line ends. Only for muster's own requests."""
        yield msgspec.json.encode(_Header(SCHEMA)).decode()
        for kind, number, now in self._events:
            if kind == "invoke":
                client, request, _ = self._requests[number]
                assert request.action in ("get", "put", "delete")
                assert not isinstance(request.expected, str)
                fields: dict[str, Any] = {"client": client, "op": request.action}
                fields |= {"key": request.key, "expected": request.expected}
                fields |= _value_fields(request.value)
                event: _Event = _Invoke(id=number, time=now, **fields)
            elif kind == "ok":
                reply = self._ends[number][1]
                assert reply is not None
                assert reply.revision is not None
                reply_fields: dict[str, Any] = {"result": reply.outcome, "revision": reply.revision}
                reply_fields |= {"entry": reply.entry} | _value_fields(reply.value)
                event = _Ok(id=number, time=now, **reply_fields)
            else:
                event_type = _Fail if kind == "fail" else _Unknown
                event = event_type(id=number, time=now)
            yield msgspec.json.encode(event).decode()

    def _end(self, kind: str, number: int, reply: HistoryReply | None, now: float) -> None:
        if not 0 <= number < len(self._requests):
            raise UsageError(f"{kind} of request {number}, which was not invoked")
        if number in self._ends:
            raise UsageError(f"{kind} of request {number}, which has ended already")
        self._add(kind, number, now)
        self._ends[number] = (kind, reply, now)

    def _add(self, kind: str, number: int, now: float) -> None:
        if not math.isfinite(now):
            raise UsageError(f"{now} is no time")
        if self._events and now < self._events[-1][2]:
            raise UsageError(f"time goes back from {self._events[-1][2]} to {now}")
        self._events.append((kind, number, now))


def parse(lines: Iterable[str], name: str = "history") -> ClientHistory:
    """Read the output of `to_lines`. Errors: UsageError, one line with `name` and line number."""
    recorder = HistoryRecorder()
    numbers: dict[int, tuple[int, HistoryRequest]] = {}
    line_number = 0
    try:
        for line_number, line in enumerate(lines, start=1):
            if line_number == 1:
                _HEADERS.decode(line)
            elif line.strip():
                _replay(recorder, _EVENTS.decode(line), numbers)
    except (msgspec.MsgspecError, UsageError) as error:
        raise UsageError(f"{name}:{line_number}: {error}") from error
    if not line_number:
        raise UsageError(f"{name}:1: an empty file is no history")
    return ClientHistory("registry", recorder.operations())


def _replay(
    recorder: HistoryRecorder,
    event: _Invoke | _Ok | _Fail | _Unknown,
    numbers: dict[int, tuple[int, HistoryRequest]],
) -> None:
    """Record an event of the file. `numbers`: for each id in the file, the recorder's id and the
    request."""
    if isinstance(event, _Invoke):
        if event.id in numbers:
            raise UsageError(f"id {event.id} is used again")
        value = _value_of(event)
        if (value is None) == (event.op == "put"):
            raise UsageError("a put has a value, and nothing else has")
        if event.op == "get" and event.expected is not None:
            raise UsageError("a get expects nothing")
        request = HistoryRequest(event.op, event.key, value, event.expected)
        numbers[event.id] = (recorder.invoke(event.client, request, event.time), request)
        return
    if event.id not in numbers:
        raise UsageError(f"id {event.id} was not invoked")
    number, request = numbers[event.id]
    if isinstance(event, _Ok):
        reply = HistoryReply(event.result, _value_of(event), event.revision, event.entry)
        _check_reply(request, reply)
        recorder.ok(number, reply, event.time)
    elif isinstance(event, _Fail):
        recorder.fail(number, event.time)
    else:
        recorder.unknown(number, event.time)


def _check_reply(request: HistoryRequest, reply: HistoryReply) -> None:
    """Errors: UsageError if the reply does not fit the request."""
    has_value = request.action == "get" and reply.outcome is ReplyOutcome.DONE
    if (reply.value is None) == has_value or (has_value and reply.entry is None):
        raise UsageError(
            "a get that is done has a value and its entry's revision; nothing else has"
        )
    if reply.outcome is ReplyOutcome.CONFLICT and request.expected is None:
        raise UsageError(f"a {request.action} that expects nothing has no conflict")
    if reply.outcome is ReplyOutcome.NOT_FOUND and request.action == "put":
        raise UsageError("a put finds what it does not need")


def _text(value: bytes) -> str:
    return value.decode(errors="surrogateescape")


def _value_fields(value: str | None) -> dict[str, str | None]:
    if value is None or value.isascii():
        return {"value": value}
    raw = value.encode(errors="surrogateescape")
    try:
        return {"value": raw.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(raw).decode()}


def _value_of(event: _Invoke | _Ok) -> str | None:
    """The event's value as text. Errors: UsageError."""
    if event.value_base64 is None:
        return event.value
    if event.value is not None:
        raise UsageError("one of value and value_base64, not both")
    try:
        return _text(base64.b64decode(event.value_base64, validate=True))
    except binascii.Error as error:
        raise UsageError(f"value_base64: {error}") from error
