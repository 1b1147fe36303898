"""Takes one host after another: `muster hosts reboot` and `upgrade`.

A host runs its whole turn by itself, so no turn stops halfway because this command has ended. All
hosts keep a record of the round, from which a repeated command learns what served at its beginning,
and which hosts have booted since.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from muster.base.config.paths import SYSTEM_CONFIG
from muster.control.cli.context import Exit
from muster.hosts.commands import hosts_file, packages, serving
from muster.hosts.commands.facts import ROUND_FILE
from muster.hosts.commands.plan import Plan
from muster.hosts.commands.shell import Away, bind
from muster.scheduler.commands.waiting import NotDone, call_with_retry
from muster_protocol.programs.workloads import is_address
from muster_protocol.scheduler.placement import is_refusal

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.hosts.commands.facts import Facts
    from muster.hosts.commands.fleet import Fleet
    from muster.hosts.commands.hosts_file import HostsFile
    from muster.hosts.commands.shell import Shell

ROUND_LIFETIME_S: Final = 86_400.0
"""A command that is repeated later than this begins anew."""

VOTERS_MIN: Final = 3

DOWN: Final = "its daemon is down or disabled, so it gets the package first, and is started"

RECORD: Final = """
mkdir -p "${file%/*}"
cat >"$file.new"
sync "$file.new"
mv "$file.new" "$file"
"""
FORGET: Final = f"rm -f {ROUND_FILE}"

DRAIN: Final = """
wait=--wait=$wait_s
dpkg --compare-versions "$(dpkg-query -W -f '${Version}' muster)" ge 0.7~ || wait=
drain() { muster drain $wait "$@" -- "$name"; }
"""

FINISH: Final = """
finish() {
    systemctl is-active --quiet musterd || return 0  # a repeated command revives it
    [ -z "$drains" ] || muster undrain --timeout 120 -- "$name" >/dev/null
    [ -z "$pinned" ] || muster start $pinned >/dev/null 2>&1
}
"""

TURN: Final = f"""{packages.APT}{DRAIN}{FINISH}
may_stop() {{
    # With a mistake in its settings, the daemon would not start again.
    CREDENTIALS_DIRECTORY=/run/credentials/musterd.service muster config show {SYSTEM_CONFIG} \\
        >/dev/null
    muster safe-to-stop --wait "$wait_s"
}}
trap finish EXIT
[ -z "$pinned" ] || muster stop $pinned
[ -z "$drains" ] || drain --until-boot
"""

AWAIT_INHIBITORS: Final = """
login=org.freedesktop.login1
waited_s=0
while busctl get-property $login /org/freedesktop/login1 $login.Manager BlockInhibited 2>/dev/null |
    grep -q shutdown; do
    if [ $((waited_s += 1)) -gt "$wait_s" ]; then
        systemd-inhibit --list
        echo "a program blocks its shutdown: systemd-inhibit --list names it"
        exit 1
    fi
    sleep 1
done
"""
"""apt takes such a lock while it installs. In a script, Debian 12's `systemctl reboot` ignores
it. `--check-inhibitors` would not wait, and would also refuse because of a user's login."""

REBOOT: Final = f"""{TURN}
[ -z "$upgrades" ] || apt_get upgrade --with-new-pkgs
{AWAIT_INHIBITORS}
may_stop
systemctl reboot
trap - EXIT
sleep "$wait_s"  # logind may delay the shutdown, and the turn must not look finished
"""

INSTALL: Final = """
may_stop
before=$(systemctl show musterd -p InvocationID)
[ -z "$package" ] || apt_install --reinstall --allow-downgrades "$package"
if [ "$(systemctl show musterd -p InvocationID)" = "$before" ]; then
    may_stop
    systemctl restart musterd
fi
"""
"""apt takes another build of the same version for a downgrade. `Supply` refuses a real one."""

RESTART: Final = f"""{TURN}{INSTALL}
systemctl try-restart muster-keeper
systemctl try-restart muster-worker
"""

RESTART_DAEMON: Final = f"drains= pinned=\n{TURN}{INSTALL}"
"""The host's programs keep running."""

REVIVE: Final = f"""{packages.APT}{FINISH}
[ -z "$package" ] || apt_install --reinstall --allow-downgrades "$package"
systemctl reset-failed musterd
systemctl enable musterd
systemctl restart musterd
finish
"""
"""For a daemon that is down, as after a release that does not start. It cannot drain its host."""

