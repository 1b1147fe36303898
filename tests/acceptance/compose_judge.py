"""Compare the TOML of `muster import-compose` with `docker-compose config`, key by key.

This judge shares no code with the importer, and starts no container.
"""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from testkit.commandline import muster

SHELL = {"HOME": "/home/judge", "FROM_SHELL": "the shell's", "EMPTY_IN_SHELL": ""}
UNIT_S = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "µs": 1e-6}

SAME = {
    "user": "user",
    "working_dir": "directory",
    "hostname": "hostname",
    "init": "init",
    "read_only": "read-only",
    "stop_signal": "stop-signal",
    "command": "command",
}
SAME_SETS = {"cap_add": "cap-add", "cap_drop": "cap-drop", "security_opt": "security-opt"}
WITHOUT_EFFECT = ("expose", "profiles")
OWN_NETWORKS = {"host", "none"}

Table = dict[str, Any]
Comparison = tuple[str, object, object]
"""What is compared, Compose's value, and muster's."""


class Verdict(NamedTuple):
    """`outcome`: taken, refused, misread, or invalid if Compose itself rejects the project."""

    outcome: str
    lines: list[str]


@functools.cache
def docker_compose() -> str | None:
    """Compose in version 2 or later. Debian 12 has only version 1, so `.ci/install` installs
    another."""
    path = os.pathsep.join(["/usr/local/libexec/muster-tests", *os.get_exec_path()])
    program = shutil.which("docker-compose", path=path)
    if program is None:
        return None
    version = subprocess.run([program, "version", "--short"], capture_output=True, text=True)
    return None if version.stdout.startswith("1.") else program


def reference(project: Path) -> Table | str:
    """The project as Compose reads it, or its error."""
    argv = [str(docker_compose()), "config", "--format", "json"]
    done = subprocess.run(argv, cwd=project, env=SHELL, capture_output=True, text=True, timeout=60)
    if done.returncode:
        return done.stderr.strip().splitlines()[-1]
    return json.loads(done.stdout.replace("$$", "$"))  # it escapes its output


def judge(project: Path) -> Verdict:
    expected = reference(project)
    outcome = muster("import-compose", str(project / "compose.yaml"), environ=SHELL)
    reasons = outcome.stderr.splitlines()
    if outcome.code and (outcome.code != 2 or outcome.stdout or not reasons):
        return Verdict("misread", [f"exit code {outcome.code}, and no clean refusal", *reasons])
    if isinstance(expected, str):
        return Verdict("invalid", [expected, *(reasons if outcome.code else ["muster takes it"])])
    if outcome.code:
        return Verdict("refused", reasons)
    wrong = differences(project, expected, outcome.out)
    return Verdict("misread" if wrong else "taken", wrong)


def differences(project: Path, expected: Table, text: str) -> list[str]:
    """Where the declaration `text` is not what Compose has read."""
    return [
        f"{what}: Compose has {theirs!r}, muster {ours!r}"
        for what, theirs, ours in Comparer(project, expected, text).all()
        if theirs != ours
    ]


def seconds(text: str) -> float:
    parts = re.findall(r"([\d.]+)([a-zµ]+)", text)
    return round(sum(float(amount) * UNIT_S[unit] for amount, unit in parts), 6)


def size(text: str | None) -> int:
    return int(float(text[:-1]) * 1024 ** ("KMG".index(text[-1]) + 1)) if text else 0


def full_image(name: str) -> str:
    parts = name.split("/")
    if len(parts) == 1 or not re.search(r"[.:]|^localhost$", parts[0]):
        parts.insert(0, "docker.io")
    if parts[0] == "docker.io" and len(parts) == 2:
        parts.insert(1, "library")
    return "/".join(parts)


def single_ports(text: str) -> list[tuple[str, str, int, str]]:
    mapping, _, protocol = text.partition("/")
    *address, outside, inside = mapping.rsplit(":", 2)
    ends = [[int(end) for end in each.split("-")] for each in (outside, inside)]
    pairs = zip(*(range(each[0], each[-1] + 1) for each in ends), strict=True)
    return [("".join(address).strip("[]"), str(a), b, protocol or "tcp") for a, b in pairs]


