"""Defaults, file, environment and flags become one checked `Config`, with the origin of each value.

A later layer wins: default < file < `MUSTER_<SECTION>_<KEY>` < flag. Every value is converted and
checked by itself, so that one run reports all mistakes and their places. Then `load_config` fills
in the values that were left empty, and checks whether the values fit together.

Unknown keys are errors. So are unknown environment variables whose name begins like one of ours
(`MUSTER_NODE_...`). Other `MUSTER_...` variables are ignored, because Kubernetes sets such names
for every service.
"""

from __future__ import annotations

import contextlib
import difflib
import ipaddress
import math
import os
import re
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from muster.base.config import paths
from muster.base.config.schema import (
    NODE_PORT,
    RENAMED,
    SECTIONS,
    AlertsSection,
    ApiSection,
    Config,
    GossipSection,
    Section,
)
from muster.base.config.text_files import (
    BadFile,
    key_lines,
    membership_config,
    parse_toml,
    read_text,
)
from muster_protocol.base.addresses import is_destination, parse_endpoint, parse_url
from muster_protocol.errors import ConfigError, UsageError
from muster_protocol.health.sign_rules import limits_of
from muster_protocol.programs.failover import timeout_of
from muster_protocol.types import Address, parse_address, parse_interface

FILE_BYTES_MAX: Final = 1024 * 1024
"""A larger file cannot be a configuration."""

DEFAULT: Final = "default"
ONLY_LOOPBACK: Final = "loopback: there is no secret"
"""The reason why the node listens on loopback only."""

CREDENTIAL: Final = "systemd credential"
HANDED_OVER: Final = "the system's place"
"""The origin of a secret file that no setting names: the systemd unit passes the secret to the
daemon, which may be unable to read the file itself."""

_HINTS: Final[Mapping[str, str]] = {
    "node.name": "at most 63 letters, digits, '.', '_' and '-', starting with a letter or digit",
    "cluster.label": "1 to 63 letters, digits, '.', '_' and '-'",
    "control.group": "the name of a group on this host",
    "node.bind": "an IP address of this host; the port is a setting of its own",
    "http.bind": "127.0.0.1 or ::1; put a reverse proxy in front to publish it",
    "api.bind": 'an IP address of this host, or "" for all',
    "api.names": 'a list of host names and IP addresses, such as ["muster.example.org"]',
    "cluster.join": "a list of IP addresses or host names, with optional ports",
    "worker.users": "a list of users of this host",
    "worker.units": 'a list of services and mounts, such as ["nginx.service", "mnt-nas.mount"]',
    "worker.pushed_images": 'a list of images, such as ["orders-*"]',
    "worker.images": 'a list of images, such as ["registry.example.org/*"]',
    "worker.data": 'a list of absolute paths, such as ["/srv/wiki"]',
    "worker.addresses": 'a list of addresses with prefix lengths, such as ["192.0.2.100/24"]',
    "worker.route_sources": 'a list of addresses and networks, such as ["198.51.100.0/24"]',
    "worker.gpus": '["auto"], or at most 64 whole UUIDs as `nvidia-smi -L` prints them',
    "worker.labels": 'at most 16 labels, such as ["disk=ssd"]',
    "fencing.command": 'a list: the program and its arguments, such as ["/usr/local/sbin/off"]',
    "alerts.command": 'a list: the program and its arguments, such as ["/usr/local/bin/alert"]',
    "alerts.webhook": "a URL, or the absolute path of a file that has it",
    "alerts.ping_url": "a URL, or the absolute path of a file that has it",
    "alerts.email_to": 'a list of addresses, such as ["ops@example.org"]',
    "alerts.email_from": "an address, such as muster@example.org",
    "alerts.smtp": "a host name or address, with an optional port",
    "votes.commands": 'such as restart = ["/usr/local/bin/may-restart"]',
    "health.limits": 'such as "disk:/backup" = "99 %"',
    "health.checks": "a check has command, every_s, failures and drain",
}
_SYNONYMS: Final[Mapping[str, str]] = {
    "secret": "secret_file",
    "peers": "join",
    "seeds": "join",
    "nodes": "join",
    "members": "join",
    "listen": "bind",
    "address": "bind",
}
"""Names that similar programs use for our settings."""

