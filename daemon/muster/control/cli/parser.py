"""The command line's grammar: argparse with examples first, and the options that all verbs have.

Only the parser of the word that is used is built: argparse takes about 0.1 ms per option, and
`muster` has a hundred.
"""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NoReturn

from muster_protocol.errors import UsageError

VALUE_OPTIONS = ("--socket", "--timeout")
"""The global options that take a value."""

HELP_WIDTH = 96

GIVEN: Final = "_given"
"""The entry of a parser's result that has its `Given`."""


class Given:
    """The options with one value that the user has given. The last value wins."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.repeated: dict[str, None] = {}
        """Those that got two different values, in their order."""
        self.warnings: list[str] = []
        """About words that may be meant for muster or for the user's command."""

    def add(self, option: str, value: Any) -> None:
        if self.values.setdefault(option, value) != value:
            self.repeated[option] = None

    def add_parts(self, option: str, parts: dict[str, Any]) -> None:
        """Add a value such as `24h,7d`, whose parts may also be given one by one."""
        for name, value in parts.items():
            self.add(f"{option} for {name}", value)


class Misused(UsageError):
    """The command line is wrong. `hint` suggests a correction, or names the help to read."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


class HelpWanted(Exception):
    """`--help` was given. The argument is the text, which the caller prints."""


class Formatter(argparse.RawDescriptionHelpFormatter):
    """Formats help with a fixed width. argparse makes a formatter for each declared option, and
    would ask for the terminal's width each time. That loads `shutil`, which takes 3 ms even if no
    help is shown."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=28, width=HELP_WIDTH)

    def _split_lines(self, text: str, width: int) -> list[str]:
        """Wrap only at spaces, so that users can search for options and copy paths."""
        import textwrap

        return textwrap.wrap(" ".join(text.split()), width, break_on_hyphens=False)


