"""`muster run --watch`: deploy a program again whenever its code is saved.

It polls, because that works on every system and in the shared folders of virtual machines. It
compares contents, because a build may write the same files again with each deployment.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final, NoReturn

from muster.agents.commands import packing
from muster.client.errors import Conflict
from muster.control.cli.context import hint_of
from muster_protocol.errors import MusterError, UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context

POLL_INTERVAL_S: Final = 0.25
"""Files must also stay the same for so long, since an editor saves in several steps."""

NO_CODE: Final = re.compile(r"\..*\.sw.|.*~|\.?#.*|.*\.log|nohup\.out|\.DS_Store")
"""Editors and running programs write these files, so they start no deployment."""


class CodeFiles:
    """The files that a deployment sends from a file or a directory."""

    def __init__(self, path: str, without: Collection[str]) -> None:
        """`without`: the real paths of artifacts."""
        self._path = path
        self._without = without
        self._digests: dict[str, tuple[tuple[int, ...], bytes]] = {}
        """By path: the file's metadata when it was read, and its digest."""

    def digests(self) -> dict[str, bytes]:
        """The present digest of each file, by its name in the project."""
        try:
            files = packing.project_files(self._path, self._without)
        except (UsageError, OSError):  # this counts as a change, and the deployment reports it
            return {}
        digests = {}
        for name, path in {**files, "uv.lock": os.path.join(self._path, "uv.lock")}.items():
            if os.path.isfile(path) and not NO_CODE.fullmatch(os.path.basename(name)):
                with contextlib.suppress(OSError):  # an editor is replacing it
                    digests[name] = self._digest(path)
        return digests

    def _digest(self, path: str) -> bytes:
        status = os.stat(path)
        stamp = status.st_ino, status.st_size, status.st_ctime_ns
        if path not in self._digests or self._digests[path][0] != stamp:
            with open(path, "rb") as file:
                self._digests[path] = stamp, hashlib.file_digest(file, "sha256").digest()
        return self._digests[path][1]

    def next_change(self, deployed: dict[str, bytes]) -> dict[str, bytes]:
        """Wait until the files differ from these, and have come to rest. Returns their digests."""
        previous = deployed
        while (present := self.digests()) == deployed or present != previous:
            previous = present
            time.sleep(POLL_INTERVAL_S)
        return present


def watch(args: argparse.Namespace, context: Context, deploy: Callable[[], object]) -> NoReturn:
    """Deploy now and after each change, until Ctrl-C. `deploy` sets `args.replace` once the program
    is stored. Errors: UsageError; Conflict if another program has the name."""
    path = _code_path(args)
    if context.as_json:
        raise UsageError("--watch has no single result: leave out --json")
    if any("=" not in secret for secret in args.secret):
        raise UsageError("--watch reads secrets for each deployment: use --secret NAME=FILE")
    files = CodeFiles(path, [os.path.realpath(each.partition("=")[2]) for each in args.artifact])
    deployed = files.digests()
    while True:
        try:
            _code_path(args)  # without its file, an agent's name would be deployed as a command
            deploy()
        except MusterError as error:
            if isinstance(error, Conflict) and not args.replace:
                raise
            context.terminal.error(str(error), hint_of(error))
        context.terminal.note(f"watching {path}: Ctrl-C ends this, and leaves the program as it is")
        saved = files.next_change(deployed)
        changed, _ = min(saved.items() ^ deployed.items())
        context.terminal.note(f"{changed} has changed")
        deployed = saved


def _code_path(args: argparse.Namespace) -> str:
    """The file or directory that travels to the hosts. Errors: UsageError if there is none."""
    command = args.command[1:] if args.command[:1] == ["--"] else args.command
    path: str = args.pool or args.project
    if not (path or args.image) and command:
        is_sent = args.deps or packing.is_code(command, has_module=bool(args.module))
        path = command[0] if is_sent else ""
    if not path:
        rule = "--watch needs code that muster sends: an agent, --pool or --deps"
        raise UsageError(rule if args.image else packing.why_no_code(command) or rule)
    if not os.path.exists(path):
        raise UsageError(f"{path}: there is no such file")
    return path
