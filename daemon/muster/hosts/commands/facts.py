"""Finds out what a host has. This changes nothing there, and needs no Python."""

from __future__ import annotations

import base64
import ipaddress
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from muster.base.config.text_files import parse_toml
from muster.hosts.commands.hosts_file import flattened
from muster.hosts.commands.shell import AWAIT_STEP, Shell, bind
from muster.scheduler.commands.waiting import NotDone

SYSTEMD_MIN: Final = 252
"""That of Debian 12, which muster's package needs."""

TUNNEL: Final = "wg-muster"
ROUND_FILE: Final = "/var/cache/muster-hosts/round.json"

PROBE: Final = r"""
say() { printf '%s ' "$1"; shift; { "$@" || true; } 2>/dev/null </dev/null | base64 -w0; echo; }
listeners() {
    ss -Hlntup | while read -r protocol _ _ _ address _ users; do
        pid=${users#*pid=} name=${users#*\"}
        grep -qs '/muster[^/]*\.service' "/proc/${pid%%,*}/cgroup" ||
            echo "${address##*:}/$protocol ${name%%\"*}"
    done
}
drops_input() {
    systemctl is-active firewalld | grep -x active ||
        nft list ruleset | grep 'hook input .* policy drop' ||
        iptables -S | grep -x -e '-P INPUT DROP'
}
outdated() {
    installed=$(stat -c %Z /var/lib/dpkg/info/muster.md5sums) || return
    for unit in musterd muster-keeper muster-worker; do
        systemctl is-active --quiet $unit || continue
        started=$(systemctl show $unit --timestamp=unix -p ExecMainStartTimestamp --value)
        [ "${started#@}" -ge "$installed" ] || echo $unit
    done
}
needs_reboot() {
    release='[^-]*(-[0-9.]+)?-'  # 6.1.0-25-amd64, and since Debian 13, 6.12.43+deb13-amd64
    flavour=$(uname -r | sed -E "s/^$release//")
    ls /run/reboot-required || ls /boot | grep -Ex "vmlinuz-$release$flavour" |
        sort -V | tail -n 1 | grep -vxF "vmlinuz-$(uname -r)"
}
old_libraries() { grep -ls ' /usr/lib/.*\.so[.0-9]* (deleted)$' /proc/[0-9]*/maps; }
running() {
    for unit in musterd muster-worker wg-quick@$tunnel; do
        systemctl is-active --quiet $unit && systemctl is-enabled --quiet $unit && echo $unit
    done
}
say hostname uname -n
say login echo "$login"
say connection echo "$connection"
say boot cat /proc/sys/kernel/random/boot_id
say systemd sh -c 'test -d /run/systemd/system && systemctl --version'
say suite sh -c '. /etc/os-release; echo "${VERSION_CODENAME:-$ID}"'
say architecture dpkg --print-architecture
say packages dpkg-query -W -f '${db:Status-Status} ${Package} ${Provides}\n'
say version dpkg-query -W -f '${Version}' muster
say commit dpkg-query -W -f '${Commit}' muster
say digest sha256sum /var/lib/dpkg/info/muster.md5sums
say interfaces ip -o address show up scope global
say listeners listeners
say postgres_servers ls /usr/lib/postgresql/*/bin/postgres
say postgres_clusters ls /etc/postgresql/*/*/postgresql.conf
say ufw ufw status
say ufw_rules ufw show added
say drops_input drops_input
say tunnel_key wg show $tunnel public-key
say peers wg show $tunnel allowed-ips
say endpoints wg show $tunnel endpoints
say secret sh -c 'test -s /etc/muster/secret && grep -v "^#" /etc/muster/secret | sort | sha256sum'
say settings cat /etc/muster/muster.toml
say status muster status --json
say members muster members --json
say in_force muster config show --running --json
say whoami runuser -u "$login" -- env -i muster whoami --json
say running running
say outdated outdated
say needs_reboot needs_reboot
say old_libraries old_libraries
say round cat "$round"
number=0
for file; do say "file$((number += 1))" sh -c 'sha256sum <"$0"' "$file"; done
"""

Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


