"""A small agent for simulations, and the checker of its calls.

The agent keeps a list of what its callers have added. The list only grows. So each saved list must
continue the one before, and the reply to a caller, the length of the list, names the allocation
where its item must stand. That shows calls that were lost, done twice, or done in another order.

Each item also has an entry. So a state with other entries than its own shows, too. Every
few items, a deleted range replaces one more entry, the mark. That needs a `BulkTransaction`.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable, MutableMapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgspec

from muster.runtime.actions import ActionContext, Backoff, action
from muster.runtime.agent import Agent
from muster.runtime.directives import Invoke, Schedule
from muster.runtime.entries import AgentEntries
from muster_protocol.agents import link
from muster_protocol.agents.planned import planned_in
from muster_protocol.agents.state import SAVED_STATES, SavedState
from muster_protocol.errors import Refused
from muster_simulator.checkers.violated import Violated

STEPS: Final = {"Ship": 3, "Mail": 1}
"""The steps, with the number of their tries."""

NOT_DONE: Final = "!"
"""Ends the item of a step that has certainly not been done."""

MARK: Final = "~"
"""Begins the key of the mark, which sorts after all items."""

ITEMS_PER_MARK: Final = 4
"""The saves of the other items can share a transaction."""


class Items(msgspec.Struct):
    """The agent's state. It is changed in place, as users do."""

    items: list[str] = []


class ItemParams(msgspec.Struct, frozen=True):
    """`item`: the caller, a hyphen, and the number of its call."""

    item: str


@action(name="Add", params=ItemParams)
def add(state: Items, params: ItemParams, context: ActionContext) -> Any:
    """Nobody may add two items in a row. So a call that was refused might succeed later."""
    append(state, params.item, context.entries)
    if len(state.items) > 1 and _caller(state.items[-2]) == _caller(params.item):
        raise Refused("again", "another caller must add something first")
    return state, (context.reply(len(state.items)),)


@action(name="Note", params=ItemParams)
def note(state: Items, params: ItemParams, context: ActionContext) -> Any:
    append(state, params.item, context.entries)
    return state, ()


@action(name="Count", params=ItemParams)
def count(state: Items, _: Any, context: ActionContext) -> Any:
    return state, (context.reply(len(state.items)),)


@action(name="Plan", params=ItemParams)
def plan(state: Items, params: ItemParams, _: ActionContext) -> Any:
    return state, (Schedule(Invoke("Note", {"item": params.item}), 3.0),)


@action(name="Pay", params=ItemParams)
def pay(state: Items, params: ItemParams, _: ActionContext) -> Any:
    return state, (Schedule(Invoke("Charge", {"item": params.item}), 0.0),)


@action(name="Post", params=ItemParams)
def post(state: Items, params: ItemParams, _: ActionContext) -> Any:
    return state, (Schedule(Invoke("Ring", {"item": params.item}), 0.0),)


async def _act_outside(_: Items, __: ItemParams, ___: ActionContext) -> None:
    """`AgentProcess.act` does its work."""


ring = action(name="Ring", params=ItemParams)(_act_outside)
"""The agent cannot undo it."""

charge = action(name="Charge", params=ItemParams, retries=1)(_act_outside)
"""It may be repeated: another service knows it by its id."""

ship = action(name="Ship", params=ItemParams, retries=2, backoff=Backoff(first_s=0.5))(_act_outside)
"""A step that may be repeated."""

mail = action(name="Mail", params=ItemParams)(_act_outside)
"""A step that may not be repeated."""


@action(name="Rung", params=ItemParams)
def rung(state: Items, params: ItemParams, context: ActionContext) -> Any:
    """Note only what was planned. A caller of `Ring` has its reply."""
    if context.request is None:
        append(state, params.item, context.entries)
    return state, ()


@action(name="Order", params=ItemParams)
def order(state: Items, params: ItemParams, _: ActionContext) -> Any:
    steps = [Schedule(Invoke(name, {"item": f"{params.item}-{name}"}), 0.0) for name in STEPS]
    return state, tuple(steps)


