"""Streams: an action yields items, and its caller pulls them from the memory of its process.

    caller (`StreamReader`)         the agent's process (`StreamBuffer`)
      `OPEN` + the action ────────▶ passes an ordinary call to the mailbox, and keeps its reply
                          ◀──────── the first `Batch`, as soon as there is an item
      `PULL`: items after n ──────▶ frees n items, and waits for the next one
                          ◀──────── a `Batch`; the last one after the mailbox has answered

A pull is idempotent, and reaches neither the mailbox nor the log. Items are provisional: only the
last batch says that the action's changes are saved. An error comes after all items before it.

**Tries are never joined.** Until the first item, the opening call is retried like any other. After
it, the buffer refuses another try of the action, and the caller only pulls. Each buffer has a
random id, so a pull cannot reach one that a late duplicate of the call has opened elsewhere.

**A full buffer** pauses the action while it has a caller, and drops all items if that has left. So
a caller that only lost its connection goes on, or gets an error, but never misses an item.

**A large item** is the large reply to a pull (`agents.chunks`), without a batch. The opening call
gets an empty batch in its place, so that the caller knows the stream before the transfer begins.

Rejected: pushing items, which needs a new kind of message and flow control on each hop.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from muster_protocol.agents.link import OUTCOMES, AgentCall, CallOutcome, CallReply, Ending
from muster_protocol.agents.payloads import Payload
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError
from muster_protocol.limits import CHUNK_BYTES
from muster_protocol.programs.agent_names import instance_of
from muster_protocol.types import UInt

OPEN: Final = "muster.stream:"
"""Stands before the action's name in the opening call. An earlier release knows no such action."""

PULL: Final = "muster.pull"

YIELDS: Final = "muster.yields"
"""The value of the refusal of an ordinary call, if its action is a generator."""

ITEM_BYTES_MAX: Final = CHUNK_BYTES
"""The items of a batch must fit a frame. A larger item needs a caller that takes blobs."""

TRANSFER_BYTES_PER_S_MIN: Final = 2**20
"""A caller cannot pull while it fetches a large item. It gets the time for that at this rate."""

BUFFER_ITEMS: Final = 1_024
BUFFER_BYTES: Final = 256 * 1024
"""With so much unread, the action pauses. A language model needs seconds for so many tokens."""

IDLE_TIMEOUT_S: Final = 20.0
"""A caller without a pull for so long has left. It is below the default timeout of an action."""

PULL_INTERVAL_S: Final = 5.0
"""A slow caller pulls again after this time, although it still has items, to show that it lives."""

RETENTION_S: Final = 60.0
"""How long an ended stream waits for the next pull: twice the default timeout of a call."""

ITEMS_LOST: Final = "muster.items-lost"
"""The refusal of a call that was done and saved, but whose items are gone."""


class Pull(msgspec.Struct, frozen=True):
    """The parameters of `PULL`. `after`: how many items the caller has. `leaves`: it wants no
    more."""

    id: str
    after: UInt
    leaves: bool = False


class Batch(msgspec.Struct, frozen=True):
    """The items that follow the first `after`. `instance`: the agent's full name. `is_last`: the
    action has ended, and is saved."""

    id: str
    instance: str
    after: UInt
    items: list[Any]
    is_last: bool


# Analyse it before threads can race to do so: see `muster.client._decoding`.
msgspec.msgpack.Decoder(Batch)


def broken(reason: str) -> CallReply:
    """The reply to a pull that cannot be served, while the action may or may not succeed."""
    return CallReply(0, encode(CallOutcome(refusal="unknown-outcome", why=reason)))


def wrong_kind(call: AgentCall) -> CallReply:
    """The refusal of an ordinary call of a generator, or of a stream of any other action."""
    yields = not call.action.startswith(OPEN)
    reason = why_wrong_kind(call.action.removeprefix(OPEN), yields=yields)
    if call.since is not None:
        return broken(f"an earlier version may have done this, but now {reason}")
    return CallReply(0, encode(CallOutcome(YIELDS if yields else None, "usage", reason)))


def why_wrong_kind(action: str, *, yields: bool) -> str:
    """The text of that refusal."""
    if yields:
        return f"action {action} yields: use stream, not call"
    return f"action {action} does not yield: use call, not stream"


GONE: Final = broken("the agent has restarted or moved, or the caller has paused for too long")
"""The reply to a pull with an unknown id."""


