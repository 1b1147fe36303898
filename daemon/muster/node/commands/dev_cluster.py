"""`muster dev`: a cluster of real daemons on this machine, for trying things out.

The cluster runs until Ctrl-C or `muster dev stop`, with a live view on a terminal. `--demo` ends
after the demo. `--tour` first runs the tour; if the output is not a terminal, the command ends
after it. All files are in one directory, a temporary one unless `--dir` names another. When the
command ends, it ends all daemons. If the directory's cluster already runs, the command starts its
dead nodes again.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Final

from muster.base import dev_clusters
from muster.base.config.text_files import parse_toml
from muster.base.linux import memfd_create
from muster.client.blocking import Client
from muster.entry_points import KEEPER
from muster.health.commands.page import result_of
from muster.node.commands.demo import Demo
from muster.node.commands.dev_control import NETWORK, Server, claim
from muster.node.commands.dev_hosts import Hosts, is_dead
from muster.node.commands.local_cluster import (
    DAEMON,
    REPLY_TIMEOUT_S,
    WORKER,
    LocalCluster,
    LocalNode,
    OutOfTime,
    launch,
    wait_for,
)
from muster.node.commands.tour import Tour
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.limits import VOTERS_MAX
from muster_protocol.programs.failover import OBSERVERS_MIN, STEADY_S
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S

if TYPE_CHECKING:
    import argparse

REFRESH_INTERVAL_S: Final = 1.0
TOUR_NODES: Final = 3
NODES: Final = 3
VOTERS_OF_MANY: Final = 5
"""The voters of a cluster in which not all nodes can vote."""

WORKER_CHECK_INTERVAL_S: Final = 5.0
"""How often to check for workers that have ended, and restart them."""

LEADER_TIMEOUT_S: Final = 60.0
WORKERS_TIMEOUT_S: Final = 15.0
PER_NODE_S: Final = 5.0
"""How long the start waits for a leader and for the workers, and how much longer for each node:
they all load their code on the cores of one machine."""

LOG_NAME: Final = "dev.log"
"""The output of a cluster that runs with `--detach`."""

TMPDIR_BYTES_MAX: Final = 107 - len("/muster-dev-12345678/n100/muster.sock")
"""Linux allows 107 bytes for the path of a socket. With a longer TMPDIR, the cluster is in /tmp."""

WhenUp = Callable[[Path], None]
"""Is called with the cluster's directory once its nodes are up."""


def run(args: argparse.Namespace) -> int:
    """Run the command. Returns the exit code: 1 if a step of the tour failed."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # it may be a pipe, and this command runs long
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            signal.signal(number, signal.default_int_handler)
    if args.detach:
        return _detach(lambda when_up: _run_in_directory(args, when_up))
    return _run_in_directory(args, lambda _: None)


def _run_in_directory(args: argparse.Namespace, when_up: WhenUp) -> int:
    with _directory(args.dir) as directory, claim(str(directory)) as is_ours:
        nodes = sorted(directory.glob("n*/muster.toml"))
        dead = [config for config in nodes if is_dead(config)]
        if len(dead) < len(nodes) or not is_ours:
            if args.detach or not dead:
                raise LocalError(f"a cluster already runs in {directory}")
            if args.api or args.failover:
                raise LocalError(f"a cluster already runs in {directory}: use `muster dev revive`")
            return _start_dead(dead)
        size = TOUR_NODES if args.tour else args.n or len(nodes) or NODES
        if args.failover == "fast" and size <= OBSERVERS_MIN:
            raise UsageError(f"--failover fast needs at least {OBSERVERS_MIN + 1} nodes")
        network = args.network or _network_of(nodes)
        voters = size if size <= VOTERS_MAX else VOTERS_OF_MANY
        cluster = LocalCluster(  # writes files
            directory, size, founders=voters, has_api=args.api, network=network
        )
        for node in cluster.nodes if args.failover else ():
            node.set("cluster", "failover", args.failover)
        return _run_cluster(cluster, args, when_up)


def _network_of(nodes: list[Path]) -> str:
    """The network of the nodes with these configuration files; the default if there are none."""
    if not nodes:
        return NETWORK
    settings = parse_toml(nodes[0].read_text(encoding="utf-8"), nodes[0])
    address = str(settings.get("node", {}).get("bind", ""))
    return address.rpartition(".")[0] if address.startswith("127.") else NETWORK


def _run_cluster(cluster: LocalCluster, args: argparse.Namespace, when_up: WhenUp) -> int:
    hosts = Hosts(cluster)
    server = Server(str(cluster.directory), hosts.handle)
    with contextlib.closing(server), _announced(cluster.directory), cluster:
        if args.demo:
            _start(cluster, is_fast=args.failover == "fast")
            Demo(cluster, server.serve_one).run()
            return 0
        with contextlib.suppress(KeyboardInterrupt):
            if args.tour:
                code = _tour(cluster, args.sabotage or "")
                if code or not sys.stdout.isatty():
                    return code
            _start(cluster, is_fast=args.failover == "fast")
            _explain(cluster)
            when_up(cluster.directory)
            _watch(cluster, hosts, server)
    state = f"stays in {cluster.directory}" if args.dir else "is removed"
    with contextlib.suppress(OSError):  # the terminal may have been closed
        print(f"the cluster is stopped, and its state {state}")
    return 0


def _announced(directory: Path) -> contextlib.ExitStack:
    """Let the user's commands find the cluster. It also works without that."""
    stack = contextlib.ExitStack()
    try:
        stack.enter_context(dev_clusters.announced(str(directory), os.environ))
    except OSError as error:
        print(f"muster: commands need MUSTER_SOCKET for this cluster: {error}", file=sys.stderr)
    return stack


