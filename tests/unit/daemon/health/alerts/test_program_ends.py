"""Messages about programs say how they ended, and what they wrote last."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster.health.alerts.program_ends import with_ends
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.health.problems import LINES_MAX, Notice, NoticeKind, Problem, compose
from muster_protocol.programs.member_jobs import MemberJob, job_key
from muster_protocol.programs.records import (
    PROGRAMS,
    Allocation,
    InstanceEnd,
    MemberSchedule,
    Program,
    Task,
    record_bytes,
)
from muster_protocol.types import Severity
from muster_protocol.worker.messages import LogLine
from testkit.program_cluster import ProgramsDaemon


async def alert_lines(
    daemon: ProgramsDaemon, name: str, word: NoticeKind = "began", *, since: float = 0.0
) -> list[str]:
    """The message about a failure of this program."""
    problem = Problem(f"program:{name}", "", Severity.WARNING, f"{name} has failed", "", since)
    read = daemon.cluster.registry.read
    news = await with_ends([Notice(word, problem, 2 * 86_400.0)], daemon.node, read)
    return compose("lan", news).text.splitlines()


@pytest.fixture
async def daemon() -> ProgramsDaemon:
    daemon = ProgramsDaemon()
    job = Program(task=Task(command=("exit", "3", "1"), once=True))
    await daemon.ask("programs.put", name="backup", program=job)
    daemon.run(5.0)
    return daemon


async def test_a_failed_job_shows_its_exit_code_and_its_last_lines(daemon: ProgramsDaemon) -> None:
    end = ["  it ended on h0: exit code 3", "  its last lines:"]
    assert (await alert_lines(daemon, "backup"))[1:] == [*end, "    this is exit 3 1"]
    for lines in daemon.cluster.lines.values():
        epoch = max((line.epoch for _, line in lines), default=0)
        lines += [("backup", LogLine(0.0, "0", epoch, f"\x1b {n}")) for n in range(2 * LINES_MAX)]
    shown = [f"      {n}" for n in range(LINES_MAX, 2 * LINES_MAX)]
    assert (await alert_lines(daemon, "backup"))[1:] == [*end, *shown]


async def test_a_failed_member_shows_the_lines_of_that_run(daemon: ProgramsDaemon) -> None:
    dump = Task(name="dump", command=("dump",), schedule=MemberSchedule(cron="0 3 * * *"))
    ended = InstanceEnd(node=daemon.node.me, epoch=7, code=3)
    job = MemberJob(allocation=Allocation(ended=ended), began_wall=2.0)
    records = StoredRecords(daemon.node)
    await records.write(PROGRAMS + "shop", record_bytes(Program(task=Task(members=(dump,)))))
    await records.write(job_key("shop", "dump"), record_bytes(job))
    texts = {1.0: "dump: yesterday", 2.0: "dump: disk full", 3.0: "db: fine"}
    daemon.cluster.lines[daemon.node.me] = [
        ("shop", LogLine(at, "0", 7, texts[at])) for at in texts
    ]
    end = ["  it ended on h0: exit code 3", "  its last lines:", "    disk full"]
    assert (await alert_lines(daemon, "shop/dump"))[1:] == end


async def test_a_host_that_does_not_answer_holds_up_no_message(daemon: ProgramsDaemon) -> None:
    daemon.down.update(daemon.cluster.names)
    assert (await alert_lines(daemon, "backup"))[2] == (
        "  its last lines are missing here: h0 does not answer"
    )


async def test_a_failed_unit_shows_its_last_lines(daemon: ProgramsDaemon) -> None:
    unit = Program(task=Task(unit="backup.service", once=True))
    await StoredRecords(daemon.node).write(PROGRAMS + "backup", record_bytes(unit))
    assert (await alert_lines(daemon, "backup"))[2:] == [
        "  its last lines:",
        "    this is exit 3 1",
    ]
    for lines in daemon.cluster.lines.values():  # an earlier worker did not collect them
        lines.clear()
    *_, last = await alert_lines(daemon, "backup")
    assert last.endswith("missing here: journalctl -u backup.service, on h0")


async def test_only_a_program_that_runs_well_works_again(daemon: ProgramsDaemon) -> None:
    assert await alert_lines(daemon, "backup", "over") == ["over after 2 days: backup has failed"]
    job = Program(task=Task(command=("exit", "0", "1"), once=True))
    await daemon.ask("programs.put", name="backup", program=job, replace=True)
    daemon.run(5.0)
    assert await alert_lines(daemon, "backup", "over") == ["backup works again, after 2 days"]
    await daemon.ask("programs.remove", name="backup")
    assert await alert_lines(daemon, "backup", "over") == ["over after 2 days: backup has failed"]


@pytest.mark.parametrize("is_job", [False, True])
@pytest.mark.parametrize("act", ["stop", "start", "restart", "replace", "remove"])
@pytest.mark.slow
async def test_what_a_person_has_ended_does_not_work_again(act: str, is_job: bool) -> None:
    daemon = ProgramsDaemon()
    cron = {"cron": "* * * * *", "zone": "UTC"} if is_job else {}
    hangs = Program(task=Task(command=("hangs",), once=is_job), **cron)
    await daemon.ask("programs.put", name="web", program=hangs)
    daemon.run(70.0)
    since = daemon.node.clock.wall()
    daemon.run(70.0)
    if not is_job:
        assert await alert_lines(daemon, "web", "over", since=since) == [
            "web works again, after 2 days"
        ]
    if act == "replace":
        changed = replace(hangs, task=replace(hangs.task, command=("better",)))
        await daemon.ask("programs.put", name="web", program=changed, replace=True)
    else:
        await daemon.ask(f"programs.{'stop' if act == 'start' else act}", name="web")
    daemon.run(5.0)
    if act == "start":
        await daemon.ask("programs.start", name="web")
        daemon.run(5.0)
    assert await alert_lines(daemon, "web", "over", since=since) == [
        "over after 2 days: web has failed"
    ]


async def test_a_host_is_back_if_it_is_there(daemon: ProgramsDaemon) -> None:
    problem = Problem("member", "h1", Severity.ERROR, "h1 has failed", "", 0.0)
    texts = []
    for down in (set(), set(daemon.cluster.names)):
        daemon.down = down
        (news,) = await with_ends(
            [Notice("over", problem, 120.0)], daemon.node, daemon.cluster.registry.read
        )
        texts.append(compose("lan", [news]).text)
    assert texts == ["h1 is back, after 2 min", "over after 2 min: h1 has failed"]
