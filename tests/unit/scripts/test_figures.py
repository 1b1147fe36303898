"""The published tables follow from the recorded samples."""

from __future__ import annotations

import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

from testkit.recording import RESULTS, Record, read

ROOT = Path(__file__).parents[3]
figures = SimpleNamespace(**runpy.run_path(str(ROOT / "scripts/figures.py")))


@pytest.mark.parametrize("page", figures.PAGES)
def test_the_published_tables_are_current(page):
    text = (ROOT / page).read_text(encoding="utf-8")
    assert len(figures.MARKED.findall(text)) == text.count("<!-- figures") > 0
    emptied = figures.MARKED.sub(r"\1\3", text)
    assert figures.filled(emptied, read(RESULTS)) == text, "run `make docs`"


@pytest.mark.parametrize(
    ("ours", "theirs", "shown"),
    [
        ([4, 9, 40], [2, 1, 10], "4.00 (2.00 to 9.00)"),
        ([1, 2, 9], [100, 10, 10], "0.20 (0.010 to 0.90)"),
        ([87, 140, 161], [100, 100, 100], "about equal (0.87 to 1.61)"),
        ([800, 999], [1000, 1000], "about equal (0.80 to 1.00)"),
    ],
)
def test_a_ratio_pairs_the_rounds_and_has_no_winner_if_they_disagree(ours, theirs, shown):
    assert figures.ratio(ours, theirs) == shown


@pytest.mark.parametrize(
    ("name", "case", "condition"),
    [
        ("programs", "leader", "three hosts, the leader dies"),
        ("thirty", "killed", "30 hosts with 7 programs, the leader dies"),
        ("crowd", "killed", "900 agents on three overloaded hosts, one host dies"),
    ],
)
def test_the_worst_restart_is_that_of_all_benchmarks(name, case, condition):
    options = {"nodes": 30, "programs": 7, "agents": 900}
    records = {each: Record(options=options) for each in ("programs", "thirty", "crowd")}
    records["thirty"].add("deployed", recovery_s=99)
    for ordinary_s, other_s in ((9, 1), (10, 23), (14, 2)):
        records["programs"].add("killed", recovery_s=ordinary_s)
        records[name].add(case, recovery_s=other_s)
    assert figures.median_and_worst(figures.restarts(records)) == [
        "10.0 s (three hosts, a follower dies; 3 runs)",
        f"23.0 s ({condition}; 3 runs)",
    ]


def test_a_failed_run_is_published_with_its_command():
    options = {"runs": 0, "cells": ["a", "b"], "leader": True, "roles": False, "agents": None}
    records = {"crowd": Record(options=options, failures=["too\nslow"])}
    assert '"--runs 0 --cells a b --leader"` | 0.0 | too slow |' in figures.commands(records)
    assert "Failed benchmarks: crowd." in figures.conditions(records)
