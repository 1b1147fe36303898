"""Turns one service into the table of a member. Each of its keys is mapped, noted or refused."""

from __future__ import annotations

import ipaddress
import os
import re
import stat
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, Final

from muster.compose import values
from muster.compose.builds import Build, build_of
from muster.compose.extension import EXTENSION, options_of
from muster.compose.mounts import Granted, Mount
from muster.compose.project import Project
from muster.compose.report import Report
from muster.compose.variables import read_env_file
from muster_protocol.errors import UsageError
from muster_protocol.programs.ports import PORTS, published
from muster_protocol.programs.records import START_GRACE_S
from muster_protocol.programs.rules.containers import PERMISSIONS

STARTED: Final = "service_started"
HEALTHY: Final = "service_healthy"
COMPLETED: Final = "service_completed_successfully"

OF_ONE_HOST: Final = "it depends on one host: write a systemd unit for this service"
REFUSED: Final = {
    **dict.fromkeys(("devices", "gpus", "sysctls", "mac_address"), OF_ONE_HOST),
    **dict.fromkeys(("pid", "ipc", "uts", "userns_mode", "cgroup_parent"), OF_ONE_HOST),
    "extends": "it is not supported: import the output of `docker compose config`",
    "volumes_from": "it is not supported: name the volumes themselves",
    "external_links": "only the members of the group are in its network",
}

NO_SCHEDULING: Final = "muster has only hard limits"
IGNORED: Final = {
    "labels": "tools that read labels, such as Traefik, do not find the container",
    "annotations": "tools that read them do not find the container",
    "logging": "`muster logs` shows the output",
    "pull_policy": "a host pulls an image only if it lacks it",
    "platform": "each host runs the image for its own processor",
    **dict.fromkeys(("tty", "stdin_open", "attach"), "a member has no terminal and no input"),
    **dict.fromkeys(("mem_reservation", "cpu_shares"), NO_SCHEDULING),
    "develop": "it is for `docker compose watch`",
}
NO_EFFECT: Final = ("expose", "profiles")
"""Members reach all ports of each other, as under Compose. Profiles have chosen the services."""

RESTART_CONDITIONS: Final = {
    "any": "always",
    "none": "no",
    **{same: same for same in ("on-failure", "always", "unless-stopped", "no")},
}
"""The `restart` for each condition of `deploy.restart_policy`. Compose takes both vocabularies."""

HEALTH_KEYS: Final = ("test", "interval", "timeout", "retries", "start_period", "start_interval")


def image_name(value: Any) -> str:
    """With its registry: Podman searches none by default. Errors: UsageError."""
    name = values.text(value)
    first, slash, rest = name.partition("/")
    if first in ("docker.io", "index.docker.io"):
        name = rest
    elif slash and (set(first) & set(".:") or first == "localhost"):
        return name
    return f"docker.io/{name}" if "/" in name else f"docker.io/library/{name}"


def _time(value: Any) -> str:
    return f"{values.seconds(value):.9f}".rstrip("0").rstrip(".") + "s"


def _size(value: Any) -> str:
    """In the largest unit that keeps it exact; "" for no limit."""
    size = values.size(value)
    power = next((power for power in (3, 2) if size % 1024**power == 0), 1)
    return f"{Decimal(size) / 1024**power:f}{' KMG'[power]}" if size else ""


def _unique(value: Any) -> list[str]:
    return list(dict.fromkeys(values.texts(value)))


def _pids(value: Any) -> int:
    if (limit := values.integer(value)) < 0:
        raise UsageError("a container always has a limit: write a large number")
    return limit


def _ulimits(value: Any) -> list[str]:
    limits = []
    for name, limit in values.mapping(value).items():
        both = {"soft": limit, "hard": limit} if isinstance(limit, str) else limit
        given = values.fields(both, ("soft", "hard"))
        soft, hard = (values.integer(given.get(key)) for key in ("soft", "hard"))
        limits.append(f"{name}={soft}:{hard}")
    return limits


def _security_options(value: Any) -> list[str]:
    options = [each for each in _unique(value) if not re.fullmatch("no-new-privileges.false", each)]
    if any(re.match(r"seccomp[:=](?!unconfined$)", each) for each in options):
        raise UsageError("a seccomp profile is a file of one host: leave it out")
    return options


