"""Signals: facts in the form of CloudEvents, and the patterns that route them.

Components and agents publish facts as signals; a command that needs a reply is a typed call
instead. So a signal's type is a dotted name that ends in the past tense (`cluster.node.failed`).
Any number of receivers may hear a fact, and none must answer. We are strict in what we emit
(`check_type`) and tolerant in what we accept: a signal from a newer member needs only a well-formed
dotted name.

Between members, signals are MessagePack arrays (`encode`, `decode`).

We write `specversion` "1.0" and also accept "1.0.2", which Jido writes. `data` is
always an object here, though CloudEvents allows any value.

Ids are UUIDs of version 7 (RFC 9562), so sorting a log by id nearly sorts it by time. The callers
pass time and random bytes; this module reads no clock and generates no random numbers.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

import msgspec

from muster_protocol.base.wire.framing import TOO_DEEP, Decoder
from muster_protocol.base.wire.framing import encoded as encoded_value
from muster_protocol.effects import Emit
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.limits import DEPTH_MAX, SIGNAL_BYTES_MAX
from muster_protocol.types import Priority, Scope, UInt

TYPE_CHARS_MAX: Final = 128
"""The length of a type, because operators read types in log lines and metric labels."""

TYPE_SEGMENTS_MAX: Final = 16
"""Limits the router's work. The longest type of our own has three segments."""

WALL_S_MAX: Final = 253_402_300_800.0
"""The year 10000, from which on RFC 3339 has no text for a time."""

SEQUENCE_MAX: Final = 2**62
"""The limit of `UInt`."""

SPECVERSION: Final = "1.0"

TypeText = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^(?=.{{1,{TYPE_CHARS_MAX}}}\Z)[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)"
        rf"{{0,{TYPE_SEGMENTS_MAX - 1}}}\Z"
    ),
]
"""An accepted type: any well-formed dotted name, in any tense."""

IdText = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
OptionalIdText = Annotated[str, msgspec.Meta(max_length=128)]
SourceText = Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
SubjectText = Annotated[str, msgspec.Meta(max_length=1_024)]
WallSeconds = Annotated[float, msgspec.Meta(ge=0.0, lt=WALL_S_MAX)]

_OWN_TYPE: Final = re.compile(r"[a-z][a-z0-9_]*(\.[a-z0-9][a-z0-9_]*)+")

_IRREGULAR: Final = """
    become begun born bought bound broken brought built caught chosen cut done drawn driven fallen
    felt fought found frozen given gone grown heard held hidden hit hurt kept known laid
    lain led left lent lost made meant met paid put read risen run rung said seen sent set
    shown shrunk shut slept sold spent split spoken spread stolen stood struck stuck sworn taken
    taught thought thrown told torn understood won written
"""
_IRREGULAR_PAST: Final = frozenset(_IRREGULAR.split())
"""Past participles without -ed that can describe what happens to a computer, or in a shop."""

_PREFIX: Final = re.compile(r"^(re|un|mis|out|over|with)(?=.{3})")
"""Prefixes of irregular verbs: reset, rebuilt, undone, overwritten."""