_TYPE_NAMES: Final[Mapping[str, str]] = {
    "int": "a whole number",
    "float": "a number",
    "str": "text",
    "bool": "true or false",
    "array": "a list",
    "object": "a table",
    "null": "nothing",
    "length": "a length",
}


def is_set(origin: str) -> bool:
    """Whether a value comes from a file, the environment or a flag, and not from a default or a
    profile. The origin of a value in a file ends with a line number, so the file's name does not
    matter."""
    return origin.startswith(("environment ", "flag ")) or bool(re.search(r":[0-9]+\Z", origin))


class ConfigFault(msgspec.Struct, frozen=True):
    """One mistake. `where` is file:line, `environment NAME`, `flag KEY` or a file."""

    where: str
    what: str
    key: str = ""
    hint: str = ""

    def __str__(self) -> str:
        key = "" if self.where == f"flag {self.key}" else self.key
        head = ": ".join(part for part in (self.where, key, self.what) if part)
        return f"{head}; {self.hint}" if self.hint else head


class ConfigInvalid(ConfigError):
    """All mistakes in a configuration, one line each."""

    hint = ""

    def __init__(self, faults: Iterable[ConfigFault]) -> None:
        self.faults = tuple(faults)
        super().__init__("\n".join(str(fault) for fault in self.faults))


class EffectiveSetting(msgspec.Struct, frozen=True):
    """One effective value. `origin`: default (and how it was chosen), the profile, file:line,
    environment NAME, or flag."""

    key: str
    value: Any
    origin: str


class Loaded(msgspec.Struct, frozen=True):
    """A checked configuration. `path` is the file that was read, "" for none."""

    config: Config
    path: str
    items: tuple[EffectiveSetting, ...]
    key_hint: str = ""
    """Advice for the operator if a cluster secret is missing."""
    ignored: tuple[str, ...] = ()
    """Why settings with an old name do not count."""

    def origin(self, key: str) -> str:
        """Where the value of `section.name` came from."""
        return next(item.origin for item in self.items if item.key == key)


class ConfigHost(msgspec.Struct, frozen=True):
    """The environment, user and host name, on which some default values depend."""

    environ: Mapping[str, str]
    uid: int
    name: str

    @classmethod
    def here(cls) -> ConfigHost:
        """This process on this host."""
        return cls(os.environ, os.geteuid(), os.uname().nodename)


def configured_file(path: str | Path | None, host: ConfigHost) -> str:
    """Which file `load_config` reads; "" for none."""
    file = str(path or host.environ.get("MUSTER_CONFIG", ""))
    default = paths.config_file(host.environ, uid=host.uid)
    return file or (default if paths.may_exist(default) else "")


def load_config(
    path: str | Path | None = None,
    *,
    flags: Mapping[str, Any] = types.MappingProxyType({}),
    host: ConfigHost | None = None,
    text: str | None = None,
) -> Loaded:
    """The effective configuration. `flags`: `section.key` -> text or value.

    `path` None means $MUSTER_CONFIG, or the default path if there is a file. `text` takes the place
    of its content. Errors: ConfigInvalid with all mistakes.
    """
    host = host or ConfigHost.here()
    layers = _Layers()
    file = configured_file(path, host)
    if file:
        _read_file(file, text, layers)
    _read_environment(host.environ, layers)
    for key, value in flags.items():
        layers.set(key, value, f"flag {key}", textual=isinstance(value, str))
    layers.raise_faults()
    _derive_defaults(layers, host, file)
    ignored = tuple(_rename(layers))
    config = layers.config()
    _check(config, layers)
    layers.raise_faults()
    return Loaded(config, file, _items(config, layers), layers.key_hint, ignored)


def load_paths_only(path: str | Path | None, *, host: ConfigHost) -> Loaded:
    """Load the configuration for a caller that only needs paths. This leaves out the settings that
    need a secret, because perhaps only systemd can read it. Errors: as `load_config`."""
    flags = {"cluster.join": [], "cluster.insecure": False, "node.bind": ""}
    return load_config(path, flags=flags, host=host)


