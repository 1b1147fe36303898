"""The trials of a variable: the newest results, and the values that hosts are measuring.

The table of `search` has all that was learned, but two tables cannot be merged: they do not say
which results are in both. So a variable also keeps its newest results. After a network partition,
those of both sides make a new table, in the order of time.

Release 0.3.0 refuses a state with fields that it does not know. So the trials are one more row of
the table, with a value that no variable takes. That release drops the row, and goes on with the
others. Release 0.4.0 reads the first three fields of the row, and drops the later ones. It cannot
load a class with a bandit, and `runtime.variable` copes with the loss of the rest.
"""

from __future__ import annotations

import functools
import hashlib
import math
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from muster_protocol.agents.bandit import Arm
from muster_protocol.agents.result_history import History
from muster_protocol.agents.search import SearchState, Tried, Values, fits, learned
from muster_protocol.base.wire.framing import encode

RESULTS_MAX: Final = 256
"""An older result has less than a hundredth of its weight (`search.DISCOUNT`)."""

BYTES_MAX: Final = 32_768
"""For the results, and for the values under way, because composites may be large. Together, this
is a third of what fits the state."""

UNDER_WAY_MAX: Final = 64
"""More hosts rarely measure at a time."""

OVERDUE_FACTOR: Final = 10.0
"""After so many times the usual time, no result is expected: the host may have died."""

DURATION_SMOOTHING: Final = 0.3
"""The weight of the newest measurement in `Trials.usual_s`."""


T = TypeVar("T")


class Result(msgspec.Struct, frozen=True, array_like=True):
    """`wall`: when it came, in seconds since 1970. `call`: a number made from the id of the call,
    which both sides of a partition may have done."""

    value: Any
    result: float
    wall: float
    call: int


class Trials(msgspec.Struct, frozen=True, array_like=True):
    """`results`: in the order of time. `under_way`: the values that hosts are measuring, and since
    when. `usual_s`: how long that takes; 0 if it is not known. `coarse_for`: a digest of the
    `values` for which the variable keeps the step of an earlier release; "" if there are none, and
    None if such a release has saved this. `arms`: the table of a bandit. `pages`: those of the
    `trial_ledger`, if the variable has no entries. `has_lost_pin`: a new version has dropped the
    pinned value, and nobody has called `Set` or `Adapt` since."""

    results: tuple[Result, ...] = ()
    under_way: tuple[tuple[Any, float], ...] = ()
    usual_s: float = 0.0
    coarse_for: str | None = None
    history: History = History()
    arms: dict[str, Arm] = {}
    pages: dict[str, bytes] = {}
    has_lost_pin: bool = False

    def ended(self, value: Any, result: float, *, wall: float, call_id: str) -> Trials:
        """Note a result."""
        usual_s = self.usual_s
        left = list(self.under_way)
        begun = next((trial for trial in left if trial[0] == value), None)
        if begun is not None:
            left.remove(begun)
            took_s = max(0.0, wall - begun[1])
            usual_s += (DURATION_SMOOTHING if usual_s else 1.0) * (took_s - usual_s)
        late_s = OVERDUE_FACTOR * usual_s or math.inf
        under_way = tuple((other, since) for other, since in left if abs(wall - since) <= late_s)
        digest = hashlib.blake2b(encode(call_id or (value, result, wall)), digest_size=6).digest()
        latest = max(wall, self.results[-1].wall if self.results else 0.0)
        new = Result(value, result, latest, int.from_bytes(digest))
        results = newest((*self.results, new), RESULTS_MAX)
        return replace(self, results=results, under_way=under_way, usual_s=usual_s)

    def begun(self, value: Any, *, wall: float) -> Trials:
        """Note that a host was asked to measure this value."""
        begun = (*self.under_way, (value, wall))
        return replace(self, under_way=newest(begun, UNDER_WAY_MAX))

    def merged(self, others: tuple[Result, ...]) -> Trials:
        """Add the results of the other side of a partition."""
        union = {result.call: result for result in (*others, *self.results)}
        by_time = sorted(union.values(), key=lambda result: (result.wall, result.call))
        return replace(self, results=newest(tuple(by_time), RESULTS_MAX))

    def only(self, values: Values) -> Trials:
        """Forget the trials of all other values."""
        results = tuple(result for result in self.results if fits(values, result.value))
        under_way = tuple((value, since) for value, since in self.under_way if fits(values, value))
        return replace(self, results=results, under_way=under_way)

    def learned(self) -> SearchState:
        """The table that these results make."""
        return functools.reduce(
            lambda known, new: learned(known, new.value, new.result), self.results, SearchState()
        )


def newest(trials: tuple[T, ...], most: int, bytes_max: int = BYTES_MAX) -> tuple[T, ...]:
    """Forget the oldest ones, until there is space for the rest."""
    trials = trials[-most:]
    while len(encode(trials)) > bytes_max:
        trials = trials[1:]
    return trials


def split(known: SearchState) -> tuple[SearchState, Trials]:
    """The table, and the trials in its last row. A release without trials has left none. Then each
    value counts as one result, the same on both sides of a partition."""
    if not known.tried or known.tried[-1].weight:
        rows = enumerate(known.tried)
        return known, Trials(tuple(Result(row.value, row.mean, 0.0, call) for call, row in rows))
    *tried, last = known.tried
    return replace(known, tried=tuple(tried)), msgspec.convert(last.value, Trials)


def joined(known: SearchState, trials: Trials) -> SearchState:
    """The table with the trials in its last row. Its mean is that of another row, so that an agent
    that looks for the best mean does not find it."""
    mean = known.tried[0].mean if known.tried else 0.0
    return replace(known, tried=(*known.tried, Tried(trials, mean=mean)))