class Parser(argparse.ArgumentParser):
    """An `ArgumentParser` whose help leads with examples and whose errors are exceptions."""

    def __init__(self, *args: Any, summary: str = "", examples: str = "", **kwargs: Any) -> None:
        kwargs.setdefault("formatter_class", Formatter)
        kwargs.setdefault("description", summary)
        kwargs.setdefault("allow_abbrev", False)
        super().__init__(*args, **kwargs)
        self.examples = examples
        self._takes_command = False
        self._late_options: tuple[str, ...] = ()
        self.usual_verb = ""
        """The verb before a first word that is none: `muster data wiki` shows wiki."""
        self.given = Given()
        """The verbs' parsers share it."""

    def add_command(self, *, late_options: Iterable[str], **kwargs: Any) -> None:
        """Take a command after one positional argument. `late_options` and `--socket` are muster's
        even at the end of that command, unless `--` comes before it (`command_words`)."""
        self._late_options = ("--socket", *late_options)
        self.add_argument("command", nargs="*", metavar="-- COMMAND", **kwargs)
        self._takes_command = True

    def all_arguments(self) -> Iterator[tuple[str, argparse.Action]]:
        """The arguments and options of this parser and its verbs, each after its `prog`."""
        for action in self._actions:
            verbs = action.choices.values() if isinstance(action.choices, dict) else ()
            yield self.prog, action
            for verb in verbs:
                if isinstance(verb, Parser):
                    yield from verb.all_arguments()

    # The stubs overload this for namespaces of any class, and muster passes only argparse's own.
    def parse_args(  # type: ignore[override]
        self, args: Any = None, namespace: argparse.Namespace | None = None
    ) -> argparse.Namespace:
        """The options of an earlier result, `namespace`, count as given."""
        before = getattr(namespace, GIVEN, Given())
        self.given.values = dict(before.values)
        self.given.repeated = dict(before.repeated)
        parsed = super().parse_args(args, namespace)
        setattr(parsed, GIVEN, self.given)
        return parsed

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """A command's own arguments are never options."""
        if self.usual_verb and (index := command_index(args)) < len(args):
            verbs = [action.choices or () for action in self._actions if action.dest == "verb"]
            if args[index] not in verbs[0] and args[index] not in ("-h", "--help"):
                args = [*args[:index], self.usual_verb, *args[index:]]
        elif self.usual_verb and any(
            action.required for action in self._actions if action.dest == "verb"
        ):
            args = [*args, self.usual_verb]  # so that the error names what that verb lacks
        if not self._takes_command:
            return self._with_late_arguments(*super().parse_known_args(args, namespace))
        return self._with_command(args, namespace)

    def _with_command(self, args: Sequence[str], namespace: Any) -> Any:
        from muster.control.cli.command_words import divide

        actions = self._option_string_actions.items()
        takes_value = {name: each.nargs != 0 for name, each in actions if each.dest != "help"}
        ours, command, warning = divide(args, takes_value, late_options=self._late_options)
        parsed, unknown = super().parse_known_args(ours, namespace)
        parsed.command = [*parsed.command, *command]
        if warning:
            self.given.warnings.append(warning)
        return parsed, unknown

    def _with_late_arguments(self, parsed: Any, unknown: list[str]) -> Any:
        """Take positional arguments after an option, too. argparse gives a list, such as
        `KEY=VALUE`, only those before the first option."""
        many = next(
            (
                action
                for action in self._actions
                if action.nargs == "*" and not action.option_strings
            ),
            None,
        )
        if many is None or any(word.startswith("-") for word in unknown):
            return parsed, unknown
        late = self._get_values(many, unknown) if unknown else []
        setattr(parsed, many.dest, [*(getattr(parsed, many.dest) or ()), *late])
        return parsed, []

    def _get_values(self, action: argparse.Action, arg_strings: list[str]) -> Any:
        """Refuse an empty option. It usually comes from an unset variable, and would change the
        meaning: `--on "$NODE"` would allow every host. This also records repeated options, whose
        first value argparse drops silently."""
        if action.option_strings and "" in arg_strings:
            raise argparse.ArgumentError(action, "it is empty: give it a value, or leave it out")
        value = super()._get_values(action, arg_strings)
        option = max(action.option_strings, key=len, default="")
        if "=" in str(action.metavar):  # such as `--env K=V`: each name takes one value
            for word in arg_strings:
                name = word.partition("=")[0]
                self.given.add(f"{option} {name}".lstrip(), word)
        elif isinstance(value, dict):
            self.given.add_parts(option, value)
        elif option and type(action) is self._registry_get("action", "store"):
            self.given.add(option, value)
        return value

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Raise Misused for a value that is none of the choices. argparse's own text for that
        differs between versions of Python."""
        if action.choices is None or value in action.choices:
            return
        word = str(value)
        choices = list(map(str, action.choices))
        from muster.control.cli.other_words import verbs_like

        alike = [verb for verb in verbs_like(word) if verb in choices]
        meant = f"did you mean {alike[0]}?" if alike else suggestion(word, choices)
        hint = f"{meant} choices: {', '.join(choices)}".lstrip()
        long_options = [option for option in action.option_strings if option.startswith("--")]
        where = " ".join([self.prog, *long_options[:1]])
        raise Misused(f"{where}: unknown value {word!r}", hint)

    def format_help(self) -> str:
        """Summary, examples, and then what argparse makes."""
        usage, _, rest = super().format_help().partition(f"\n\n{self.description}\n")
        examples = "".join(f"  {line}\n" for line in self.examples.strip().splitlines())
        lead = f"\nExamples:\n{examples}\n" if examples else "\n"
        return f"{self.description}\n{lead}{usage}\n{rest}"

    def print_help(self, _file: Any = None) -> NoReturn:
        """Raise HelpWanted, instead of printing the help and exiting."""
        raise HelpWanted(self.format_help())

    def error(self, message: str) -> NoReturn:
        """Raise Misused, instead of printing the error and exiting."""
        hint = f"{self.prog} --help"
        if unknown := re.match(r"unrecognized arguments: (-[^\s=]+)", message):
            meant = suggestion(unknown[1], self._option_string_actions)
            if unknown[1] == "--token":
                meant = "set MUSTER_TOKEN, because all users can see a command's arguments"
            hint = meant or f"{hint}; if {unknown[1]} is a value, write -- before it"
        raise Misused(message, hint)


def values_of(parsed: argparse.Namespace) -> dict[str, Any]:
    """A parser's result, by the long names of the options without their leading dashes."""
    return {name.replace("_", "-"): value for name, value in vars(parsed).items() if name != GIVEN}


def take_warnings(parsed: argparse.Namespace) -> list[str]:
    """The warnings about a parser's result since the last call, such as of repeated options."""
    given: Given = getattr(parsed, GIVEN)
    lines = [f"{each} is given more than once: the last value counts" for each in given.repeated]
    lines += given.warnings
    given.repeated = {}
    given.warnings = []
    return lines


