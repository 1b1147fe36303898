"""The agent of `agents_checker` with turns, and the checker of those.

A turn adds two items, with pauses between them: a draft that names its try, and the caller's item.
It streams words that name the try, too, and plans a third item. So the saved list shows a turn that
is half saved or mixed with another event, and which try has counted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from muster.runtime.actions import Backoff, action
from muster.runtime.directives import Invoke, Schedule
from muster_protocol.agents import link, streams
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.agents_checker import (
    AgentChecker,
    Began,
    Lister,
    append,
    check_entries,
)

TURNS: Final = "talk", "insist"
READS: Final = "peek", "peek_later"

TRY: Final = "~"
"""Stands between the item and the name of the try, in a draft."""

AFTER: Final = "-after"
"""Ends the item that a turn plans."""

WORDS: Final = 3
FAILURE_PROBABILITY: Final = 0.1
"""For each word."""

PAUSES_S: Final = (*10 * (0.0, 0.02, 0.2), 3.0)


class Talker(Lister):
    """The agent of the simulations of turns."""

    @action(exclusive=True)
    async def talk(self, item: str) -> int:
        """A turn that begins at most once."""
        self._cluster.ledger.talks[item] += 1
        return await self.insist(item)

    @action(exclusive=True, retries=2, backoff=Backoff(first_s=0.1, jitter=0.0))
    async def insist(self, item: str) -> int:
        """A turn that may be retried. It streams as `runtime.generators` does."""
        outlet = self.current.outlet
        if outlet is not None and not await outlet.begin_try():
            raise Refused("failed", "it is not retried after its first word")
        rng = self._cluster.rng
        draft = f"{item}{TRY}{rng.getrandbits(32)}"
        append(self.state, draft, self.entries)
        self.do(Schedule(Invoke("Note", {"item": item + AFTER}), 1.0))
        for number in range(WORDS):
            await self._pause()
            if self._cluster.services_fail and rng.random() < FAILURE_PROBABILITY:
                raise OSError("no answer")
            if outlet is not None:
                await outlet.put(encode(f"{draft} {number}"))
        append(self.state, item, self.entries)
        return len(self.state.items)

    @action
    def book(self, item: str) -> None:
        """Plan a turn, and a plain action that is due at the same time."""
        self.plan(0.5, Talker.insist, item)
        self.do(Schedule(Invoke("Note", {"item": f"{item}-beside"}), 0.5))

    @action(read_only=True)
    def peek(self, item: str) -> int:  # noqa: ARG002 (each call has one)
        """The length of the list; -1 if it shows a part of a turn."""
        try:
            check_whole(self.state.items)
            check_entries(self.state.items, self.entries)
        except Violated:  # the runtime would make it a refusal
            return -1
        return len(self.state.items)

    @action(read_only=True)
    async def peek_later(self, item: str) -> int:
        """The length of the list, after a time in which a turn may end."""
        await self._pause()
        return self.peek(item)

    async def _pause(self) -> None:
        assert self.current.clock is not None
        await self.current.clock.sleep(self._cluster.rng.choice(PAUSES_S))

    @property
    def _cluster(self) -> Any:
        clock: Any = self.current.clock
        return clock.process.cluster


class KeyedTalker(Talker):
    keyed = True


def check_whole(items: Sequence[str]) -> None:
    """Errors: Violated if this list has a part of a turn, or something in the middle of one."""
    for allocation, each in enumerate(items):
        item, is_draft, _ = each.partition(TRY)
        if is_draft and item not in items[allocation + 1 : allocation + 2]:
            raise Violated("mixed" if item in items else "half", f"{item} does not follow {each}")
        if each.endswith(AFTER) and each.removesuffix(AFTER) not in items:
            raise Violated("half", f"{each} was planned by a turn that is not saved")


class TurnChecker(AgentChecker):
    """Checks one `Talker`."""

    def saved(self, value: bytes) -> None:
        super().saved(value)
        check_whole(self.items)
        for each in self.items:
            item, is_draft, _ = each.partition(TRY)
            if is_draft:
                self.planned[item + AFTER] = None
                if self._ledger.talks[item] > 1:
                    raise Violated("twice", f"{item} has begun again, without `retries`")

    def answered(self, action: str, item: str, outcome: link.CallOutcome, began: Began) -> None:
        if action in READS and outcome.value == -1:
            raise Violated("half", f"{action} has seen a part of a turn")
        alike = {"talk": "Add", "insist": "Add", "book": "Plan"} | dict.fromkeys(READS, "Count")
        super().answered(alike.get(action, action), item, outcome, began)

    def streamed(self, item: str, words: list[str], end: link.CallOutcome, began: Began) -> None:
        """A stream has ended after these words."""
        draft = words[0].partition(" ")[0] if words else ""
        if words != [f"{draft} {number}" for number in range(len(words) if end.refusal else WORDS)]:
            raise Violated("stream", f"{item} has got the words {words}")
        if end.refusal in ("", streams.ITEMS_LOST):
            if (
                began.resets == self.began.resets
                and (draft or item) not in self._ledger.allocations
            ):
                raise Violated("lost", f"the stream of {item} has ended, and its turn is not saved")
        elif end.refusal == "failed" or not words:  # a pull that fails says nothing of the turn
            self.answered("talk", item, end, began)
