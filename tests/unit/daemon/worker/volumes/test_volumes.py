"""Which processes carry a program's volume, and when."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.world import TrioClock
from muster.runtime.lines import Frames
from muster.worker import systemctl
from muster.worker.instances import AddressOnly, ExitStatus, OrderedInstance
from muster.worker.volumes import failed_disks, snapshots, volumes
from muster.worker.volumes.volumes import Volumes
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import encode, frame
from muster_protocol.programs.exchange import (
    CheckProgram,
    DataKnown,
    DataOrder,
    DataStreamWanted,
    HostData,
    RunInstance,
    SentReplica,
)
from muster_protocol.programs.records import LIVE, NO_MARK, DataRules, Task, VolumeVersion
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import DATA_STREAMS, DataStream
from testkit import peer_nodes
from testkit.peer_nodes import until

pytestmark = pytest.mark.slow

A = NodeId("a" * 32)
B = NodeId("b" * 32)
STAND_IN = Path(peer_nodes.__file__).parent / "stand_ins/data_process.py"


class Running(AddressOnly):
    source = 4711


class Host:
    """The volumes of a host, whose daemon connects it with any other one."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory = directory
        self.nursery = nursery
        self.reported: dict[str, HostData] = {}
        self.why_not = ""
        self.requests = 0
        section = WorkerSection(users=("root",), data=("/srv",), data_below=str(directory))
        self.volumes = Volumes(
            section, clock=TrioClock(), report=self.on_report, request_stream=self.want
        )
        self.task = Task(command=("true",), data="/srv/wiki")
        (directory / "srv/wiki").mkdir(parents=True)
        self.answers()

    def answers(self, **answers: Any) -> None:
        (self.directory / "srv/wiki/answers").write_text(json.dumps(answers))

    def asked(self, kind: str) -> list[dict[str, Any]]:
        noted = (self.directory / "srv/wiki/asked").read_text().splitlines()
        return [asked for asked in map(json.loads, noted) if asked.pop("kind") == kind]

    def replicas(self) -> list[SentReplica]:
        return list(self.reported["wiki"].replicas)

    def on_report(self, known: DataKnown) -> None:
        self.reported = {data.name: data for data in known.data}

    def want(self, wanted: DataStreamWanted) -> bool:
        self.requests += 1
        self.nursery.start_soon(self.connect, wanted)
        return True

    async def connect(self, wanted: DataStreamWanted) -> None:
        await self.offer(DataStream(wanted.node, "wiki", b"k" * 32, is_sender=True))

    async def offer(self, stream: DataStream) -> str:
        """What the daemon does. Returns why the worker does not take the connection."""
        here, there = socket.socketpair()
        self.nursery.start_soon(self._take, there)
        async with trio.SocketStream(trio.socket.from_stdlib_socket(here)) as daemon:
            frames = Frames(daemon)
            await frames.send(encode(replace(stream, why_not=self.why_not)))
            answer = DATA_STREAMS.decode(await frames.receive() or b"")
            if not answer.why_not:
                socket.send_fds(here, [b"\0"], [here.fileno()])  # the stand-in does not use it
        return answer.why_not

    async def _take(self, there: socket.socket) -> None:
        async with trio.SocketStream(trio.socket.from_stdlib_socket(there)) as stream:
            with contextlib.suppress(trio.BrokenResourceError):  # the process has ended
                await self.volumes.take_connection(Frames(stream))

    async def run(self, live: Callable[[], Any], order: DataOrder) -> tuple[ExitStatus, bool]:
        instance = OrderedInstance(
            RunInstance("wiki", "0", 12, 1, self.task, data=order), lambda _: None
        )
        instance.started(Running())
        killed = trio.Event()
        ended = await self.volumes.run(instance, live, killed=killed.set)
        return ended, killed.is_set()


@pytest.fixture
def host(tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setattr(snapshots, "COMMAND", (sys.executable, str(STAND_IN)))
    return Host(tmp_path, nursery)


async def test_a_connection_that_nobody_awaits_any_more_is_closed(host: Host) -> None:
    """It was taken for one that brings snapshots, of a volume that may be unknown."""
    here, there = socket.socketpair()
    ours, passed = socket.socketpair()
    with here, ours, passed:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host._take, there)
            here.sendall(frame(encode(DataStream(A, "wiki", is_sender=True)), bytes_max=999))
            await trio.lowlevel.wait_readable(here)
            socket.send_fds(here, [b"\0"], [passed.fileno()])
        passed.close()
        assert ours.recv(1, socket.MSG_DONTWAIT) == b""


