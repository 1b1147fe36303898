"""Deploy good and bad versions under load, hurt the hosts meanwhile, and count failed requests.

Run as root by `make acceptance NAME=rollouts`. Three hosts, each with a network and a disk of its
own, run a web service with `--on-failure rollback`, in two setups:

- `one`: one instance, with SQLite in its volume, behind a floating address;
- `three`: three instances with an outside database. Each host runs HAProxy as the manual says.

The exit code is 1 if the command gives the wrong verdict, the wrong version answers, a write is
lost, old code meets migrated data, or three instances lose a request although no host has died.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import itertools
import json
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from acceptance import rollouts_service as service
from acceptance.catalog import require
from acceptance.data import keep_logs
from acceptance.rollouts_client import Client, Entry, outage_s, webhook
from databases.hosts import DISK, Host, hosts
from muster.node.commands.local_cluster import LocalCluster, OutOfTime, ask, wait_for
from muster_protocol.errors import LocalError, MusterError
from testkit import resolvers

SIZE: Final = 3
DISK_BYTES: Final = 2**30
NAME: Final = "web"
"""As in the manual's settings for HAProxy."""
FLOATING: Final = "10.77.0.100"
OUTSIDE: Final = "10.77.0.254"
"""The address of the client and of the webhook."""
WEBHOOK_PORT: Final = 8099
PROXY_PORT: Final = 8090

TIMEOUT_S: Final = 90.0
"""The test fails if something takes longer. An alert may wait for a minute."""

RESTART_S: Final = 1.5
"""How long a killed daemon stays away."""

DEAD_S: Final = 15.0
"""A dead host boots once the rollout is over. The leader's boots after this time at the latest,
because it may keep the snapshot for which a rollback waits."""

SETUPS: Final = {"one": "1", "three": "3, HAProxy"}
VERSIONS: Final = {
    "good": "good",
    "crashes": "crashes",
    "unhealthy": "never healthy",
    "migrates": "migrates, then fails",
}
FAULTS: Final = {
    "none": "none",
    "daemon": "leader's daemon killed",
    "host": "host of the trial dead",
    "leader": "leader's host dead",
}
CAUSES: Final = {
    "crashes": ("exit code 3", "cannot go on"),
    "unhealthy": ("not healthy within 10 s",),
    "migrates": ("exit code 4", "cannot go on"),
}
"""What the command has to say about a version that fails."""


class Case(NamedTuple):
    setup: str
    fault: str
    kind: str

    @property
    def kills_host(self) -> bool:
        return self.fault in ("host", "leader")


ALERTING: Final = Case("three", "none", "crashes")
"""The case whose alerts are counted."""

CASES: Final = (
    *(Case("one", fault, kind) for fault in FAULTS for kind in VERSIONS),
    ALERTING,
    *(Case("three", fault, "good") for fault in ("none", "daemon", "leader")),  # while it waits
    Case("three", "daemon", "crashes"),
    *(
        Case("three", fault, kind)
        for fault in ("none", "daemon")
        for kind in ("unhealthy", "migrates")
    ),
)


class Deployment(NamedTuple):
    """One `muster run`. `dead`: the address of a host that has died meanwhile."""

    version: str
    code: int
    output: str
    dead: str


