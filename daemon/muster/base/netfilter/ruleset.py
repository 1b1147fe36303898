"""Lists the rules of the host's packet filter, and notices when they change. This needs root."""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from muster_protocol.errors import LocalError

IPTABLES: Final = {4: "iptables", 6: "ip6tables"}
FAMILIES: Final = {4: "ip", 6: "ip6"}
"""The command of iptables and the family of nftables, by IP version."""

TIMEOUT_S: Final = 10.0
"""For each command. It usually takes 10 ms, but may wait for netavark's lock."""

TABLES: Final = ("filter", "mangle", "nat")
"""The tables of iptables that matter to muster."""

VERSION_PROBLEM: Final = 3
"""The exit code of iptables-save at a rule that `nft` has written, and that it cannot parse."""

LEGACY_TABLES: Final = Path("/proc/net/ip_tables_names")

# From linux/netlink.h and linux/netfilter/nf_tables.h.
NETLINK_NETFILTER: Final = 12
NLM_F_REQUEST: Final = 1
NFT_MSG_NEWGEN: Final = 0x0A0F
NFT_MSG_GETGEN: Final = 0x0A10
REQUEST: Final = struct.Struct("=IHH12x")
REPLY: Final = struct.Struct("=4xH18x4s")


class _Unsupported(LocalError):
    """A command has ended with `VERSION_PROBLEM`."""


class Ruleset(NamedTuple):
    """The text of each table. `nft`: by a name such as "inet filter". `iptables`: by IP version,
    and then by a name such as "nat"."""

    nft: Mapping[str, str]
    iptables: Mapping[int, Mapping[str, str]]


def read_ruleset(versions: Iterable[int]) -> Ruleset:
    """The rules for these IP versions, without the elements of named sets, of which a blocklist has
    very many. Blocks. Errors: LocalError."""
    listing = run("nft", "--terse", "list ruleset") if shutil.which("nft") else ""
    tables = re.findall(r"^table (\S+ \S+) \{(.*?)^\}", listing, re.MULTILINE | re.DOTALL)
    return Ruleset(dict(tables), {version: read_iptables(version) for version in versions})


def read_iptables(version: int) -> dict[str, str]:
    """The text of each table that iptables can parse; none if it is not installed. Blocks.
    Errors: LocalError."""
    command = f"{IPTABLES[version]}-save"
    try:
        listing = run(command) if shutil.which(command) else ""
    except _Unsupported:
        listing = ""
        for table in TABLES:
            with contextlib.suppress(_Unsupported):  # it is the administrator's nftables table
                listing += run(command, "--table", table)
    return dict(re.findall(r"^\*(\w+)\n(.*?)^COMMIT", listing, re.MULTILINE | re.DOTALL))


def generation() -> int | None:
    """A number that changes with each change of the rules. It costs far less than a listing. None
    if the kernel has no such number: without nftables, or if iptables-legacy is in use."""
    try:
        if LEGACY_TABLES.exists() and LEGACY_TABLES.read_bytes():
            return None
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as link:
            link.send(REQUEST.pack(REQUEST.size, NFT_MSG_GETGEN, NLM_F_REQUEST))
            kind, number = REPLY.unpack_from(link.recv(4_096, socket.MSG_DONTWAIT))
    except OSError:
        return None
    return int.from_bytes(number) if kind == NFT_MSG_NEWGEN else None


def run(*argv: str, text: str = "") -> str:
    """The output of a command that reads `text`. Blocks. Errors: LocalError."""
    try:
        done = subprocess.run(  # noqa: S603 (our own argv)
            argv, input=text, capture_output=True, errors="replace", timeout=TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LocalError(f"{argv[0]} fails: {error}") from error
    if done.returncode:
        first_line = done.stderr.strip().partition("\n")[0]
        kind = _Unsupported if done.returncode == VERSION_PROBLEM else LocalError
        raise kind(f"{argv[0]} fails: {first_line}")
    return done.stdout
