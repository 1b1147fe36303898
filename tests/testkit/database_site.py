"""`muster postgres add` on the real handlers and scheduler, in virtual time.

PostgreSQL is a table of verifiers. The servers report, and the primary runs its real module for
passwords. The leader runs its real upkeep of secrets.
"""

from __future__ import annotations

import base64
import functools
import re
from types import SimpleNamespace

import trio
from msgspec.structs import replace

from muster.client.blocking import Client
from muster.client.errors import Failed, Unsupported
from muster.control.cli.context import Context
from muster.control.requests import Caller, handler_of
from muster.postgres import scram
from muster.postgres.commands import servers
from muster.postgres.handlers.databases import DatabaseHandlers
from muster.postgres.handlers.patroni import PatroniHandlers
from muster.postgres.server import passwords
from muster.scheduler.commands import waiting
from muster.scheduler.secret_upkeep import SecretUpkeep
from muster_protocol.control.methods import METHODS
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres.declaration import Settings, declarations
from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.servers import passwords_to_set
from muster_protocol.scheduler.secret_files import contents
from testkit.commandline import muster
from testkit.interruptions import ERRORS
from testkit.program_cluster import KEYS, ME, ObedientCluster, ProgramsDaemon

HOSTS = ("h0", "h1", "h2")
STEP_S = 0.5
TIMEOUT_S = 600.0


class Killed(BaseException):
    """The process that sends a request has died."""


class RecordingHosts(ObedientCluster):
    def __init__(self):
        self.starts = []
        """Each start adds the name of its program, its epoch, and its secrets."""
        super().__init__()

    def secrets(self, name):
        """Returns the secrets that an instance would get if it started now."""
        program = self.stored().programs[name].record
        return contents(KEYS, name, program.task.secrets, self.registry.read, program.secrets_id)

    def _launch(self, host, machine, effect):
        self.starts.append((effect.run.name, effect.run.epoch, self.secrets(effect.run.name)))
        super()._launch(host, machine, effect)


