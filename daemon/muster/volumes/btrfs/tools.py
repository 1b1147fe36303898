"""Runs btrfs-progs and util-linux. All functions block."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from muster.base.linux import memfd_create
from muster_protocol.errors import LocalError

PACKAGES: Final = {
    "btrfs": "btrfs-progs",
    "mkfs.btrfs": "btrfs-progs",
    "losetup": "util-linux",
    "setpriv": "util-linux",
}

MESSAGE_CHARS_MAX: Final = 300


def search_path() -> str:
    """The PATH of cron and of `su` lacks the administrator's programs."""
    return os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin"


class Child:
    """A running program."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        self.process = process
        self._name = name
        self._errors = errors

    def wait(self) -> str:
        """Wait for its end. Returns why it has failed; "" if it has not."""
        if not (code := self.process.wait()):
            return ""
        self._errors.seek(0)
        message = " ".join(self._errors.read().decode(errors="replace").split())
        return message[-MESSAGE_CHARS_MAX:] or f"{self._name} ended with exit code {code}"


@contextlib.contextmanager
def started(
    *argv: str | Path, stdin: int = subprocess.DEVNULL, stdout: int = subprocess.DEVNULL
) -> Iterator[Child]:
    """Start a program, which is killed when this block or this thread ends. Errors: OSError."""
    with (
        os.fdopen(memfd_create("errors"), "w+b") as errors,
        subprocess.Popen(  # noqa: S603 (our own argv)
            ["setpriv", "--pdeathsig", "KILL", *argv],  # noqa: S607 (each host has its own)
            stdin=stdin,
            stdout=stdout,
            stderr=errors,
            bufsize=0,
            env={**os.environ, "PATH": search_path()},
        ) as process,
    ):
        try:
            yield Child(str(argv[0]), process, errors)
        finally:
            process.kill()


def run(*argv: str | Path) -> bytes:
    """Return the output of a program. Errors: LocalError with its message, OSError."""
    with started(*argv, stdout=subprocess.PIPE) as child:
        output, _ = child.process.communicate()
        if reason := child.wait():
            raise LocalError(reason)
    return output


def exit_code(*argv: str | Path) -> int:
    with started(*argv) as child:
        return child.process.wait()
