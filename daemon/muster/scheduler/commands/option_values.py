"""The values of the options that declare a program. `KINDS` says how each is read and written."""

from __future__ import annotations

import re
import shlex
from argparse import ArgumentTypeError
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.control.cli.parser import UNITS, UNITS_S, count, pair, seconds, size
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import GPU, REPLICAS_MAX, Artifact, Health, Route
from muster_protocol.types import MAIL_ADDRESS

if TYPE_CHECKING:
    from muster_protocol.programs.ports import Published

HEALTH_TARGET: Final = r"\S+:\S*|[0-9]+|https?|tcp"
"""Matches a text that a user means as a URL or a port, also a malformed one."""

PORT_NAME: Final = r"[a-z0-9](?:[a-z0-9-]{0,13}[a-z0-9])?"
"""The name of a service in DNS (RFC 6335)."""


def names(text: str) -> list[str]:
    """`a,b`."""
    if not (nodes := [name for name in text.split(",") if name]):
        raise ArgumentTypeError(f"{text!r} names no node")
    return nodes


def mail_address(text: str) -> str:
    """`ops@example.org`."""
    if re.fullmatch(MAIL_ADDRESS, text) is None:
        raise ArgumentTypeError(f"{text!r} is no e-mail address such as ops@example.org")
    return text


def time_or_zero(text: str) -> float:
    """A time, or 0."""
    return 0.0 if text.rstrip("smhd") == "0" else seconds(text)


def number(text: str) -> float:
    """A number above 0."""
    if re.fullmatch(r"[0-9]{1,6}(\.[0-9]+)?", text) is None or not float(text):
        raise ArgumentTypeError(f"expected a number above 0, not {text!r}")
    return float(text)


def instance_count(text: str) -> int:
    """A whole number above 0."""
    if not (instances := count(text)):
        raise ArgumentTypeError("a program has at least one instance; `muster stop` stops it")
    if instances > REPLICAS_MAX:
        raise ArgumentTypeError(f"a program has at most {REPLICAS_MAX} instances")
    return instances


def positive(text: str) -> int:
    """A whole number above 0."""
    if not (value := count(text)):
        raise ArgumentTypeError("expected a whole number above 0")
    return value


def health(text: str) -> Health:
    """A URL, `HOST:PORT`, `tcp:PORT`, a command for the shell, an argument list in JSON, or
    `image`. A single word with a colon is no command."""
    if text == "image":
        return Health(from_image=True)
    if (argv := _json_words(text)) is not None:
        return Health(command=argv)
    if re.fullmatch(HEALTH_TARGET, text) is None:
        return Health(command=shell(text))
    place = text.removeprefix("tcp:")
    return Health(target=f"127.0.0.1:{place}" if place.isdecimal() else place)


def entrypoint(text: str) -> tuple[str, ...]:
    """An argument list in JSON, or words as in a shell."""
    if (argv := _json_words(text)) is not None:
        return argv
    if text.startswith("["):
        raise ArgumentTypeError(f"""{text!r} is no list such as ["/bin/sh", "-c"]""")
    try:
        return tuple(split_words(text))
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from error


def _json_words(text: str) -> tuple[str, ...] | None:
    """None if this is no list of texts, as `[ -f /run/ready ]` is none."""
    try:
        return msgspec.json.decode(text, type=tuple[str, ...])
    except (msgspec.DecodeError, UnicodeError):
        return None


def split_words(text: str) -> list[str]:
    """Split a text as a shell does. Errors: ValueError."""
    # A no-break space looks as if a word ended there, but `shlex` goes on with the same word.
    if re.search(r"[^\S \t\r\n]", text):
        raise ValueError("it contains a no-break space or the like: type usual spaces")
    return shlex.split(text)


class Port(msgspec.Struct, frozen=True):
    """A port with its name. `text`: as `Container.publish` has it."""

    name: str
    text: str
    published: Published


