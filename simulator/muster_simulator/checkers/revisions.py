"""Check muster's own histories by their revisions, in O(n log n) and without a search.

Every reply contains the store's revision, which orders the operations. The checker sorts them by
revision (a change before the reads of its result), replays them on all keys, and compares each
reply. Then the order must agree with time: an operation called after another one returned has no
lower revision, and a change has a higher one. This finds faults that a search by key cannot: a
revision that two keys share, or one that is left out.

The change that made a missing revision is known only if a reply shows its result. So with missing
revisions, the verdict is at best UNKNOWN, and `makers` must find these changes. A fault is
reported only if it exists whichever changes made them. The history must begin with an empty store
and contain all clients that changed it: a revision without any possible change shows that one
took effect twice.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from muster_simulator.checkers.explanation import by_whom, outcome_clause, reply_text
from muster_simulator.checkers.history import Op, ReplyOutcome, Verdict
from muster_simulator.checkers.models import ABSENT, RegistryKey

# --- revision order -------------------------------------------------------------------------------
# Check that the order of revisions agrees with time, and that some change made each revision.
#
# A revision is *missing* if no answered change made it. Then a change with unknown outcome made it,
# which was called before any reply contained that revision or a later one (`first_replies`). So
# when a reply reveals the nth missing revision, at least n such changes must have been called
# (Hall's condition, for times that only grow).

MODEL: Final = RegistryKey()


class RevisionFault(Exception):
    """The fault, and the operations that show it."""

    def __init__(self, reason: str, *operations: Op | None) -> None:
        super().__init__(reason)
        self.operations = tuple(operation for operation in operations if operation is not None)


def answered(operations: Iterable[Op]) -> list[Op]:
    """The answered operations in the order of revisions: each change, then the reads of its
    result."""
    return sorted((op for op in operations if op.output is not None), key=_by_revision)


def _by_revision(operation: Op) -> tuple[int, bool, float]:
    return revision_of(operation), not is_change(operation), operation.call


def is_change(operation: Op) -> bool:
    """Whether the operation made a revision, or may have made one."""
    return MODEL.changes(operation)


def revision_of(operation: Op) -> int:
    """The revision in the operation's reply, or -1."""
    reply = operation.output
    return reply.revision if reply is not None and reply.revision is not None else -1


def check_time(known: list[Op]) -> None:
    """Errors: RevisionFault if the order of revisions contradicts the times."""
    events = [(operation.call, 0, place) for place, operation in enumerate(known)]
    events += [(operation.ret, 1, place) for place, operation in enumerate(known)]
    newest: Op | None = None
    for _, kind, place in sorted(events):
        operation = known[place]
        if kind == 1:
            if newest is None or revision_of(operation) > revision_of(newest):
                newest = operation
        elif newest is not None:
            least = revision_of(newest) + is_change(operation)
            if revision_of(operation) < least:
                raise RevisionFault(
                    f"{outcome_clause(operation)} at revision {revision_of(operation)}, after "
                    f"{by_whom(newest)} had been answered at revision {revision_of(newest)}",
                    newest,
                    operation,
                )


def missing_revisions(known: Sequence[Op], unknown: int) -> list[int]:
    """The revisions that no answered change made. They are counted before they are listed, because
    a reply may contain a revision of any size. Errors: RevisionFault if there are more of them than
    changes with unknown outcome."""
    made = [0, *(revision_of(operation) for operation in known if is_change(operation))]
    newest = revision_of(known[-1]) if known else 0
    gaps = [range(one + 1, other) for one, other in zip(made, [*made[1:], newest + 1], strict=True)]
    count = sum(max(0, gap.stop - gap.start) for gap in gaps)
    if count > unknown:
        first = next(gap.start for gap in gaps if gap.stop > gap.start)
        raise RevisionFault(
            f"{count} revisions, the first of them {first}, were made by no answered change, and "
            f"only {unknown} have an unknown outcome",
            next(operation for operation in known if revision_of(operation) >= first),
        )
    return [revision for gap in gaps for revision in gap]


