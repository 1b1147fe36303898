"""The control methods of programs, on the model of hosts and leaders."""

from __future__ import annotations

import contextlib
import copy
from types import SimpleNamespace
from typing import Any

import pytest

from muster.agents.handlers import stored_tasks
from muster.agents.handlers.calls import AgentHandlers
from muster.control.cli.render import Table
from muster.scheduler import move_history as migration
from muster.scheduler.commands import program_views
from muster.store.handlers.keys import StoreHandlers
from muster_protocol.agents.link import PARAMS, AgentCall, CallOutcome
from muster_protocol.agents.planned import FORGET, plan
from muster_protocol.agents.state import SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.programs import AgentCallParams, CallResult, ProgramRow
from muster_protocol.control.store import KvListParams
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.records import (
    CLUSTER,
    CODE,
    DECODERS,
    ENTRIES,
    PROGRAMS,
    PROGRAMS_MAX,
    STATES,
    UNDO,
    AgentCode,
    Allocation,
    DataRules,
    Health,
    Program,
    Task,
    entries_of,
    record_bytes,
)
from muster_protocol.programs.schedule import delay_of
from muster_protocol.scheduler.overview import InstanceView, Overview
from muster_protocol.scheduler.problems import WAITING_S, problems_of_programs
from muster_protocol.scheduler.secret_files import contents
from muster_protocol.scheduler.starting_hosts import NO_WORKER_TAG
from muster_protocol.store.commands import Get, List, Put
from muster_protocol.store.versions import MemberVersion
from testkit.program_cluster import KEYS, ME, ProgramsDaemon

SERVE = ("serve",)
ASKED = ("secrets", "replace", "restart", "dry_run", "takes_address")
"""Parameters of `programs.put` that are no part of the program."""


@pytest.fixture
def daemon() -> ProgramsDaemon:
    return ProgramsDaemon()


async def put(daemon: ProgramsDaemon, name: str = "web", *command: str, **more: Any) -> Any:
    """Declare a program. `task__...`: a field of its task."""
    task = {k.removeprefix("task__"): v for k, v in more.items() if k.startswith("task__")}
    asked = {k: more[k] for k in ASKED if k in more}
    rest = {k: v for k, v in more.items() if k not in asked and not k.startswith("task__")}
    program = Program(task=Task(command=command or SERVE, **task), **rest)
    return await daemon.ask("programs.put", name=name, program=program, **asked)


async def row(daemon: ProgramsDaemon, name: str = "web") -> ProgramRow:
    (found,) = (await daemon.ask("programs.list", name=name)).programs
    return found


async def output(daemon: ProgramsDaemon, name: str = "web") -> list[str]:
    return [line.text for line in await daemon.ask("programs.logs", name=name)]


# --- declarations ---------------------------------------------------------------------------------


async def test_a_program_claims_no_address_of_another_one(daemon: ProgramsDaemon) -> None:
    """Two programs of an earlier release may have one address. Both can still be changed."""
    address = {"task__address": "192.0.2.9/24"}
    await put(daemon, **address)
    with pytest.raises(UsageError, match=r"192\.0\.2\.9 belongs to web"):
        await put(daemon, "db", **address)
    await put(daemon, "db", takes_address=True, **address)
    for name in ("web", "db"):
        assert (await put(daemon, name, "new", replace=True, **address)).outcome == "changed"


async def test_receivers_of_email_wait_for_a_release_that_keeps_them(
    daemon: ProgramsDaemon,
) -> None:
    result = await put(daemon, email_to=("dba@example.org",))
    assert result.note.startswith("smtp in [alerts] is not set")
    daemon.node.cluster_version = lambda: 2
    daemon.node.store().configuration = None
    daemon.node.speakers = lambda _: [MemberVersion("h1", 2)]
    with pytest.raises(Refused, match=r"needs cluster version 3, .* h1 runs an older release"):
        await put(daemon, "db", email_to=("dba@example.org",))


@pytest.mark.parametrize("newest", [4, 5], ids=["older release", "version held back"])
async def test_several_directories_wait_for_the_cluster_version(
    daemon: ProgramsDaemon, newest: int
) -> None:
    daemon.node.cluster_version = lambda: 4
    daemon.node.store().configuration = None
    daemon.node.speakers = lambda _: [MemberVersion("h1", newest), MemberVersion("h2", None)]
    with pytest.raises(Refused, match="cluster version 5, but the cluster uses 4"):
        await put(daemon, task__data="/srv/a", task__more_data=("/srv/b",))


