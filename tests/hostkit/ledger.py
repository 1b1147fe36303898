"""The record of all requests, and the questions that judges ask of it. All hosts have one wall
clock, and all times here are its times, as those of muster's events are."""

from __future__ import annotations

import collections
import itertools
import time
from collections.abc import Collection, Hashable, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar

from hostkit.waiting import TIMEOUT_S, until

K = TypeVar("K", bound=Hashable)


def clock(wall: float) -> str:
    return f"{time.strftime('%T', time.localtime(wall))}.{int(wall % 1 * 100):02}"


class Period(NamedTuple):
    """A time in which something holds for a service: it runs, may fail, or has lost its writes."""

    service: str
    began: float
    ended: float

    def overlaps(self, began: float, ended: float) -> bool:
        return began <= self.ended and ended >= self.began


class Request(NamedTuple):
    """It has an `error`, or else it was acknowledged with `answer`. After an error, it may have
    taken effect or not. Its token is unique."""

    service: str
    token: Any
    began: float
    ended: float
    answer: Any = None
    error: str = ""

    def is_within(self, periods: Iterable[Period]) -> bool:
        """Whether it was under way at some moment of one of its service's periods."""
        return any(
            x.service == self.service and x.overlaps(self.began, self.ended) for x in periods
        )

    def __repr__(self) -> str:
        result = self.error or repr(self.answer)[:200]
        return f"{self.service} {self.token} {clock(self.began)}-{clock(self.ended)}: {result}"


class Ledger(list[Request]):
    """Requests in the order of their ends. Visitors may add to it while a judge reads it."""

    def of(self, service: str) -> Ledger:
        return Ledger(each for each in self if each.service == service)

    def since(self, moment: float) -> Ledger:
        """The requests that began after this moment."""
        return Ledger(each for each in self if each.began > moment)

    def acknowledged(self) -> Ledger:
        """Take this before reading what the service has kept."""
        return Ledger(each for each in self if not each.error)

    def failed(self, excused: Collection[Period] = ()) -> Ledger:
        return Ledger(each for each in self if each.error and not each.is_within(excused))

    def lost(self, kept: Iterable[Any], announced: Collection[Period] = ()) -> Ledger:
        """The acknowledged requests whose tokens are not kept, outside the announced periods."""
        tokens = set(kept)
        missing = (each for each in self.acknowledged() if each.token not in tokens)
        return Ledger(each for each in missing if not each.is_within(announced))

    def gap_s(self, began: float, ended: float | None = None) -> float:
        """The longest time without an acknowledgement from `began` until `ended`, or until now."""
        ended = ended or time.time()
        ends = sorted(each.ended for each in self.acknowledged() if began < each.ended < ended)
        return max(later - earlier for earlier, later in itertools.pairwise([began, *ends, ended]))

    def next_answer(self, service: str = "", within_s: float = TIMEOUT_S) -> Request:
        """Wait for a request that begins after now, and is acknowledged. Errors: Failed."""
        now, count = time.time(), len(self)

        def answered() -> list[Request]:
            new = Ledger(self[count:]).since(now).acknowledged()
            return new.of(service) if service else new

        return until(answered, f"{service or 'the service'} does not answer", within_s)[0]

    def summary(self) -> str:
        longest_s = max((each.ended - each.began for each in self), default=0.0)
        return (
            f"{len(self)} requests, {len(self.failed())} failed, the longest took {longest_s:.1f} s"
        )


def repeated(items: Iterable[K]) -> list[K]:
    return [item for item, count in collections.Counter(items).items() if count > 1]


def overlapping(runs: Iterable[Period]) -> Iterator[Period]:
    """The times in which two runs of one service have both lived."""
    for one, other in itertools.combinations(sorted(runs), 2):
        if one.service == other.service and other.began < one.ended:
            yield Period(one.service, other.began, min(one.ended, other.ended))
