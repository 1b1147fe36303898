"""Check what a power failure would have left of a real daemon's directory.

`crash_states` replays the calls that strace has recorded. From each possible directory, the
production code must recover everything that the daemon had claimed by then. The check covers the
moments around each change of a name, and some of the others. A file's sync counts when it has
returned. The directory's sync counts when it began, because it need not cover names that other
threads create meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from muster.base.files import LOCK_NAME
from muster.base.records import valid_records
from muster.store.disk.journal import INDEX, TRUNCATE, is_segment
from muster.store.disk.recovery import open_journal
from muster.store.disk.superblock import SnapshotStore, read_superblock
from muster_protocol.errors import StorageCorrupt
from testkit.crash_states import Directory, Operation, Replay, disk_with, remembered_reads
from testkit.strace_calls import CLAIMS, Call
from testkit.strace_claims import Checker

AROUND: Final = 1
"""The number of checked operations before and after each change of a name."""

EVERY: Final = 50
"""One in this many of the other moments is checked too."""


@dataclass
class Tally:
    """How much was checked, and the first error."""

    operations: int = 0
    moments: int = 0
    states: int = 0
    wrong: str | None = None


@dataclass(frozen=True)
class Step:
    """An operation, and what the daemon had claimed before it: a log up to `index`, and a term.
    After a conflict cuts off entries, the claim for them no longer counts."""

    operation: Operation
    log: dict[int, int]
    index: int
    term: int


def replay(calls: list[Call]) -> Tally:
    """Check all calls, up to the first error."""
    with remembered_reads():
        return _replay(calls)


def _replay(calls: list[Call]) -> Tally:
    steps = list(_steps(calls))
    names = [
        at for at, step in enumerate(steps) if step.operation[0] in ("create", "rename", "remove")
    ]
    checked_at = {at + by for at in names for by in range(-AROUND, AROUND + 1)}
    tally = Tally(operations=len(steps))
    model = Replay({})
    for at, step in enumerate(steps):
        if at in checked_at or at % EVERY == 0:
            tally.moments += 1
            seen: list[Directory] = []
            for state in model.states():
                if state in seen:
                    continue
                seen.append(state)
                tally.states += 1
                wrong = _check_recovery(state, step)
                if wrong is not None:
                    tally.wrong = f"{wrong} before operation {at}, {str(step.operation)[:80]}"
                    return tally
        model.do(step.operation)
    return tally


def _steps(calls: list[Call]) -> Iterator[Step]:
    checker = Checker()
    inodes = dict[str, int]()
    index = term = made = 0
    for call in calls:
        checker.check([call])
        if call.name == CLAIMS:
            for line in call.data.decode().splitlines():
                _, kind, term_text, index_text = line.split()
                term = max(term, int(term_text)) if kind != "reply" else term
                index = max(index, int(index_text)) if kind in ("ack", "reply") else index
        elif call.name != LOCK_NAME:
            if call.kind == "write" and is_segment(call.name):
                index = min([index, *_cut_at(call.data)])
            operation = _operation(call, inodes, made)
            made += call.kind == "create"
            if operation is not None:
                yield Step(operation, checker.durable.log, index, term)


def _cut_at(data: bytes) -> list[int]:
    """For each truncation in the written data, the last index that it leaves."""
    records = valid_records(data)[0]
    return [INDEX.unpack(payload)[0] - 1 for kind, payload in records if kind == TRUNCATE]


def _operation(call: Call, inodes: dict[str, int], made: int) -> Operation | None:
    if call.kind == "create":
        inodes[call.name] = made
        return ("create", call.name, made)
    if call.kind == "rename":
        inodes[call.other] = inodes.pop(call.name)
        return ("rename", call.name, call.other)
    if call.kind == "remove":
        return ("remove", call.name) if inodes.pop(call.name, None) is not None else None
    if call.kind == "sync":
        return None if call.name else ("sync-names",)
    if not call.name or call.name not in inodes:
        return None
    inode = inodes[call.name]
    return {
        "write": ("write", inode, call.data),
        "truncate": ("truncate", inode, call.size),
        "synced": ("sync", inode),
    }[call.kind]


def _check_recovery(state: Directory, step: Step) -> str | None:
    """Recover a voter from this directory. Returns what is wrong with it, or None."""
    files = disk_with(state).mount()
    try:
        block = read_superblock(files)
        if block is None:
            return "the founding is forgotten" if step.index or step.term else None
        newest = SnapshotStore(files).newest()
        journal, _ = open_journal(files, block, newest)
    except StorageCorrupt as refusal:
        return f"it refuses to start: {refusal}"
    if journal.getCurrentTerm() < step.term:
        return f"term {journal.getCurrentTerm()} where {step.term} was claimed"
    if journal.last_index < step.index:
        return f"a log up to {journal.last_index} where {step.index} was claimed"
    for _, index, term in journal[:]:
        if index <= step.index and step.log.get(index, term) != term:
            return f"entry {index} of term {term} where it was of term {step.log[index]}"
    return None
