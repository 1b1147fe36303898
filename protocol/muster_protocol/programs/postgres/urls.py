"""The URLs that `muster postgres add` gives to programs, and the passwords in them."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal

import msgspec

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.postgres.archives import Repository
from muster_protocol.programs.postgres.declaration import settings_of
from muster_protocol.programs.postgres.proxies import ENTRY
from muster_protocol.programs.records import Program, secret_key
from muster_protocol.types import Address

GIVEN: Final = ".given"
"""In place of a `secrets_id`: the secrets that each later declaration of a program gets. With a
suffix: those that it got before another database took their place."""

FINDS_PRIMARY: Final = "&target_session_attrs=read-write&connect_timeout=3"
_URL: Final = re.compile(
    r"postgresql://(?P<user>\w+):(?P<password>[0-9a-f]{32})@(?P<servers>[^/]*)/(?P=user)"
    rf"(?P<options>\?sslmode=require(?P<list>{FINDS_PRIMARY})?)?"
)
"""A URL with another kind of password is the operator's, and must not pass for an old one."""

PARTS: Final = ("host", "port", "name", "user", "password", "ca")
"""For clients that take no URL."""

Form = Literal["proxy", "address", "hosts"]
OPTIONS: Final[Mapping[Form, str]] = {
    "proxy": "",
    "address": "?sslmode=require",
    "hosts": f"?sslmode=require{FINDS_PRIMARY}",
}


class Credentials(msgspec.Struct, frozen=True, omit_defaults=True):
    """The database's own certificate authority, and the passwords by user. The proxies have
    another authority, so that the certificate of an entry does not open Patroni's API."""

    authority: bytes
    passwords: dict[str, str] = {}
    proxy_authority: bytes = b""
    repository: Repository | None = None


class Url(msgspec.Struct, frozen=True):
    """`servers`: each with its port."""

    user: str
    password: str
    servers: tuple[str, ...]
    form: Form

    def text(self, login: str = "") -> str:
        """`login`: a placeholder for the user and the password."""
        login = login or f"{self.user}:{self.password}"
        return f"postgresql://{login}@{','.join(self.servers)}/{self.user}{OPTIONS[self.form]}"

    def parts(self, authority: bytes) -> dict[str, bytes]:
        """Several hosts are listed as libpq expects them."""
        hosts = ",".join(each.rpartition(":")[0].strip("[]") for each in self.servers)
        texts = hosts, self.servers[0].rpartition(":")[2], self.user, self.user, self.password
        return dict(zip(PARTS, (*map(str.encode, texts), authority), strict=True))


class Endpoints(msgspec.Struct, frozen=True):
    """Where clients reach a database, with the ports. `hosts`: by name, as far as known."""

    floating: tuple[str, ...] = ()
    hosts: dict[str, str] = {}
    entry: tuple[str, ...] = ()

    def url(self, user: str, password: str, *, is_direct: bool) -> Url:
        if self.entry and not is_direct:
            return Url(user, password, self.entry, "proxy")
        if self.floating:
            return Url(user, password, self.floating, "address")
        return Url(user, password, (*self.hosts.values(),), "hosts")

    def are_in(self, url: Url) -> bool:
        return any(x in url.servers for x in (*self.entry, *self.floating, *self.hosts.values()))


def parse_url(content: bytes) -> Url | None:
    """None for any other secret, also for a URL with options or a proxy of the user's own."""
    found = _URL.fullmatch(content.decode(errors="replace"))
    if found is None or not (found["options"] or re.fullmatch(ENTRY, found["servers"])):
        return None
    form: Form = "hosts" if found["list"] else "address" if found["options"] else "proxy"
    return Url(found["user"], found["password"], (*found["servers"].split(","),), form)


def part_name(secret: str, part: str) -> str:
    """Such as `database-host` for `database-url`."""
    return f"{secret.removesuffix('-url')}-{part}"


def with_parts(
    secrets: Mapping[str, bytes], authority_of: Callable[[Url], bytes]
) -> dict[str, bytes]:
    """These secrets, and the parts of each URL among them. Those are never stored, so they are as
    current as the URL, and go to the same members. A secret of the program's own keeps its name."""
    taken = {path.rpartition("/")[2] for path in secrets}
    derived = {}
    for path, content in secrets.items():
        if (url := parse_url(content)) is not None:
            for name, part in url.parts(authority_of(url)).items():
                each = part_name(path, name)
                if part and each.rpartition("/")[2] not in taken:
                    derived[each] = part
    return {**secrets, **derived}


def endpoints_of(
    program: Program, addresses: Mapping[str, str], entry: Address | None
) -> Endpoints:
    settings = settings_of(program.task)
    floating = (str(Address(settings.floating_ip, settings.port)),) if settings.address else ()
    hosts = {x: str(Address(addresses[x], settings.port)) for x in program.on if x in addresses}
    return Endpoints(floating, hosts, (str(entry),) if entry else ())


def member_addresses(members: Iterable[MemberView]) -> dict[str, str]:
    """The members' IP addresses by name. A reinstalled host has a failed twin, which yields, also
    while the host itself is suspected or down."""
    ranked = sorted(members, key=lambda x: (-min(x.state, MemberState.FAILED), x.since))
    return {x.name: x.address.host for x in ranked if x.state is not MemberState.LEFT}


def credentials_key(name: str) -> str:
    """They are sealed like a secret file, but under a name that `muster rm` leaves alone."""
    return secret_key(f"{name} (PostgreSQL)", "passwords")