async def test_a_program_runs_and_is_shown(daemon: ProgramsDaemon) -> None:
    assert (await put(daemon)).outcome == "created"
    daemon.run(5.0)
    shown = await daemon.ask("programs.list")
    (copy,) = shown.programs[0].copies
    assert (shown.programs[0].state, copy.state, copy.node) == ("running", "running", copy.node)
    assert copy.address == f"10.0.0.{copy.node[1:]}"
    assert copy.age_s > 3.0
    assert {host.name: host.copies for host in shown.hosts} == {
        "h0": copy.node == "h0",
        "h1": copy.node == "h1",
        "h2": copy.node == "h2",
    }
    assert daemon.audited == ["run"]


async def test_a_taken_name_is_refused_unless_the_program_may_be_replaced(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon)
    with pytest.raises(Refused, match="there is a program 'web' already"):
        await put(daemon, "web", "other")
    assert (await put(daemon, replace=True)).outcome == "unchanged"
    changed = await put(daemon, "web", "other", replace=True, replicas=2)
    assert (changed.outcome, changed.changes) == ("changed", ["replicas", "command"])


async def test_what_can_never_work_is_refused(daemon: ProgramsDaemon) -> None:
    with pytest.raises(UsageError, match="name its `image` or `unit`"):
        await put(daemon, "db", "docker", "run", "postgres")
    assert not (await daemon.ask("programs.list")).programs


@pytest.mark.parametrize("option", ["on", "prefer"])
async def test_a_misspelt_node_is_refused(daemon: ProgramsDaemon, option: str) -> None:
    with pytest.raises(Refused, match="there is no member 'h22'"):
        await put(daemon, **{option: ("h1", "h22")})
    assert not (await daemon.ask("programs.list")).programs


async def test_a_dry_run_changes_nothing(daemon: ProgramsDaemon) -> None:
    revision = daemon.cluster.registry.revision
    assert (await put(daemon, dry_run=True)).outcome == "created"
    assert daemon.cluster.registry.revision == revision


async def test_a_replaced_program_starts_again_only_if_its_task_changed(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon)
    daemon.run(5.0)
    first = (await row(daemon)).copies[0].epoch
    await put(daemon, replace=True, prefer=("h2",))
    daemon.run(5.0)
    assert (await row(daemon)).copies[0].epoch == first
    assert (await put(daemon, replace=True, prefer=("h2",), restart=True)).outcome == "restarted"
    daemon.run(5.0)
    assert (await row(daemon)).copies[0].epoch > first


async def test_a_removed_program_does_not_live_on_in_a_new_one(daemon: ProgramsDaemon) -> None:
    await put(daemon, "web", "old")
    daemon.run(5.0)
    await daemon.ask("programs.remove", name="web")
    await put(daemon, "web", "new")
    daemon.run(5.0)
    assert await output(daemon) == ["this is new"]


async def test_a_removed_program_leaves_its_output(daemon: ProgramsDaemon) -> None:
    await put(daemon, "web", "old")
    daemon.run(5.0)
    await daemon.ask("programs.restart", name="web")
    daemon.run(5.0)
    assert await output(daemon) == ["this is old"] * 2, "a restart hides nothing"
    await daemon.ask("programs.remove", name="web")
    assert await output(daemon) == ["this is old"] * 2


async def test_output_names_the_hosts_that_are_down(daemon: ProgramsDaemon) -> None:
    host = daemon.cluster.hosts[2]
    daemon.down.add(host.node)
    with pytest.raises(Refused, match="there is no program 'web'"):
        await output(daemon)
    await put(daemon)
    (note,) = await daemon.ask("programs.logs", name="web")
    assert (note.node, note.is_note) == ("h2", True)
    assert "missing here: it is down" in note.text
    daemon.is_quorate = False
    assert len(await output(daemon)) == 1


