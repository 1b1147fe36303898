"""Run the acceptance tests one after the other, and print a summary: `make acceptance`.

The arguments are make's NAME, FULL and ARGS. NAME chooses one test, and FULL=1 the full form. ARGS
are more options for that one test. The exit code is 1 unless each test ran and passed: a machine
that lacks a program must not look like one on which all is well.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Final

from acceptance.catalog import TESTS, lacking

PASSED: Final = "passed"


def command(name: str, options: Sequence[str], *, is_full: bool) -> list[str]:
    short = [] if is_full else TESTS[name].short.split()
    return [sys.executable, "-u", "-m", f"acceptance.{name}", *short, *options]


def run(argv: Sequence[str]) -> int:
    """The exit code of a test. After a signal, wait until it has removed its hosts, and end."""
    received = []
    with subprocess.Popen(argv) as test:

        def interrupt(number: int, _frame: object) -> None:
            received.append(number)
            if number == signal.SIGTERM:  # Ctrl-C has reached the test already
                test.terminate()

        before = {each: signal.signal(each, interrupt) for each in (signal.SIGINT, signal.SIGTERM)}
        code = test.wait()
    for number, handler in before.items():
        signal.signal(number, handler)
    if received:
        sys.exit(128 + received[0])
    return code


def outcome(name: str, options: Sequence[str], *, is_full: bool) -> str:
    if why := lacking(name):
        return f"NOT RUN: {why}"
    argv = command(name, options, is_full=is_full)
    print(f"\n=== {' '.join([name, *argv[4:]])}", flush=True)
    code = run(argv)
    return f"FAILED with exit code {code}" if code else PASSED


def mistake(name: str, full: str, options: Sequence[str]) -> str:
    if name and name not in TESTS:
        return f"there is no test {name!r}; there are {', '.join(TESTS)}"
    if full not in ("", "0", "1"):
        return "FULL is 1 for the full form, or 0"
    return "ARGS needs a NAME" if options and not name else ""


def main(name: str = "", full: str = "", *options: str) -> int:
    if why := mistake(name, full, options):
        print(f"make acceptance: {why}", file=sys.stderr)
        return 2
    if {"-h", "--help"} & set(options):
        return run(command(name, options, is_full=True))
    rows = []
    for each in [name] if name else [key for key, test in TESTS.items() if not test.is_by_name]:
        began = time.monotonic()
        rows.append((each, outcome(each, options, is_full=full == "1"), time.monotonic() - began))
    print()
    for each, result, took_s in rows:
        print(f"{each:8}{took_s:6.0f} s  {result}")
    passed = sum(result == PASSED for _, result, _ in rows)
    print(f"{passed} of {len(rows)} passed")
    return 0 if passed == len(rows) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
