"""The results of checks, their table, and the folder that keeps them between two runs."""

from __future__ import annotations

import contextlib
import fcntl
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from checks.checkout import CannotCheck

PASSED: Final = "passed"


class Result(NamedTuple):
    outcome: str
    took_s: float


Attempts = Mapping[str, Sequence[Result]]
"""The results of each check, the oldest first."""


def has_passed(attempts: Sequence[Result]) -> bool:
    return bool(attempts) and attempts[-1].outcome == PASSED


def table(attempts: Attempts) -> str:
    """A check that has passed only when it was repeated says so, because that is a fault too."""
    rows = [("check", "time", "result")]
    for name, results in attempts.items():
        if results:
            again = f" at attempt {len(results)}" if results[1:] else ""
            rows.append((name, minutes(results[-1].took_s), results[-1].outcome + again))
        else:
            rows.append((name, "", "not run"))
    last = [results[-1] for results in attempts.values() if results]
    passed = sum(map(has_passed, attempts.values()))
    total_s = sum(result.took_s for result in last)
    rows.append(("all", minutes(total_s), f"{passed} of {len(attempts)} passed"))
    width = max(len(name) for name, _, _ in rows)
    return "\n".join(f"{name:{width}} {took:>7}  {outcome}" for name, took, outcome in rows)


def minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


class Folder:
    """The results and logs of one commit."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @contextlib.contextmanager
    def locked(self) -> Iterator[int]:
        """Lock the folders of all commits. A check inherits the descriptor that this gives, so
        the lock holds if it outlives this process."""
        self.path.mkdir(parents=True, exist_ok=True)
        with (self.path.parent / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CannotCheck("a check already runs in this clone") from None
            yield lock.fileno()

    def attempts(self, name: str) -> list[Result]:
        file = self.path / f"{name}.json"
        try:
            return [Result(*row) for row in json.loads(file.read_text())]
        except FileNotFoundError:
            return []
        except (ValueError, TypeError):
            raise CannotCheck(f"{file} is damaged: delete it") from None

    def next_log(self, name: str) -> Path:
        return self.path / f"{name}.{len(self.attempts(name)) + 1}.log"

    def add(self, name: str, result: Result) -> None:
        new = self.path / "new"
        new.write_text(json.dumps([*self.attempts(name), result]))
        new.replace(self.path / f"{name}.json")
