"""The addresses of hosts: `ssh://[USER@]HOST[:PORT]` and `https://HOST[:PORT]`."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from muster_protocol.access.tokens import without_tokens
from muster_protocol.errors import UsageError

HTTPS_PORT: Final = 7415

CONNECT_TIMEOUT_S: Final = 10.0
"""For each step of a connection. It is below a call's timeout, so that the error has a reason."""

KEEPALIVE_S: Final = 5
KEEPALIVES: Final = 3
"""A connection ends after so many unanswered probes of TCP or ssh, at this interval."""

_ADDRESS: Final = re.compile(
    r"(?:(?P<tls>https)://|ssh://(?:(?P<user>\w[\w.@-]{0,127})@)?)"
    r"(?:(?P<host>\w[\w-]{0,62}(?:\.[\w-]{1,63}){0,16}\.?)|\[(?P<ipv6>[0-9A-Fa-f:.]{2,45})\])"
    r"(?::(?P<port>\d{1,5}))?/?",
    re.ASCII,
)
"""No name begins with a dash or has a shell's characters: ssh may put it into a ProxyCommand."""


class Address(msgspec.Struct, frozen=True):
    """`port`, `user`: 0 and "" leave them to the configuration of ssh."""

    text: str
    is_tls: bool
    host: str
    port: int
    user: str


def parse_addresses(text: str) -> list[Address]:
    """The addresses of a list with commas. Errors: UsageError."""
    if without_tokens(text) != text:
        raise UsageError("a token does not belong in an address: use MUSTER_TOKEN or muster login")
    return [_parse(word) for word in dict.fromkeys(map(str.strip, text.split(",")))]


def _parse(text: str) -> Address:
    match = _ADDRESS.fullmatch(text)
    if match is None or not 0 < int(match["port"] or 1) < 2**16:
        forms = "ssh://[USER@]HOST[:PORT] or https://HOST[:PORT]"
        raise UsageError(f"{text[:100]!r} is not an address: write {forms}")
    is_tls = bool(match["tls"])
    port = int(match["port"] or (HTTPS_PORT if is_tls else 0))
    return Address(text, is_tls, match["host"] or match["ipv6"], port, match["user"] or "")
