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

ROOT = Path(__file__).parents[3]
FILES = sorted(ROOT.glob("benchmarks/[a-z]*.py"))
BENCHMARKS = [path.stem.removeprefix("bench_") for path in FILES]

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


def make(line: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run make without installing anything, and without the variables of a make above."""
    installed = [f"--old-file=.venv/installed{level}" for level in ("", "-test", "-slow")]
    command = ["make", "-s", *installed, *shlex.split(line)]
    environ = {"PATH": os.environ["PATH"], **variables}
    return subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True)


@pytest.mark.slow
def test_each_benchmark_parses_its_arguments() -> None:
    found = [["benchmarks", name] for name in BENCHMARKS if name != "load"]  # it needs its data
    done = subprocess.run(
        [sys.executable, "-c", PARSE_ONLY],
        input=json.dumps(found), cwd=ROOT, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


def test_only_the_command_line_sets_options() -> None:
    assert make("--dry-run sim START=7", SEEDS="1", ONLY="raft").stdout.count(" --") == 1


@pytest.mark.parametrize(
    ("target", "added"), [("demo", []), ("deb", []), ("test-quick", ["test"]), ("lint", ["test"])]
)
def test_a_target_installs_only_what_it_needs(target: str, added: list[str]) -> None:
    shown = make(f"--dry-run {target} VENV=absent").stdout
    assert "scripts/install" in shown
    assert re.findall(r"requirements-(\w+)\.lock", shown) == added


def test_the_help_fits_one_screen() -> None:
    lines = make("help").stdout.splitlines()
    assert 10 < len(lines) < 24, "the prompt needs a line, too"
    assert max(map(len, lines)) < 80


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
        ("acceptance NAME=data FULL=yes", "FULL is 1"),
        ("acceptance NAME=nothing", "there is no test 'nothing'"),
    ],
)
def test_a_mistake_is_refused_in_the_first_line(line: str, says: str) -> None:
    done = make(line)
    assert done.returncode != 0
    assert says in done.stderr.splitlines()[0]
