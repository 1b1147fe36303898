"""The program `musterd`: reads its options, loads the daemon and runs it.

Loading takes about half a second. A signal that comes meanwhile has the same effect as later:
SIGTERM and SIGINT end the process with exit code 0, and SIGHUP, which asks for the configuration to
be read again, does nothing, since it is about to be read. The handlers end the process themselves
instead of raising an exception: Python prints and ignores an exception that comes up in some of its
own work, such as a weak reference's callback.

The garbage collector is off while the daemon is loaded, since nearly all that is made then lives as
long as the process. `muster.node.interpreter` turns it on again.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Sequence

from muster.base.linux import exit_without_linux


def main(argv: Sequence[str] | None = None) -> int:
    """Run the daemon. Returns the exit code of the process."""
    exit_without_linux("musterd")
    gc.disable()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _end)
    from muster.node.arguments import argument_parser

    arguments = argument_parser().parse_args(argv)
    from muster.node.daemon import main as run

    return run(arguments)


def _end(_number: int, _frame: object) -> None:
    os._exit(0)  # muster.node.daemon.EXIT_OK, which may not be loaded yet
