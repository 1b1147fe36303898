"""Runs a command of `muster`, and turns an error into a message and an exit code.

Operators and monitoring checks run `muster status` very often, so it must start fast. Only the
module of the command is loaded, and only its part of the grammar is built.
`tests/unit/daemon/control/cli/test_startup.py` checks that trio and rich are not loaded.
"""

from __future__ import annotations

import importlib
import os
import signal
import sys
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any

from muster.base.linux import NEEDS_LINUX, is_linux
from muster.control.cli.catalog import (
    ALIASES,
    COMMANDS,
    EVERYDAY,
    EXAMPLES,
    GROUPS,
    LINUX_ONLY,
    OLD_NAMES,
    ON_HOST_ONLY,
)
from muster.control.cli.context import Command, Context, Exit, exit_of, hint_of
from muster.control.cli.parser import HelpWanted, Misused, Parser, add_global_options, command_index
from muster.control.cli.render import Terminal, standard_terminal
from muster_protocol.errors import MusterError, UsageError

if TYPE_CHECKING:
    import argparse


_HELP_FOOTER = """\
`muster COMMAND --help` shows a command's options and examples.
`muster --help-all` lists the exit codes and all commands, including those for
backups, volumes, cron jobs, alerts, upgrades, access control and Python agents.
"""

_HELP_ALL_FOOTER = """\
`muster COMMAND --help` shows a command's options and examples.
Every command takes --json. Commands that contact the daemon also take
--socket PATH and --timeout S.

Exit codes: 0 ok, 1 failed, 2 usage, 3 daemon unreachable, 4 not quorate,
5 not found, 6 permission, 7 timed out, 8 conflict, 9 outcome unknown,
10 degraded (status --strict). For replay, 1 means that a decision differs.
check-history has its own codes: see its --help.
"""


NO_SIMULATOR = 69
"""The exit code without the simulator: EX_UNAVAILABLE of sysexits.h. It is never a verdict."""


SIMULATOR_NEEDED = (
    "needs the simulator, from where you got muster: pip install ./simulator in the source, "
    "pip install 'git+URL#subdirectory=simulator' from a Git server, or its wheel"
)


RECURSION_MAX = 5_000
"""Older releases stored values that are nested up to 1,000 levels deep. Printing one takes three
calls for each level."""


class NoSimulator(UsageError):
    """The command belongs to the simulator, which is a package of its own and not installed."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command. Returns its exit code."""
    signal.signal(signal.SIGTERM, _exit_on_signal)
    sys.setrecursionlimit(RECURSION_MAX)
    _open_closed_streams()
    terminal = standard_terminal(os.environ)
    try:
        code = run(sys.argv[1:] if argv is None else argv, terminal)
    except BrokenPipeError:
        _drop_output()
        return Exit.BROKEN_PIPE
    try:
        sys.stdout.flush()
    except OSError:  # already reported: the disk behind `>` is full
        _drop_output()
        return code or Exit.FAILED
    return code


def _drop_output() -> None:
    """Discard buffered output. Otherwise Python would raise the same error again when it exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _exit_on_signal(number: int, _frame: object) -> None:
    """End the process on a signal, but let it clean up first: a half-written backup holds keys and
    values. In trio's loop, the signal ends the process at once, because the loop cannot handle an
    exception that a signal handler raises there. The commands that run in such a loop (`doctor`,
    `simulate`) have nothing to clean up."""
    trio = sys.modules.get("trio")
    if trio is not None and trio.lowlevel.in_trio_run():
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    sys.exit(128 + number)


def _open_closed_streams() -> None:
    """Open /dev/null in place of each standard stream that our caller has closed (`>&-`). Python
    sets such a stream to None."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115


def run(argv: Sequence[str], terminal: Terminal, **context_options: Any) -> int:
    """Run one command on `terminal`. Returns its exit code. `context_options`: `environ` and
    `stdin`, as in `Context`."""
    context: Context | None = None
    code_of: Callable[[BaseException], int] = exit_of
    try:
        index = command_index(argv)
        word = _usual_name(argv[index]) if index < len(argv) else ""
        following = "".join(argv[index + 1 : index + 2])
        if word == "help" and _usual_name(following) in COMMANDS:
            return run([following, "--help"], terminal, **context_options)
        if word not in COMMANDS:
            return _without_command(word, following, terminal)
        if word in LINUX_ONLY and not is_linux():
            raise UsageError(f"muster {word} {NEEDS_LINUX}")
        command = command_of(word)
        code_of = command.exit_of
        args = _parse(word, command, [*argv[:index], *argv[index + 1 :]])
        context = Context(
            terminal=terminal,
            as_json=args.json,
            socket=args.socket,
            timeout_s=args.timeout,
            complete_parser=complete_parser,
            **context_options,
        )
        context.warn_of_repeats(args)
        _require_host(word, getattr(args, "verb", None), context)
        return int(command.run(args, context))
    except HelpWanted as wanted:
        terminal.write_data(str(wanted))
        return Exit.OK
    except NoSimulator as missing:
        terminal.error(str(missing))
        return NO_SIMULATOR
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except BrokenPipeError:
        raise
    except (MusterError, OSError) as error:
        terminal.error(_message(error), hint_of(error))
        return code_of(error)
    finally:
        if context is not None:
            context.close()