class Member(NamedTuple):
    """A member of the cluster, which has not left it."""

    id: str
    name: str
    ip: str
    is_alive: bool


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """One host. A text is "" if the host lacks that."""

    hostname: str
    login: str = "root"
    ssh_address: str = ""
    """Its own end of the connection."""
    boot: str = ""
    suite: str = ""
    architecture: str = ""
    packages: frozenset[str] = frozenset()
    version: str = ""
    commit: str = ""
    digest: str = ""
    """Of the checksums of muster's files. Different commits share a version."""
    interfaces: tuple[tuple[str, Interface], ...] = ()
    listeners: dict[str, str] = {}
    """The programs besides muster's, by port, such as "80/tcp"."""
    has_own_postgres: bool = False
    ufw_rules: tuple[str, ...] | None = None
    """None unless ufw is active."""
    drops_input: bool = False
    tunnel_key: str = ""
    peers: dict[str, tuple[str, str]] = {}
    """The public key and the endpoint for each address in the tunnel."""
    secret: str = ""
    """A digest, which shows whether two hosts have the same one."""
    settings: dict[str, Any] = {}
    in_force: dict[str, Any] = {}
    """The settings in its file, and those of its running daemon."""
    cluster: str = ""
    me: Member | None = None
    members: tuple[Member, ...] = ()
    departed: frozenset[str] = frozenset()
    """The names of those that have left, or are forgotten."""
    is_admin: bool = False
    running: tuple[str, ...] = ()
    """The units that are active and enabled."""
    outdated: tuple[str, ...] = ()
    """The units that started before muster's package was installed."""
    needs_reboot: bool = False
    round: str = ""
    files: dict[str, str] = {}
    """The digest for each path."""

    @property
    def is_set_up(self) -> bool:
        return bool(self.secret or self.cluster)

    @property
    def is_before_0_7(self) -> bool:
        """Such a release lacks `config set`, and drains no host of a service that needs all."""
        return self.version.startswith(tuple(f"0.{minor}." for minor in range(7)))

    @property
    def release(self) -> str:
        """The same for the packages of one commit on all releases of Debian."""
        return f"{self.version.partition('-')[0]} ({self.commit[:8] or 'unknown commit'})"


def probe(shell: Shell, files: Iterable[str], *, waits: bool = True) -> Facts:
    """`waits`: for the step of an earlier command. Errors: as `Shell`."""
    paths = list(files)
    script = bind((AWAIT_STEP if waits else "") + PROBE, *paths, tunnel=TUNNEL, round=ROUND_FILE)
    pairs = (line.partition(" ") for line in shell.run(script).splitlines())
    said = {name: base64.b64decode(x).decode(errors="replace").strip() for name, _, x in pairs}
    systemd = re.match(r"systemd (\d+)", said["systemd"])
    if not (said["architecture"] and systemd and int(systemd[1]) >= SYSTEMD_MIN):
        reason = f"{shell.name} is not Debian 12 or a later system with apt and systemd"
        raise NotDone(reason, "docs/operating/install.md shows how to set other systems up")
    return _facts(said, shell.name, paths)


def _facts(said: Mapping[str, str], host: str, paths: list[str]) -> Facts:
    def words(name: str) -> list[list[str]]:
        return [line.split() for line in said[name].splitlines()]

    def parsed(name: str) -> dict[str, Any]:
        result: dict[str, Any] = json.loads(said[name] or "{}")
        return result

    installed = {
        word.strip(",") for x in words("packages") if x[0] == "installed" for word in x[1:]
    }
    listeners = {row[0]: " ".join(row[1:]) or "the kernel" for row in words("listeners")}
    status = parsed("status")
    rows = parsed("members").get("members", ())
    members = tuple(_members(rows))
    endpoints = {key: endpoint for key, endpoint in words("endpoints")}  # noqa: C416 (for mypy)
    is_active = said["ufw"].startswith("Status: active")
    return Facts(
        **{name: said[name] for name in ("login", "boot", "suite", "architecture", "commit")},
        **{name: said[name] for name in ("tunnel_key", "secret", "round")},
        hostname=said["hostname"].partition(".")[0],
        ssh_address="".join(said["connection"].split()[2:3]),
        packages=frozenset(installed | ({"postgresql"} if said["postgres_servers"] else set())),
        version=said["version"] if "muster" in installed else "",
        digest=said["digest"].partition(" ")[0],
        interfaces=tuple((x[1], ipaddress.ip_interface(x[3])) for x in words("interfaces")),
        listeners=listeners,
        has_own_postgres=bool(said["postgres_clusters"]) or "postgres" in listeners.values(),
        ufw_rules=tuple(said["ufw_rules"].splitlines()) if is_active else None,
        drops_input=bool(said["drops_input"]),
        peers={x[1].partition("/")[0]: (x[0], endpoints.get(x[0], "")) for x in words("peers")},
        settings=flattened(parse_toml(said["settings"], f"{host}:/etc/muster/muster.toml")),
        in_force={each["key"]: each["value"] for each in parsed("in_force").get("items", ())},
        cluster=status.get("cluster", ""),
        me=next((each for each in members if each.id == status.get("node")), None),
        members=members,
        departed=frozenset(row["name"] for row in rows) - {each.name for each in members},
        is_admin=said["login"] == "root" or "admin" in parsed("whoami").get("grants", ()),
        running=tuple(said["running"].split()),
        outdated=tuple(said["outdated"].split()),
        needs_reboot=bool(said["needs_reboot"] or said["old_libraries"]),
        files={path: said[f"file{at}"].partition(" ")[0] for at, path in enumerate(paths, start=1)},
    )


def _members(rows: Iterable[Mapping[str, Any]]) -> Iterator[Member]:
    for row in rows:
        if row["state"] != "left":
            ip = row["address"].rpartition(":")[0].strip("[]")
            yield Member(row["id"], row["name"], ip, row["state"] == "alive")
