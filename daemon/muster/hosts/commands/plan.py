"""Decides what each host needs, from hosts.toml and the facts. This touches no host.

A step disappears from the plan once it is done. So a repeated command continues where the last one
ended, and the steps that are left are the drift.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from muster.base.config.editing import inline
from muster.base.config.reloading import LIVE, RELOADED_BY_OTHERS
from muster.hosts.commands import network, packages
from muster.hosts.commands.facts import TUNNEL, Facts, Member
from muster.hosts.commands.hosts_file import WIREGUARD, HostsFile, effective
from muster.hosts.commands.shell import bind
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.programs.postgres.declaration import USER as POSTGRES

NEEDED_PORTS: Final = ("7411/tcp", "7411/udp", "7416/udp")
WANTED_PORTS: Final = {
    **dict.fromkeys(network.WEB_PORTS, "this host cannot run the ingress"),
    "5432/tcp": "give `muster postgres create` another --port",
    "6432/tcp": "give `muster postgres create` another --proxy-port",
    "8008/tcp": "give `muster postgres create` another --patroni-port",
}

OWN_POSTGRES: Final = (
    "it has its own PostgreSQL, so it runs no database of the cluster. With allow_postgres = true "
    "it does, but programs can then be that server's superuser"
)

WRITE_FILE: Final = """
mkdir -p "${path%/*}"
install -m "$mode" -g muster /dev/stdin "$path.new"
mv "$path.new" "$path"
[ -z "$for_api" ] || systemctl try-reload-or-restart muster-api
"""

CONFIGURE: Final = """
muster config set "$@"
[ -z "$for_api" ] || systemctl try-restart muster-api
"""

INIT: Final = """
systemctl enable muster-worker
muster init >/dev/null  # it prints the secret
systemctl start muster-worker
"""

JOIN: Final = """
systemctl enable muster-worker
muster join --no-wait "$@"
systemctl start muster-worker
"""


class Stage(enum.Enum):
    """All hosts finish a stage before the next one begins."""

    PACKAGES = enum.auto()
    MUSTER = enum.auto()
    TUNNEL = enum.auto()
    NETWORK = enum.auto()
    SETTINGS = enum.auto()
    SERVICES = enum.auto()
    INIT = enum.auto()
    JOIN = enum.auto()
    GRANT = enum.auto()
    RESTART = enum.auto()


class Step(NamedTuple):
    """The stages MUSTER and RESTART have no `script`, and JOIN also needs the secret."""

    host: str
    stage: Stage
    what: str
    script: str = ""
    data: bytes = b""


class Plan:
    """`facts`: by name, of the hosts that answer. `cluster`: its id; "" if there is none yet."""

    def __init__(self, file: HostsFile, facts: Mapping[str, Facts]) -> None:
        """Errors: NotDone if the hosts belong to different clusters, or to none any more."""
        self._file = file
        self._facts = facts
        self.cluster = file.cluster or self._found_cluster()
        self.sponsors = [x for x, each in facts.items() if self.cluster == each.cluster != ""]
        """The members whose daemon answers."""
        secrets = {facts[name].secret for name in self.sponsors}
        for name, each in facts.items():
            if each.cluster and name not in self.sponsors:
                raise _foreign(name, f"is a member of another cluster ({each.cluster[:8]})")
        if self.cluster and not self.sponsors:
            what = f"no host is a running member of the cluster {self.cluster[:8]}"
            how = f"start musterd, or restore a backup. To begin anew, move {file.path} away"
            raise NotDone(f"{what}, and this command starts no second one", how)
        for name, each in facts.items():
            if each.secret and not each.cluster and each.secret not in secrets:
                raise _foreign(name, "has the secret of an unknown cluster")

    def _found_cluster(self) -> str:
        """That of an interrupted setup, or the one that all hosts are members of."""
        if founder := self._facts.get(self._file.founder):
            return founder.cluster
        clusters = {each.cluster for each in self._facts.values()}
        return clusters.pop() if len(clusters) == 1 else ""

    @property
    def members(self) -> tuple[Member, ...]:
        return self._facts[self.sponsors[0]].members if self.sponsors else ()

    def check(self, *, replaced: str = "") -> None:
        """`replaced`: a new host may take this name. Errors: NotDone if a host cannot be set up."""
        for name, facts in self._facts.items():
            if facts.cluster and facts.me and facts.me.name != name:
                raise self._misfit(name, f"is the member {facts.me.name}")
            if reason := network.why_wrong_address(
                self._file.network, self._file.hosts[name], facts
            ):
                raise self._misfit(name, reason)
            if not facts.is_set_up:
                self._check_new(name, facts, replaced)
            elif self._has_left(name, facts):
                how = "to add it again, purge muster there"
                raise NotDone(f"{name} has left the cluster; nothing has changed", how)

    def _has_left(self, name: str, facts: Facts) -> bool:
        is_off = not facts.cluster and "musterd" not in facts.running
        return is_off and any(name in self._facts[each].departed for each in self.sponsors)

    def _misfit(self, name: str, reason: str) -> NotDone:
        return NotDone(f"{name} {reason}", f"correct [hosts.{name}] in {self._file.path}")

    def _check_new(self, name: str, facts: Facts, replaced: str) -> None:
        if name != replaced and any(each.name == name for each in self.members):
            reason = f"{name} is not set up, but the cluster has a member of this name"
            raise NotDone(reason, f"muster hosts replace {name} {self._file.hosts[name].ssh}")
        if facts.is_before_0_7:
            reason = f"{name} has muster {facts.version}, which this command cannot set up"
            raise NotDone(reason, "remove that package there")
        for port in NEEDED_PORTS:
            if port in facts.listeners:
                raise NotDone(f"{name}: {facts.listeners[port]} has muster's port {port}", "")

    # --- steps ----------------------------------------------------------------------------------

    def steps(self) -> list[Step]:
        parts = (
            *(self._software, self._tunnel, self._firewall),
            *(self._files, self._settings, self._membership),
        )
        return [step for host in self._facts.items() for part in parts for step in part(*host)]

    def _software(self, name: str, facts: Facts) -> Iterator[Step]:
        tools = ["wireguard-tools"] if self._file.network == WIREGUARD else []
        if missing := [x for x in (*self._file.packages, *tools) if x not in facts.packages]:
            what = f"install {', '.join(missing)}"
            yield Step(name, Stage.PACKAGES, what, bind(packages.INSTALL, *missing))
        if not facts.version:
            yield Step(name, Stage.MUSTER, "install muster")

    def _tunnel(self, name: str, facts: Facts) -> Iterator[Step]:
        if self._file.network != WIREGUARD:
            return
        address = f"{self._file.hosts[name].address}/{network.TUNNEL_NETWORK.prefixlen}"
        has_address = any(str(each) == address for _, each in facts.interfaces)
        if f"wg-quick@{TUNNEL}" not in facts.running or not (has_address or facts.is_set_up):
            is_new = "" if facts.is_set_up else "yes"
            script = bind(network.START_TUNNEL, address=address, is_new=is_new)
            yield Step(name, Stage.TUNNEL, f"start WireGuard as {address}", script)
        for other, peer in self._facts.items():
            entry = self._file.hosts[other]
            endpoint = network.endpoint_of(entry, peer)
            old, old_endpoint = facts.peers.get(entry.address, ("", ""))
            # WireGuard learns the port that a NAT has chosen, and only that one may work.
            has_moved = entry.endpoint and _ip_of(endpoint) != _ip_of(old_endpoint)
            if other != name and (not old or old != peer.tunnel_key or has_moved):
                values = {"key": peer.tunnel_key, "endpoint": endpoint, "address": entry.address}
                script = bind(network.SET_PEER, old=old, **values)
                yield Step(name, Stage.NETWORK, f"add {other} at {endpoint} to WireGuard", script)

    def _firewall(self, name: str, facts: Facts) -> Iterator[Step]:
        if facts.ufw_rules is None:
            return
        wanted = network.wanted_rules(self._file, name, facts)
        if rules := [each for each in wanted if not network.has_rule(each, facts.ufw_rules)]:
            what = f"let ufw allow: {'; '.join(rules)}"
            yield Step(name, Stage.NETWORK, what, bind(network.ALLOW, *rules))

    def _files(self, name: str, facts: Facts) -> Iterator[Step]:
        """muster-api reloads when both its certificate and its key have arrived."""
        files = self._file.files
        paths = [x for x in files if facts.files[x] != hashlib.sha256(files[x]).hexdigest()]
        in_use = facts.settings.get("api.certificate"), facts.settings.get("api.key")
        last_of_api = [path for path in paths if path in in_use][-1:]
        for path in paths:
            mode = 750 if files[path].startswith(b"#!") else 640
            for_api = "yes" if path in last_of_api else ""
            script = bind(WRITE_FILE, path=path, mode=mode, for_api=for_api)
            what = f"{'overwrite' if facts.files[path] else 'write'} {path}"
            yield Step(name, Stage.SETTINGS, what, script, files[path])

    def _settings(self, name: str, facts: Facts) -> Iterator[Step]:
        if facts.is_before_0_7:
            return
        wanted = self._wanted(name, facts)
        complete = effective(wanted) if facts.cluster else {}
        stale = [x for x in wanted if complete.get(x) != facts.in_force.get(x) and facts.cluster]
        restarts = [key for key in stale if key not in (*LIVE, *RELOADED_BY_OTHERS)]
        differing = [key for key, value in wanted.items() if facts.settings.get(key) != value]
        if keys := [x for x in wanted if x in differing or (x in stale and x not in restarts)]:
            what = "\n".join(_change(key, facts.settings.get(key), wanted[key]) for key in keys)
            for_api = "yes" if any(key.startswith("api.") for key in keys) else ""
            words = (f"{key}={inline(wanted[key])}" for key in keys)
            yield Step(name, Stage.SETTINGS, what, bind(CONFIGURE, *words, for_api=for_api))
        if restarts:
            yield Step(name, Stage.RESTART, f"drain, and restart muster for {', '.join(restarts)}")

    def _wanted(self, name: str, facts: Facts) -> dict[str, Any]:
        entry = self._file.hosts[name]
        wanted = dict(entry.settings)
        if self.withholds_postgres(name):
            wanted["worker.users"] = [each for each in wanted["worker.users"] if each != POSTGRES]
        node = {} if facts.is_set_up else network.node_settings(name, self._file.network, entry)
        return node | wanted

    def withholds_postgres(self, name: str) -> bool:
        """Any program of that user would be the superuser of the host's own PostgreSQL."""
        entry, facts = self._file.hosts[name], self._facts[name]
        is_allowed = entry.allow_postgres
        if is_allowed is None:
            is_allowed = not facts.has_own_postgres or POSTGRES in facts.settings.get(
                "worker.users", ()
            )
        return not is_allowed and POSTGRES in entry.settings.get("worker.users", ())

    def _membership(self, name: str, facts: Facts) -> Iterator[Step]:
        hosts = self._file.hosts
        if facts.is_set_up:
            units = [
                "musterd",
                *([] if facts.settings.get("cluster.witness") else ["muster-worker"]),
            ]
            if idle := [unit for unit in units if unit not in facts.running]:
                script = bind('systemctl enable --now "$@"', *idle)
                yield Step(name, Stage.SERVICES, f"enable and start {' and '.join(idle)}", script)
        elif not self.cluster and name == self.founder:
            yield Step(name, Stage.INIT, "create the cluster", INIT)
        else:
            others = (hosts[other].address for other in self._facts if other != name)
            what = f"join the cluster as {hosts[name].address}"
            yield Step(name, Stage.JOIN, what, bind(JOIN, *others))
        if not facts.is_admin:
            what = (
                f"make {facts.login} an admin, who can become root on all hosts without a password"
            )
            script = bind('muster access grant admin --user="$1" --timeout 60', facts.login)
            yield Step(name, Stage.GRANT, what, script)

    @property
    def founder(self) -> str:
        return self._file.founder if self._file.founder in self._facts else next(iter(self._facts))

    # --- notices --------------------------------------------------------------------------------

    def notices(self) -> Iterator[tuple[str, str]]:
        """What the hosts have that stays as it is, each with its host."""
        for name, facts in self._facts.items():
            for port, consequence in WANTED_PORTS.items():
                if port in facts.listeners:
                    yield name, f"{facts.listeners[port]} keeps port {port}, so {consequence}"
            if self.withholds_postgres(name) and self._file.hosts[name].allow_postgres is None:
                yield name, OWN_POSTGRES
            if facts.ufw_rules is None and facts.drops_input:
                rules = "; ".join(network.wanted_rules(self._file, name, facts))
                yield name, f"its firewall stays as it is, and has to allow: {rules}"
            if facts.is_before_0_7:
                yield name, "its settings stay as they are until `muster hosts upgrade`"

    def leftovers(self) -> Iterator[tuple[str, str]]:
        """Notices of the access that a host keeps after it was deleted from the file."""
        known = {entry.address for entry in self._file.hosts.values()}
        for name, facts in self._facts.items():
            for address, how in network.admitted(facts):
                if address not in known:
                    yield name, f"it admits {address}, which is not in {self._file.path}: {how}"

    def strays(self) -> Iterator[tuple[str, str]]:
        """The drift that no step corrects."""
        for each in self.members:
            if each.name not in self._file.hosts:
                yield each.name, f"it is a member, but not in {self._file.path}"
        installed = {name: facts for name, facts in self._facts.items() if facts.version}
        is_mixed = len({facts.release for facts in installed.values()}) > 1
        for name, facts in installed.items():
            if is_mixed:
                yield name, f"it has muster {facts.release}, unlike others: muster hosts upgrade"
            elif facts.outdated:
                yield name, f"{', '.join(facts.outdated)} runs older files: muster hosts upgrade"


def _ip_of(endpoint: str) -> str:
    return endpoint.rpartition(":")[0]


def _change(key: str, old: Any, new: Any) -> str:
    before = "" if old in (None, new) else f" in place of {inline(old)}"
    return f"set {key} = {inline(new)}{before}"


def _foreign(name: str, what: str) -> NotDone:
    how = "to manage that cluster, name only its members. To use the host here, purge muster there"
    return NotDone(f"{name} {what}; nothing has changed", how)