FETCH_UPGRADES: Final = f"""{packages.APT}
apt_refresh --error-on=any
apt_get upgrade --with-new-pkgs --download-only
"""
"""Without that option, apt only warns of a source that it cannot reach, and finds no updates."""

LIST_UPGRADES: Final = "apt-get -s upgrade --with-new-pkgs | grep -e ^Inst -e ^Conf || true"
"""A failed upgrade leaves packages that only have to be configured."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """`baseline`: what served. `pinned`: the programs that the present turn stops, under its
    host. `boots`: the boot ids of the hosts that have to reboot. `began`: when it was stored."""

    began: float
    baseline: dict[str, int]
    pinned: dict[str, list[str]]
    boots: dict[str, str]


class Round:
    """Errors of its methods: NotDone; as `Client.call`."""

    def __init__(self, args: argparse.Namespace, fleet: Fleet, file: HostsFile) -> None:
        self.file = file
        self.record: Record | None = None
        """The last one that was stored, at first by an interrupted round."""
        self._fleet = fleet
        self._context = fleet.context
        self._wait_s: float = args.wait

    def connect(self) -> list[str]:
        """Reach all hosts, and let the turn of an interrupted round end. Returns those whose daemon
        is down."""
        fleet, file = self._fleet, self.file
        away = fleet.connect(file, (entry.ssh for entry in file.hosts.values()))
        is_new = _recorded(fleet) is None
        for name, entry in file.hosts.items():
            if entry.ssh in away and is_new:
                raise away[entry.ssh]
            if entry.ssh in away:
                fleet.report(name, "waiting for its return")
                fleet.until_back(file, name)
        facts = fleet.named(file)
        if strangers := [name for name, each in facts.items() if not each.is_set_up]:
            raise NotDone(f"{strangers[0]} is not set up", "muster hosts setup")
        Plan(file, facts).check()
        down = [name for name, x in facts.items() if not (x.cluster and "musterd" in x.running)]
        fleet.use_cluster(file, file.hosts)
        self.record = _recorded(fleet)
        return down

    def resume(self) -> None:
        """Wait for all that served before an interrupted round."""
        self.record = _recorded(self._fleet)
        if self.record is not None:
            self._settle(self.record)

    def prepare(self, names: list[str], *, reboots: bool = False) -> Record:
        """The record for turns of these hosts."""
        context = self._context
        status = call_with_retry(context, lambda _: context.client.status(), is_stored=False)
        if names and status.voters_total < VOTERS_MIN:
            reason = f"a cluster with fewer than {VOTERS_MIN} voters cannot do without a host"
            raise NotDone(reason, "add hosts with: muster hosts setup")
        present = call_with_retry(context, lambda _: serving.levels(context), is_stored=False)
        facts = self._fleet.named(self.file)
        return Record(
            began=time.time(),
            baseline={key: int(level.have) for key, level in present.items()},
            pinned={},
            boots={name: facts[name].boot for name in names if reboots},
        )

    def in_order(self, names: list[str]) -> list[str]:
        """Each switchover costs a database some seconds, so its primary comes last."""
        context = self._context
        rows = call_with_retry(context, lambda _: serving.databases(context), is_stored=False)
        return sorted(names, key=[row.primary for row in rows].count)

    def notices(self, names: list[str]) -> list[tuple[str, str]]:
        return [
            (host, f"no other host can take {name}, so it is down during this host's turn")
            for host, programs in _pinned(self._context).items()
            for name in programs
            if host in names
        ]

    def run(
        self, record: Record, names: list[str], turn: Callable[[str], None], *, drains: bool = True
    ) -> None:
        """Users start and stop programs meanwhile, so each turn finds out anew what it stops, and
        only those are started again.

        A drain waits for running jobs. But a host that the operator has drained gets none, and
        pinned programs, which the jobs may need, stop before it.
        """
        left = list(names)
        while left:
            name, *left = self.in_order(left)
            pinned = _pinned(self._context).get(name) if drains else None
            if drains and (pinned or not record.baseline.get(serving.worker_of(name))):
                serving.until_jobs_end(self._context, name, wait_s=self._wait_s)
            current = self._store(record, {name: pinned} if pinned else {})
            turn(name)
            for other, entry in self.file.hosts.items():
                if not self._fleet.shells[entry.ssh].is_open:  # this one was its jump host
                    self._fleet.until_back(self.file, other)
            self._settle(current)
            self._fleet.report(name, "everything serves again")
        self._on_all(FORGET)

    def _store(self, record: Record, pinned: dict[str, list[str]]) -> Record:
        """If this is interrupted, the hosts have different records, and the newest one counts."""
        self.record = msgspec.structs.replace(record, began=time.time(), pinned=pinned)
        self._on_all(bind(RECORD, file=ROUND_FILE), msgspec.json.encode(self.record))
        return self.record

    def take_turn(self, name: str, script: str, **values: str) -> None:
        """A host that the operator has drained stays so."""
        record = self.record or Record(began=0.0, baseline={}, pinned={}, boots={})
        bound = bind(
            script,
            name=name,
            drains="yes" if record.baseline.get(serving.worker_of(name)) else "",
            pinned=" ".join(record.pinned.get(name, ())),
            wait_s=round(self._wait_s),
            **values,
        )
        self._fleet.shells[self.file.hosts[name].ssh].change(bound)

    def _settle(self, record: Record) -> None:
        if record.pinned:
            _start_pinned(self._context, record)
            self._store(record, {})
        serving.until_reached(self._context, record.baseline, wait_s=self._wait_s)

    def abandon(self) -> None:
        """End an interrupted round, because what it waits for will not return."""
        if record := _recorded(self._fleet):
            _start_pinned(self._context, record)
            self._on_all(FORGET)

    def _on_all(self, script: str, data: bytes = b"") -> None:
        fleet = self._fleet
        shells = [fleet.shells[self.file.hosts[name].ssh] for name in fleet.named(self.file)]
        fleet.each(shells, lambda shell: shell.change(script, data))


def _start_pinned(context: Context, record: Record) -> None:
    listed = call_with_retry(context, context.client.programs.list, is_stored=False)
    stopped = {row.name for row in listed.programs if row.program and not row.program.is_wanted}
    for name in (x for names in record.pinned.values() for x in names if x in stopped):
        context.terminal.note(f"starting {name}, which was stopped for its host's turn")
        call_with_retry(context, context.client.programs.start, name, is_stored=False)


def _recorded(fleet: Fleet) -> Record | None:
    records = (msgspec.json.decode(x.round, type=Record) for x in fleet.facts.values() if x.round)
    record = max(records, key=lambda each: each.began, default=None)
    return record if record and time.time() - record.began < ROUND_LIFETIME_S else None


def _pinned(context: Context) -> dict[str, list[str]]:
    """The services that no other host can take, by their host."""
    pinned: dict[str, list[str]] = {}
    programs = context.client.programs
    for row in serving.services(call_with_retry(context, programs.list, is_stored=False)):
        program = row.program
        assert program is not None
        hosts = {each.node for each in row.copies if each.node}
        if len(hosts) != 1 or program.everywhere or is_address(program.task):
            continue
        (host,) = hosts
        if program.data is not None:
            is_pinned = not program.data.copies or set(program.on) == hosts
        else:
            choices = call_with_retry(context, programs.explain, row.name, is_stored=False).choices
            is_pinned = all(x.why_not and is_refusal(x.reason) for x in choices if x.name != host)
        if is_pinned:
            pinned.setdefault(host, []).append(row.name)
    return pinned


def _chosen(file: HostsFile, names: list[str]) -> list[str]:
    if unknown := [name for name in names if name not in file.hosts]:
        raise NotDone(f"{file.path} has no host {unknown[0]}", f"it has {', '.join(file.hosts)}")
    return [name for name in file.hosts if name in names or not names]


def _needs_reboot(shell: Shell, facts: Facts, *, upgrades: bool) -> bool:
    return facts.needs_reboot or (upgrades and bool(shell.run(LIST_UPGRADES)))


def reboot(args: argparse.Namespace, fleet: Fleet) -> int:
    """Returns the exit code."""
    file = hosts_file.read(Path(args.file))
    names = _chosen(file, args.names)
    rolling = Round(args, fleet, file)
    if (down := rolling.connect()) and rolling.record is None:
        raise NotDone(f"musterd is down or disabled on {down[0]}", "muster hosts setup")
    rolling.resume()
    shells = {name: fleet.shells[file.hosts[name].ssh] for name in names}
    facts = fleet.named(file)
    earlier = rolling.record.boots if rolling.record else {}
    if args.apt_upgrade:
        fleet.each(names, lambda name: shells[name].change(FETCH_UPGRADES))
    needing = [x for x in names if _needs_reboot(shells[x], facts[x], upgrades=args.apt_upgrade)]
    # The interrupted command may have had no --apt-upgrade, or updates may have come since.
    booted = (x for x in names if x in earlier and earlier[x] != facts[x].boot)
    done = {name: earlier[name] for name in booted if name not in needing}
    names = needing if args.if_needed else [name for name in names if name not in done]
    record = rolling.prepare(names, reboots=True)
    record.boots.update(done)
    what = f"drain, {'upgrade its packages, ' if args.apt_upgrade else ''}and reboot"
    skipped = [(name, "an interrupted command has rebooted it") for name in done]
    notices = [*skipped, *rolling.notices(names)]
    fleet.show(((name, what) for name in rolling.in_order(names)), notices)
    if names and not fleet.is_confirmed():
        return Exit.FAILED

    def turn(name: str) -> None:
        fleet.report(name, what)
        with contextlib.suppress(Away):  # the reboot ends the connection
            rolling.take_turn(name, REBOOT, upgrades="yes" if args.apt_upgrade else "")
        fleet.report(name, "waiting for its return")
        if fleet.until_back(file, name).boot == record.boots[name]:
            raise NotDone(f"{name} has not rebooted", "/run/muster-hosts/log there says why")

    rolling.run(record, names, turn)
    fleet.conclude(f"rebooted: {', '.join([*done, *names]) or 'no host needs it'}")
    return Exit.OK


def upgrade(args: argparse.Namespace, fleet: Fleet) -> int:
    """Returns the exit code."""
    file = hosts_file.read(Path(args.file))
    supply = packages.Supply(args.package)
    rolling = Round(args, fleet, file)
    down = rolling.connect()
    if not down:
        rolling.resume()
    facts = fleet.named(file)
    shells = {name: fleet.shells[entry.ssh] for name, entry in file.hosts.items()}
    sources = {name: supply.choose(shells[name], facts[name]) for name in facts}
    rolling.prepare(list(facts))  # it refuses a cluster that is too small
    fleet.show(
        (
            (name, f"drain, and replace {facts[name].version} by {sources[name]}")
            for name in rolling.in_order(list(facts))
        ),
        [*((name, DOWN) for name in down), *rolling.notices(list(facts))],
    )
    if not fleet.is_confirmed():
        return Exit.FAILED
    new: dict[str, str] = {}

    def bring(name: str) -> None:
        fleet.report(name, f"get {sources[name]}")
        package = supply.bring(shells[name], facts[name])
        if package.digest != facts[name].digest:
            new[name] = package.path

    fleet.each(list(facts), bring)
    for name in down:
        fleet.report(name, "start the daemon")
        rolling.take_turn(name, REVIVE, package=new.pop(name, ""))
    if down:
        fleet.refresh(file)
        facts = fleet.named(file)
        rolling.resume()
        awake = {serving.daemon_of(name): 1 for name in down} | {serving.VOTERS: serving.ALL}
        serving.until_reached(fleet.context, awake, wait_s=args.wait)
    names = [name for name in facts if name in new or facts[name].outdated]

    def install(name: str) -> None:
        fleet.report(name, "upgrade the daemon")
        rolling.take_turn(name, RESTART_DAEMON, package=new.pop(name))

    if early := [name for name in names if name in new and facts[name].is_before_0_7]:
        rolling.run(rolling.prepare(early), early, install, drains=False)
    restart(rolling, fleet, names, new)
    fleet.conclude(f"upgraded: {', '.join(names) or 'all hosts have this package already'}")
    return Exit.OK


def restart(rolling: Round, fleet: Fleet, names: list[str], new: Mapping[str, str]) -> None:
    """Restart muster on these hosts. `new`: the package that each installs first, if any."""

    def turn(name: str) -> None:
        fleet.report(name, f"drain, {'upgrade, ' if name in new else ''}and restart muster")
        rolling.take_turn(name, RESTART, package=new.get(name, ""))

    rolling.run(rolling.prepare(names), names, turn)