class StreamBuffer:
    """The process's side of one stream."""

    def __init__(
        self, id_: str, instance: str, *, now: float, items_max: int = BUFFER_ITEMS
    ) -> None:
        """`id_`: random. `instance`: the agent's full name."""
        self.id = id_
        self._instance = instance
        self._items_max = items_max
        self._items = collections.deque[bytes | Payload]()
        self.size = 0
        """The bytes of the items in memory."""
        self._freed = 0
        """How many items came before those."""
        self._has_begun = False
        self._has_dropped = False
        self._ending: Ending | None = None
        self.has_caller = True
        """Somebody is expected to pull: the caller has neither left, nor been sent the end."""
        self.idle_since = now
        """The time of the last request, or the time by which its large item must have arrived."""

    @property
    def _count(self) -> int:
        return self._freed + len(self._items)

    @property
    def _is_full(self) -> bool:
        return len(self._items) >= self._items_max or self.size >= BUFFER_BYTES

    @property
    def has_large_item(self) -> bool:
        """Only the last item can be large, because it fills the buffer."""
        return bool(self._items) and isinstance(self._items[-1], Payload)

    @property
    def has_ended(self) -> bool:
        return self._ending is not None

    @property
    def takes_retry(self) -> bool:
        """Whether a repeated opening call is a pull after 0. Otherwise it needs a new buffer, and
        the mailbox decides about it."""
        if self._ending is None:
            return True
        return self._has_begun and not self._freed and (bool(self._items) or self._is_saved)

    @property
    def _is_saved(self) -> bool:
        ending = self._ending
        return isinstance(ending, CallReply) and not OUTCOMES.decode(ending.outcome).refusal

    def begin_try(self) -> bool:
        """The action is about to run. False: it must not, because an earlier try has yielded."""
        self._has_begun = True
        return not self._count

    def put(self, item: bytes | Payload) -> bool:
        """Take an encoded item. False: the action must wait, and offer it again."""
        if self._is_full and self.has_caller:
            return False
        self._has_dropped |= self._is_full
        self._items.append(item)
        self.size += len(item)
        if self._has_dropped:
            self._free(self._count)
        return True

    def extend(self, items: Sequence[bytes]) -> None:
        """Take items of a durable turn, which waits for no reader."""
        self._has_begun = True
        self._items += items
        self.size += sum(map(len, items))

    def end(self, ending: Ending) -> None:
        """The mailbox has answered the call. If the stream has broken off before, that stands."""
        if self._ending is None:
            self._ending = ending

    def leave(self) -> None:
        """The caller has left."""
        self.has_caller = False

    def pull(self, after: int, *, now: float) -> Ending | Payload | None:
        """The reply to a pull, or with 0 to the opening call. None: ask again after a change."""
        if not self._has_dropped and self._freed <= after <= self._count:
            self._free(after)
            self.has_caller = True
            self.idle_since = now
            if self._items and isinstance(large := self._items[0], Payload):
                self.idle_since += len(large) / TRANSFER_BYTES_PER_S_MIN
                return large
            return self._next()
        return self._lost() if self._is_saved else broken("its unread items were dropped")

    def _next(self) -> Ending | None:
        if self._items or (self._is_saved and self._has_begun):
            return self.batch()
        if self._ending is None:
            return None
        self.has_caller = False
        if self._is_saved:  # the saved reply to an earlier attempt
            return self._lost()
        if self._count and not isinstance(self._ending, CallReply):
            return broken("the agent has stopped")
        return self._ending

    def batch(self) -> CallReply:
        """The next items that fit a frame. It is empty before a large item."""
        items = []
        size = 0
        for item in self._items:
            size += len(item)
            if isinstance(item, Payload) or size > ITEM_BYTES_MAX:
                break
            items.append(msgspec.Raw(item))
        is_last = self._is_saved and len(items) == len(self._items)
        self.has_caller = not is_last
        batch = Batch(self.id, self._instance, self._freed, items, is_last)
        return CallReply(0, encode(CallOutcome(batch)))

    def _lost(self) -> CallReply:
        reason = "was done and saved, but its items are lost"
        return CallReply(0, encode(CallOutcome(refusal=ITEMS_LOST, why=reason)))

    def _free(self, count: int) -> None:
        while self._freed < count:
            self.size -= len(self._items.popleft())
            self._freed += 1


class StreamReader:
    """The caller's side of one stream. Any refusal ends it."""

    def __init__(self, agent: str) -> None:
        self.agent = agent
        """The name to call. After the first batch, it names the instance."""
        self.count = 0
        """The items that were taken."""
        self.is_saved = False
        """The last batch has come."""
        self._id = ""
        self._items = collections.deque[Any]()
        self._received_at = 0.0

    @property
    def is_open(self) -> bool:
        """The first batch has come, so the action has begun."""
        return bool(self._id)

    def request(self, *, leaves: bool = False) -> Pull | None:
        """The next request. None: the opening call, which is never sent after a batch has come."""
        return Pull(self._id, self.count, leaves) if self._id else None

    def receive(self, value: Any, *, now: float) -> None:
        """Take the value of the reply to `request`. Errors: RemoteError."""
        try:
            batch = msgspec.convert(value, Batch)
        except msgspec.ValidationError as error:
            raise RemoteError("garbage", f"the agent's answer is not valid: {error}") from error
        if batch.after != self.count or self._id not in ("", batch.id):
            raise RemoteError("garbage", "the agent's answer does not continue this stream")
        if "/" not in self.agent:
            self.agent = "/".join(instance_of(batch.instance))
        self._id = batch.id
        self._items = collections.deque(batch.items)
        self._received_at = now
        self.is_saved = batch.is_last

    def take_large(self) -> None:
        """Count an item that has come in place of a batch."""
        self.count += 1

    def has_item(self, *, now: float) -> bool:
        """Whether to `take` an item. If not, send `request`, unless the stream `is_saved`."""
        return bool(self._items) and (self.is_saved or now < self._received_at + PULL_INTERVAL_S)

    def take(self) -> Any:
        """The next item."""
        self.count += 1
        return self._items.popleft()
