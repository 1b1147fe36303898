"""The journal of durable turns: their saved steps, and their receipts.

Both are entries of the agent, under keys that no user can write. So they are saved, limited,
exported and restored like all others, and need no command of their own in the store.

    a turn begins ─▶ its `Receipt`, without an outcome
    a step begins ─▶ its `SavedStep`; only then does it run
    a step ends   ─▶ its result; only then does the turn get it
    the turn ends ─▶ its outcome, with the agent's state. The steps go, unless the turn is parked

A call that a step makes to any other action gets a receipt, too, in the agent that it changes.

**Expiry.** A receipt stays for as long as its turn is planned, and then for its retention. The time
of the next deletion is saved as a timer, so that a sleeping agent wakes for it. It follows from the
receipts, and is never loaded.
"""

from __future__ import annotations

import hashlib
import itertools
import math
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents import pydantic_models, values
from muster_protocol.agents.entries import (
    BULK_BYTES_MAX,
    BULK_MAX,
    ENTRIES_BYTES_MAX,
    Entries,
    TooLarge,
)
from muster_protocol.agents.link import CALL_S_MAX, AgentCall, OfStep
from muster_protocol.agents.planned import PlannedAction, planned_in
from muster_protocol.agents.state import SavedState, SavedTimer
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.programs.agent_names import key_of

RECEIPTS: Final = "\x01turn/"
STEPS: Final = "\x01step/"

RETENTION_S: Final = 86_400.0
"""How long a request id is remembered after the end of its turn. Payment providers keep their
idempotency keys for as long."""

STEP_CALL_RETENTION_S: Final = 7 * 86_400.0
"""How long the call of a step is remembered. Its turn may be parked until after the holidays."""

EXPIRE: Final = "muster.receipts"
"""The action of the saved timer at which receipts expire."""

EXPIRY_DELAY_S: Final = 3_600.0
"""A deletion waits for so long, so that one save deletes the receipts of a whole conversation."""

EXPIRY_BATCH: Final = BULK_MAX // 2
"""The receipts that one event deletes. Each may have a range of steps."""

OUTCOME_BYTES_MAX: Final = 64 * 1024
"""The reply in a receipt. An agent reads all its receipts when it wakes."""

NAME_BYTES_MAX: Final = 200
"""The name of a step, which is part of a key in the store."""

STEP_CALLS_MAX: Final = 10_000
STEP_CALL_BYTES_MAX: Final = 16 * 1024
"""The receipts of one agent for the calls of steps, and the reply in each. That fits any save."""

SMALL_REPLY_BYTES_MAX: Final = 1024
"""The reply in such a receipt once half of the agent's space is used. Larger ones would fill it."""

TRIM_INTERVAL: Final = EXPIRY_BATCH // 2
"""After so many new ones, the oldest of too many are deleted. Finding those reads all."""

_CHOSEN: Final = "request-"
_ORIGIN_CHARS: Final = 8
_STEP_CALLS: Final = RECEIPTS + "call-"


class SavedStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step that has begun. `key`: its idempotency key. `arguments`: their digest. It has ended
    if it has an encoded `result`, or the reason and the message of a `refusal`. `refusal_class`:
    the name of that, if it is a subclass. `number`, `end_number`: the places of its start and its
    end among those of its turn. `pause_s`: how long the turn was busy or asleep before it."""

    number: int
    key: str
    arguments: str
    result: bytes = b""
    refusal: tuple[str, str] | None = None
    refusal_class: str = ""
    begun_wall: float = 0.0
    end_number: int = 0
    pause_s: float = 0.0

    @property
    def has_ended(self) -> bool:
        return bool(self.result or self.refusal)

    @property
    def state(self) -> str:
        """Its state, for callers and operators."""
        if self.refusal:
            return "refused"
        return "done" if self.result else "perhaps done"


class Receipt(msgspec.Struct, frozen=True, omit_defaults=True):
    """A turn that has begun. `arguments`: the digest of its action and arguments. `retention_s`: 0
    if nobody has called it. Once it `has_ended`, `outcome` is its encoded `CallOutcome`, and
    `items` those of its stream. Both are empty if they did not fit. `sent`: `digest_as_sent` of
    its first call. `origin`: the name that its agent had when it began. Its ids and keys are
    derived from that, so an import into another class does not change them. `place`: as in
    `OfStep`, if a step has made the call."""

    arguments: str
    retention_s: float
    expires_wall: float
    has_ended: bool = False
    outcome: bytes = b""
    items: tuple[bytes, ...] = ()
    sent: str = ""
    origin: str = ""
    place: str = ""


_STEPS: Final[Decoder[SavedStep]] = Decoder(SavedStep)
_RECEIPTS: Final[Decoder[Receipt]] = Decoder(Receipt)


def digest(value: Any) -> str:
    """A digest that is the same for equal values in any process. Errors: TypeError, ValueError."""
    plain = msgspec.to_builtins(value, order="deterministic", str_keys=True, enc_hook=_plain)
    return hashlib.blake2b(msgspec.json.encode(plain), digest_size=16).hexdigest()


def _plain(value: Any) -> Any:
    if pydantic_models.is_model(type(value)):  # its encoded form has its sets in any order
        return value.model_dump(mode="python")
    return values.as_sent(value)


def digest_as_sent(call: AgentCall) -> str:
    """The digest of a call before its arguments are validated. That may give them other values each
    time, as a `default_factory` does."""
    return hashlib.blake2b(encode((call.action, call.params)), digest_size=16).hexdigest()


def _call_id(call: AgentCall, origin: str) -> str:
    if not call.request_id:
        return f"{call.session}-{call.request}"
    return _CHOSEN + digest(origin)[:_ORIGIN_CHARS] + digest((key_of(call.agent), call.request_id))


def retention_of(call_id: str) -> float:
    """How long to keep the receipt of a call. Without a request id, only its client retries it."""
    return RETENTION_S if call_id.startswith(_CHOSEN) else CALL_S_MAX


def turn_of_call(call_id: str) -> str:
    """The name of a called turn in the journal. It does not depend on the turn's origin."""
    if call_id.startswith(_CHOSEN):
        call_id = call_id[len(_CHOSEN) + _ORIGIN_CHARS :]
    return hashlib.blake2b(call_id.encode(), digest_size=16).hexdigest()


def turn_of(planned: PlannedAction) -> str:
    """The name of any turn in the journal."""
    return turn_of_call(planned.own_id)


def steps_in(entries: Mapping[str, bytes], turn: str) -> dict[str, SavedStep]:
    """The steps of a turn by name, in the order in which they have begun. Errors: RemoteError."""
    prefix = f"{STEPS}{turn}/"
    steps = [
        (key.removeprefix(prefix), _STEPS.decode(value))
        for key, value in entries.items()
        if key.startswith(prefix)
    ]
    return dict(sorted(steps, key=lambda named: named[1].number))


def check_entry(key: str, value: bytes) -> bool:
    """Whether this entry belongs to a journal. Errors: RemoteError if it is damaged."""
    if key.startswith(STEPS):
        _STEPS.decode(value)
    elif key.startswith(RECEIPTS):
        _RECEIPTS.decode(value)
    return key.startswith((STEPS, RECEIPTS))


def has_turns(saved: Iterable[SavedState], entry_keys: Iterable[str]) -> bool:
    """Whether these data of agents need `features.DURABLE_TURNS`. An earlier release would show a
    journal to its agent, and run a turn without its steps."""
    planned = (each for state in saved for each in planned_in("", state))
    has_journal = any(key.startswith((RECEIPTS, STEPS)) for key in entry_keys)
    return has_journal or any(each.turn for each in planned)


