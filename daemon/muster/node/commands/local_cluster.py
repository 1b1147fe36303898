"""A cluster of real daemons on loopback, for `muster dev`, the tests and the benchmarks.

Each node is a `musterd` process with its own address (127.0.0.1, .2, ...), state directory,
configuration file and control socket below one directory, and all share one generated secret. Only
processes that were started here are ever signalled, by their pid.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

import psutil

from muster.base import libc
from muster.base.config.schema import API_PORT
from muster.base.config.secret_file import write_secret_file
from muster.base.config.text_files import key_lines, parse_toml
from muster.client.blocking import Client
from muster.entry_points import KEEPER
from muster.node.commands.setting_up import with_settings
from muster.volumes.btrfs.mounting import release_all
from muster_protocol.base.crypto.keyring import format_secrets
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.text import toml_value

T = TypeVar("T")

POLL_INTERVAL_S: Final = 0.05
STOP_TIMEOUT_S: Final = 30.0
"""How long a daemon may take to stop. On a busy host it takes 10 s to start, and as long to
stop."""

REPLY_TIMEOUT_S: Final = 20.0
"""How long a daemon may take to answer. It may itself wait 10 s for its quorum."""

API_TIMEOUT_S: Final = 60.0
"""How long `muster-api` may take to listen. It may itself wait 30 s for its first certificate."""

JOINED_MAX: Final = 9
"""The nodes of a larger cluster join these first ones."""

VOTERS_NICE: Final = -10

DAEMON: Final = "muster"
WORKER: Final = "muster.worker"
API: Final = "muster.api"
HTTP_PORT: Final = 7412


Settings = Mapping[str, Mapping[str, Any]]
"""Settings by section and key, as in a configuration file."""


class OutOfTime(LocalError):
    """A condition did not become true in time."""


def _has_ended(process: psutil.Process) -> bool:
    """Whether it does nothing more. Nobody may have collected its exit code yet."""
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def die_with_parent() -> None:
    """Ask the kernel to kill this process when its parent ends. Runs in the child before it becomes
    the daemon."""
    libc.prctl(libc.PR_SET_PDEATHSIG, signal.SIGKILL)


def _favour(pid: int) -> None:
    """Give a voter of a large cluster more of this machine's processors. With an equal share, the
    leader could not renew the leases while thirty hosts import an agent. Linux shares the time
    among sessions or among processes, depending on its settings."""
    with contextlib.suppress(OSError):  # only root may; the cluster then recovers after the burst
        os.setpriority(os.PRIO_PROCESS, pid, VOTERS_NICE)
        Path(f"/proc/{pid}/autogroup").write_text(str(VOTERS_NICE), encoding="ascii")


def launch(
    module: str,
    config: Path,
    *,
    environ: Mapping[str, str] | None = None,
    prefix: tuple[str, ...] = (),
    options: tuple[str, ...] = (),
) -> subprocess.Popen[bytes]:
    """Start a node's `DAEMON`, `WORKER`, `KEEPER` or `API`. It writes to a log beside its
    configuration. Programs find their node by $MUSTER_SOCKET. With -P, a `queue.py` in the user's
    directory does not hide the standard library's."""
    socket = {"MUSTER_SOCKET": str(config.with_name("muster.sock"))}
    is_keeper = module == KEEPER
    node = ("--socket", socket["MUSTER_SOCKET"]) if is_keeper else ("--config", str(config))
    with config.with_name("keeper.log" if is_keeper else "log").open("ab") as log:
        return subprocess.Popen(  # noqa: S603 (our own interpreter and module)
            [*prefix, sys.executable, "-P", "-m", module, *node, *options],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, **socket, **(environ or {})},
            start_new_session=True,
            preexec_fn=die_with_parent,
        )


def _worker_users() -> list[str]:
    """This user. Root's cluster also has users without privileges, to try a limited `deploy`."""
    others = [] if os.geteuid() else ["nobody", "daemon", "www-data", "postgres"]
    known = {account.pw_name for account in pwd.getpwall()} if others else set()
    return [pwd.getpwuid(os.geteuid()).pw_name, *(name for name in others if name in known)]