class Bench:
    """A cluster that runs the service in one setup."""

    def __init__(self, setup: str, cluster: LocalCluster, made: Sequence[Host]) -> None:
        self.setup = setup
        self.cluster = cluster
        self.hosts = {host.name: host for host in made}
        self.journal = cluster.directory / "journal"
        self.journal.touch()
        self.good = ""
        """The version that should serve."""
        self.alerts: list[str] = []
        self._numbers = itertools.count(1)
        if setup == "one":
            self.client = Client([FLOATING], service.PORT)
        else:
            self.client = Client([host.node.host for host in made], PROXY_PORT)

    def command(self, host: Host, *argv: str) -> list[str]:
        socket = str(host.node.socket)
        return [sys.executable, "-m", "muster.control.cli.main", "--socket", socket, *argv]

    def muster(self, *argv: str) -> subprocess.CompletedProcess[str]:
        command = self.command(self.hosts["n1"], *argv)
        return subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_S
        )

    def declaration(self, kind: str, version: str) -> list[str]:
        """The arguments of `muster run`."""
        options = ["--name", NAME, "--replace", "--on-failure", "rollback"]
        options += ["--health", f"http://127.0.0.1:{service.PORT}/", "--healthy-within", "10s"]
        program = [sys.executable, "-I", service.__file__, kind, version, str(self.journal)]
        if self.setup == "one":
            options += ["--data", f"{DISK}/{NAME}", "--address", f"{FLOATING}/24"]
        else:
            options += ["--replicas", str(SIZE), "--port", f"http={service.PORT}"]
            program += ["--outside", str(self.cluster.directory / "database")]
        return ["run", *options, "--", *program]

    def recorded(self, event: str, version: str = "") -> list[str]:
        """The hosts on which the service has recorded this, in any version or in this one."""
        entries = map(json.loads, self.journal.read_text().splitlines())
        return [
            entry["host"]
            for entry in entries
            if entry["event"] == event and version in ("", entry["version"])
        ]

    def settle(self) -> None:
        """Wait until all hosts run programs, and the client is served."""

        def are_all_there() -> bool:
            lists = [ask(node, "programs.list") for node in self.cluster.nodes]
            return all(each is not None and len(each.hosts) == SIZE for each in lists)

        self.cluster.wait_for_leader()
        wait_for(are_all_there, TIMEOUT_S, "not all hosts run programs")
        if self.good:
            wait_for(self.client.is_served, TIMEOUT_S, "the service does not answer")

    def roles(self, case: Case) -> tuple[Host, Host]:
        """The leader's host, and another one. If a host has to die, the second one runs an
        instance."""
        leader = self.cluster.wait_for_leader().name
        other = next(name for name in self.hosts if name != leader)
        if self.setup == "one" and case.kills_host:
            home = self.recorded("started", self.good)[-1]
            if home != leader:
                other = home
            elif (moved := self.muster("move", NAME, "--to", other)).returncode:
                raise LocalError(moved.stdout)
        return self.hosts[leader], self.hosts[other]

    def deploy(self, case: Case, leader: Host, other: Host) -> Deployment:
        """Run the command on a host that the fault spares. The fault begins as soon as the new
        version has started."""
        version = f"v{next(self._numbers)}"
        victim, spared = (other, leader) if case.fault == "host" else (leader, other)
        argv = self.command(spared, *self.declaration(case.kind, version))
        with (
            tempfile.TemporaryFile("w+") as output,
            subprocess.Popen(argv, stdout=output, stderr=output) as command,
        ):
            try:
                if case.fault != "none":
                    self._hurt(case, version, victim, command)
                code = command.wait(TIMEOUT_S)
            finally:
                command.kill()
                output.seek(0)
                text = output.read()
                print(text, end="", file=sys.stderr)
        if case.kind == "good":
            self.good = version
        return Deployment(version, code, text, victim.node.host if case.kills_host else "")

    def _hurt(
        self, case: Case, version: str, victim: Host, command: subprocess.Popen[bytes]
    ) -> None:
        def has_started() -> bool:
            started = self.recorded("started", version)
            return victim.name in started if case.fault == "host" else bool(started)

        wait_for(has_started, TIMEOUT_S, f"{version} does not start")
        print(f"({FAULTS[case.fault]}: {victim.name})", file=sys.stderr)
        if not case.kills_host:
            victim.node.kill()
            time.sleep(RESTART_S)
            victim.start_daemon()
            return
        victim.cut_power()
        dead_s = DEAD_S if case.fault == "leader" else TIMEOUT_S
        if not becomes_true(lambda: command.poll() is not None and self.client.is_served(), dead_s):
            print(f"({victim.name} boots before the rollout is over)", file=sys.stderr)
        victim.boot()


# --- the judge: each function yields what is wrong ----------------------------------------------


