"""Makes the parser of `muster run` from the options' rows, and fields from its result."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from muster.control.cli.parser import Parser
from muster.scheduler.commands.option_values import KINDS
from muster_protocol.programs.options import DEFAULTS, SECTIONS, TABLE_OPTIONS, Option


def add_allow_empty(parser: Parser) -> None:
    parser.add_argument(
        "--allow-empty",
        action="store_true",
        help="let a container start on an empty folder in place of the one with its data",
    )


def add_options(parser: Parser) -> None:
    """Add the options, and the command at the end."""
    for title, options in SECTIONS.items():
        group = parser.add_argument_group(title)
        for option in options:
            kind = KINDS[option.kind]
            flags = (option.short, f"--{option.key}", option.old_key and f"--{option.old_key}")
            settings = {"default": unset(option), "help": option.help.replace("%", "%%")}
            if option.kind != "flag":
                settings |= {"metavar": option.metavar, "type": kind.parse}
                settings["choices"] = option.choices
            group.add_argument(*filter(None, flags), action=kind.action, **settings)
    parser.add_argument(
        "command",
        nargs="...",
        metavar="COMMAND",
        help="the command with its arguments, which runs without a shell; or the "
        "file or directory of a Python agent",
    )


def unset(option: Option) -> Any:
    """The parsed value of an option that is not given."""
    if option.kind == "flag":
        return bool(option.path and getattr(DEFAULTS[option.part], option.field))
    return KINDS[option.kind].unset


def given(args: Namespace, part: str) -> list[Option]:
    """The options that the user has given for one part of a declaration."""
    options = (each for each in TABLE_OPTIONS if each.part == part and each.dest in args)
    return [each for each in options if getattr(args, each.dest) != unset(each)]


def fields_of(args: Namespace, part: str, **computed: Any) -> dict[str, Any]:
    """The fields of one part of a declaration. `computed` overrides those of the options."""
    fields = {}
    for option in given(args, part):
        value = KINDS[option.kind].store(getattr(args, option.dest))
        if option.kind == "switch" and option.choices:
            value = value == option.choices[True]
        fields[option.field] = value
    return fields | computed