def port(text: str) -> Port:
    """`NAME=[ADDRESS:]HOST[:INSIDE][/udp]`. HOST and INSIDE may be ranges of one length."""
    from muster_protocol.programs.ports import ADDRESS, PORTS, published

    form = rf"({PORT_NAME})=((?:{ADDRESS}):)?({PORTS})(?::({PORTS}))?(?:(/udp)|/tcp)?"
    if match := re.fullmatch(form, text):
        name, address, outside, inside, protocol = match.groups("")
        numbers = re.sub(r"\b0+(?=[0-9])", "", f"{outside}:{inside or outside}")
        publish = f"{address}{numbers}{protocol}"
        if (parsed := published(publish)) is not None and parsed.outside:
            return Port(name, publish, parsed)
    raise ArgumentTypeError(
        f"{text!r} is no port with a name, such as http=8000, http=8080:80 or "
        "dns=127.0.0.1:53:53/udp"
    )


def port_number(text: str) -> int:
    """1 to 65535."""
    if re.fullmatch(r"[0-9]{1,5}", text) is None or not 0 < int(text) < 2**16:
        raise ArgumentTypeError(f"{text!r} is no port from 1 to 65535")
    return int(text)


def route(text: str) -> Route:
    """`shop.example.org:8000` or `shop.example.org/api:8000`. The daemon checks name and path."""
    prefix, _, number = text.rpartition(":")
    if not prefix or "/" in number or "://" in text:
        raise ArgumentTypeError(f"{text!r} is no route such as shop.example.org:8000")
    name, slash, path = _prefix(prefix).partition("/")
    return Route(name=name, path=slash + path, port=port_number(number))


def _prefix(text: str) -> str:
    """A host name, perhaps with a path, in its stored spelling."""
    name, slash, path = text.strip().removeprefix("https://").partition("/")
    return name.lower().removesuffix(".") + (slash + path).removesuffix("/")


def _route_texts(routes: tuple[Route, ...]) -> list[str]:
    return [f"{each.prefix}:{each.port}" for each in routes]


def redirect(text: str) -> tuple[str, str]:
    """`www.example.org=example.org`."""
    name, _, target = text.partition("=")
    if not (name and target):
        raise ArgumentTypeError(f"{text!r} is no redirect such as www.example.org=example.org")
    return _prefix(name), _prefix(target)


def redirects(pairs: list[tuple[str, str]]) -> dict[str, str]:
    """Errors: UsageError if a name has two targets."""
    targets: dict[str, str] = {}
    for name, target in pairs:
        if targets.setdefault(name, target) != target:
            raise UsageError(f"{name} has two redirects: keep one")
    return targets


def networks(text: str) -> list[str]:
    """Networks with commas or white space between them. The daemon checks each."""
    if not (found := text.replace(",", " ").split()):
        raise ArgumentTypeError("name a network, such as 192.0.2.0/24")
    return found


def _allowed(text: str) -> tuple[str, list[str]]:
    prefix, _, listed = text.partition("=")
    if not (prefix and listed):
        raise ArgumentTypeError(f"{text!r} is no list such as example.org/admin=192.0.2.0/24")
    return _prefix(prefix), networks(listed)


def allow_lists(pairs: list[tuple[str, list[str]]]) -> dict[str, tuple[str, ...]]:
    """The networks of a repeated name or path add up."""
    lists: dict[str, tuple[str, ...]] = {}
    for prefix, listed in pairs:
        lists[prefix] = tuple(dict.fromkeys((*lists.get(prefix, ()), *listed)))
    return lists


def _allowed_texts(lists: Mapping[str, tuple[str, ...]]) -> list[str]:
    return [f"{prefix}={','.join(listed)}" for prefix, listed in lists.items()]


def shell(text: str) -> tuple[str, ...]:
    """A command that a shell runs."""
    return ("/bin/sh", "-c", text)


def digest(text: str) -> str:
    """The SHA-256 of a file in the store."""
    if re.fullmatch(r"[0-9a-f]{64}", text) is None:
        raise ArgumentTypeError(f"{text!r} is not a digest from muster export")
    return text


def stored_artifact(text: str) -> tuple[str, Artifact]:
    """`NAME=DIGEST`, or `NAME=DIGEST/FILE` for a single file."""
    name, value = pair(text)
    archive, _, file = value.partition("/")
    return name, Artifact(digest=digest(archive), file=file)


