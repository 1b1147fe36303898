"""Takes the steps of the supervisor's machine. All of them block, and none decides anything."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from muster.client.blocking import Client
from muster.postgres.server import config, copies, repairs, stamps
from muster.postgres.server.adapter import Adapter
from muster.postgres.server.archiver import Archiver
from muster.postgres.server.checks import Checks
from muster.postgres.server.consumers import Consumers
from muster.postgres.server.gate import Gate
from muster.postgres.server.keys import REQUEST_TIMEOUT_S, Keys, listing_of
from muster.postgres.server.observer import Observer, report_at_rest, report_of
from muster.postgres.server.passwords import set_new_passwords
from muster.postgres.server.patroni import Patroni, runs_as_primary
from muster.postgres.server.place import PSQL, Place, log, run_tool
from muster_protocol.control.postgres import ServerOrdersResult, ServerSecretsResult
from muster_protocol.errors import MusterError
from muster_protocol.programs.postgres.archives import Archive
from muster_protocol.programs.postgres.generations import Database, Report
from muster_protocol.programs.postgres.supervision import messages as m

CHECKPOINT_TIMEOUT_S: Final = 10.0
"""This is part of the time for a stop."""


class Steps:
    """The machine takes one step at a time, and none while it ends the server."""

    # `Prepare` sets the keys, and `Configure` the others.
    _keys: Keys
    _passwords: dict[str, str]
    _observer: Observer
    _checks: Checks

    def __init__(
        self, place: Place, patroni: Patroni, gate: Gate, post: Callable[[m.SupervisorEvent], None]
    ) -> None:
        self._place = place
        self._patroni = patroni
        self._gate = gate
        self._post = post
        self.consumers = Consumers(place)
        self.archiver = Archiver(place)
        self._archiver_for: tuple[Archive | None, str] = None, ""
        """The options and the generation."""
        self._client = Client(timeout_s=REQUEST_TIMEOUT_S)
        self._adapter: Adapter | None = None
        """From `Configure` until the server has ended."""
        self._at_rest: Report | None = None
        """Finding the end of the WAL is too slow for each round."""
        self._gate_for = "", 0, ""
        """The address, the port and the generation."""
        self.addresses: tuple[str, ...] = ()
        """Those of the cluster's hosts."""

    def take(self, step: m.Step) -> m.StepResult:
        try:
            return self._ask(step) or self._change(step)
        except (MusterError, OSError) as error:
            return m.StepFailed(str(error))

    def _ask(self, step: m.Step) -> m.StepResult | None:
        """Take a step that has a result of its own. Returns None for the others."""
        match step:
            case m.Observe():
                return self._observe()
            case m.SendReport(report):
                return self._report(report)
            case m.Prepare(database):
                return self._prepare(database)
            case m.KeepSuccessor():
                return m.SuccessorKnown(self._keys.keep_successor())
        return None

    def _change(self, step: m.Step) -> m.StepDone:
        match step:
            case m.Configure(address):
                self._configure(address)
            case m.AdvanceStamp():
                stamps.advance(self._place, self._keys)
            case m.ForgetSuccessor():
                self._keys.forget_successor()
            case m.Reinitialize():
                self._observer.reinitialize()
            case m.SetAside():
                copies.set_aside(self._place)
            case m.WithdrawGate():
                self._gate.withdraw()
            case m.Checkpoint():
                run_tool(*PSQL, text="CHECKPOINT", timeout_s=CHECKPOINT_TIMEOUT_S)
            case _:
                self._repair(step)
        return m.StepDone()

    def _repair(self, step: m.Step) -> None:
        """Take a step that runs SQL on a primary."""
        match step:
            case m.SetPasswords():
                repairs.set_passwords(self._passwords)
            case m.ChangePasswords(verifiers):
                set_new_passwords(self._client, self._place.name, verifiers)
            case m.SetLimits():
                repairs.set_limits()
            case m.RenewSlot(name):
                repairs.renew_slot(name)
            case m.WriteWal():
                repairs.write_wal()
            case _:
                raise AssertionError(step)

    def check(self, check: m.Check) -> m.Checked:
        return self._checks.run(check, self._gate.port)

    def _observe(self) -> m.Observed:
        place = self._place
        if self._adapter is None:
            if self._at_rest is None or self._at_rest.generation != place.generation():
                self._at_rest = report_at_rest(place)
            return m.Observed(report=replace(self._at_rest, is_disk_low=place.is_disk_low()))
        status = self._observer.status()
        listing = self._keys.listing
        report = report_of(status, listing, place)
        self.consumers.observe(report, listing)
        is_primary = report.role == "primary"
        is_late = is_primary and self.archiver.is_late()
        report = replace(report, is_archive_late=is_late, archive=self.archiver.report)
        return m.Observed(
            report=replace(report, is_disk_low=place.is_disk_low()),
            listing=listing,
            runs_as_primary=is_primary or runs_as_primary(place),
            has_stamp=bool(stamps.on_disk(place)),
            is_disk_full=place.is_disk_full(),
            patroni_version=status.get("patroni", {}).get("version", ""),
        )

    def _report(self, report: Report) -> m.Ordered:
        orders: ServerOrdersResult = self._client.call(
            "patroni.report", name=self._place.name, report=report
        )
        if self._place.node in orders.hosts:
            self.addresses = tuple(sorted(orders.hosts.values()))
            self._configure_gate(orders)
            self._configure_archiver(orders.database)
        return m.Ordered(orders.database, orders.hosts, has_gate=bool(orders.gate_port))

    def _configure_gate(self, orders: ServerOrdersResult) -> None:
        """A restore may bring another authority."""
        address = orders.hosts[self._place.node]
        wanted = address, orders.gate_port, orders.database.generation
        if wanted != self._gate_for:
            files = {}
            if orders.gate_port:
                files = self._client.call("patroni.tunnel", name=self._place.name).files
            self._gate.configure(address, orders.gate_port, files)
            self._gate_for = wanted

    def _configure_archiver(self, database: Database) -> None:
        """Each change of the keys comes with a new `Archive.request`. Between two generations, the
        last WAL still goes to the former one's stanza."""
        archive = database.wanted_archive
        if database.generation and (archive, database.generation) != self._archiver_for:
            repository = None
            if archive is not None:
                repository = self._client.call(
                    "patroni.repository", name=self._place.name
                ).repository
            self.archiver.configure(archive, repository, database.generation)
            self._archiver_for = archive, database.generation

    def _prepare(self, database: Database) -> m.Prepared:
        place = self._place
        copies.enter_generation(place, database)
        self._keys = Keys(self._client, place.name, database.generation, node=place.node)
        listing = listing_of(self._keys.read())
        return m.Prepared(listing, stamps.on_disk(place) if place.generation() else None)

    def _configure(self, address: str) -> None:
        place = self._place
        secrets: ServerSecretsResult = self._client.call("patroni.secrets", name=place.name)
        self._passwords = passwords = secrets.passwords
        adapter = Adapter(self._keys, place.name, self._post)
        config.write_config(place, address, adapter, secrets)
        self._observer = observer = Observer(place, address, passwords["patroni-api"])
        self._checks = Checks(place, self._patroni, observer, address, passwords["replicator"])
        adapter.start()
        self._adapter = adapter
        self._at_rest = None

    def give_up_lead(self) -> None:
        try:
            self._keys.give_up_lead()
        except MusterError as error:
            log(f"the leader key has to expire: {error}")

    def close_adapter(self) -> None:
        assert self._adapter is not None
        self._adapter.close()
        self._adapter = None
