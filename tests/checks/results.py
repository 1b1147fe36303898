"""The attempts of checks, and the folder that keeps them with their logs.

A failed attempt blocks the release until a commit settles it with the trailer `Settles: ATTEMPT`.
That commit is the fix. If the cause lies outside the repository, it is an empty commit, which must
also have the trailer `Evidence:`. Results belong to a Git tree, so they survive an empty commit.
"""

from __future__ import annotations

import contextlib
import enum
import fcntl
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from checks.checkout import CannotCheck

FAILED_TESTS: Final = "failed-tests"
"""pytest writes this file as soon as a test fails, so that no interruption can hide the failure."""

REASON_LINES: Final = 12
REASON_LENGTH_MAX: Final = 600


class Outcome(enum.StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    TIMED_OUT = "TIMED OUT"
    INTERRUPTED = "interrupted"
    """Or it still runs."""


class Attempt(NamedTuple):
    """`folder` has its log, and is called TREE/CHECK.NUMBER."""

    folder: Path
    outcome: Outcome
    took_s: float = 0.0

    @property
    def name(self) -> str:
        return f"{self.folder.parent.name}/{self.folder.name}"

    @property
    def has_failed(self) -> bool:
        return self.outcome in (Outcome.FAILED, Outcome.TIMED_OUT)

    def reasons(self) -> list[str]:
        """The first lines of the errors of its tests, which pytest marks with an E."""
        file = self.folder / FAILED_TESTS
        lines = file.read_text(errors="replace").splitlines() if file.exists() else []
        return [line[:REASON_LENGTH_MAX] for line in lines if line.startswith("E ")][:REASON_LINES]

    def save(self) -> None:
        with (self.folder / "new").open("w") as file:
            json.dump([self.outcome, self.took_s], file)
            file.flush()
            os.fsync(file.fileno())
        (self.folder / "new").replace(self.folder / "result.json")


def _load(folder: Path) -> Attempt:
    file = folder / "result.json"
    try:
        outcome, took_s = json.loads(file.read_text())
        return Attempt(folder, Outcome(outcome), took_s)
    except FileNotFoundError:  # its runner was killed, or still runs
        has_failed = (folder / FAILED_TESTS).exists()
        return Attempt(folder, Outcome.FAILED if has_failed else Outcome.INTERRUPTED)
    except (ValueError, TypeError):
        raise CannotCheck(f"{file} is damaged: delete it") from None


def has_passed(attempts: Sequence[Attempt]) -> bool:
    return any(attempt.outcome is Outcome.PASSED for attempt in attempts)


def table(attempts: Mapping[str, Sequence[Attempt]]) -> str:
    """`attempts`: those of each check, the oldest first."""
    rows = [("check", "time", "result")]
    for name, results in attempts.items():
        failures = sum(attempt.has_failed for attempt in results[:-1])
        outcome = f"{results[-1].outcome}" if results else "not run"
        again = f" after {failures} failed" if failures else ""
        rows.append((name, minutes(results[-1].took_s) if results else "", outcome + again))
    width = max(len(name) for name, _, _ in rows)
    passed = sum(map(has_passed, attempts.values()))
    failed = sum(x[-1].has_failed for x in attempts.values() if x)
    lines = [f"{name:{width}} {took:>7}  {outcome}" for name, took, outcome in rows]
    return "\n".join([*lines, f"{passed} passed, {failed} failed"])


def minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


class Folder:
    """The attempts on one tree. Those on other trees lie beside it."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @contextlib.contextmanager
    def claimed(self, name: str) -> Iterator[int | None]:
        """Keep other processes from running this check; None if one runs it. The check inherits
        the descriptor, so the claim holds until its processes have ended."""
        self.path.mkdir(parents=True, exist_ok=True)
        with (self.path / f".{name}").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                yield None
            else:
                yield lock.fileno()

    def attempts(self, name: str) -> list[Attempt]:
        folders = sorted(self.path.glob(f"{name}.*[0-9]"), key=lambda path: int(path.suffix[1:]))
        return list(map(_load, folders))

    def next_attempt(self, name: str) -> Path:
        folder = self.path / f"{name}.{len(self.attempts(name)) + 1}"
        folder.mkdir()
        return folder

    def all_failures(self) -> list[Attempt]:
        """The failed attempts on all trees. A new commit does not make them go away."""
        attempts = map(_load, sorted(self.path.parent.glob("*/[!.]*.*[0-9]")))
        return [attempt for attempt in attempts if attempt.has_failed]
