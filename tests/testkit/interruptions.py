"""Runs a command in virtual time, and kills it or the leader at one of its requests."""

from __future__ import annotations

import contextlib
import functools
import itertools
from types import SimpleNamespace

import trio

from muster.client.blocking import Client
from muster.client.errors import Conflict, Failed, NotFound, Unsupported
from muster.control.cli.context import Context
from muster_protocol.errors import Refused
from testkit.commandline import muster

COMMAND_TIMEOUT_S = 400.0
ERRORS = {"conflict": Conflict, "not-found": NotFound, "unsupported": Unsupported}


class Killed(BaseException):
    """As after SIGKILL, the command gets no further request through."""


class Operator:
    """The command line of a `ProgramsDaemon`. `steps` counts the moments before and after each
    request of the newest command."""

    def __init__(self, daemon, monkeypatch):
        self.daemon = daemon
        self.steps = 0
        self._at_step = lambda _: None
        self._deadline = 0.0
        clock = SimpleNamespace(sleep=self._sleep, monotonic=lambda: daemon.cluster.heap.now)
        monkeypatch.setattr("muster.scheduler.commands.waiting.time", clock)
        self.client = Client("/nonexistent/muster.sock")
        monkeypatch.setattr(self.client, "call", self._request)
        monkeypatch.setattr(self.client, "stream", self.ask)
        monkeypatch.setattr(Context, "client", self.client)

    def _sleep(self, seconds):
        assert self.daemon.cluster.heap.now < self._deadline, "the command hangs"
        self.daemon.run(3 * seconds)  # fewer polls make the tests quicker

    def ask(self, method, timeout_s=None, **params):
        """Answer a request, without counting it."""
        if method == "whoami":
            raise Unsupported("there are no roles here")
        if method == "status":  # it only opens the connection, and this client has none
            return None
        if method == "info":
            return SimpleNamespace(member=SimpleNamespace(name=params["node"]))
        try:
            return trio.run(functools.partial(self.daemon.ask, method, **params))
        except Refused as error:
            raise ERRORS.get(error.reason, Failed)(str(error), details=error.details) from error

    def _request(self, method, **params):
        self._step()
        reply = self.ask(method, **params)
        self._step()
        return reply

    def _step(self):
        self.steps += 1
        self._at_step(self.steps)

    def muster(self, *argv, at_step=lambda _: None):
        self.steps = 0
        self._at_step = at_step
        self._deadline = self.daemon.cluster.heap.now + COMMAND_TIMEOUT_S
        try:
            return muster(*argv, environ={"MUSTER_SOCKET": "/nonexistent/muster.sock"})
        finally:
            self._at_step = lambda _: None

    def killed_at(self, step, *argv):
        """Run a command up to this step. Returns whether it has got that far."""

        def kill(reached):
            if reached >= step:
                raise Killed

        with contextlib.suppress(Killed):
            self.muster(*argv, at_step=kill)
        return self.steps >= step

    def with_new_leader_at(self, step, *argv):
        """The outcome of a command, during which the leader dies at this step."""
        elect = self.daemon.cluster.elect
        return self.muster(*argv, at_step=lambda reached: reached == step and elect())

    def depose_at_each_change(self, key):
        """From now on, each leader dies as soon as the record with this key has changed."""
        cluster = self.daemon.cluster
        commit = cluster.commit

        def committing(command):
            before = cluster.registry.entry(key)
            result = commit(command)
            if cluster.registry.entry(key) != before:
                cluster.heap.at(0.0, cluster.elect)
            return result

        cluster.commit = committing


def killed_at_each_step(make_site, *argv):
    """For each step of a command, a new site whose `operator` was killed there."""
    for step in itertools.count(1):
        site = make_site()
        if not site.operator.killed_at(step, *argv):
            return
        yield site
