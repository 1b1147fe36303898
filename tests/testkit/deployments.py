"""The real commands, handlers and scheduler on three simulated hosts, with one program, `web`.

Its command is `x CODE BEHAVIOUR`, as in `rollouts_swarm`. A backup stays in memory. Only the files
and the transfer of archives are replaced, so `muster restore` makes and follows its real plan.
"""

from __future__ import annotations

import functools
import random
from pathlib import Path
from types import SimpleNamespace

import msgspec
import trio

from muster.backups.commands import restore_programs
from muster.backups.commands.open_rollouts import predates_trial
from muster.scheduler.handlers.volume_status import allocation_of
from muster.store.commands.contents import outline_of
from muster.store.disk.backups import Backup
from muster_protocol.control.backups import VolumeHostRow
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.scheduler.export_source import sources
from muster_protocol.scheduler.overview import is_gated
from muster_protocol.store.registry import Registry
from muster_simulator.machines.programs import ProgramCluster
from muster_simulator.machines.rollouts_swarm import WORKING, RolloutsCluster
from muster_simulator.machines.volumes import SimVolume, VolumeHosts
from testkit.interruptions import Operator
from testkit.program_cluster import ObedientCluster, ProgramsDaemon

HOSTS = ("h0", "h1", "h2")


class Release(msgspec.Struct, frozen=True):
    """What a user declares. No host has a label."""

    code: int
    behaviour: str = "good"
    replicas: int = 1
    label: str = ""

    @property
    def works(self):
        return self.behaviour in WORKING and not self.label


class LedgerHosts(RolloutsCluster):
    """Hosts that record what really happens on them. They lack the checkers of their base classes,
    which know neither manual rollbacks nor imported volumes."""

    commit = ProgramCluster.commit
    submit = ObedientCluster.submit

    def __init__(self, seed):
        self.lines = {}
        self.healthy = set()
        """The epochs whose health check has succeeded."""
        self.healthy_codes = set()
        self.starts = []
        """For each start: its code, and the codes that had written its volume."""
        sure = {"drift": 0.0, "worst_delay_s": 0.02, "lost": 0.0, "late": 0.0}
        super().__init__(random.Random(seed), hosts=len(HOSTS), **sure)
        self.elect()

    def _launch(self, host, machine, effect):
        code = self.codes[effect.run.epoch] = int(effect.run.task.command[1])
        writes = self.disks[host.node].get("web", SimVolume()).writes
        self.starts.append((code, {by for n, by in enumerate(self._authors) if writes >> n & 1}))
        VolumeHosts._launch(self, host, machine, effect)

    def _deliver(self, host, machine, event):
        if isinstance(event, HealthChecked) and event.epoch in host.processes:
            self.healthy.add(event.epoch)
            self.healthy_codes.add(self.codes[event.epoch])
        super()._deliver(host, machine, event)


class Deployments(Operator):
    """A cluster with its command line. `options`: those of each `muster run`."""

    def __init__(self, monkeypatch, *options, seed=1):
        self.hosts = LedgerHosts(seed)
        super().__init__(ProgramsDaemon(self.hosts), monkeypatch)
        self.run = self.daemon.run
        self.options = options
        self._patch = monkeypatch.setattr
        self._patch(self.client, "stream", lambda *_, **__: [])

    def ask(self, method, timeout_s=None, **params):
        if method == "members":
            return SimpleNamespace(members=[SimpleNamespace(name=n, state="alive") for n in HOSTS])
        if method == "volumes.hosts":
            return SimpleNamespace(hosts=[VolumeHostRow(node=n, free_bytes=10**12) for n in HOSTS])
        return super().ask(method, **params)

    def deploy(self, release, *options):
        options += ("--label", release.label) if release.label else ()
        options += ("--replicas", str(release.replicas)) if release.replicas > 1 else ()
        trial = "--health", "127.0.0.1:1", "--healthy-within", "15s"
        command = "--", "x", str(release.code), release.behaviour
        return self.muster(
            "run", "--name", "web", "--replace", *trial, *self.options, *options, *command
        )

    def begin(self, release):
        """Deploy a version, and return as soon as it has started."""
        assert self.deploy(release, "--detach").code == 0
        heap = self.hosts.heap
        heap.run_until(heap.now + 60.0, lambda: release.code in self.running().values())

    def running(self, *, only_healthy=False):
        """The code that each host runs."""
        return {
            self.hosts.names[host.node]: self.hosts.codes[process.epoch]
            for host, process in self.hosts.running()
            if process.epoch in self.hosts.healthy or not only_healthy
        }

    def serving(self):
        """The codes of all healthy instances."""
        return sorted(self.running(only_healthy=True).values())

    def declared(self):
        program = self.hosts.stored().programs["web"].record
        _, code, behaviour = program.task.command
        label = "".join(f"{key}={value}" for key, value in program.labels.items())
        return Release(int(code), behaviour, program.replicas, label)

    def back_up(self, *, takes_s=0.0):
        """Save the store, and the volume `takes_s` later."""
        slices = self.hosts.back_up()
        state = Registry.restore(slices)
        self.run(takes_s)
        return SimpleNamespace(
            slices=slices,
            cluster=self.hosts.id,
            revision=state.revision,
            hosts=list(HOSTS),
            contents=outline_of(Backup(state, slices, "", 0))[1],
            missing={},
            volumes={"web": self._export(state)} if "--data" in self.options else {},
        )

    def _export(self, state):
        overview = trio.run(functools.partial(self.daemon.overview, deadline=0.0))
        facts = overview.programs["web"].data, allocation_of(overview, "web"), overview.data["web"]
        names = self.hosts.names
        gated = is_gated(overview, "web")
        node = sources("web", *facts, name_of=names.get, stale=True, is_gated=gated).nodes[0]
        return SimpleNamespace(
            writes=self.hosts.disks[node]["web"].writes,
            wall=self.hosts.heap.now,
            bytes=1,
            home=names[node],
            predates_trial=predates_trial(self, state, "web"),
        )

    def restore(self, backup):
        """Lose all hosts with their disks, and run `muster restore`."""
        hosts = self.hosts
        for host in hosts.hosts:
            hosts.reboot(host, 20.0)
        self.run(20.0)  # no snapshot is on its way any more
        hosts.disks.clear()
        hosts.epochs.clear()  # a second restore of one backup uses the same epochs again
        hosts.healthy.clear()
        hosts.restore(backup.slices)
        self.daemon.node.cluster_identity.cluster = hosts.id
        hosts.elect()

        def send_archive(_context, name, host_name, part):
            node = hosts.hosts[HOSTS.index(host_name)].node
            hosts.disks[node][name] = SimVolume(wall=part.wall, writes=part.writes)

        self._patch(restore_programs, "send_archive", send_archive)
        self._patch(restore_programs, "read_store", lambda *_: Registry.restore(backup.slices))
        self._patch(restore_programs.m, "read_manifest", lambda _: backup)
        self._patch(restore_programs.m, "verified", lambda _, part: part)
        second_step = functools.partial(restore_programs.restore_programs, backup=Path("backup"))
        self._patch("muster.node.commands.restoring.run", second_step)
        return self.muster("restore", "backup", "--yes")
