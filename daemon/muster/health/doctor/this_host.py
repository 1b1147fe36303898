"""Checks what a daemon on this host needs for its next start. Blocks, but changes nothing."""

from __future__ import annotations

import grp
import ipaddress
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Final

from muster.base.config.load import HANDED_OVER, ConfigHost, ConfigInvalid, Loaded, load_config
from muster.base.config.secret_file import is_credential, read_secret_file
from muster.base.hosts import addresses_of, is_own_host
from muster.health.doctor.findings import Finding, fail, ok, skip, warn
from muster.membership.discovery.configured import SOURCES
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.errors import IdentityError
from muster_protocol.health.sign_rules import NEXT_STEPS

if TYPE_CHECKING:
    from muster.base.config.schema import Config
    from muster_protocol.base.addresses import HostName
    from muster_protocol.types import Address

DENIED: Final = "cannot be read: Permission denied"
"""The text of this fault in `base.config.load`."""

AS_ROOT: Final = "cannot be read by this user: run this command as root"

LOOKUP_TIMEOUT_S: Final = 6.0
"""Time limit for host names: if the first name server does not answer, the second one is asked
after 5 s."""

WALL_MIN: Final = 1_735_689_600.0
"""2025-01-01. This release is newer, so a clock that shows an earlier time was never set."""


def check_config(path: str | None, host: ConfigHost) -> tuple[Loaded | None, list[Finding]]:
    """The configuration as musterd would read it, and the mistakes in it."""
    try:
        loaded = load_config(path, host=host)
    except ConfigInvalid as error:
        if all(fault.what == DENIED for fault in error.faults):
            return None, [skip("config", f"{path} {AS_ROOT}")]
        how = f"correct the file, then: muster config check {quote(path or 'FILE')}"
        return None, [fail("config", str(fault), how) for fault in error.faults]
    return loaded, [ok("config", f"{loaded.path or 'no file, defaults alone'}: valid")]


def read_keyring(config: Config, host: ConfigHost) -> Keyring | None:
    """The secrets; None if none are configured. Errors: IdentityError."""
    path = config.cluster.secret_file
    if not path:
        return None
    secrets = read_secret_file(path, environ=host.environ, uid=host.uid)
    return Keyring(secrets, label=config.cluster.label)


def check_secret(loaded: Loaded, host: ConfigHost) -> Finding:
    config = loaded.config
    path = loaded.config.cluster.secret_file
    try:
        keyring = read_keyring(config, host)
    except IdentityError as error:
        if isinstance(error.__cause__, PermissionError) and host.uid != 0:
            return skip("secret", f"{path} {AS_ROOT}")
        what, _, how = str(error).partition("; ")  # some errors say themselves what to do
        how = how.removeprefix("run: ") or "copy the file from another host"
        if isinstance(error.__cause__, FileNotFoundError):
            how += f"; on the first host: muster keys generate {quote(path)}"
        return fail("secret", what, how)
    if keyring is None:
        if config.cluster.insecure:
            what = "there is no secret, and insecure = true: anybody who can send a packet can join"
            return warn("secret", what, "muster keys generate FILE, then set cluster.secret_file")
        return ok("secret", "there is no secret; the node listens on loopback only")
    directory = Path(config.node.state_dir)
    daemon = directory.stat().st_uid if directory.is_dir() else 0
    owner = Path(path).stat().st_uid
    # systemd hands the secret over as root, whoever owns the file.
    is_handed_over = is_credential(path, host.environ) or HANDED_OVER in loaded.origin(
        "cluster.secret_file"
    )
    if daemon not in (0, owner) and not is_handed_over:
        what = (
            f"the daemon cannot read {path}: the file belongs to user {owner}, "
            f"and the daemon runs as user {daemon}, the owner of {directory}"
        )
        return fail("secret", what, f"chown {daemon} {quote(path)}")
    return ok("secret", f"{path}: key {', '.join(keyring.ids)}")


def check_group(name: str) -> Finding:
    if not name:
        who = "root and the group of the daemon's user may use the control socket"
        return ok("control-group", f"no group is set: {who}")
    try:
        grp.getgrnam(name)
    except KeyError:
        fix = f"groupadd --system {name}"
        return fail("control-group", f"there is no group {name!r}", fix)
    return ok("control-group", f"{name} exists")


def check_name(name: str) -> Finding:
    if name.lower() == "localhost":
        what = f"this node is called {name}, like every host without a name of its own"
        return warn("name", what, "set node.name, or give the host a name")
    return ok("name", name)


def check_wall_clock(now: float, node: str) -> Finding:
    """Find a clock that was never set. A smaller error is found by comparison with others."""
    if now < WALL_MIN:
        what = "the wall clock is wrong: times in the logs will be misleading"
        return warn("wall-clock", what, NEXT_STEPS["clock"].format(node=node))
    return ok("wall-clock", f"set to {time.strftime('%Y-%m-%d %H:%M:%S UTC', time.gmtime(now))}")


