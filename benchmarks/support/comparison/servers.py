"""Start the servers of a side: a cluster of muster, PostgreSQL or Redis."""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from muster.client.blocking import Client
from muster.node.commands.local_cluster import wait_for
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import Program
from support.turns import three_nodes

START_TIMEOUT_S: Final = 120.0
POSTGRES_PORT: Final = 5432
POSTGRES_USER: Final = "nobody"
"""PostgreSQL refuses to run as root."""

SYNCED: Final = ("--appendonly", "yes", "--appendfsync", "always")
DEBIAN_PACKAGES: Final = {"initdb": "postgresql", "ip": "iproute2", "unshare": "util-linux"}

Programs = Mapping[str, tuple[Program, bytes]]
"""Agents with their packed code, by name."""


class Servers(msgspec.Struct, frozen=True):
    """The running servers of one side. `addresses` are the arguments of its driver."""

    addresses: Sequence[str] = ()
    pids: Sequence[int] = ()
    version: str = ""


def find(program: str) -> Path:
    """The path of a program. Debian keeps PostgreSQL's outside of PATH. Errors: LocalError."""
    debian = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))
    if found := shutil.which(program) or (debian and debian[-1]):
        return Path(found)
    package = DEBIAN_PACKAGES.get(program, program)
    raise LocalError(f"{program} not found; on Debian: apt-get install {package}")


@contextlib.contextmanager
def no_servers(_directory: Path) -> Iterator[Servers]:
    """For a library that starts its own."""
    yield Servers()


@contextlib.contextmanager
def muster_cluster(
    directory: Path, network: str, programs: Programs, release: Path | None
) -> Iterator[Servers]:
    """Three nodes that run `programs`. The leader's socket is the first address, and agents without
    keys run on the second node. Errors: LocalError, also if the leader has changed in the end."""
    with three_nodes(directory, network, release, has_workers=True) as cluster:
        leader = cluster.wait_for_leader()
        nodes = sorted(cluster.nodes, key=lambda node: node is not leader)
        with leader.client(START_TIMEOUT_S) as client:
            for name, (program, code) in programs.items():
                client.call("programs.put", name=name, program=program, code=code)
            for name in programs:
                _place(client, name, nodes[1].name)
        processes = [
            each for node in nodes for each in (node.process, node.worker, node.keeper) if each
        ]
        yield Servers([str(node.socket) for node in nodes], [each.pid for each in processes])
        if cluster.wait_for_leader() is not leader:
            raise LocalError("the leader has changed, so the callers have asked a follower")


def _place(client: Client, name: str, node: str) -> None:
    """Wait until a program runs. Move it to `node`, unless it has shards."""

    def hosts() -> list[str]:
        rows: list[Any] = client.call("programs.list").programs
        (row,) = (each for each in rows if each.name == name)
        return [instance.node for instance in row.copies] if row.state == "running" else []

    found = wait_for(hosts, START_TIMEOUT_S, f"{name} does not run")
    if len(found) == 1 and found != [node]:
        client.call("programs.move", name=name, to=node)
        wait_for(lambda: hosts() == [node], START_TIMEOUT_S, f"{name} has not moved")


@contextlib.contextmanager
def postgres(directory: Path) -> Iterator[Servers]:
    """One server with the default settings, which sync each commit."""
    initdb = find("initdb").resolve()
    server = initdb.with_name("postgres")
    shutil.chown(directory, POSTGRES_USER)
    create = [str(initdb), "--no-sync", "-A", "trust", "-U", "bench", "-E", "UTF8", "data"]
    with _running(create, directory, POSTGRES_USER) as process:
        if process.wait():
            raise LocalError(f"initdb has failed: {last_line(directory)}")
    command = [str(server), "-D", "data", "-h", "127.0.0.1", "-p", str(POSTGRES_PORT), "-k", ""]
    with _running(command, directory, POSTGRES_USER) as process:
        is_ready = [str(server.with_name("pg_isready")), "-q", "-h", "127.0.0.1", "-U", "bench"]
        is_ready += ["-p", str(POSTGRES_PORT), "-d", "postgres"]
        wait_for(lambda: subprocess.call(is_ready) == 0, START_TIMEOUT_S, "PostgreSQL is not up")
        url = f"postgresql://bench@127.0.0.1:{POSTGRES_PORT}/postgres"
        yield Servers([url], [process.pid], f"PostgreSQL {_version(server)}")


@contextlib.contextmanager
def synchronous_standby(directory: Path) -> Iterator[None]:
    """A second server, for which each commit of `postgres` waits. Errors: LocalError."""
    programs = find("initdb").resolve().parent
    primary = ["-h", "127.0.0.1", "-p", str(POSTGRES_PORT), "-U", "bench"]
    copy = [str(programs / "pg_basebackup"), *primary, "-D", "standby", "-R", "-c", "fast"]
    with _running(copy, directory, POSTGRES_USER) as process:
        if process.wait():
            raise LocalError(f"pg_basebackup has failed: {last_line(directory)}")

    def ask(query: str) -> str:
        psql = [str(programs / "psql"), *primary, "-At", "-c", query, "postgres"]
        return subprocess.check_output(psql, text=True).strip()

    command = [str(programs / "postgres"), "-D", "standby", "-h", "127.0.0.1", "-k", ""]
    with _running([*command, "-p", str(POSTGRES_PORT + 1)], directory, POSTGRES_USER):
        ask("alter system set synchronous_standby_names = '*'")
        ask("select pg_reload_conf()")
        state = "select sync_state from pg_stat_replication"
        wait_for(lambda: ask(state) == "sync", START_TIMEOUT_S, "the standby is not synchronous")
        yield


@contextlib.contextmanager
def redis(directory: Path, *, is_synced: bool) -> Iterator[Servers]:
    """One server, with the default settings or with a sync for each change."""
    server = find("redis-server")
    path = directory / "redis.sock"
    command = [
        str(server),
        "--port",
        "0",
        "--unixsocket",
        str(path),
        *(SYNCED if is_synced else ()),
    ]
    with _running(command, directory) as process:
        wait_for(path.exists, START_TIMEOUT_S, "Redis is not up")
        yield Servers([str(path)], [process.pid], f"Redis {_version(server)}")


def last_line(directory: Path) -> str:
    """The last line that the processes of a side have logged."""
    return (directory / "log").read_text(errors="replace").strip().rpartition("\n")[2]


@contextlib.contextmanager
def _running(
    command: Sequence[str], directory: Path, user: str | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Like muster's daemons, it gets its own session: Linux may share CPU time by session."""
    with (
        (directory / "log").open("ab") as log,
        subprocess.Popen(
            command, cwd=directory, user=user, stdout=log, stderr=log, start_new_session=True
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def _version(server: Path) -> str:
    output = subprocess.check_output([server, "--version"], text=True)
    return str(re.findall(r"\d+\.[\d.]+", output)[0])