MAPPED: Final[Mapping[str, tuple[str, Callable[[Any], Any]]]] = {
    "command": ("command", values.words),
    "user": ("user", values.text),
    "working_dir": ("directory", values.text),
    "hostname": ("hostname", values.text),
    "init": ("init", values.flag),
    "read_only": ("read-only", values.flag),
    "stop_signal": ("stop-signal", values.text),
    "stop_grace_period": ("stop-after", _time),
    "shm_size": ("shm-size", _size),
    "mem_limit": ("memory", _size),
    "cpus": ("cpus", values.number),
    "pids_limit": ("pids-limit", _pids),
    "tmpfs": ("tmpfs", _unique),
    "cap_add": ("cap-add", _unique),
    "cap_drop": ("cap-drop", _unique),
    "security_opt": ("security-opt", _security_options),
    "ulimits": ("ulimit", _ulimits),
}
"""Keys that become one key of a member. An empty value is the default of both."""


def ports_of(value: Any) -> str:
    """One entry of `ports`, as a member has it. Errors: UsageError."""
    if not isinstance(value, str):
        known = ("target", "published", "host_ip", "protocol", "mode", "name", "app_protocol")
        given = {key: values.text(each) for key, each in values.fields(value, known).items()}
        value = ":".join(given.get(key, "") for key in ("host_ip", "published", "target"))
        value += f"/{given.get('protocol', 'tcp')}"
    match = re.fullmatch(rf"(?:(?:(.*):)?({PORTS})?:)?({PORTS})(?:/(\w+))?", value)
    if match is None:
        raise UsageError(f"{value!r} is no port such as 8080:80")
    address, outside, inside, protocol = match.groups("")
    if protocol.lower() not in ("", "tcp", "udp"):
        raise UsageError(f"{value}: only TCP and UDP are supported")
    if not outside.strip("0") or ("-" in outside and "-" not in inside):
        raise UsageError(f"Docker would choose the host's port for {inside}: name one")
    address = address.strip("[]")
    address = f"[{address}]:" if ":" in address else address and f"{address}:"
    port = f"{address}{outside}:{inside}{'/udp' if protocol.lower() == 'udp' else ''}"
    if published(port) is None:
        raise UsageError(f"{value!r} is no port such as 8080:80")
    return port