def suggestion(word: str, words: Iterable[str]) -> str:
    """`did you mean X?`, if one of `words` is much like this one."""
    import difflib

    bare = {each.lstrip("-"): each for each in words}  # dashes would make all options look alike
    close = difflib.get_close_matches(word.lstrip("-"), bare, n=1)
    return f"did you mean {bare[close[0]]}?" if close else ""


def command_index(argv: Sequence[str]) -> int:
    """The index of the first word that is neither a global option nor its value."""
    skip = False
    for index, word in enumerate(argv):
        if skip:
            skip = False
        elif word in VALUE_OPTIONS:
            skip = True
        elif word != "--json" and not word.startswith(tuple(f"{o}=" for o in VALUE_OPTIONS)):
            return index
    return len(argv)


class Verbs:
    """The verbs of a command, such as `get` in `muster kv get`. Each has a parser of its own."""

    def __init__(self, parser: Parser, *, required: bool = True) -> None:
        self._prog = parser.prog
        self._given = parser.given
        self._actions = parser.add_subparsers(
            dest="verb", metavar="VERB", required=required, parser_class=Parser
        )

    def add(self, name: str, summary: str, examples: str = "", *, old_name: str = "") -> Parser:
        """Add a verb. The global options may also follow it. `old_name` works as well, and is then
        the `verb` of the result."""
        parser: Parser = self._actions.add_parser(
            name,
            aliases=[old_name] if old_name else [],
            help=summary,
            summary=f"{summary} (old name: {old_name})" if old_name else summary,
            examples=examples,
            prog=f"{self._prog} {name}",
        )
        parser.given = self._given
        add_global_options(parser)
        return parser


def add_global_options(parser: argparse.ArgumentParser, *, asks_daemon: bool = True) -> None:
    """Add the options that every command takes. They have no defaults, because users may write them
    before or after the verb, and the default of one parser would replace the value from the other.
    Commands that ask no daemon accept `--socket` and `--timeout` too, because a script may pass
    them to all commands, but their help does not list these two."""
    group = parser.add_argument_group("common options")
    group.add_argument(
        "--json", action="store_true", default=argparse.SUPPRESS, help="print the answer as JSON"
    )
    group.add_argument(
        "--socket",
        metavar="PATH",
        default=argparse.SUPPRESS,
        help="the daemon's control socket, or ssh:// and https:// addresses (default: "
        "$MUSTER_SOCKET, $MUSTER_ADDRESS, those of muster login, or the standard place)"
        if asks_daemon
        else argparse.SUPPRESS,
    )
    group.add_argument(
        "--timeout",
        metavar="S",
        type=seconds,
        default=argparse.SUPPRESS,
        help="seconds to wait for the answer (default: 15)" if asks_daemon else argparse.SUPPRESS,
    )


UNITS_S: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
SECONDS_MAX: Final = 86_400.0
COUNT_MAX: Final = 2**62
"""The largest `muster_protocol.types.UInt`."""


def seconds(text: str, *, longest_s: float = SECONDS_MAX) -> float:
    """A positive time in seconds: `30`, `30s`, `10m`."""
    unit_s = UNITS_S.get(text[-1:])
    try:
        value = float(text[:-1]) * unit_s if unit_s else float(text)
    except ValueError:
        value = math.nan
    if not 0 < value <= longest_s:
        longest = f"{longest_s / UNITS_S['d']:g}d"
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a valid time: expected one such as 30 or 10m, up to {longest}"
        )
    return value


UNITS: Final = {"K": 2**10, "M": 2**20, "G": 2**30, "T": 2**40}


def size(text: str) -> int:
    """Bytes: `512K`, `200M`, `1.5 GiB`. Without a unit, `200` would be 200 bytes. 0 would mean that
    there is no limit."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([KMGT])(?:I?B)?", text.upper())
    if match is None or not float(match[1]):
        raise argparse.ArgumentTypeError(f"{text!r} is no size such as 200M or 1.5G")
    return int(float(match[1]) * UNITS[match[2]])


def pair(text: str) -> tuple[str, str]:
    """`NAME=VALUE`."""
    name, separator, value = text.partition("=")
    if not (name and separator):
        raise argparse.ArgumentTypeError(f"expected NAME=VALUE, not {text!r}")
    return name, value


def count(text: str) -> int:
    """A whole number from 0."""
    if not (text.isascii() and text.isdecimal()) or len(text) > len(str(COUNT_MAX)):
        raise argparse.ArgumentTypeError(f"expected a whole number, 0 or more, not {text!r}")
    if int(text) > COUNT_MAX:
        raise argparse.ArgumentTypeError(f"{text} is too large")
    return int(text)
