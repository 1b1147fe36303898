"""Three booted hosts with a database, set up as docs/programs/postgresql.md says."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from acceptance.postgres.ledger import TABLE, Ledger
from acceptance.site.hosts import Host
from systemd import images
from systemd.cluster import each, install
from systemd.containers import NETWORK, Failed
from systemd.debian_images import REGISTRY
from systemd.journey import CONFIG, expect

ADDRESS: Final = f"{NETWORK}.90"
DIRECTORY: Final = "/var/lib/postgresql/muster/db"
CREATE: Final = f"muster postgres create db --address {ADDRESS}/24 --allow {NETWORK}.1/32"
FREE_PORT: Final = "systemctl disable --now postgresql"
ALLOWED: Final = f"--worker --allow-user postgres --allow-address {ADDRESS}/24"
ALLOW: Final = (
    """sed -i 's|^users = \\[\\(.*\\)\\]|users = [\\1, "postgres"]\\n"""
    f"""addresses = ["{ADDRESS}/24"]|' """
    f"{CONFIG} && systemctl reload muster-worker"
)
STEPS_MAX: Final = 6
RECOVERY_TIMEOUT_S: Final = 240.0
COMMAND_TIMEOUT_S: Final = 900.0
NEW_STANDBY_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 2.0

LAUNCHER: Final = '#!/bin/sh\nPYTHONPATH=/opt/patroni exec python3 /opt/patroni/bin/{} "$@"\n'
UNUSED: Final = ("caddy", "haproxy", "etcd", "patroni")