async def test_other_hosts_get_snapshots_and_at_the_end_the_last_one(host: Host) -> None:
    order = DataOrder(to=(A,), every_s=60.0)

    async def live() -> ExitStatus:
        assert host.asked("prepare")[0]["term"] == 12
        await until(lambda: len(host.asked("send")) == 2)
        host.volumes.follow("wiki", replace(order, asked=5))
        await until(lambda: host.reported["wiki"].asked == 5)
        host.volumes.follow("wiki", replace(order, to=(A, B), asked=5))
        await until(
            lambda: [instance.mark.number > 0 for instance in host.replicas()] == [True, True]
        )
        host.volumes.follow("wiki", replace(order, to=(A, B), asked=6))
        before = host.replicas()
        await until(
            lambda: all(
                now.mark > former.mark for now, former in zip(host.replicas(), before, strict=True)
            )
        )
        assert await host.offer(DataStream(B, "wiki")) == "wiki runs there"
        return ExitStatus(3)

    assert await host.run(live, order) == (ExitStatus(3), True)
    snapshots = [asked for asked in host.asked("send") if "number" in asked]
    last = {"number": LIVE}
    assert [each for each in snapshots if each["number"] == LIVE] == [last, last]
    assert {each["source"] for each in snapshots if each["number"] < LIVE} == {4711}
    numbers = [each["number"] for each in snapshots if each["number"] < LIVE]
    assert len(set(numbers)) == len(numbers), "two pictures of one moment may differ"
    assert [instance.mark for instance in host.reported["wiki"].replicas] == [
        VolumeVersion(12, LIVE)
    ] * 2


async def test_what_receives_a_volume_ends_before_the_program_starts(host: Host) -> None:
    stream = DataStream(B, "wiki")
    assert await host.offer(stream) == "it has not inspected its volume yet"
    assert await host.volumes.inspect(CheckProgram("wiki", 1, host.task)) == ""
    assert host.reported["wiki"] == HostData("wiki")
    assert await host.offer(stream) == ""
    await until(lambda: len(host.asked("receive")) == 1)
    assert await host.offer(stream) == "", "a newer connection replaces the former one"
    await until(lambda: len(host.asked("receive")) == 2)
    pids = [asked["pid"] for asked in host.asked("receive")]
    assert [psutil.pid_exists(pid) for pid in pids] == [False, True]

    async def live() -> ExitStatus:
        assert not psutil.pid_exists(pids[1])
        assert host.reported["wiki"].mark.term == 12
        return ExitStatus(0)

    await host.run(live, DataOrder())


async def test_a_link_does_not_give_a_volume_to_a_second_program(host: Host) -> None:
    """A parent directory has two names, so the leader sees two volumes."""
    (host.directory / "srv/link").symlink_to(".")
    (host.directory / "srv/other").mkdir()
    (host.directory / "srv/other/answers").write_text("{}")
    assert await host.volumes.inspect(CheckProgram("wiki", 1, host.task)) == ""

    async def live() -> ExitStatus:
        alias = CheckProgram("alias", 1, replace(host.task, data="/srv/link/wiki"))
        assert str(await host.volumes.inspect(alias)).startswith("wiki has its data in ")
        other = CheckProgram("other", 1, replace(host.task, data="/srv/link/other"))
        assert await host.volumes.inspect(other) == ""
        return ExitStatus(0)

    await host.run(live, DataOrder())


async def test_a_program_whose_volume_is_not_ready_does_not_start(host: Host) -> None:
    host.answers(prepare={"why_not": "the disk is full"})
    unused: Any = None
    ended, was_killed = await host.run(unused, DataOrder(to=(A,)))
    assert (ended.why, was_killed) == ("the disk is full", False)
    assert await host.offer(DataStream(B, "wiki")) != "wiki runs there"


@pytest.mark.parametrize("is_over", [False, True])
async def test_a_host_that_does_not_take_the_final_snapshot_is_given_up(
    host: Host, monkeypatch: pytest.MonkeyPatch, is_over: bool
) -> None:
    monkeypatch.setattr(snapshots, "GIVE_UP_AFTER_S" if is_over else "PROGRESS_TIMEOUT_S", 0.1)

    async def live() -> ExitStatus:
        await until(lambda: bool(host.reported["wiki"].replicas))
        (host.directory / "srv/wiki/silent").touch()
        if is_over:
            host.volumes.follow("wiki", None)
        return ExitStatus(0)

    with trio.fail_after(snapshots.PROGRESS_TIMEOUT_S if is_over else 5.0):
        await host.run(live, DataOrder(to=(A,)))
    assert host.reported["wiki"].replicas[0].mark < VolumeVersion(12, LIVE)