class _Layers:
    """The values that the layers have set so far, their origins, and the mistakes found."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.origins: dict[str, str] = {}
        self.faults: list[ConfigFault] = []
        self.lines: Mapping[str, int] = {}
        """The line of each key in the file."""
        self.types = _key_types()
        self.types |= {old: self.types[new] for old, new in RENAMED.items()}
        self.key_hint = "set cluster.secret_file (`muster keys generate FILE` makes one)"

    def fault(self, key: str, what: str, hint: str = "") -> None:
        """Record a mistake in the effective value of `key`, at its origin."""
        self.faults.append(ConfigFault(self.origins.get(key, DEFAULT), what, key, hint))

    def set(self, key: str, raw: Any, origin: str, *, textual: bool = False) -> None:
        """Convert `raw` and set it. A `textual` value may also be a number or a list as text."""
        kind = self.types.get(key)
        if kind is None:
            self.faults.append(ConfigFault(origin, "there is no such setting", key, _suggest(key)))
            return
        try:
            self.values[key] = _convert(raw, kind, textual=textual)
            self.origins[key] = origin
        except msgspec.ValidationError as error:
            is_duration = key.endswith("_s") and not key.endswith("_per_s")
            in_seconds = "in seconds, without a unit" if is_duration else ""
            hint = _HINTS.get(key) or _choices(raw, kind) or in_seconds
            wrong = _invalid_part(raw, kind)
            if isinstance(wrong, dict) and len(wrong) == 1 and key == "health.checks":
                ((name, table),) = wrong.items()
                field = re.search(r"(?:\]\.|unknown field `)(\w+)", str(error))
                path = [key, name, *([field[1]] if field else [])]
                key = ".".join(path)
                wrong = table.get(field[1]) if field else table
                if key in self.lines:
                    origin = f"{origin.rpartition(':')[0]}:{self.lines[key]}"
            self.faults.append(ConfigFault(origin, _error_text(error, wrong), key, hint))

    def derive(self, key: str, value: Any, how: str) -> None:
        """Set a value that was left out, or is empty, as in a copy of the example file. `how`
        explains the choice."""
        self.values[key] = value
        self.origins[key] = f"{DEFAULT} ({how})"

    def get(self, key: str) -> Any:
        section, _, name = key.partition(".")
        return self.values.get(key, getattr(SECTIONS[section](), name))

    def config(self) -> Config:
        """All sections. A value that no layer sets has the schema's default."""
        sections: dict[str, Section] = {}
        for section, kind in SECTIONS.items():
            names = [name for name in kind.__struct_fields__ if f"{section}.{name}" in self.values]
            sections[section] = kind(**{name: self.values[f"{section}.{name}"] for name in names})
        return Config(**sections)  # type: ignore[arg-type]  # each is of its own kind

    def raise_faults(self) -> None:
        if self.faults:
            raise ConfigInvalid(self.faults)


# --- the layers ---------------------------------------------------------------------------------


def _read_file(file: str, text: str | None, layers: _Layers) -> None:
    """Errors: ConfigInvalid if the file cannot be read or parsed. Other faults are collected."""
    try:
        text = read_text(file, bytes_max=FILE_BYTES_MAX) if text is None else text
        tables = parse_toml(text, file)
    except OSError as error:
        raise ConfigInvalid([ConfigFault(file, f"cannot be read: {error.strerror}")]) from error
    except BadFile as error:
        raise ConfigInvalid([ConfigFault(error.where, error.what)]) from error
    lines = key_lines(text)
    layers.lines = lines
    for section, table in tables.items():
        origin = f"{file}:{lines[section]}" if section in lines else file
        if section not in SECTIONS:
            what = "there is no such section" if isinstance(table, dict) else "outside any section"
            layers.faults.append(ConfigFault(origin, what, section, _suggest(section)))
        elif not isinstance(table, dict):
            layers.faults.append(ConfigFault(origin, f"is a section: write [{section}]", section))
        else:
            for name, raw in table.items():
                key = f"{section}.{name}"
                layers.set(key, raw, f"{file}:{lines.get(key, lines.get(section, 1))}")


