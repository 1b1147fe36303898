"""Commands on the replicated state, their results, and the messages that carry them to the leader.

A command holds everything that is needed to apply it: session and request id, which deduplicate a
retry, and the wall time of the proposing node. So every replica computes the same result
(Patroni puts its time stamps into the command for the same reason).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final, Literal, get_args

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.raft import Configuration, SeatRequest
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.limits import (
    BATCH_BYTES_MAX,
    KEY_BYTES_MAX,
    LIST_KEYS_MAX,
    LOG_ENTRY_BYTES_MAX,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_MAX,
    VALUE_BYTES_MAX,
)
from muster_protocol.types import OptionalHexId, UInt

BATCH_COMMANDS_MAX = 10_000
BATCH_TAG: Final = 1

ENVELOPE_BYTES: Final = 256
"""A log entry with one command is at most this much larger than the command's operation."""

BULK_CHANGES_MAX: Final = 2_000
"""Values and ranges of a `BulkTransaction` together. A voter applies so many in about 10 ms."""

PURGE_KEYS_MAX: Final = 5_000
"""The keys that one `Purge` deletes. A voter needs about 10 ms for so many."""

PURGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""A `Purge` also ends at this size, because it has to read what it deletes."""

PURGE_RANGE_BYTES: Final = 32 * 1024 * 1024
"""While a program has more entries than this, one `Purge` drops so much without reading it."""

Key = Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]
Value = Annotated[bytes, msgspec.Meta(max_length=VALUE_BYTES_MAX)]
SessionId = Annotated[str, msgspec.Meta(min_length=32, max_length=32)]
"""A `HexId`. `control.methods` checks the pattern when a client sends it. Checking it again would
take longer than all other decoding, which every voter does for each command."""


class Put(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A change for `kv.transact`: set `key` to the bytes `value`.

    `expected` is for a single `kv.put`: the revision that the key must have, or 0 if it must be
    new. In a transaction, use a `Condition` instead.
    """

    key: Key
    value: Value
    expected: UInt | None = None