def retention(text: str) -> dict[str, int]:
    """The numbers of `hours` and `days` with a snapshot, from `24h,7d`, one of the two, or `0`."""
    if text == "0":
        return {"hours": 0, "days": 0}
    if weeks := re.search(r"\b([0-9]{1,6})w\b", text):
        days = f"{7 * int(weeks[1])}d"
        raise ArgumentTypeError(f"there are no weekly snapshots: {days} covers {weeks[0]}")
    parts = [re.fullmatch(r"([0-9]{1,6})([hd])", each.strip()) for each in text.split(",")]
    counts = {"hours" if part[2] == "h" else "days": int(part[1]) for part in parts if part}
    if len(counts) != len(parts):
        raise ArgumentTypeError(f"{text!r} is not a number of hours and days, such as 24h,7d")
    return counts


def _hours_and_days(values: list[dict[str, int]]) -> tuple[int, int]:
    counts = {unit: number for value in values for unit, number in value.items()}
    return counts.get("hours", 0), counts.get("days", 0)


def _time_text(value: float) -> str:
    """A time in the largest unit that divides it."""
    unit = next((unit for unit in "dhm" if value and value % UNITS_S[unit] == 0), "s")
    return str(value / UNITS_S[unit]).removesuffix(".0") + unit


def _size_text(value: int) -> str:
    """A size in the largest unit that divides it. Ten decimals of a K are exact."""
    unit = next((unit for unit in "TGM" if value % UNITS[unit] == 0), "K")
    return f"{value / UNITS[unit]:.10f}".rstrip("0").removesuffix(".") + unit


def _health_entry(check: Health) -> str | dict[str, list[str]]:
    if check.from_image:
        return "image"
    text = check.target or "".join(check.command[-1:])
    is_text = check.target or (text and health(text).command == check.command)
    return text if is_text else {"command": list(check.command)}


class Kind(msgspec.Struct, frozen=True):
    """The conversions of one kind of value."""

    parse: Callable[[str], Any] = str
    """Reads one text of the user. Errors: ArgumentTypeError."""
    unset: Any = None
    """The parsed value of an option that is not given."""
    action: str = "store"
    """The `action` for argparse."""
    store: Callable[[Any], Any] = lambda value: value
    """Converts the parsed value to that of the field."""
    write: Callable[[Any], Any] = lambda value: value
    """Converts the value of the field to that of a table."""


KINDS: Final[Mapping[str, Kind]] = {
    "flag": Kind(action="store_true"),
    "switch": Kind(),
    "text": Kind(str, ""),
    "texts": Kind(str, [], "append", tuple, list),
    "words": Kind(str, [], store=tuple, write=list),
    "pairs": Kind(pair, [], "append", dict, dict),
    "nodes": Kind(names, [], "extend", tuple, list),
    "emails": Kind(mail_address, [], "append", tuple, list),
    "ports": Kind(port, [], "append"),
    "routes": Kind(route, [], "append", tuple, _route_texts),
    "redirects": Kind(redirect, [], "append", redirects, lambda x: list(map("=".join, x.items()))),
    "allowed": Kind(_allowed, [], "append", allow_lists, _allowed_texts),
    "networks": Kind(networks, [], "extend", tuple, list),
    "files": Kind(unset=()),
    "digest": Kind(digest, ""),
    "artifacts": Kind(stored_artifact, [], "append"),
    "count": Kind(count),
    "positive": Kind(positive, 0),
    "instances": Kind(instance_count),
    "number": Kind(number),
    "gpus": Kind(positive, store=lambda gpus: {GPU: gpus}, write=lambda needs: needs[GPU]),
    "size": Kind(size, 0, write=_size_text),
    "retention": Kind(
        retention, [], "append", _hours_and_days, lambda keep: f"{keep[0]}h,{keep[1]}d"
    ),
    "time": Kind(seconds, write=_time_text),
    "time_or_zero": Kind(time_or_zero, write=_time_text),
    "shell": Kind(shell, write=lambda command: command[-1]),
    "entrypoint": Kind(entrypoint, write=list),
    "health": Kind(health, write=_health_entry),
}