def becomes_true(condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> bool:
    try:
        wait_for(condition, timeout_s, "")
    except OutOfTime:
        return False
    return True


def judge_command(case: Case, deployment: Deployment) -> Iterator[str]:
    expected = 0 if case.kind == "good" else 1
    if deployment.code != expected:
        yield f"the exit code is not {expected}"
    if case.kind == "good":
        return
    said = [*CAUSES[case.kind], "was rolled back"]
    if case.fault != "leader":  # its host may keep the snapshot
        said.append(" again on ")
    for words in said:
        if words not in deployment.output:
            yield f"the command does not say {words.strip()!r}"


def judge_requests(case: Case, version: str, entries: Sequence[Entry]) -> Iterator[str]:
    if case.setup == "three" and not case.kills_host and any(each.error for each in entries):
        yield "requests have failed"
    if any(each.version == version and each.error == "status 500" for each in entries):
        yield "the client has reached the version on trial"


def judge_end(bench: Bench) -> Iterator[str]:
    first = bench.client.count
    is_served = bench.client.is_served()
    versions = {entry.version for entry in bench.client.entries(first)}
    if not is_served or versions != {bench.good}:
        yield f"{sorted(versions)} answer at the end, and not only {bench.good}"
    if missing := bench.client.missing():
        yield f"{len(missing)} acknowledged writes are missing"
    if bench.recorded(service.MET_MIGRATED_DATA):
        yield f"a version has {service.MET_MIGRATED_DATA}"
    if not becomes_true(lambda: bench.muster("status").returncode == 0, 30.0):
        print(bench.muster("status").stdout, file=sys.stderr)
        yield "`muster status` fails"


def judge_volume(bench: Bench, deployment: Deployment) -> Iterator[str]:
    """What a failed version has written is where the command says, and not in the volume."""
    home = bench.hosts[bench.recorded("started", bench.good)[-1]]
    if has_started_in(home.disk.path / NAME, deployment.version):
        yield "the volume has what the failed version wrote"
    said = re.search(rf"set aside on (\w+), in {DISK}/(\S+)", deployment.output)
    if said is None:
        yield "the command does not say what is set aside"
        return
    above = bench.hosts[said[1]].disk.path / said[2]

    def is_there() -> bool:
        return any(has_started_in(each, deployment.version) for each in above.glob("aside-*"))

    if not becomes_true(is_there, 20.0):
        yield f"nothing is {said[0]}"


def has_started_in(directory: Path, version: str) -> bool:
    """Reads a copy, because SQLite would change the files."""
    with tempfile.TemporaryDirectory() as copy:
        for file in directory.glob("database*"):
            shutil.copy(file, copy)
        with contextlib.closing(sqlite3.connect(f"{copy}/database")) as database:
            return (version,) in database.execute("SELECT version FROM starts").fetchall()


def alert_count(bench: Bench, deployment: Deployment) -> int:
    """How many alerts say that this version has failed. Waits for the first one."""
    failed = f"version {deployment.version.removeprefix('v')} of {NAME} has failed"

    def count() -> int:
        return sum(text.startswith(failed) for text in bench.alerts)

    becomes_true(count)
    return count()


# --- the run ------------------------------------------------------------------------------------


class Row(NamedTuple):
    case: Case
    deployment: Deployment
    entries: list[Entry]
    wrong: list[str]

    @property
    def position(self) -> tuple[int, ...]:
        """In the table."""
        columns = zip((SETUPS, FAULTS, VERSIONS), self.case, strict=True)
        return tuple(list(names).index(name) for names, name in columns)

    def __str__(self) -> str:
        cells = [
            SETUPS[self.case.setup],
            VERSIONS[self.case.kind],
            FAULTS[self.case.fault],
            f"{sum(bool(entry.error) for entry in self.entries)} of {len(self.entries)}",
            f"{outage_s(self.entries):.1f} s",
            str(self.deployment.code),
            "; ".join(self.wrong) or "nothing",
        ]
        return f"| {' | '.join(cells)} |"


def once(bench: Bench, case: Case) -> Row:
    print(f"--- {' '.join(case)}", file=sys.stderr)
    leader, other = bench.roles(case)
    bench.settle()
    first = bench.client.count
    deployment = bench.deploy(case, leader, other)
    bench.settle()
    # The HAProxy of a dead host is dead, too.
    entries = [each for each in bench.client.entries(first) if each.address != deployment.dead]
    wrong = [
        *judge_command(case, deployment),
        *judge_requests(case, deployment.version, entries),
        *judge_end(bench),
    ]
    if case.setup == "one" and case.kind != "good":
        wrong += judge_volume(bench, deployment)
    errors = collections.Counter(entry.error for entry in entries if entry.error)
    row = Row(case, deployment, entries, wrong)
    print(row, dict(errors), file=sys.stderr, flush=True)
    return row


def run(bench: Bench, cases: Sequence[Case], rows: list[Row]) -> None:
    """Add a row for each case."""
    alerting: Row | None = None
    for case in cases:
        if alerting is not None and case.kind != "good":
            alert_count(bench, alerting.deployment)  # a later failure would replace the alert
        rows.append(once(bench, case))
        if case == ALERTING:
            alerting = rows[-1]
    if alerting is not None and (count := alert_count(bench, alerting.deployment)) != 1:
        alerting.wrong.append(f"{count} alerts")


@contextlib.contextmanager
def started(setup: str, logs: Path | None) -> Iterator[Bench]:
    """The hosts, with a good version under load. This thread is outside of them, at the switch."""
    settings = {
        "node": {"state_dir": f"{DISK}/muster/state"},
        "worker": {
            "state_dir": f"{DISK}/muster/worker",
            "data": [DISK],
            "data_below": "",
            "addresses": [f"{FLOATING}/24"],
        },
        "alerts": {"webhook": f"http://{OUTSIDE}:{WEBHOOK_PORT}/"},
    }
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="muster-bench-")))
        made = hosts(directory, SIZE, disk_bytes=DISK_BYTES, settings=settings)
        cluster, machines = stack.enter_context(made)
        if logs is not None:
            stack.callback(keep_logs, cluster, [NAME], logs / setup)
        lan = machines[0].lan
        lan.add_other(OUTSIDE)
        stack.enter_context(lan.at(0))
        bench = Bench(setup, cluster, machines)
        bench.alerts = stack.enter_context(webhook(OUTSIDE, WEBHOOK_PORT))
        for host in machines:
            host.boot()
        if setup == "three":
            haproxy = resolvers.haproxy(directory, "-db")
            for host in machines:
                prefix = lan.prefix(host.number)
                stack.enter_context(resolvers.running(prefix, haproxy, host.node.log_path))
        bench.settle()
        first = Case(setup, "none", "good")
        if bench.deploy(first, *bench.roles(first)).code:
            raise LocalError("the first version does not run")
        stack.enter_context(bench.client.sending())
        yield bench


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only",
        default="",
        help=f"cases, with commas between, such as three, one/daemon or one/none/good. The setups "
        f"are {', '.join(SETUPS)}; the faults {', '.join(FAULTS)}; the versions "
        f"{', '.join(VERSIONS)}",
    )
    parser.add_argument("--logs", type=Path, help="keep what the hosts logged in this directory")
    args = parser.parse_args()
    chosen = set[Case]()
    for pattern in args.only.split(","):
        words = tuple(filter(None, pattern.split("/")))
        found = {case for case in CASES if case[: len(words)] == words}
        if not found:
            parser.error(f"there is no case {pattern}")
        chosen |= found
    require("rollouts")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    rows: list[Row] = []
    try:
        for setup in SETUPS:
            if cases := [case for case in CASES if case in chosen and case.setup == setup]:
                with started(setup, args.logs) as bench:
                    run(bench, cases, rows)
    except (MusterError, subprocess.TimeoutExpired) as error:
        print(f"rollouts: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        rows.sort(key=lambda row: row.position)
        print("| instances | new version | fault | failed requests | outage | exit code | wrong |\n"
              "|---|---|---|---:|---:|---:|---|", *rows, sep="\n")  # fmt: skip
    return 1 if any(row.wrong for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
