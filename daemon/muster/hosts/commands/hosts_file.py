"""hosts.toml: the hosts of a cluster, and what each of them should have."""

from __future__ import annotations

import difflib
import ipaddress
import posixpath
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from muster.base.config import paths
from muster.base.config.editing import KeyPath, inline, replacing_config, with_key
from muster.base.config.load import (
    FILE_BYTES_MAX,
    ConfigFault,
    ConfigHost,
    ConfigInvalid,
    load_config,
)
from muster.base.config.schema import SECTIONS, Name
from muster.base.config.text_files import key_lines, parse_toml, read_text
from muster.client._remote.addresses import Address, parse_addresses
from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.postgres import declaration
from muster_protocol.programs.worker_settings import DEFAULT_USER
from muster_protocol.text import toml_key

WIREGUARD: Final = "wireguard"

NEW_FILE: Final = f"""\
# The hosts of a cluster. `muster hosts setup` applies this file, and `muster hosts check` compares.
# It has no secret. Each key is explained in docs/reference/hosts-file.md.

packages = [
    "ca-certificates", "dbus",
    "podman", "netavark", "aardvark-dns", "catatonit", "iptables", "nftables",  # containers
    "caddy", "haproxy",                                                         # the ingress
    "patroni", "python3-etcd", "postgresql", "pgbackrest",                      # databases
]

# All hosts get these sections of muster.toml. You can add others, such as [alerts].
[worker]
users = ["{DEFAULT_USER}", "{ingress.USER}", "{declaration.USER}"]
data = ["{ingress.VOLUME}"]
"""

OWN_SETTINGS: Final = (
    *("node.", "control.socket", "cluster.join", "cluster.secret_file", "cluster.insecure"),
    *("cluster.bootstrap_expect", "cluster.witness", "cluster.label"),
)
"""These make a host a member, so the commands choose them."""

