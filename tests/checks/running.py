"""Run checks beside each other, as far as their loads allow, each with a log of its own."""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from checks import skips
from checks.catalog import Check, Load
from checks.results import FAILED_TESTS, Attempt, Folder, Outcome, minutes
from hostkit.needs import search_path
from hostkit.plugin import LOGS_VARIABLE

TIMEOUT_S: Final = 4 * 3600.0
"""The longest soak takes less than half of this."""

CLEANUP_TIMEOUT_S: Final = 120.0
"""An interrupted check has hosts to stop, and disks to unmount."""

NOTE_FAILURE: Final = """
trap : INT
"$@" && exit
code=$?
case $code in 129 | 143) ;; *) echo "exit code $code" >>"$FAILED_TESTS" ;; esac
exit $code
"""
"""The check outlives a killed runner, so it notes its own failure. SIGHUP and SIGTERM are none: a
shutdown sends them to all processes, in any order."""

LANES: Final = 2
FAILURE_LINES: Final = 150

NOT_INHERITED: Final = re.compile(
    r"(GNU)?MAKE.*|MFLAGS|PYTHON(PATH|OPTIMIZE)|PYTEST_.*|MUSTER_SYNC"
)
"""These would make a check differ from the same command in a new shell."""


class Running:
    """One attempt, from its start until `finish`."""

    def __init__(self, check: Check, root: Path, folder: Path, claim: int) -> None:
        self.check = check
        self.folder = folder
        self.began = time.monotonic()
        inherited = {x: value for x, value in os.environ.items() if not NOT_INHERITED.fullmatch(x)}
        ours = {
            "PATH": search_path(),
            "PYTHONUNBUFFERED": "1",
            LOGS_VARIABLE: str(folder),
            skips.VARIABLE: "1",
            skips.FAILURES_VARIABLE: str(folder / FAILED_TESTS),
        }
        with (folder / "log").open("w") as log:
            print(check.command, file=log, flush=True)
            self._process = subprocess.Popen(
                ("sh", "-c", NOTE_FAILURE, "sh", *check.argv),
                cwd=root, env=inherited | ours, stdin=subprocess.DEVNULL, stdout=log,
                stderr=log, pass_fds=[claim], start_new_session=True,
                preexec_fn=_yield_processors if check.load is Load.BACKGROUND else None,
            )  # fmt: skip
        self._pidfd = os.pidfd_open(self._process.pid)

    def fileno(self) -> int:
        """It is readable when the check has ended."""
        return self._pidfd

    def outcome(self) -> Outcome:
        """Its outcome if it were stopped now."""
        code = self._process.poll()
        if (self.folder / FAILED_TESTS).exists():
            return Outcome.FAILED
        if code in (-signal.SIGHUP, -signal.SIGTERM, 128 + signal.SIGHUP, 128 + signal.SIGTERM):
            return Outcome.INTERRUPTED
        if code is not None:
            return Outcome.FAILED if code else Outcome.PASSED
        return Outcome.TIMED_OUT if self.is_overdue() else Outcome.INTERRUPTED

    def is_overdue(self) -> bool:
        return time.monotonic() > self.began + TIMEOUT_S

    def finish(self, outcome: Outcome) -> Attempt:
        """Save the outcome. Press Ctrl-C if it still runs, and then kill what it has left."""
        attempt = Attempt(self.folder, outcome, time.monotonic() - self.began)
        attempt.save()
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGINT)
            select.select([self], [], [], CLEANUP_TIMEOUT_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        os.close(self._pidfd)
        return attempt


def _yield_processors() -> None:
    """Linux shares the time among sessions or among processes, depending on its settings."""
    os.nice(19)
    with contextlib.suppress(OSError):  # this kernel does not group sessions
        Path("/proc/self/autogroup").write_text("19")


def next_check(waiting: Sequence[Check], running: Sequence[Check]) -> Check | None:
    """The check that may start now. One runs in the background, and the others keep their order."""
    background = [check for check in waiting if check.load is Load.BACKGROUND]
    if background and all(check.load is not Load.BACKGROUND for check in running):
        return background[0]
    first = next((check for check in waiting if check.load is not Load.BACKGROUND), None)
    return first if first and sum(x.load for x in (*running, first)) <= LANES else None


def run(
    checks: Sequence[Check],
    root: Path,
    folder: Folder,
    *,
    is_due: Callable[[Check], bool] = lambda _: True,
    verify: Callable[[], None] = lambda: None,
) -> None:
    """Run each check that is due, unless another process does. `verify` raises an error if the
    checkout has changed. A pass then does not count, but a failure does."""
    waiting, running = list(checks), list[Running]()
    try:
        while True:
            while check := next_check(waiting, [each.check for each in running]):
                waiting.remove(check)
                verify()
                with folder.claimed(check.name) as claim:
                    if claim is not None and is_due(check):
                        running.append(Running(check, root, folder.next_attempt(check.name), claim))
            if not running:
                return
            ended, _, _ = select.select(running, [], [], min(TIMEOUT_S, 60.0))
            for each in [x for x in running if x in ended or x.is_overdue()]:
                outcome = each.outcome()
                if outcome is Outcome.PASSED:
                    verify()
                running.remove(each)
                _show(each.check, each.finish(outcome))
    finally:
        outcomes = [each.outcome() for each in running]
        for each, outcome in zip(running, outcomes, strict=True):
            each.finish(Outcome.INTERRUPTED if outcome is Outcome.PASSED else outcome)


def _show(check: Check, attempt: Attempt) -> None:
    log = attempt.folder / "log"
    lines = log.read_text(errors="replace").splitlines()
    print(f"=== {check.name}: {attempt.outcome} after {minutes(attempt.took_s)}")
    if attempt.has_failed:
        print(*lines[-FAILURE_LINES:], f"The whole log is {log}.", sep="\n")
    else:
        print(*lines[-1:])
    print(flush=True)


def interrupt_once() -> None:
    """Raise KeyboardInterrupt for the first signal. make repeats it, during the cleanup."""
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        numbers.append(signal.SIGHUP)

    def interrupt(*_: object) -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    for number in numbers:
        signal.signal(number, interrupt)
