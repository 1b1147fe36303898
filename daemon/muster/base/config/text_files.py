"""Text files of settings: their lines, and how one setting becomes several.

**Files.** Reads the text files of users. Every error names the file, the line and what is wrong
there.

**Lines.** Finds the line of each key in a TOML file, because tomllib does not report it.

The file must be valid. This module cuts it into statements, and parses each one with tomllib,
which so reads quoted keys, dotted keys and inline tables. A statement ends with the first line
end that is neither in a string nor in brackets.

**Settings of others.** Turns the configuration into the settings that other packages define.
"""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster.base.config.schema import GossipSection
from muster_protocol.base.wire.framing import TOO_DEEP, CannotEncode, check_depth
from muster_protocol.errors import UsageError
from muster_protocol.membership.config import MembershipConfig
from muster_protocol.text import NotUtf8, decode_text


class BadFile(UsageError):
    """A file cannot be used. `where`: the file, or file:line."""

    def __init__(self, where: str, what: str) -> None:
        super().__init__(f"{where}: {what}")
        self.where = where
        self.what = what


def read_text(path: str | Path, *, bytes_max: int) -> str:
    """The text of a file. Errors: BadFile; OSError if it cannot be read."""
    with Path(path).open("rb") as handle:
        data = handle.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise BadFile(str(path), f"larger than {bytes_max} bytes")
    try:
        return decode_text(data)
    except NotUtf8 as error:
        raise BadFile(f"{path}:{error.line}", str(error)) from error


def parse_toml(text: str, path: str | Path) -> dict[str, Any]:
    """The tables of the file at `path`, whose text is `text`. Errors: BadFile."""
    try:
        tables = tomllib.loads(text)
        check_depth(tables, "a value", around=1)
    except (RecursionError, CannotEncode) as error:
        raise BadFile(str(path), f"a value is {TOO_DEEP}") from error
    except tomllib.TOMLDecodeError as error:
        what, line = _explained(error, text)
        raise BadFile(f"{path}:{line}", f"not valid TOML: {what}") from error
    return tables


def _explained(error: tomllib.TOMLDecodeError, text: str) -> tuple[str, int]:
    """The error in words, and its line. tomllib ends its message with "(at line 3, column 7)" or
    "(at end of document)"."""
    lines = text.replace("\r\n", "\n").split("\n")
    what, _, place = str(error).partition(" (at ")
    what = f"{what[:1].lower()}{what[1:]}"
    position = re.match(r"line (\d+), column (\d+)", place)
    ends_with_newline = len(lines) > 1 and not lines[-1]
    last_line = len(lines) - 1 if ends_with_newline else len(lines)
    line = int(position[1]) if position else last_line
    is_duplicate = what.startswith(("cannot overwrite", "cannot declare"))
    if is_duplicate and (duplicate := _duplicate_key("\n".join(lines[:line]))):
        return duplicate, line
    if position is None:
        return f"{what} at the end of the file", line
    column = int(position[2])
    wrong = lines[line - 1][column - 1 : column]
    name = "" if wrong.isascii() else f" ({unicodedata.name(wrong, 'unnamed').lower()})"
    at = f", at {wrong!r}{name}" if wrong else ""
    return f"{what} in column {column}{at}", line


def _duplicate_key(text: str) -> str:
    """Which key of the last statement is there already, and where; "" if none is."""
    *before, (_, paths) = _keys(text)
    for path in reversed(paths):
        for line, others in before:
            if path in others:
                return f"{path} is set a second time, after line {line}"
    return ""


_TOKEN: Final = re.compile(
    r"""
    \#[^\n]*                               # a comment
    | \"{3} (?:\\.|[^\\])*? \"{3} (?!\")   # before its end, a string may have two more quotes
    | '{3} .*? '{3} (?!')
    | " (?:\\.|[^"\\])* "
    | ' [^']* '
    | [\[\]{}\n]
    """,
    re.VERBOSE | re.DOTALL,
)


def key_lines(text: str) -> dict[str, int]:
    """Dotted path of each table and key -> number of its line, from 1. `text` is valid TOML."""
    lines: dict[str, int] = {}
    for line, paths in _keys(text.replace("\r\n", "\n")):
        for path in paths:
            lines.setdefault(path, line)
    return lines


def _keys(text: str) -> Iterator[tuple[int, list[str]]]:
    """The line of each statement that has keys, with the dotted paths of these."""
    table: tuple[str, ...] = ()
    line = 1
    for statement in statements_of(text):
        parsed = tomllib.loads(statement)
        if statement.lstrip().startswith("["):
            table = header_of(parsed)
            yield line, [".".join(table)]
        elif parsed:
            yield line, [".".join((*table, *path)) for path in _paths(parsed)]
        line += statement.count("\n")


def without_strings(text: str) -> str:
    """TOML with all its strings and comments empty."""
    return _TOKEN.sub(lambda token: token[0] if len(token[0]) == 1 else '""', text)


def comments_of(text: str) -> list[str]:
    """The comments in valid TOML."""
    return [token for token in _TOKEN.findall(text) if token.startswith("#")]


def statements_of(text: str) -> Iterator[str]:
    """The statements, with their line ends. An empty line is one, too."""
    start = 0
    depth = 0
    for token in _TOKEN.finditer(text):
        if token[0] in ("[", "{"):
            depth += 1
        elif token[0] in ("]", "}"):
            depth -= 1
        elif token[0] == "\n" and not depth:
            yield text[start : token.end()]
            start = token.end()
    yield text[start:]


def header_of(parsed: Any) -> tuple[str, ...]:
    """`[a.b]` parses to {"a": {"b": {}}}, `[[a]]` to {"a": [{}]}."""
    path: list[str] = []
    while isinstance(parsed, dict) and parsed:
        (name, parsed) = next(iter(parsed.items()))
        path.append(name)
        if isinstance(parsed, list):
            parsed = parsed[0]
    return tuple(path)


def _paths(parsed: dict[str, Any]) -> list[tuple[str, ...]]:
    """All paths into nested tables, the inner nodes too."""
    paths: list[tuple[str, ...]] = []
    for name, value in parsed.items():
        paths.append((name,))
        if isinstance(value, dict):
            paths.extend((name, *rest) for rest in _paths(value))
    return paths


_PROFILES = {
    "lan": MembershipConfig.lan,
    "wan": MembershipConfig.wan,
    "local": MembershipConfig.local,
}


def membership_config(gossip: GossipSection) -> MembershipConfig:
    """The failure detector's settings: those of the profile, unless the operator has set others.

    Errors: ConfigError if the values contradict each other.
    """
    given = {
        name: value
        for name, value in msgspec.structs.asdict(gossip).items()
        if name != "profile" and value is not None
    }
    return replace(_PROFILES[gossip.profile](), **given)
