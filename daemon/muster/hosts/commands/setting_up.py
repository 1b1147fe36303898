"""`muster hosts setup` and `check`: complete hosts.toml, show the plan, and carry it out."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from muster.access.commands.login import log_in
from muster.base.config.editing import KeyPath
from muster.client.settings import login_of
from muster.control.cli.context import Exit
from muster.hosts.commands import hosts_file, network, packages, rounds, serving
from muster.hosts.commands.hosts_file import Edits, HostsFile, destination_of, is_name
from muster.hosts.commands.plan import Plan, Stage, Step
from muster.hosts.commands.shell import bind
from muster.node.commands.worker_options import OPTIONS
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.hosts.commands.facts import Facts
    from muster.hosts.commands.fleet import Fleet


class Setup:
    """`file`: with the edits, which are stored only after the confirmation. Errors of its methods:
    NotDone, UsageError."""

    def __init__(self, args: argparse.Namespace, fleet: Fleet, file: HostsFile) -> None:
        self.file = file
        self._args = args
        self._fleet = fleet
        self._supply = packages.Supply(args.package)
        self._edits: Edits = {}

    @property
    def plan(self) -> Plan:
        return Plan(self.file, self._fleet.named(self.file))

    def edit(self, edits: Edits) -> None:
        self.file = self.file.edited(edits)
        self._edits |= edits

    def store(self) -> None:
        if self._edits:
            self.file = hosts_file.store(self.file.path, self._edits)
            self._edits = {}

    def add(self, destination: str) -> str:
        """Add a host that is connected, and return its name. A member keeps its allowances."""
        facts = self._fleet.facts[destination]
        name = self._name_for(destination, facts)
        self.edit({("hosts", name, "ssh"): destination})
        worker = {key: [] for key in OPTIONS} | self.file.tables.get("worker", {})
        for key, common in worker.items() if facts.is_set_up else ():
            own = facts.settings.get(f"worker.{key}")
            if isinstance(own, list) and own != common[: len(own)]:
                self.edit({("hosts", name, "worker", key): _joined(own, common)})
        self._fleet.shells[destination].name = name
        return name

    def _name_for(self, destination: str, facts: Facts) -> str:
        """Providers often give all their servers the same host name."""
        others = [x.hostname for at, x in self._fleet.facts.items() if at != destination]
        host = destination_of(destination).host
        names = [facts.hostname] if facts.hostname not in (*others, "localhost") else []
        names += [host.partition(".")[0]] if host[0].isalpha() else []
        names += [host.replace(".", "-").replace(":", "-")]
        for name in [facts.me.name] if facts.is_set_up and facts.me else names:
            if is_name(name) and name not in self.file.hosts:
                return name
        raise UsageError(f"{destination} has no name of its own: add it to {self.file.path}")

    def complete(self, *, replaced: str = "") -> list[tuple[str, str]]:
        """Choose what the file leaves open. Returns the steps, to be shown."""
        fleet = self._fleet
        if (cluster := self.plan.cluster) != self.file.cluster:
            self.edit({("cluster_id",): cluster, ("founder",): None})
        self.edit(network.address_edits(self.file, fleet.named(self.file)))
        self.plan.check(replaced=replaced)
        if fleet.context.may_prompt and not self._args.yes:
            self._ask_about_postgres()
        return [(step.host, self._described(step)) for step in self.plan.steps()]

    def _ask_about_postgres(self) -> None:
        context = self._fleet.context
        for name in self._fleet.named(self.file):
            if self.plan.withholds_postgres(name) and self.file.hosts[name].allow_postgres is None:
                context.terminal.ask(
                    f"{name} has its own PostgreSQL. To run a database of the cluster, it must let "
                    "programs run as postgres, that server's superuser. Allow this? [y/N] "
                )
                is_allowed = context.stdin.readline(100).strip().lower() in (b"y", b"yes")
                self.edit({("hosts", name, "allow_postgres"): is_allowed})

    def _described(self, step: Step) -> str:
        if step.stage is not Stage.MUSTER:
            return step.what
        at = self.file.hosts[step.host].ssh
        return f"install {self._supply.choose(self._fleet.shells[at], self._fleet.facts[at])}"

    def carry_out(self, *, restarts: bool = True) -> None:
        """Each stage plans anew, because it needs what the last one has made, such as keys."""
        self.store()
        fleet = self._fleet
        for stage in Stage:
            steps = [step for step in self.plan.steps() if step.stage is stage]
            names = list(dict.fromkeys(step.host for step in steps))
            if not steps or (stage is Stage.RESTART and not restarts):
                continue
            if stage is Stage.INIT:
                self._found(steps[0])
            elif stage is Stage.JOIN:
                self._join(steps)
            elif stage is Stage.RESTART:
                fleet.use_cluster(self.file, self.plan.sponsors)
                rolling = rounds.Round(self._args, fleet, self.file)
                rolling.resume()
                rounds.restart(rolling, fleet, names, {})
            else:
                of_hosts = [[step for step in steps if step.host == name] for name in names]
                fleet.each(of_hosts, self._take_all)
            fleet.refresh(self.file)

    def _take_all(self, steps: Iterable[Step]) -> None:
        for step in steps:
            self._take(step)

    def _take(self, step: Step) -> None:
        at = self.file.hosts[step.host].ssh
        shell = self._fleet.shells[at]
        self._fleet.report(step.host, self._described(step))
        script = step.script
        if step.stage is Stage.MUSTER:
            package = self._supply.bring(shell, self._fleet.facts[at])
            script = bind(packages.INSTALL_MUSTER, package=package.path)
        shell.change(script, step.data)

    def _found(self, step: Step) -> None:
        """The file names the founder first, so that a repeated command knows its cluster."""
        self.edit({("founder",): step.host})
        self.store()
        self._take(step)
        self._fleet.refresh(self.file)
        self.edit({("cluster_id",): self.plan.cluster, ("founder",): None})
        self.store()

    def _join(self, steps: list[Step]) -> None:
        """The secret passes through this process, and is stored nowhere on this machine."""
        sponsor = self._fleet.shells[self.file.hosts[self.plan.sponsors[0]].ssh]
        secret = sponsor.run("cat /etc/muster/secret").encode()
        self._take_all(step._replace(data=secret) for step in steps)

    def until_working(self, names: Collection[str], *, counts_drained: bool = False) -> None:
        """Wait until these hosts take programs, and the voters are complete. A witness has no
        worker. `counts_drained`: the operator may keep them drained."""
        fleet = self._fleet
        fleet.use_cluster(self.file, self.plan.sponsors)
        facts = fleet.named(self.file)
        workers = (name for name in names if not facts[name].settings.get("cluster.witness"))
        targets = {serving.worker_of(name): 1 for name in workers}
        if all(each.is_alive for each in self.plan.members):
            targets[serving.VOTERS] = serving.ALL
        serving.until_reached(
            fleet.context,
            targets,
            wait_s=self._args.wait,
            hosts=names,
            counts_drained=counts_drained,
        )

    def log_in(self) -> None:
        """A login with a token stays, because the token would be lost."""
        context = self._fleet.context
        addresses = ",".join(f"ssh://{entry.ssh}" for entry in self.file.hosts.values())
        present = login_of(None, context.environ)
        if present is not None and present.token:
            context.terminal.note(f"your login stays. For these hosts: muster login {addresses}")
        else:
            log_in(context, addresses, token="")


def _joined(first: list[Any], second: list[Any]) -> list[Any]:
    return list(dict.fromkeys((*first, *second)))


def _allowances(args: argparse.Namespace, file: HostsFile) -> Iterator[tuple[KeyPath, list[str]]]:
    """The edits for the options `--allow-*`, also of hosts that have their own list."""
    tables: dict[KeyPath, Any] = {(): file.tables}
    tables |= {("hosts", name): table for name, table in file.tables.get("hosts", {}).items()}
    for key in OPTIONS:
        for at, table in tables.items():
            present = table.get("worker", {}).get(key, None if at else [])
            if present is not None and (given := getattr(args, f"allowed_{key}")):
                yield (*at, "worker", key), _joined(present, given)


def setup(args: argparse.Namespace, fleet: Fleet) -> int:
    """Returns the exit code."""
    file = hosts_file.read(Path(args.file), may_be_new=bool(args.destinations))
    setting_up = Setup(args, fleet, file)
    setting_up.edit(dict(_allowances(args, file)))
    if args.network is not None:
        wanted = hosts_file.check_network(args.network)
        if file.network not in ("", wanted):
            raise UsageError(f"{file.path} has the network {file.network}, and not {wanted}")
        setting_up.edit({("network",): wanted})
    known = [entry.ssh for entry in file.hosts.values()]
    given = (destination_of(each).text.removeprefix("ssh://") for each in args.destinations)
    new = [each for each in dict.fromkeys(given) if each not in known]
    if not (known or new):
        raise UsageError(f"{file.path} has no hosts: name some, as in root@web1")
    for error in fleet.connect(file, [*known, *new]).values():
        raise error
    for destination in new:
        setting_up.add(destination)
    steps = setting_up.complete()
    plan = setting_up.plan
    if args.package is not None and not any(x.stage is Stage.MUSTER for x in plan.steps()):
        fleet.context.terminal.note(
            "all hosts have muster: only `muster hosts upgrade` replaces it"
        )
    fleet.show(steps, [*plan.notices(), *plan.leftovers(), *plan.strays()])
    if steps and not fleet.is_confirmed():
        return Exit.FAILED
    starting = [x.host for x in plan.steps() if x.stage in (Stage.INIT, Stage.JOIN, Stage.SERVICES)]
    setting_up.carry_out()
    joining = [name for name in setting_up.file.hosts if name not in plan.sponsors]
    setting_up.until_working({*starting, *joining}, counts_drained=True)
    setting_up.log_in()
    hosts = ", ".join(setting_up.file.hosts)
    fleet.conclude(f"{hosts}: set up as {file.path} says. You are logged in: try muster status")
    return Exit.OK


def check(args: argparse.Namespace, fleet: Fleet) -> int:
    """Returns the exit code."""
    file = hosts_file.read(Path(args.file))
    away = fleet.connect(file, (entry.ssh for entry in file.hosts.values()))
    if not fleet.facts:
        raise next(iter(away.values()), NotDone(f"{file.path} has no hosts", "muster hosts setup"))
    facts = fleet.named(file)
    plan = Plan(file.edited(network.address_edits(file, facts)), facts)
    plan.check()
    drift = [(name, str(away[x.ssh])) for name, x in file.hosts.items() if x.ssh in away]
    drift += [*((step.host, step.what) for step in plan.steps()), *plan.strays()]
    fleet.show(drift, [*plan.notices(), *plan.leftovers()])
    if not drift:
        fleet.conclude(f"all hosts are as {file.path} says")
    elif away:
        fleet.conclude(next(iter(away.values())).hint)
    elif plan.steps():
        fleet.conclude("muster hosts setup makes these changes")
    return Exit.FAILED if drift else Exit.OK