def _start(cluster: LocalCluster, *, is_fast: bool) -> None:
    for node in cluster.nodes:
        node.start_host()
    leader = _leader(cluster)
    _wait_for_workers(cluster, leader, is_fast=is_fast)
    if cluster.has_api:
        for node in cluster.nodes:
            node.wait_for_api()
    nodes = "1 node is" if cluster.size == 1 else f"{cluster.size} nodes are"
    print(f"{nodes} up, {leader.name} is the leader")


def _detach(run_cluster: Callable[[WhenUp], int]) -> int:
    """Run the cluster in a child process with a session of its own. Both processes return: the
    child when its cluster has ended, and this one when the cluster is up, or with the child's exit
    code. We print the child's first lines, so that a closed pipe cannot stop the cluster."""
    output = memfd_create("output")
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:

        def when_up(directory: Path) -> None:
            with open(os.devnull, "rb") as nothing, (directory / LOG_NAME).open("wb") as log:
                for descriptor, file in enumerate((nothing, log, log)):
                    os.dup2(file.fileno(), descriptor)
            os.write(writing, b"up")

        os.close(reading)
        os.setsid()
        os.dup2(output, sys.stdout.fileno())
        return run_cluster(when_up)
    os.close(writing)
    try:
        is_up = bool(os.read(reading, 2))
    except KeyboardInterrupt:  # a start that is given up leaves nothing running
        os.kill(child, signal.SIGTERM)
        os.waitpid(child, 0)
        raise
    with open(output, encoding=sys.stdout.encoding) as lines:
        lines.seek(0)
        sys.stdout.write(lines.read())
    if is_up:
        return 0
    _, status = os.waitpid(child, 0)
    return max(1, os.waitstatus_to_exitcode(status))


def _leader(cluster: LocalCluster) -> LocalNode:
    """Wait for a leader. If its addresses are in use, the error names the options that help."""
    try:
        return cluster.wait_for_leader(LEADER_TIMEOUT_S + PER_NODE_S * cluster.size)
    except LocalError as error:
        if os.strerror(errno.EADDRINUSE) not in str(error):
            raise
        how = "name the --dir of the cluster that runs there, or another --network"
        for other in dev_clusters.running_clusters(os.environ):
            nodes = sorted(Path(other).glob("n*/muster.toml"))
            if Path(other) != cluster.directory and _network_of(nodes) == cluster.network:
                stop = f"muster dev stop --dir {quote(other)}"
                how = f"your test cluster runs there: use it, another --network, or {stop}"
        raise LocalError(f"{error}: {how}") from error


def _wait_for_workers(cluster: LocalCluster, leader: LocalNode, *, is_fast: bool) -> None:
    """Otherwise the first program could not start on the host that it prefers. `is_fast`: also wait
    for their short leases, which begin after 10 s."""

    def all_are_there() -> bool:
        listed = leader.query(lambda client: client.programs.list())
        if listed is None or len(listed.hosts) < cluster.size:
            return False
        times = [host.failover for host in listed.hosts]
        return not is_fast or all(each and each.timeout_s < EXPIRY_TIMEOUT_S for each in times)

    with contextlib.suppress(OutOfTime):  # a node's settings may have switched its worker off
        timeout_s = max(WORKERS_TIMEOUT_S, PER_NODE_S * cluster.size) + is_fast * STEADY_S
        wait_for(all_are_there, timeout_s, "not all workers are there")