class Get(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Read a key, linearizably or from a local replica."""

    key: Key


class Delete(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A change for `kv.transact`: delete `key`, if it exists.

    `expected` is for a single `kv.delete`: the revision that the key must have. In a transaction,
    use a `Condition` instead.
    """

    key: Key
    expected: UInt | None = None


class List(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Read the keys that start with `prefix` and come after `after`, in order."""

    prefix: Annotated[str, msgspec.Meta(max_length=KEY_BYTES_MAX)] = ""
    after: Annotated[str, msgspec.Meta(max_length=KEY_BYTES_MAX)] = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX


class Raise(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Raise the cluster version to this. It never falls. See `versions`."""

    version: UInt


class DeletePrefix(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Remove the first `limit` keys that start with `prefix`, all in one revision."""

    prefix: Key
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX


Field = Literal["revision", "created", "version", "value"]
_FIELDS: Final = get_args(Field)
RELATIONS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}
"""What conditions compare, and how."""


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A comparison that must hold for `kv.transact` to apply its `then` changes.

    - `field`: "value", "revision", "created" or "version" of the key.
    - `relation`: "=", "!=", "<" or ">".
    - `operand`: bytes for "value", and otherwise a number.

    For a missing key, the three numbers are 0, and no condition on "value" holds, not even "!=".

        is_new = muster.Condition("shop/order", "version", "=", 0)

    Errors: UsageError for an unknown field or relation.
    """

    key: Key
    field: Field
    relation: Literal["=", "!=", "<", ">"]
    operand: UInt | Value

    def __post_init__(self) -> None:
        """Errors: UsageError, for a program without a type checker."""
        if self.field not in _FIELDS or self.relation not in RELATIONS:
            raise UsageError(
                f"a condition compares {', '.join(_FIELDS)} by {', '.join(RELATIONS)}, and not "
                f"{self.field} by {self.relation}"
            )


class Transaction(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """If all conditions hold, make the changes of `then`, or else those of `otherwise`, all in one
    revision. The changes have no `expected`."""

    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=TRANSACTION_MAX)]
    then: Annotated[tuple[Put | Delete, ...], msgspec.Meta(max_length=TRANSACTION_MAX)] = ()
    otherwise: Annotated[tuple[Put | Delete, ...], msgspec.Meta(max_length=TRANSACTION_MAX)] = ()


class Renew(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Renew a client's lease, and read it. Only the leader can do this, and it changes no key."""

    lease: SessionId


class EndLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Remove a lease and everything that ends with it, in one revision. See `leases`."""

    lease: SessionId


KeyRange = tuple[str, str]
"""The first and the last key of a range. Both belong to it."""


class BulkTransaction(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Save an agent whose changes do not fit a `Transaction`. If all conditions hold, delete the
    `ranges`, and then write `values` and `state`, all in one revision. The keys of the ranges and
    values are relative to `prefix`. An empty value deletes its key."""

    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=TRANSACTION_MAX)]
    state: Put
    prefix: Key
    ranges: tuple[KeyRange, ...]
    values: dict[str, Value]

    def changes(self) -> list[Put | Delete]:
        """The changes of single keys."""
        keys = ((self.prefix + name, value) for name, value in self.values.items())
        return [self.state, *(Put(key, value) if value else Delete(key) for key, value in keys)]


class Purge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Delete the first `PURGE_KEYS_MAX` keys with these prefixes, in their order. They are records
    of programs, which nobody can watch. If a condition fails, the result is a `Conflict`."""

    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=TRANSACTION_MAX)]
    prefixes: Annotated[tuple[Key, ...], msgspec.Meta(max_length=TRANSACTION_MAX)]


class Summarize(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Read the summaries of the agents whose full names start with `prefix` and come after `after`,
    in order. Without `has_sizes`, their entries are not counted, which spares reading them."""

    prefix: Key
    after: Annotated[str, msgspec.Meta(max_length=KEY_BYTES_MAX)] = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX
    has_sizes: bool = True


class Measure(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Read how much of the store each program takes."""


class ListPlans(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Read those states below `prefix` and after `after` whose agents must wake by themselves. The
    limit is low, because each of them may be in another page."""

    prefix: Key
    after: Annotated[str, msgspec.Meta(max_length=KEY_BYTES_MAX)] = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = 128


class Abandon(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Delete these sorted spans of agents' data, which no voter can read (`losses`). Each is a
    first key and the key after its end. If a condition fails, the result is a `Conflict`."""

    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=TRANSACTION_MAX)]
    spans: tuple[tuple[str, str], ...]


Operation = (
    Put
    | Get
    | Delete
    | List
    | Raise
    | DeletePrefix
    | Transaction
    | Renew
    | EndLease
    | BulkTransaction
    | Purge
    | Summarize
    | Measure
    | ListPlans
    | Abandon
)
"""A leader proposes a new kind only if `versions` says that every member knows it."""


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operation with the data that makes it exactly-once. `since`: a revision that the store had
    reached before the first attempt. Every retry repeats it."""

    session: SessionId
    request: UInt
    since: UInt
    wall: float
    operation: Operation


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=BATCH_TAG):
    """One log entry: all commands that arrived in one iteration of the event loop.

    `origin` and `number` identify the proposal. By them, the node that proposed it finds the
    waiting requests when the entry is applied.
    """

    origin: str
    number: UInt
    commands: Annotated[tuple[Command, ...], msgspec.Meta(max_length=BATCH_COMMANDS_MAX)]


class KeyValue(msgspec.Struct, frozen=True, gc=False):
    """A key with its value. `revision` belongs to its last change and `created` to its creation;
    both come from one counter for the whole store. `version` counts the changes of this key."""

    key: str
    value: bytes
    revision: int
    created: int
    version: int
    wall: float


class StoreChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One key has changed. `entry`: its new entry; None if the key was deleted. A transaction makes
    all of its changes at one revision."""

    revision: int
    key: str
    entry: KeyValue | None


class Done(msgspec.Struct, frozen=True, gc=False, tag="done"):
    """The command took effect, or the read has this result. `revision`: the store's revision after
    it."""

    revision: int
    entry: KeyValue | None = None
    entries: tuple[KeyValue, ...] = ()
    more: bool = False
    repeated: bool = False


class Conflict(msgspec.Struct, frozen=True, gc=False, tag="conflict"):
    """The key had another revision than expected, so nothing changed. `entry`: the present
    entry."""

    revision: int
    entry: KeyValue | None = None


class Deleted(msgspec.Struct, frozen=True, gc=False, tag="deleted"):
    """The store removed this number of `keys`. `more`: whether other keys have that prefix."""

    revision: int
    keys: int
    more: bool = False
    repeated: bool = False


class Transacted(msgspec.Struct, frozen=True, gc=False, tag="transacted"):
    """A transaction was made. `succeeded`: whether all conditions held. `revision`: the one
    revision of all its changes."""

    revision: int
    succeeded: bool
    repeated: bool = False


class NotFound(msgspec.Struct, frozen=True, gc=False, tag="not-found"):
    """The key does not exist, and nothing changed."""

    revision: int


class Expired(msgspec.Struct, frozen=True, tag="expired"):
    """Nothing changed now, but this may be a retry of a request that the store has forgotten."""

    revision: int


class Rejected(msgspec.Struct, frozen=True, tag="rejected"):
    """The command is invalid or not possible, and nothing changed."""

    revision: int
    reason: str
    is_unknown: bool = False
    """The request may have taken effect earlier, but the store has forgotten its result."""

    is_full: bool = False
    """The command is valid, but the store has no capacity for it."""


class AgentSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An agent without its data. `revision`, `wall`, `code`: of its last save. `timers`: encoded;
    b"" if it has none. `stored_bytes`: what its state and its `entries` take of the store."""

    agent: str
    revision: int
    wall: float
    code: str
    state_bytes: int
    timers: bytes
    entries: int
    stored_bytes: int

    @property
    def is_blank(self) -> bool:
        """An agent with a key is as new, and only remembers its replies for a while."""
        return not (self.state_bytes or self.timers)


class Summarized(msgspec.Struct, frozen=True, tag="summarized"):
    """One page of summaries. `more`: whether other agents have that prefix."""

    revision: int
    agents: tuple[AgentSummary, ...]
    more: bool


class Measured(msgspec.Struct, frozen=True, tag="measured"):
    """The bytes of the store, and by program. `undeclared`: those with data, but no record."""

    revision: int
    store_bytes: int
    store_bytes_max: int
    programs: dict[str, int]
    quotas: dict[str, int]
    undeclared: tuple[str, ...]


StoreResult = (
    Done | Deleted | Transacted | Conflict | NotFound | Expired | Rejected | Summarized | Measured
)


class _Heading(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of a batch."""

    format: UInt
    origin: str
    number: UInt


_BATCHES: Decoder[Batch] = Decoder(Batch)
_HEADINGS: Decoder[_Heading] = Decoder(_Heading)
_COMMANDS: Decoder[Command] = Decoder(Command)


def decode_batch(data: bytes) -> Batch:
    """Errors: RemoteError("garbage")."""
    return _BATCHES.decode(data)


def batch_id(data: bytes) -> tuple[str, int]:
    """Origin and number of a batch, without decoding its commands. Errors: as `decode_batch`."""
    heading = _HEADINGS.decode(data)
    return heading.origin, heading.number


_OF_ONE_KEY: Final = (Put, Get, Delete)


def check_operation(operation: Operation) -> None:
    """Refuse an operation that is too large before it is proposed. Errors: UsageError, one line."""
    if isinstance(operation, _OF_ONE_KEY):  # first, because nearly all operations are
        _check_key(operation.key)
        if isinstance(operation, Put) and len(operation.value) > VALUE_BYTES_MAX:
            raise UsageError(f"the value is larger than {VALUE_BYTES_MAX} bytes")
    elif isinstance(operation, Transaction):
        _check_transaction(operation)
    elif isinstance(operation, BulkTransaction):
        _check_bulk(operation)
    elif isinstance(operation, List):
        if max(len(operation.prefix.encode()), len(operation.after.encode())) > KEY_BYTES_MAX:
            raise UsageError(f"the prefix is longer than {KEY_BYTES_MAX} bytes")
    elif isinstance(operation, DeletePrefix):
        if not operation.prefix:
            raise UsageError("the prefix is empty, which would match every key")
        if len(operation.prefix.encode()) > KEY_BYTES_MAX:
            raise UsageError(f"the prefix is longer than {KEY_BYTES_MAX} bytes")


def _check_key(key: str) -> None:
    if not key:
        raise UsageError("the key is empty")
    if len(key.encode()) > KEY_BYTES_MAX:
        raise UsageError(f"the key is longer than {KEY_BYTES_MAX} bytes")


def _check_transaction(operation: Transaction) -> None:
    """Errors: as `check_operation`."""
    size = 0
    for condition in operation.conditions:
        _check_key(condition.key)
        if isinstance(condition.operand, bytes) != (condition.field == "value"):
            raise UsageError("compare a value with bytes, and a revision or version with a number")
        size += len(condition.operand) if isinstance(condition.operand, bytes) else 0
    for changes in (operation.then, operation.otherwise):
        if len({change.key for change in changes}) < len(changes):
            raise UsageError("a transaction can change a key only once")
        for change in changes:
            check_operation(change)
            if change.expected is not None:
                raise UsageError("in a transaction, compare the revision in a condition")
            size += len(change.value) if isinstance(change, Put) else 0
    if size > TRANSACTION_BYTES_MAX:
        raise UsageError(f"the values are larger than {TRANSACTION_BYTES_MAX} bytes together")
    if size > TRANSACTION_BYTES_MAX // 4:  # with fewer, even the longest keys fit
        _check_encoded_size(operation, BATCH_BYTES_MAX)


def _check_bulk(operation: BulkTransaction) -> None:
    """Errors: as `check_operation`."""
    _check_transaction(Transaction(operation.conditions))
    if len(operation.values) + len(operation.ranges) > BULK_CHANGES_MAX:
        raise UsageError(f"a save can make {BULK_CHANGES_MAX} changes")
    if operation.state.key.startswith(operation.prefix):
        raise UsageError("a transaction can change a key only once")
    check_operation(operation.state)
    if values := operation.values:
        _check_key(operation.prefix + max(map(str.encode, values), key=len).decode())
        check_operation(Put(operation.prefix, max(values.values(), key=len)))
    _check_encoded_size(operation, LOG_ENTRY_BYTES_MAX)


def _check_encoded_size(operation: Operation, entry_bytes_max: int) -> None:
    if len(encode(operation)) > (bytes_max := entry_bytes_max - ENVELOPE_BYTES):
        raise UsageError(f"the keys and values are larger than {bytes_max} bytes together")


_WITH_OWN_RESULT: Final = frozenset(
    (DeletePrefix, Transaction, BulkTransaction, EndLease, Purge, Summarize, Measure)
)


def is_result_of(result: StoreResult, operation: Operation) -> bool:
    """Whether `operation` can have this result. Another node may have committed it with a version
    that we do not know."""
    if isinstance(result, Deleted):
        return isinstance(operation, DeletePrefix | EndLease | Purge)
    if isinstance(result, Transacted):
        return isinstance(operation, Transaction | BulkTransaction)
    if isinstance(result, Done):
        returns_no_entry = isinstance(operation, List | ListPlans | Raise | Abandon)
        has_own_result = type(operation) in _WITH_OWN_RESULT
        return (result.entry is None) == returns_no_entry and not has_own_result
    if isinstance(result, Summarized):
        return isinstance(operation, Summarize)
    return isinstance(operation, Measure) or not isinstance(result, Measured)


READS: Final = frozenset((Get, List, ListPlans, Renew, Summarize, Measure))
"""The operations that change nothing."""


def is_read(operation: Operation) -> bool:
    """Whether the operation changes nothing, so that it is safe to retry."""
    return type(operation) in READS


def checked_command(command: Command) -> tuple[Command, bytes]:
    """The command as every replica will decode it, with its encoding for a batch. The replicas skip
    a batch that they cannot decode, so one bad command would also lose the others in its batch.

    Errors: UsageError if the encoded command cannot be decoded.
    """
    data = encode(command)
    try:
        return _COMMANDS.decode(data), data
    except RemoteError as error:
        raise UsageError(f"the command does not hold: {error}") from error


# --- forward --------------------------------------------------------------------------------------
# Messages that forward requests to the leader, on streams of purpose `propose`.
#
# Every node, with or without a seat, keeps one such stream to the voter that it takes for the
# leader. Numbers match replies to requests. A voter that does not lead answers with the leader's
# id. All messages of one iteration of the event loop share a frame (`MessageBundle`).


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Asks the leader to propose this command. After `timeout_s`, nobody waits for the reply."""

    number: UInt
    timeout_s: float
    command: Command


class Committed(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The command was committed, with this result."""

    number: UInt
    result: StoreResult


class NotLeader(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Nothing was proposed. `leader`: the node to ask instead, "" if unknown."""

    number: UInt
    leader: OptionalHexId


class NotConfirmed(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The command was proposed, but not known to be committed in time."""

    number: UInt


class Declined(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Nothing was proposed, and a retry would not help. `reason`: as in `errors.Refused`."""

    number: UInt
    reason: str
    message: str


class AskConfiguration(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks for the voters and the leader."""

    number: UInt


class ConfigurationIs(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The committed configuration that this voter knows, and the leader that it follows."""

    number: UInt
    configuration: Configuration
    leader: OptionalHexId


class ChangeSeats(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Asks to change the seats. The reply may also be `NotLeader`, `Declined` or
    `NotConfirmed`."""

    number: UInt
    timeout_s: float
    request: SeatRequest


class SeatsChanged(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """The change of the seats is committed."""

    number: UInt


ForwardMessage = (
    Forward
    | Committed
    | NotLeader
    | NotConfirmed
    | Declined
    | AskConfiguration
    | ConfigurationIs
    | ChangeSeats
    | SeatsChanged
)

BUNDLE_MESSAGES_MAX: Final = 256
"""Messages in one frame: as many requests as a leader accepts from one stream at a time."""

BUNDLE_BYTES_MAX: Final = 512 * 1024
"""The approximate size of the messages in one frame: about a batch. A frame's own limit leaves
space for another value."""


class MessageBundle(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Several messages in one frame, in order."""

    messages: Annotated[tuple[ForwardMessage, ...], msgspec.Meta(max_length=BUNDLE_MESSAGES_MAX)]


_DECODER: Decoder[ForwardMessage | MessageBundle] = Decoder(ForwardMessage | MessageBundle)


def decode_forward(data: bytes) -> tuple[ForwardMessage, ...]:
    """Decode the messages of one frame. Errors: RemoteError("garbage")."""
    message = _DECODER.decode(data)
    return message.messages if isinstance(message, MessageBundle) else (message,)


def encode_forward(number: int, timeout_s: float, command: bytes) -> bytes:
    """Encode a `Forward` with an already encoded command."""
    return encode([1, number, timeout_s, msgspec.Raw(command)])


def frames_of(messages: Sequence[bytes]) -> list[bytes]:
    """Pack encoded messages into as few frames as possible."""
    frames: list[bytes] = []
    batch: list[bytes] = []
    size = 0
    for message in messages:
        if batch and (len(batch) == BUNDLE_MESSAGES_MAX or size + len(message) > BUNDLE_BYTES_MAX):
            frames.append(_frame_of(batch))
            batch = []
            size = 0
        batch.append(message)
        size += len(message)
    if batch:
        frames.append(_frame_of(batch))
    return frames


def _frame_of(batch: Sequence[bytes]) -> bytes:
    return batch[0] if len(batch) == 1 else encode([8, [msgspec.Raw(each) for each in batch]])
