"""A command's output does not wait for a reader that pauses."""

import io
import os
import socket
import tty
from concurrent.futures import ThreadPoolExecutor

import pytest

from muster.control.cli import spool
from muster.control.cli.render import Terminal
from muster_protocol.errors import LocalError

LINES = [f"line {number} {'é' * (number % 50)}" for number in range(20_000)]


def sockets():
    return [each.detach() for each in socket.socketpair()]


def pseudoterminal():
    reading, writing = os.openpty()
    tty.setraw(writing)
    return reading, writing


@pytest.mark.timeout(30)
@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("connect", [os.pipe, sockets, pseudoterminal])
def test_a_reader_that_begins_after_the_last_line_gets_all_in_order(
    monkeypatch, connect, has_failed
):
    monkeypatch.setattr(spool, "MEMORY_BYTES_MAX", 100_000)
    expected = [*LINES, "muster: a gap", "muster: the end"]
    reading, writing = connect()
    with (
        open(reading, encoding="utf-8") as pipe,
        ThreadPoolExecutor() as pool,
        open(writing, "w", encoding="utf-8") as stdout,
        open(os.dup(writing), "w", encoding="utf-8") as stderr,
    ):
        terminal = Terminal(stdout=stdout, stderr=stderr, environ={})
        try:
            with terminal.spooling():
                for line in LINES:
                    terminal.draw([line])
                terminal.note("a gap")
                read = pool.submit(lambda: [pipe.readline()[:-1] for _ in expected])
                if has_failed:
                    raise LocalError("the end")
                terminal.note("the end")
        except LocalError as error:
            terminal.note(str(error))
        assert read.result() == expected


@pytest.mark.timeout(30)
@pytest.mark.parametrize("count", [1, len(LINES)])
def test_a_reader_that_leaves_ends_the_command(count):
    reading, writing = os.pipe()
    with open(writing, "w", encoding="utf-8") as stdout:
        stderr = io.StringIO()
        terminal = Terminal(stdout=stdout, stderr=stderr, environ={})

        def command():
            with terminal.spooling():
                terminal.draw(LINES[:count])
                terminal.note("a gap")
                os.close(reading)
                terminal.draw(["one more"])

        with pytest.raises(BrokenPipeError):
            command()
    assert stderr.getvalue() == "muster: a gap\n"
