"""The ids of trials, and the ledger that lets each trial count once.

An open trial costs nothing: its id contains its value, and nobody remembers it. Only a result is
recorded, as one bit. Trials are numbered within a *page*, whose name is the time at which it began
and a random number. Each run of a variable begins its own pages, so no counter has to be saved, and
the two sides of a partition never issue the same id.

A page enters the ledger with its first trial. A result for any other page is refused: the ledger
was reset or lost since, so the result might count twice. When the ledger is full, its oldest page
is dropped, and becomes the *horizon*, so that no merge brings it back.

Rejected: a record for each open trial, because most trials of a chat never get feedback.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import Final

import msgspec

from muster_protocol.agents.value_codes import SEPARATOR, digest
from muster_protocol.errors import Refused, UsageError
from muster_protocol.types import Rng

PAGE_TRIALS: Final = 4_096
"""Each result rewrites its page, which has at most 512 bytes."""

PAGES_MAX: Final = 16_384
"""In the entries: 67 million trials, in at most 9 MiB of the store."""

STATE_PAGES_MAX: Final = 64
"""In the state, for a variable without entries: at most 36 KiB."""

RESERVED: Final = "muster.trials"
"""All keys of the ledger begin with this."""

PREFIX: Final = f"{RESERVED}/"
HORIZON: Final = f"{RESERVED}.horizon"

NUMBERS: Final = 1 << 24
"""For the pages that begin in the same millisecond."""

_TIME_DIGITS: Final = 11


class TrialId(msgspec.Struct, frozen=True):
    """`code`: of the trial's value."""

    page: str
    index: int
    code: str

    def text(self, variable: str) -> str:
        """The id for users. Its checksum detects a damaged id, and that of another variable."""
        fields = SEPARATOR.join((self.page, str(self.index), self.code))
        return f"t{digest((variable, fields))}{SEPARATOR}{fields}"


def parsed(text: str, variable: str) -> TrialId:
    """Errors: UsageError."""
    reason = f"{text[:80]!r} is not the id of a trial of {variable}"
    try:
        _, page, index, code = text.split(SEPARATOR, 3)
        trial = TrialId(page, int(index), code)
    except ValueError:
        raise UsageError(reason) from None
    if trial.text(variable) != text or not 0 <= trial.index < PAGE_TRIALS:
        raise UsageError(
            f"{reason}: it is damaged, or comes from another variable or instance "
            "(run a variable without --replicas and --everywhere)"
        )
    return trial


class Issuer:
    """Numbers the trials of one run of a variable."""

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._page = ""
        self._count = PAGE_TRIALS

    def issue(self, code: str, ledger: Ledger, *, wall: float) -> TrialId:
        """A new id, for which the ledger accepts a result."""
        if self._count == PAGE_TRIALS or not ledger.has(self._page):
            self._page = ledger.begin_page(wall, self._rng.randrange(NUMBERS))
            self._count = 0
        self._count += 1
        return TrialId(self._page, self._count - 1, code)


class Ledger:
    """Knows which trials have a result. It writes to `pages`. It also reads `earlier`, where the
    variable kept its pages before it gained or lost `--when-alone keep`."""

    def __init__(
        self, pages: MutableMapping[str, bytes], pages_max: int, earlier: Mapping[str, bytes]
    ) -> None:
        self._pages = pages
        self._pages_max = pages_max
        self._earlier = earlier

    @property
    def horizon(self) -> str:
        """The newest page that was dropped; "" if none was."""
        return max(_horizon(self._pages), _horizon(self._earlier))

    def has(self, page: str) -> bool:
        """Whether the ledger knows which trials of this page have a result."""
        key = PREFIX + page
        return page > self.horizon and (key in self._pages or key in self._earlier)

    def begin_page(self, wall: float, number: int) -> str:
        """Add a page, and return its name. It is the newest, even if this clock is behind."""
        keys = (key for key in (*self._pages, *self._earlier) if key.startswith(PREFIX))
        newest = max(keys, default="").removeprefix(PREFIX)
        ms = max(int(wall * 1000), int(newest[:_TIME_DIGITS] or "0", 16) + 1)
        page = f"{ms:0{_TIME_DIGITS}x}{number:06x}"
        self._write(PREFIX + page, 0)
        self._trim()
        return page

    def record(self, trial: TrialId) -> bool:
        """Note that the trial has a result. Returns False if it had one. Errors: Refused."""
        if not self.has(trial.page):
            raise Refused("expired", "this trial is too old, or the variable was reset after it")
        key = PREFIX + trial.page
        bits = _bits(self._pages, key) | _bits(self._earlier, key)
        if bits >> trial.index & 1:
            return False
        is_new = key not in self._pages
        self._write(key, bits | 1 << trial.index)
        if is_new:
            self._trim()
        return True

    def merge(self, others: Mapping[str, bytes]) -> None:
        """Add the pages of the other side of a partition."""
        self._expire(_horizon(others))
        for key in others:
            if key != HORIZON:
                self._write(key, _bits(self._pages, key) | _bits(others, key))
        self._trim()

    def _expire(self, page: str) -> None:
        """Refuse results for this page, and for all before it."""
        if page > self.horizon:
            self._pages[HORIZON] = msgspec.msgpack.encode(page)

    def _write(self, key: str, bits: int) -> None:
        """Entries are in MessagePack. A page with all its results is just True."""
        is_full = bits.bit_count() == PAGE_TRIALS
        data = bits.to_bytes((bits.bit_length() + 7) // 8)
        self._pages[key] = msgspec.msgpack.encode(True if is_full else data)

    def _trim(self) -> None:
        keys = sorted(key for key in self._pages if key.startswith(PREFIX))
        for key in keys[: -self._pages_max]:
            del self._pages[key]
            self._expire(key.removeprefix(PREFIX))


def _bits(pages: Mapping[str, bytes], key: str) -> int:
    if key not in pages:
        return 0
    data = msgspec.msgpack.decode(pages[key])
    return (1 << PAGE_TRIALS) - 1 if data is True else int.from_bytes(data)


def _horizon(pages: Mapping[str, bytes]) -> str:
    return msgspec.msgpack.decode(pages[HORIZON], type=str) if HORIZON in pages else ""
