"""The deviations of pysyncobj 0.3.17, and their table in docs/trust/consistency.md.

Each test names the deviation that it shows, and describes in a few words what the stock library and
ours do. The table contains these words only if the test passes: `make update-deviations` runs all
tests and writes the table. Only this module describes each deviation and how muster avoids it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import pytest

Test = Callable[..., Any]

BEGIN: Final = "<!-- deviations: written by `make update-deviations` -->"
END: Final = "<!-- end of deviations -->"


@dataclass(frozen=True, slots=True)
class Deviation:
    """What is wrong in the library, and where and how it is closed on our side."""

    title: str
    closed: str


DEVIATIONS: Final[Mapping[int, Deviation]] = {
    1: Deviation(
        "the commit index covers entries that nobody compared",
        "the commit index covers only entries that were compared with the leader's",
    ),
    2: Deviation(
        "each append deletes all entries after it, even without a conflict",
        "entries that the follower already has are left out of the append",
    ),
    3: Deviation(
        "acknowledgements carry no term",
        "each message carries its sender's term; those of another term are dropped",
    ),
    4: Deviation("a vote counts as often as it arrives", "one vote per voter and election"),
    5: Deviation("term and vote are not stored by default", "muster's own journal stores them"),
    6: Deviation("nothing is synced to disk", "votes and acknowledgements wait for the sync"),
    7: Deviation(
        "an unreadable vote counts as no vote",
        "records have checksums; a node with a damaged one refuses to start",
    ),
    8: Deviation(
        "the journal has no checksums",
        "records have checksums, and marks tell an unfinished write from damage",
    ),
    9: Deviation(
        "the log is deleted if it does not begin at the snapshot",
        "log and snapshot are aligned before the engine starts; it cannot delete the log",
    ),
    10: Deviation(
        "the journal is rewritten in place; an old snapshot deletes newer entries",
        "whole journal files are removed, none is rewritten; old snapshots are not installed",
    ),
    11: Deviation(
        "the stored commit index may lie beyond the end of the log",
        "it is not stored; the snapshot and the leader tell it",
    ),
    12: Deviation(
        "compaction without a snapshot file deletes the data",
        "entries are removed only after the snapshot is on the disk",
    ),
    13: Deviation("an unreadable snapshot is ignored", "snapshots are checked before the start"),
    14: Deviation(
        "a snapshot is acknowledged although its installation failed",
        "a follower acknowledges it after the installation",
    ),
    15: Deviation(
        "a snapshot transfer has no id and no checksum",
        "snapshots use a connection of their own; length and SHA-256 are checked",
    ),
    16: Deviation(
        "an exception while applying a command stops all nodes",
        "applying a command never raises",
    ),
    17: Deviation(
        "an exception in a callback applies the entry twice",
        "the engine gets no callbacks",
    ),
    18: Deviation(
        "its version entries confuse older nodes",
        "never proposed, and dropped on arrival",
    ),
    19: Deviation(
        "commands are numbered by their position in the code",
        "the engine knows one command, which holds muster's operations",
    ),
    20: Deviation(
        "several membership changes can overlap",
        "each change writes the whole list of voters, one change at a time",
    ),
    21: Deviation(
        "a restart forgets an uncommitted membership change",
        "the newest list in the log is in force, committed or not",
    ),
    22: Deviation(
        "new nodes vote at once, and removed ones are not told",
        "new nodes copy the log first; voters that hear a leader ignore other candidates",
    ),
    23: Deviation(
        "nodes of other clusters and emptied nodes can vote",
        "connections name cluster, node and journal; a vote counts only with the right journal",
    ),
    24: Deviation("there is no pre-vote", "a node asks a majority before it starts an election"),
    25: Deviation(
        "an old leader is not told that it was replaced",
        "each node that hears an old leader tells it the new term",
    ),
    26: Deviation(
        "there are no linearizable reads",
        "the leader asks a majority whether it still leads",
    ),
    27: Deviation(
        "followers do not answer while they receive a snapshot",
        "snapshots use a connection of their own, and the follower answers meanwhile",
    ),
    28: Deviation(
        "the leader searches for the last common entry one by one",
        "it goes back a whole term at a time",
    ),
    29: Deviation(
        "some clients never get an answer",
        "each request has a deadline, after which its outcome is `unknown`",
    ),
    30: Deviation(
        "some messages raise an exception half-way",
        "the engine gets checked messages only; after an exception it restarts from the journal",
    ),
    31: Deviation(
        "it sends and applies everything at once",
        "what is in flight, applied or kept in memory at once is limited, and an acknowledgement "
        "does not make it send later entries again",
    ),
    32: Deviation(
        "a snapshot gets its final name before it is complete",
        "this function is not used",
    ),
    33: Deviation("snapshots leave out some attributes", "this function is not used"),
    34: Deviation(
        "it accepts writes during a handover; its locks trust clients' clocks",
        "nothing is proposed during a handover; its locks are not used",
    ),
}


def deviation(number: int, *, stock: str = "", ours: str = "") -> Callable[[Test], Test]:
    """A test of this deviation: what the stock library does in its scenario, and what ours does.
    Empty where the test is not about that side."""

    def mark(test: Test) -> Test:
        marked: Test = pytest.mark.deviation(number, stock=stock, ours=ours)(test)
        # The library does not close its files; ours are closed by their own tests.
        return pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")(marked)

    return mark


@dataclass(frozen=True, slots=True)
class Shown:
    """What one test says, and what became of it: "passed", "xfailed", anything else is bad."""

    number: int
    stock: str
    ours: str
    outcome: str
    reason: str = ""
    """Of an expected failure."""

    @property
    def stock_cell(self) -> str:
        return self.stock and (self.stock if self.outcome != "failed" else "**not shown**")

    @property
    def ours_cell(self) -> str:
        if not self.ours or self.outcome == "passed":
            return self.ours
        return f"**open**: {self.reason}" if self.outcome == "xfailed" else "**not shown**"


def shown_by(marks: Iterable[pytest.Mark], outcome: str | None = None) -> Shown:
    """What a test with these markers says. Without an outcome: what is expected of it."""
    named = {mark.name: mark for mark in marks}
    marker = named["deviation"]
    xfail = named.get("xfail")
    reason = str(xfail.kwargs["reason"]) if xfail else ""
    expected = "xfailed" if xfail else "passed"
    return Shown(
        marker.args[0], marker.kwargs["stock"], marker.kwargs["ours"], outcome or expected, reason
    )


def render(shown: Iterable[Shown]) -> str:
    """The table, with the comments that it stands between."""
    rows = list(shown)
    lines = [
        BEGIN,
        "",
        "| | pysyncobj | seen with the stock library | seen with muster | what muster does |",
        "|---|---|---|---|---|",
    ]
    for number, what in DEVIATIONS.items():
        mine = [row for row in rows if row.number == number]
        stock = "; ".join(filter(None, dict.fromkeys(row.stock_cell for row in mine)))
        ours = "; ".join(filter(None, dict.fromkeys(row.ours_cell for row in mine)))
        cells = (f"D{number}", what.title, stock or "—", ours or "—", what.closed)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, "", END])


def replaced(document: str, table: str) -> str:
    """The document with this table in the place of the one that it has."""
    before, rest = document.split(BEGIN)
    return before + table + rest.split(END)[1]
