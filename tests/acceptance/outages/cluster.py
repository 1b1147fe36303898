"""One cluster of `outages`, with its programs, its visitor and their records."""

from __future__ import annotations

import contextlib
import enum
import itertools
import json
import shutil
import ssl
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from acceptance.outages.hosts import Host
from acceptance.outages.judge import STACK, Evidence, Run
from acceptance.site import clients
from acceptance.site.actions import ENABLE_INGRESS, Operator
from acceptance.site.declarations import BASE, MOUNTS
from acceptance.site.records import Period, Records
from systemd import debian_images, images
from systemd.cluster import each, install
from systemd.containers import Failed
from systemd.journey import expect

FAILOVER_S: Final = {"default": 10.0, "fast": 2.5, "90s": 90.0}
RECOVERY_TIMEOUT_S: Final = 180.0
POLL_INTERVAL_S: Final = 2.0
BEAT_INTERVAL_S: Final = 0.5
"""A program records the time so often."""
BOOT_WAIT_S: Final = 20
"""After a power cut of all hosts, a program waits so long for the host with its newest data."""

PROGRAMS: Final = f"""\
[sentry]
command = ["/usr/bin/python3", "/ops/program.py"]
everywhere = true

[{STACK}]
network = "private"
data = "/srv/wiki"
data-every = "5s"

[[{STACK}.members]]
name = "app"
image = "{BASE.name}"
entrypoint = ["/usr/bin/python3", "/program.py"]
file = ["./program.py:/program.py"]
volume = {[*MOUNTS, "pages:/data"]}
route = "wiki.test:8000"
"""


class Role(enum.IntEnum):
    """The part that a host plays in an event."""

    STACK = 0
    INGRESS = 1
    SPARE = 2


