"""The values of a compose file, as Compose reads them. Errors: UsageError, for all functions."""

from __future__ import annotations

import datetime as dt
import math
import re
from collections.abc import Collection
from decimal import Decimal
from typing import Any, Final

from muster.control.cli.parser import suggestion
from muster_protocol.errors import UsageError

UNITS_S: Final = {
    "ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3,
    "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800,
}  # fmt: skip
NUMBER: Final = r"[0-9]{1,18}(?:\.[0-9]{0,18})?|\.[0-9]{1,18}"
DURATION_PART: Final = re.compile(rf"({NUMBER})(ns|us|µs|ms|[smhdw])")

INTEGER: Final = re.compile(
    r"([-+]?)(?:0[xX]([0-9a-fA-F]{1,64})|0[oO]?([0-7]{1,64})|0[bB]([01]{1,64})|([1-9][0-9]{0,63}))"
)
FLOAT: Final = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
DATE: Final = re.compile(r"([0-9]{4})-([0-9]{1,2})-([0-9]{1,2})")
TIME_OR_INFINITY: Final = re.compile(
    rf"{DATE.pattern}[Tt ][0-9]+:[0-9]+:[0-9].*|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)"
)

WORD_PART: Final = re.compile(
    r"""(?P<space>[ \t\r\n]+) | '(?P<single>[^']*)' | "(?P<double>(?:\\.|[^"\\])*)"
    | (?P<bare>\\.|[^ \t\r\n'"\\;&|<>()`]+) | (?P<other>.)""",
    re.VERBOSE | re.DOTALL,
)


class Plain(str):
    """A scalar without quotes, which Compose may read as a number or the like."""


def text(value: Any) -> str:
    if not isinstance(value, str):
        raise UsageError("expected a single value")
    return str(value)


def sequence(value: Any) -> list[Any]:
    if not isinstance(value, list | None):
        raise UsageError("expected a list")
    return value or []


def texts(value: Any) -> list[str]:
    """A list of texts, or a single one."""
    return [text(each) for each in ([value] if isinstance(value, str) else sequence(value))]


def mapping(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict | None):
        raise UsageError("expected a mapping")
    return value or {}


def fields(value: Any, known: Collection[str]) -> dict[str, Any]:
    """A mapping that may have only these keys. Extensions and empty values are left out."""
    given = {key: each for key, each in mapping(value).items() if not key.startswith("x-")}
    for key in given:
        if key not in known:
            raise UsageError(f"{key}: {unsupported(key, known)}")
    return {key: each for key, each in given.items() if each is not None}


def unsupported(key: str, known: Collection[str]) -> str:
    """The reason for refusing a key."""
    meant = suggestion(key, known)
    return f"muster has nothing like this key{f' ({meant})' if meant else ''}"


def flag(value: Any) -> bool:
    word = text(value).lower()
    if word not in ("true", "y", "yes", "on", "false", "n", "no", "off"):
        raise UsageError(f"{value!r} is neither true nor false")
    return word in ("true", "y", "yes", "on")


def is_set(value: Any) -> bool:
    """Whether a flag, or a mapping in its place, asks for something."""
    return flag(value) if isinstance(value, str) else bool(value)


def integer(value: Any) -> int:
    if re.fullmatch(r"-?[0-9]{1,19}", read := typed(value)) is None:
        raise UsageError(f"{value!r} is no whole number")
    return int(read)


def mode(value: Any) -> int:
    """The permissions of a file. In quotes, they are octal also without a leading zero."""
    if isinstance(value, Plain):
        return integer(value)
    if re.fullmatch(r"[0-7]{1,5}", text(value)) is None:
        raise UsageError(f"{value!r} is no mode such as 0440")
    return int(value, 8)


def number(value: Any) -> float:
    if re.fullmatch(NUMBER, read := typed(value)) is None:
        raise UsageError(f"{value!r} is no number such as 0.5")
    return float(read)


def seconds(value: Any) -> float:
    """The seconds of a duration such as 1m30s."""
    if text(value) != "0" and (not value or DURATION_PART.sub("", value)):
        raise UsageError(f"{value!r} is no duration such as 1m30s")
    return sum(float(amount) * UNITS_S[unit] for amount, unit in DURATION_PART.findall(value))


def size(value: Any) -> int:
    """The bytes of a size such as 256mb. All units are powers of 1024."""
    match = re.fullmatch(rf"({NUMBER}) ?(?:([kmgt])(?:i?b)?|b)?", typed(value).lower())
    if match is None:
        raise UsageError(f"{value!r} is no size such as 256m")
    return int(float(match[1]) * 1024 ** " kmgt".index(match[2] or " "))


def words(value: Any) -> list[str]:
    """The arguments of a command. Compose splits a text nearly as a shell would, and silently drops
    all after an operator."""
    if not isinstance(value, str):
        return texts(value)
    found: list[list[str]] = []
    is_new = True
    for part in WORD_PART.finditer(value):
        if part["other"] in ("'", '"', "\\"):
            raise UsageError(f"a {part['other']} is not closed")
        if part["other"]:
            raise UsageError(f"no shell reads its {part['other']}: use sh -c, or a list")
        if not part["space"]:
            piece = part["single"] or _unescaped(part["double"] or part["bare"] or "")
            if is_new:
                found.append([])
            found[-1].append(piece)
        is_new = bool(part["space"])
    return ["".join(pieces) for pieces in found]


def _unescaped(piece: str) -> str:
    controls = {"n": "\n", "t": "\t"}
    return re.sub(r"(?s)\\(.)", lambda match: controls.get(match[1], match[1]), piece)


def typed(value: Any) -> str:
    """The text that Compose makes of a scalar: 493 of 0755, and 1.1 of 1.10, unless they are in
    quotes."""
    written = text(value)
    if not isinstance(value, Plain):
        return written
    if written in ("True", "TRUE", "False", "FALSE"):
        return written.lower()
    if TIME_OR_INFINITY.fullmatch(written):
        raise UsageError(f"Compose does not read {written} as text: write it in quotes")
    if date := DATE.fullmatch(written):
        try:
            return f"{dt.date(*map(int, date.groups()))} 00:00:00 +0000 UTC"
        except ValueError:
            return written
    return _as_number(written) if written[0] in "+-.0123456789" else written


def _as_number(written: str) -> str:
    digits = written if written.startswith(".") else written.replace("_", "")
    if (match := INTEGER.fullmatch(digits)) and match.lastindex:
        whole = int(match[1] + match[match.lastindex], (16, 8, 2, 10)[match.lastindex - 2])
        if -(2**63) <= whole < 2**64:
            return str(whole)
    if FLOAT.fullmatch(digits) is None or math.isinf(float(digits)):
        return written
    shortest = Decimal(repr(float(digits))).normalize()
    if -4 <= shortest.adjusted() < 6:  # as Go prints it
        return f"{shortest:f}"
    return f"{shortest.scaleb(-shortest.adjusted()):f}e{shortest.adjusted():+03d}"