async def test_the_final_snapshot_is_sent_again_if_it_does_not_arrive(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "BACKOFF", ExponentialBackoff(0.05, 10.0))

    async def mend() -> None:
        await until(lambda: bool(host.replicas()[0].why_not))
        host.answers()

    async def live() -> ExitStatus:
        await until(lambda: bool(host.replicas()) and host.replicas()[0].mark.number > 0)
        host.answers(send={"why_not": "the connection broke"})
        host.nursery.start_soon(mend)
        return ExitStatus(0)

    await host.run(live, DataOrder(to=(A,)))
    assert host.replicas() == [SentReplica(A, VolumeVersion(12, LIVE))]


async def test_a_host_that_never_takes_the_final_snapshot_does_not_hold_up_the_end(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "BACKOFF", ExponentialBackoff(0.05, 10.0))

    async def live() -> ExitStatus:
        await until(lambda: bool(host.replicas()) and host.replicas()[0].mark.number > 0)
        host.answers(send={"why_not": "the disk is full"})
        return ExitStatus(0)

    with trio.fail_after(snapshots.PROGRESS_TIMEOUT_S):
        await host.run(live, DataOrder(to=(A,), every_s=0.1))
    assert host.replicas()[0].why_not == "the disk is full"


async def test_a_failed_disk_is_not_given_up_while_the_other_host_is_unreachable(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "BACKOFF", ExponentialBackoff(0.01, 0.01))
    monkeypatch.setattr(failed_disks, "_why_unwritable", lambda *_: "Read-only file system")
    check = CheckProgram("wiki", 1, host.task, send=DataOrder(to=(A,)))
    await host.volumes.inspect(check)
    host.why_not = "its musterd does not answer"
    host.answers(send={"why_not": "Input/output error"})
    host.volumes.send([check], host.nursery)
    await until(lambda: host.requests > 2 * volumes.RESCUE_ATTEMPTS)
    assert not host.reported["wiki"].is_unreadable
    host.why_not = ""
    await until(lambda: host.reported["wiki"].is_unreadable)