def _read_environment(environ: Mapping[str, str], layers: _Layers) -> None:
    names = {f"MUSTER_{key.upper().replace('.', '_')}": key for key in layers.types}
    # Users export MUSTER_SOCKET for the command `muster`, which reads no configuration file.
    if not layers.get("control.socket"):
        names["MUSTER_SOCKET"] = "control.socket"
    prefixes = tuple(f"MUSTER_{section.upper()}_" for section in SECTIONS)
    for name, text in sorted(environ.items()):
        origin = f"environment {name}"
        if name in names:
            layers.set(names[name], text, origin, textual=True)
        elif name.startswith(prefixes) and name != "MUSTER_FENCING_TOKEN":  # from `muster lock`
            close = difflib.get_close_matches(name, names, n=1)
            hint = f"did you mean {close[0]}?" if close else ""
            layers.faults.append(ConfigFault(origin, "there is no such setting", hint=hint))


# --- single values ------------------------------------------------------------------------------


def _key_types() -> dict[str, Any]:
    """`section.key` -> its type with bounds."""
    return {
        f"{section}.{name}": kind
        for section, struct in SECTIONS.items()
        for name, kind in typing.get_type_hints(struct, include_extras=True).items()
    }


def _convert(raw: Any, kind: Any, *, textual: bool) -> Any:
    """Errors: msgspec.ValidationError."""
    if textual and _is_list(kind):
        raw = [part for part in re.split(r"[,\s]+", raw) if part]
    value = msgspec.convert(raw, kind, strict=not textual)
    if isinstance(value, float) and not math.isfinite(value):
        raise msgspec.ValidationError("Expected a finite number")
    return value


def _is_list(kind: Any) -> bool:
    return typing.get_origin(_bare(kind)) is tuple


def _bare(kind: Any) -> Any:
    """The type without its bounds."""
    return typing.get_args(kind)[0] if hasattr(kind, "__metadata__") else kind


def _invalid_part(raw: Any, kind: Any) -> Any:
    """The first wrong entry of a list or table; the whole value if it is none, or if each entry is
    right."""
    tables = [{name: part} for name, part in raw.items()] if isinstance(raw, dict) else []
    parts = raw if isinstance(raw, list) and _is_list(kind) else tables
    for part in parts:
        try:
            msgspec.convert(part if tables else [part], kind)
        except msgspec.ValidationError:
            return part
    return raw


def _error_text(error: msgspec.ValidationError, raw: Any) -> str:
    """msgspec's message for operators: no Python types, no JSON paths, and the value itself."""
    message = str(error).partition(" - at `$")[0]
    message = re.sub(r"`(\w+)( \| null)?`", lambda m: _TYPE_NAMES.get(m[1], m[1]), message)
    shown = repr(raw) if len(repr(raw)) < 60 else f"{repr(raw)[:57]}…"
    if "regex" in message:
        return f"{shown} is not allowed"
    if message.startswith("Invalid enum"):
        return f"{shown} is not one of the choices"
    message = re.sub(r", got .*$", "", message)
    return f"{message[:1].lower()}{message[1:]}, not {shown}"


def _choices(raw: Any, kind: Any) -> str:
    """A hint for a setting with fixed choices: the one that was probably meant, or all."""
    bare = _bare(kind)
    if typing.get_origin(bare) is not typing.Literal:
        return ""
    choices = typing.get_args(bare)
    words = [choice for choice in choices if isinstance(choice, str)]
    close = difflib.get_close_matches(str(raw), words, n=1)
    return f"did you mean {close[0]!r}?" if close else f"one of {', '.join(map(str, choices))}"