class Cluster:
    """Errors of all methods: Failed."""

    stack: Host
    ingress: Host
    spare: Host
    """The hosts by their roles, which `arrange` assigns."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self.hosts = hosts
        self.setting = "default"
        self._work = hosts[0].work
        self._runs = self._work / "ledger/runs"
        self._records = Records()
        self._lost: set[str] = set()
        self._visitor: clients.Visitor | None = None

    def create(self, package: Path) -> None:
        def provision(host: Host) -> None:
            host.write("/etc/containers/containers.conf", images.CONTAINERS_CONF)
            host.start()
            install(host, package)
            host.run("systemctl disable --now caddy haproxy")
            host.configure("hosts_boot_within_s", str(BOOT_WAIT_S))

        each(self.hosts, provision)
        first = self.hosts[0]
        debian_images.load([first], BASE, self._work)
        first.run(f"podman save -o /vault/image.tar {BASE.name}")
        each(self.hosts, lambda x: x.run("podman load -q -i /vault/image.tar && sync -f /srv"))
        Operator(self.hosts, package, self._records).create_cluster()

    def declare(self) -> None:
        self._runs.mkdir()
        self._runs.chmod(0o777)
        shutil.copy(Path(__file__).with_name("program.py"), self._work / "ops")
        (self._work / "ops/muster.toml").write_text(PROGRAMS)
        first = self.hosts[0]
        first.run(f"{ENABLE_INGRESS} && muster apply /ops/muster.toml --yes")
        self._tls = ssl.create_default_context(cadata=first.run("muster ingress ca"))
        self._visitor = clients.Visitor(STACK, self._tls, self._records)
        self.await_answer()

    def close(self) -> None:
        if self._visitor is not None:
            self._visitor.close()

    # --- before an event --------------------------------------------------------------------------

    def configure(self, setting: str) -> None:
        for host in self.hosts:
            host.run("systemctl reset-failed")  # the crashes of earlier events do not count
            if setting != self.setting:
                host.configure("failover", f'"{setting}"')
                host.run("systemctl reload musterd")
        self.setting = setting

    def arrange(self, leader: Role | None = None, *, is_together: bool = False) -> None:
        """Move the programs, so that the leader has this role. Nobody can choose the leader.
        `is_together`: the ingress runs on the host of the stack, and not on another one."""
        stack = self.await_answer()
        ingress = next(host for host in self.hosts if host.proxies())
        orders = list(itertools.permutations(self.hosts))
        if leader is not None:
            self.until(self._leaders, "no host leads")
            leaders = self._leaders()
            orders = [order for order in orders if order[leader] in leaders]
        order = max(orders, key=lambda x: (x[Role.STACK] is stack, x[Role.INGRESS] is ingress))
        self.stack, self.ingress, self.spare = order
        front = self.stack if is_together else self.ingress
        for name, old, new in ((STACK, stack, self.stack), ("ingress", ingress, front)):
            if new is not old:
                new.run(f"muster move {name} --to {new.name}")
        self._await_protection()

    def _leaders(self) -> list[Host]:
        line = self.hosts[0].run("muster status | grep ^leader")
        return [host for host in self.hosts if line.split()[1].startswith(host.name)]

    def _await_protection(self) -> None:
        """Wait until the volumes have replicas, and each host has the lease of its setting."""
        self.until(
            lambda: "not protected" not in self.stack.run("muster data"), "a volume has no replica"
        )
        for host in self.hosts:
            self.until(lambda host=host: self._has_lease(host), f"{host.name} has another lease")

    def _has_lease(self, host: Host) -> bool:
        status = json.loads(host.run("muster status --json", code=None))
        timeout_s = (status.get("failover") or {}).get("timeout_s")
        return status.get("lease") == "keepers" and timeout_s == FAILOVER_S[self.setting]

    def begin(self) -> None:
        """From now on, all that happens counts for the verdict."""
        self.await_answer()
        self._began = time.time()
        self._proxies = self._all_proxies()
        expect(bool(self._proxies), "no host has the processes of the ingress")

    # --- waiting ----------------------------------------------------------------------------------

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition. A command that fails counts as a no."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while True:
            with contextlib.suppress(Failed, json.JSONDecodeError):
                if condition():
                    return
            expect(time.monotonic() < deadline, f"after {RECOVERY_TIMEOUT_S:g} s, {what}")
            time.sleep(POLL_INTERVAL_S)  # more questions would take CPU time from the hosts

    def await_answer(self) -> Host:
        """The host that answers the visitor's next successful request."""
        since = time.time()

        def answering() -> str:
            newest = self._records.requests[-1:]
            return next((x.answer["node"] for x in newest if x.answer and x.began > since), "")

        name = self.hosts[0].until(answering, RECOVERY_TIMEOUT_S, "the visitor gets no answer")
        return next(host for host in self.hosts if host.name == name)

    def await_recovery(self) -> None:
        """Wait until each daemon commits again, without the operator's help."""
        for host in self.hosts:
            put = "muster kv put probe done --timeout 3 && echo done"
            self.until(lambda host=host, put=put: host.run(put), f"{host.name} cannot write")
        self.await_answer()

    # --- after an event ---------------------------------------------------------------------------

    def evidence(self) -> Evidence:
        """The records since `begin`."""
        self.await_answer()
        ended = time.time()
        requests = list(self._records.requests)
        try:
            ledger = clients.ask(self._tls, STACK, timeout_s=60.0)
        except clients.ERRORS as error:
            raise Failed(f"the stack does not list its ledger: {error}") from error
        runs = filter(None, map(_read_run, self._runs.iterdir()))
        evidence = Evidence(
            self._began,
            ended,
            runs=[run for run in runs if run.beats[-1] > self._began - BEAT_INTERVAL_S],
            requests=[x for x in requests if x.ended > self._began],
            writes=[x for x in requests if x.answer and x.token not in self._lost],
            ledger=ledger,
            has_ingress_stopped=self._all_proxies() != self._proxies,
        )
        self._lost |= {x.token for x in evidence.lost}
        return evidence._replace(announced=self._announced()) if evidence.lost else evidence

    def _all_proxies(self) -> set[str]:
        return {process for host in self.hosts for process in host.proxies()}

    def _announced(self) -> set[Period]:
        """Each host keeps the events that it has seen."""
        replies = (
            x.run("muster events --type 'program.*' --limit 1000 --json") for x in self.hosts
        )
        events = [event["data"] for reply in replies for event in json.loads(reply)["events"]]
        return {
            Period(STACK, data["lost_since"], data["lost_until"])
            for data in events
            if data.get("name") == STACK and (data.get("lost_until") or 0.0) > self._began
        }


def _read_run(path: Path) -> Run | None:
    """None if it has no complete line yet."""
    program, host, _ = path.name.split(".")
    lines = path.read_text().split("\n")[:-1]
    beats = [float(line.split()[0]) for line in lines]
    return Run(program, host, beats, lines[-1].endswith("graceful")) if lines else None
