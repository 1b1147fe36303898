"""Copy what a systemd unit writes to the journal into the log of its instance.

**The start** of the unit waits for nothing: journalctl begins at a time, so it may come later.

**At the end**, journald may not have read the unit's last lines yet, and `journalctl --follow` does
not say when it has caught up. So the worker ends it, waits for journald (`--sync`), and reads once
more from the last entry that it has. That takes some 50 ms, and has a deadline.

journalctl is a plain child in the worker's control group, so systemd ends it with the worker. It
also exits when its pipe is closed. journald's own rate limit bounds what it has to pass on.
"""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import AsyncIterator
from typing import Any, Final, Protocol

import msgspec
import trio

from muster.base.world import Clock

SYNC_TIMEOUT_S: Final = 0.5
"""journald reads all that waits, and then syncs its files. Only the second step may be slow."""

LAST_READ_TIMEOUT_S: Final = 2.0
"""The next instance waits for the end of this one."""

RESTART_DELAY_S: Final = 1.0
"""After somebody has killed journalctl."""

REAP_TIMEOUT_S: Final = 0.1
"""A killed process ends at once, unless it waits for a dead disk."""

ENTRY_BYTES_MAX: Final = 1024 * 1024
"""Of an entry as JSON. journald splits output at 48 KiB, and a byte takes up to six characters.
Only its native protocol takes larger messages."""

NOTE_CHARACTERS_MAX: Final = 200


class Log(Protocol):
    """What this module needs of an `InstanceLog`."""

    def write(self, lines: bytes) -> None:
        """Add lines of the program."""

    def note(self, text: str) -> None:
        """Add a line about the program."""


class _Entry(msgspec.Struct, frozen=True):
    """An entry, as `journalctl --output=json` prints it."""

    cursor: str = msgspec.field(name="__CURSOR")
    monotonic_us: int = msgspec.field(name="__MONOTONIC_TIMESTAMP")
    pid: Any = msgspec.field(name="_PID", default="")
    message: Any = msgspec.field(name="MESSAGE", default=None)


_DECODER: Final = msgspec.json.Decoder(_Entry, strict=False)  # numbers are in quotes


class UnitJournal:
    """The entries of one unit from now on. Make it before the unit starts."""

    def __init__(self, unit: str, log: Log, clock: Clock) -> None:
        self._unit = unit
        self._log = log
        self._clock = clock
        self._since_wall = clock.wall()
        # journald's clock. If the wall clock was set back, earlier runs seem to be in the future.
        self._since_us = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000
        self._cursor = ""
        """Of the last entry that was read."""
        self._has_warned = False
        self._has_skipped = False

    async def follow(self) -> None:
        """Copy entries as they come, until cancelled, or until journalctl fails."""
        while await self._read("--follow") < 0:
            await self._clock.sleep(RESTART_DELAY_S)

    async def finish(self) -> None:
        """Copy the rest. Call this when the unit has ended, and `follow` has, too."""
        with self._clock.move_on_after(SYNC_TIMEOUT_S):
            await self._run("--sync")
        with self._clock.move_on_after(LAST_READ_TIMEOUT_S) as reading:
            await self._read()
        if reading.cancelled_caught:
            self._warn("journalctl is too slow")

    async def _read(self, *options: str) -> int:
        # In systemd 252, --after-cursor may skip an entry too many.
        start = f"--cursor={self._cursor}" if self._cursor else f"--since=@{int(self._since_wall)}"
        form = "--output=json", "--output-fields=MESSAGE,_PID", "--all", "--no-tail"
        return await self._run(f"--unit={self._unit}", "--boot", start, *form, *options)

    async def _run(self, *options: str) -> int:
        """Run journalctl, and take what it prints. Returns its exit code, or minus the signal."""
        try:
            async with _journalctl(*options) as process:
                assert process.stdout is not None
                await self._take_all(process.stdout)
                code = await process.wait()
        except OSError as error:
            self._warn(f"cannot run journalctl: {error.strerror}")
            return 1
        if code > 0:
            self._warn(f"journalctl has failed with exit code {code}")
        return code

    async def _take_all(self, output: trio.abc.ReceiveStream) -> None:
        """A line without its end is left out: the next read has it again."""
        rest = b""
        is_too_long = False
        async for chunk in output:
            *lines, rest = (rest + chunk).split(b"\n")
            if is_too_long and lines:
                del lines[0]
                is_too_long = False
            for line in lines:
                self._take(line)
            if len(rest) > ENTRY_BYTES_MAX:
                rest = b""
                is_too_long = True
                self._note_skipped()

    def _take(self, line: bytes) -> None:
        try:
            entry = _DECODER.decode(line)
        except (msgspec.DecodeError, UnicodeError):  # its standard error is in the same pipe
            self._warn(line.decode(errors="replace")[:NOTE_CHARACTERS_MAX])
            return
        is_new = entry.cursor != self._cursor and entry.monotonic_us >= self._since_us
        self._cursor = entry.cursor
        if not is_new or entry.message is None:
            return
        text = _bytes_of(entry.message).removesuffix(b"\n")
        if entry.pid == "1":
            self._log.note(f"systemd: {text.decode(errors='replace')}")
        else:
            self._log.write(text)

    def _note_skipped(self) -> None:
        if not self._has_skipped:
            self._log.note(f"huge messages are left out here: see journalctl -u '{self._unit}'")
        self._has_skipped = True

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._log.note(f"output may be missing ({reason}): see journalctl -u '{self._unit}'")
        self._has_warned = True


@contextlib.asynccontextmanager
async def _journalctl(*options: str) -> AsyncIterator[trio.Process]:
    """It is killed at the end of the block. Errors: OSError."""
    process = await trio.lowlevel.open_process(
        ["journalctl", *options],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        yield process
    finally:
        assert process.stdout is not None
        process.kill()
        with trio.move_on_after(REAP_TIMEOUT_S) as reaping:
            reaping.shield = True
            await process.stdout.aclose()
            await process.wait()


def _bytes_of(value: Any) -> bytes:
    """A field is text, a list of bytes if it is not printable, or a list of several such values."""
    if isinstance(value, str):
        return value.encode()
    if all(isinstance(each, int) for each in value):
        return bytes(value)
    return b"\n".join(map(_bytes_of, value))
