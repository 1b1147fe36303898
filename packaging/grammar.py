"""Reads the commands and settings of muster, for the manual pages and the manual's reference.

argparse has no public way to ask a parser what it takes. The private names that this module uses
have been the same since Python 2.7, and tests check the result.
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]

os.environ["PYTHON_COLORS"] = "0"  # since Python 3.14, argparse colours its texts on a terminal

COMMON: Final = "common options"
"""The group of the options that every command has."""

_UNTITLED: Final = ("positional arguments", "options", COMMON)
_COMMON_USAGE: Final = re.compile(r" \[(-h|--json|--socket PATH|--timeout S)\]")


class Option(NamedTuple):
    """`group`: the title under which `--help` lists it; "" if it has none of its own."""

    group: str
    invocation: str
    help: str


class Entry(NamedTuple):
    """A part of configs/example.toml, with the comment above it. It begins a `section`, or is a
    `setting` such as `port = 7411`, or is only a comment."""

    comment: tuple[str, ...]
    section: str = ""
    setting: str = ""


def options(parser: argparse.ArgumentParser, *, common: bool = False) -> Iterator[Option]:
    """The arguments and options that `--help` lists. `common`: only those that all commands have,
    instead of only the others."""
    formatter = parser._get_formatter()
    for group in parser._action_groups:
        if (group.title == COMMON) != common:
            continue
        title = "" if group.title in _UNTITLED else group.title or ""
        for action in group._group_actions:
            is_command = isinstance(action, argparse._SubParsersAction)
            if is_command or action.help == argparse.SUPPRESS or "--help" in action.option_strings:
                continue
            text = formatter._expand_help(action) if action.help else ""
            yield Option(title, _invocation(action, formatter), text)


def _invocation(action: argparse.Action, formatter: argparse.HelpFormatter) -> str:
    """Such as `-e, --env K=V`. Python's own form depends on its version."""
    if not action.option_strings:
        return formatter._format_action_invocation(action)
    names = ", ".join(action.option_strings)
    if action.nargs == 0:
        return names
    return f"{names} {formatter._format_args(action, action.dest.upper())}"


def verbs(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """The parsers of the words that may follow, by word. Old names are left out."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            return {
                word: verb
                for word, verb in action.choices.items()
                if verb.prog.endswith(f" {word}")
            }
    return {}


def usage(parser: argparse.ArgumentParser) -> str:
    """The command line, without the options that all commands have."""
    words = parser.format_usage().partition(": ")[2].split()
    return _COMMON_USAGE.sub("", " ".join(words))


def short_usage(parser: argparse.ArgumentParser) -> str:
    """The command line with its arguments, and one word for all options."""
    if parser.usage:
        return parser.usage
    formatter = parser._get_formatter()
    words = [parser.prog]
    if any(option.invocation.startswith("-") for option in options(parser)):
        words.append("[OPTIONS]")
    for action in parser._get_positional_actions():
        if isinstance(action, argparse._SubParsersAction):
            words.append("VERB" if action.required else "[VERB]")
        elif action.nargs == argparse.REMAINDER:
            words.append(f"[{action.metavar or action.dest} ...]")
        else:
            words.append(formatter._format_args(action, action.dest))
    return " ".join(words)


def example_settings() -> Iterator[Entry]:
    """The parts of configs/example.toml, in order. A test keeps that file equal to the code."""
    comment: list[str] = []
    lines = (ROOT / "configs/example.toml").read_text(encoding="utf-8").splitlines()
    for line in [*lines, ""]:
        setting = re.fullmatch(r"#?(\w+ = .*)", line)
        section = re.fullmatch(r"\[([\w.]+)\]", line)
        if section:
            yield Entry(tuple(comment), section=section[1])
        elif setting:
            yield Entry(tuple(comment), setting=setting[1])
        elif line.startswith("#"):
            comment.append(line.removeprefix("#").removeprefix(" "))
            continue
        elif comment:
            yield Entry(tuple(comment))
        comment = []
