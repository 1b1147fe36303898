"""Loads a dump on the primary's host. Stock programs unpack it, and psql runs `DumpScript`."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO, Final

from muster.postgres.server.place import PSQL, run_tool
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.dumps import BEGINNING, DumpScript

UNPACKERS: Final = (
    (0, b"PGDMP", ("pg_restore", "--create", "--file=-")),
    (0, b"\x1f\x8b", ("gzip", "-dc")),
    (0, b"BZh", ("bzip2", "-dc")),
    (0, b"\xfd7zXZ", ("xz", "-dc")),
    (0, b"\x28\xb5\x2f\xfd", ("zstd", "-dc")),
    (0, b"\x04\x22\x4d\x18", ("lz4", "-dc")),
    (257, b"ustar\0", ("pg_restore", "--create", "--file=-", "--format=tar")),
)
"""The offset and the bytes by which a format is known, and the program that reads it."""

FAILED_STATEMENT: Final = 3
"""The exit code of psql. After another, as for a lost connection, it may have committed."""

HEAD_BYTES: Final = 512
BUFFER_BYTES: Final = 2**16

LACKS_SETTINGS: Final = (
    "this dump lacks the database's settings, such as search_path and timezone: "
    "pg_dump writes them only with --create or --format=custom"
)

IF_NEWER: Final = (
    "; if a newer pg_dump than the server's wrote this dump, load the output of that release's "
    "`pg_restore --create -f - DUMP`"
)

_MESSAGE: Final = re.compile(r"^psql:<stdin>:(\d+): ", re.MULTILINE)


def load(database: str, source: int) -> list[str]:
    """Load the dump from this file descriptor. Returns warnings. Errors: LocalError, OSError."""
    if not run_tool(*PSQL, text=f"SELECT 1 FROM pg_database WHERE datname = '{database}'"):  # noqa: S608 (a checked name)
        raise LocalError(f"there is no database {database}: create it with muster postgres add")
    script = DumpScript(database)
    options = f"--dbname={database}", "--set=VERBOSITY=terse", f"--output={os.devnull}"
    argv = *PSQL, *options, "--file=-"
    with contextlib.ExitStack() as stack:
        psql = _Tool(stack, argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        assert psql.process.stdin is not None
        with contextlib.suppress(BrokenPipeError), psql.process.stdin as pipe:  # psql says why
            pipe.write(BEGINNING.format(owner=database).replace("\n", " ").encode())
            pipe.writelines(script.pieces(_sql_lines(stack, source)))
        code, messages = psql.wait()
    _, *parts = _MESSAGE.split(messages)
    texts = [" ".join(text.split()) for text in parts[1::2]]
    if code:
        reason = f"line {parts[-2]}: {texts[-1]}" if parts else " ".join(messages.split())
        outcome = "nothing was loaded" if code == FAILED_STATEMENT else f"psql exited with {code}"
        raise LocalError(f"{outcome}: {reason}")
    warnings = [text.removeprefix("WARNING: ") for text in dict.fromkeys(texts)]
    return warnings if script.has_settings else [*warnings, LACKS_SETTINGS]


def _sql_lines(stack: contextlib.ExitStack, source: int) -> Iterator[bytes]:
    """The lines of a dump in any format. They end only if all its checksums are right."""
    head = b""
    while len(head) < HEAD_BYTES and (more := os.read(source, HEAD_BYTES - len(head))):
        head += more
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", BUFFER_BYTES) as dump:
        with os.fdopen(writing, "wb", 0) as whole:  # a pipe cannot be read twice
            whole.write(head)
            _Tool(stack, ("cat",), stdin=source, stdout=whole)
        argv = next((argv for at, magic, argv in UNPACKERS if head.startswith(magic, at)), None)
        if argv is None:
            yield from dump
            return
        tool = _Tool(stack, argv, stdin=dump, stdout=subprocess.PIPE)
        assert tool.process.stdout is not None
        yield from _sql_lines(stack, tool.process.stdout.fileno())
        code, messages = tool.wait()
        if code:
            reason = " ".join(messages.split()) or f"{argv[0]} has failed"
            raise LocalError(reason + IF_NEWER if argv[0] == "pg_restore" else reason)
        while dump.read(BUFFER_BYTES):  # pg_restore skips the end, which may have a checksum
            pass


class _Tool:
    """A process that ends with `stack`."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        argv: Sequence[str],
        *,
        stdin: int | IO[bytes],
        stdout: int | IO[bytes],
    ) -> None:
        if shutil.which(argv[0]) is None:
            raise LocalError(f"this host needs {argv[0]} for such a dump: install it")
        self._messages = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self.process = stack.enter_context(
            subprocess.Popen(argv, BUFFER_BYTES, stdin=stdin, stdout=stdout, stderr=self._messages)  # noqa: S603 (stock programs)
        )
        stack.callback(self.process.kill)

    def wait(self) -> tuple[int, str]:
        """Returns the exit code, and what it has written to stderr."""
        code = self.process.wait()
        self._messages.seek(0)
        return code, self._messages.read().decode(errors="replace")