class Signal(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A published message that says that something happened. An action that a signal started finds
    it in `self.current.signal`. The fields follow CloudEvents.

    - `type`: a dotted name, such as `cluster.node.failed`.
    - `data`: its payload. `subject`: what it is about, or "".
    - `source`: the publisher, as "node/agent". `time`: Unix time there, in seconds.
    - `causation`: the id of the signal that led to this one. `trace`: a name for the whole chain.
      Both may be "".
    - `sequence`: its number among the cluster-wide signals of one run of its origin's daemon, from
      1; 0 if it was not relayed.

    Fields that a later release appends have defaults.
    """

    specversion: Literal["1.0", "1.0.2"] = SPECVERSION
    id: IdText
    source: SourceText
    type: TypeText
    time: WallSeconds
    subject: SubjectText = ""
    data: dict[str, Any] = {}
    scope: Scope = Scope.NODE
    priority: Priority = Priority.NORMAL
    metadata: dict[str, Any] = {}
    causation: OptionalIdText = ""
    trace: OptionalIdText = ""
    sequence: UInt = 0


_DECODER: Final[Decoder[Signal]] = Decoder(Signal)


def check_type(signal_type: str) -> str:
    """Return `signal_type` if muster may emit it: lower case, two or more segments, past tense.

    The last segment must contain a past participle (`failed`, `rolled_back`, `left`).
    Errors: UsageError, which says which rule is broken.
    """
    if len(signal_type) > TYPE_CHARS_MAX or signal_type.count(".") >= TYPE_SEGMENTS_MAX:
        raise UsageError(
            f"signal type {signal_type[:TYPE_CHARS_MAX]!r}: at most {TYPE_CHARS_MAX} characters "
            f"and {TYPE_SEGMENTS_MAX} segments"
        )
    if _OWN_TYPE.fullmatch(signal_type) is None:
        raise UsageError(
            f"signal type {signal_type!r}: expected lower-case words joined by dots, "
            "for example cluster.node.failed"
        )
    words = signal_type.rpartition(".")[2].split("_")
    if not any(word.endswith("ed") or _PREFIX.sub("", word) in _IRREGULAR_PAST for word in words):
        raise UsageError(
            f"signal type {signal_type!r}: a signal is a fact; its last word must be in the past "
            "tense, for example cluster.node.failed"
        )
    return signal_type


def make_id(wall_s: float, random_bytes: bytes) -> str:
    """A UUID of version 7 from a time and ten random bytes."""
    assert len(random_bytes) == 10, "a UUIDv7 takes 74 random bits"
    milliseconds = max(0, int(wall_s * 1_000)) & (2**48 - 1)
    number = (milliseconds << 80) | int.from_bytes(random_bytes, "big")
    number = number & ~(0xF << 76) | (7 << 76)
    number = number & ~(0b11 << 62) | (0b10 << 62)
    text = f"{number:032x}"
    return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))


def build(
    emit: Emit,
    *,
    id: str,  # noqa: A002 (the attribute's CloudEvents name)
    source: str,
    time: float,
    causation: str = "",
    trace: str = "",
) -> Signal:
    """Build the signal that `emit` asks for.

    Errors: UsageError if muster may not emit this type.
    """
    return Signal(
        id=id,
        source=source,
        type=check_type(emit.type),
        time=time,
        subject=emit.subject,
        data=dict(emit.data),
        scope=emit.scope,
        priority=emit.priority,
        metadata=dict(emit.metadata),
        causation=causation,
        trace=trace,
    )


def encode(signal: Signal) -> bytes:
    """Encode a signal for other members.

    Errors: UsageError if the data is not plain, or too large for a signal.
    """
    encoded = encoded_value(signal, f"signal {signal.type}", around=2)
    if len(encoded) > SIGNAL_BYTES_MAX:
        raise UsageError(
            f"signal {signal.type}: {len(encoded)} bytes, at most {SIGNAL_BYTES_MAX}: "
            "signals carry facts, not bulk data"
        )
    return encoded


def check_readable(signal: Signal) -> None:
    """Check that other members can decode the signal, whatever sequence number it gets. Only the
    publisher's own node can report such an error to the publisher. Errors: UsageError."""
    try:
        decode(encode(msgspec.structs.replace(signal, sequence=SEQUENCE_MAX)))
    except RemoteError as error:
        raise UsageError(f"signal {signal.type}: no member could read it: {error}") from error


def decode(data: bytes | memoryview) -> Signal:
    """Decode the result of `encode`. Errors: RemoteError "oversized" or "garbage"."""
    _check_size(data)
    signal = _DECODER.decode(data)
    _check_plain(signal.data, signal.metadata)
    return signal


def _check_size(data: bytes | memoryview) -> None:
    if len(data) > SIGNAL_BYTES_MAX:
        raise RemoteError("oversized", f"signal of {len(data)} bytes, at most {SIGNAL_BYTES_MAX}")


def _check_plain(*values: Mapping[str, Any]) -> None:
    """Refuse values that JSON lacks but MessagePack has: extensions, timestamps, non-text keys."""
    pending: list[tuple[Any, int]] = [(value, 0) for value in values]
    while pending:
        value, depth = pending.pop()
        if depth > DEPTH_MAX and isinstance(value, dict | list):
            raise RemoteError("garbage", f"signal data {TOO_DEEP}")
        if isinstance(value, dict):
            if not all(isinstance(key, str) for key in value):
                raise RemoteError("garbage", "signal data with a key that is not text")
            pending.extend((item, depth + 1) for item in value.values())
        elif isinstance(value, list):
            pending.extend((item, depth + 1) for item in value)
        elif not (value is None or isinstance(value, bool | int | float | str | bytes)):
            raise RemoteError("garbage", f"signal data with a {type(value).__name__}")


# --- router ---------------------------------------------------------------------------------------
# Route signal types to targets, by patterns with `*` and `**`.
#
# A pattern is a dotted name. A whole segment may be `*` (exactly one segment) or `**` (zero or
# more). So `cluster.*.failed` matches `cluster.node.failed`, and `cluster.**` matches `cluster`,
# `cluster.node` and `cluster.node.failed`. The grammar is Jido's.
#
# The patterns form a trie over their segments. Matching follows all branches at once, like a
# nondeterministic automaton, and keeps the set of trie nodes reached so far. The set holds each
# node at most once, so a type of `s` segments costs at most `s` times the size of the trie,
# whatever the patterns. The obvious recursion is exponential in the number of `**`, which a remote
# subscriber could choose.
#
# Matches are sorted by priority (-100 to 100, high first), then specificity, then age. Specificity
# compares two patterns segment by segment from the left: a literal is more specific than `*`, `*`
# more than the end of the pattern, the end more than `**`. Jido's weighted sum gives the same order
# for ordinary patterns, but needs weights that one can get wrong.

T = TypeVar("T")

PRIORITY_MAX: Final = 100
"""The highest priority, as in Jido. The lowest is its negative."""

_SEGMENT: Final = re.compile(r"[A-Za-z0-9_-]+|\*|\*\*")
_RANKS: Final = {"*": 2, "**": 0}
_RANK_LITERAL: Final = 3
_RANK_END: Final = 1


class Route(msgspec.Struct, Generic[T], frozen=True):
    """One pattern with one target."""

    pattern: str
    target: T
    priority: int
    number: int

    @property
    def order(self) -> tuple[int, tuple[int, ...], int]:
        """The sort key of matches: priority, specificity, then the order of insertion."""
        return (-self.priority, tuple(-rank for rank in specificity(self.pattern)), self.number)


class _Node(msgspec.Struct, Generic[T], eq=False):
    """A node of the trie. `children` holds `*` and `**` under their own names."""

    repeats: bool = False
    children: dict[str, _Node[T]] = msgspec.field(default_factory=dict)
    routes: list[tuple[tuple[int, tuple[int, ...], int], Route[T]]] = msgspec.field(
        default_factory=list
    )


def check_pattern(pattern: str) -> str:
    """Return `pattern` if it is valid. Errors: UsageError, which says what is wrong."""
    segments = pattern.split(".")
    if len(pattern) > TYPE_CHARS_MAX or len(segments) > TYPE_SEGMENTS_MAX:
        raise UsageError(
            f"pattern {pattern[:TYPE_CHARS_MAX]!r}: at most {TYPE_CHARS_MAX} characters and "
            f"{TYPE_SEGMENTS_MAX} segments"
        )
    for segment in segments:
        if _SEGMENT.fullmatch(segment) is None:
            raise UsageError(
                f"pattern {pattern!r}: segment {segment!r} is neither a word nor * nor **"
            )
    if any(a == b == "**" for a, b in itertools.pairwise(segments)):
        raise UsageError(f"pattern {pattern!r}: ** directly after ** matches nothing more")
    return pattern


def specificity(pattern: str) -> tuple[int, ...]:
    """A sort key: the more specific of two patterns has the greater one."""
    ranks = [_RANKS.get(segment, _RANK_LITERAL) for segment in pattern.split(".")]
    return (*ranks, _RANK_END)


class Router(Generic[T]):
    """A mutable set of routes. Targets are compared by equality."""

    def __init__(self) -> None:
        self._root: _Node[T] = _Node()
        self._count = 0
        self._next_number = 0

    def __len__(self) -> int:
        return self._count

    def add(self, pattern: str, target: T, *, priority: int = 0) -> Route[T]:
        """Add a target for `pattern`. Adding the same target twice makes two routes.

        Errors: UsageError for a bad pattern or a priority outside -100 to 100.
        """
        check_pattern(pattern)
        if not -PRIORITY_MAX <= priority <= PRIORITY_MAX:
            raise UsageError(f"route {pattern!r}: priority {priority} is not within -100 to 100")
        node = self._root
        for segment in pattern.split("."):
            node = node.children.setdefault(segment, _Node(repeats=segment == "**"))
        route = Route(pattern, target, priority, self._next_number)
        self._next_number += 1
        self._count += 1
        node.routes.append((route.order, route))
        return route

    def remove(self, pattern: str, target: T) -> int:
        """Remove every route from `pattern` to `target`, and return their number.

        Errors: UsageError for a bad pattern.
        """
        path = [self._root]
        segments = check_pattern(pattern).split(".")
        for segment in segments:
            child = path[-1].children.get(segment)
            if child is None:
                return 0
            path.append(child)
        remaining = [entry for entry in path[-1].routes if entry[1].target != target]
        removed = len(path[-1].routes) - len(remaining)
        path[-1].routes = remaining
        self._count -= removed
        for segment, parent, child in zip(
            reversed(segments), reversed(path[:-1]), reversed(path[1:]), strict=True
        ):
            if child.routes or child.children:
                break
            del parent.children[segment]
        return removed

    def match(self, signal_type: str) -> list[T]:
        """The targets of all matching routes, in order. A target with two routes appears twice."""
        return [route.target for route in self.matching_routes(signal_type)]

    def matching_routes(self, signal_type: str) -> list[Route[T]]:
        """All matching routes, in order."""
        reached = _closure([self._root])
        for segment in signal_type.split("."):
            reached = _closure(list(_step(reached, segment)))
            if not reached:
                return []
        matches = [entry for node in reached for entry in node.routes]
        matches.sort(key=lambda entry: entry[0])
        return [route for _, route in matches]

    def routes(self) -> list[Route[T]]:
        """All routes, in the order of their matches."""
        routes: list[Route[T]] = []
        pending = [self._root]
        while pending:
            node = pending.pop()
            routes.extend(route for _, route in node.routes)
            pending.extend(node.children.values())
        return sorted(routes, key=lambda route: route.order)


def _step(reached: list[_Node[T]], segment: str) -> Iterator[_Node[T]]:
    """The trie nodes that one more segment leads to, from any of `reached`."""
    names = ("*",) if segment in _RANKS else (segment, "*")
    for node in reached:
        if node.repeats:
            yield node
        for name in names:
            if (child := node.children.get(name)) is not None:
                yield child


def _closure(nodes: list[_Node[T]]) -> list[_Node[T]]:
    """`nodes` without duplicates, plus those that `**` reaches from them with zero segments."""
    reached: dict[int, _Node[T]] = {}
    pending = list(reversed(nodes))
    while pending:
        node = pending.pop()
        if id(node) in reached:
            continue
        reached[id(node)] = node
        if (child := node.children.get("**")) is not None:
            pending.append(child)
    return list(reached.values())


# --- patterns -------------------------------------------------------------------------------------
# Signals that several components emit or receive: alerts, measured values, and what was missed.

HEALTH_ALERTED: Final = "cluster.health.alerted"
VITALS_REPORTED: Final = "cluster.vitals.reported"
SIGNALS_MISSED: Final = "cluster.signals.missed"


def health_alert(alert_type: str, alert_data: Mapping[str, Any]) -> Emit:
    """Something that an operator should check. Payload and metadata are fixed, because
    agents rely on them."""
    return Emit(
        type=HEALTH_ALERTED,
        data={"alert_type": alert_type, "data": dict(alert_data)},
        scope=Scope.CLUSTER,
        priority=Priority.HIGH,
        metadata={"cluster_event": True, "priority": "high", "alert": True},
    )
