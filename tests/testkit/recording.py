"""The option `--record`: save a benchmark's samples and conditions in benchmarks/results.json.

A new record replaces the previous one of the same benchmark. A run that fails is saved too, with
its error, unless you interrupt it. `scripts/figures.py` generates the published tables.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import os
import platform
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import psutil

import muster

RESULTS: Final = Path(__file__).parents[2] / "benchmarks" / "results.json"

ROUND_S_MIN: Final = 3.0
"""In a shorter round, a single pause of the machine decides the ratio."""

BUSY_CORES_MAX: Final = 0.2
"""An idle Linux uses far less, and a single running test far more."""

LOAD_INTERVAL_S: Final = 2.0


class Record(msgspec.Struct, kw_only=True):
    """One run of a benchmark.

    `busy_cores`: the load of the machine before the start. `options`: those that define the run,
    including defaults. `samples`: one value for each round, by case, side and figure.
    """

    date: str = ""
    machine: str = ""
    busy_cores: float = 0.0
    versions: dict[str, str] = {}
    options: dict[str, Any] = {}
    failures: list[str] = []
    samples: dict[str, dict[str, dict[str, list[float]]]] = {}

    def add(self, case: str, side: str = "muster", **figures: float) -> None:
        series = self.samples.setdefault(case, {}).setdefault(side, {})
        for name, value in figures.items():
            series.setdefault(name, []).append(round(value, 4))


def add_record_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record",
        nargs="?",
        const=RESULTS,
        type=Path,
        metavar="FILE",
        help="save the samples, on a quiet machine; default FILE: benchmarks/results.json",
    )


def read(path: Path) -> dict[str, Record]:
    """The records by benchmark."""
    return msgspec.json.decode(path.read_bytes(), type=dict[str, Record])


@contextlib.contextmanager
def recording(
    name: str, arguments: argparse.Namespace, *, round_s: float | None = None
) -> Iterator[Record]:
    """A record to fill, which is saved only with `--record`. `round_s`: None if the benchmark
    times events. Errors: SystemExit if the rounds are too short, or the machine is busy."""
    path = arguments.record
    if path is None:
        yield Record()
        return
    if round_s is not None and round_s < ROUND_S_MIN:
        sys.exit(f"{name}: --record needs rounds of at least {ROUND_S_MIN:g} s")
    busy_cores = round(sum(psutil.cpu_percent(LOAD_INTERVAL_S, percpu=True)) / 100, 2)
    if busy_cores > BUSY_CORES_MAX:
        sys.exit(f"{name}: --record needs a quiet machine, but {busy_cores} cores are busy")
    records = read(path) if path.exists() else {}
    record = Record(
        date=datetime.datetime.now(datetime.UTC).date().isoformat(),
        machine=_machine(),
        busy_cores=busy_cores,
        versions={"muster": muster.__version__, "Python": platform.python_version()},
        options={
            option: value
            for option, value in vars(arguments).items()
            if option not in ("record", "inside", "dir", "logs", "is_timed")
            and (option != "seconds" or getattr(arguments, "is_timed", True))
        },
    )
    try:
        yield record
    except BaseException as error:
        record.failures.append(f"{type(error).__name__}: {error}")
        raise
    finally:
        if not isinstance(sys.exception(), KeyboardInterrupt):
            encoded = msgspec.json.encode(records | {name: record})
            path.write_bytes(msgspec.json.format(encoded) + b"\n")


def _machine() -> str:
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    kernel = ".".join(platform.release().split(".")[:2])
    return (
        f"{os.cpu_count()} cores ({models[0] if models else platform.machine()}), "
        f"{psutil.virtual_memory().total / 2**30:.0f} GiB of memory, Linux {kernel}"
    )
