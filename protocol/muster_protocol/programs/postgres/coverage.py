"""Which times a repository can really restore, and when it needs a base backup.

pgBackRest's `info` and `check` pass although segments are missing. That happens when a primary dies
with WAL that is not archived, because its successor takes that WAL for archived. It also happens
when a full queue drops segments, and when somebody deletes them.

So this follows the history of the newest timeline, segment by segment. A *chain* is a run of
segments without a gap, with the base backups inside it. It restores each moment from the end of its
first backup to its last commit, because only a later commit shows that nothing is missing.

Each base backup carries notes, so a new primary and new hosts need no other record.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.archives import DAY_S, Archive, Span

SEGMENT_BYTES: Final = 16 * 2**20
SEGMENTS_PER_LOG: Final = 256
"""These are the defaults of `initdb`."""

FULL_INTERVAL_DAYS: Final = 7
"""The backups between two full ones are differential."""


def number_of(segment: str) -> int:
    """The position of a segment, whatever its timeline."""
    return int(segment[8:16], 16) * SEGMENTS_PER_LOG + int(segment[16:24], 16)


class History(Struct, frozen=True):
    """`starts`: each timeline with the number of its first segment, the oldest first."""

    starts: tuple[tuple[int, int], ...] = ((1, 0),)

    @classmethod
    def parse(cls, timeline: int, text: str) -> History:
        """Each line of a history file has an ancestor, and the position at which that ended."""
        rows = [x.split() for x in text.split("\n") if x.strip() and not x.startswith("#")]
        ends = (row[1].partition("/") for row in rows)
        numbers = [(int(high, 16) << 32 | int(low, 16)) // SEGMENT_BYTES for high, _, low in ends]
        timelines = [*(int(row[0]) for row in rows), timeline]
        return cls(tuple(zip(timelines, [0, *numbers], strict=True)))

    def timeline_of(self, number: int) -> int:
        """The first segment of a timeline repeats the last records of its parent."""
        return next(timeline for timeline, first in reversed(self.starts) if first <= number)

    def name_of(self, number: int) -> str:
        log, segment = divmod(number, SEGMENTS_PER_LOG)
        return f"{self.timeline_of(number):08X}{log:08X}{segment:08X}"

    def has(self, segment: str) -> bool:
        return self.name_of(number_of(segment)) == segment


class Notes(Struct, frozen=True):
    """The facts at the start of a backup. `sizes`: in bytes, by database. `born`: when the first
    backup of its stanza began, which may have expired."""

    archive: Archive = Archive()
    gaps: tuple[str, ...] = ()
    sizes: dict[str, int] = {}
    born: float = 0.0


class Backup(Struct, frozen=True, kw_only=True):
    """A base backup, which needs the segments from `first` to `last`."""

    label: str
    is_full: bool
    began: float
    ended: float
    first: str
    last: str
    size_bytes: int = 0
    has_damaged_pages: bool = False
    notes: Notes = Notes()


class Inventory(Struct, frozen=True, kw_only=True):
    """The contents of a stanza. `files`: the names of segments and history files."""

    stanza: str
    version: int = 0
    """PostgreSQL's major version."""
    backups: tuple[Backup, ...] = ()
    files: frozenset[str] = frozenset()
    history: History = History()

    @property
    def lineage(self) -> tuple[str, ...]:
        """The stanzas of its database, the oldest first, and this one last."""
        noted = self.backups[-1].notes.archive.stanzas if self.backups else ()
        return *(each for each in noted if each != self.stanza), self.stanza


class Head(Struct, frozen=True):
    """A primary's WAL before the inventory was taken: the segment that it writes, and those that
    wait for `archive_command`."""

    segment: str
    waiting: frozenset[str] = frozenset()


class Chain(Struct, frozen=True):
    """`last`: the number of its last segment. `is_open`: the primary goes on with it. `limit`: when
    a later generation began. What these servers have written since is another database's."""

    inventory: Inventory
    backups: tuple[Backup, ...]
    last: int
    is_open: bool
    limit: float = math.inf

    def segments_backwards(self) -> Iterator[int]:
        """The segments in which to look for its last commit. The steps grow, because a bulk load
        may write thousands without one. An earlier commit only makes the chain seem shorter."""
        distance = 0
        while self.last - distance > number_of(self.backups[0].last):
            yield self.last - distance
            distance += 1 + distance // 16


