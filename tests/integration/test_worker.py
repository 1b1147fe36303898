"""A real worker, with this test in the place of its daemon and of the leader."""

from __future__ import annotations

import contextlib
import hashlib
import os
import pwd
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from hostkit.control_groups import delegated
from muster.node.commands.local_cluster import die_with_parent, wait_for
from muster_protocol.base.wire.framing import FrameDecoder, encode, frame
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    LEASE_S,
    MESSAGES,
    CheckProgram,
    DataStreamWanted,
    InstanceState,
    Order,
    Phase,
    Poke,
    RenewalReply,
    RunInstance,
    StopInstance,
    WorkerRenewal,
    digest_of,
)
from muster_protocol.programs.records import Health, Task
from muster_protocol.worker.messages import LOG_LINES, LogsWanted, WorkerHello

pytestmark = [pytest.mark.integration, pytest.mark.quick]

ME = pwd.getpwuid(os.geteuid()).pw_name
WAIT_TIMEOUT_S = 20.0

POLITE = """
exec 2>/dev/null  # the shell tells of a `sleep` that was ended
trap 'echo bye; exit 5' TERM
echo $MUSTER_PROGRAM $MUSTER_EPOCH
while :; do sleep 0.1; done
"""
STUBBORN = """
trap '' TERM
sleep 1000 & echo pid $!
wait
"""
"""It says its process id, and does not stop when it is asked to."""


class Connection:
    """A connection to the worker."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._frames = FrameDecoder(bytes_max=FRAME_BYTES_MAX)

    def send(self, message: object) -> None:
        self._socket.sendall(frame(encode(message), bytes_max=FRAME_BYTES_MAX))

    def receive(self) -> bytes | None:
        while (payload := self._frames.next_frame()) is None:
            data = self._socket.recv(1 << 16)
            if not data:
                return None
            self._frames.receive(data)
        return payload


class Leader:
    """The leader, as the daemon shows it to the worker."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._orders: tuple[Order, ...] = ()
        self.address = ""
        """The address that the worker's host has in the cluster."""

    def order(self, *orders: Order) -> None:
        """All that the worker has to do from now on."""
        self._orders = orders
        self._connection.send(Poke())

    def until(self, condition: Callable[[WorkerRenewal], object]) -> WorkerRenewal:
        """Answer renewals until one of them is as it should be."""
        while payload := self._connection.receive():
            renew = MESSAGES.decode(payload)
            if isinstance(renew, DataStreamWanted):
                continue  # no other host answers
            assert isinstance(renew, WorkerRenewal)
            digest = digest_of(self._orders)
            orders = None if digest == renew.orders_digest else self._orders
            reply = RenewalReply(renew.number, renew.session, digest, orders, address=self.address)
            self._connection.send(reply)
            if condition(renew):
                return renew
        raise AssertionError("the worker has closed the connection")

    def state(self, epoch: int, phase: Phase) -> InstanceState:
        """Wait until an instance is in this phase."""
        found: list[InstanceState] = []

        def is_there(renew: WorkerRenewal) -> bool:
            found[:] = [each for each in renew.states if (each.epoch, each.phase) == (epoch, phase)]
            return bool(found)

        self.until(is_there)
        return found[0]


class Worker:
    """One worker, and its files."""

    def __init__(self, directory: Path, group: Path | None) -> None:
        """`group`: the control group to start it in, as systemd does."""
        self.config = directory / "muster.toml"
        self.log = directory / "log"
        self._socket = directory / "worker.sock"
        self._group = group
        self.process: subprocess.Popen[bytes] | None = None
        self._opened: list[socket.socket] = []
        self.allow(ME)

    def allow(self, user: str) -> None:
        """Write the settings."""
        node = f'[node]\nname = "n1"\nstate_dir = "{self.config.parent}"\n'
        self.config.write_text(f'{node}[worker]\nusers = ["{user}"]\nlabels = ["user={user}"]\n')

    def start(self, *inside: str) -> None:
        """`inside`: a command that runs another one, such as `unshare`."""
        command = [*inside, sys.executable, "-m", "muster.worker"]
        command += ["--config", str(self.config)]
        environ = {**os.environ, "RUNTIME_DIRECTORY": str(self.config.parent)}
        if self._group is not None:
            environ["NOTIFY_SOCKET"] = "@muster-test-nobody-listens"
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, env=environ, preexec_fn=self._join
            )

    def close(self) -> None:
        """Kill the worker, and close all connections."""
        self.end(signal.SIGKILL)
        for sock in self._opened:
            sock.close()

    def _join(self) -> None:
        die_with_parent()
        if self._group is not None:
            (self._group / "cgroup.procs").write_text("0")

    def end(self, number: int) -> int:
        """Send a signal to a worker that runs, and return its exit code."""
        self.signal(number)
        assert self.process is not None
        return self.process.wait(WAIT_TIMEOUT_S)

    def signal(self, number: int) -> None:
        assert self.process is not None
        if self.process.poll() is None:
            self.process.send_signal(number)

    def connect(self, purpose: str) -> Connection:
        """Connect as soon as the worker listens."""
        sock = socket.socket(socket.AF_UNIX)
        self._opened.append(sock)
        sock.settimeout(WAIT_TIMEOUT_S)
        wait_for(
            lambda: sock.connect_ex(str(self._socket)) == 0, WAIT_TIMEOUT_S, "the worker listens"
        )
        connection = Connection(sock)
        connection.send(WorkerHello(purpose))
        return connection

    def lead(self) -> Leader:
        return Leader(self.connect("renewals"))

    def wrote(self, name: str, text: str) -> str:
        """Wait until a program has written a line that begins so."""

        def find() -> str:
            return next((line for line in self.output(name) if line.startswith(text)), "")

        return wait_for(find, WAIT_TIMEOUT_S, f"{name} writes {text}")

    def output(self, name: str, last: int = 100) -> list[str]:
        """What a program has written, with the worker's notes in brackets."""
        connection = self.connect("logs")
        found = []
        connection.send(LogsWanted(name, last=last))
        while payload := connection.receive():
            lines = LOG_LINES.decode(payload).lines
            found += [f"[{line.text}]" if line.is_note else line.text for line in lines]
        return found