Edits = dict[KeyPath, Any]
"""New values of keys. None removes one."""


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One host. `address`: in the cluster. `endpoint`: where WireGuard reaches it; "": its public
    address. `allow_postgres`: even beside a PostgreSQL of its own. `settings`: by dotted key, with
    those of all hosts."""

    ssh: str
    address: str = ""
    endpoint: str = ""
    allow_postgres: bool | None = None
    settings: dict[str, Any] = {}


class HostsFile(msgspec.Struct, frozen=True, kw_only=True):
    """`cluster`: its id. `founder`: the host that creates it, until the id is known. `files`: the
    content for each path on the hosts. `tables`: all that the `text` says."""

    path: Path
    text: str
    tables: dict[str, Any]
    hosts: dict[str, Entry]
    cluster: str = ""
    founder: str = ""
    network: str = ""
    packages: tuple[str, ...] = ()
    files: dict[str, bytes] = {}

    def edited(self, edits: Edits) -> HostsFile:
        """Errors: as `parse`."""
        text = self.text
        for path, value in edits.items():
            text = with_key(text, path, value)
        return parse(self.path, text)


def read(path: Path, *, may_be_new: bool = False) -> HostsFile:
    """Errors: as `parse`; OSError."""
    if path.exists():
        return parse(path, read_text(path, bytes_max=FILE_BYTES_MAX))
    if may_be_new:
        return parse(path, NEW_FILE)
    how = "muster hosts setup USER@HOST... writes it, also for a cluster that exists"
    raise UsageError(f"there is no {path}: {how}")


def store(path: Path, edits: Edits) -> HostsFile:
    """Edit the file as it is now: its user may have changed it during a long command."""
    file = read(path, may_be_new=True).edited(edits)
    with replacing_config(path.resolve()) as new:
        new.write(file.text.encode())
    return file


def destination_of(text: str) -> Address:
    """Errors: UsageError."""
    try:
        (address,) = parse_addresses(f"ssh://{text.removeprefix('ssh://')}")
    except (UsageError, ValueError):
        raise UsageError(f"{text!r} is no destination: write [USER@]HOST[:PORT]") from None
    return address


def check_network(text: str) -> str:
    """Errors: UsageError."""
    try:
        return text if text == WIREGUARD else str(ipaddress.ip_network(text))
    except ValueError:
        raise UsageError(f"{text!r} is neither {WIREGUARD} nor a network: 10.0.0.0/24") from None


def effective(settings: Mapping[str, Any]) -> dict[str, Any]:
    """All settings of a host with these, as `muster config show` has them. Errors:
    ConfigInvalid."""
    keys = {key: ".".join(map(toml_key, key.split(".", 1))) for key in settings}
    text = "".join(f"{keys[key]} = {inline(value)}\n" for key, value in settings.items())
    flags = {"cluster.secret_file": paths.SYSTEM_SECRET}
    loaded = load_config(paths.SYSTEM_CONFIG, text=text, flags=flags, host=ConfigHost({}, 0, "a"))
    return {item.key: item.value for item in loaded.items}


def flattened(tables: Mapping[str, Any]) -> dict[str, Any]:
    """The settings in these sections, by dotted key."""
    sections = {name: table for name, table in tables.items() if isinstance(table, dict)}
    return {f"{name}.{key}": x for name, table in sections.items() for key, x in table.items()}


def parse(path: Path, text: str) -> HostsFile:
    """Errors: ConfigInvalid with all mistakes; BadFile."""
    tables = parse_toml(text, path)
    reader = _Reader(path, text)
    checks = {"cluster_id": _text, "founder": _text, "network": _network, "packages": _packages}
    values = reader.values((), tables, checks | {"hosts": _table, "files": _table})
    common = reader.settings((), tables, {})
    hosts = {name: reader.entry(name, x, common) for name, x in values.pop("hosts", {}).items()}
    reader.check_unique(hosts)
    files = reader.files(values.pop("files", {}))
    if reader.faults:
        raise ConfigInvalid(dict.fromkeys(reader.faults))
    cluster = values.pop("cluster_id", "")
    return HostsFile(
        path=path, text=text, tables=tables, hosts=hosts, files=files, cluster=cluster, **values
    )


class _Reader:
    """Collects all mistakes, each with its line."""

    def __init__(self, path: Path, text: str) -> None:
        self.faults: list[ConfigFault] = []
        self._path = path
        self._lines = key_lines(text)

    def _fault(self, path: Iterable[str], what: str, hint: str = "") -> None:
        key = ".".join(path)
        below = (line for each, line in self._lines.items() if each.startswith(f"{key}."))
        line = self._lines.get(key) or next(below, 1)
        self.faults.append(ConfigFault(f"{self._path}:{line}", what, key, hint))

    def values(
        self, at: KeyPath, table: Mapping[str, Any], checks: Mapping[str, Callable[[Any], Any]]
    ) -> dict[str, Any]:
        """The keys of a table that are no sections of muster.toml."""
        values = {}
        for key, value in table.items():
            try:
                if key in checks:
                    values[key] = checks[key](value)
                elif key in SECTIONS:
                    _table(value)
                else:
                    close = difflib.get_close_matches(key, [*checks, *SECTIONS], n=1)
                    hint = f"did you mean {close[0]}?" if close else ""
                    self._fault((*at, key), "there is no such key", hint)
            except UsageError as error:
                self._fault((*at, key), str(error))
        return values

    def settings(
        self, at: KeyPath, table: Mapping[str, Any], common: Mapping[str, Any]
    ) -> dict[str, Any]:
        own = flattened({name: each for name, each in table.items() if name in SECTIONS})
        for key in [key for key in own if key.startswith(OWN_SETTINGS)]:
            self._fault((*at, key), "cannot be set in this file", "set it on the host itself")
            del own[key]
        try:
            effective({**common, **own})
        except ConfigInvalid as error:
            for each in error.faults:
                is_common = each.key not in own and each.key.startswith(tuple(common))
                self._fault((*(() if is_common else at), each.key), each.what, each.hint)
        return {**common, **own}

    def entry(self, name: str, table: Any, common: Mapping[str, Any]) -> Entry:
        at = "hosts", name
        if not is_name(name):
            self._fault(at, "is no name of a host", "use letters, digits, '.', '_' and '-'")
        if not (isinstance(table, dict) and "ssh" in table):
            self._fault(at, "has no destination", f'write ssh = "root@{name}" under [hosts.{name}]')
        table = table if isinstance(table, dict) else {}
        checks = {"ssh": _ssh, "address": _ip, "endpoint": _ip, "allow_postgres": _switch}
        values = {"ssh": ""} | self.values(at, table, checks)
        return Entry(**values, settings=self.settings(at, table, common))

    def check_unique(self, hosts: Mapping[str, Entry]) -> None:
        for key in ("ssh", "address"):
            first: dict[str, str] = {}
            for name, entry in hosts.items():
                if (value := getattr(entry, key)) and first.setdefault(value, name) != name:
                    self._fault(("hosts", name, key), f"{first[value]} has {value}, too")

    def files(self, table: Mapping[str, Any]) -> dict[str, bytes]:
        contents = {}
        for target, source in table.items():
            try:
                contents[target] = _content(target, self._path.parent / _text(source))
            except UsageError as error:
                self._fault(("files", target), str(error))
        return contents


def is_name(text: str) -> bool:
    try:
        return bool(msgspec.convert(text, Name))
    except msgspec.ValidationError:
        return False


def _content(target: str, source: Path) -> bytes:
    is_below = posixpath.normpath(target) == target and re.fullmatch(r"/etc/muster/.+", target)
    if not is_below or "\0" in target or target in (paths.SYSTEM_CONFIG, paths.SYSTEM_SECRET):
        raise UsageError("must be a path of your own below /etc/muster")
    try:
        with source.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{source}: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise UsageError(f"{source} is larger than {FILE_BYTES_MAX} bytes")
    return content


def _text(value: Any) -> str:
    if not isinstance(value, str) or "\0" in value:
        raise UsageError(f"expected a text, not {value!r}")
    return value


def _switch(value: Any) -> bool:
    if not isinstance(value, bool):
        raise UsageError(f"expected true or false, not {value!r}")
    return value


def _table(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise UsageError("must be a section")
    return value


def _ssh(value: Any) -> str:
    return destination_of(_text(value)).text.removeprefix("ssh://")


def _network(value: Any) -> str:
    return check_network(_text(value))


def _ip(value: Any) -> str:
    try:
        return str(ipaddress.ip_address(_text(value).replace("%", " ")))  # a zone is any text
    except ValueError:
        raise UsageError(f"{value!r} is no IP address") from None


def _packages(value: Any) -> tuple[str, ...]:
    """apt would read a name that ends with a minus as a removal."""
    if not isinstance(value, list):
        raise UsageError(f"expected a list, not {value!r}")
    for name in value:
        if not re.fullmatch(r"[a-z0-9][a-z0-9+.-]*[a-z0-9+]", _text(name)):
            raise UsageError(f"{name!r} is no name of a Debian package")
    return tuple(dict.fromkeys(value))
