"""The input and the output of a job, as the shell connects them with `muster`.

The output arrives byte for byte while the job runs (`worker.output.job_output`). If some of it is
missing, the command says how much, and fails: its output may be a backup. A program runs on any
host and reads no input, so a file for it is refused.
"""

from __future__ import annotations

import array
import contextlib
import fcntl
import os
import stat
import termios
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from muster.client.errors import Failed, NotFound, TimedOut, Unsupported
from muster.control.cli.render import lines_of
from muster.scheduler.commands import program_views as views
from muster.scheduler.commands.waiting import POLL_INTERVAL_S
from muster_protocol.errors import MusterError, UsageError

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import EndedRow, OutputResult, ProgramsResult

LINES_MAX: Final = 100_000
"""The lines of a job that an older host shows."""

LAST_OUTPUT_TIMEOUT_S: Final = 15.0
"""How long to wait for a host that has the last output and does not answer."""

KEEPALIVE_INTERVAL_S: Final = 5.0
"""How often a host hears that this command still reads. It gives up after 20 s."""

LINE_BYTES_MAX: Final = 64 * 1024
"""Longer lines are printed in pieces."""

WHERE: Final = "sh -c 'COMMAND {} FILE', with a file on storage that its host reaches"


def refuse_input(context: Context) -> None:
    """Errors: UsageError if the input is a file. If somebody has read a part of it, it is a list or
    a script that calls `muster` in a loop, and no input for a program."""
    descriptor, size = _input(context)
    if size and stat.S_ISREG(os.fstat(descriptor).st_mode) and not os.lseek(descriptor, 0, 1):
        raise UsageError(f"a program gets no input from here: use {WHERE.format('<')}")


def _input(context: Context) -> tuple[int, int]:
    """The descriptor of the standard input, and how many bytes can be read from it now."""
    count = array.array("i", [0])
    try:
        descriptor = context.stdin.fileno()
        if not os.isatty(descriptor):
            fcntl.ioctl(descriptor, termios.FIONREAD, count)
    except (AttributeError, OSError, ValueError):  # it is closed, or has no such count
        return -1, 0
    return descriptor, count[0]


class _InstanceOutput:
    """The output of one instance so far. `partial_lines`: the unfinished lines of its output and of
    its standard error."""

    def __init__(self, node: str, epoch: int) -> None:
        self.node = node
        self.epoch = epoch
        self.at = 0
        self.missing = 0
        self.partial_lines = {False: b"", True: b""}
        self.is_available = True
        """Whether its host has the output."""
        self.is_complete = False