class Coverage(Struct, frozen=True, kw_only=True):
    """`backups`: without those of an abandoned timeline. `gaps`: the last segment of each."""

    backups: tuple[Backup, ...] = ()
    chains: tuple[Chain, ...] = ()
    missing: tuple[str, ...] = ()
    gaps: tuple[str, ...] = ()

    @property
    def recent_gaps(self) -> list[str]:
        """A gap starts a backup, and stays a problem until the one after that."""
        noted = [gap for backup in self.backups for gap in backup.notes.gaps]
        return [gap for gap in self.gaps if noted.count(gap) < 2]

    def next_backup(self, archive: Archive, *, wall: float) -> Literal["", "full", "diff"]:
        """The type of the backup that is due now."""
        full_at = max((each.began for each in self.backups if each.is_full), default=-math.inf)
        if self.backups:
            newest = self.backups[-1]
            is_informed = set(self.gaps) <= set(newest.notes.gaps)
            is_fresh = abs(wall - newest.began) < archive.interval_s
            if is_informed and is_fresh and newest.notes.archive.request == archive.request:
                return ""
        full_interval_s = min(FULL_INTERVAL_DAYS, archive.keep_days) * DAY_S
        return "diff" if wall - full_at < full_interval_s else "full"


def cover(inventory: Inventory, head: Head | None = None) -> Coverage:
    """Without a `head`, the WAL is taken to end where the repository's does."""
    history = inventory.history
    backups = tuple(x for x in inventory.backups if history.has(x.first) and history.has(x.last))
    if not backups:
        return Coverage()
    present = {number_of(x) for x in inventory.files if "." not in x and history.has(x)}
    waiting = {number_of(x) for x in head.waiting if history.has(x)} if head else set()
    end = max(max(present, default=0) + 1, number_of(head.segment) if head else 0)
    numbers = range(min(number_of(each.first) for each in backups), end)
    missing = [x for x in numbers if x not in present and x not in waiting]
    chains = []
    for first, last in _runs([x for x in numbers if x in present]):
        inside = (x for x in backups if first <= number_of(x.first) <= number_of(x.last) <= last)
        if found := tuple(inside):
            is_open = head is not None and not (missing and missing[-1] > last)
            chains.append(Chain(inventory, found, last, is_open))
    return Coverage(
        backups=backups,
        chains=tuple(chains),
        missing=tuple(map(history.name_of, missing)),
        gaps=tuple(history.name_of(last) for _, last in _runs(missing)),
    )