class DatabaseSite:
    """Three hosts with the database `db`. `is_old`: its servers are of release 0.6.0."""

    def __init__(self, monkeypatch, *, is_old=False):
        self.hosts = RecordingHosts()
        self.daemon = ProgramsDaemon(self.hosts)
        self.is_old = is_old
        self.primary = "h0"
        self.has_standby = True
        self.reported = {}
        """Further fields for the reports of each host."""
        self.roles = {}
        """The verifiers in PostgreSQL, by the names of the database's program and of the user."""
        self.at_step = lambda _actor: None
        """Called before and after each step of the "command", the "primary" and the "leader"."""
        self._generations = {}
        self._upkeep = SecretUpkeep(self.daemon.node)
        self._patch = monkeypatch.setattr
        clock = SimpleNamespace(sleep=self.run, monotonic=lambda: self.hosts.heap.now)
        client = Client("/nonexistent/muster.sock")
        self._patch(waiting, "time", clock)
        self._patch(servers, "time", clock)
        self._patch(servers, "run_beside", self._run_beside)
        self._patch(client, "call", functools.partial(self._step, "command", self._call))
        self._patch(client, "_items", client.call)
        self._patch(Context, "client", client)
        self.create("db")

    def create(self, name, **settings):
        settings = Settings(directory=f"/srv/{name}", version=15, **settings)
        self.put(name, declarations(name, settings, user="postgres", on=HOSTS)[name])

    def put(self, name, program, **fields):
        self.ask("programs.put", name=name, program=program, replace=True, **fields)
        self.run(8.0)

    def program(self, name):
        return self.hosts.stored().programs[name].record

    def muster(self, line):
        return muster(*line.split(), environ={"MUSTER_SOCKET": "/nonexistent/muster.sock"})

    def add(self, line):
        outcome = self.muster(f"postgres add {line}")
        assert outcome.code == 0, outcome.stderr
        return outcome

    def ask(self, method, caller=ME, timeout_s=None, **params):
        if method == "whoami":
            raise Unsupported("there are no roles here")
        if method == "status":  # it only opens the connection, and this client has none
            return None
        if not method.startswith(("postgres.", "patroni.")):
            return trio.run(functools.partial(self.daemon.ask, method, **params))
        audit = SimpleNamespace(command=lambda _, what, fields: self.daemon.audited.append(what))
        handlers = [each(self.daemon.node, audit) for each in (DatabaseHandlers, PatroniHandlers)]
        return trio.run(handler_of(method, handlers), METHODS[method].params(**params), caller)

    def elect(self):
        """The next leader remembers nothing."""
        self.hosts.elect()
        self._upkeep = SecretUpkeep(self.daemon.node)

    def run(self, for_s):
        until = self.hosts.heap.now + for_s
        assert until < TIMEOUT_S, "the command hangs"
        while self.hosts.heap.now < until:
            self.daemon.run(STEP_S)
            for name, entry in self.hosts.stored().programs.items():
                if name.startswith("db") and entry.record.on:
                    self._serve(name)
            try:
                for change in self._upkeep.due(self.hosts.stored(), self.hosts.registry.read):
                    self._step("leader", self.hosts.change, change)
            except Killed:
                self.elect()

    def running(self, name):
        """The secrets of each running instance."""
        epochs = {process.epoch for _, process in self.hosts.running()}
        return [got for each, epoch, got in self.hosts.starts if each == name and epoch in epochs]

    def admits(self, url, name="db"):
        """Whether the password in this URL is valid."""
        user, password = re.match(r"postgresql://(\w+):(\w+)@", url.decode()).groups()
        verifier = self.roles.get((name, user))
        salt = verifier and base64.b64decode(re.split("[:$]", verifier)[2])
        return bool(verifier) and scram.verifier(password, salt) == verifier

    def _step(self, actor, action, *args, **kwargs):
        self.at_step(actor)
        result = action(*args, **kwargs)
        self.at_step(actor)
        return result

    def _call(self, method, **params):
        try:
            return self.ask(method, **params)
        except Refused as error:
            raise ERRORS.get(error.reason, Failed)(str(error), details=error.details) from error

    def _psql(self, name, script):
        for user, verifier in re.findall(r"""ALTER ROLE "(\w+)" PASSWORD '+([^']+)'""", script):
            self.roles[name, user] = verifier

    def _run_beside(self, _context, row, _host, _argv, *, pieces):
        self._step("command", self._psql, row.name, b"".join(pieces).decode())

    def _serve(self, name):
        node = self.daemon.node
        ask = functools.partial(self.ask, caller=Caller(1, 1, 1, kind="program", name=name))
        *others, primary = sorted(HOSTS, key=self.primary.__eq__)
        standbys = dict.fromkeys(others, "synchronous" if self.has_standby else "behind")
        for host in filter(self.program(name).on.__contains__, (*others, primary)):
            node.config = replace(node.config, node=replace(node.config.node, name=host))
            report = Report(role="waiting")
            if generation := self._generations.get(name):
                report = Report(
                    role="primary" if host == primary else "standby",
                    generation=generation,
                    standbys=standbys if host == primary else {},
                    sets_passwords=not self.is_old,
                )
                report = replace(report, **self.reported.get(host, {}))
            orders = ask("patroni.report", name=name, report=report)
        self._generations[name] = orders.database.generation
        verifiers = passwords_to_set(orders.database)
        if self.is_old or report.role != "primary" or not verifiers:
            return

        run_sql = functools.partial(self._step, "primary", self._psql, name)
        self._patch(passwords, "run_sql", run_sql)
        client = SimpleNamespace(call=functools.partial(self._step, "primary", ask))
        try:
            passwords.set_new_passwords(client, name, verifiers)
        except Killed:
            self.primary = others[0]