@pytest.fixture(params=["keeper", "cgroup"])
def worker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Worker]:
    """A worker that runs, once as on a developer's machine, and once as under systemd."""
    with contextlib.ExitStack() as stack:
        group = stack.enter_context(delegated()) if request.param == "cgroup" else None
        made = Worker(tmp_path, group)
        made.start()
        stack.callback(made.close)
        yield made


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Worker]:
    """A worker that runs as on a developer's machine."""
    made = Worker(tmp_path, None)
    made.start()
    yield made
    made.close()


def is_alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def run(epoch: int, text: str, **task: object) -> RunInstance:
    """An order to run shell text."""
    return RunInstance("web", "0", epoch, 1, Task(command=("/bin/sh", "-c", text), **task))


def test_a_program_runs_until_it_is_stopped(worker: Worker) -> None:
    leader = worker.lead()
    leader.order(run(7, POLITE))
    assert leader.state(7, Phase.RUNNING).why == ""
    worker.wrote("web", "web 7")
    leader.order(StopInstance("web", "0", 7))
    ended = leader.state(7, Phase.ENDED)
    assert (ended.code, ended.was_asked_to_stop) == (5, True)
    lines = worker.output("web")
    assert lines == ["[starts on n1]", "web 7", "bye", "[ended with exit code 5]"]


def test_a_program_that_cannot_start_has_failed(worker: Worker) -> None:
    leader = worker.lead()
    missing = RunInstance("web", "0", 7, 1, Task(command=("no-such-thing",)))
    refused = RunInstance("db", "0", 8, 1, Task(command=("true",), user="nobody"))
    leader.order(missing, refused)
    assert leader.state(7, Phase.ENDED).code == 127
    state = leader.state(8, Phase.ENDED)
    assert state.code == 127
    assert state.why.startswith("nobody is not in [worker] users (")
    assert "no-such-thing" in worker.output("web", last=2)[0]


def test_a_program_runs_while_its_check_succeeds(worker: Worker, tmp_path: Path) -> None:
    leader = worker.lead()
    file = tmp_path / "works"
    health = Health(command=("test", "-e", str(file)), every_s=0.1, failures=1)
    leader.order(run(7, "sleep 1000", health=health))
    leader.state(7, Phase.STARTING)
    file.touch()
    leader.state(7, Phase.RUNNING)
    file.unlink()
    leader.state(7, Phase.ENDED)
    _, why, end = worker.output("web")
    assert why.startswith("[its health check failed 1 times: exit code 1")
    assert end == "[ended with signal 15]"


def test_a_failed_check_stops_nothing_while_the_leader_is_silent(worker: Worker, tmp_path: Path):
    leader = worker.lead()
    file = tmp_path / "works"
    file.touch()
    health = Health(command=("test", "-e", str(file)), every_s=0.1, failures=1)
    leader.order(run(7, "sleep 1000", health=health))
    leader.state(7, Phase.RUNNING)
    file.unlink()
    wait_for(lambda: len(worker.output("web")) > 1, WAIT_TIMEOUT_S, "the check has no verdict")
    assert worker.output("web")[1:] == [
        "[its health check fails, but it runs on until a leader can restart it]"
    ]
    leader.state(7, Phase.ENDED)
    assert worker.output("web")[2].startswith("[its health check failed ")


def test_a_stop_of_the_worker_ends_its_programs_in_order(worker: Worker) -> None:
    leader = worker.lead()
    leader.order(run(7, POLITE))
    leader.state(7, Phase.RUNNING)
    worker.wrote("web", "web 7")
    worker.signal(signal.SIGTERM)
    assert leader.state(7, Phase.ENDED).code == 5
    assert worker.end(0) == 0


