"""The targets of the Makefile lead to programs that exist, and that take their options."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from acceptance.catalog import TESTS

ROOT = Path(__file__).parents[3]
FILES = sorted(ROOT.glob("benchmarks/[a-z]*.py"))
BENCHMARKS = [path.stem.removeprefix("bench_") for path in FILES]

OLD_TARGETS = """
bench-agents ROUNDS=2 SECONDS=7 AGENTS=64 CELLS="1/1 64/1" RELEASE=1
bench-carts CARTS=70 ROUNDS=2
bench-copy MIB=7
bench-crowd AGENTS=70 RUNS=2 LEADER=1
bench-data ONLY=moves,killed DATABASE=redis RUNS=3 SEED=7
bench-detectors DATA=series LEAKS=7
bench-discovery RUNS=2 SEED=7
bench-etcd ROUNDS=2 SECONDS=7 CELLS="1/3 256/each" BYTES=70 AT=all DELAYS="watch-1-away lock-2"
bench-failover RUNS=7
bench-faults ONLY=clock,packets
bench-group FAULTS=2 SEED=7
bench-idle ROUNDS=2 SECONDS=7 KILLS=4
bench-lag SECONDS=7
bench-load DATA=series
bench-locks RUNS=2 WITHIN=70 FAULTS="killed cut"
bench-month
bench-move MOVES=7
bench-names MOVES=2 KILLS=4 RATE=70 SEED=7
bench-orders ORDERS=70 KILLS=2 SEED=7
bench-pictures
bench-placement NODES=7 AGENTS=70
bench-programs RUNS=2 FAULTS="cut killed" PROGRAMS=7
bench-queue JOBS=70 HOSTS=2 WORKERS=4 SEED=7 ROUNDS=3
bench-quiet FOR=7m
bench-reads ROUNDS=7
bench-shared MINUTES=7
bench-sim
bench-snapshot KEYS=70 BYTES=7 ROUNDS=2
bench-start TURNS=7
bench-told ONLY=clock,disk
bench-transfer RUNS=7
bench-variables RUNS=7
""".strip().splitlines()

PARSE_ONLY = """
import argparse, json, os, runpy, sys

class Parsed(Exception):
    pass

def parse_only(parser, parse=argparse.ArgumentParser.parse_args):
    parse(parser)
    raise Parsed

def run(words):
    is_module = words[0] == "-m"
    sys.argv = words[is_module:]
    (runpy.run_module if is_module else runpy.run_path)(sys.argv[0], run_name="__main__")

argparse.ArgumentParser.parse_args = parse_only
os.execv = lambda _python, words: run(words[1:])
sys.path[:0] = ["benchmarks", "tests"]
for words in json.load(sys.stdin):
    try:
        run(words)
    except Parsed:
        continue
    except SystemExit:
        pass
    sys.exit(f"not parsed: {words}")
"""
"""Runs each command until it has parsed its arguments, all in one process to save time."""


def make(line: str) -> subprocess.CompletedProcess[str]:
    """Run make without installing anything, and without the variables of a make above."""
    command = ["make", "-s", "-o", ".venv/installed", *shlex.split(line)]
    environ = {"PATH": os.environ["PATH"]}
    return subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True)


def commands(line: str) -> list[list[str]]:
    """The arguments of each Python that make would start."""
    shown = make(f"--dry-run {line}")
    assert shown.returncode == 0, shown.stderr
    recipes = shown.stdout.replace("\\\n", " ").splitlines()
    return [shlex.split(recipe.partition("bin/python ")[2]) for recipe in recipes if recipe]


@pytest.mark.slow
def test_each_benchmark_acceptance_test_and_old_target_parses_its_arguments() -> None:
    found = [argv for line in OLD_TARGETS for argv in commands(line)]
    assert len(found) == len(OLD_TARGETS) + 2, "bench-etcd and bench-queue have two"
    found += [["benchmarks", name] for name in BENCHMARKS if name != "load"]  # it needs its data
    found += [["-m", f"acceptance.{name}", *test.short.split()] for name, test in TESTS.items()]
    done = subprocess.run(
        [sys.executable, "-c", PARSE_ONLY],
        input=json.dumps(found), cwd=ROOT, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


def test_an_old_target_passes_on_each_of_its_variables() -> None:
    for line in OLD_TARGETS:
        passed = [word for argv in commands(line) for word in argv]
        for name, _, value in (each.partition("=") for each in shlex.split(line)[1:]):
            wanted = [f"--{name.lower()}"] if name in ("RELEASE", "LEADER") else value.split()
            assert set(wanted) <= set(passed), f"{line}: {name}"


@pytest.mark.parametrize(("only", "name"), [("puts", "etcd"), ("watches", "watches")])
def test_the_old_target_for_etcd_runs_one_half(only: str, name: str) -> None:
    assert commands(f"bench-etcd ONLY={only}") == [["benchmarks", name]]


@pytest.mark.parametrize(("only", "name"), [("killed", "queue"), ("rates", "jobs")])
def test_the_old_target_for_queues_runs_one_half(only: str, name: str) -> None:
    assert [argv[1] for argv in commands(f"bench-queue ONLY={only}")] == [name]


def test_the_help_fits_one_screen_and_has_no_old_target() -> None:
    lines = make("help").stdout.splitlines()
    assert 10 < len(lines) < 24, "the prompt needs a line, too"
    assert max(map(len, lines)) < 80
    assert not [line for line in lines if "bench-" in line]


def test_each_target_is_in_the_help_or_in_contributing() -> None:
    targets = re.findall(r"^([a-z-]+):(?!=)(?!.*##)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    text = (ROOT / "CONTRIBUTING.md").read_text()
    assert [target for target in targets if f"`make {target}`" not in text] == []


def test_bench_lists_each_benchmark_on_one_line() -> None:
    listed = make("bench").stdout.partition("\n\n")[0].splitlines()
    assert [line.split()[0] for line in listed] == sorted(BENCHMARKS)
    assert [line for line in listed if len(line) > 80 or not line.endswith(".")] == []


def test_no_benchmark_shadows_a_module() -> None:
    taken = {*sys.stdlib_module_names, *(path.name for path in ROOT.glob("tests/*"))}
    assert [path.name for path in FILES if path.stem in taken] == []


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("bench NAME=nothing", "there is no benchmark 'nothing'"),
        ("bench NAME=etcd ROUNDS=1", "ROUNDS has no effect"),
        ("bench NAME=etcd FULL=1", "FULL has no effect"),
        ("bench ARGS=--rounds", "ARGS needs a NAME"),
        ("acceptance NAME=data ONLY=moves", "ONLY has no effect"),
    ],
)
def test_a_mistake_is_refused_in_the_first_line(line: str, says: str) -> None:
    done = make(line)
    assert done.returncode != 0
    assert says in done.stderr.splitlines()[0]
