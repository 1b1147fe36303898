"""The command line on top of `ProgramsDaemon`: commands wait in the model's time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from muster_protocol.base.wire.membership import MemberState, NodeMeta
from testkit.commandline import muster
from testkit.program_cluster import ProgramsDaemon

TIMEOUT_S = 300.0
"""Longer than a command waits for any host."""


class Site:
    def __init__(self, daemon, monkeypatch):
        self.programs = ProgramsDaemon()
        self.programs.answer_at(daemon)
        self.cluster = self.programs.cluster
        self.heap = self.cluster.heap
        self._environ = {"MUSTER_SOCKET": str(daemon.path), "TZ": "UTC"}
        clock = SimpleNamespace(sleep=self._sleep, monotonic=lambda: self.heap.now)
        monkeypatch.setattr("muster.scheduler.commands.waiting.time", clock)
        monkeypatch.setattr("muster.scheduler.commands.job_streams.time", clock)

    def _sleep(self, for_s):
        if self.heap.now > TIMEOUT_S:
            pytest.fail("the command does not end")
        self.programs.run(for_s)

    def muster(self, *argv):
        """The outcome of a command, and how long it has taken."""
        began = self.heap.now
        return muster(*argv, environ=self._environ), self.heap.now - began

    def boot(self, *numbers, worker_after_s=None):
        """The daemons of these hosts have just started, and their workers come later."""
        hosts = [self.cluster.hosts[number] for number in numbers]
        for host in hosts:
            self.cluster.end_worker(host)
        self.programs.run(15.0)
        self.cluster.gossip = [self.member(host, since=self.heap.now) for host in hosts]
        for host in hosts if worker_after_s else ():
            self.heap.at(worker_after_s, self.cluster.start_worker, host)

    def flap(self):
        """From now on, the booted hosts refute a suspicion twice a minute."""
        for member in self.cluster.gossip:
            member.since = self.heap.now * self.cluster.leader.rate
        self.heap.at(30.0, self.flap)

    def member(self, host, *, since):
        name = self.cluster.names[host.node]
        since *= self.cluster.leader.rate
        return SimpleNamespace(
            id=host.node, name=name, state=MemberState.ALIVE, since=since, meta=NodeMeta()
        )