async def test_only_its_own_failures_count_against_a_failed_disk(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They add up, although the leader names another receiver after each."""
    monkeypatch.setattr(volumes, "BACKOFF", ExponentialBackoff(0.01, 0.01))
    monkeypatch.setattr(volumes, "RESCUE_ATTEMPTS", 2)
    monkeypatch.setattr(failed_disks, "_why_unwritable", lambda *_: "Read-only file system")
    check = CheckProgram("wiki", 1, host.task, send=DataOrder(to=(A,)))
    await host.volumes.inspect(check)
    host.answers(send={"why_not": "No space left on device", "is_remote": True})
    host.volumes.send([check], host.nursery)
    await until(lambda: host.requests > volumes.RESCUE_ATTEMPTS)
    assert not host.reported["wiki"].is_unreadable
    host.volumes.send([], host.nursery)
    monkeypatch.setattr(volumes, "BACKOFF", ExponentialBackoff(3_600.0, 3_600.0))
    host.answers(send={"why_not": "Input/output error"})
    host.volumes.send([replace(check, send=DataOrder(to=(B,)))], host.nursery)
    await until(lambda: host.volumes._disks.failed_rescues["wiki"] == 1)
    host.volumes.send([check], host.nursery)
    await until(lambda: host.reported["wiki"].is_unreadable)


async def test_the_leader_learns_why_a_host_gets_no_snapshots(host: Host) -> None:
    host.why_not = "its muster-worker is older: restart it"

    async def live() -> ExitStatus:
        await until(lambda: bool(host.reported["wiki"].replicas))
        assert host.reported["wiki"].replicas[0].why_not == host.why_not
        host.why_not = ""
        await until(lambda: not host.reported["wiki"].replicas[0].why_not)
        host.why_not = "no connection"
        host.volumes.follow("wiki", DataOrder(to=(A, B)))
        await until(lambda: len(host.reported["wiki"].replicas) == 2)
        return ExitStatus(0)

    await host.run(live, DataOrder(to=(A,)))
    first, second = host.reported["wiki"].replicas
    assert (first.mark, second.mark) == (VolumeVersion(12, LIVE), NO_MARK), (
        "a dead host holds up nothing"
    )


async def test_a_refusal_counts_until_more_data_have_arrived(host: Host) -> None:
    """Otherwise, each new connection would hide it for a moment."""
    host.why_not = "its disk is full"
    host.answers(send={"mark": [0, 0], "missing_bytes": 9})

    async def live() -> ExitStatus:
        await until(lambda: bool(host.reported["wiki"].replicas))
        host.why_not = ""
        await until(lambda: host.replicas()[0].missing_bytes == 9)
        assert host.replicas()[0].why_not == "its disk is full"
        (host.directory / "srv/wiki/silent").touch()
        host.volumes.follow("wiki", None)
        return ExitStatus(0)

    await host.run(live, DataOrder(to=(A,)))


async def test_a_problem_ends_with_its_cause(host: Host) -> None:
    check = CheckProgram("wiki", 1, host.task)
    await host.volumes.inspect(check)
    host.answers(receive={"why_not": "this host takes no files of user www"})
    await host.offer(DataStream(B, "wiki"))
    await until(lambda: bool(host.reported["wiki"].problem))
    for process in host.asked("receive"):
        psutil.Process(process["pid"]).kill()
    await until(lambda: not host.volumes._receiving)
    await host.volumes.inspect(check)
    assert not host.reported["wiki"].problem


async def test_a_directory_set_aside_is_reported_until_somebody_deletes_it(host: Host) -> None:
    kept = host.directory / "aside-1"
    check = CheckProgram("wiki", 1, host.task)
    kept.mkdir()
    host.answers(look={"aside": [[str(kept), 5.0]]})
    await host.volumes.inspect(check)
    host.answers()
    await host.volumes.inspect(check)
    assert host.reported["wiki"].aside
    kept.rmdir()
    await host.volumes.inspect(check)
    assert not host.reported["wiki"].aside


@pytest.mark.parametrize("path", ["/srv/../etc", "/srv2/wiki", "/"], ids=["up", "beside", "above"])
async def test_a_host_takes_only_directories_that_its_administrator_allows(
    host: Host, path: str
) -> None:
    why = await host.volumes.inspect(CheckProgram("wiki", 1, Task(command=("true",), data=path)))
    assert why.startswith(f"{path} is not in [worker] data (/srv): add it in /")
    assert not host.reported


@pytest.mark.parametrize(
    ("user", "units", "users"),
    [("", ("web.service",), None), ("", (), ["root", "root"]), ("www", (), ["www", "root"])],
)
async def test_a_unit_of_root_may_have_files_of_all_users(
    host: Host, monkeypatch: pytest.MonkeyPatch, user: str, units: tuple[str, ...], users: object
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(systemctl, "show", lambda _: {"User": user})
    host.volumes.section = replace(host.volumes.section, units=units)
    await host.volumes.inspect(CheckProgram("wiki", 1, Task(unit="web.service", data="/srv/wiki")))
    assert await host.offer(DataStream(B, "wiki")) == ""
    await until(lambda: bool(host.asked("receive")))
    assert host.asked("receive")[0].get("users") == users


async def test_what_a_host_knows_of_one_volume_does_not_count_for_another(host: Host) -> None:
    await host.volumes.inspect(CheckProgram("wiki", 1, host.task))
    assert host.reported
    assert await host.volumes.inspect(
        CheckProgram("wiki", 2, replace(host.task, data="/elsewhere"))
    )
    assert not host.reported


@pytest.mark.parametrize("is_lasting", [False, True])
async def test_only_a_lasting_obstacle_is_a_problem_at_once(host: Host, is_lasting: bool) -> None:
    host.answers(send={"why_not": "the reason", "is_lasting": is_lasting})

    async def live() -> ExitStatus:
        await until(lambda: bool(host.reported["wiki"].replicas))
        assert host.reported["wiki"].problem == "the reason" * is_lasting
        host.answers()
        host.volumes.follow("wiki", DataOrder(to=(A,), asked=1))
        await until(lambda: host.reported["wiki"].asked == 1)
        assert not host.reported["wiki"].problem
        return ExitStatus(0)

    await host.run(live, DataOrder(to=(A,)))


async def test_a_failed_snapshot_before_a_new_version_is_a_warning(host: Host, monkeypatch) -> None:
    monkeypatch.setattr("muster.worker.volumes.volumes.RETAIN_TIMEOUT_S", 0.0)
    order = DataOrder(rules=DataRules(keep=(24, 0)))
    update = RunInstance("wiki", "0", 12, 2, host.task, data=order)
    instance = OrderedInstance(update, lambda _: None)

    async def live() -> ExitStatus:
        assert "task_digest" not in host.asked("prepare")[0], "older hosts may get the volume"
        assert not await host.volumes.retain_before(instance, update)
        await host.volumes.retain_before(instance, replace(update, marks_versions=True))
        assert "without a snapshot before it: it took" in host.reported["wiki"].warning
        return ExitStatus(0)

    assert await host.run(live, order) == (ExitStatus(0), True)


async def test_a_link_does_not_give_away_the_volume_of_a_stopped_program(host: Host) -> None:
    """This worker has never heard of that program, as after a reboot."""
    (host.directory / "srv/link").symlink_to(".")
    alias = replace(host.task, data="/srv/link/wiki")
    check = CheckProgram("alias", 1, alias, other_volumes={"wiki": host.task.volume})
    assert str(await host.volumes.inspect(check)).startswith("wiki has its data in ")
    check = CheckProgram("wiki", 1, host.task, other_volumes={"shop": ("/srv/link/shop",)})
    assert await host.volumes.inspect(check) == ""
