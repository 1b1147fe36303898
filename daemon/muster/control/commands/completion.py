"""`muster completion`: prints a completion script for a shell. shtab makes it from the grammar.
For the names of programs and hosts, the script calls `muster completion --names`."""

from __future__ import annotations

import argparse
import contextlib
import re
from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context
from muster_protocol.errors import MusterError, UsageError

if TYPE_CHECKING:
    from muster.control.cli.parser import Parser

SHELLS = ("bash", "zsh", "fish", "tcsh")

EXAMPLES = """
muster completion bash > /usr/share/bash-completion/completions/muster
muster completion zsh > "${fpath[1]}/_muster"
muster completion fish > ~/.config/fish/completions/muster.fish
"""

NAMES_TIMEOUT_S: Final = 2.0
"""The user's shell waits for the names."""

HOST_VALUES: Final = ("NODE", "NODE,...", "HOST", "HOSTS", "OLD", "NEW")
PATH_VALUES: Final = ("FILE", "DIR", "PATH", "MORE", "COMMAND")
OTHER_NAMES: Final = ("new", "lock", "elect", "locks", "token", "components", "experiment")
"""In all other commands, the argument NAME is a program."""


def arguments(parser: Parser) -> None:
    parser.add_argument("shell", choices=SHELLS, nargs="?")
    parser.add_argument("--names", choices=("programs", "hosts"), help=argparse.SUPPRESS)


def run(args: argparse.Namespace, context: Context) -> int:
    if args.names:
        return _print_names(args, context)
    if not args.shell:
        raise UsageError(f"name a shell: {', '.join(SHELLS)}")
    import shtab

    parser = context.complete_parser()
    for prog, action in parser.all_arguments():
        command = prog.removeprefix("muster ").partition(" ")[0]
        if names := _names_for(command, action):
            ask = f"muster completion --names {names}"
            # With shtab's form, zsh would ask once for each argument, when it loads the script.
            vars(action)["complete"] = shtab.cmd(ask) | {"zsh": rf"{{compadd -- \$({ask})}}"}
        elif action.metavar in PATH_VALUES and args.shell != "bash":
            vars(action)["complete"] = shtab.FILE
    script = shtab.complete(parser, shell=args.shell)
    # Complete file names where no word fits. shtab's script for bash does not do that.
    script = script.replace("complete -o bashdefault ", "complete -o bashdefault -o default ")
    # shtab's script for zsh works with eval and in $fpath. Let `source` work, too.
    script = script.replace("_eval_context[-1] == eval", "_eval_context[-1] == (eval|file)")
    # In zsh, complete each of several names, and not only the first.
    script = re.sub(r'"\(\*\)::?(?=.*\{compadd )', '"*:', script)
    context.terminal.write_data(script + "\n")
    return 0


def _names_for(command: str, action: argparse.Action) -> str:
    """The value of `--names` that completes this argument; "" if there is none."""
    if action.metavar in HOST_VALUES:
        return "hosts"
    is_name = action.metavar in ("NAME", "NAME[/MEMBER]") and not action.option_strings
    is_program = action.metavar == "PROGRAM" or (is_name and command not in OTHER_NAMES)
    return "programs" if is_program else ""


def _print_names(args: argparse.Namespace, context: Context) -> int:
    """Print no notes and no errors, which would appear in the line that the user is typing."""
    args.timeout = args.timeout or NAMES_TIMEOUT_S
    context.take(args)
    context.names_test_cluster = False
    with contextlib.suppress(MusterError):
        if args.names == "hosts":
            names = [row.name for row in context.requests.members().members if row.state != "left"]
        else:
            names = [row.name for row in context.client.programs.list().programs]
        # A shell expands these words.
        context.terminal.write_names(name for name in names if re.fullmatch(r"[\w.@-]+", name))
    return 0


COMPLETION = Command(run, EXAMPLES, arguments, asks_daemon=False)
