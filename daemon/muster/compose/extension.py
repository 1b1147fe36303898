"""`x-muster`: the keys of a declaration in a compose file, which Compose ignores.

At the top level, they are those of the group. In a service, they are those of its member. No key is
listed here, so each option of `muster apply` works.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from muster.compose import values
from muster.scheduler.commands.option_tables import BY_KEY, STORED
from muster.scheduler.commands.option_values import KINDS
from muster_protocol.errors import UsageError

EXTENSION: Final = "x-muster"

INNER_FLAGS: Final = {"secret": "stored", "inline-file": "executable"}
"""The keys whose entries are tables with a flag."""

REPLACING: Final = ("store", "store_true")

OF_COMPOSE: Final = ("members", "units", "unit", "image", "name")


def options_of(value: Any, *, of_service: bool = False) -> dict[str, Any]:
    """The entries with the types of TOML. None removes a key. Errors: UsageError."""
    options = {}
    for key, entry in values.mapping(value).items():
        if key in OF_COMPOSE:
            raise UsageError(f"{key}: the services of the file decide this")
        if key not in BY_KEY:
            raise UsageError(f"{key}: {values.unsupported(key, BY_KEY)}")
        if BY_KEY[key].scope == ("program" if of_service else "member"):
            place = f"the top-level {EXTENSION}" if of_service else f"the {EXTENSION} of a service"
            raise UsageError(f"{key}: write it in {place}")
        try:
            options[key] = None if entry is None else _typed(key, entry)
        except UsageError as error:
            raise UsageError(f"{key}: {error}") from error
    return options


def _typed(key: str, entry: Any, depth: int = 0) -> Any:
    if BY_KEY[key].kind == "flag":
        return values.flag(entry)
    if isinstance(entry, list):
        return [_typed(key, each, depth + 1) for each in entry]
    if not isinstance(entry, dict):
        return values.text(entry)
    flag = INNER_FLAGS.get(key) if depth else None
    return {
        name: values.flag(each) if name == flag else _typed(key, each, depth + 1)
        for name, each in entry.items()
    }


def extend(table: dict[str, Any], options: Mapping[str, Any]) -> None:
    """An option that can be repeated adds to the table's entries, and any other replaces its value.
    Errors: UsageError."""
    for key, value in options.items():
        option = BY_KEY[key]
        if value is None:
            table.pop(key, None)
        elif key not in table or key == "data" or KINDS[option.kind].action in REPLACING:
            table[key] = value
        elif key == "inline-file":
            table[key] = [*table[key], *values.sequence(value)]
        elif isinstance(value, dict) or isinstance(table[key], dict):
            table[key] = _by_name(table[key]) | _by_name(value)
        else:
            table[key] = list(dict.fromkeys([*values.texts(table[key]), *values.texts(value)]))
    if "secret-env" in options and "env" in table:  # the service's own value is for Compose
        secret = _by_name(options["secret-env"])
        table["env"] = {name: x for name, x in _by_name(table["env"]).items() if name not in secret}
        if not table["env"]:
            del table["env"]


def keep_stored_secrets(table: dict[str, Any]) -> None:
    """A secret that `secret-env` names, but the file lacks, is one that the program already has."""
    for member in table["members"]:
        declared = _by_name(table.get("secret")) | _by_name(member.get("secret"))
        for name in _by_name(member.get("secret-env")).values():
            if name not in declared:
                extend(table, {"secret": {name: STORED}})


def _by_name(entries: Any) -> dict[str, Any]:
    if isinstance(entries, dict):
        return entries
    pairs = (each.partition("=") for each in values.texts(entries))
    return {name: value for name, _, value in pairs}