def _suggest(key: str) -> str:
    """The setting that was probably meant."""
    known = [setting for setting in _key_types() if setting != "cluster.insecure"]
    section, _, name = key.rpartition(".")
    if key == "cluster.name":
        name = "label"
    name = _SYNONYMS.get(name, name)
    siblings = [k.partition(".")[2] for k in known if section and k.startswith(f"{section}.")]
    if close := difflib.get_close_matches(name, siblings, n=1):
        return f"did you mean {close[0]}?"
    elsewhere = [k for k in known if k.partition(".")[2] == name]
    if elsewhere and key.endswith(name):
        return f"it belongs under [{elsewhere[0].partition('.')[0]}]"
    if not section and (close := difflib.get_close_matches(name, SECTIONS, n=1)):
        return f"did you mean [{close[0]}]?"
    if close := difflib.get_close_matches(name, [k.partition(".")[2] for k in known], n=1):
        section = next(k for k in known if k.endswith(f".{close[0]}")).partition(".")[0]
        return f"did you mean {close[0]} under [{section}]?"
    return "`muster config example` lists all of them"


# --- all of them together -----------------------------------------------------------------------


def _derive_secret(layers: _Layers, environ: Mapping[str, str], *, is_system: bool) -> None:
    """Set the secret file to systemd's credential. Without systemd, the system's node gets the file
    that the unit would hand over, so that every configuration for it can be checked."""
    path = paths.SYSTEM_SECRET
    is_awaited = paths.is_secret_awaited(environ)
    if secret := paths.credential(environ):
        layers.derive("cluster.secret_file", secret, CREDENTIAL)
    elif is_system and not is_awaited and paths.may_exist(path):
        layers.derive("cluster.secret_file", path, HANDED_OVER)
    elif is_system or is_awaited:
        layers.key_hint = f"`muster keys generate {path}`, or copy it from another host"


def _derive_defaults(layers: _Layers, host: ConfigHost, file: str) -> None:
    """Choose the values that were left empty, depending on this host."""
    environ = host.environ
    uid = host.uid
    if not layers.get("node.name"):
        layers.set("node.name", host.name.partition(".")[0], f"{DEFAULT} (host name)")
    if not layers.get("node.state_dir"):
        state = paths.state_directory(environ, uid=uid)
        layers.derive("node.state_dir", state, "this user's place")
    if not layers.get("control.socket"):
        layers.derive("control.socket", paths.daemon_socket(environ, uid=uid), "this user's place")
    is_system = file == paths.SYSTEM_CONFIG or layers.get("node.state_dir") == paths.SYSTEM_STATE
    _derive_worker(layers, is_system=is_system)
    if layers.get("cluster.secret_file") in ("", paths.SYSTEM_SECRET):  # only root may read that
        _derive_secret(layers, environ, is_system=is_system)
    if not layers.get("node.bind"):
        if layers.get("cluster.secret_file") or layers.get("cluster.insecure"):
            layers.derive("node.bind", "0.0.0.0", "all IPv4 addresses")  # noqa: S104
        else:
            layers.derive("node.bind", "127.0.0.1", ONLY_LOOPBACK)


def _rename(layers: _Layers) -> Iterator[str]:
    """Give values with an old name to the new one, if that has none. Yields what is ignored."""
    for old, new in RENAMED.items():
        if old in layers.values:
            value = layers.values.pop(old)
            origin = layers.origins.pop(old)
            if new in layers.values:
                yield f"{origin}: {old} is ignored, because {new} is set ({layers.origins[new]})"
            else:
                layers.values[new] = value
                layers.origins[new] = origin
    layers.values["agents.health"] = layers.get("health.enabled")


def _derive_worker(layers: _Layers, *, is_system: bool) -> None:
    """Choose the paths of this host's worker. Several nodes of one host, as in `muster dev`, each
    have a worker of their own."""
    state = layers.get("node.state_dir")
    how = "the node's own worker"
    defaults = f"{state}/worker.sock", f"{state}/worker"
    if is_system:
        defaults = (paths.SYSTEM_WORKER_SOCKET, paths.SYSTEM_WORKER_STATE)
        how = "the system's worker"
    for key, path in zip(("worker.socket", "worker.state_dir"), defaults, strict=True):
        if not layers.get(key):
            layers.derive(key, path, how)


