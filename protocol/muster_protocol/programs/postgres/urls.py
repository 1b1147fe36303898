"""The URLs that `muster postgres add` gives to programs, and the passwords in them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.postgres.declaration import settings_of
from muster_protocol.programs.records import Program, secret_key
from muster_protocol.types import Address

GIVEN: Final = ".given"
"""In place of a `secrets_id`: the secrets that each later declaration of a program gets. With a
suffix: those that it got before another database took their place."""

FINDS_PRIMARY: Final = "&target_session_attrs=read-write&connect_timeout=3"
_URL: Final = re.compile(
    rf"postgresql://(\w+):([0-9a-f]{{32}})@([^/]*)/\1\?sslmode=require({FINDS_PRIMARY})?"
)
"""A URL with another kind of password is the operator's, and must not pass for an old one."""


class Credentials(msgspec.Struct, frozen=True):
    """The database's own certificate authority, and the passwords by user."""

    authority: bytes
    passwords: dict[str, str] = {}


class Url(msgspec.Struct, frozen=True):
    """`servers`: each with its port. `is_list`: they are the hosts, and not a floating address."""

    user: str
    password: str
    servers: tuple[str, ...]
    is_list: bool

    def text(self, login: str = "") -> str:
        """`login`: a placeholder for the user and the password."""
        login = login or f"{self.user}:{self.password}"
        options = f"sslmode=require{FINDS_PRIMARY if self.is_list else ''}"
        return f"postgresql://{login}@{','.join(self.servers)}/{self.user}?{options}"


class Endpoints(msgspec.Struct, frozen=True):
    """Where clients reach a database, with the ports. `hosts`: by name, as far as known."""

    floating: tuple[str, ...] = ()
    hosts: dict[str, str] = {}

    def url(self, user: str, password: str) -> Url:
        return Url(user, password, self.floating or (*self.hosts.values(),), not self.floating)

    def are_in(self, url: Url) -> bool:
        return any(each in url.servers for each in (*self.floating, *self.hosts.values()))


def parse_url(content: bytes) -> Url | None:
    """None for any other secret, also for a URL with options of the user's own."""
    found = _URL.fullmatch(content.decode(errors="replace"))
    return Url(found[1], found[2], (*found[3].split(","),), bool(found[4])) if found else None


def endpoints_of(program: Program, addresses: Mapping[str, str]) -> Endpoints:
    settings = settings_of(program.task)
    floating = (str(Address(settings.floating_ip, settings.port)),) if settings.address else ()
    hosts = {x: str(Address(addresses[x], settings.port)) for x in program.on if x in addresses}
    return Endpoints(floating, hosts)


def member_addresses(members: Iterable[MemberView]) -> dict[str, str]:
    """The members' IP addresses by name. A reinstalled host has a failed twin, which yields, also
    while the host itself is suspected or down."""
    ranked = sorted(members, key=lambda x: (-min(x.state, MemberState.FAILED), x.since))
    return {x.name: x.address.host for x in ranked if x.state is not MemberState.LEFT}


def credentials_key(name: str) -> str:
    """They are sealed like a secret file, but under a name that `muster rm` leaves alone."""
    return secret_key(f"{name} (PostgreSQL)", "passwords")