class LocalNode:
    """One node: its files, and its daemon process if that was started."""

    def __init__(
        self,
        cluster: LocalCluster,
        number: int,
        *,
        secret_file: Path,
        settings: Settings | None = None,
    ) -> None:
        self.cluster = cluster
        self.name = f"n{number}"
        self.host = cluster.host(number)
        self.directory = cluster.directory / self.name
        self.socket = self.directory / "muster.sock"
        self.log_path = self.directory / "log"
        self.config_path = self.directory / "muster.toml"
        self.data_below = self.directory / "data"
        self.secret_file = secret_file
        self.process: subprocess.Popen[bytes] | None = None
        self.worker: subprocess.Popen[bytes] | None = None
        """Runs programs on this node; it goes on when the daemon ends."""
        self.keeper: subprocess.Popen[bytes] | None = None
        self.api: subprocess.Popen[bytes] | None = None
        """Serves remote clients; it goes on when the daemon ends, too."""
        self.ca_file = self.directory / "api" / "ca.pem"
        self.prefix: tuple[str, ...] = ()
        """A command that runs the daemon, such as `ip netns exec NAME`."""
        self._is_favoured = cluster.size > JOINED_MAX and number <= cluster.founders
        if not self.directory.exists():
            self.directory.mkdir(parents=True, exist_ok=True)
            # The programs' users pass through, whatever the umask is.
            self.directory.chmod(self.directory.stat().st_mode | 0o111)
        config = self._config(number, settings or {})
        if settings or not self._is_configured(config):
            self.config_path.write_text(config, encoding="utf-8")

    def _is_configured(self, config: str) -> bool:
        """Whether there is a file for this node, with the same addresses and state directory. Its
        user may have changed it since, so it stays. Errors: BadFile if it is no TOML."""
        if not self.config_path.exists():
            return False
        text = self.config_path.read_text(encoding="utf-8")
        before = parse_toml(text, self.config_path)
        ours = tomllib.loads(config)
        state_dir = Path(str(before.get("node", {}).get("state_dir", "")))
        if state_dir.resolve() != Path(ours["node"]["state_dir"]).resolve():
            return False
        identity_keys = (("node", "bind"), ("node", "port"), ("cluster", "join"))
        return all(
            before.get(section, {}).get(key) == ours[section][key] for section, key in identity_keys
        )

    def _config(self, number: int, settings: Settings) -> str:
        cluster = self.cluster
        is_loopback = self.host.startswith("127.")
        ours: dict[str, dict[str, object]] = {
            "node": {
                "name": self.name,
                "state_dir": str(self.directory / "state"),
                "bind": self.host,
                "port": cluster.port,
            },
            "cluster": {
                "label": "dev",
                "secret_file": str(self.secret_file),
                "bootstrap_expect": cluster.founders if number <= cluster.founders else 0,
                "witness": cluster.has_witness and number == cluster.size,
                "join": [cluster.host(1 + each) for each in range(min(cluster.size, JOINED_MAX))],
            },
            "control": {"socket": str(self.socket)},
            "http": {"bind": self.host if is_loopback else "127.0.0.1", "port": HTTP_PORT},
            "worker": {
                "socket": str(self.directory / "worker.sock"),
                "state_dir": str(self.directory / "worker"),
                "users": _worker_users(),
                "data": ["/"],
                "data_below": str(self.data_below),
            },
        }
        if number > 1 and shutil.which("nvidia-smi"):
            ours["worker"]["gpus"] = []  # or each node would give out the same GPUs
        for section, keys in settings.items():
            ours[section] = {**ours.get(section, {}), **keys} if keys else {}
        return _toml({section: keys for section, keys in ours.items() if keys})

    def set(self, section: str, key: str, value: str) -> None:
        """Change one setting in the node's file. A running daemon takes it at its next reload."""
        text = self.config_path.read_text(encoding="utf-8")
        lines = text.splitlines(keepends=True)
        if line := key_lines(text).get(f"{section}.{key}"):
            del lines[line - 1]
        text = with_settings("".join(lines), {key: value}, section)
        self.config_path.write_text(text, encoding="utf-8")

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self, environ: Mapping[str, str] | None = None) -> None:
        """Start the daemon. The kernel kills it when the thread that called this ends for any
        reason, so no daemon outlives an interrupted test run."""
        assert not self.is_running, f"{self.name} is already running"
        self.process = launch(DAEMON, self.config_path, environ=environ, prefix=self.prefix)
        if self._is_favoured:
            _favour(self.process.pid)

    def start_worker(self) -> None:
        """Start the node's worker and its keeper, which end like the daemon."""
        self.start_keeper()
        self.worker = launch(WORKER, self.config_path, prefix=self.prefix)

    def start_keeper(self) -> None:
        """Start the node's keeper, unless it runs."""
        if self.keeper is None or self.keeper.poll() is not None:
            self.keeper = launch(KEEPER, self.config_path, prefix=self.prefix)

    def kill_keeper(self) -> None:
        if self.keeper is not None:
            self.keeper.kill()
            self.keeper.wait()

    @property
    def api_url(self) -> str:
        return f"https://{self.host}:{self._api_port}"

    @property
    def _api_port(self) -> int:
        settings = parse_toml(self.config_path.read_text(encoding="utf-8"), self.config_path)
        return int(settings.get("api", {}).get("port", API_PORT))

    def start_api(self) -> None:
        """Start the node's `muster-api`, which ends like the daemon. Its address is not in the
        configuration file, which earlier releases have to read, too."""
        self.api = launch(
            API,
            self.config_path,
            environ={"MUSTER_API_BIND": self.host},
            prefix=self.prefix,
            options=("--state-dir", str(self.ca_file.parent)),
        )

    def wait_for_api(self) -> None:
        """Wait until it listens. Errors: LocalError."""
        address = (self.host, self._api_port)

        def listens() -> bool:
            assert self.api is not None
            if self.api.poll() is not None:
                reason = self.log().rpartition("muster-api: ")[2].partition("\n")[0]
                raise LocalError(f"the API of {self.name} has ended: {reason}")
            with contextlib.suppress(psutil.NoSuchProcess):
                sockets = psutil.Process(self.api.pid).net_connections("tcp")
                return any(tuple(each.laddr) == address for each in sockets)
            return False

        wait_for(listens, API_TIMEOUT_S, f"the API of {self.name} does not listen")

    def start_host(self) -> None:
        """Start the daemon, the worker, and the API if the cluster has one, unless they run."""
        if not self.is_running:
            self.start()
        if self.worker is None or self.worker.poll() is not None:
            self.start_worker()
        if self.cluster.has_api and (self.api is None or self.api.poll() is not None):
            self.start_api()

    def restart_ended_worker(self) -> None:
        """Start the worker again if it has ended and the daemon runs, as systemd does."""
        if self.is_running and self.worker is not None and self.worker.poll() is not None:
            self.start_worker()

    def kill_host(self) -> None:
        """Kill the node's processes with all that they run, as when the host dies."""
        processes = self.process, self.worker, self.keeper, self.api
        started = [each for each in processes if each is not None]
        dying = [
            process for process in started if process.poll() is None
        ]  # an ended one's pid is not ours
        descendants: list[psutil.Process] = []
        for process in dying:
            with contextlib.suppress(psutil.NoSuchProcess):
                descendants += psutil.Process(process.pid).children(recursive=True)
        for process in dying:
            process.kill()
        for program in descendants:
            with contextlib.suppress(psutil.NoSuchProcess):
                program.kill()
        for process in dying:
            process.wait()
        wait_for(
            lambda: all(map(_has_ended, descendants)), STOP_TIMEOUT_S, "a killed process goes on"
        )
        self.release_images()

    def release_images(self) -> None:
        """Unmount the btrfs images that the ended worker has left. Errors: OSError."""
        if self.worker is not None:
            release_all(str(self.data_below))

    def signal(self, number: int) -> None:
        """Send a signal to the process, if it runs."""
        if self.is_running:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has ended."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> int:
        """Send SIGTERM, and wait until the process has ended. Returns its exit code."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait until the process has ended. Returns its exit code. Errors: TimeoutExpired after
        `timeout_s`; the process is then killed."""
        assert self.process is not None
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise

    def query(self, read: Callable[[Client], T], timeout_s: float = 2.0) -> T | None:
        """The result of `read`; None if the node does not answer now."""
        try:
            with self.client(timeout_s) as client:
                return read(client)
        except MusterError:
            return None

    def client(self, timeout_s: float = REPLY_TIMEOUT_S) -> Client:
        """A client of this node's control socket."""
        return Client(str(self.socket), timeout_s=timeout_s, token="")

    def log(self) -> str:
        """Everything that the daemon has logged."""
        return self.log_path.read_text(encoding="utf-8", errors="replace")

    def last_log_line(self) -> str:
        """The last line of the log. A daemon that has ended says why there."""
        return self.log().rstrip().rpartition("\n")[2]