def _check(config: Config, layers: _Layers) -> None:
    """Report impossible or unsafe combinations, each at the origin of one of its values."""
    _check_addresses(config, layers)
    _check_indexes(config, layers)
    cluster = config.cluster
    components = config.agents
    if cluster.insecure and cluster.secret_file:
        layers.fault(
            "cluster.insecure",
            "insecure = true, although there is a secret",
            "remove one of the two settings",
        )
    if cluster.witness and cluster.bootstrap_expect:
        layers.fault(
            "cluster.witness",
            "bootstrap_expect is set, but a witness cannot help create a cluster",
            "set bootstrap_expect = 0",
        )
    path_keys = ["node.state_dir", "control.socket", "cluster.secret_file"]
    path_keys += ["api.certificate", "api.key", "worker.environments_dir"]
    path_keys += [
        key for key in ("worker.socket", "worker.state_dir") if is_set(layers.origins[key])
    ]
    for key in path_keys:
        value = layers.get(key)
        if value and (not Path(value).is_absolute() or "\0" in value):
            # The value is not shown: it might be the secret itself, pasted in the wrong place.
            layers.fault(key, "is not an absolute path")
    if len(os.fsencode(config.control.socket)) > 107:
        layers.fault("control.socket", "too long: Linux allows 107 bytes")
    # Do not add components of later releases here: a file that was valid must stay valid.
    for component, needed in (("consistency", "failure"), ("partition", "consistency")):
        if getattr(components, component) and not getattr(components, needed):
            layers.fault(
                f"agents.{needed}",
                f"is off, but agents.{component} needs it",
                f"set {component} = false",
            )
    _check_probes(config.gossip, layers)
    _check_alerts(config.alerts, layers)
    _check_api(config.api, layers)
    _check_failover(config, layers)
    if config.worker.socket == config.control.socket:
        layers.fault("worker.socket", "is also control.socket", "choose another path")
    try:
        limits_of(config.health.limits)
    except UsageError as error:
        layers.fault("health.limits", str(error))


def _check_failover(config: Config, layers: _Layers) -> None:
    setting = config.cluster.failover
    if timeout_of(setting) is None:
        hint = 'use "default", "fast", or a time from "10s" to "1h"'
        layers.fault("cluster.failover", f"{setting!r} is no failover time", hint)
    port = config.node.keeper_port
    if port == config.node.port != 0:
        layers.fault("node.keeper_port", f"{port} is also the node's port", "choose another port")


def _check_api(api: ApiSection, layers: _Layers) -> None:
    if api.bind and _ip(api.bind) is None:
        layers.fault("api.bind", f"{api.bind!r} is not an IP address", _HINTS["api.bind"])
    if api.certificate and not api.key:
        layers.fault("api.certificate", "is set without api.key", "set both")
    if api.key and not api.certificate:
        layers.fault("api.key", "is set without api.certificate", "set both")
    if api.certificate and api.names:
        layers.fault("api.names", "has no effect with api.certificate", "remove one of them")


def _check_alerts(alerts: AlertsSection, layers: _Layers) -> None:
    for key, url in (("alerts.webhook", alerts.webhook), ("alerts.ping_url", alerts.ping_url)):
        try:
            if url and not url.startswith("/"):
                parse_url(url)
        except UsageError as error:
            layers.fault(key, str(error), _HINTS[key])
    try:
        parse_endpoint(alerts.smtp, default_port=25)
    except UsageError as error:
        layers.fault("alerts.smtp", str(error), _HINTS["alerts.smtp"])


def _check_probes(gossip: GossipSection, layers: _Layers) -> None:
    """Check the two settings that can contradict each other. The profile may set one of them."""
    try:
        membership_config(gossip)
    except ConfigError:
        names = ("probe_timeout_s", "probe_interval_s")
        profile = membership_config(GossipSection(profile=gossip.profile))
        timeout, interval = (
            f"{name} = {getattr(gossip, name):g}"
            if getattr(gossip, name) is not None
            else f"{name} = {getattr(profile, name):g} of the profile {gossip.profile}"
            for name in names
        )
        keys = [f"gossip.{name}" for name in names]
        culprit = next(key for key in keys if key in layers.origins)
        layers.fault(culprit, f"{timeout} must be less than {interval}", "set both")