def check_calls(missing: Sequence[int], known: Sequence[Op], unknown: Sequence[Op]) -> None:
    """Errors: RevisionFault if a reply revealed a missing revision before enough changes had been
    called to make it and those before it."""
    calls = sorted(operation.call for operation in unknown)
    for place, (revision, reply) in enumerate(first_replies(missing, known)):
        if calls[place] > reply.ret:
            raise RevisionFault(
                f"{outcome_clause(reply)} at revision {revision_of(reply)}; of the revisions up "
                f"to {revision}, {place + 1} were made by no answered change, and of the changes "
                f"of unknown outcome only {bisect.bisect_right(calls, reply.ret)} had been called",
                reply,
                min(unknown, key=lambda op: (op.call <= reply.ret, op.call)),
            )


def first_replies(missing: Sequence[int], known: Sequence[Op]) -> Iterator[tuple[int, Op]]:
    """For each missing revision, the first reply that contains it or a later one. The change that
    made it was called before that reply. `known`: the result of `answered`."""
    first: list[Op] = []
    for operation in reversed(known):
        first.append(operation if not first or operation.ret < first[-1].ret else first[-1])
    first.reverse()
    for revision in missing:
        yield revision, first[bisect.bisect_left(known, revision, key=revision_of)]


# --- revisions ------------------------------------------------------------------------------------

ANY_VALUE: Final = None


class RevisionReport(msgspec.Struct, frozen=True):
    """The verdict. If the history is not linearizable, also a sentence and the operations it
    names."""

    verdict: Verdict
    why: str = ""
    operations: tuple[Op, ...] = ()
    missing: tuple[int, ...] = ()
    """If the verdict is UNKNOWN because of them: the revisions that no answered change made."""


class _KeyState(msgspec.Struct):
    """A key in the replay. `value` is `ANY_VALUE` also if only the revision is known."""

    value: str | None = None
    entry: int = ABSENT
    since: int = 0
    """The revision of this key's last answered change."""
    maker: Op | None = None


def check_revisions(operations: Iterable[Op]) -> RevisionReport:
    """Check the operations of a whole store, on all keys."""
    operations = list(operations)
    known = answered(operations)
    unknown = [op for op in operations if op.output is None and is_change(op)]
    if any(revision_of(operation) < 0 for operation in known):
        return RevisionReport(Verdict.UNKNOWN, "not every reply has a revision")
    replay = _Replay(unknown)
    try:
        check_time(known)
        missing = missing_revisions(known, len(unknown))
        check_calls(missing, known, unknown)
        for operation in known:
            _check_alone(operation)
            replay.apply(operation)
    except RevisionFault as fault:
        return RevisionReport(Verdict.NOT_LINEARIZABLE, str(fault), fault.operations)
    if not missing:
        return RevisionReport(Verdict.LINEARIZABLE)
    reason = "some revisions have no known maker"
    return RevisionReport(Verdict.UNKNOWN, reason, missing=tuple(missing))


