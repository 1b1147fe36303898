"""The command line of `make check-change`, `make check-release` and `make check-soak`.

The exit code is 0 if all chosen checks have passed, and no failed attempt blocks the release. It is
1 if not, 2 if they cannot run, and 130 after an interruption.
"""

from __future__ import annotations

import argparse
import contextlib
import fnmatch
import functools
import os
import re
import shutil
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from typing import Final

from checks import catalog, running, selection, skips
from checks.catalog import Check
from checks.checkout import RECENT_S, CannotCheck, Checkout
from checks.results import Folder, has_passed, minutes, table
from testkit.releases import ROOT

HOW_TO_SETTLE: Final = """
A failed attempt blocks the release, and its check does not run again on the same files. Commit the
fix with the trailer `Settles: ATTEMPT`. If the cause lies outside the repository, record it:
    git commit --allow-empty --trailer 'Settles: ATTEMPT' --trailer 'Evidence: WHAT SHOWS IT'"""


def parse(level: str, argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"make check-{level}")
    add = parser.add_argument
    add("--list", action="store_true", help="show the checks, and run none")
    add("--only", metavar="NAMES", help="only these checks, such as kernel,systemd or slow-3")
    add("--job", type=_job, default=(0, 1), metavar="K/N", help="job K of N machines, from 0")
    if level == "change":
        recent = f"{RECENT_S // 3600} hours before HEAD, or origin/main if that is older"
        add("--base", metavar="COMMIT", help=f"where the change begins; default: {recent}")
        turns = {"type": int, "choices": range(selection.TURNS), "metavar": "N"}
        add("--turn", **turns, help="the rotating part; default: by the number of commits")
    return parser.parse_args(argv)


def _job(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or int(match[1]) >= int(match[2]):
        raise argparse.ArgumentTypeError("write K/N with K below N, such as 0/3")
    return int(match[1]), int(match[2])


def narrowed(checks: Sequence[Check], only: str | None, job: tuple[int, int]) -> list[Check]:
    """`only` has the names of checks, or the first word of several. Errors: CannotCheck."""
    names = [check.name for check in checks]
    wanted = set(names) if only is None else set()
    for word in () if only is None else only.split(","):
        found = [word] if word in names else fnmatch.filter(names, f"{word}-*")
        if not found:
            raise CannotCheck(f"there is no check {word!r}; ARGS=--list shows them")
        wanted.update(found)
    index, count = job
    if chosen := [check for check in checks if check.name in wanted][index::count]:
        return chosen
    raise CannotCheck(f"there are too few checks for {count} jobs")


def check_change(checkout: Checkout, arguments: argparse.Namespace) -> bool:
    base = checkout.base(arguments.base)
    turn = checkout.number_of_commits() if arguments.turn is None else arguments.turn
    choice = selection.choose(
        checkout.tree(),
        changed=checkout.changed_since(base),
        test_files=checkout.test_files(),
        turn=turn % selection.TURNS,
    )
    checks = narrowed(choice.checks, arguments.only, arguments.job)
    print(f"The change begins after commit {base[:8]}.")
    if not arguments.base:
        print("That includes all recent commits. `--base origin/main` chooses only your own.")
    print(f"{choice.explanation}\n")
    for check in checks:
        print(f"{check.name:32}{textwrap.shorten(check.command, 68)}")
    if arguments.list:
        return True
    folder = Folder(checkout.root / "build/checks" / str(os.getpid()))
    shutil.rmtree(folder.path, ignore_errors=True)
    print(f"\nThe logs are in {folder.path}.\n", flush=True)
    with _summary(checks, folder):
        running.run(checks, checkout.root, folder)
    return all(has_passed(folder.attempts(check.name)) for check in checks)


@contextlib.contextmanager
def _summary(checks: Sequence[Check], folder: Folder) -> Iterator[None]:
    began = time.monotonic()
    try:
        yield
    finally:
        # A system that keeps only the end of a log must still show why a check has failed.
        for check in checks:
            for attempt in folder.attempts(check.name)[-1:]:
                sys.stdout.writelines(f"{check.name}: {line}\n" for line in attempt.reasons())
        print(f"This run took {minutes(time.monotonic() - began)}.")
        print(table({check.name: folder.attempts(check.name) for check in checks}))


def run_remaining(checks: Sequence[Check], checkout: Checkout, *, only_lists: bool = False) -> bool:
    """Run the checks that have neither passed nor an unsettled failure on this tree. Returns
    whether all have passed, and all failures on any tree are settled. Errors: CannotCheck."""
    tree = checkout.tree()
    folder = Folder(checkout.results() / tree)
    settled = checkout.settlements()

    def is_due(check: Check) -> bool:
        attempts = folder.attempts(check.name)
        return not has_passed(attempts) and all(x.name in settled for x in attempts if x.has_failed)

    remaining = list(filter(is_due, checks))
    print(f"{len(remaining)} of {len(checks)} checks can run. Their logs go to {folder.path}.\n")
    if only_lists:
        print(table({check.name: folder.attempts(check.name) for check in checks}))
    else:
        with _summary(checks, folder):
            verify = functools.partial(checkout.require_unchanged, tree)
            running.run(remaining, checkout.root, folder, is_due=is_due, verify=verify)
    failures = folder.all_failures()
    for failure in failures:
        verdict = f"settled by {settled[failure.name]}" if failure.name in settled else "IT BLOCKS"
        print(f"Failed attempt {failure.name}: {verdict}")
    if is_blocked := any(failure.name not in settled for failure in failures):
        print(HOW_TO_SETTLE)
    return not is_blocked and all(has_passed(folder.attempts(check.name)) for check in checks)


def check_release(checkout: Checkout, arguments: argparse.Namespace) -> bool:
    tree = checkout.tree()
    everything = catalog.release(tree, checkout.test_files())
    checks = narrowed(everything, arguments.only, arguments.job)
    has_succeeded = run_remaining(checks, checkout, only_lists=arguments.list)
    folder = Folder(checkout.results() / tree)
    if missing := sum(not has_passed(folder.attempts(check.name)) for check in everything):
        print(f"\nA release still needs {missing} of its {len(everything)} checks.")
    elif has_succeeded:
        print("\nAll have passed. tests/checks/skips.py says why these tests could not run here:")
        print(*skips.expected(), sep="\n")
    return has_succeeded or arguments.list


def check_soak(checkout: Checkout, arguments: argparse.Namespace) -> bool:
    checks = narrowed(catalog.soak(checkout.tree()), arguments.only, arguments.job)
    return run_remaining(checks, checkout, only_lists=arguments.list) or arguments.list


def main(level: str, *argv: str) -> int:
    arguments = parse(level, argv)
    running.interrupt_once()
    try:
        if not arguments.list and os.geteuid() != 0:
            raise CannotCheck("it needs root, and the packages of .ci/install")
        check = {"change": check_change, "release": check_release, "soak": check_soak}[level]
        return 0 if check(Checkout(ROOT), arguments) else 1
    except (CannotCheck, OSError) as error:
        print(f"make check-{level}: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        hint = "; the same command continues" if level != "change" else ""
        print(f"make check-{level}: interrupted{hint}", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
