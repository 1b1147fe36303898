"""The entry point of `muster`. It loads the code that runs the command. If Ctrl-C comes meanwhile,
it exits without a traceback.

A short command spends most of its time on loading. So if somebody interrupts a loop of such
commands, Ctrl-C usually comes here.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
import sys

LOADED_OBJECTS = 100_000
"""More objects than loading a command makes. They all stay, so a collection would find nothing."""


def main() -> int:
    """Run one command. Returns its exit code."""
    if sys.platform == "win32":
        from muster.base.linux import exit_without_linux

        exit_without_linux("muster")
    codes: list[int] = []
    atexit.register(_skip_cleanup_of_openssl, codes)  # the first handler runs last
    try:
        codes.append(_run())
    except SystemExit as error:
        if not isinstance(error.code, int):
            raise
        codes.append(error.code)
    return codes[0]


def _run() -> int:
    _defer_first_collection()
    try:
        _read_argv_as_utf8()
        from muster.control.cli.main import main as run

        return run()
    except KeyboardInterrupt:
        return 130  # Exit.INTERRUPTED, which may not be loaded yet
    finally:
        gc.freeze()  # else the interpreter searches all objects once more when it ends


def _skip_cleanup_of_openssl(codes: list[int]) -> None:
    """End the process now if it has used TLS. When a process exits, OpenSSL frees the state of all
    threads. The thread of a connection may end just then, and free its own a second time."""
    if codes and "muster.client._remote.tls" in sys.modules:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):  # the command has reported that
                stream.flush()
        os._exit(codes[0])


def _defer_first_collection() -> None:
    """Let a short command end before the first garbage collection. After that one, a long command
    collects as usual."""
    usual = gc.get_threshold()

    def restore(_phase: str, _info: object) -> None:
        gc.set_threshold(*usual)
        gc.callbacks.remove(restore)

    gc.callbacks.append(restore)
    gc.set_threshold(LOADED_OBJECTS)


def _read_argv_as_utf8() -> None:
    """In the locale C, accents in arguments are no text to Python, unless its UTF-8 mode is on.
    Start again in that mode: decoding the arguments here would break those that name files."""
    if sys.getfilesystemencoding() == "ascii" and not "".join(sys.argv).isascii():
        argv = [sys.executable, "-X", "utf8", *sys.orig_argv[1:]]
        os.execv(sys.executable, argv)  # noqa: S606 (this very program)
