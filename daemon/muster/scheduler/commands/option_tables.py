"""The tables of `muster apply`, read as options of `muster run`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.control.cli.parser import Misused, Parser, suggestion, values_of
from muster.scheduler.commands.option_values import HEALTH_TARGET, split_words
from muster.scheduler.commands.run_options import (
    CONTAINER_KEYS,
    MEMBER_ONLY,
    OLD_KEYS,
    add_member_options,
    add_options,
)
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

NUMBERS: Final = ("memory", "cpus", "replicas", "stop-after", "start-within")
"""Options that a file may set to a number such as 0.5."""

OF_A_MEMBER: Final = (
    *("unit", "command", "image", "port", "user", "directory", "env", "env-file", "file"),
    *("memory", "cpus", "stop-after", "once"),
    *("health", "health-interval", "health-timeout", "health-failures", "health-start-period"),
    *CONTAINER_KEYS,
    *MEMBER_ONLY,
)
"""The options that a member of a group may have."""


def from_table(table: Mapping[str, Any]) -> argparse.Namespace:
    """The options of `muster run`, read from a table. Its keys are their long names, without the
    dashes. `units` and `members` declare a group. Errors: UsageError, which names the key."""
    options = _options({key: table[key] for key in table if key not in ("units", "members")})
    units = _list(table, "units", str, '["redis-server.service", "nginx.service"]')
    members = _list(table, "members", dict, '[{ unit = "nginx.service" }]')
    options.members = []
    for number, member in enumerate([*({"unit": unit} for unit in units), *members], start=1):
        try:
            options.members.append(_options(member, of_a_group=True))
        except UsageError as error:
            hint = getattr(error, "hint", "")
            raise Misused(f"member {number}: {error}", hint) from error
    return options


def _list(table: Mapping[str, Any], key: str, kind: type, example: str) -> list[Any]:
    values = table.get(key, [])
    if isinstance(values, list) and all(isinstance(each, kind) for each in values):
        return values
    raise UsageError(f"{key}: write a list, such as {example}")


def _options(table: Mapping[str, Any], *, of_a_group: bool = False) -> argparse.Namespace:
    """The options of a program, or of one member of a group."""
    parser = Parser(prog="muster run")
    add_options(parser)
    if of_a_group:
        add_member_options(parser)
    options = parser.parse_args([])
    flags = {name: isinstance(value, bool) for name, value in values_of(options).items()}
    _check_old_keys(table)
    for key, value in table.items():
        usual_key = OLD_KEYS.get(key, key)
        if key in MEMBER_ONLY and not of_a_group:
            raise UsageError(f"unknown key {key!r}: only a member of a group has it")
        if usual_key not in flags:
            meant = suggestion(key, flags)
            hint = f" ({meant})" if meant else ""
            raise UsageError(f"unknown key {key!r}{hint}")
        if of_a_group and key not in OF_A_MEMBER:
            raise UsageError(f"{key} is about the whole group: write it above the members")
        try:
            if key != "command":
                parser.parse_args(_argv(key, value, is_flag=flags[usual_key]), options)
        except Misused as error:  # argparse names the option before the colon
            raise Misused(f"{key}: {str(error).partition(': ')[2]}", error.hint) from error
    options.command = _words("command", table.get("command", []))
    if of_a_group:
        options.await_health = table.get("await-health", True)
    return options


def _check_old_keys(table: Mapping[str, Any]) -> None:
    """Errors: UsageError if an option has different values under its two names."""
    for old, usual in OLD_KEYS.items():
        if old in table and usual in table and str(table[old]) != str(table[usual]):
            raise UsageError(f"{usual} and {old} are one option, but differ: keep only {usual}")


def _argv(key: str, value: Any, *, is_flag: bool) -> list[str]:
    """An entry of a table, as arguments of a command line. Errors: UsageError."""
    if is_flag:
        if not isinstance(value, bool):
            raise UsageError(f"{key}: write true or false, without quotes")
        return [f"--{key}"] if value else []
    if key == "entrypoint":
        return [f"--{key}={msgspec.json.encode(_words(key, value)).decode()}"]
    if key == "health" and (words := _health_words(value)) is not None:
        return [f"--{key}={msgspec.json.encode(words).decode()}"]
    if isinstance(value, dict):
        return [f"--{key}={name}={_text(f'{key}.{name}', each)}" for name, each in value.items()]
    if key in NUMBERS and isinstance(value, float):
        return [f"--{key}={value}"]
    several = value if isinstance(value, list) else [value]
    return [f"--{key}={_text(key, each)}" for each in several]


def _text(place: str, value: Any) -> str:
    """The value of an entry that must be text, or a whole number such as a port. TOML reads 1.10 as
    1.1. Errors: UsageError."""
    if type(value) is int:
        return str(value)
    if not isinstance(value, str):
        raise UsageError(f'{place}: write each value in quotes, such as "1.10" or "true"')
    return value


def _words(key: str, value: Any) -> list[str]:
    """A command: a list of words, or one text as in a shell. Errors: UsageError."""
    if isinstance(value, list):
        return [_text(key, word) for word in value]
    try:
        return split_words(_text(key, value))
    except ValueError as error:
        raise UsageError(f"{key}: {error}") from error


def _health_words(value: Any) -> list[str] | None:
    """The argument list of a health check; None if the value has another form.

    A list also repeats an option. It keeps that meaning if its first entry cannot be the name of a
    program, or if it has no other entry. Errors: UsageError.
    """
    if isinstance(value, dict):
        if list(value) != ["command"]:
            raise UsageError('health: write a table as { command = ["pg_isready", "-q"] }')
        return _words("health.command", value["command"])
    if not isinstance(value, list):
        return None
    words = _words("health", value)
    if len(set(words)) < 2 or re.fullmatch(rf"{HEALTH_TARGET}|(?s:.*\s.*)", words[0]):
        return None
    if words[0] in ("CMD", "CMD-SHELL"):
        raise UsageError(
            f"health: leave out {words[0]}: a list is a command, a text is for a shell"
        )
    return words
