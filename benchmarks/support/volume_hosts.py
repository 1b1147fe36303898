"""PostgreSQL on a btrfs volume that moves between two hosts, and on the plain disk.

Each host has its own network, mounts and control groups. The images lie directly on this machine's
disk. A third daemon only votes, so a failover starts no full copy to a third host.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hostkit.host import Service
from hostkit.lab import Lab
from hostkit.namespace import NamespaceHost
from hostkit.waiting import Failed, until
from muster_protocol.control.programs import DataRow, HostDataRow
from muster_protocol.errors import LocalError

NAME: Final = "large"
STEP_TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.5
POSTGRES: Final = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path())

SERVER: Final = f"""
date +%s.%N > "$0/started"
cd "$MUSTER_DATA"
[ -d database ] || {POSTGRES}/initdb --no-sync --auth trust database
{POSTGRES}/postgres -D database -k "$0" -c listen_addresses= &
trap 'kill -INT $!; wait' TERM
wait
date +%s.%N | tee ended > "$0/ended"
"""
"""The program notes its first and its last moment. Its last write to the volume is not synced."""


def output_of(*argv: str | Path) -> str:
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if result.returncode:
        raise LocalError(f"{Path(argv[0]).name} has failed: {result.stderr or result.stdout}")
    return result.stdout


class Database:
    """The clients of one server. They reach it by a socket in `directory`, wherever it runs."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        shutil.chown(directory, "postgres")
        self.directory = directory
        self.command = "sh", "-c", SERVER, str(directory)

    def _argv(self, program: str, *options: str) -> list[str]:
        address = f"host={self.directory} user=postgres dbname=postgres"
        return [f"{POSTGRES}/{program}", *options, address]

    def await_ready(self) -> None:
        argv = self._argv("pg_isready", "--quiet", "--dbname")
        until(lambda: subprocess.call(argv) == 0, "PostgreSQL does not start", STEP_TIMEOUT_S)

    def fill(self, scale: int) -> None:
        self.await_ready()
        output_of(*self._argv("pgbench", "--initialize", f"--scale={scale}"))

    def query(self, statement: str) -> str:
        return output_of(*self._argv("psql", "-XAtc", statement)).strip()

    def transactions(self) -> int:
        return int(self.query("SELECT count(*) FROM pgbench_history"))

    def pgbench(
        self, clients: int, seconds: float, *, is_async: bool = False
    ) -> subprocess.Popen[str]:
        argv = self._argv("pgbench", "--no-vacuum", f"--client={clients}", f"--time={seconds:.0f}")
        argv[-1] += " options=-csynchronous_commit=off" if is_async else ""
        return subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def moment(self, name: str) -> float:
        """When the program last `started` or `ended`."""
        return float((self.directory / name).read_text())


def acknowledged(pgbench: subprocess.Popen[str]) -> int:
    """Wait for its end. It also reports its transactions if the server has stopped."""
    output, _ = pgbench.communicate()
    if not (found := re.search(r"actually processed: ([1-9]\d*)", output)):
        raise LocalError(f"pgbench has failed: {output}")
    return int(found[1])


@contextlib.contextmanager
def plain_database(directory: Path) -> Iterator[Database]:
    database = Database(directory)
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(
            database.command,
            user="postgres",
            cwd=directory,
            env={**os.environ, "MUSTER_DATA": str(directory)},
            stdout=log,
            stderr=log,
            start_new_session=True,
        ) as server,
    ):
        try:
            yield database
        finally:
            server.terminate()


class Hosts:
    """`active` runs the program, and `standby` has the replica."""

    def __init__(self, lab: Lab) -> None:
        cluster = lab.namespaces(boots=False)
        self.active, self.standby, self._voter = cluster
        self.database = Database(lab.work / "socket")
        self._voter.services = [Service.DAEMON, Service.KEEPER]
        for host in cluster:
            # The hosts share /run, so their images cannot be mounted there.
            host.configure("worker", data_below="/srv")
            host.boot()
        cluster.await_healthy()

    def run(self, *options: str) -> None:
        volume = "--data", f"/{NAME}", "--data-engine", "btrfs", *options
        program = "--name", NAME, "--user", "postgres", "--", *self.database.command
        self._voter.run(shlex.join(["muster", "run", *volume, *program]))
        self.database.await_ready()
        if self.row().node != self.active.name:
            self._swap()

    def _swap(self) -> None:
        self.active, self.standby = self.standby, self.active

    @property
    def volume(self) -> Path:
        """The program's directory, as this process sees it."""
        return self.active.path(f"/srv/{NAME}")

    def row(self) -> DataRow:
        return self._voter.call("programs.data", name=NAME).programs[0]

    def replica(self, row: DataRow) -> HostDataRow:
        name = self.standby.name
        return next((each for each in row.hosts if each.node == name), HostDataRow(node=name))

    def await_replica(self) -> None:
        """Wait until the replica has been verified once, and has all that was written so far."""
        now = time.time()

        def is_current() -> bool:
            time.sleep(POLL_INTERVAL_S)  # frequent requests would take CPU time from the copy
            replica = self.replica(self.row())
            return replica.wall > now and replica.verified > 0

        try:
            until(is_current, "the replica does not catch up", STEP_TIMEOUT_S)
        except Failed as error:
            raise LocalError(f"{error}: {self.row()}") from error

    def move(self) -> None:
        with self._changing_hosts():
            self._voter.call("programs.move", name=NAME, to=self.standby.name)

    def fail_over(self) -> None:
        with self._changing_hosts():
            self.active.cut_power()
            (self.database.directory / ".s.PGSQL.5432.lock").unlink()  # a reboot would clear it

    @contextlib.contextmanager
    def _changing_hosts(self) -> Iterator[None]:
        started = self.database.directory / "started"
        started.unlink()
        yield
        until(started.exists, "the program does not start again", STEP_TIMEOUT_S)
        self.database.await_ready()
        self._swap()
        if self.row().node != self.active.name:
            raise LocalError(f"the program has not moved to {self.active.name}")


def received_bytes(host: NamespaceHost) -> int:
    """All that has arrived from the network, with headers and the cluster's own traffic."""
    rows = map(str.split, Path(f"/proc/{host.node.pid}/net/dev").read_text().splitlines()[2:])
    return sum(int(row[1]) for row in rows if row[0] != "lo:")
