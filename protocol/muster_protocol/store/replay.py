"""Replays a log without the keys of lost pages, for the recovery of a damaged voter.

The log has commands, and not their results. So the outcome of one that depends on a lost key is a
*guess*: it succeeds. After a wrong guess, this state numbers its revisions differently from the old
cluster, whose numbers are in the conditions of later commands.

An agent names only revisions that its key has had. If the key was written once since the last one
that is known, a higher revision can only mean that write, whatever its number is here. This
*confirms* the write, and keeps the saves of all other agents. Where no such reasoning decides a
command, the keys that it changes are `uncertain`, and the recovery names them.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Sequence

from msgspec.structs import replace

from muster_protocol.store import commands as c
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import UNDO, Loss, with_imports
from muster_protocol.store.pages import PAGED, Span
from muster_protocol.store.registry import Registry
from muster_protocol.store.tables import end_of
from muster_protocol.store.usage import ENTRIES, STATES, owner_of, summary_of


class Replay(Registry):
    """Make it with `of`, and call `lose` before the first command."""

    def __init__(self) -> None:
        super().__init__()
        self._spans: Sequence[Span] = ()
        self._loss = Loss()
        self._first_revision = 0
        self._replaced: set[str] = set()
        """The states of the agents whose earlier data the log has discarded."""
        self._deleted: set[str] = set()
        """The states that it has deleted without their entries."""
        self._purged: tuple[str, ...] = ()
        """The prefixes with lost keys, of which it has deleted all keys."""
        self._has_lost_state: dict[str, bool] = {}
        """By the key of each state that the log has written into a span: whether it had existed."""
        self._lost_bytes = 0
        self._lost_by_program = collections.Counter[str]()
        self._exact_until = math.inf
        """Up to this revision, the numbers are those of the old cluster."""
        self._superseded: dict[str, int] = {}
        """By key: the old cluster's number of the last confirmed write that another followed."""
        self._writes = collections.Counter[str]()
        """How often each key was written since then."""
        self._confirmed: dict[str, int] = {}
        """The old cluster's number of a key's present entry."""
        self._guessed: set[str] = set()
        """The keys whose last change may have been refused."""
        self._doubted: set[str] = set()
        """The keys that stay uncertain, even if a later write is confirmed."""
        self._is_guess = False
        self._unrefuted: dict[str, bytes] = {}
        """These two are about the present command. The latter has the values of the uncertain keys
        whose conditions count as true, although they do not fit."""

    def lose(self, spans: Sequence[Span]) -> None:
        """Delete keys that cannot be read. Blocks. Errors: StorageError."""
        size = self.store_bytes
        sizes = collections.Counter(self.usage.programs)
        self._loss = self.paged.loading(lambda: self.drop_spans(spans))
        self._spans = spans
        self._first_revision = self.revision
        self._lost_bytes = size - self.store_bytes
        self._lost_by_program = sizes - collections.Counter(self.usage.programs)

    @property
    def loss(self) -> Loss:
        """The agents that must be marked. One that had left no trace may have a state again, but
        lacks its earlier entries. One that was imported, reset or removed since lacks nothing."""
        returned = {
            key.removeprefix(STATES)
            for key, had_existed in self._has_lost_state.items()
            if had_existed and key.startswith(STATES) and self._lacks_entries(key)
        }.difference(self._loss.agents)
        counts = collections.Counter(agent.partition("/")[0] for agent in returned)
        others = collections.Counter(self._loss.others) - counts
        purged = self._purged
        retained = filter(None, (self.entry(UNDO + name) for name in self._loss.rollbacks))
        loss = Loss(
            [x for x in (*self._loss.agents, *returned) if not self._is_replaced(x)],
            {name: count for name, count in others.items() if f"{STATES}{name}/" not in purged},
            [x.key.removeprefix(UNDO) for x in retained if x.revision <= self._first_revision],
        )
        return with_imports(loss, self.entries(TASKS.removesuffix("/")), self._spans)

    @property
    def uncertain(self) -> list[str]:
        """The keys that may differ from those of the old cluster. A state stands for its agent."""
        return sorted(self._guessed | self._doubted)

    def apply(self, command: c.Command) -> c.StoreResult:
        result = super().apply(command)
        if isinstance(result, c.Expired) and self.forgotten > self._exact_until:
            self._doubted.update(map(_owner, _subjects(command.operation)))
        return result

    def _change(self, operation: c.Operation, wall: float) -> c.StoreResult:
        revision = self.revision
        self._is_guess = False
        self._unrefuted = {}
        result = self._decide(operation, wall)
        keys = _subjects(operation)
        has_lost_key = any(map(self._is_lost, keys))
        for key in (change.key for change in _changes(operation) if isinstance(change, c.Put)):
            if key.startswith(STATES) and self._is_lost(key):
                self._has_lost_state.setdefault(key, True)
        is_done = not isinstance(result, c.Conflict | c.Rejected)
        if isinstance(result, c.Transacted):
            is_done = result.succeeded
        if isinstance(result, c.Rejected) and result.is_full:
            self._is_guess |= has_lost_key or self._exact_until < math.inf
        elif is_done:
            self._is_guess |= self._may_be_full(keys)
            self._note_replacements(operation, result)
        deletes_unseen = isinstance(operation, c.Purge | c.Abandon | c.DeletePrefix) or any(
            isinstance(each, c.Delete) and self._is_lost(each.key) for each in _changes(operation)
        )
        if self._is_guess or deletes_unseen:
            self._exact_until = min(self._exact_until, revision)
        if self._exact_until < math.inf:
            self._note(operation, result, is_done=is_done)
        return result

    def _note_replacements(self, operation: c.Operation, result: c.StoreResult) -> None:
        """A save that makes a state blank, or deletes it, also discards the entries."""
        if isinstance(result, c.Deleted) and not (result.more or self._is_guess):
            new = (x for x in _subjects(operation) if x not in self._purged)
            self._purged += tuple(filter(self._has_lost_keys, new))
        has_new_entries = isinstance(operation, c.BulkTransaction) and any(
            not first and last >= "\U0010ffff" for first, last in operation.ranges
        )
        for key in (x.key for x in _changes(operation) if x.key.startswith(STATES)):
            state = self.entry(key)
            if isinstance(operation, c.Delete):
                self._deleted.add(key)
            elif has_new_entries or state is None or summary_of(state).is_blank:
                self._replaced.add(key)

    def _is_replaced(self, agent: str) -> bool:
        key = STATES + agent
        is_certain = key not in self._guessed and key not in self._doubted
        knows_state = not self._is_lost(key) or (is_certain and key in self._deleted)
        is_emptied = f"{ENTRIES}{agent}\0".startswith(self._purged)
        knows_entries = is_emptied or not self._lacks_entries(key)
        return (knows_state and knows_entries) or (is_certain and key in self._replaced)

    def _decide(self, operation: c.Operation, wall: float) -> c.StoreResult:
        if not isinstance(operation, c.Put | c.Delete):
            return super()._change(operation, wall)
        key = operation.key
        expected = operation.expected
        if expected is not None and not self._holds(c.Condition(key, "revision", "=", expected)):
            return c.Conflict(self.revision)
        if isinstance(operation, c.Delete) and self._is_lost(key) and self.entry(key) is None:
            self.revision += 1
            return c.Done(self.revision, c.KeyValue(key, b"", expected or 0, 0, 0, wall))
        return super()._change(replace(operation, expected=None), wall)

    def _holds(self, condition: c.Condition) -> bool:
        key = condition.key
        entry = self.entry(key)
        if entry is None and self._is_lost(key):
            self._has_lost_state.setdefault(key, bool(condition.operand))
            self._is_guess = True
            return True
        holds = super()._holds(condition)
        is_uncertain = key in self._guessed or key in self._doubted
        operand = condition.operand
        if entry is None or condition.field == "version" or isinstance(operand, bytes):
            self._is_guess |= is_uncertain
            return holds
        is_renumbered = min(getattr(entry, condition.field), operand) > self._exact_until
        is_unchanged = (condition.field, condition.relation) == ("revision", "=")
        superseded = self._superseded.get(key, 0)
        if is_unchanged and 0 < operand < superseded + (not is_uncertain):
            self._is_guess |= key in self._doubted
            return False
        # A user may name any number, so only the cluster's own keys are taken on trust.
        is_trusted = is_unchanged and (holds or key < "\1")
        if is_trusted and is_renumbered and operand > superseded and self._writes[key] == 1:
            self._confirmed[key] = operand
            self._guessed.discard(key)
            self._is_guess |= key in self._doubted
            return True
        if not (is_renumbered or is_uncertain):
            return holds
        self._is_guess = True
        if is_trusted:  # or the saves that share a transaction with this one would be lost, too
            self._unrefuted[key] = entry.value
            self._confirmed[key] = max(operand, superseded)
        return is_trusted or holds

    def _note(self, operation: c.Operation, result: c.StoreResult, *, is_done: bool) -> None:
        made = _changes(operation) if is_done else []
        other = operation.otherwise if isinstance(operation, c.Transaction) else ()
        if isinstance(result, c.Transacted) and not is_done:
            made = list(other)
        for change in made:
            if (number := self._confirmed.pop(change.key, None)) is not None:
                self._superseded[change.key] = number
                self._writes[change.key] = 0
            if not change.key.startswith(ENTRIES):  # no condition names an entry's revision
                self._writes[change.key] += isinstance(change, c.Put)
        if not self._is_guess:
            return
        owners = set(map(_owner, _subjects(operation)))
        if not is_done or other:
            self._doubted |= owners
            return
        self._guessed |= owners
        # After a failed group, each save is tried alone. It then replaces only itself.
        self._doubted.update(
            key for key, value in self._unrefuted.items() if c.Put(key, value) not in made
        )

    def _may_be_full(self, keys: Sequence[str]) -> bool:
        """Whether the old cluster, which had the lost keys, may have had no space for these."""
        usage = self.usage
        return self.store_bytes + self._lost_bytes > self.store_bytes_max or any(
            usage.programs.get(name, 0) + lost > usage.quotas.get(name, math.inf)
            for name in dict.fromkeys(map(owner_of, keys))
            if (lost := self._lost_by_program[name])
        )

    def _lacks_entries(self, state: str) -> bool:
        return self._has_lost_keys(f"{ENTRIES}{state.removeprefix(STATES)}\0")

    def _has_lost_keys(self, prefix: str) -> bool:
        return any(first < end_of(prefix) and prefix < end for first, end in self._spans)

    def _is_lost(self, key: str) -> bool:
        may_be_lost = key.startswith(PAGED) and not key.startswith(self._purged)
        return may_be_lost and any(first <= key < end for first, end in self._spans)


def _changes(operation: c.Operation) -> list[c.Put | c.Delete]:
    """The changes of single keys if all conditions hold."""
    if isinstance(operation, c.Put | c.Delete):
        return [operation]
    if isinstance(operation, c.BulkTransaction):
        return operation.changes()
    return list(operation.then) if isinstance(operation, c.Transaction) else []


def _subjects(operation: c.Operation) -> list[str]:
    """The keys and prefixes that a command may change."""
    keys = [change.key for change in _changes(operation)]
    if isinstance(operation, c.Transaction):
        keys += (change.key for change in operation.otherwise)
    elif isinstance(operation, c.Purge):
        keys += operation.prefixes
    elif isinstance(operation, c.DeletePrefix):
        keys.append(operation.prefix)
    return keys


def _owner(key: str) -> str:
    """The state of the agent that has this entry. Any other key stands for itself."""
    if key.startswith(ENTRIES):
        return STATES + key.removeprefix(ENTRIES).lstrip("/").partition("\0")[0]
    return key
