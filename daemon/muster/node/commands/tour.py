"""`make tour`: it shows on three real daemons, step by step, what a cluster does.

Each step has a time limit. A step that fails ends the tour, with an error that names the step.
`sabotage` makes one step fail on purpose, to show that the checks work. It does not change the
check, but the cluster: a node gets the wrong secret, a process is not killed, or a value changes.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from muster.client.blocking import Client
from muster.client.errors import NotQuorate
from muster.client.settings import environment_for
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.errors import LocalError, MusterError

if TYPE_CHECKING:
    pass

KEY: Final = "greeting"
VALUE: Final = b"hello from n1"
PROGRAM: Final = "app"


class Step(msgspec.Struct, frozen=True):
    """One step of the tour. `act` returns the text to print, or raises an error if it fails."""

    name: str
    title: str
    act: Callable[[Tour], str]


class StepFailed(LocalError):
    """A step failed. The message names it."""


class Tour:
    """One tour of one cluster."""

    def __init__(
        self, cluster: LocalCluster, *, say: Callable[[str], None], sabotage: str = ""
    ) -> None:
        """`say` prints a line. `sabotage`: the name of the step to break, "" for none."""
        names = [step.name for step in STEPS]
        if sabotage and sabotage not in names:
            raise LocalError(f"no step is called {sabotage!r}; there are: {', '.join(names)}")
        self.cluster = cluster
        self._say = say
        self._sabotage = sabotage
        self.killed: LocalNode | None = None
        self.killed_at = 0.0

    def run(self) -> None:
        """Run all steps. Errors: StepFailed."""
        for number, step in enumerate(STEPS, start=1):
            self._say(f"{number:2}. {step.title}")
            try:
                text = step.act(self)
            except MusterError as error:
                raise StepFailed(f"step {number} ({step.name}) did not happen: {error}") from error
            for line in text.splitlines():
                self._say(f"      {line}")

    def breaks(self, name: str) -> bool:
        return self._sabotage == name

    # --- steps ------------------------------------------------------------------------------

    def find(self) -> str:
        if self.breaks("find"):
            third = self.cluster.nodes[2]
            wrong = self.cluster.make_secret("another-secret")
            text = third.config_path.read_text(encoding="utf-8")
            third.config_path.write_text(
                text.replace(str(third.secret_file), str(wrong)), encoding="utf-8"
            )
        started = time.monotonic()
        self.cluster.start()
        self._all_see_all()
        leader = self.cluster.wait_for_leader(15.0)
        took = time.monotonic() - started
        return f"all three see each other and follow {leader.name}, {took:.1f} s after their start"

    def status(self) -> str:
        node = self.cluster.nodes[1]
        if self.breaks("status"):
            node.signal(signal.SIGSTOP)
        status = wait_for(lambda: node.query(Client.status), 5.0, "no status")
        if status.verdict != "HEALTHY":
            raise LocalError(f"the verdict is {status.verdict}: {status.reason}")
        return (
            f"{status.verdict}: {status.reason}\n"
            f"leader {status.leader_name}, term {status.term}, cluster {status.cluster[:8]}"
        )

    def write_read(self) -> str:
        first = self.cluster.nodes[0]
        second = self.cluster.nodes[1]
        put(first, KEY, VALUE)
        if self.breaks("write-read"):
            put(self.cluster.nodes[2], KEY, b"something else")
        entry = read(second)
        return f"written through n1, read through n2: {KEY} = {entry.decode()}"

    def kill_leader(self) -> str:
        leader = self.cluster.wait_for_leader(5.0)
        others = [node for node in self.cluster.nodes if node is not leader]
        if self.breaks("failover"):
            others[0].signal(signal.SIGSTOP)
        self.killed = leader
        self.killed_at = time.monotonic()
        leader.kill()
        if self.breaks("failover"):
            others = others[1:]
        new = wait_for(lambda: self.cluster.leader(others), 10.0, "no new leader")
        took = time.monotonic() - self.killed_at
        put(others[-1], "after-failover", b"1")
        wrote = time.monotonic() - self.killed_at
        return (
            f"{leader.name} was killed with SIGKILL; {new.name} leads after {took:.2f} s, "
            f"the first write is acknowledged after {wrote:.2f} s"
        )

    def detection(self) -> str:
        assert self.killed is not None
        name = self.killed.name
        others = [node for node in self.cluster.nodes if node is not self.killed]
        if self.breaks("detection"):
            self.killed.start()
            self._all_see_all()  # a slow start would be detected as a failure
        wait_for(
            lambda: all(state_of(node, name) == "failed" for node in others),
            15.0,
            f"{name} is not shown as failed on both others",
        )
        took = time.monotonic() - self.killed_at
        return f"both other nodes list {name} as failed after {took:.2f} s"

    def still_there(self) -> str:
        others = [node for node in self.cluster.nodes if node is not self.killed]
        if self.breaks("value-survives"):
            with others[0].client() as client:
                client.kv.delete(KEY)
        entry = read(others[0])
        return f"{KEY} = {entry.decode()}"

    def comes_back(self) -> str:
        assert self.killed is not None
        node = self.killed
        started = time.monotonic()
        if not self.breaks("catch-up"):
            node.start()
        other = next(n for n in self.cluster.nodes if n is not node)

        def has_caught_up() -> bool:
            here = node.query(lambda client: client.admin.raft())
            there = other.query(lambda client: client.admin.raft())
            if here is None or there is None:
                return False
            return bool(here.state_fingerprint == there.state_fingerprint and here.leader)

        wait_for(has_caught_up, 15.0, f"{node.name} does not catch up")
        took = time.monotonic() - started
        return f"{node.name} is back after {took:.1f} s, with the same state as {other.name}"

    def stopped(self) -> str:
        node = self._follower()
        if self.breaks("stopped"):
            node.kill()
        else:
            node.stop()
        other = self.cluster.running()[0]
        wait_for(
            lambda: state_of(other, node.name) == "stopped",
            5.0,
            f"{node.name} is not shown as stopped, but as {state_of(other, node.name)}",
        )
        self.killed = node
        return f"{node.name} was stopped with SIGTERM: {other.name} lists it as stopped, not failed"

    def started_again(self) -> str:
        assert self.killed is not None
        if not self.breaks("started-again"):
            self.killed.start()
        self._all_see_all()
        self.cluster.wait_for_leader(10.0)
        return f"{self.killed.name} is alive again on all three"

    def program_moves(self) -> str:
        first = self.cluster.nodes[0]
        able = [first] if self.breaks("program") else self.cluster.nodes
        for node in able:
            node.start_worker()

        def all_are_able() -> bool:
            result = first.query(lambda client: client.programs.list())
            return result is not None and len(result.hosts) == len(able)

        wait_for(all_are_able, 15.0, "not all hosts can run programs")
        arguments = f"run --detach --name {PROGRAM} -- sleep infinity"
        muster(first, *arguments.split())
        (name,) = wait_for(lambda: hosts_running(first), 15.0, f"{PROGRAM} does not run")
        host = next(node for node in self.cluster.nodes if node.name == name)
        other = next(node for node in self.cluster.nodes if node is not host)
        killed_at = time.monotonic()
        host.kill_host()
        (new,) = wait_for(
            lambda: [each for each in hosts_running(other) if each != name],
            30.0,
            f"{PROGRAM} does not run on another host",
        )
        took = time.monotonic() - killed_at
        return (
            f"muster {arguments}: it runs on {name}\n"
            f"{name} was killed with all its processes; {new} runs {PROGRAM} after {took:.1f} s"
        )

    def minority(self) -> str:
        last = self._follower()
        if not self.breaks("minority"):
            self.cluster.wait_for_leader().kill()

        def refused() -> str:
            try:
                put(last, "must-not-be", b"1", timeout_s=3.0)
            except NotQuorate as error:
                return str(error)
            except MusterError:
                return ""
            raise LocalError("a write was acknowledged without a quorum")

        reason = wait_for(refused, 10.0, "the write is not refused")
        status = wait_for(lambda: last.query(Client.status), 5.0, "no status")
        return f"{last.name}, alone: {status.verdict}; a write is refused: {reason}"

    def _all_see_all(self) -> None:
        nodes = self.cluster.nodes
        wait_for(
            lambda: all(sees(node, "alive") == len(nodes) for node in nodes),
            15.0,
            "not all nodes see each other alive",
        )

    def _follower(self) -> LocalNode:
        leader = self.cluster.wait_for_leader(10.0)
        return next(node for node in self.cluster.running() if node is not leader)


STEPS: Final = (
    Step("find", "three daemons find each other and form a cluster", Tour.find),
    Step("status", "muster status sums it up", Tour.status),
    Step("write-read", "one node can read what another one wrote", Tour.write_read),
    Step("failover", "the leader is killed", Tour.kill_leader),
    Step("detection", "the others detect the failure", Tour.detection),
    Step("value-survives", "the value is still there", Tour.still_there),
    Step("catch-up", "the killed node restarts and catches up", Tour.comes_back),
    Step("stopped", "a node is stopped cleanly", Tour.stopped),
    Step("started-again", "the stopped node starts again", Tour.started_again),
    Step("program", "a program moves when its host dies", Tour.program_moves),
    Step("minority", "another node is killed, and the last one refuses to write", Tour.minority),
)  # fmt: skip


def put(node: LocalNode, key: str, value: bytes, timeout_s: float = 10.0) -> None:
    """A strong write through `node`."""
    with node.client(timeout_s) as client:
        client.kv.put(key, value)


def read(node: LocalNode) -> bytes:
    """Read `KEY` through `node`. Errors: LocalError if its value is not `VALUE`."""
    with node.client() as client:
        entry = client.kv.get(KEY)
    value = entry.value if entry is not None else b""
    if value != VALUE:
        raise LocalError(f"read {value!r}, expected {VALUE!r}")
    return value


def muster(node: LocalNode, *argv: str) -> str:
    """Run the command `muster` at `node`. Returns its output. Errors: LocalError if it fails."""
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        "--socket",
        str(node.socket),
        *argv,
    ]
    environment = environment_for(str(node.socket), os.environ)
    done = subprocess.run(  # noqa: S603 (our own interpreter and module)
        command, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise LocalError(done.stderr.strip())
    return done.stdout.strip()


def hosts_running(node: LocalNode) -> list[str]:
    """The names of the nodes that run a program, as `node` knows."""
    result = node.query(lambda client: client.programs.list())
    instances = [instance for row in result.programs for instance in row.copies] if result else []
    return [instance.node for instance in instances if instance.state == "running"]


def sees(node: LocalNode, state: str) -> int:
    """How many members `node` shows in that state."""
    return sum(member.state == state for member in node.query(Client.members) or ())


def state_of(node: LocalNode, name: str) -> str:
    """The state in which `node` lists the member `name`; "" if it does not list it."""
    rows = [member for member in node.query(Client.members) or () if member.name == name]
    return rows[0].state if rows else ""