def _check_addresses(config: Config, layers: _Layers) -> None:
    node = config.node
    cluster = config.cluster
    http = config.http
    bind = _ip(node.bind)
    if bind is None:
        layers.fault("node.bind", f"{node.bind!r} is not an IP address", _HINTS["node.bind"])
    elif bind.version == 6 and bind.is_link_local:
        what = f"{node.bind} is a link-local address, on which no node can listen"
        layers.fault("node.bind", what, "use another address of this host, or ::")
    elif not (bind.is_loopback or cluster.secret_file or cluster.insecure):
        layers.fault(
            "node.bind",
            f"{node.bind} is not a loopback address, so the cluster needs a secret",
            layers.key_hint,
        )
    _check_worker_addresses(config, layers)
    if node.advertise:
        _check_peer(node.advertise, "node.advertise", node.port, layers)
    for text in cluster.join:
        _check_peer(text, "cluster.join", node.port, layers)
    _check_reach(config, layers)
    http_ip = _ip(http.bind)
    if http_ip is None or not http_ip.is_loopback:
        layers.fault("http.bind", f"{http.bind!r} is not a loopback address", _HINTS["http.bind"])
    if http.enabled and http.port == node.port != 0:
        layers.fault("http.port", f"{http.port} is also the node's port", "choose another port")


def _check_indexes(config: Config, layers: _Layers) -> None:
    for url in config.worker.package_indexes:
        if not url.startswith(("https://", "http://", "file:///")) or " " in url:
            layers.fault("worker.package_indexes", "an entry is no https, http or file URL")
        elif "@" in url.split("/")[2]:  # `muster config` shows the settings
            hint = "put it into ~/.netrc of the programs' users"
            layers.fault("worker.package_indexes", "a URL has a login", hint)


def _check_worker_addresses(config: Config, layers: _Layers) -> None:
    for text in config.worker.addresses:
        try:
            parse_interface(text)
        except UsageError as error:
            layers.fault("worker.addresses", str(error))
    for text in config.worker.route_sources:
        try:
            ipaddress.ip_network(text)
        except ValueError as error:
            layers.fault("worker.route_sources", str(error), _HINTS["worker.route_sources"])


def _check_reach(config: Config, layers: _Layers) -> None:
    """Refuse other hosts in `cluster.join` if there is no secret. Without one, the node listens on
    loopback only, and would wait for those hosts for ever."""
    if ONLY_LOOPBACK not in layers.origins.get("node.bind", ""):
        return
    for text in config.cluster.join:
        with contextlib.suppress(UsageError):  # already reported
            if not parse_endpoint(text, default_port=config.node.port).is_loopback:
                what = f"{text} is not a loopback address, so the cluster needs a secret"
                layers.fault("cluster.join", what, layers.key_hint)
                return


def _check_peer(text: str, key: str, default_port: int, layers: _Layers) -> None:
    """Check an address to which this node or others send. Only `cluster.join` may name a host."""
    parse = parse_endpoint if key == "cluster.join" else parse_address
    try:
        place = parse(text, default_port=default_port or NODE_PORT)
    except UsageError as error:
        layers.fault(key, str(error), _HINTS.get(key, ""))
        return
    if isinstance(place, Address) and not is_destination(place):
        layers.fault(key, f"{text} is not a valid destination", "use the address of one host")


def _ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def _items(config: Config, layers: _Layers) -> tuple[EffectiveSetting, ...]:
    """Every effective value. If [gossip] leaves a value out, this is the value of its profile."""
    membership = membership_config(config.gossip)
    items = []
    for key in filter(lambda key: key not in RENAMED, layers.types):
        section, _, name = key.partition(".")
        value = getattr(getattr(config, section), name)
        origin = layers.origins.get(key, DEFAULT)
        if value is None:
            value = getattr(membership, name)
            origin = f"profile {config.gossip.profile}"
        items.append(EffectiveSetting(key, msgspec.json.decode(msgspec.json.encode(value)), origin))
    return tuple(items)