def _require_host(word: str, verb: str | None, context: Context) -> None:
    """Keep a command that is about this host from other clusters. Errors: Misused if the user has
    named a remote one."""
    verbs = ON_HOST_ONLY.get(word)
    if verbs is None or (verbs and verb not in verbs):
        return
    context.may_use_test_cluster = word == "page"
    if not context.address:
        return
    command = f"{word} {verb}" if verbs else word
    raise Misused(
        f"muster {command} works only on the host itself, not through a remote address",
        "run it there. For this machine, unset MUSTER_ADDRESS, or use muster logout",
    )


def _usual_name(word: str) -> str:
    """The name in `COMMANDS` for an alias or an old name. Other words stay as they are."""
    return {"--version": "version", "-V": "version", **ALIASES, **OLD_NAMES}.get(word, word)


def complete_parser() -> Parser:
    """The whole grammar in one parser, for completion scripts."""
    parser = Parser(prog="muster", summary="Talk to the muster daemon on this host.")
    parser.add_argument("--help-all", action="help", help="list all commands and the exit codes")
    add_global_options(parser)
    subparsers = parser.add_subparsers(dest="command", metavar="COMMAND", parser_class=Parser)
    for word, (_, summary) in COMMANDS.items():
        try:
            command = command_of(word)
        except NoSimulator:
            continue
        old_names = [old for old, usual in OLD_NAMES.items() if usual == word]
        grammar = subparsers.add_parser(
            word, aliases=old_names, help=summary, summary=summary, prog=f"muster {word}"
        )
        command.arguments(grammar)
        add_global_options(grammar, asks_daemon=command.asks_daemon)
    return parser


def command_of(word: str) -> Command:
    """The command `word`, from its module. Errors: NoSimulator."""
    try:
        module = importlib.import_module(module_of(word))
    except ModuleNotFoundError as error:
        if error.name != "muster_simulator":
            raise
        raise NoSimulator(f"muster {word} {SIMULATOR_NEEDED}") from None
    command: Command = getattr(module, word.upper().replace("-", "_"))
    return command


def module_of(word: str) -> str:
    """The full name of the module that `COMMANDS` names for `word`."""
    area, file = COMMANDS[word][0].split(".")
    package = "muster_simulator" if area == "simulator" else f"muster.{area}"
    return f"{package}.commands.{file}"


def _parse(word: str, command: Command, rest: list[str]) -> argparse.Namespace:
    import argparse

    _, summary = COMMANDS[word]
    parser = Parser(prog=f"muster {word}", summary=summary, examples=command.examples)
    command.arguments(parser)
    add_global_options(parser, asks_daemon=command.asks_daemon)
    return parser.parse_args(rest, argparse.Namespace(json=False, socket=None, timeout=None))


def _without_command(word: str, following: str, terminal: Terminal) -> int:
    """Print help, or suggest the command that the user probably meant. Errors: Misused."""
    if word in ("-h", "--help", "help"):
        terminal.write_data(_overview(EVERYDAY, _HELP_FOOTER))
        return Exit.OK
    if word == "--help-all":
        terminal.write_data(_overview(COMMANDS, _HELP_ALL_FOOTER))
        return Exit.OK
    if not word:
        terminal.error("no command was given", "muster --help")
        return Exit.USAGE
    if word.startswith("-"):
        raise Misused(f"there is no option {word} before a command", "muster --help")
    import difflib

    from muster.control.cli.other_words import COMMAND_FOR

    close = difflib.get_close_matches(word, [*COMMANDS, *OLD_NAMES, *ALIASES], n=1)
    meant = COMMAND_FOR.get(word) or (_usual_name(close[0]) if close else "")
    if word in ("get", "describe") and COMMAND_FOR.get(following) == "members":
        meant = "members" if word == "get" else "info"
    hint = f"did you mean: muster {meant}" if meant else "muster --help-all"
    raise Misused(f"there is no command {word!r}", hint)


def _overview(words: Collection[str], footer: str) -> str:
    """The help of `muster` itself, which lists these commands in their groups."""
    examples = "\n".join(f"  {line}" for line in EXAMPLES.strip().splitlines())
    paragraphs = [
        "muster keeps services, jobs, containers and Python agents running\nwhen a host dies.",
        "usage: muster COMMAND [OPTIONS]",
        f"Examples:\n{examples}",
    ]
    for title, commands in GROUPS.items():
        rows = [f"  {word:16}{summary}" for word, (_, summary) in commands.items() if word in words]
        if rows:
            paragraphs.append("\n".join([f"{title}:", *rows]))
    return "\n\n".join([*paragraphs, footer])


def _message(error: BaseException) -> str:
    from muster_protocol.access.tokens import without_tokens

    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return without_tokens(str(error))  # a usage error may quote one


if __name__ == "__main__":
    sys.exit(main())