class LocalCluster:
    """Nodes n1 to nN. Use as a context manager: leaving it ends every process."""

    def __init__(
        self,
        directory: Path,
        size: int,
        *,
        founders: int | None = None,
        has_witness: bool = False,
        has_api: bool = False,
        network: str = "127.0.0",
        port: int = 7411,
        settings: Settings | None = None,
    ) -> None:
        """`founders`: how many nodes, from n1 on, create the cluster (default: all). The others
        join it. `has_witness`: whether the last node is a witness, which is not a founder by
        default. `has_api`: whether `start_host` also starts `muster-api`. `network`: the first
        three parts of the nodes' addresses. `settings`: settings of every node, in addition to
        those that `LocalNode` writes, or in their place. An empty section leaves out that of
        `LocalNode`."""
        self.directory = directory
        self.size = size
        self.has_witness = has_witness
        self.has_api = has_api
        if founders is None:
            founders = size - 1 if has_witness else size
        self.founders = founders
        self.network = network
        self.port = port
        directory.mkdir(parents=True, exist_ok=True)
        self.secret_file = self.make_secret("secret")
        self.nodes = [
            LocalNode(self, number, secret_file=self.secret_file, settings=settings)
            for number in range(1, size + 1)
        ]

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def host(self, number: int) -> str:
        return f"{self.network}.{number}"

    def make_secret(self, name: str) -> Path:
        """The secret file `name`. If it does not exist, write one with a new cluster secret."""
        path = self.directory / name
        if not path.exists():
            write_secret_file(str(path), format_secrets([os.urandom(32)]))
        return path

    def start(self) -> None:
        """Start all nodes."""
        for node in self.nodes:
            node.start()

    def close(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """End every process that was started here, and unmount the images of volumes. Errors:
        LocalError, after all that, if a worker had to be killed after `timeout_s`."""
        for node in self.nodes:
            if node.worker is not None:
                node.worker.terminate()
            if node.api is not None:
                node.api.kill()
                node.api.wait()
            if node.is_running:
                node.signal(signal.SIGCONT)
                node.signal(signal.SIGTERM)
        killed = []
        for node in self.nodes:
            if node.process is not None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    node.wait(5.0)
            if node.worker is not None:
                try:
                    node.worker.wait(timeout_s)
                except subprocess.TimeoutExpired:
                    node.kill_host()
                    killed.append(node.name)
            node.release_images()
        for node in self.nodes:
            node.kill_keeper()
        if killed:
            raise LocalError(
                f"the programs on {', '.join(killed)} did not stop in {timeout_s:g} s, and were "
                "killed; `muster stop` gives a program all of its --stop-after"
            )

    def running(self) -> list[LocalNode]:
        return [node for node in self.nodes if node.is_running]

    def leader(self, among: list[LocalNode] | None = None) -> LocalNode | None:
        """The leader that all of `among` (default: all running nodes) agree on, or None."""
        nodes = self.running() if among is None else among
        statuses = [status for node in nodes if (status := node.query(Client.status))]
        if len(statuses) < len(nodes) or len({status.leader for status in statuses}) != 1:
            return None
        for node, status in zip(nodes, statuses, strict=True):
            if status.node == status.leader and status.role == "leader":
                return node
        return None

    def wait_for_leader(self, timeout_s: float = 60.0) -> LocalNode:
        """Wait until all running nodes agree on a leader. Errors: LocalError if they do not in
        time, or if a daemon has ended with an error."""

        def leader() -> LocalNode | None:
            for node in self.nodes:
                if node.process is not None and (node.process.poll() or 0) > 0:
                    raise LocalError(f"{node.name} has ended: {node.last_log_line()}")
            return self.leader()

        return wait_for(leader, timeout_s, "no leader")


def _toml(sections: Settings) -> str:
    """A configuration file."""
    lines: list[str] = []
    for name, keys in sections.items():
        values = (f"{key} = {toml_value(value)}" for key, value in keys.items())
        lines += [f"[{name}]", *values, ""]
    return "\n".join(lines)


def ask(node: LocalNode, method: str, timeout_s: float = 2.0) -> Any:
    """Send a request by its name, for tests and benchmarks."""
    return node.query(lambda client: client.call(method), timeout_s)


def wait_for(condition: Callable[[], T | None], timeout_s: float, what: str) -> T:
    """The first true value of `condition`. Errors: OutOfTime if there is none within `timeout_s`.
    `condition` is checked once more after that time, because this process may have been paused."""
    deadline = time.monotonic() + timeout_s
    while True:
        is_last = time.monotonic() > deadline
        value = condition()
        if value:
            return value
        if is_last:
            raise OutOfTime(f"{what} within {timeout_s:.0f} s")
        time.sleep(POLL_INTERVAL_S)  # the CLI blocks, and waits for a condition of other processes
