"""The command line of `make check-change` and `make check-release`.

The exit code is 0 if all chosen checks have passed, 1 if not, 2 if they cannot run, and 130 after
an interruption.
"""

from __future__ import annotations

import argparse
import fnmatch
import os
import re
import sys
import textwrap
from collections.abc import Sequence

from checks import catalog, running, selection, skips
from checks.catalog import Check
from checks.checkout import RECENT_S, CannotCheck, Checkout
from checks.results import Folder, has_passed, table
from testkit.releases import ROOT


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
        checkout.commit(),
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
        print(f"{check.name:24}{textwrap.shorten(check.command, 76)}")
    return arguments.list or running.run_once(checks, checkout.root)


def check_release(checkout: Checkout, arguments: argparse.Namespace) -> bool:
    commit = checkout.commit()
    everything = catalog.release(commit, checkout.test_files())
    checks = narrowed(everything, arguments.only, arguments.job)
    folder = Folder(checkout.root / ".checks" / commit[:12])
    if arguments.list:
        print(f"Commit {commit}")
        print(table({check.name: folder.attempts(check.name) for check in checks}))
        return True
    has_succeeded = running.run_remaining(checks, checkout, folder)
    if missing := sum(not has_passed(folder.attempts(check.name)) for check in everything):
        print(f"\nA release still needs {missing} of its {len(everything)} checks.")
    else:
        print("\nAll have passed. tests/checks/skips.py says why these tests could not run here:")
        print(*skips.expected(), sep="\n")
    return has_succeeded


def main(level: str, *argv: str) -> int:
    arguments = parse(level, argv)
    running.interrupt_once()
    try:
        if not arguments.list and os.geteuid() != 0:
            raise CannotCheck("it needs root, and the packages of .ci/install")
        check = {"change": check_change, "release": check_release}[level]
        return 0 if check(Checkout(ROOT), arguments) else 1
    except (CannotCheck, OSError) as error:
        print(f"make check-{level}: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        hint = "; the same command continues" if level == "release" else ""
        print(f"make check-{level}: interrupted{hint}", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