class Comparer:
    """Takes each key out of both sides as it compares it. What remains must be in the notes."""

    def __init__(self, project: Path, expected: Table, text: str) -> None:
        self.project = project
        self.expected = expected
        ((self.name, self.group),) = tomllib.loads(text).items()
        self.members = {member["name"]: member for member in self.group["members"]}
        self.head = text.partition("\n\n")[0]
        self.notes = [
            " ".join(each.split()) for each in self.head.replace("\n#", "\n").split("\n - ")
        ]
        self.places: set[tuple[str, str]] = set()
        """Each source of Compose, with its path in the data directory."""

    def is_noted(self, service: str, word: str) -> bool:
        lines = (note.partition(": ") for note in self.notes)
        return any(service in who.split(", ") and word in what for who, _, what in lines)

    def all(self) -> Iterator[Comparison]:
        services = self.expected["services"]
        yield "name", self.expected["name"], self.name
        modes = {each.get("network_mode") for each in services.values()}
        yield "network", "private" if modes - OWN_NETWORKS else None, self.group.get("network")
        yield "services", sorted(services), sorted(self.members)
        for name in sorted(services.keys() & self.members.keys()):
            service = {key: value for key, value in services[name].items() if value is not None}
            member = dict(self.members[name])
            parts = self.names, self.plain, self.limits, self.health, self.mounts, self.order
            for part in (*parts, self.rest):
                for what, theirs, ours in part(name, service, member):
                    yield f"{name}: {what}", theirs, ours
        sources, paths = ({pair[side] for pair in self.places} for side in (0, 1))
        yield "one folder for each source", (len(self.places),) * 2, (len(sources), len(paths))
        for source, path in sorted(self.places):
            for other, other_path in sorted(self.places):
                nested = other.startswith(f"{source}/"), other_path.startswith(f"{path}/")
                yield f"{other} is in {source}", *nested
        joined = [
            each for each in services.values() if each.get("network_mode") not in OWN_NETWORKS
        ]
        networks = {each for service in joined for each in service.get("networks", ["default"])}
        yield "merged networks are noted", len(networks) > 1, "are one now" in " ".join(self.notes)

    def plain(self, _name: str, service: Table, member: Table) -> Iterator[Comparison]:
        yield "image", full_image(service.pop("image")), member.pop("image")
        yield "entrypoint", service.pop("entrypoint", None), member.pop("entrypoint", None)
        for theirs, ours in SAME.items():
            yield theirs, service.pop(theirs, None) or None, member.pop(ours, None)
        for theirs, ours in SAME_SETS.items():
            yield theirs, set(service.pop(theirs, ())), set(member.pop(ours, ()))
        variables = service.pop("environment", {})
        env = member.pop("env", {})
        for variable in sorted(variables.keys() | env.keys()):
            yield f"${variable}", variables.get(variable), env.get(variable)
        ports = {
            (each.get("host_ip", ""), each.get("published"), each["target"], each["protocol"])
            for each in service.pop("ports", ())
        }
        texts = member.pop("port", {}).values()
        yield "ports", ports, {port for text in texts for port in single_ports(text)}

    def names(self, name: str, service: Table, member: Table) -> Iterator[Comparison]:
        names = {name, service.pop("container_name", name)}
        if not self.is_noted(name, "`hostname`"):
            names.add(service.get("hostname", name))
        for network in service.pop("networks", {}).values():
            names.update((network or {}).get("aliases", ()))
            yield "options of a network", set(), set(network or ()) - {"aliases"}
        for other in self.expected["services"].values():
            links = (link.split(":") for link in other.get("links", ()))
            names.update(link[-1] for link in links if link[0] == name)
        service.pop("links", None)
        if service.get("network_mode") in OWN_NETWORKS:
            names = {name}
            yield "network_mode", service.pop("network_mode"), member.pop("network", None)
            yield "ports are noted", bool(service.pop("ports", ())), self.is_noted(name, "`ports`")
        yield "names", names, {member.pop("name"), *member.pop("alias", ())}

    def limits(self, name: str, service: Table, member: Table) -> Iterator[Comparison]:
        deploy = service.pop("deploy", {})
        policy = deploy.get("restart_policy", {})
        if policy:
            condition = policy["condition"]
            service["restart"] = {"none": "no", "any": "always"}.get(condition, condition)
        resources = deploy.get("resources", {})
        limits = resources.get("limits", {})
        memory = service.pop("mem_limit", limits.get("memory", 0))
        yield "memory", int(memory), size(member.pop("memory", None))
        yield "cpus", float(service.pop("cpus", limits.get("cpus", 0))), member.pop("cpus", 0)
        yield "pids", service.pop("pids_limit", limits.get("pids", 0)), member.pop("pids-limit", 0)
        yield "shm_size", int(service.pop("shm_size", 0)), size(member.pop("shm-size", None))
        yield "replicas", deploy.get("replicas", 1), 1
        for key, value in (deploy | resources | policy).items():
            if value and key not in (
                "resources",
                "limits",
                "replicas",
                "restart_policy",
                "condition",
            ):
                yield f"deploy.{key} is noted", True, self.is_noted(name, key)
        grace = service.pop("stop_grace_period", "10s")
        yield "stop_grace_period", seconds(grace), seconds(member.pop("stop-after"))
        ulimits = {
            f"{key}={each}:{each}"
            if isinstance(each, int)
            else f"{key}={each.get('soft', 0)}:{each.get('hard', 0)}"
            for key, each in service.pop("ulimits", {}).items()
        }
        yield "ulimits", ulimits, set(member.pop("ulimit", ()))

    def health(self, name: str, service: Table, member: Table) -> Iterator[Comparison]:
        check = service.pop("healthcheck", {})
        kind, *words = check.get("test", [""])
        if check.get("disable") or kind == "NONE":
            return
        if member.get("once"):
            is_noted = self.is_noted(name, "`healthcheck` is ignored")
            yield "an ignored check is noted", bool(check), is_noted
            return
        command = ["/bin/sh", "-c", *words] if kind == "CMD-SHELL" else words
        yield "health", {"command": command} if kind else "image", member.pop("health", None)
        if kind:
            check = {"interval": "30s", "timeout": "30s", "retries": 3} | check
        for key in ("interval", "timeout"):
            yield key, seconds(check.get(key, "")), seconds(member.pop(f"health-{key}", ""))
        yield "retries", check.get("retries"), member.pop("health-failures", None)
        period_s = max(60, seconds(check.get("start_period", "")))
        yield "start_period", period_s, seconds(member.pop("health-start-period", "60s"))
        yield "restarts by a check are noted", True, self.is_noted(name, "`healthcheck`")

    def mounts(self, name: str, service: Table, member: Table) -> Iterator[Comparison]:
        wanted = service.pop("volumes", [])
        secrets = set()
        for section, directory in (("secrets", "/run/secrets"), ("configs", "/")):
            for each in service.pop(section, ()):
                source = self.expected[section][each["source"]]["file"]
                target = os.path.join(directory, each.get("target", each["source"]))
                if section == "secrets" and not self.is_noted(name, f"{target} is NOT secret"):
                    secrets.add((target, source))
                    continue
                wanted.append(
                    {"type": "bind", "source": source, "target": target, "read_only": True}
                )
        pairs = (each.split("=", 1) for each in member.pop("secret", ()))
        found = {(f"/run/secrets/{key}", str(self.project / path)) for key, path in pairs}
        yield "secrets", secrets, found
        tmpfs = set(service.pop("tmpfs", ()))
        for each in [each for each in wanted if each["type"] == "tmpfs"]:
            wanted.remove(each)
            given = each.get("tmpfs", {})
            options = [f"size={given['size']}"] if "size" in given else []
            options += [f"mode={given['mode']:o}"] if "mode" in given else []
            tmpfs.add(f"{each['target']}:{','.join(options)}".rstrip(":"))
        tmpfs = {f"{each}{',' if ':' in each else ':'}notmpcopyup" for each in tmpfs}
        sent = {each.split(":")[1] for each in member.get("file", ())}
        for each in wanted:  # a directory hides that of the image
            if each["target"] in sent and os.path.isdir(each["source"]):
                tmpfs.add(f"{each['target']}:ro,mode=755,notmpcopyup")
        yield "tmpfs", tmpfs, set(member.pop("tmpfs", ()))
        entries = [
            (key, *each.split(":")) for key in ("file", "volume") for each in member.pop(key, ())
        ]
        targets = [os.path.normpath(each["target"]) for each in wanted]
        yield "mounts", sorted(targets), sorted(entry[2] for entry in entries)
        for key, source, target, *options in entries:
            if target in targets:
                mount = wanted[targets.index(target)]
                for what, theirs, ours in self.mount(name, mount, key, source, "".join(options)):
                    yield f"{target}: {what}", theirs, ours

    def mount(
        self, name: str, mount: Table, key: str, source: str, options: str
    ) -> Iterator[Comparison]:
        is_read_only = mount.get("read_only", False)
        if key == "file":
            yield "source", mount["source"], os.path.normpath(self.project / source)
            is_noted = Path(mount["source"]).is_file() and self.is_noted(
                name, f"{source} is read-only"
            )
            yield "it is read-only, or that is noted", True, is_read_only or is_noted
            return
        yield "read-only", is_read_only, "ro" in options.split(",")
        if source == mount.get("source") and source.startswith("/"):
            yield "a path of the host is read-only", True, is_read_only
            return
        is_filled = mount["type"] == "volume" and not mount.get("volume", {}).get("nocopy")
        yield "the image fills it", is_filled, "/" not in source
        path = os.path.join(self.group["data"], source)
        yield "it moves", True, path.startswith(f"{self.group['data']}/")
        origin = mount.get("source", mount["target"])
        self.places.add((origin if "source" in mount else f"{name}:{origin}", path))
        if mount["type"] == "volume" and "source" in mount:
            origin = f" {self.expected['volumes'][origin]['name']})"
        copies = [line for line in self.head.splitlines() if line.rstrip("'").endswith(path)]
        if mount["type"] == "bind" and not os.path.exists(origin):
            commands = [line.replace("'", "") for line in copies if line.startswith("#   mkdir ")]
            yield "a command only creates it", [f"#   mkdir -p {path}".replace("'", "")], commands
            return
        yield "a command copies it", True, any(origin in line for line in copies)

    def order(self, name: str, service: Table, member: Table) -> Iterator[Comparison]:
        order = list(self.members)
        for other in service.pop("depends_on", {}).keys() & self.members.keys():
            yield f"it starts after {other}", True, order.index(other) < order.index(name)
        conditions = {
            other["depends_on"][name]["condition"]
            for other in self.expected["services"].values()
            if name in other.get("depends_on", ())
        }
        restart = service.pop("restart", "")
        is_once = member.pop("once", False)
        yield "once", "service_completed_successfully" in conditions, is_once
        yield "migration", is_once, member.pop("migration", False)
        policy = {"always": "alone", "unless-stopped": "alone", "no": "no"}.get(
            restart, "on-failure"
        )
        yield "restart", None if is_once else policy, member.pop("restart", None)
        if is_once or restart not in ("always", "unless-stopped"):
            yield "restart is noted", True, self.is_noted(name, "`restart`")
        awaits = member.pop("await-health", True)
        if "health" in self.members[name] and name != order[-1]:
            yield "await-health", "service_healthy" in conditions, awaits
        elif "service_healthy" in conditions:
            yield "the missing check is noted", True, self.is_noted(name, "`depends_on`")

    def rest(self, name: str, service: Table, member: Table) -> Iterator[Comparison]:
        for key in service:
            if key not in WITHOUT_EFFECT and not key.startswith("x-"):
                yield f"{key} is noted", True, self.is_noted(name, f"`{key}`")
        yield "other keys", {}, member