def test_a_host_answers_whether_it_can_run_a_program(worker: Worker) -> None:
    leader = worker.lead()
    leader.order(CheckProgram("web", 3, Task(command=("true",), mounts=("/mnt/nas",))))
    renew = leader.until(lambda renew: renew.fits)
    assert [(fit.name, fit.version, fit.why_not) for fit in renew.fits] == [
        ("web", 3, "/mnt/nas is not mounted")
    ]


def test_a_new_worker_says_which_sessions_are_over(alone: Worker) -> None:
    """The last program of a killed worker is gone before the next one is ready."""
    leader = alone.lead()
    leader.order(run(7, STUBBORN))
    leader.state(7, Phase.RUNNING)
    first = leader.until(lambda renew: not renew.is_new)
    pid = int(alone.wrote("web", "pid ").split()[1])
    assert alone.end(signal.SIGKILL) == -signal.SIGKILL
    alone.start()
    second = alone.lead().until(lambda renew: renew.is_new)
    assert second.replaces == (first.session,)
    assert not is_alive(pid)


def test_the_newest_connection_of_the_daemon_counts(alone: Worker) -> None:
    first = alone.connect("renewals")
    second = alone.lead()
    second.until(lambda renew: True)
    while first.receive():
        pass
    second.order()
    second.until(lambda renew: True)


def test_a_reader_follows_the_output(alone: Worker) -> None:
    leader = alone.lead()
    reader = alone.connect("logs")
    reader.send(LogsWanted("web", last=3, follow=True))  # the start may overtake this request
    leader.order(run(7, "echo one; sleep 0.3; echo two; sleep 1000"))
    leader.state(7, Phase.RUNNING)
    found: list[str] = []
    while found != ["starts on n1", "one", "two"]:
        found += [line.text for line in LOG_LINES.decode(reader.receive() or b"").lines]


def test_a_job_gives_each_byte_to_its_reader(worker: Worker) -> None:
    """More than may wait, from a real pipe, and also the last ones."""
    write = "import sys; sys.stdout.buffer.write(bytes(range(256)) * 12_000)"
    leader = worker.lead()
    got = b""
    is_last = False
    errors: list[tuple[int, int]] = []
    leader.order(run(7, f"'{sys.executable}' -c '{write}'; printf end; echo oh >&2", once=True))
    leader.state(7, Phase.RUNNING)
    while not is_last:
        reader = worker.connect("logs")
        reader.send(LogsWanted("web", epoch=7, at=len(got)))
        output = LOG_LINES.decode(reader.receive() or b"").output
        assert output is not None
        assert output.at == len(got)
        got = got + output.data
        is_last = output.is_last
        errors += output.errors
    ((begin, end),) = errors
    assert got[begin:end] == b"oh\n"
    # The whole output would fill the report of a failure.
    written = hashlib.sha256(got[:begin] + got[end:]).digest()
    assert written == hashlib.sha256(bytes(range(256)) * 12_000 + b"end").digest()


def test_the_administrator_changes_what_is_allowed(alone: Worker) -> None:
    leader = alone.lead()
    leader.order(run(7, "sleep 1000"))
    leader.state(7, Phase.RUNNING)
    alone.allow("nobody-is-called-so")
    alone.signal(signal.SIGHUP)
    leader.until(lambda renew: renew.facts.labels == {"user": "nobody-is-called-so"})
    leader.order(run(7, "sleep 1000"), CheckProgram("db", 1, Task(command=("true",))))
    renew = leader.until(lambda renew: renew.fits)
    assert renew.fits[0].why_not == "there is no user nobody-is-called-so"
    assert [state.phase for state in renew.states] == [Phase.RUNNING]


@pytest.mark.thorough
@pytest.mark.parametrize("is_stopped", [True, False], ids=["hanging", "cut off"])
def test_a_program_ends_with_the_lease(alone: Worker, is_stopped: bool) -> None:
    """By the worker, or by the kernel if the worker hangs."""
    leader = alone.lead()
    leader.order(run(7, STUBBORN))
    leader.state(7, Phase.RUNNING)
    pid = int(alone.wrote("web", "pid ").split()[1])
    began = time.monotonic()
    if is_stopped:
        alone.signal(signal.SIGSTOP)
    while is_alive(pid):
        assert time.monotonic() - began < LEASE_S + 0.5
        time.sleep(0.01)


@pytest.mark.thorough
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: it makes a PID namespace")
def test_a_container_ends_with_the_lease_if_its_worker_hangs(tmp_path: Path) -> None:
    worker = Worker(tmp_path, None)
    worker.start("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
    with contextlib.closing(worker):
        leader = worker.lead()
        leader.order(run(7, STUBBORN))
        leader.state(7, Phase.RUNNING)
        assert worker.process is not None
        (first,) = psutil.Process(worker.process.pid).children()
        (hanging,) = first.children()
        hanging.suspend()
        assert worker.process.wait(LEASE_S + 2.0) == 128 + signal.SIGKILL


def test_a_wrong_setting_is_named(tmp_path: Path) -> None:
    worker = Worker(tmp_path, None)
    worker.config.write_text("[worker]\nuser = 1\n")
    worker.start()
    assert worker.end(0) == 2
    assert "there is no such setting" in worker.log.read_text()
