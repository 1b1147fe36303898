"""The reasons why a program waits, moves or has ended, as values that code can decide on.

A `Reason` is either tagged with a `Code`, or a plain text that is only shown. The output of a
user's program is always plain, whatever it says. The empty text means that there is no reason.
Other strings are no reasons for mypy, so it refuses `str(reason)` and `f"{host}: {reason}"`, which
drop the code. Use `with_text` or `prefixed` there, and `Plain` for a text that has no code.

A message or a record has the text in the field that earlier releases read, and the `Cause` beside
it. Its property `reason` joins the two again (`released_reasons`).

To add a reason, give it a `Code`, a sentence in `wording`, and a row in docs/reference/reasons.md.
A leader that does not know the code of a host's reply takes that reply for a refusal.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, Literal, NewType

import msgspec

from muster_protocol.errors import LocalError


class Code(enum.StrEnum):
    """The values are stored, sent and shown to scripts, so they never change."""

    OTHER = "other"
    # Why a host does not get an instance.
    UNCHECKED = "unchecked"
    CHECK_HANGS = "check-hangs"
    PULLING = "pulling"
    LOADING = "loading"
    BUILDING = "building"
    BUILD_FAILED = "build-failed"
    FETCH_FAILED = "fetch-failed"
    LOAD_BLOCKED = "load-blocked"
    LOAD_TOO_SLOW = "load-too-slow"
    TOO_FEW_GPUS = "too-few-gpus"
    GPUS_BUSY = "gpus-busy"
    GPUS_RESERVED = "gpus-reserved"
    PORT_TAKEN = "port-taken"
    PORT_BUSY = "port-busy"
    NO_REPLICA = "no-replica"
    COPYING = "copying"
    CONVERTING = "converting"
    CANNOT_CONVERT = "cannot-convert"
    REPLICA_CHANGED = "replica-changed"
    OTHER_DIRECTORIES = "other-directories"
    UNRESPONSIVE = "unresponsive"
    HOST_STARTING = "host-starting"
    # Why an instance waits, or does not work.
    NO_HOST = "no-host"
    NO_OTHER_HOST = "no-other-host"
    BACKOFF = "backoff"
    GAVE_UP = "gave-up"
    CHECKING = "checking"
    STILL_LISTED = "still-listed"
    NEW_LEADER = "new-leader"
    FORMER_CLUSTER = "former-cluster"
    FENCING = "fencing"
    AWAITS_LAST_HOST = "awaits-last-host"
    AWAITS_CHOSEN_HOST = "awaits-chosen-host"
    AWAITS_SNAPSHOT = "awaits-snapshot"
    GPU_QUEUED = "gpu-queued"
    GPU_QUEUE_BLOCKED = "gpu-queue-blocked"
    GPUS_HELD = "gpus-held"
    NO_SPARE = "no-spare"
    NOT_DUE = "not-due"
    RUNS_SKIPPED = "runs-skipped"
    NEXT_RUN_WAITS = "next-run-waits"
    AWAITS_RUN = "awaits-run"
    AWAITS_MIGRATION = "awaits-migration"
    AWAITS_SWITCH = "awaits-switch"
    AWAITS_START = "awaits-start"
    AWAITS_HEALTH = "awaits-health"
    UNHEALTHY = "unhealthy"
    MEMBER_RESTARTS = "member-restarts"
    MEMBER_DOWN = "member-down"
    LOST_CHANGE = "lost-change"
    PARKED_TURNS = "parked-turns"
    BLOCKED = "blocked"
    NO_LINK = "no-link"
    # Why an instance has ended, or moves.
    HOST_LOST = "host-lost"
    RESULT_UNKNOWN = "result-unknown"
    LEASE_EXPIRED = "lease-expired"
    SESSION_CLOSED = "session-closed"
    EVICTED = "evicted"
    TIME_LIMIT = "time-limit"
    UNIT_RETRIES = "unit-retries"
    LOAD_FAILED = "load-failed"
    LOAD_CRASHED = "load-crashed"
    MOVED_BY_OPERATOR = "moved-by-operator"
    HOST_DRAINED = "host-drained"
    HOST_EXCLUDED = "host-excluded"
    HOST_UNWELL = "host-unwell"
    KEPT_FAILING = "kept-failing"
    SPREAD = "spread"


LOADS: Final = (Code.LOADING, Code.BUILDING)
LIMITED_WAITS: Final = (Code.AWAITS_MIGRATION, Code.AWAITS_SWITCH, Code.AWAITS_START)
"""The leader ends these waits after a deadline, so a command needs none of its own."""
FAILED_BUILDS: Final = (Code.BUILD_FAILED, Code.FETCH_FAILED)
FAILED_LOADS: Final = (Code.LOAD_FAILED, Code.LOAD_CRASHED)
_KNOWN: Final = {code.value: code for code in Code}


class Cause(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stable `code` of a reason. It is a string, because later releases add codes. `host` and
    `detail` are parts of the reason's text that commands show separately."""

    code: str
    host: str = ""
    detail: str = ""


class Tagged(msgspec.Struct, frozen=True):
    """A reason with a code, in the words of whoever has found it."""

    cause: Cause
    text: str

    def __str__(self) -> str:
        return self.text


Plain = NewType("Plain", str)
"""A text that has never had a code."""

if TYPE_CHECKING:
    Reason = Tagged | Plain | Literal[""]
else:
    Reason = Tagged | str  # msgspec takes only one type of string in a union


class TaggedError(LocalError):
    """A failure whose reason has a code."""

    def __init__(self, reason: Tagged) -> None:
        super().__init__(reason.text)
        self.reason = reason


def reason_of(error: BaseException) -> Reason:
    """The message of an error, with its code if it has one."""
    return error.reason if isinstance(error, TaggedError) else Plain(str(error))


def code_of(reason: Reason) -> Code:
    """The code to decide on. It is `OTHER` for a plain text, and for a later release's code."""
    return Code.OTHER if isinstance(reason, str) else _KNOWN.get(reason.cause.code, Code.OTHER)


def cause_of(reason: Reason) -> Cause | None:
    """The cause to send with the text. A plain text gets one, too, so that nobody parses it."""
    if isinstance(reason, Tagged):
        return reason.cause
    return Cause(Code.OTHER.value) if reason else None


def detail_of(reason: Reason) -> str:
    """The reason's `Cause.detail`, or "" if it has none."""
    return reason.cause.detail if isinstance(reason, Tagged) else ""


def with_text(reason: Reason, text: str) -> Reason:
    """The same reason in other words."""
    return Tagged(reason.cause, text) if isinstance(reason, Tagged) else Plain(text)


def prefixed(prefix: str, reason: Reason) -> Reason:
    """The same reason after a prefix and a colon."""
    return with_text(reason, f"{prefix}: {reason}")
