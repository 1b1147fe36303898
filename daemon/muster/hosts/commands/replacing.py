"""`muster hosts replace`. Each step first checks whether it is done, and the old host stays in
hosts.toml until the last one. So a repeated command continues."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from muster.base.config.schema import SECTIONS
from muster.control.cli.context import Exit
from muster.hosts.commands import hosts_file, network, rounds, serving
from muster.hosts.commands.facts import TUNNEL, Member
from muster.hosts.commands.hosts_file import destination_of, flattened
from muster.hosts.commands.setting_up import Setup
from muster.hosts.commands.shell import bind
from muster.scheduler.commands.volume_status import current_replicas, data_of
from muster.scheduler.commands.waiting import NotDone, call_with_retry
from muster_protocol.errors import UsageError
from muster_protocol.programs.postgres.declaration import belongs_to_database, is_database

if TYPE_CHECKING:
    import argparse

    from muster.hosts.commands.fleet import Fleet
    from muster_protocol.programs.records import Program

DRAIN: Final = f"{rounds.DRAIN}\ndrain"

LEAVE: Final = f"""
systemctl disable --now muster-worker
muster safe-to-stop --wait "$wait_s"
muster leave --yes
while systemctl is-active --quiet musterd; do sleep 0.5; done
systemctl disable --now musterd muster-keeper muster-api
[ ! -e /etc/wireguard/{TUNNEL}.conf ] || systemctl disable --now wg-quick@{TUNNEL}
"""


def replace(args: argparse.Namespace, fleet: Fleet) -> int:
    """Returns the exit code."""
    replacement = Replacement(args, fleet)
    changes = replacement.prepare()
    fleet.show(changes, [*replacement.setup.plan.notices(), *replacement.notices()])
    if not fleet.is_confirmed():
        return Exit.FAILED
    replacement.carry_out()
    new = replacement.new
    what = f"{new} is back" if new == args.old else f"{args.old} is gone, {new} is a member"
    fleet.conclude(f"{what}, and all services have their replicas again")
    return Exit.OK


class Replacement:
    """Errors of its methods: NotDone, UsageError; as `Client.call`."""

    def __init__(self, args: argparse.Namespace, fleet: Fleet) -> None:
        file = hosts_file.read(Path(args.file))
        self.setup = Setup(args, fleet, file)
        self.new = ""
        """The name of the new host. A reinstalled one keeps its own."""
        self._old: str = args.old
        self._entry = file.hosts.get(args.old)
        self._member: Member | None = None
        """The old host, unless it has left or is forgotten."""
        self._destination = destination_of(args.new).text.removeprefix("ssh://")
        self._fleet = fleet
        self._context = fleet.context
        self._args = args
        self._wait_s: float = args.wait
        self._targets: dict[str, int] = {}

    @property
    def _is_alive(self) -> bool:
        return self._member is not None and self._member.is_alive

    def prepare(self) -> list[tuple[str, str]]:
        """Returns the steps, to be shown."""
        self._connect()
        self._add_new()
        changes = self.setup.complete(replaced=self._old)
        self._fleet.use_cluster(self.setup.file, self.setup.plan.sponsors)
        context = self._context
        present = call_with_retry(context, lambda _: serving.levels(context), is_stored=False)
        for key, level in present.items():
            is_whole = level.protects or level.have >= level.wanted
            self._targets[key] = serving.ALL if is_whole else level.have
        databases = self._databases()
        self._check(databases)
        changes += ((self.new, f"take over the server of the database {x}") for x in databases)
        if self._member is not None and self.new == self._old:
            changes.insert(0, (self._old, "forget the member that it was before"))
        elif self._member is not None:
            changes.append((self._old, "drain, and leave" if self._is_alive else "forget it"))
        return changes

    def _check(self, databases: list[str]) -> None:
        if (served := self._served()) and self.setup.plan.withholds_postgres(self.new):
            reason = f"{self.new} has its own PostgreSQL, so it cannot take over {served[0]}"
            ask = "repeat this on a terminal and without --yes, which asks you"
            raise NotDone(reason, f"{ask}, unless the hosts file has allow_postgres = false for it")
        for name in self._unreplicated() if self._is_alive else ():
            reason = f"only {self._old} has the volume of {name}"
            raise NotDone(reason, f"muster move {name} --to HOST, or: muster rm {name}")
        for name, program in self._programs().items():
            if name in databases and not program.is_wanted:
                reason = f"the database {name} is stopped, so {self.new} cannot clone it"
                raise NotDone(reason, f"muster start {name}")
            if self._is_alive and program.is_wanted and program.on == (self._old,):
                how = (
                    f"stop it, or add {self.new} first with muster hosts setup, and change its --on"
                )
                raise NotDone(f"{name} may run only on {self._old}", how)

    def _unreplicated(self) -> Iterator[str]:
        """The programs whose volume is only on the old host, and would stay there."""
        listed = call_with_retry(self._context, self._context.client.programs.list, is_stored=False)
        for row in data_of(self._context, listed):
            is_sent = row.node and row.rules.copies  # the drain waits for that
            has_replica = any(each.node != self._old for each in current_replicas(row))
            if (row.node or row.home or row.last) == self._old and not (is_sent or has_replica):
                yield row.name

    def _connect(self) -> None:
        """Only hosts that the cluster has lost may be away."""
        fleet, file = self._fleet, self.setup.file
        others = [entry.ssh for name, entry in file.hosts.items() if name != self._old]
        away = fleet.connect(file, dict.fromkeys([*others, self._destination]))
        if self._destination in away:
            raise away[self._destination]
        members = self.setup.plan.members
        for name, entry in file.hosts.items():
            if entry.ssh in away and any(x.name == name and x.is_alive for x in members):
                raise away[entry.ssh]
        new = fleet.facts[self._destination]
        self._member = self._old_member()
        is_done = self._member is None and new.cluster and self._old in new.departed
        if self._entry is None and not is_done:
            raise UsageError(f"{file.path} has no host {self._old}")
        if self._entry is None or self._member is None:
            return
        if self._entry.ssh == self._destination and new.secret and not new.cluster:
            reason = f"{self._old} is not reinstalled, but its musterd does not answer"
            raise NotDone(reason, "muster hosts setup starts it. Or purge muster there")
        if self._is_alive:
            if self._entry.ssh == self._destination:
                raise NotDone(f"{self._old} is still alive", "repeat this once it counts as failed")
            for error in fleet.connect(file, [self._entry.ssh]).values():
                raise error
            fleet.refresh(file)  # an earlier command's step may have made it leave meanwhile
            self._member = self._old_member()
            if self._member is None:
                del fleet.facts[self._entry.ssh]

    def _old_member(self) -> Member | None:
        new = self._fleet.facts[self._destination].me
        members = (x for x in self.setup.plan.members if not (new and x.id == new.id))
        return next((x for x in members if x.name == self._old), None)

    def _add_new(self) -> None:
        """It gets the settings that the old one had of its own."""
        setup, old = self.setup, self._old
        facts = self._fleet.facts[self._destination]
        known = (name for name, x in setup.file.hosts.items() if x.ssh == self._destination)
        takes_name = self._entry is not None and facts.hostname == old and not self._is_alive
        self.new = next(known, old if takes_name else "")
        if self._entry is not None and not (self._is_alive or self._keeps_address(self._entry)):
            setup.edit({("hosts", old, key): None for key in ("address", "endpoint")})
        if self.new == old:
            setup.edit({("hosts", old, "ssh"): self._destination})
        elif not self.new:
            self.new = setup.add(self._destination)
            table = setup.file.tables["hosts"].get(old, {})
            own = flattened({name: each for name, each in table.items() if name in SECTIONS})
            setup.edit({("hosts", self.new, *key.split(".", 1)): x for key, x in own.items()})

    def _keeps_address(self, entry: hosts_file.Entry) -> bool:
        """A reinstalled host does, because the operator may have chosen it, or its endpoint."""
        facts = self._fleet.facts[self._destination]
        if entry.ssh != self._destination or not entry.address:
            return False
        return not network.why_wrong_address(self.setup.file.network, entry, facts)

    def _programs(self) -> dict[str, Program]:
        context = self._context
        listed = call_with_retry(context, context.client.programs.list, is_stored=False)
        return {row.name: row.program for row in listed.programs if row.program is not None}

    def _databases(self) -> list[str]:
        """Those that have to move a server. Under the old name, it clones by itself."""
        return self._served() if self.new != self._old else []

    def _served(self) -> list[str]:
        """The databases that have a server on the old host."""
        programs = self._programs()
        return [name for name, x in programs.items() if is_database(x) and self._old in x.on]

    def notices(self) -> Iterator[tuple[str, str]]:
        for name, program in self._programs().items() if self.new != self._old else ():
            if self._old in (*program.on, *program.prefer) and not belongs_to_database(program):
                yield self._old, f"{name} names it in --on or --prefer: deploy that with {self.new}"
        for row in serving.databases(self._context):
            if row.name in self._databases() and not row.sets_passwords:
                yield self._old, f"URLs of {row.name} may list it: repeat each muster postgres add"
        for name in self._unreplicated():
            yield self._old, f"no other host has the volume of {name}"
        if self._member is not None and self.new != self._old:
            yield self._old, "it keeps the cluster's secret and its data: erase its disks"

    def carry_out(self) -> None:
        setup, fleet = self.setup, self._fleet
        if not self._is_alive:
            self._cut_off()
        if self.new == self._old:
            self._remove_dead()
        setup.carry_out(restarts=False)  # no second host may be down
        setup.until_working([self.new])
        fleet.use_cluster(setup.file, (x for x in setup.file.hosts if x in self._staying()))
        self._remove_vote()
        for name in self._databases():
            what = f"take over the server of the database {name}"
            self._muster(self.new, what, "postgres", "replace", name, self._old, self.new)
        if self._is_alive:
            self._retire()
            self._cut_off()
        elif self.new != self._old:
            self._remove_dead()
        if self.new != self._old:
            setup.edit({("hosts", self._old): None})
            setup.store()
        rounds.Round(self._args, fleet, setup.file).abandon()
        setup.log_in()
        serving.until_reached(self._context, self._targets, wait_s=self._wait_s)

    def _staying(self) -> list[str]:
        names = self._fleet.named(self.setup.file)
        return [name for name in names if name != self._old or name == self.new]

    def _muster(self, host: str, what: str, *words: str) -> None:
        """Run a command on a member that stays."""
        self._fleet.report(host, what)
        member = next(name for name in self.setup.plan.sponsors if name != self._old)
        self._fleet.shells[self.setup.file.hosts[member].ssh].change(bind('muster "$@"', *words))

    def _remove_vote(self) -> None:
        context = self._context
        raft = call_with_retry(context, lambda _: context.client.admin.raft(), is_stored=False)
        if self._member is not None and any(each.id == self._member.id for each in raft.voters):
            words = "raft", "remove", "--timeout", str(self._wait_s), self._member.id
            self._muster(self._old, "give up its vote", *words)

    def _remove_dead(self) -> None:
        if self._member is not None:
            self._remove_vote()
            self._muster(self._old, "forget it", "forget", self._member.id)
            self._member = None
            self._fleet.refresh(self.setup.file)

    def _retire(self) -> None:
        """It leaves only when another host has a replica of each volume."""
        assert self._entry is not None
        shell = self._fleet.shells[self._entry.ssh]
        values = {"name": self._old, "wait_s": round(self._wait_s)}
        self._targets.pop(serving.worker_of(self._old), None)
        self._fleet.report(self._old, "drain")
        shell.change(bind(DRAIN, **values))
        targets = self._targets | {serving.VOTERS: 0}  # it still counts as a candidate
        targets |= {serving.replicas_of(name): 1 for name in self._move_replicas()}
        serving.until_reached(self._context, targets, wait_s=self._wait_s)
        self._fleet.report(self._old, "leave the cluster")
        shell.change(bind(LEAVE, **values))
        del self._fleet.facts[self._entry.ssh]

    def _move_replicas(self) -> Iterator[str]:
        """Yields the programs with volumes. A drained host keeps its replicas until it leaves,
        unless one is the only one, and somebody needs a snapshot."""
        listed = call_with_retry(self._context, self._context.client.programs.list, is_stored=False)
        running = {row.name for row in serving.services(listed)}
        for row in data_of(self._context, listed):
            is_sent = row.name in running and row.node and not row.is_over_limit
            if is_sent and [each.node for each in current_replicas(row)] == [self._old]:
                what = f"pass on its replica of {row.name}"
                self._muster(self._old, what, "data", "sync", row.name)
            yield row.name

    def _cut_off(self) -> None:
        """Remove the old address from the other hosts' ufw and WireGuard."""
        is_back = self.new == self._old and self._fleet.facts[self._destination].is_set_up
        if self._entry is None or not self._entry.address or is_back:
            return
        address = self._entry.address
        rule = network.member_rule(address)
        for name, facts in self._fleet.named(self.setup.file).items():
            shell = self._fleet.shells[self.setup.file.hosts[name].ssh]
            if network.has_own_rule(rule, facts.ufw_rules or ()):
                self._fleet.report(name, f"remove {address} from ufw")
                shell.change(bind(network.DISALLOW, rule=rule))
            if address in facts.peers:
                self._fleet.report(name, f"remove {address} from WireGuard")
                shell.change(bind(network.SET_PEER, old=facts.peers[address][0], key=""))
        self._fleet.refresh(self.setup.file)
