"""A command's output does not wait for a reader that pauses."""

import io
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from muster.control.cli import spool
from muster.control.cli.render import Terminal
from muster_protocol.errors import LocalError

LINES = [f"line {number} {'é' * (number % 50)}" for number in range(20_000)]


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_reader_that_begins_after_the_last_line_gets_all_in_order(monkeypatch, has_failed):
    monkeypatch.setattr(spool, "MEMORY_BYTES_MAX", 100_000)
    reading, writing = os.pipe()
    with open(reading, encoding="utf-8") as pipe, ThreadPoolExecutor() as pool:
        with open(writing, "w", encoding="utf-8") as stdout:
            terminal = Terminal(stdout=stdout, stderr=stdout, environ={})
            try:
                with terminal.spooling():
                    for line in LINES:
                        terminal.draw([line])
                    read = pool.submit(pipe.read)
                    if has_failed:
                        raise LocalError("the end")
                    terminal.note("the end")
            except LocalError as error:
                terminal.note(str(error))
        assert read.result().splitlines() == [*LINES, "muster: the end"]


@pytest.mark.parametrize("count", [1, len(LINES)])
def test_a_reader_that_leaves_ends_the_command(count):
    reading, writing = os.pipe()
    with open(writing, "w", encoding="utf-8") as stdout:
        terminal = Terminal(stdout=stdout, stderr=io.StringIO(), environ={})

        def command():
            with terminal.spooling():
                terminal.draw(LINES[:count])
                os.close(reading)
                terminal.draw(["one more"])

        with pytest.raises(BrokenPipeError):
            command()