class Cluster:
    """Errors of all methods: Failed."""

    ledger: Ledger
    password: str

    def __init__(self, hosts: Sequence[Host], package: Path, patroni: Path | None) -> None:
        """`patroni`: an archive with another one than Debian's."""
        self.hosts = list(hosts[:3])
        self.spares = list(hosts[3:])
        self.package = package
        self._patroni = patroni

    def provision(self, host: Host) -> None:
        host.write("/etc/containers/containers.conf", images.CONTAINERS_CONF)
        for unit in UNUSED:
            host.write(f"/etc/systemd/system/{unit}.service", "")  # an empty file masks it
        host.start()
        install(host, self.package)
        if self._patroni is not None:
            host.run(f"tar -xf {host.take(self._patroni)} -C /opt && chmod -R a+rX /opt/patroni")
            for name in ("patroni", "patronictl"):
                host.write(f"/usr/local/bin/{name}", LAUNCHER.format(name), 0o755)

    def form(self) -> str:
        each(self.hosts, self.provision)
        result = json.loads(self.run(f"muster init --worker --allow-image '{REGISTRY}/*' --json"))
        self.secret = result["secret"]
        for host in self.hosts[1:]:
            host.run(f"echo {self.secret} | {result['join']}")
        self.until(lambda: len(self.json("muster ps")["hosts"]) == 3, "a worker is missing")
        return self.run("patroni --version").strip()

    def join(self, host: Host) -> None:
        host.run(f"{FREE_PORT} && echo {self.secret} | muster join {self.up.address} {ALLOWED}")

    def first_query(self) -> str:
        """A step on each host counts once. The hosts' tree has the packages already."""
        steps = ["apt-get install patroni postgresql"]
        for lack, remedy in (('"postgres" to users', ALLOW), ("port 5432 is in use", FREE_PORT)):
            refusal = self.run(CREATE, code=1)
            expect(refusal.count(lack) == len(self.hosts), f"it said: {refusal}")
            expect("online" in self.run("pg_lsclusters"), "Debian's own server was stopped")
            each(self.hosts, lambda host, remedy=remedy: host.run(remedy))
            steps.append(remedy)
        query = f'psql "$(cat $MUSTER_SECRETS/database-url)" -c "{TABLE}"'
        for command in (
            CREATE,
            "muster postgres add db shop --for web",
            f"muster run --name web -- sh -c '{query} && exec sleep 1d'",
        ):
            self.run(command)
            steps.append(command)
        self.until(lambda: "CREATE TABLE" in self.run("muster logs web"), "there was no query")
        expect(len(steps) <= STEPS_MAX, f"it takes {len(steps)} steps")
        url = self.run("muster exec web -- sh -c 'cat $MUSTER_SECRETS/database-url'")
        self.password = urlsplit(url).password
        each(self.hosts, lambda host: host.run("sync -f /srv"))
        self.open_ledger()
        return f"{len(steps)} steps"

    def open_ledger(self) -> None:
        self.ledger = Ledger([ADDRESS, *(host.address for host in self.hosts)], self.password)

    @property
    def up(self) -> Host:
        return next(host for host in self.hosts if host.is_up)

    def run(self, command: str, *, code: int | None = 0) -> str:
        return self.up.run(command, code=code, timeout_s=COMMAND_TIMEOUT_S)

    def json(self, command: str) -> Any:
        return json.loads(self.run(f"{command} --json 2>/dev/null", code=None))

    def status(self) -> Any:
        return self.json("muster postgres status db")["databases"][0]

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        """Wait for a condition, and return its value. A command that fails counts as a no."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while True:
            with contextlib.suppress(Failed, json.JSONDecodeError, KeyError):
                if value := condition():
                    return value
            expect(time.monotonic() < deadline, f"after {RECOVERY_TIMEOUT_S:g} s, {what}")
            time.sleep(POLL_INTERVAL_S)  # more questions would take CPU time from the hosts

    def await_commit(self, address: str = ADDRESS) -> None:
        now = time.monotonic()
        what = f"no commit through {address or 'any host'}"
        self.up.until(lambda: self.ledger.since(now, address), RECOVERY_TIMEOUT_S, what)

    def drain(self, host: Host) -> None:
        """Right after a promotion, Patroni may drop its synchronous standby and choose it again.
        muster refuses to drain the primary meanwhile, so that one refusal is retried."""
        deadline = time.monotonic() + NEW_STANDBY_TIMEOUT_S
        while True:
            try:
                self.run(f"muster drain {host.name}")
            except Failed as error:
                if "no synchronous standby yet" not in str(error) or time.monotonic() > deadline:
                    raise
                time.sleep(POLL_INTERVAL_S)
            else:
                return

    def await_problem(self, text: str) -> None:
        """Wait until a problem is grave enough for an alert."""

        def is_reported() -> bool:
            problems = self.json("muster status")["problems"]
            return any(text in each["what"] and each["severity"] != "info" for each in problems)

        self.until(is_reported, f"muster status does not say {text!r}")

    def recovered(self) -> list[Host]:
        """Wait until all servers work, and judge the ledger. Returns the hosts of the primary, the
        synchronous standby and the other one."""

        def roles() -> list[Host]:
            status = self.status()
            found = {x["replication"] or x["role"]: x["node"] for x in status["servers"]}
            hosts = {host.name: host for host in self.hosts}
            order = [hosts[found[role]] for role in ("primary", "synchronous", "streaming")]
            streams = order[0].run(
                "grep -la '^postgres: db: walsender.*[s]treaming' /proc/*/cmdline || true"
            )
            is_true = streams.count("cmdline\n") == 2  # a report may be a few seconds old
            return order if is_true and self.ledger.since(time.monotonic() - 2, ADDRESS) else []

        self.await_commit()
        order = self.until(roles, "the servers have not recovered")
        self.ledger.judge(order[0].address, ADDRESS)
        return order


def signal_all(host: Host, pattern: str, name: str) -> None:
    """Send a signal to the processes of a booted host whose command lines match."""
    pids = f"$(grep -laP '{pattern}' /proc/[0-9]*/cmdline 2>/dev/null | cut -d/ -f3)"
    found = host.run(
        f"for pid in {pids}; do kill -{name} $pid 2>/dev/null && echo $pid; done; true"
    )
    expect(bool(found) or name == "CONT", f"{host.name} has no process that matches {pattern}")
