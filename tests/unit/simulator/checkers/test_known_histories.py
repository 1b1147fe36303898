"""Histories with known verdicts: those of other projects, if available, and a few of our own."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from muster_simulator.checkers.explanation import Explanation
from muster_simulator.checkers.history import Verdict
from muster_simulator.checkers.verdict import HistoryResult, check_history
from muster_simulator.histories.reading import read_history

OWN = Path(__file__).parent / "histories"
FOREIGN = os.environ.get("MUSTER_HISTORIES", "")
REASON = "needs the histories of other projects: set MUSTER_HISTORIES to their folder"


def verdicts() -> dict[str, str]:
    """File -> verdict, from the table beside the files."""
    text = Path(FOREIGN, "README.md").read_text(encoding="utf-8")
    return dict(re.findall(r"^\| (\S+\.(?:log|txt)) \| (.+) \|$", text, flags=re.MULTILINE))


def checked(path: Path) -> HistoryResult:
    return check_history(read_history(str(path)))


def shown(result: HistoryResult) -> Explanation:
    assert result.explanation is not None
    return result.explanation


@pytest.mark.slow
@pytest.mark.skipif(not FOREIGN, reason=REASON)
def test_all_histories_of_others_have_their_verdict() -> None:
    expected = verdicts()
    assert len(expected) == 56
    assert {name: str(checked(Path(FOREIGN, name)).verdict) for name in expected} == expected


@pytest.mark.slow
@pytest.mark.skipif(not FOREIGN, reason=REASON)
def test_what_is_wrong_with_those_of_others_fits_a_screen() -> None:
    """Of 80 to 400 operations, at most a dozen are shown."""
    for name, verdict in verdicts().items():
        if verdict == "not linearizable":
            explanation = shown(checked(Path(FOREIGN, name)))
            assert explanation.is_smallest
            assert len(explanation.operations) <= 12, name


@pytest.mark.parametrize(
    "name", ["contended.jsonl", "unknown-seen-later.jsonl", "etcd-right.log", "text-right.edn"]
)
def test_ours_is_linearizable(name: str) -> None:
    assert checked(OWN / name) == HistoryResult(Verdict.LINEARIZABLE)


@pytest.mark.parametrize(
    ("name", "count", "why"),
    [
        ("stale-read.jsonl", 3, "returned 'red', after put colour 'blue' by client c2 was done"),
        ("failed-write-read.jsonl", 1, "returned 'green', which nothing wrote"),
        ("lost-update.jsonl", 3, "No order gives all of these their results"),
        ("etcd-wrong.log", 3, "returned '1', after put register '2' by client 1 was done"),
        ("text-wrong.edn", 3, "without append 7 'b'"),
    ],
)
def test_ours_is_not_linearizable(name: str, count: int, why: str) -> None:
    result = checked(OWN / name)
    assert result.verdict is Verdict.NOT_LINEARIZABLE
    assert why in shown(result).why
    assert len(shown(result).operations) == count