class Journal:
    """The journal of one agent. Its changes belong to the present event of the `Entries`."""

    def __init__(
        self, agent: str, entries: Entries, planned_turns: Callable[[], Container[str]]
    ) -> None:
        """`agent`: its name. `planned_turns`: returns those whose receipts must stay."""
        self._agent = agent
        self._entries = entries
        self._planned_turns = planned_turns
        self._first_expiry = math.inf
        self._known_at = -1
        """`_first_expiry` holds while `Entries.rollbacks` has this value."""
        self._calls_until_trim = 0

    def receipt(self, turn: str) -> Receipt | None:
        data = self._entries.hidden.get(RECEIPTS + turn)
        return None if data is None else _RECEIPTS.decode(data)

    def origin(self, turn: str) -> str:
        """As in `Receipt`, also for a turn that has yet to begin."""
        receipt = self.receipt(turn)
        return receipt.origin if receipt else self._agent

    def call_id(self, call: AgentCall) -> str:
        """The id of the planned action that this call of a durable turn starts, or has started. It
        serves as an idempotency key, and several agents may get the same request id."""
        return _call_id(call, self.origin(turn_of_call(_call_id(call, self._agent))))

    def steps(self, turn: str) -> dict[str, SavedStep]:
        return steps_in(self._entries.hidden, turn)

    def begin(
        self,
        turn: str,
        arguments: str,
        *,
        retention_s: float,
        wall: float,
        sent: str = "",
        place: str = "",
    ) -> None:
        """An attempt begins. Errors: TooLarge if the agent has no space for a new receipt."""
        if RECEIPTS + turn not in self._entries:
            expiry = wall + RETENTION_S
            receipt = Receipt(arguments, retention_s, expiry, sent=sent, origin=self._agent)
            self._put(RECEIPTS + turn, replace(receipt, place=place))

    def put_step(self, turn: str, name: str, step: SavedStep) -> None:
        """Errors: TooLarge, which changes nothing."""
        self._put(f"{STEPS}{turn}/{name}", step)

    def end(
        self,
        turn: str,
        outcome: bytes,
        items: tuple[bytes, ...] = (),
        *,
        wall: float,
        is_parked: bool = False,
        beside_bytes: int = 0,
    ) -> None:
        """Record how a turn has ended. `outcome`: b"" if it is too large. `beside_bytes`: the size
        of the entries that the turn has changed, which share the save."""
        if not is_parked:
            self._delete_steps(turn)
        if (begun := self.receipt(turn)) is None:
            return
        if not (begun.retention_s or is_parked):
            del self._entries[RECEIPTS + turn]
            return
        expiry = wall + begun.retention_s
        ended = replace(begun, expires_wall=expiry, has_ended=True, outcome=b"", items=())
        self._entries[RECEIPTS + turn] = encode(ended)
        if len(outcome) + sum(map(len, items)) <= OUTCOME_BYTES_MAX:
            whole = replace(ended, outcome=outcome, items=items)
            if beside_bytes + len(data := encode(whole)) <= BULK_BYTES_MAX:
                self._put_if_it_fits(RECEIPTS + turn, data)
        if not is_parked:
            self._first_expiry = min(self._first_expiry, ended.expires_wall)

    def _put(self, key: str, record: Receipt | SavedStep) -> None:
        self._entries.check_change(key, data := encode(record))
        self._entries[key] = data

    def _put_if_it_fits(self, key: str, data: bytes) -> None:
        try:
            self._entries.check_change(key, data)
        except TooLarge:  # the receipt says that the turn has ended, and that its reply is lost
            return
        self._entries[key] = data

    def _delete_steps(self, turn: str) -> None:
        self._entries.delete_range(f"{STEPS}{turn}/", f"{STEPS}{turn}0")  # "0" follows "/"

    # --- calls of other agents' steps ---------------------------------------------------------

    def receipt_of_call(self, request_id: str) -> Receipt | None:
        data = self._entries.hidden.get(_STEP_CALLS + request_id)
        return None if data is None else _RECEIPTS.decode(data)

    def why_doubtful(self, step: OfStep, *, wall: float) -> str:
        """Why a call without a receipt may have been done by an earlier run of its step; "" if it
        has not. This reads all receipts, but few steps run again."""
        hidden = self._entries.hidden
        receipts = {
            key: _RECEIPTS.decode(hidden[key]) for key in hidden if key.startswith(RECEIPTS)
        }
        if any(receipt.place == step.place for receipt in receipts.values()):
            return "an earlier run of this step has made the call with other arguments"
        expiries = [
            each.expires_wall for key, each in receipts.items() if key.startswith(_STEP_CALLS)
        ]
        kept_from = min(expiries) if len(expiries) >= STEP_CALLS_MAX else wall
        if step.begun_wall + STEP_CALL_RETENTION_S < max(wall, kept_from):
            return "the agent has forgotten whether an earlier run of this step has made the call"
        return ""

    def drop_call(self, request_id: str) -> None:
        """The action of a call has not begun after all."""
        del self._entries[_STEP_CALLS + request_id]

    def put_call(self, request_id: str, place: str, outcome: bytes | None, *, wall: float) -> None:
        """Record a call. `outcome`: None if its action begins now; b"" if it is too large."""
        has_space = self._entries.size < ENTRIES_BYTES_MAX // 2
        bytes_max = STEP_CALL_BYTES_MAX if has_space else SMALL_REPLY_BYTES_MAX
        kept = outcome if outcome and len(outcome) <= bytes_max else b""
        expiry = wall + STEP_CALL_RETENTION_S
        receipt = Receipt("", STEP_CALL_RETENTION_S, expiry, outcome is not None, kept, place=place)
        self._entries[_STEP_CALLS + request_id] = encode(receipt)
        self._first_expiry = min(self._first_expiry, receipt.expires_wall)
        self._calls_until_trim -= 1
        is_due = self._calls_until_trim <= 0 and len(self._entries.hidden) > STEP_CALLS_MAX
        if is_due and not self._entries.is_save_full:
            self._calls_until_trim = TRIM_INTERVAL
            self._trim_calls()

    def _trim_calls(self) -> None:
        by_age = sorted(
            (_RECEIPTS.decode(value).expires_wall, key)
            for key, value in self._entries.hidden.items()
            if key.startswith(_STEP_CALLS)
        )
        for _, key in by_age[:-STEP_CALLS_MAX][:EXPIRY_BATCH]:
            del self._entries[key]

    # --- expiry -------------------------------------------------------------------------------

    @property
    def due_wall(self) -> float | None:
        """When to call `expire`."""
        if self._known_at != self._entries.rollbacks:
            self._first_expiry = min(self._expiries().values(), default=math.inf)
            self._known_at = self._entries.rollbacks
        return None if self._first_expiry == math.inf else self._first_expiry + EXPIRY_DELAY_S

    def timers(self) -> tuple[SavedTimer, ...]:
        """`due_wall`, as it is saved. With a period, it counts as no planned action."""
        due = self.due_wall
        return () if due is None else (SavedTimer(due, EXPIRE, period_s=RETENTION_S),)

    def expire(self, wall: float) -> None:
        """Delete some of the expired receipts, with the steps that their turns have left."""
        with_steps = {key.split("/")[1] for key in self._entries.hidden if key.startswith(STEPS)}
        expired = (turn for turn, expiry in self._expiries().items() if expiry <= wall)
        for turn in itertools.islice(expired, EXPIRY_BATCH):
            del self._entries[RECEIPTS + turn]
            if turn in with_steps:
                self._delete_steps(turn)
        self._known_at = -1

    def _expiries(self) -> dict[str, float]:
        planned = self._planned_turns()
        return {
            turn: _RECEIPTS.decode(value).expires_wall
            for key, value in self._entries.hidden.items()
            if (turn := key.removeprefix(RECEIPTS)) != key and turn not in planned
        }