async def test_the_number_of_programs_is_limited(
    daemon: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert PROGRAMS_MAX > 1
    monkeypatch.setattr("muster.scheduler.handlers.declarations.PROGRAMS_MAX", 1)
    await put(daemon)
    with pytest.raises(Refused, match="a cluster has at most 1 programs"):
        await put(daemon, "more")
    await put(daemon, replace=True, replicas=2)


async def test_the_limit_of_programs_holds_on_a_node_whose_replica_is_behind(
    daemon: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.scheduler.handlers.declarations.PROGRAMS_MAX", 2)
    await put(daemon)
    monkeypatch.setattr(
        type(daemon.node.store()), "applied", copy.deepcopy(daemon.cluster.registry)
    )
    await put(daemon, "second")
    with pytest.raises(Refused, match="a cluster has at most 2 programs"):
        await put(daemon, "third")


async def test_listings_of_keys_leave_the_records_out(daemon: ProgramsDaemon) -> None:
    await put(daemon)
    daemon.cluster.change(Put("a", b"1"))
    store = StoreHandlers(daemon.node, audit=None)
    listed = await store.kv_list(KvListParams(), ME)
    assert [entry.key for entry in listed.entries] == ["a"]


# --- secret files ---------------------------------------------------------------------------------


def files(daemon: ProgramsDaemon, *names: str) -> dict[str, bytes]:
    secrets_id = daemon.cluster.stored().programs["web"].record.secrets_id
    return contents(KEYS, "web", names, daemon.cluster.registry.read, secrets_id)


async def test_secret_files_are_sealed_and_a_new_content_starts_the_program_again(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon, secrets={"password": b"hunter2", "key": b"k"})
    assert files(daemon, "password", "key") == {"password": b"hunter2", "key": b"k"}
    assert not any(b"hunter2" in record_bytes(command) for command in daemon.cluster.log)
    version = (await row(daemon)).program.version
    same = await put(daemon, secrets={"password": b"hunter2", "key": b"k"}, replace=True)
    assert same.outcome == "unchanged"
    other = await put(daemon, secrets={"password": b"other", "key": b"k"}, replace=True)
    assert (other.outcome, other.changes) == ("changed", ["secrets"])
    assert (await row(daemon)).program.version > version
    assert files(daemon, "password") == {"password": b"other"}


async def test_secret_files_go_with_their_program(daemon: ProgramsDaemon) -> None:
    def stored() -> list[str]:
        return [key for key in daemon.cluster.registry.capture().keys if "secrets" in key]

    await put(daemon, secrets={"a": b"1", "b": b"2"})
    await put(daemon, secrets={"b": b"2"}, replace=True)
    for replicas in range(2, 6):  # until the history has no version with both
        assert len(stored()) == 2
        await put(daemon, secrets={"b": b"2"}, replace=True, replicas=replicas)
    assert [key[-2:] for key in stored()] == ["/b"]
    await daemon.ask("programs.remove", name="web")
    assert stored() == []


# --- stop, start, move ----------------------------------------------------------------------------


async def test_a_stopped_program_ends_and_starts_again(daemon: ProgramsDaemon) -> None:
    await put(daemon)
    daemon.run(5.0)
    await daemon.ask("programs.stop", name="web")
    daemon.run(3.0)
    assert (await row(daemon)).state == "stopped"
    assert not daemon.cluster.running()
    await daemon.ask("programs.start", name="web")
    daemon.run(3.0)
    assert (await row(daemon)).state == "running"


async def test_a_start_of_what_runs_changes_nothing_and_a_restart_does(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon)
    daemon.run(5.0)
    first = (await row(daemon)).copies[0].epoch
    await daemon.ask("programs.start", name="web")
    daemon.run(3.0)
    assert (await row(daemon)).copies[0].epoch == first
    await daemon.ask("programs.restart", name="web")
    daemon.run(3.0)
    assert (await row(daemon)).copies[0].epoch > first


async def test_a_program_with_a_schedule_waits_for_it_and_runs_when_asked(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon, "backup", "exit", "3", "1", cron="0 3 * * *", zone="Europe/Berlin")
    daemon.run(5.0)
    shown = await row(daemon, "backup")
    assert (shown.state, shown.next_wall) == ("scheduled", 2 * 3600.0), "3 o'clock in Berlin"
    assert not daemon.cluster.lines
    await daemon.ask("programs.start", name="backup")
    daemon.run(5.0)
    shown = await row(daemon, "backup")
    assert shown.state == "scheduled"
    assert shown.copies[0].ended.code == 3


@pytest.mark.slow
async def test_a_held_schedule_stays_held_when_it_is_declared_again(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon, "backup", "exit", "0", "1", cron="* * * * *", delay_s=40.0)
    assert (await row(daemon, "backup")).next_wall % 60 == delay_of("backup", 40.0)
    await daemon.ask("programs.hold", name="backup")
    again = await put(
        daemon, "backup", "exit", "0", "1", cron="* * * * *", delay_s=40.0, replace=True
    )
    assert again.outcome == "unchanged"
    assert again.note == "the schedule of backup is still held: muster resume backup"
    daemon.run(200.0)
    shown = await row(daemon, "backup")
    assert (shown.state, shown.next_wall, shown.copies[0].ended) == ("scheduled", None, None)
    await daemon.ask("programs.hold", name="backup", is_held=False)
    daemon.run(120.0)
    assert (await row(daemon, "backup")).copies[0].ended.code == 0


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_restart_does_not_run_a_held_job(daemon: ProgramsDaemon, is_stopped: bool) -> None:
    await put(daemon, "backup", "exit", "0", "1", cron="@daily")
    await daemon.ask("programs.hold", name="backup")
    if is_stopped:
        await daemon.ask("programs.stop", name="backup")
    assert "is held" in (await daemon.ask("programs.restart", name="backup")).message
    daemon.run(5.0)
    assert (await row(daemon, "backup")).copies[0].ended is None
    await daemon.ask("programs.start", name="backup")
    daemon.run(5.0)
    assert (await row(daemon, "backup")).copies[0].ended.code == 0


async def test_a_stopped_schedule_runs_when_asked(daemon: ProgramsDaemon) -> None:
    await put(daemon, "backup", "exit", "3", "1", cron="@daily")
    await daemon.ask("programs.stop", name="backup")
    daemon.run(5.0)
    await daemon.ask("programs.start", name="backup")
    daemon.run(5.0)
    shown = await row(daemon, "backup")
    assert (shown.state, shown.copies[0].ended.code) == ("scheduled", 3)


async def test_a_run_that_was_asked_for_needs_no_time_zone(daemon: ProgramsDaemon) -> None:
    task = Task(command=("exit", "0", "60"), once=True)
    program = Program(task=task, cron="0 3 * * *", zone="Mars/Base")  # other hosts may know it
    daemon.cluster.change(Put(PROGRAMS + "backup", record_bytes(program)))
    daemon.run(5.0)
    (copy,) = (await row(daemon, "backup")).copies
    assert (copy.state, copy.note) == ("waiting", "time zone 'Mars/Base' is unknown here")
    await daemon.ask("programs.start", name="backup")
    daemon.run(5.0)
    assert (await row(daemon, "backup")).state == "running"


async def test_a_planned_run_ends_before_the_program_changes(daemon: ProgramsDaemon) -> None:
    await put(daemon, "backup", "exit", "0", "20", cron="@daily")
    await daemon.ask("programs.start", name="backup")
    daemon.run(5.0)
    running = (await row(daemon, "backup")).copies[0]
    assert running.state == "running"
    await put(daemon, "backup", "exit", "7", "1", cron="@daily", replace=True)
    daemon.run(20.0)
    ended = (await row(daemon, "backup")).copies[0].ended
    assert (ended.epoch, ended.code) == (running.epoch, 0)


async def test_moves_report_what_cannot_leave_its_host_now(daemon: ProgramsDaemon) -> None:
    history = migration.spec(daemon.node).factory()
    daemon.node.move_history = lambda: history
    await put(daemon)
    daemon.run(5.0)
    await put(daemon, "web", "missing", replace=True)
    daemon.run(5.0)
    waiting = (await daemon.ask("programs.moves")).waiting
    assert waiting["web"].startswith("no host can run the wanted version")
    await put(daemon, replace=True)
    daemon.run(5.0)
    assert (await daemon.ask("programs.moves")).waiting == {}


@pytest.mark.parametrize("words", [(), ("web", "slow", "5")])
async def test_a_program_moves_to_the_host_that_was_named(
    daemon: ProgramsDaemon, words: tuple[str, ...]
) -> None:
    """A move waits for a host that takes long to check the program."""
    await put(daemon, *words)
    daemon.run(10.0)
    here = (await row(daemon)).copies[0].node
    there = next(name for name in ("h0", "h1") if name != here)
    await daemon.ask("programs.move", name="web", to=there)
    daemon.run(10.0)
    assert (await row(daemon)).copies[0].node == there


async def test_a_move_that_cannot_happen_is_refused_with_the_reason(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon, on=("h0",))
    await put(daemon, "many", replicas=2)
    await put(daemon, "all", everywhere=True)
    await put(daemon, "job", task__once=True)
    await put(daemon, "old")
    await daemon.ask("programs.stop", name="old")
    daemon.idle["h3"] = {}
    daemon.run(5.0)
    for name, to, error, why in (
        ("web", "h1", Refused, "h1 cannot run web: it may run on h0 only"),
        ("web", "h3", Refused, "h3 cannot run web: no worker runs there"),
        ("web", "h9", Refused, "there is no member 'h9'"),
        ("old", "h1", Refused, "old is stopped: muster start old"),
        ("nothing", "h1", Refused, "there is no program 'nothing'"),
        ("many", "h1", UsageError, "which instance of many? It has 0, 1"),
        ("all", "h1", Refused, "all runs on every host"),
        ("job", "h1", Refused, "job ends where it runs, because it is a job"),
    ):
        with pytest.raises(error) as refused:
            await daemon.ask("programs.move", name=name, to=to)
        assert str(refused.value) == why


@pytest.mark.parametrize("method", ["stop", "start", "restart", "remove", "explain", "logs"])
async def test_a_program_that_does_not_exist_is_not_found(
    daemon: ProgramsDaemon, method: str
) -> None:
    with pytest.raises(Refused, match="there is no program 'web'") as refused:
        await daemon.ask(f"programs.{method}", name="web")
    assert refused.value.reason == "not-found"


async def test_somebody_elses_change_at_the_same_time_is_kept(daemon: ProgramsDaemon) -> None:
    await put(daemon)
    store = daemon.node.store()
    submit = store.submit

    async def with_another(command: Any, **more: Any) -> Any:
        store.submit = submit
        result = await submit(command, **more)
        await put(daemon, replace=True, replicas=2)  # after the first read
        return result

    store.submit = with_another
    await daemon.ask("programs.stop", name="web")
    program = (await row(daemon)).program
    assert (program.is_wanted, program.replicas) == (False, 2)


# --- reasons --------------------------------------------------------------------------------------


async def test_explain_waits_for_the_hosts_and_names_their_reasons(daemon: ProgramsDaemon) -> None:
    await put(daemon, "web", "missing", on=("h0", "h1"), cron="@daily")
    explained = await daemon.ask("programs.explain", name="web")
    assert {choice.name: choice.why_not for choice in explained.choices} == {
        "h0": "there is no program `missing`",
        "h1": "there is no program `missing`",
        "h2": "it may run on h0, h1 only",
    }


async def test_a_program_that_no_host_can_run_waits_and_says_why(daemon: ProgramsDaemon) -> None:
    await put(daemon, "web", "missing")
    daemon.run(5.0)
    shown = await row(daemon)
    assert shown.state == "waiting"
    assert shown.copies[0].note == "no host can run it: there is no program `missing`"
    assert shown.copies[0].cause.code == "no-host"


async def troubles(daemon: ProgramsDaemon) -> list[str]:
    overview = await daemon.overview(deadline=0.0)
    found = problems_of_programs(overview, wall=daemon.node.clock.wall())
    return [f"{each.severity.value}: {each.text}" for each in found]


@pytest.mark.slow
async def test_the_list_of_troubles_says_what_programs_wait_for(daemon: ProgramsDaemon) -> None:
    await put(daemon)
    await put(daemon, "nightly", cron="@daily")
    daemon.run(5.0)
    assert await troubles(daemon) == []
    await put(daemon, "job", "exit", "1", "1", task__once=True)
    await put(daemon, "p0", "missing", replicas=2)
    daemon.run(5.0)
    why = "p0: no host can run it: there is no program `missing`"
    assert await troubles(daemon) == ["warning: the job job has failed", f"info: {why}"]
    daemon.run(WAITING_S)
    assert await troubles(daemon) == ["warning: the job job has failed", f"error: {why}"]


async def test_a_failing_health_check_has_its_reason(daemon: ProgramsDaemon) -> None:
    await put(daemon, "web", "sick", task__health=Health(target="127.0.0.1:80"))
    daemon.run(5.0)
    (copy,) = (await row(daemon)).copies
    assert (copy.state, copy.note) == (
        "starting",
        "waiting for its health check (so far: Connection refused)",
    )
    assert await troubles(daemon) == [f"info: web: {copy.note}"]


async def test_a_program_says_that_its_host_has_no_worker(daemon: ProgramsDaemon) -> None:
    daemon.idle = {"h3": {NO_WORKER_TAG: ""}, "h4": {}}
    await put(daemon, on=("h3",))
    daemon.run(3.0)
    why = "(h0, h1, h2: it may run on h3 only; h3: no worker runs there)"
    assert (await row(daemon)).copies[0].note == f"no host can run it {why}"
    explained = await daemon.ask("programs.explain", name="web")
    reasons = {choice.name: choice.why_not for choice in explained.choices}
    assert reasons["h3"] == reasons["h4"] == "no worker runs there"


async def test_an_instance_on_a_dead_host_does_not_start(daemon: ProgramsDaemon) -> None:
    """The leader waits for the end of the lease. A new one has not even heard of the instance."""
    await put(daemon)
    daemon.run(5.0)
    host = (await row(daemon)).copies[0].node
    daemon.down = {member.id for member in daemon.members() if member.name == host}
    (copy,) = (await row(daemon)).copies
    assert (copy.state, copy.node, copy.note) == ("running", host, "musterd does not answer there")
    workers = daemon.cluster.leader.director.worker_sessions.workers
    del workers[next(session for session in workers if workers[session].node in daemon.down)]
    (copy,) = (await row(daemon)).copies
    assert (copy.state, copy.node, copy.note) == ("waiting", host, "musterd does not answer there")


async def test_a_host_that_is_down_is_explained(daemon: ProgramsDaemon) -> None:
    daemon.idle = {"h3": {}}
    daemon.down.add(daemon.members()[-1].id)
    await put(daemon)
    explained = await daemon.ask("programs.explain", name="web")
    assert explained.choices[-1].name == "h3"
    assert explained.choices[-1].why_not == "musterd does not answer there"


async def test_hosts_can_be_explained_for_a_program_that_runs_everywhere(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon, everywhere=True, on=("h0", "h1"))
    daemon.run(5.0)
    explained = await daemon.ask("programs.explain", name="web")
    assert {choice.name: choice.why_not for choice in explained.choices} == {
        "h0": "",
        "h1": "",
        "h2": "it may run on h0, h1 only",
    }
    await put(daemon, "x", "missing", everywhere=True)
    daemon.run(5.0)
    notes = sorted(copy.note for copy in (await row(daemon, "x")).copies)
    assert notes == [f"h{n} cannot run it: there is no program `missing`" for n in range(3)]


@pytest.mark.parametrize(("code", "state"), [(0, "done"), (3, "failed")])
async def test_a_job_keeps_its_exit_code(daemon: ProgramsDaemon, code: int, state: str) -> None:
    await put(daemon, "job", "exit", str(code), "1", task__once=True)
    daemon.run(5.0)
    shown = await row(daemon, "job")
    assert (shown.state, shown.copies[0].ended.code) == (state, code)


# --- hosts ----------------------------------------------------------------------------------------


async def test_a_drained_host_is_emptied_until_it_is_wanted_again(daemon: ProgramsDaemon) -> None:
    await put(daemon, prefer=("h1",))
    daemon.run(5.0)
    assert (await row(daemon)).copies[0].node == "h1"
    await daemon.ask("hosts.drain", node="h1")
    daemon.run(5.0)
    shown = await daemon.ask("programs.list")
    host = next(host for host in shown.hosts if host.name == "h1")
    assert (host.copies, host.is_drained) == (0, True)
    assert shown.programs[0].state == "running"
    assert "takes programs again" in (await daemon.ask("hosts.undrain", node="h1")).message
    assert "was not drained" in (await daemon.ask("hosts.undrain", node="h1")).message


async def test_a_drain_until_the_next_boot_ends_with_it(daemon: ProgramsDaemon) -> None:
    await daemon.ask("hosts.drain", node="h1", until_boot=True)

    async def drained() -> list[str]:
        shown = await daemon.ask("programs.list")
        return [host.name for host in shown.hosts if host.is_drained]

    assert await drained() == ["h1"]
    daemon.cluster.reboot(daemon.cluster.hosts[1])
    daemon.run(15.0)
    assert await drained() == []


async def test_programs_from_a_backup_wait_until_an_operator_resumes_them(
    daemon: ProgramsDaemon,
) -> None:
    await put(daemon)
    daemon.cluster.change(Put(CLUSTER, b"d" * 32))  # they ran in that one
    await put(daemon, "more")
    daemon.run(5.0)
    assert (await daemon.ask("programs.list")).is_held
    assert (await row(daemon, "more")).state == "waiting"
    await daemon.ask("programs.resume")
    daemon.run(15.0)
    assert (await row(daemon, "more")).state == "waiting", "an extended lease may still last"
    daemon.run(20.0)
    assert (await row(daemon, "more")).state == "running"


# --- output ---------------------------------------------------------------------------------------


async def test_output_of_all_hosts_comes_in_its_order(daemon: ProgramsDaemon) -> None:
    await put(daemon)
    daemon.run(5.0)
    here = (await row(daemon)).copies[0].node
    there = next(name for name in ("h0", "h1") if name != here)
    await daemon.ask("programs.move", name="web", to=there)
    daemon.run(5.0)
    lines = await daemon.ask("programs.logs", name="web")
    assert [line.node for line in lines] == [here, there]
    (last,) = await daemon.ask("programs.logs", name="web", last=1)
    assert last == lines[1]
    daemon.is_quorate = False
    assert await daemon.ask("programs.logs", name="web") == lines
    assert await output(daemon, "silent") == [], "it may exist, and has written nothing"


async def test_rollback_leads_to_a_version_that_has_run(daemon: ProgramsDaemon) -> None:
    async def declare(module: str) -> Program:
        program = Program(task=Task(agent=AgentCode(module=module)))
        await daemon.ask("programs.put", name="counter", program=program, replace=True)
        stored: Any = daemon.cluster.registry.read(Get(PROGRAMS + "counter"))
        return DECODERS[PROGRAMS].decode(stored.entry.value)

    await declare("good")
    saved = SavedState(epoch=1, code="good:", state=b"\x80")
    daemon.cluster.change(Put(STATES + "counter", encode(saved)))
    await declare("bad")  # it cannot read the state, so the first one goes on
    await declare("mended")
    undo: Any = daemon.cluster.registry.read(Get(UNDO + "counter"))
    assert DECODERS[PROGRAMS].decode(undo.entry.value).task.agent.module == "good"


@pytest.mark.slow
async def test_a_class_with_keys_is_one_program_for_users(
    daemon: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    def states(*keys: str) -> list[str]:
        for key in keys:
            daemon.cluster.change(Put(f"{STATES}{key}", b"state"))
            daemon.cluster.change(Put(f"{entries_of(key)}a", b"entry"))
        found = []
        for prefix, end in ((STATES, ""), (ENTRIES, "\0a")):
            stored: Any = daemon.cluster.registry.read(List(prefix))
            names = (entry.key.removeprefix(prefix) for entry in stored.entries)
            found.append([name.removesuffix(end) for name in names])
        assert found[0] == found[1], "entries go with their state"
        return found[0]

    async def declare(module: str) -> None:
        program = Program(task=Task(agent=AgentCode(module=module, keyed=True)))
        await daemon.ask("programs.put", name="cart", program=program, replace=True)
        daemon.run(10.0)

    await declare("cart")
    states("cart/17/anna", "cart/17/ben", "cart/3/an/item", "carts", "carts/1")
    found = await daemon.ask("programs.list")
    (cart,) = found.programs
    assert (cart.state, cart.agents) == ("running", 3)
    assert [(copy.node, copy.copy, copy.state) for copy in cart.copies] == [
        (name, "", "running") for name in ("h0", "h1", "h2")
    ]
    assert [host.copies for host in found.hosts] == [1, 1, 1]
    *_, table = program_views.programs(found)
    assert isinstance(table, Table)
    assert [[*line[:3], line[-1]] for line in table.rows] == [
        ["cart", "running", "h0, h1, h2", "3 agents"]
    ]
    with pytest.raises(Refused, match="cart is on all its hosts"):
        await daemon.ask("programs.move", name="cart")
    await declare("basket")
    undo: Any = daemon.cluster.registry.read(Get(UNDO + "cart"))
    assert DECODERS[PROGRAMS].decode(undo.entry.value).task.agent.module == "cart"
    monkeypatch.setattr(stored_tasks, "REMOVAL_S", 0.0)  # it does not wait for the shards
    await daemon.ask("programs.remove", name="cart")
    assert "cart/9/late" in states("cart/9/late")
    daemon.run(10.0)
    assert "cart/9/late" in states(), "the scheduler's own writes must not wait for pages"
    monkeypatch.undo()
    await stored_tasks.await_removal(daemon.node, "cart")
    assert states() == ["carts", "carts/1"], "a share has saved an agent before it ended"


async def test_the_state_of_an_agent_has_all_that_is_planned(daemon: ProgramsDaemon) -> None:
    program = Program(task=Task(agent=AgentCode(module="shop")))
    await daemon.ask("programs.put", name="shop", program=program)
    waits, begun, failed = (plan("shop", "Pay", {"n": n}, 60.0, ()) for n in range(3))
    kept = (waits, begun.begun(), failed.failed("no way", wall=60.0))
    schedule = SavedTimer(90.0, "Look", period_s=30.0)
    saved = SavedState(1, "shop:", b"\x80", (schedule, *(each.saved() for each in kept)))
    daemon.cluster.change(Put(STATES + "shop", encode(saved)))
    shown = await daemon.ask("programs.state", name="shop")
    assert shown.timers == [(90.0, "Look", {}), (60.0, "Pay", {"n": 0}), (61.0, "Pay", {"n": 2})]
    assert [(row.id, row.state, row.failures, row.why) for row in shown.planned] == [
        (waits.id, "waiting", 0, ""),
        (begun.id, "begun", 0, ""),
        (failed.id, "waiting", 1, "no way"),
    ]


async def forget(daemon: ProgramsDaemon, *ids: str) -> Any:
    """The answer to `muster state forget shop ID...`. An agent that runs says "I forget"."""

    async def call(asked: AgentCall, *, deadline: float) -> CallOutcome:
        return CallOutcome(f"I forget {PARAMS.decode(asked.params)['ids']} until {deadline:g}")

    answers: list[Any] = []
    daemon.node.caller = lambda: SimpleNamespace(
        call=call, steps=contextlib.nullcontext(), has_version=lambda version: True
    )
    audit: Any = SimpleNamespace(command=lambda *_: None)
    params = AgentCallParams(name="shop", action=FORGET, params={"ids": ids}, within_s=30.0)
    ask: Any = SimpleNamespace(params=params, caller=ME, answer=answers.append)
    AgentHandlers(daemon.node, audit).programs_call([ask])
    return await answers[0]()


async def test_an_agent_that_runs_forgets_what_it_has_planned_itself(
    daemon: ProgramsDaemon,
) -> None:
    program = Program(task=Task(agent=AgentCode(module="shop")))
    await daemon.ask("programs.put", name="shop", program=program)
    daemon.run(5.0)
    assert (await forget(daemon, "1a")).value == "I forget ['1a'] until 38"


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_what_an_agent_that_does_not_run_has_planned_can_be_forgotten(
    daemon: ProgramsDaemon, is_stopped: bool
) -> None:
    """It may not run because of that."""
    program = Program(task=Task(agent=AgentCode(module="shop")), labels={"site": "none"})
    await daemon.ask("programs.put", name="shop", program=program)
    if is_stopped:
        await daemon.ask("programs.stop", name="shop")
    one, other = (plan("shop", "Pay", {"n": n}, 60.0, ()) for n in range(2))
    schedule = SavedTimer(90.0, "Look", period_s=30.0)
    timers = (schedule, one.saved(), other.failed("no way", wall=60.0).saved())
    daemon.cluster.change(Put(STATES + "shop", encode(SavedState(1, "shop:", b"\x80", timers))))

    assert (await forget(daemon, one.id, "x")).why == "nothing is planned with the id x"
    assert await forget(daemon, other.id) == CallResult()
    shown = await daemon.ask("programs.state", name="shop")
    assert [row.id for row in shown.planned] == [one.id]
    assert shown.timers[0] == (90.0, "Look", {})
    assert (await row(daemon, "shop")).state == ("stopped" if is_stopped else "waiting")


async def test_an_agent_is_reset_although_its_host_has_just_died(daemon: ProgramsDaemon) -> None:
    program = Program(task=Task(agent=AgentCode(module="counter")))
    await daemon.ask("programs.put", name="counter", program=program)
    daemon.run(5.0)
    here = (await row(daemon, "counter")).copies[0].node
    (host,) = (host for host in daemon.cluster.hosts if daemon.cluster.names[host.node] == here)
    host.is_cut = True
    daemon.cluster.elect()  # the leader ran there, too
    await daemon.ask("programs.reset", name="counter")
    daemon.run(5.0)
    assert (await row(daemon, "counter")).state == "running"


async def test_code_that_no_agent_needs_is_deleted(daemon: ProgramsDaemon) -> None:
    async def declare(name: str, code: bytes) -> None:
        program = Program(task=Task(agent=AgentCode(module="counter")))
        asked = {"name": name, "program": program, "code": code, "replace": True}
        await daemon.ask("programs.put", **asked)

    def kept() -> set[bytes]:
        found: Any = daemon.cluster.registry.read(List(CODE))
        return {entry.value for entry in found.entries}

    await declare("counter", b"1")
    await declare("other", b"1")
    await declare("counter", b"2")
    assert kept() == {b"1", b"2"}
    for code in (b"3", b"4", b"5", b"6", b"7"):  # the history has five
        await declare("counter", code)
    assert kept() == {b"1", b"3", b"4", b"5", b"6", b"7"}
    await daemon.ask("programs.remove", name="counter")
    await daemon.ask("programs.remove", name="other")
    assert not kept()


async def test_use_names_the_host_that_may_still_run_a_program(
    daemon: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power cut, its session is open for some seconds, and nobody could stop it there."""
    program = Program(task=Task(command=("wiki",), data="/srv/wiki"), data=DataRules())
    copies = (InstanceView("wiki", "0", 7, Allocation(session="1", node="f" * 32)),)
    view = Overview(is_leader=True, programs={"wiki": program}, instances=copies)

    async def overview(*_: object, **__: object) -> Overview:
        return view

    monkeypatch.setattr(daemon, "overview", overview)
    with pytest.raises(Refused, match="may still run on ffffffff, which does not answer yet"):
        await daemon.ask("programs.use", name="wiki", node="h0")


async def test_a_move_waits_until_a_new_leader_has_heard_of_its_target(daemon: ProgramsDaemon):
    await put(daemon)
    daemon.run(10.0)
    (instance,) = (await row(daemon)).copies
    target = "h1" if instance.node != "h1" else "h2"
    daemon.cluster.elect()
    result = await daemon.ask("programs.move", name="web", to=target)
    assert result.host == target
    assert result.message == f"web moves to {target}"
