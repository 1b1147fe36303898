"""A backup that an earlier release made under load, and that this code restores after the upgrade.

It restores single programs into the upgraded cluster, and then the whole cluster on new hosts. The
clients of `workload` write before, during and after the backup. Each write that was acknowledged
before it began must come back once, and none that was sent after it had ended.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from systemd import workload
from systemd.cluster import each, install
from systemd.containers import Container
from systemd.journey import READY_S, SECRET, expect, is_healthy
from systemd.report import Report
from systemd.restore import VAULT, restore_cluster
from systemd.workload import PASSWORD, SERVICE, Client

WRITES: Final = 50
"""Each client makes this many before the backup, and as many after it."""

KINDS: Final = {"service": "service", "tally": "agent", "backlog": "queue"}
"""For each program, the kind of its client."""


class OldBackup:
    """Create it before the hosts boot. Errors of all methods: Failed."""

    def __init__(self, hosts: Sequence[Container], spares: Sequence[Container], work: Path) -> None:
        self._hosts = hosts
        self._spares = spares
        self._before: dict[str, set[int]] = {}
        self._first_after: dict[str, int] = {}
        vault = Path(tempfile.mkdtemp(dir=work))
        hosts[0].share(vault, VAULT)
        spares[0].share(vault, VAULT)

    def make(self, clients: Sequence[Client]) -> str:
        self._await_writes(clients)
        self._before = {client.kind: set(client.ledger) for client in clients}
        output = self._hosts[0].run(f"muster backup {VAULT}")
        # The request after the last acknowledged one may be under way.
        self._first_after = {client.kind: client.ledger[-1] + 2 for client in clients}
        self._await_writes(clients)
        each(self._hosts, workload.check_gateway)
        for client in clients:
            client.check_requests()
        return output.splitlines()[0]

    def restore(self, report: Report, package: Path, *, allowed: str) -> None:
        """Call this when the clients are closed. `allowed`: the settings of [worker]."""
        step = report.step
        first = self._hosts[0]
        step("this release checks the backup", lambda: self._check(first))
        for name in KINDS:
            step(f"remove {name}, and restore only it", partial(self._restore_program, name))
        secret = first.read(SECRET)
        step("cut the power of all", lambda: each(self._hosts, Container.cut_power))
        step("three new hosts get this release", lambda: self._prepare_spares(package))
        step("restore the cluster", lambda: restore_cluster(self._spares, secret, allowed=allowed))
        for kind in self._before:
            step(f"the {kind} is as in the backup", partial(self._compare, self._spares[0], kind))
        step("the cluster is healthy", lambda: is_healthy(self._spares[0], voters=3))

    def _await_writes(self, clients: Sequence[Client]) -> None:
        goals = [(client, len(client.ledger) + WRITES) for client in clients]
        self._hosts[0].until(
            lambda: all(len(client.ledger) >= goal for client, goal in goals),
            3 * READY_S,
            "too few writes",
        )

    def _check(self, host: Container) -> str:
        return host.run(f"muster backup check {VAULT}").splitlines()[0]

    def _restore_program(self, name: str) -> str:
        host = self._hosts[0]
        host.run(f"muster rm {name}")
        host.run(f"muster restore {VAULT} --only {name}")
        host.run(f"muster start {name}")
        return self._compare(host, KINDS[name])

    def _prepare_spares(self, package: Path) -> None:
        each(self._spares, Container.boot)
        each(self._spares, lambda host: install(host, package))
        each(self._spares, workload.write_programs)

    def _compare(self, host: Container, kind: str) -> str:
        if kind == "service":
            password = host.until(_password, READY_S, "the service does not answer")
            expect(password == PASSWORD, f"its secret file has {password!r}")
            server = SERVICE
        else:
            if not host.has("/opt/venv"):
                workload.start_gateway(host)
            (server,) = workload.gateways([host])
        found = sorted(map(int, workload.get(server, f"/{kind}/").split()))
        lost = self._before[kind].difference(found)
        expect(not lost, f"the {kind} has lost {sorted(lost)}")
        expect(len(found) == len(set(found)), f"the {kind} has a write twice")
        expect(found[-1] < self._first_after[kind], f"the {kind} has writes from after the backup")
        return f"{len(found)} numbers, {len(self._before[kind])} from before the backup"


def _password() -> str:
    try:
        return workload.get(SERVICE, "/password/")
    except OSError:
        return ""
