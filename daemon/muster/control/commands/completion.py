"""`muster completion`: prints a static completion script for a shell. shtab makes it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser

SHELLS = ("bash", "zsh", "tcsh")

EXAMPLES = """
muster completion bash > /usr/share/bash-completion/completions/muster
muster completion zsh > "${fpath[1]}/_muster"
"""


def arguments(parser: Parser) -> None:
    parser.add_argument("shell", choices=SHELLS)


def run(args: argparse.Namespace, context: Context) -> int:
    import shtab

    script = shtab.complete(context.complete_parser(), shell=args.shell)
    # Complete file names where no word fits. shtab's script for bash does not do that.
    script = script.replace("complete -o bashdefault ", "complete -o bashdefault -o default ")
    context.terminal.write_data(script + "\n")
    return 0


COMPLETION = Command(run, EXAMPLES, arguments, asks_daemon=False)