class _Replay:
    """Replays the operations on all keys, revision by revision."""

    def __init__(self, unknown: Iterable[Op]) -> None:
        self.missing: list[int] = []
        """The missing revisions reached so far."""
        self._unknown: dict[str, list[Op]] = {}
        for operation in unknown:
            self._unknown.setdefault(operation.input.key, []).append(operation)
        self._keys: dict[str, _KeyState] = {}
        self._revision = 0
        self._last: Op | None = None
        self._owner: dict[int, str] = {}
        """For each missing revision that a reply shows as the revision of a key: that key."""

    def apply(self, operation: Op) -> None:
        """Apply the next operation in the order of `answered`."""
        request = operation.input
        reply = operation.output
        revision = revision_of(operation)
        assert reply is not None
        state = self._keys.setdefault(request.key, _KeyState())
        if not is_change(operation):
            self._move_to(revision)
            if reply.outcome is ReplyOutcome.NOT_FOUND:
                self._find(state, operation, ABSENT)
            else:
                self._find(state, operation, reply.entry or ABSENT, reply.value)
            return
        if revision <= self._revision and not _are_together(self._last, operation):
            reason = f"revision {revision} was made twice, at last by {by_whom(operation)}"
            raise RevisionFault(reason, self._last, operation)
        self._move_to(revision - 1)
        if isinstance(request.expected, int):
            self._find(state, operation, request.expected)
        elif (
            request.action == "delete" and state.entry == ABSENT and not self._may_be_new(operation)
        ):
            raise RevisionFault(
                f"{outcome_clause(operation)}, but there was no such key", operation
            )
        self._revision = revision
        self._last = operation
        entry = revision if request.action == "put" else ABSENT
        self._keys[request.key] = _KeyState(request.value, entry, revision, operation)

    def _move_to(self, revision: int) -> None:
        self.missing += range(self._revision + 1, revision + 1)
        self._revision = max(self._revision, revision)

    def _find(
        self, state: _KeyState, operation: Op, entry: int, value: str | None = ANY_VALUE
    ) -> None:
        """An operation found its key at revision `entry`. Errors: RevisionFault if that is
        impossible."""
        if entry == state.entry and (ANY_VALUE in (value, state.value) or value == state.value):
            state.value = value if state.value is ANY_VALUE else state.value
            return
        # The key differs from the replay. A change with unknown outcome may have made it so.
        key = operation.input.key
        if entry != state.entry and self._may_be_new(operation, value):
            is_free = self._owner.get(entry, key) == key and not self._is_made(entry)
            if entry == ABSENT or (is_free and state.since < entry <= self._revision):
                if entry != ABSENT:
                    self._owner[entry] = key
                state.value = value
                state.entry = entry
                return
        found = f"revision {state.entry}" if state.entry else "no such key"
        finding = f"finding it at revision {entry}" if entry else "finding no such key"
        raise RevisionFault(
            f"{outcome_clause(operation)}, {finding}; in the order of revisions there was {found}",
            state.maker,
            operation,
        )

    def _may_be_new(self, reader: Op, value: str | None = ANY_VALUE) -> bool:
        """Whether `reader` may have seen a change with unknown outcome, made after the key's last
        answered one."""
        since = self._keys[reader.input.key].since
        return (
            bool(self.missing)
            and self.missing[-1] > since
            and any(
                maker.call <= reader.ret and (value is ANY_VALUE or maker.input.value == value)
                for maker in self._unknown.get(reader.input.key, ())
            )
        )

    def _is_made(self, revision: int) -> bool:
        place = bisect.bisect_left(self.missing, revision)
        return place == len(self.missing) or self.missing[place] != revision


def _are_together(one: Op | None, other: Op) -> bool:
    """Whether these changes belong to one transaction, which makes one revision."""
    if one is None:
        return False
    is_same_call = (one.client, one.call) == (other.client, other.call)
    return is_same_call and revision_of(one) == revision_of(other)


def _check_alone(operation: Op) -> None:
    """Errors: RevisionFault if no store at all could give this answer."""
    request = operation.input
    reply = operation.output
    assert reply is not None
    entry = reply.entry or ABSENT
    if reply.outcome is ReplyOutcome.CONFLICT:
        if entry == request.expected:
            raise RevisionFault(
                f"{outcome_clause(operation)}, but its revision was right", operation
            )
        return
    if reply.outcome is ReplyOutcome.NOT_FOUND:
        is_wrong = bool(entry or request.expected)
    elif request.action == "delete":
        is_wrong = bool(entry) or request.expected == ABSENT
    else:
        is_put = request.action == "put"
        is_wrong = reply.entry not in (None, reply.revision) if is_put else not entry
    if is_wrong:
        raise RevisionFault(
            f"{by_whom(operation)} got the reply {reply_text(operation)}, which no store can give",
            operation,
        )
