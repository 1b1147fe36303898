"""What the checks need to know of the checkout: its commit, its changes and its tests."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from hostkit.plugin import FOLDERS

RECENT_S: Final = 3 * 3600
"""Without a base, a change consists of the commits that are at most so much older than the last,
and of those that origin/main lacks."""


class CannotCheck(Exception):
    """The checks cannot begin or go on. The message says why."""


class Checkout:
    def __init__(self, root: Path) -> None:
        self.root = root

    def tree(self) -> str:
        """The name of the files of HEAD, which an empty commit does not change."""
        return self._git("rev-parse", "HEAD^{tree}")[:12]

    def results(self) -> Path:
        """The folder for the results of checks. All worktrees of a clone share it, and `git clean`
        leaves it alone."""
        return (self.root / self._git("rev-parse", "--git-common-dir")).resolve() / "checks"

    def settlements(self) -> dict[str, str]:
        """The failed attempts that HEAD's history has settled, each with its commit's subject."""
        trailer = "%(trailers:key={},valueonly,unfold,separator=%x20)".format
        fields = "%x00".join(["%h", "%s", trailer("Settles"), trailer("Evidence")])
        found = {}
        for line in self._git("log", "--grep=^Settles:", f"--format={fields}").splitlines():
            commit, subject, attempts, evidence = line.split("\0")
            if evidence or self._git("diff", "--name-only", f"{commit}~", commit):
                found |= dict.fromkeys(attempts.split(), f"{commit} {subject}")
        return found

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

    def require_unchanged(self, tree: str) -> None:
        if changed := self.changed_since(tree):
            raise CannotCheck(f"{changed[0]} is not as it was committed: commit it, or undo that")

    def test_files(self) -> list[str]:
        """All but those on real hosts. Any may have slow tests; to ask pytest would take long."""
        found = [*self.root.glob("tests/**/test_*.py"), *self.root.glob("examples/**/test_*.py")]
        files = (str(path.relative_to(self.root)) for path in found)
        return sorted(file for file in files if not file.startswith(FOLDERS))

    def _git(self, *arguments: str) -> str:
        done = subprocess.run(["git", *arguments], cwd=self.root, capture_output=True, text=True)
        if done.returncode:
            reason = done.stderr.partition("\n")[0]
            raise CannotCheck(f"git {arguments[0]} has failed: {reason}")
        return done.stdout.rstrip("\n")
