"""The tables of `muster apply`, read as options of `muster run`."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from muster.control.cli.parser import GIVEN, Given, Misused, suggestion
from muster.scheduler.commands.option_values import HEALTH_TARGET, KINDS, split_words
from muster.scheduler.commands.run_options import unset
from muster_protocol.errors import UsageError
from muster_protocol.programs.options import TABLE_OPTIONS, Option
from muster_protocol.programs.records import ConfigFile, Health

BY_KEY: Final = {key: each for each in TABLE_OPTIONS for key in (each.key, each.old_key) if key}

STORED: Final = {"stored": True}
"""In place of the file of a secret, this keeps the content that the program has."""


class _InlineFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    path: str
    text: str | None = None
    base64: bytes | None = None
    executable: bool = False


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
    args = argparse.Namespace(**{option.dest: unset(option) for option in TABLE_OPTIONS})
    setattr(args, GIVEN, Given())
    _check_old_keys(table)
    kept = []
    args.secret_variables = {}
    if isinstance(secrets := table.get("secret"), dict):
        kept = [name for name in secrets if secrets[name] == STORED]
        for name, value in secrets.items():
            if isinstance(value, dict) and "stored" in value and name not in kept:
                raise UsageError(f"secret.{name}: name its file, or write `stored = true`")
            if isinstance(value, dict) and list(value) == ["environment"]:
                args.secret_variables[name] = _text(f"secret.{name}", value["environment"])
        files = {x: secrets[x] for x in secrets if x not in (*kept, *args.secret_variables)}
        table = {**table, "secret": files}
    args.kept_secrets = tuple(kept)
    for key, value in table.items():
        option = _option(key, of_a_group=of_a_group)
        try:
            if key != "command":
                setattr(args, option.dest, _value(option, key, value, getattr(args, GIVEN)))
        except argparse.ArgumentTypeError as error:
            raise Misused(f"{key}: {error}", "muster run --help") from error
    args.command = _words("command", table.get("command", []))
    return args


def _option(key: str, *, of_a_group: bool) -> Option:
    """Errors: UsageError if the table cannot have this key."""
    option = BY_KEY.get(key)
    if option is None:
        keys = (each.key for each in TABLE_OPTIONS if of_a_group or each.scope != "member")
        meant = suggestion(key, keys)
        raise UsageError(f"unknown key {key!r}" + (f" ({meant})" if meant else ""))
    if option.scope == "member" and not of_a_group:
        raise UsageError(f"unknown key {key!r}: only a member of a group has it")
    if option.scope == "program" and of_a_group:
        raise UsageError(f"{key} is about the whole group: write it above the members")
    return option


def _check_old_keys(table: Mapping[str, Any]) -> None:
    """Errors: UsageError if an option has different values under its two names."""
    for old, usual in ((each.old_key, each.key) for each in TABLE_OPTIONS if each.old_key):
        if old in table and usual in table and str(table[old]) != str(table[usual]):
            raise UsageError(f"{usual} and {old} are one option, but differ: keep only {usual}")


def _value(option: Option, key: str, entry: Any, given: Given) -> Any:
    """The parsed value of an entry. A list repeats the option, and `given` notes where that
    overrides a value. Errors: UsageError, ArgumentTypeError."""
    if option.kind == "flag":
        if not isinstance(entry, bool):
            raise UsageError(f"{key}: write true or false, without quotes")
        return entry
    if option.kind == "files":
        return tuple(_inline_files(entry))
    if option.kind == "entrypoint":
        return tuple(_words(key, entry))
    if option.kind == "health" and (words := _health_words(entry)) is not None:
        return Health(command=tuple(words))
    kind = KINDS[option.kind]
    value = kind.unset
    for text in _texts(option, key, entry):
        if not text:
            raise argparse.ArgumentTypeError("it is empty: give it a value, or leave it out")
        if option.choices and text not in option.choices:
            hint = f"{suggestion(text, option.choices)} choices: {', '.join(option.choices)}"
            raise Misused(f"{key}: unknown value {text!r}", hint.lstrip())
        parsed = kind.parse(text)
        if kind.action == "store":
            value = parsed
            given.add(f"--{option.key}", value)
        else:
            value = value + (parsed if kind.action == "extend" else [parsed])
        if isinstance(parsed, dict):
            given.add_parts(f"--{option.key}", parsed)
        if "=" in (option.metavar or ""):
            given.add(f"--{option.key} {text.partition('=')[0]}", text)
    return value


def _inline_files(entry: Any) -> Iterator[ConfigFile]:
    try:
        files = msgspec.convert(entry, list[_InlineFile])
    except msgspec.ValidationError as error:
        raise UsageError(f"inline-file: {error}") from error
    for file in files:
        if (file.text is None) == (file.base64 is None):
            raise UsageError(f"inline-file {file.path!r}: give it either `text` or `base64`")
        content = file.base64 or (file.text or "").encode()
        yield ConfigFile(path=file.path, content=content, is_executable=file.executable)


def _texts(option: Option, key: str, entry: Any) -> list[str]:
    if isinstance(entry, dict):
        return [f"{name}={_text(f'{key}.{name}', each)}" for name, each in entry.items()]
    if option.takes_float and isinstance(entry, float):
        return [str(entry)]
    return [_text(key, each) for each in (entry if isinstance(entry, list) else [entry])]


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
