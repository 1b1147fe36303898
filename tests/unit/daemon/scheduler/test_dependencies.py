"""The leader lets hosts build ahead of time, and the store keeps locks as long as needed."""

from __future__ import annotations

import random
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

from muster.scheduler.handlers.deploy_rights import check_code
from muster_protocol.access.rights import rights_of
from muster_protocol.base.features import Feature
from muster_protocol.control.programs import PutParams
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.dependencies import stored_files, with_digests
from muster_protocol.programs.loading import building
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import (
    CODE,
    AgentCode,
    Artifact,
    Dependencies,
    Program,
    StoredRecord,
    Task,
)
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.checks import Checks
from muster_protocol.scheduler.problems import problems_of_programs
from muster_protocol.scheduler.stored import items
from muster_protocol.types import Severity
from testkit.program_cluster import ProgramsDaemon

AGENT = Task(agent=AgentCode(module="model"), deps=Dependencies())
SERVICE = Task(command=("serve",), deps=Dependencies())


async def put(daemon, task, *, name="app", lock=b"lock", code=b"code", **options):
    program = Program(task=task, **options)
    await daemon.ask("programs.put", name=name, program=program, lock=lock, code=code, replace=True)


async def instance_after(daemon, wait_s):
    daemon.run(wait_s)
    return (await daemon.ask("programs.list")).programs[0].copies[0]


@pytest.mark.parametrize("task", [AGENT, SERVICE], ids=["agent", "service"])
async def test_eligible_hosts_go_on_building_until_the_program_stops(task):
    daemon = ProgramsDaemon()
    checks = daemon.cluster.deps_checks
    await put(daemon, task, on=("h0", "h1"))
    daemon.run(10.0)
    assert {host for host, _ in checks} == {"h0", "h1"}
    checks.clear()
    daemon.run(15.0)
    assert checks == {("h0", "build"), ("h1", "build")}
    await daemon.ask("programs.stop", name="app")
    daemon.run(2.0)
    checks.clear()
    daemon.run(15.0)
    assert not checks


async def test_a_host_with_the_packages_still_imports_an_agent_before_it_takes_over():
    daemon = ProgramsDaemon()
    await put(daemon, AGENT, on=("h0", "h1"), prefer=("h0",))
    daemon.run(15.0)
    daemon.cluster.deps_answers["h1", "full"] = "its model is missing"
    await put(daemon, AGENT, on=("h1",))
    assert (await instance_after(daemon, 10.0)).node == "h0"


async def test_a_note_says_when_no_spare_host_has_the_packages():
    daemon = ProgramsDaemon()
    answers = daemon.cluster.deps_answers
    answers["h1", "build"] = say(Code.BUILD_FAILED, error="no index")
    await put(daemon, SERVICE, prefer=("h0",))
    assert (await instance_after(daemon, 11.0)).note == ""
    answers["h2", "build"] = building(3)
    note = (await instance_after(daemon, 11.0)).note
    assert "h2: installing packages" in note
    assert code_of((await instance_after(daemon, 0.0)).reason) is Code.OTHER
    answers["h2", "build"] = say(Code.BUILD_FAILED, error="no index")
    row = await instance_after(daemon, 11.0)
    assert msgspec.to_builtins(row)["cause"] == {"code": "no-spare"}
    (problem,) = problems_of_programs(await daemon.overview(deadline=0.0), wall=0.0)
    assert problem.severity is Severity.WARNING


async def test_an_instance_waits_for_the_build_of_its_preferred_or_own_host():
    daemon = ProgramsDaemon()
    for lock, prefer, meanwhile in [(b"1", ("h1",), ""), (b"2", (), "h1")]:
        daemon.cluster.deps_answers["h1", "full"] = building(3)
        await put(daemon, SERVICE, lock=lock, prefer=prefer)
        assert (await instance_after(daemon, 10.0)).node == meanwhile
        daemon.cluster.deps_answers.clear()
        instance = await instance_after(daemon, 10.0)
        assert (instance.node, instance.note) == ("h1", "")


@pytest.mark.parametrize("seed", range(3))
async def test_the_store_has_exactly_the_files_of_the_retained_versions(seed):
    rng = random.Random(seed)
    daemon = ProgramsDaemon()
    histories = {}
    for _ in range(60):
        name, task = rng.choice([("agent", AGENT), ("web", SERVICE)])
        if name in histories and rng.random() < 0.1:
            await daemon.ask("programs.remove", name=name)
            del histories[name]
        else:
            lock = b"lock %d" % rng.randrange(9)
            await put(daemon, task, name=name, lock=lock, code=b"code %d" % rng.randrange(9))
            histories[name] = (await daemon.ask("programs.history", name=name)).declarations
        tasks = [row.program.task for rows in histories.values() for row in rows]
        needed = {CODE + digest for task in tasks for digest in stored_files(task)}
        assert {item.key for item in items(daemon.cluster.registry.read, CODE)} == needed


@pytest.mark.parametrize(
    ("task", "lock", "message"),
    [
        (SERVICE, b"", "needs the `lock`"),
        (Task(command=("serve",)), b"lock", "is for a task with `deps`"),
        (Task(unit="web", deps=Dependencies()), b"lock", "only a command or an agent"),
        (Task(command=("a",), directory="/srv", deps=Dependencies()), b"lock", "`directory`"),
    ],
)
async def test_dependencies_that_cannot_work_are_refused(task, lock, message):
    with pytest.raises(UsageError, match=message):
        await put(ProgramsDaemon(), task, lock=lock)


@pytest.mark.parametrize("sent", ["code", "lock"])
def test_a_limited_deploy_sends_each_file_that_its_program_does_not_have(sent):
    caller = SimpleNamespace(rights=rights_of(["deploy:app"]), who="ci")
    before = Program(task=with_digests(SERVICE, code=b"1", lock=b"2"))
    other = Program(task=with_digests(SERVICE, code=b"3", lock=b"4"))
    check_code(caller, before, PutParams(name="app", program=before, **{sent: b"new"}))
    with pytest.raises(Refused, match="by its digest"):
        check_code(caller, before, PutParams(name="app", program=other, **{sent: b"new"}))


DIGEST = "a" * 64
MODEL = Task(command=("serve",), artifacts={"m": Artifact(digest=DIGEST)}, blobs={DIGEST: 9})


@pytest.mark.parametrize("data", ["", "/srv/app"])
async def test_only_eligible_hosts_fetch_an_artifact_once_its_owner_has_uploaded_it(data):
    daemon = ProgramsDaemon()
    task = msgspec.structs.replace(MODEL, data=data)
    await daemon.record_blob("other", DIGEST, 9)
    with pytest.raises(Refused, match="does not have blob"):
        await put(daemon, task, lock=b"")
    await daemon.record_blob("app", DIGEST, 9)
    await put(daemon, task, lock=b"", on=("h0", "h1"))
    daemon.run(25.0)
    assert {host for host, _ in daemon.cluster.deps_checks} == {"h0", "h1"}


def test_an_older_worker_is_never_asked_to_fetch_ahead():
    """It would take the order for a build, and crash on a task without `deps`."""
    stored = SimpleNamespace(programs={"app": StoredRecord(1, Program(task=MODEL))}, drains={})
    for version, expected in [(5, []), (6, ["app"])]:
        facts = SimpleNamespace(labels={}, gpus=())
        knows = partial(Feature.in_worker, version=version)
        renew = SimpleNamespace(
            knows=knows, known_version=version, facts=facts, load=None, is_leaving=False
        )
        assert Checks().of(SimpleNamespace(node="0", renew=renew), "h0", stored) == expected