class UndoneParams(msgspec.Struct, frozen=True):
    """`item`: of the step that has failed. `may_be_done`: as muster says."""

    item: str
    may_be_done: bool


@action(name="Undo", params=UndoneParams)
def undo(state: Items, params: UndoneParams, context: ActionContext) -> Any:
    append(state, params.item + ("" if params.may_be_done else NOT_DONE), context.entries)
    return state, ()


@action(name="End", params=ItemParams)
def end(state: Items, _: ItemParams, context: ActionContext) -> Any:
    """Begin anew. An agent with a key then leaves nothing behind."""
    return state, (context.reply(len(state.items)), context.forget())


class Lister(Agent):
    """The agent of the simulations."""

    state_schema = Items
    actions = (add, note, plan, count, ring, charge, pay, post, ship, mail, order, undo, end)
    outcomes = MappingProxyType({"Charge": note, "Ring": rung, "Ship": note, "Mail": note})
    failures = MappingProxyType({"Ship": undo, "Mail": undo})


class KeyedLister(Lister):
    keyed = True


def append(state: Items, item: str, entries: MutableMapping[str, Any]) -> None:
    """Add an item to the state and to the entries."""
    state.items.append(item)
    entries[item] = len(state.items)
    if len(state.items) % ITEMS_PER_MARK == 0:
        assert isinstance(entries, AgentEntries)
        entries.delete_range(MARK)
        entries[f"{MARK}{len(state.items) // ITEMS_PER_MARK}"] = item


def check_entries(items: Sequence[str], entries: Iterable[str]) -> None:
    """Errors: Violated if these entries do not belong to a state with these items."""
    stored = list(entries)
    marks = len(items) // ITEMS_PER_MARK
    if stored != sorted(items) + ([f"{MARK}{marks}"] if marks else []):
        raise Violated("entries", f"the entries {stored} stand beside the state {items}")


def _caller(item: str) -> str:
    return item.partition("-")[0]


class Began(NamedTuple):
    """The agent when a call began. `known`: how many items had been acknowledged. A `Count` must
    not return fewer. `resets`: how often it had begun anew."""

    known: int
    resets: int


class Ledger:
    """What all agents have done. Each call has an item of its own, so each item belongs to one
    agent, and stands there once."""

    def __init__(self) -> None:
        self.allocations: dict[str, tuple[str, int]] = {}
        """The agent that has added each item, and its number there, from 1 on."""
        self.refused: dict[str, None] = {}
        self.rung: dict[str, None] = {}
        self.charged: dict[str, str] = {}
        """The item of each payment and each step, by its id."""
        self.tries: collections.Counter[str] = collections.Counter()
        """The tries of each step that have begun."""
        self.talks: collections.Counter[str] = collections.Counter()
        """The tries of the turns without `retries`."""
        self.effects: dict[str, None] = {}
        """The items of the steps that may have taken effect."""
        self.ending: set[str] = set()
        """The sessions of calls that end an agent. Each has no other call."""