class JobPrinter:
    """Prints what the instances of a job write."""

    def __init__(self, context: Context, name: str) -> None:
        self._context = context
        self._name = name
        self._instances: dict[int, _InstanceOutput] = {}
        """By epoch."""

    def print_some(self, result: ProgramsResult | None) -> None:
        """Print what comes within `POLL_INTERVAL_S`. `result`: who runs the job."""
        until = time.monotonic() + POLL_INTERVAL_S
        rows = [instance for row in (result.programs if result else ()) for instance in row.copies]
        instances = [self._instance(row.node, row.epoch) for row in rows if row.node and row.epoch]
        while (left_s := until - time.monotonic()) > 0:
            instances = [instance for instance in instances if self._print_next(instance)]
            if not instances:
                time.sleep(left_s)

    def finish(self, ends: list[EndedRow]) -> bool:
        """Print the rest. Returns whether all has arrived, and reports what has not."""
        older = []
        lost = []
        for ended in ends:
            instance = self._instance(ended.node, ended.epoch)
            is_available = self._print_rest(
                instance, 0.0 if ended.code is None else LAST_OUTPUT_TIMEOUT_S
            )
            for is_error, rest in instance.partial_lines.items():
                self._write(rest, is_error)
            if not is_available and not instance.at:
                older.append(instance.epoch)
            elif instance.missing:
                lost.append(
                    f"{instance.missing} bytes of its output on {instance.node} are missing"
                )
            elif not instance.is_complete:
                lost.append(f"its output on {instance.node} is missing after {instance.at} bytes")
        last = [ended.epoch for ended in ends]
        lost += [
            f"{instance.at} bytes are of a run on {instance.node} that did not end"
            for instance in self._instances.values()
            if instance.at and instance.epoch not in last
        ]
        if older:
            self._print_log(older)
        for what in lost:
            self._context.terminal.error(f"{self._name}: {what}", f"use {WHERE.format('>')}")
        descriptor, size = _input(self._context)
        if size and not stat.S_ISREG(os.fstat(descriptor).st_mode):
            reason = f"{self._name} got nothing of what is piped into this command"
            self._context.terminal.note(f"{reason}: use {WHERE.format('<')}, or </dev/null")
        return not lost

    def _instance(self, node: str, epoch: int) -> _InstanceOutput:
        return self._instances.setdefault(epoch, _InstanceOutput(node, epoch))

    def _print_rest(self, instance: _InstanceOutput, timeout_s: float) -> bool:
        """Print all that this instance has written. Returns whether its host has it."""
        until = time.monotonic() + timeout_s
        instance.is_available = True
        while not instance.is_complete and instance.is_available:
            if self._print_next(instance):
                until = time.monotonic() + timeout_s
            elif time.monotonic() >= until:
                break
            else:
                time.sleep(POLL_INTERVAL_S)
        return instance.is_available

    def _print_next(self, instance: _InstanceOutput) -> bool:
        """Print the next part. Returns whether there may be another one now."""
        try:
            output = self._ask(instance)
        except (
            NotFound,
            Unsupported,
        ):  # the instance has not begun, or its host has an older release
            instance.is_available = False
            return False
        except (Failed, TimedOut):  # a daemon restarts, or the host is down
            return False
        instance.is_available = True
        instance.missing += output.at - instance.at
        instance.at = output.at + len(output.data)
        instance.is_complete = output.is_last
        if output.data:
            self._print(instance, output)
        return not instance.is_complete

    def _ask(self, instance: _InstanceOutput) -> OutputResult:
        programs = self._context.client.programs
        return programs.output(self._name, node=instance.node, epoch=instance.epoch, at=instance.at)

    def _print(self, instance: _InstanceOutput, output: OutputResult) -> None:
        """Print output, and notify the host meanwhile that we still read: `less` may take hours."""
        has_printed = threading.Event()

        def keep_alive() -> None:
            while not has_printed.wait(KEEPALIVE_INTERVAL_S):
                with contextlib.suppress(MusterError):  # the next request for output reports it
                    self._ask(instance)

        threading.Thread(target=keep_alive, daemon=True).start()
        try:
            for is_error, data in _parts(output):
                self._print_lines(instance, is_error, data)
        finally:
            has_printed.set()

    def _print_lines(self, instance: _InstanceOutput, is_error: bool, data: bytes) -> None:
        """Print whole lines, because instances write side by side. Keep the rest."""
        data = instance.partial_lines[is_error] + data
        end = data.rfind(b"\n") + 1
        if len(data) - end > LINE_BYTES_MAX:
            end = len(data)
        instance.partial_lines[is_error] = data[end:]
        self._write(data[:end], is_error)

    def _write(self, data: bytes, is_error: bool) -> None:
        terminal = self._context.terminal
        if not data:
            return
        terminal.progress("")
        if is_error:
            terminal.write_errors(data)
        elif terminal.is_terminal:
            terminal.draw(lines_of(data))
        else:
            terminal.write_bytes(data)

    def _print_log(self, epochs: list[int]) -> None:
        """Print the newest lines of the logs, if the hosts have an older release."""
        view = views.log_text(self._context.terminal)
        requests = self._context.requests
        for item in requests.programs_logs(name=self._name, last=LINES_MAX, quiet=True):
            if item.epoch in epochs:
                self._context.show_item(item, view)


def _parts(output: OutputResult) -> Iterator[tuple[bool, bytes]]:
    """The output in its order, each part with whether it is standard error."""
    at = output.at
    end = output.at + len(output.data)
    for first, last in [*output.errors, (end, end)]:
        first = max(first, at)
        yield False, output.data[at - output.at : first - output.at]
        yield True, output.data[first - output.at : last - output.at]
        at = last