def _runs(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    """The first and the last of each run of consecutive numbers."""
    for _, group in itertools.groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        run = [number for _, number in group]
        yield run[0], run[-1]


def born_of(backups: Sequence[Backup]) -> float:
    """When their generation began to archive; infinite if it has not."""
    return min((each.notes.born or each.began for each in backups), default=math.inf)


def chains_of(inventories: Sequence[Inventory], limit: float = math.inf) -> list[Chain]:
    """Those of successive generations, the oldest first. `limit`: when the next one began."""
    chains: list[Chain] = []
    for inventory in reversed(inventories):
        earlier = (each for each in cover(inventory).chains if each.backups[0].ended <= limit)
        chains[:0] = (replace(each, limit=limit) for each in earlier)
        limit = min(limit, born_of(inventory.backups))
    return chains


LastCommit = Callable[[Chain], float]
"""The time of a chain's last commit; 0 if it has none."""


def expired(
    own: Coverage, others: Sequence[Inventory], archive: Archive, last: LastCommit, *, wall: float
) -> list[str]:
    """The former stanzas that are no longer needed, because this generation covers the whole
    retention. One that went on after this generation's beginning belongs to other servers."""
    horizon = wall - archive.keep_days * DAY_S
    if not (own.chains and own.chains[0].backups[0].ended < horizon):
        return []

    def is_over(other: Inventory) -> bool:
        theirs = wall - other.backups[-1].notes.archive.keep_days * DAY_S
        ended = max(end_of(cover(other).chains, last), other.backups[-1].ended)
        return ended <= min(born_of(own.backups), theirs)

    return [each.stanza for each in others if each.backups and is_over(each)]


def spans_of(chains: Sequence[Chain], last_commit: LastCommit) -> list[Span]:
    """In whole seconds, so that each printed time can be typed again. A backup without a later
    commit restores no known time, because pgBackRest notes its end only to the second."""
    spans = []
    for chain in chains:
        since = chain.backups[0].ended
        until = None if chain.is_open else math.floor(min(last_commit(chain), chain.limit))
        if until is None or until >= since:
            spans.append(Span(since, until))
    return spans


class Plan(Struct, frozen=True):
    """A restore as of `wall`. Unless it `has_target`, it replays the whole chain."""

    chain: Chain
    backup: Backup
    wall: float
    has_target: bool = False

    @property
    def last_segment(self) -> str:
        return self.chain.inventory.history.name_of(self.chain.last)


class NotRestorable(LocalError):
    """The repository lacks the wanted time."""

    def __init__(self, spans: Sequence[Span]) -> None:
        super().__init__("the repository cannot restore that time")
        self.spans = sorted(spans, key=lambda each: each.since)


def end_of(chains: Sequence[Chain], last_commit: LastCommit) -> float:
    return max((max(last_commit(x), x.backups[-1].ended) for x in chains), default=0.0)


def heads(inventories: Sequence[Inventory], last_commit: LastCommit) -> list[Inventory]:
    """The stanzas that no later generation has taken the place of. There are several if other
    servers of the same name use the repository, such as those of a rehearsal."""
    begun = [each for each in inventories if each.backups]

    def is_succeeded(inventory: Inventory) -> bool:
        ended = end_of(cover(inventory).chains, last_commit)
        return any(
            inventory.stanza in other.lineage and ended <= born_of(other.backups)
            for other in begun
            if other is not inventory
        )

    return [each for each in begun if not is_succeeded(each)]


def plan(chains: Sequence[Chain], at: float | None, last_commit: LastCommit) -> Plan:
    """`chains`: the oldest first, and none of them open. `at`: None for the newest state. Errors:
    NotRestorable."""
    for chain in reversed(chains):
        if at is None:
            return Plan(chain, chain.backups[-1], end_of([chain], last_commit))
        earlier = [each for each in chain.backups if each.ended <= at <= chain.limit]
        if earlier and at <= last_commit(chain):
            return Plan(chain, earlier[-1], at, has_target=at < last_commit(chain))
    raise NotRestorable(spans_of(chains, last_commit))


Commits = Sequence[tuple[int, float]]
"""The position and the time of each commit that begins in a segment."""


def stop_position(plan: Plan, commits_in: Callable[[int], Commits], *, wall: float) -> int:
    """The replay ends before the first record from this position on: right after the last commit up
    to the target. PostgreSQL's own `recovery_target_time` goes on until the next commit. If that
    is the one of a `DROP DATABASE`, it has deleted the files by then.

    The search needs rising times. So it skips commits that a wrong clock has dated before their
    backup, or after the present `wall`. They are replayed only if a wanted one follows them.
    """
    first = number_of(plan.backup.last) + 1

    @functools.cache
    def bounds(number: int) -> tuple[int, bool]:
        """The position after its last commit up to the target, or 0; and whether a later one
        follows."""
        newest = max(wall, plan.wall)
        commits = [each for each in commits_in(number) if plan.backup.began <= each[1] <= newest]
        earlier = list(itertools.takewhile(lambda each: each[1] <= plan.wall, commits))
        return earlier[-1][0] + 1 if earlier else 0, len(earlier) < len(commits)

    def backwards(number: int) -> Iterator[tuple[int, bool]]:
        return map(bounds, range(number, first - 1, -1))

    def is_past(number: int) -> bool:
        return next(filter(any, backwards(number)), (0, False))[1]

    last = first + bisect.bisect(range(first, plan.chain.last), False, key=is_past)
    return next((position for position, _ in backwards(last) if position), first * SEGMENT_BYTES)