def check_selinux(switch: Path = Path("/sys/fs/selinux/enforce")) -> Finding:
    """`switch`: the kernel's file with the mode."""
    try:
        is_enforcing = switch.read_bytes().strip() == b"1"
    except FileNotFoundError:
        return ok("selinux", "SELinux is off")
    except OSError as error:
        return skip("selinux", f"{switch} cannot be read: {error.strerror}")
    if not is_enforcing:
        return ok("selinux", "SELinux is permissive")
    what = (
        "SELinux is enforcing, and muster is not tested with that: it sets no labels, so "
        "containers may be denied their volumes, secrets and files"
    )
    return warn("selinux", what, "try your programs, then list the denials: ausearch -m avc")


# --- addresses ----------------------------------------------------------------------------------


def look_up(hosts: Sequence[HostName]) -> tuple[list[Address], dict[str, str]]:
    """Look up all names at the same time, for at most `LOOKUP_TIMEOUT_S`. Returns their addresses,
    and the names that have none, each with the reason."""
    resolved: dict[HostName, list[Address]] = {}
    failed = dict.fromkeys(hosts, "no answer in time")

    def resolve(host: HostName) -> None:
        try:
            resolved[host] = addresses_of(host)
        except OSError as error:
            failed[host] = error.strerror or str(error)

    threads = [threading.Thread(target=resolve, args=(host,), daemon=True) for host in hosts]
    deadline = time.monotonic() + LOOKUP_TIMEOUT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    addresses = [address for host in hosts for address in resolved.get(host, ())]
    return addresses, {host.name: failed[host] for host in hosts if host not in resolved}


def check_addresses(
    config: Config,
    named: Sequence[Address],
    nameless: Mapping[str, str],
    *,
    is_member: bool = False,
) -> list[Finding]:
    """Check that `bind`, `advertise` and `join` go together. `named`, `nameless`: the result of
    `look_up` for the host names in `join`. `is_member`: whether this node has a cluster, whose
    members it remembers."""
    how = "correct the name there, in the DNS or in /etc/hosts; the node looks it up again"
    findings = [
        warn("addresses", f"{name} in cluster.join has no address: {reason}", how)
        for name, reason in nameless.items()
    ]
    bind = config.bind_address
    is_everywhere = ipaddress.ip_address(bind.host).is_unspecified
    if not is_everywhere and not is_own_host(bind.host):
        what = f"node.bind is {bind.host}, but this host does not have that address"
        how = "ip address show lists the host's addresses; set node.bind to one of them"
        findings.append(fail("addresses", what, how))
    for address in config.join_addresses:
        if address.family != bind.family:
            what = f"cluster.join contains {address}, but the node listens on {bind.family} only"
            every = "::" if bind.family == "IPv4" else "0.0.0.0"  # noqa: S104 (advice)
            how = f'set node.bind = "{every}" on all hosts, or use {bind.family} in cluster.join'
            findings.append(fail("addresses", what, how))
    key = "node.bind" if config.advertise_address is None else "node.advertise"
    remote = [address for address in _joins(config, named) if not address.is_loopback]
    if remote and (config.advertise_address or bind).is_loopback:
        what = f"{key} is a loopback address, so this node cannot reach {remote[0]}"
        how = f"set {key} to an address that the other nodes can reach"
        findings.append(fail("addresses", what, how))
    others = other_nodes(config, named)
    sources = [name for name in SOURCES if getattr(config.discovery, name)]
    if not (others or is_member or sources) and config.cluster.bootstrap_expect != 1:
        how = "set cluster.join to the addresses of other nodes, or use: muster join ADDRESS"
        what = "cluster.join names no other node: this node waits until another node contacts it"
        findings.append(warn("addresses", what, how))
    sources_note = f"; this node also looks for others by {', '.join(sources)}" if sources else ""
    return findings or [
        ok("addresses", f"other nodes in cluster.join: {len(others)}{sources_note}")
    ]


def other_nodes(config: Config, named: Iterable[Address]) -> list[Address]:
    """The addresses of other nodes in `cluster.join`, with those of its host names (`named`)."""
    return [address for address in _joins(config, named) if not is_own(address, config)]


def _joins(config: Config, named: Iterable[Address]) -> Iterable[Address]:
    """The addresses in `cluster.join`, with those of its host names that this node could use."""
    bind = config.bind_address
    usable = (
        address
        for address in named
        if address.family == bind.family and address.is_loopback <= bind.is_loopback
    )
    return dict.fromkeys((*config.join_addresses, *usable))


def is_own(address: Address, config: Config) -> bool:
    """Whether `address` is this node's. This host has all of 127/8, so a loopback address counts
    only if it is exactly the node's."""
    bind = config.bind_address
    if address in (bind, config.advertise_address):
        return True
    listens = ipaddress.ip_address(bind.host).is_unspecified and address.port == bind.port
    return listens and not address.is_loopback and is_own_host(address.host)