def _start_dead(dead: list[Path]) -> int:
    """Run the dead nodes of a cluster that another `muster dev` has started, until Ctrl-C or until
    all have ended. Everything else stays as it is. Returns 1 if one has failed."""
    code = 0
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):

        def start(module: str, config: Path) -> subprocess.Popen[bytes]:
            process = launch(module, config)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            return process

        for config in dead:
            start(KEEPER, config)
        hosts = {config: (start(DAEMON, config), start(WORKER, config)) for config in dead}
        names = ", ".join(config.parent.name for config in dead)
        print(f"started again: {names}        this command stays, and Ctrl-C stops them")
        while hosts:
            time.sleep(WORKER_CHECK_INTERVAL_S)
            for config, (daemon, worker) in list(hosts.items()):
                if daemon.poll() is not None:
                    if daemon.returncode != 0:
                        code = 1
                    print(f"{config.parent.name} has ended: see {config.with_name('log')}")
                    del hosts[config]
                elif worker.poll() is not None:
                    hosts[config] = daemon, start(WORKER, config)
        return code
    return 0


def _tour(cluster: LocalCluster, sabotage: str) -> int:
    started = time.monotonic()
    try:
        Tour(cluster, say=print, sabotage=sabotage).run()
    except LocalError as error:
        print(f"muster: {error}", file=sys.stderr)
        return 1
    print(f"all steps succeeded, in {time.monotonic() - started:.1f} s")
    return 0


def _explain(cluster: LocalCluster) -> None:
    socket = quote(str(cluster.nodes[-1].socket))
    stop = "Ctrl-C or `muster dev stop`" if _is_in_foreground() else "`muster dev stop`"
    print(f"try:  export MUSTER_SOCKET={socket}; muster status")
    config = cluster.nodes[-1].query(lambda client: client.admin.config(), REPLY_TIMEOUT_S)
    settings = {item.key: item.value for item in config.items} if config else {}
    if settings.get("http.enabled"):
        print(f"page: {result_of(settings, '').url}")
    if cluster.has_api:
        first = cluster.nodes[0]
        addresses = ",".join(node.api_url for node in cluster.nodes)
        curl = f"curl -H @- --cacert {quote(str(first.ca_file))} {first.api_url}/v1/status"
        print(f"API:  {addresses}")
        print("      TOKEN=$(muster token create me --role admin)")
        print(f'      echo "Authorization: Bearer $TOKEN" | {curl}')
        print(f"      MUSTER_TOKEN=$TOKEN muster whoami --socket {addresses}")
    print(f"logs: {cluster.directory}/n*/log        {stop} stops the cluster")


def _is_in_foreground() -> bool:
    """Whether our output is a terminal that the shell has given to us. After `&` it has not, and a
    live view would overwrite what the user types."""
    try:
        return os.tcgetpgrp(sys.stdout.fileno()) == os.getpgrp()
    except OSError:  # no terminal
        return False


def _watch(cluster: LocalCluster, hosts: Hosts, server: Server) -> None:
    """Answer requests until Ctrl-C or `muster dev stop`, with a live view on a terminal. Errors:
    LocalError if the directory is removed, since no command could stop the cluster then."""
    is_shown = False
    checked_at = time.monotonic()
    while not hosts.is_stopped:
        if not server.is_reachable:
            raise LocalError(f"{cluster.directory} was removed, so its cluster stops")
        if time.monotonic() - checked_at > WORKER_CHECK_INTERVAL_S:
            checked_at = time.monotonic()
            for node in cluster.nodes:
                node.restart_ended_worker()
        if _is_in_foreground():
            width = shutil.get_terminal_size().columns - 1
            lines = [f"\x1b[2K{line[:width]}\n" for line in _view(cluster)]
            sys.stdout.write((f"\x1b[{len(lines)}A" if is_shown else "") + "".join(lines))
            sys.stdout.flush()
            is_shown = True
        else:
            is_shown = False
        server.serve_one(REFRESH_INTERVAL_S)


def _view(cluster: LocalCluster) -> Iterator[str]:
    for node in cluster.nodes:
        status = node.query(Client.status, 0.5)
        if status is None:
            again = f"muster dev revive {node.name} starts it again"
            yield f"{node.name}  {node.host:15}  not running; {again}"
        else:
            yield (
                f"{node.name}  {node.host:15}  {status.word:12} {status.role:9} "
                f"term {status.term}  index {status.commit_index}  {status.reason}"
            )


@contextlib.contextmanager
def _directory(given: str | None) -> Iterator[Path]:
    if given:
        Path(given).mkdir(parents=True, exist_ok=True)
        yield Path(given).absolute()
        return
    fits = len(os.fsencode(tempfile.gettempdir())) <= TMPDIR_BYTES_MAX
    parent = None if fits else "/tmp"  # noqa: S108 (for `tempfile`)
    with tempfile.TemporaryDirectory(prefix="muster-dev-", dir=parent) as directory:
        if os.geteuid() == 0:  # the users of programs pass through to their sockets and data
            Path(directory).chmod(0o711)
        yield Path(directory)