class AgentChecker:
    """Checks one agent. The methods raise Violated."""

    def __init__(self, name: str, ledger: Ledger) -> None:
        self.items: list[str] = []
        """The list in the newest saved state."""
        self.began = Began(0, 0)
        """The state in which a call that begins now finds the agent."""
        self.planned: dict[str, None] = {}
        """Items that the agent has promised to add."""
        self.undecided: dict[str, None] = {}
        """Items of planned actions that wait for an operator, because they may have been done."""
        self.is_blank = True
        """The saved state is that with which each agent begins, and nothing is planned."""
        self._name = name
        self._ledger = ledger
        self._epoch = 0

    def saved(self, value: bytes) -> None:
        """The store has taken this state. `value`: b"" if it was deleted."""
        saved = SAVED_STATES.decode(value) if value else SavedState(self._epoch, "", b"")
        items = msgspec.msgpack.decode(saved.state, type=Items).items if saved.state else []
        if saved.epoch < self._epoch:
            raise Violated("one holder", f"epoch {saved.epoch} saves after {self._epoch}")
        if ended := self._ledger.ending.intersection(saved.answers):
            self._ledger.ending -= ended
            self.began = Began(0, self.began.resets + 1)
            self.items = []
            self.planned = {}
        if items[: len(self.items)] != self.items:
            raise Violated("lost", f"epoch {saved.epoch} forgets items after {self._epoch}")
        for allocation, item in enumerate(items[len(self.items) :], start=len(self.items) + 1):
            if item in self._ledger.allocations:
                raise Violated("twice", f"{item} was done again")
            if item in self._ledger.refused:
                raise Violated("refused", f"{item} was done after it was refused")
            if item.endswith(NOT_DONE) and item.removesuffix(NOT_DONE) in self._ledger.effects:
                raise Violated("unclear", f"{item} may have been done")
            self._ledger.allocations[item.removesuffix(NOT_DONE)] = self._name, allocation
        self.items = items
        self._epoch = saved.epoch
        self.is_blank = not (saved.state or saved.timers)
        planned = [each for each in planned_in("", saved) if each.is_unknown or each.is_used_up]
        self.undecided = dict.fromkeys(each.timer.params["item"] for each in planned)

    def has_done(self, item: str) -> bool:
        """Whether a planned action has an end, or waits for an operator."""
        return (
            item in self.undecided or self._ledger.allocations.get(item, ("", 0))[0] == self._name
        )

    def rings(self, item: str) -> None:
        """An action begins that cannot be undone."""
        if item in self._ledger.rung:
            raise Violated("twice", f"{item} begins again")
        if item in self._ledger.refused:
            raise Violated("refused", f"{item} begins after it was refused")
        self._ledger.rung[item] = None

    def tries(self, step: str, item: str, *, is_refused: bool) -> None:
        """A try of a step begins. `is_refused`: it will take no effect."""
        self._ledger.tries[item] += 1
        if self._ledger.tries[item] > STEPS[step]:
            raise Violated("tries", f"{item} is tried {self._ledger.tries[item]} times")
        if not is_refused:
            self._ledger.effects[item] = None

    def charges(self, item: str, call_id: str) -> None:
        """A payment begins, perhaps again."""
        if self._ledger.charged.setdefault(call_id, item) != item:
            raise Violated("one id", f"{item} has the id of {self._ledger.charged[call_id]}")
        if list(self._ledger.charged.values()).count(item) > 1:
            raise Violated("one id", f"{item} is charged again, with another id")

    def answered(self, action: str, item: str, outcome: link.CallOutcome, began: Began) -> None:
        """A caller has a reply of this agent. `began`: as when the call began."""
        if outcome.refusal == "unknown-outcome":
            return
        has_failed = action in STEPS and outcome.refusal in ("declined", "failed")
        if outcome.refusal and not has_failed:
            self._ledger.refused[item] = None
            if item in self._ledger.allocations or item in self._ledger.rung:
                raise Violated("refused", f"{item} is refused ({outcome.refusal}), but was done")
        elif began.resets != self.began.resets:
            return  # what it has done may be gone
        elif action == "Add":
            if self._ledger.allocations.get(item) != (self._name, outcome.value):
                raise Violated("lost", f"{item} is acknowledged as {outcome.value}, but not saved")
            self.began = self.began._replace(known=max(self.began.known, outcome.value))
        elif action == "Count" and not began.known <= outcome.value <= len(self.items):
            span = f"{began.known} to {len(self.items)}"
            raise Violated("order", f"{outcome.value} items were counted, instead of {span}")
        elif action in ("Plan", "Pay", "Post", *STEPS):
            self.planned[item] = None
        elif action == "Order":
            self.planned.update(dict.fromkeys(f"{item}-{name}" for name in STEPS))
