"""Run checks, one after the other: they measure deadlines, and each can fill the machine."""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

from acceptance.catalog import search_path
from checks import skips
from checks.catalog import Check
from checks.checkout import Checkout
from checks.results import PASSED, Folder, Result, has_passed, minutes, table

TIMEOUT_S: Final = 7200.0
"""The longest checks take about half of this on a slow machine."""

CLEANUP_TIMEOUT_S: Final = 120.0
"""An interrupted check has hosts to stop, and disks to unmount."""

NOT_INHERITED: Final = re.compile(
    r"(GNU)?MAKE.*|MFLAGS|PYTHON(PATH|OPTIMIZE)|PYTEST_.*|MUSTER_SYNC"
)
"""These would make a check differ from the same command in a new shell."""


def run_once(checks: Sequence[Check], root: Path) -> bool:
    """Run all checks, with their output, and print the table. Returns whether all have passed."""
    attempts: dict[str, list[Result]] = {check.name: [] for check in checks}
    try:
        for check in checks:
            print(f"\n=== {check.name}: {check.command}", flush=True)
            attempts[check.name].append(run(check, root))
    finally:
        print(f"\n{table(attempts)}")
    return all(map(has_passed, attempts.values()))


def run_remaining(checks: Sequence[Check], checkout: Checkout, folder: Folder) -> bool:
    """Run the checks that have not yet passed on this commit, and print the table. Returns whether
    all have passed. Errors: CannotCheck."""
    commit = checkout.commit()
    checkout.require_unchanged(commit)
    with folder.locked() as lock:
        remaining = [check for check in checks if not has_passed(folder.attempts(check.name))]
        print(f"{len(remaining)} of {len(checks)} checks remain. The logs are in {folder.path}.")
        try:
            for check in remaining:
                checkout.require_unchanged(commit)
                print(f"{check.name} ... ", end="", flush=True)
                log = folder.next_log(check.name)
                with log.open("w") as output:
                    print(check.command, file=output, flush=True)
                    result = run(check, checkout.root, output, keep_open=[lock])
                print(f"{result.outcome} after {minutes(result.took_s)}")
                if result.outcome != PASSED:
                    tail = log.read_text(errors="replace").splitlines()[-30:]
                    print(f"The end of {log}:", *tail, sep="\n    ")
                else:
                    checkout.require_unchanged(commit)
                folder.add(check.name, result)
        finally:
            attempts = {check.name: folder.attempts(check.name) for check in checks}
            print(f"\nCommit {commit}\n{table(attempts)}")
    return all(map(has_passed, attempts.values()))


def run(
    check: Check, root: Path, output: IO[str] | None = None, *, keep_open: Sequence[int] = ()
) -> Result:
    environ = {
        name: value for name, value in os.environ.items() if not NOT_INHERITED.fullmatch(name)
    }
    began = time.monotonic()
    process = subprocess.Popen(
        check.argv,
        cwd=root,
        env={**environ, "PATH": search_path(), skips.VARIABLE: "1", "PYTHONUNBUFFERED": "1"},
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        pass_fds=keep_open,
        start_new_session=True,
    )
    try:
        has_ended = _ends_within(process, TIMEOUT_S)
    finally:
        _stop(process)
    outcome = "FAILED" if process.returncode else PASSED
    return Result(outcome if has_ended else "TIMED OUT", time.monotonic() - began)


def _ends_within(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    """`Popen.wait` with a timeout may keep its lock after Ctrl-C, and the next wait then hangs."""
    with open(os.pidfd_open(process.pid), "rb", buffering=0) as pidfd:
        return any(select.select([pidfd], [], [], timeout_s))


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Press Ctrl-C for a check that still runs. Then kill what it has left."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(CLEANUP_TIMEOUT_S)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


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
