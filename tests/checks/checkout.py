"""What the checks need to know of the checkout: its commit, its changes and its tests."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

RECENT_S: Final = 3 * 3600
"""Without a base, a change consists of the commits that are at most so much older than the last,
and of those that origin/main lacks."""


class CannotCheck(Exception):
    """The checks cannot begin or go on. The message says why."""


class Checkout:
    def __init__(self, root: Path) -> None:
        self.root = root

    def commit(self) -> str:
        return self._git("rev-parse", "HEAD")

    def number_of_commits(self) -> int:
        if self._git("rev-parse", "--is-shallow-repository") == "true":
            raise CannotCheck("this clone lacks the earlier releases: git fetch --unshallow")
        return int(self._git("rev-list", "--count", "HEAD"))

    def base(self, named: str | None) -> str:
        """The last commit before the change."""
        if named:
            return self._git("merge-base", "--end-of-options", named, "HEAD")
        until = int(self._git("log", "-1", "--format=%ct")) - RECENT_S
        newest = "rev-list", "-1", "--first-parent", "HEAD"
        base = self._git(*newest, f"--min-age={until}") or self._git(*newest, "--max-parents=0")
        landed = self._git("for-each-ref", "--format=%(objectname)", "refs/remotes/origin/main")
        return self._git("merge-base", base, landed or base)

    def changed_since(self, commit: str) -> list[str]:
        """The paths that differ, committed or not. A moved file counts in both places."""
        tracked = self._git("diff", "--name-only", "--no-renames", "-z", commit, "--")
        new = self._git("ls-files", "--others", "--exclude-standard", "-z")
        return sorted(filter(None, (tracked + new).split("\0")))

    def require_unchanged(self, commit: str) -> None:
        if changed := self.changed_since(commit):
            raise CannotCheck(f"{changed[0]} differs from {commit[:8]}: commit it, or undo that")

    def test_files(self) -> list[str]:
        """Any of them may have slow tests. To ask pytest would take half a minute."""
        found = [*self.root.glob("tests/**/test_*.py"), *self.root.glob("examples/**/test_*.py")]
        return sorted(str(path.relative_to(self.root)) for path in found)

    def _git(self, *arguments: str) -> str:
        done = subprocess.run(["git", *arguments], cwd=self.root, capture_output=True, text=True)
        if done.returncode:
            reason = done.stderr.partition("\n")[0]
            raise CannotCheck(f"git {arguments[0]} has failed: {reason}")
        return done.stdout.rstrip("\n")
