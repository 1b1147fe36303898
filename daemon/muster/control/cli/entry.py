"""The entry point of `muster`. It loads the code that runs the command. If Ctrl-C comes meanwhile,
it exits without a traceback.

A short command spends most of its time on loading. So if somebody interrupts a loop of such
commands, Ctrl-C usually comes here.
"""

from __future__ import annotations

import os
import sys


def main() -> int:
    """Run one command. Returns its exit code."""
    try:
        _read_words_as_utf8()
        from muster.control.cli.main import main as run

        return run()
    except KeyboardInterrupt:
        return 130  # Exit.INTERRUPTED, which may not be loaded yet


def _read_words_as_utf8() -> None:
    """In the locale C, accents in arguments are no text to Python, unless its UTF-8 mode is on.
    Start again in that mode: decoding the words here would break those that name files."""
    if sys.getfilesystemencoding() == "ascii" and not "".join(sys.argv).isascii():
        words = [sys.executable, "-X", "utf8", *sys.orig_argv[1:]]
        os.execv(sys.executable, words)  # noqa: S606 (this very program)
