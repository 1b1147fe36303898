"""What a host reports while it lacks a blob, and when it deletes one."""

from __future__ import annotations

import os
import pwd
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio

from muster.base.world import TrioClock
from muster.worker.artifacts.fetches import Fetches
from muster.worker.artifacts.file_times import FileTimes
from muster.worker.artifacts.orders import Exit, Order
from muster.worker.artifacts.scrubs import POLL_INTERVAL_S
from muster.worker.host.blob_files import LAYERS, listed
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.instances import ExitStatus, OrderedInstance
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.durable.copies import HostReport, Survey
from muster_protocol.blobs.durable.problems import damage_problems
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import Artifact, Container, PushedImage, Task
from muster_protocol.worker.messages import FILES_VERIFIED, VerifyFiles


def task_of(digit, size=1):
    return Task(artifacts={"m": Artifact(digest=digit * 64)}, blobs={digit * 64: size})


class Host:
    """Its disk holds two blobs."""

    def __init__(self, root):
        self.root = root
        self.has_copy = True
        self.has_blob = AsyncMock(return_value=True)
        self.images = Mock(has=AsyncMock(return_value=False), remove=AsyncMock())
        accounts = Accounts([pwd.getpwuid(os.geteuid()).pw_name])
        commands = Commands(accounts, node="n1", environ={}, secrets=root / "s", environments=root)
        self.fetches = Fetches(
            commands,
            self,
            self.images,
            has_blob=self.has_blob,
            socket="",
            clock=TrioClock(),
            logger=Mock(),
        )

    async def follow(self, command, on_line):
        order = msgspec.json.decode(command.argv[-1], type=Order)
        if order.verifies:
            on_line("damaged")
            return ExitStatus(Exit.REPAIRED if self.has_copy else Exit.DAMAGED)
        if not self.has_copy or len(self.digits()) == 2:
            on_line("no space" if self.has_copy else "no copy")
            return ExitStatus(Exit.NO_SPACE if self.has_copy else Exit.UNREACHABLE)
        await trio.to_thread.run_sync(os.makedirs, f"{order.target}/files")
        if order.layers is not None:
            await trio.to_thread.run_sync(Path(order.target, LAYERS).touch)
        return ExitStatus(Exit.OK)

    def digits(self):
        return "".join(each.digest[0] for each in listed(self.root))

    async def check(self, digit, name="app"):
        return await self.fetches.check(name, int(digit), task_of(digit))

    async def fixes(self):
        """The advice of each problem that its findings cause."""
        frames = AsyncMock(receive=AsyncMock(return_value=encode(VerifyFiles(None))))
        await self.fetches.scrubs.serve(frames)
        found = FILES_VERIFIED.decode(*frames.send.await_args.args)
        report = HostReport(0, damaged=found.damaged, exposed=found.exposed)
        survey = Survey(reports={"n1": report}, electorate=None, names={})
        return [each.next.rpartition(": ")[2] for each in damage_problems(survey, wall=0)]

    def running(self, digit):
        instance = OrderedInstance(RunInstance("app", "0", 1, 1, task_of(digit), {}), print)
        return self.fetches.held_by(instance, print)


@pytest.fixture
async def host(tmp_path, nursery, monkeypatch):
    """Without threads, for which the clock would not wait."""
    inline = AsyncMock(side_effect=lambda function, *args: function(*args))
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    made = Host(tmp_path)
    await nursery.start(made.fetches.run)
    return made


async def test_an_unreachable_blob_is_a_refusal_only_after_a_while_and_is_retried(
    host, autojump_clock
):
    host.has_copy = False
    assert code_of(await host.check("1")) is Code.BUILDING
    await trio.sleep(40)
    assert str(await host.check("1")) == "it cannot fetch the artifact m: no copy"
    host.has_copy = True
    await trio.sleep(30)
    assert host.digits() == "1"


async def test_a_full_host_gives_up_only_idle_versions_of_the_same_program(host, autojump_clock):
    async with host.running("1"):
        assert not await host.check("2")
        assert not await host.check("3")
        assert code_of(await host.check("4", "other")) is Code.FETCH_FAILED
        assert host.digits() == "13"


async def test_a_full_standby_host_keeps_the_serving_version_as_long_as_it_can(
    host, autojump_clock
):
    for digit in "121":
        await trio.sleep(1)
        await host.check(digit)
    assert await host.fetches.check("app", 9, task_of("9", size=2**60))
    assert host.digits() == "12"
    await host.check("3")
    assert host.digits() == "13"


async def test_files_stay_while_a_version_names_them_or_an_instance_runs(host, autojump_clock):
    await host.check("2")
    async with host.running("1"):
        await trio.sleep(100)
        assert host.digits() == "12"
        host.has_blob.return_value = False
        await trio.sleep(20)
        assert host.digits() == "1"
    await trio.sleep(20)
    assert not list(host.root.glob("blobs/*"))


async def test_old_files_are_checked_and_refused_until_they_are_repaired(
    host, autojump_clock, capsys
):
    async with host.running("1"):
        host.has_copy = False
        os.utime(listed(host.root)[0].path, (0, 0))
        await trio.sleep(POLL_INTERVAL_S + 1)
    assert "muster restart app" in capsys.readouterr().out
    assert str(await host.check("1")) == "it cannot fetch the artifact m: damaged"
    host.has_copy = True
    await trio.sleep(POLL_INTERVAL_S)
    assert not await host.check("1")


@pytest.mark.parametrize("has_copy", [False, True])
async def test_a_weekly_finding_is_a_problem_while_it_matters(host, autojump_clock, has_copy):
    unrepaired = [] if has_copy else ["muster blobs app --verify"]
    async with host.running("1"):
        host.has_copy = has_copy
        os.utime(listed(host.root)[0].path, (0, 0))
        assert not await host.fixes()
        await trio.sleep(POLL_INTERVAL_S + 1)
        assert await host.fixes() == (unrepaired or ["muster restart app"])
    assert await host.fixes() == unrepaired
    host.has_blob.return_value = False
    await trio.sleep(20)
    assert not await host.fixes()


@pytest.mark.parametrize("is_new_worker", [False, True])
async def test_only_a_rollback_gives_files_new_times(host, autojump_clock, is_new_worker):
    for digit in "12":
        await host.check(digit)
    good, bad = listed(host.root)
    for wall, directory in enumerate((good, bad), start=1):
        (directory.files / "page").touch()
        directory.touch(wall)
    await host.fetches.check("app", 3, task_of("2"))
    if is_new_worker:
        await FileTimes(TrioClock(), Mock()).follow("app", 4, task_of("1"), [good])
    else:
        await host.fetches.check("app", 4, task_of("1"))
    assert (good.files / "page").stat().st_mtime > (bad.files / "page").stat().st_mtime == 2


async def test_a_pushed_image_leaves_podman_when_no_version_names_it(host, autojump_clock):
    container = Container(image="app", pushed=PushedImage(id="1" * 64, architecture="amd64"))
    assert not await host.fetches.check("app", 1, Task(container=container, blobs={"1" * 64: 1}))
    await trio.sleep(100)
    host.images.remove.assert_not_awaited()
    host.has_blob.return_value = False
    await trio.sleep(20)
    host.images.remove.assert_awaited_once_with(f"localhost/muster-pushed/{'1' * 64}:app")
    assert not host.digits()
