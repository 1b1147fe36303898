"""Compose's interpolation, and its syntax of `.env` files."""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Mapping
from typing import Final

from muster.compose.report import Report
from muster_protocol.errors import UsageError

NESTING_MAX: Final = 40
"""Defaults within defaults. Real files have two or three."""

NAME: Final = r"[A-Za-z_][A-Za-z0-9_]*"
REFERENCE: Final = re.compile(
    rf"\$(?:(?P<dollar>\$)|(?P<bare>{NAME})|\{{(?:(?P<name>{NAME})(?P<operator>\}}|:?[-+?]))?)"
)

SPACE: Final = r"[ \t\v\f\r\x85\xa0]"
IGNORED: Final = re.compile(r"(?:\s+|#.*)*+")
KEY: Final = re.compile(rf"(?:export{SPACE}+)?([\w.\[\]-]+){SPACE}*(?:([=:]){SPACE}*|\n|\Z)")
QUOTED: Final = re.compile(r"""(?s)"(?:\\.|[^"\\])*+"|'(?:\\.|[^'\\])*+'""")
LINE: Final = re.compile(r".*")
ESCAPES: Final = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}


def interpolated(text: str, variables: Mapping[str, str], report: Report, depth: int = 0) -> str:
    """The text with its variables replaced. Errors: UsageError; TooLarge."""
    if "$" not in text:
        return text
    if depth > NESTING_MAX:
        raise UsageError(f"variables are nested more than {NESTING_MAX} deep")
    parts = []
    at = 0
    while match := REFERENCE.search(text, at):
        parts.append(text[at : match.start()])
        at = match.end()
        name = match["bare"] or match["name"]
        if match["dollar"]:
            value = "$"
        elif not name:
            raise UsageError("${ begins no variable such as ${NAME:-default}: write $$ for a $")
        elif match["operator"] in (None, "}"):
            value = variables.get(name, "")
            if name not in variables:
                report.ask("this variable is not set, and counts as empty", f"${name}")
        else:
            end = _closing_brace(text, at, report)
            value = _chosen(match, text[at:end], variables, report, depth)
            at = end + 1
        report.spend(len(value))
        parts.append(value)
    return "".join([*parts, text[at:]])


def _closing_brace(text: str, start: int, report: Report) -> int:
    """Where the variable ends whose default begins at `start`. Compose counts braces, but skips the
    character after each opening one. If they do not match, it takes the last one of the line."""
    depth = 1
    last = -1
    for brace in re.compile(r"\{.?|\}|\n").finditer(text, start):
        report.spend(16)  # without a match, each variable scans the rest of its line
        if brace[0] == "\n":
            break
        last = brace.end() - 1 if brace[0].endswith("}") else last
        depth += -1 if brace[0] == "}" else 1
        if not depth:
            break
    if last < 0:
        raise UsageError("a ${ has no } in its line")
    return last


def _chosen(
    match: re.Match[str], argument: str, variables: Mapping[str, str], report: Report, depth: int
) -> str:
    """The value of ${NAME-default}, ${NAME+replacement} or ${NAME?error}. With a colon, an empty
    variable counts as unset."""
    name = match["name"]
    operator = match["operator"]
    is_set = bool(variables.get(name)) if operator.startswith(":") else name in variables
    if operator.endswith("+"):
        return interpolated(argument, variables, report, depth + 1) if is_set else ""
    if is_set:
        return variables[name]
    other = interpolated(argument, variables, report, depth + 1)
    if operator.endswith("?"):
        raise UsageError(f"the variable {name} needs a value{f': {other}' if other else ''}")
    return other


def read_env_file(
    path: str,
    into: dict[str, str],
    outer: Mapping[str, str],
    report: Report,
    *,
    is_raw: bool = False,
) -> None:
    """Add the variables of a file to those of earlier files. In its values, those of `outer` win.
    `is_raw`: quotes and $ mean nothing. Errors: UsageError, with the line; TooLarge."""
    text = report.read(path)
    if "\r" in text.rstrip() and "\n" not in text:
        raise UsageError(f"{path}: its lines end with carriage returns alone: save it with LF")
    known = ChainMap(outer, into)  # type: ignore[arg-type]  # nothing is written through it
    at = 0
    while (at := _end(IGNORED, text, at)) < len(text):
        try:
            key = KEY.match(text, at)
            if key is None:
                raise UsageError("expected NAME=value")
            if key[2] and is_raw:
                at = _end(LINE, text, key.end())
                into[key[1]] = text[key.end(2) : at].removesuffix("\r")
            elif key[2]:
                into[key[1]], at = _value(text, key.end(), known, report)
            else:
                at = key.end()
                into |= {key[1]: outer[key[1]]} if key[1] in outer else {}
        except UsageError as error:
            line = text.count("\n", 0, at) + 1
            raise UsageError(f"{path}:{line}: {error}") from error


def _end(pattern: re.Pattern[str], text: str, start: int) -> int:
    match = pattern.match(text, start)
    assert match is not None  # it matches the empty text
    return match.end()


def _value(text: str, start: int, known: Mapping[str, str], report: Report) -> tuple[str, int]:
    """The value that begins here, and its end."""
    if not text.startswith(("'", '"'), start):
        end = _end(LINE, text, start)
        return interpolated(text[start:end].partition(" #")[0].rstrip(), known, report), end
    quoted = QUOTED.match(text, start)
    if quoted is None:
        raise UsageError(f"its {text[start]} is not closed")
    inner = quoted[0][1:-1]
    if text[start] == "'":
        return re.sub(r"(?s)\\(')|(\\.)", r"\1\2", inner), quoted.end()
    unescaped = re.sub(r"(?s)\\(0[0-9]{0,3}|.)", _unescaped, inner)
    return interpolated(unescaped, known, report), quoted.end()


def _unescaped(match: re.Match[str]) -> str:
    if re.fullmatch(r"0[0-3][0-7]{2}", match[1]):
        return chr(int(match[1], 8))
    return ESCAPES.get(match[1], "\\" + match[1].removeprefix("0"))