class Service:
    """`table` lacks what depends on the other services: mounts, names of ports, and the order.
    `needs`: the conditions of `depends_on`, by service. `links`: pairs of a service and an
    alias. `secrets`: those of `mounts` that Compose calls so. `secret_variables`: the variables
    that hold its other secrets, by path. `options`: its `x-muster`. `permissions`: as the member's.
    `restarts_with`: those of `needs` that have `restart`."""

    def __init__(
        self, name: str, project: Project, report: Report, *, builds: bool = False
    ) -> None:
        """`builds`: the command can build and push images."""
        self.name = name
        self.options: dict[str, Any] = {}
        self.build: Build | None = None
        self._builds = builds
        self.table: dict[str, Any] = {"name": name, "image": "", "stop-after": "10s"}
        self.table["health"] = "image"
        self.has_healthcheck = False
        self.mounts: list[Mount] = []
        self.secrets: list[Mount] = []
        self.secret_variables: dict[str, str] = {}
        self.permissions: dict[str, str] = {}
        self.restarts_with: list[str] = []
        self.ports: list[str] = []
        self.aliases: list[str] = []
        self.networks = ["default"]
        self.internal_networks: list[str] = []
        self.needs: dict[str, str] = {}
        self.optional_needs: list[str] = []
        self.links: list[tuple[str, str]] = []
        self.restart = ""
        self._project = project
        self._report = report
        given = project.model["services"][name]
        self._given = {
            key: value
            for key, value in given.items()
            if value not in (None, {}) and (value != [] or key == "entrypoint")
        }
        with report.at(f"{name}: {EXTENSION}"):
            self.options = options_of(given.get(EXTENSION), of_service=True)
        self._read()
        if not self.table.get("env"):
            self.table.pop("env", None)

    @property
    def serves(self) -> bool:
        """Whether clients reach it, through a port or a route."""
        return bool(self.ports or self.options.get("route"))

    def _read(self) -> None:
        readers: dict[str, Callable[[Any], None]] = {
            "image": self._image,
            "build": self._build,
            "entrypoint": self._entrypoint,
            "env_file": self._env_files,
            "environment": self._environment,
            "healthcheck": self._health,
            "ports": self._ports,
            "volumes": lambda value: self.mounts.extend(value.values()),
            "secrets": lambda value: self._granted("secrets", value),
            "configs": lambda value: self._granted("configs", value),
            "networks": self._networks,
            "network_mode": self._network_mode,
            "container_name": lambda value: self.aliases.append(values.text(value)),
            "depends_on": self._dependencies,
            "links": self._links,
            "restart": self._restart,
            "deploy": self._deploy,
            "scale": self._replicas,
            "privileged": self._privileged,
        }
        if not self._given.get("image") and not {"build", "extends"} & self._given.keys():
            self._report.refuse(f"{self.name}: image", "it is missing")
        # These override or are compared with what other keys have set.
        last = ("environment", "deploy", "network_mode")
        for key in sorted(self._given, key=lambda key: key in last):
            with self._report.at(f"{self.name}: {key}"):
                if key in readers:
                    readers[key](self._given[key])
                elif key in MAPPED:
                    self._map(key, self._given[key])
                elif key == "platform" and self._builds and "build" in self._given:
                    pass  # `build_of` reads it
                elif key in IGNORED:
                    self._note(f"`{key}` is ignored: {IGNORED[key]}")
                elif key not in NO_EFFECT and not key.startswith("x-"):
                    known = [*readers, *MAPPED, *IGNORED, *NO_EFFECT]
                    raise UsageError(REFUSED.get(key) or values.unsupported(key, known))

    def _note(self, text: str) -> None:
        self._report.note(text, self.name)

    def _map(self, key: str, value: Any) -> None:
        name, convert = MAPPED[key]
        if converted := convert(value):
            self.table[name] = converted

    def _image(self, value: Any) -> None:
        is_local = self.build or self.options.get("push")
        self.table["image"] = values.text(value) if is_local else image_name(value)

    def _build(self, _value: Any) -> None:
        project = self._project
        image = self._given.get("image")
        if self._builds and self.options.get("push", True):
            self.build = build_of(self._given, project.variables, project.model["secrets"])
            self.table["image"] = values.text(image or f"{project.name}-{self.name}".lower())
            self.table["push"] = True
        elif not image:
            how = "name its `image` in a registry, or let muster apply --build push it"
            raise UsageError(f"each host must pull the same image: {how}")
        elif "push" not in self.options:
            what = "each host pulls `image`, so push it first. Or use muster apply --build"
            self._report.ask(f"`build` is ignored: {what}", self.name)

    def _entrypoint(self, value: Any) -> None:
        self.table["entrypoint"] = values.words(value)

    def _env_files(self, entries: list[dict[str, Any]]) -> None:
        own = self._given.get("environment", {})
        outer = {name: values.typed(value) for name, value in own.items() if value is not None}
        outer |= self._project.variables
        found = self.table.setdefault("env", {})
        for entry in {each["path"]: each for each in entries}.values():  # at its first place
            if entry.get("format") not in (None, "raw"):
                raise UsageError("format: expected raw")
            if values.flag(entry.get("required", "true")) or os.path.exists(entry["path"]):
                read_env_file(entry["path"], found, outer, self._report, is_raw="format" in entry)

    def _environment(self, given: dict[str, Any]) -> None:
        found = self.table.setdefault("env", {})
        for name, written in given.items():
            value = self._project.variables.get(name) if written is None else values.typed(written)
            if written not in (None, value):
                reason = "as Compose reads it: quotes would keep it"
                self._note(f"`environment`: {name} is {value}, not {written}, {reason}")
            if value is None:
                found.pop(name, None)
            else:
                found[name] = value

    def _health(self, value: Any) -> None:
        given = values.fields(value, (*HEALTH_KEYS, "disable"))
        test = given.get("test", [])
        kind, *words = (
            ["CMD-SHELL", str(test)] if isinstance(test, str) else values.texts(test) or [""]
        )
        if values.flag(given.get("disable", "false")) or kind == "NONE":
            del self.table["health"]
            return
        self.has_healthcheck = True
        if kind:
            if kind not in ("CMD", "CMD-SHELL") or not words:
                raise UsageError("test: a list is CMD or CMD-SHELL with a command, or NONE")
            shell = ["/bin/sh", "-c"] if kind == "CMD-SHELL" else []
            self.table["health"] = {"command": [*shell, *words]}
            self.table |= {"health-interval": "30s", "health-timeout": "30s", "health-failures": 3}
        for key in ("interval", "timeout"):  # to Docker, 0 is the default
            if values.seconds(given.get(key, "0")):
                self.table[f"health-{key}"] = _time(given[key])
        if retries := values.integer(given.get("retries", "0")):
            self.table["health-failures"] = retries
        if values.seconds(given.get("start_period", "0")) > START_GRACE_S:
            self.table["health-start-period"] = _time(given["start_period"])
        if "start_interval" in given:
            self._note("`healthcheck.start_interval` is ignored")

    def _ports(self, value: Any) -> None:
        if self.options.get("port", "") is None:  # they are only for Compose
            return
        for entry in values.sequence(value):
            with self._report.at(f"{self.name}: ports"):
                self.ports.append(ports_of(entry))
        self.ports = list(dict.fromkeys(self.ports))
        for port in filter(None, map(published, self.ports)):
            address = ipaddress.ip_address(port.address or "::")
            if not (address.is_loopback or address.is_unspecified):
                what = f"`ports` needs the address {address}: let it move, with `address`"
                self._report.ask(what, self.name)

    def _granted(self, section: str, sources: dict[str, Granted]) -> None:
        for target, granted in sources.items():
            source = granted.source
            entry = self._project.model[section].get(source)
            if entry is None:
                raise UsageError(f"{source} is not among the top-level {section}")
            kinds = ("file", "environment", *(("content",) if section == "configs" else ()))
            is_external = not entry.keys().isdisjoint(("external", "template_driver"))
            if is_external or len(entry.keys() & kinds) != 1:
                raise UsageError(f"{source} needs one of these, and no other: {', '.join(kinds)}")
            is_kept = section == "secrets" and self._project.keeps_secrets
            self._restrict(section, os.path.normpath(target), granted, is_file="file" in entry)
            if "file" not in entry:
                self._granted_text(section, target, entry, granted.mode, is_kept=is_kept)
                continue
            if not (is_kept or os.path.exists(entry["file"])):
                raise UsageError(f"{entry['file']} does not exist")
            written = os.path.relpath(entry["file"], self._project.directory)
            path = os.path.normpath(target)
            self.mounts.append(Mount("file", entry["file"], path, ("ro",), written=written))
            if section == "secrets":
                self.secrets.append(self.mounts[-1])
        if section == "configs" and not self.permissions.keys() >= sources.keys():
            self._note("`configs` are plain files that each user in the container may read")

    def _restrict(self, section: str, path: str, granted: Granted, *, is_file: bool) -> None:
        usual = (0o444, 0o555) if section == "configs" else (0o444,)
        if granted.uid == granted.gid == "0" and granted.mode & 0o555 in usual:
            return
        permissions = f"{granted.uid}:{granted.gid}:{granted.mode & 0o777:04o}"
        if not is_file and re.fullmatch(PERMISSIONS, permissions):
            self.permissions[path] = permissions
            return
        reason = "Compose ignores them for a `file`, too" if is_file else "write numbers"
        what = f"each user in the container may read {path}, despite `uid`, `gid` and `mode`"
        self._report.ask(f"`{section}`: {what}: {reason}", self.name)

    def _granted_text(
        self, section: str, target: str, entry: dict[str, Any], mode: int, *, is_kept: bool
    ) -> None:
        path = os.path.normpath(target)
        is_executable = bool(mode & stat.S_IXUSR)
        if "content" in entry:
            self.add_file(path, values.text(entry["content"]), is_executable=is_executable)
            return
        variable = values.text(entry["environment"])
        if not is_kept and variable not in self._project.variables:
            raise UsageError(f"{path}: the variable {variable} is not set")
        if section == "secrets":
            self.secret_variables[path] = variable
        else:
            self.add_file(path, self._project.variables[variable], is_executable=is_executable)

    def add_file(self, path: str, text: str, *, is_executable: bool = False) -> None:
        flags = {"executable": True} if is_executable else {}
        self.table.setdefault("inline-file", []).append({"path": path, "text": text, **flags})

    def _networks(self, given: dict[str, Any]) -> None:
        self.networks = sorted(given)
        for name, options in given.items():
            if not values.mapping(options).keys().isdisjoint(("ipv4_address", "ipv6_address")):
                raise UsageError(f"{name}: a member has no fixed address: let others use its name")
            self.aliases += values.texts(values.fields(options, ("aliases",)).get("aliases"))

    def _network_mode(self, value: Any) -> None:
        mode = values.text(value)
        if not mode:
            return
        if "networks" in self._given:
            raise UsageError("it cannot be combined with `networks`: keep one")
        if mode in ("bridge", "default"):
            self._note("`network_mode` is ignored: the member is in the network of its group")
            return
        if mode not in ("host", "none"):
            raise UsageError("expected host, none or bridge: members reach each other by name")
        self.table["network"] = mode
        self.networks = []
        if self.ports:
            self._note(f"`ports` is ignored with `network_mode: {mode}`, as by Docker")
            self.ports = []
        if mode == "host":
            self._note(
                "`network_mode`: muster does not know its ports: keep them free on each host"
            )

    def _dependencies(self, given: dict[str, Any]) -> None:
        for name, options in given.items():
            fields = values.fields(options, ("condition", "required", "restart"))
            if fields.get("condition") not in (STARTED, HEALTHY, COMPLETED):
                raise UsageError(f"{name}: expected a condition such as {HEALTHY}")
            self.needs[name] = fields["condition"]
            if not values.flag(fields.get("required", "true")):
                self.optional_needs.append(name)
            if values.flag(fields.get("restart", "false")):
                self.restarts_with.append(name)

    def _links(self, value: Any) -> None:
        for link in values.texts(value):
            name, _, alias = link.partition(":")
            self.needs.setdefault(name, STARTED)
            self.links.append((name, alias or name))

    def _restart(self, value: Any) -> None:
        policy = {"false": "no"}.get(values.text(value), value)
        if not re.fullmatch(r"|no|always|unless-stopped|on-failure(:[0-9]+)?", policy):
            raise UsageError("expected no, always, on-failure or unless-stopped")
        self.restart, _, attempts = policy.partition(":")
        if attempts:
            self._note("`restart`: the number of attempts is ignored")

    def _restart_policy(self, value: Any) -> None:
        """It wins over `restart`, as in Compose."""
        given = values.fields(value, ("condition", "delay", "max_attempts", "window"))
        condition = values.text(given.pop("condition", "any"))
        if condition not in RESTART_CONDITIONS:
            raise UsageError("restart_policy: expected the condition none, on-failure or any")
        self.restart = RESTART_CONDITIONS[condition]
        for key in given:
            self._note(f"`deploy.restart_policy.{key}` is ignored")

    def _replicas(self, value: Any) -> None:
        if (count := values.integer(value)) < 1:
            raise UsageError("a member runs at least once: leave it out with `profiles`")
        if self.table.setdefault("replicas", count) != count:
            raise UsageError("`deploy.replicas` differs from `scale`: keep one")

    def _privileged(self, value: Any) -> None:
        if values.flag(value):
            raise UsageError(OF_ONE_HOST)

    def _deploy(self, value: Any) -> None:
        ignored = ("mode", "labels", "rollback_config", "placement", "update_config")
        given = values.fields(value, ("resources", "replicas", "restart_policy", *ignored))
        if "replicas" in given:
            self._replicas(given.pop("replicas"))
        if "restart_policy" in given:
            self._restart_policy(given.pop("restart_policy"))
        resources = values.fields(given.pop("resources", None), ("limits", "reservations"))
        if values.fields(resources.get("reservations"), ("memory", "cpus")):
            self._note(f"`deploy.resources.reservations` is ignored: {NO_SCHEDULING}")
        order = values.mapping(given.get("update_config")).get("order")
        if order == "start-first" and not self.options.get("start-first"):
            how = "if two versions can share their data, write `start-first: true` under x-muster"
            self._report.ask(f"`deploy.update_config.order` has no effect: {how}", self.name)
        for key in given:
            self._note(f"`deploy.{key}` is ignored")
        same = {"memory": "mem_limit", "cpus": "cpus", "pids": "pids_limit"}
        for key, limit in values.fields(resources.get("limits"), same).items():
            name, convert = MAPPED[same[key]]
            if self.table.get(name) not in (None, convert(limit)):
                raise UsageError(f"its limit of {key} differs from `{same[key]}`: keep one")
            self._map(same[key], limit)
