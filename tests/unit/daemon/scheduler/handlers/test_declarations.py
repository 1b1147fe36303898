"""History, trials and rollbacks, by the control methods, on the model of hosts and leaders."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster.base.config.schema import ClusterSection, Config
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.programs.history import DECLARATIONS_MAX
from muster_protocol.programs.reasons import Code, prefixed
from muster_protocol.programs.records import (
    STATES,
    AgentCode,
    DataRules,
    Health,
    Program,
    Task,
    allocation_key,
)
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.problems import problems_of_programs
from muster_protocol.scheduler.secret_files import contents
from muster_protocol.scheduler.withdrawals import WITHDRAWAL_S
from muster_protocol.store.commands import Put
from muster_protocol.types import Severity
from testkit.program_cluster import KEYS, ProgramsDaemon

CRASHES = ("exit", "1", "1")
BAD = {
    CRASHES: "it ended with exit code 1",
    ("sick",): "it was not healthy within 20 s: Connection refused",
    ("missing",): "no host can run it: there is no program `missing`",
}
CHECKED = {"health": Health(target="127.0.0.1:80")}


@pytest.fixture
def daemon():
    return ProgramsDaemon()


async def deploy(daemon, *command, for_s=40.0, task=None, secrets=None, **fields):
    program = Program(task=Task(command=command, **(task or {})), **fields)
    request = {"name": "web", "program": program, "secrets": secrets or {}, "replace": True}
    result = await daemon.ask("programs.put", **request)
    daemon.run(for_s)
    return result


async def row(daemon):
    (found,) = (await daemon.ask("programs.list", name="web")).programs
    return found


async def states(daemon):
    history = await daemon.ask("programs.history", name="web")
    return {each.number: each.state for each in history.declarations}, history.current


def epochs(daemon):
    return {process.copy[1]: process.epoch for _, process in daemon.cluster.running()}


async def problems(daemon):
    overview = await daemon.overview(deadline=0.0)
    return problems_of_programs(overview, wall=daemon.cluster.heap.now)


# --- trials ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("command", BAD)
async def test_a_failed_version_is_rolled_back_and_the_other_instances_never_stop(daemon, command):
    options = {"replicas": 3, "on_failure": "rollback", "healthy_within_s": 20.0}
    await deploy(daemon, "one", **options)
    before = epochs(daemon)
    await deploy(daemon, *command, **options)
    found = await row(daemon)
    assert (found.rollout.state, found.rollout.number) == ("rolled-back", 2)
    assert found.rollout.why == BAD[command]
    assert (found.program.number, found.program.task.command) == (1, ("one",))
    assert {(each.state, each.version) for each in found.copies} == {
        ("running", found.program.version)
    }
    restarted = [slot for slot, epoch in epochs(daemon).items() if epoch != before[slot]]
    assert len(restarted) == (0 if command == ("missing",) else 1)
    assert await states(daemon) == ({1: "healthy", 2: "rolled-back"}, 1)
    assert await problems(daemon) == []


@pytest.mark.parametrize(("replicas", "severity"), [(1, Severity.ERROR), (3, Severity.WARNING)])
async def test_without_the_option_a_failed_version_stays_and_is_a_problem(
    daemon, replicas, severity
):
    await deploy(daemon, "one", replicas=replicas)
    await deploy(daemon, *CRASHES, replicas=replicas, for_s=10.0)
    (problem,) = await problems(daemon)
    assert problem.text == "version 2 of web has failed: it ended with exit code 1"
    assert (problem.severity, problem.next) == (severity, "muster logs web; muster rollback web")
    result = await daemon.ask("programs.rollback", name="web")
    assert result.message == "web returns to version 1"
    daemon.run(20.0)
    assert await problems(daemon) == []


@pytest.mark.parametrize(("within_s", "state"), [(0.0, "rolled-back"), (120.0, "trial")])
async def test_a_member_that_restarts_for_a_minute_fails_its_trial(daemon, within_s, state):
    await deploy(daemon, "one", on_failure="rollback")
    await deploy(daemon, "sick", on_failure="rollback", healthy_within_s=within_s, for_s=5.0)
    ((host, process),) = daemon.cluster.running()
    why = prefixed("app", say(Code.MEMBER_RESTARTS, ending="ended with exit code 1"))
    daemon.cluster._deliver(host, host.machine, HealthChecked(process.epoch, why, may_go_on=True))
    daemon.run(50.0)
    assert (await row(daemon)).rollout.state == "trial"
    daemon.run(15.0)
    assert (await row(daemon)).rollout.state == state


async def test_the_option_alone_rolls_a_failed_version_back(daemon):
    await deploy(daemon, "one")
    await deploy(daemon, *CRASHES, for_s=10.0)
    await deploy(daemon, *CRASHES, on_failure="rollback")
    assert (await row(daemon)).program.task.command == ("one",)


@pytest.mark.slow
async def test_a_restart_after_a_rollback_restarts_all_instances(daemon):
    await deploy(daemon, "one", replicas=2, on_failure="rollback")
    await deploy(daemon, "missing", replicas=2, on_failure="rollback")
    before = epochs(daemon)
    await daemon.ask("programs.restart", name="web")
    daemon.run(30.0)
    assert len(epochs(daemon)) == 2
    assert not epochs(daemon).items() & before.items()


async def test_a_new_leader_keeps_the_deadline_of_a_trial(daemon):
    await deploy(daemon, "one", on_failure="rollback")
    await deploy(daemon, "sick", on_failure="rollback", healthy_within_s=20.0, for_s=15.0)
    daemon.cluster.elect()
    daemon.run(9.0)
    assert (await row(daemon)).rollout.state == "rolled-back"


async def test_a_host_that_dies_is_no_verdict(daemon):
    await deploy(daemon, "one", on_failure="rollback")
    await deploy(daemon, "two", on_failure="rollback", for_s=2.0)
    ((host, _),) = daemon.cluster.running()
    assert (await row(daemon)).rollout.state == "trial"
    daemon.cluster.reboot(host, 1_000.0)
    daemon.run(30.0)
    assert await states(daemon) == ({1: "healthy", 2: "healthy"}, 2)


async def test_a_first_version_has_nothing_to_return_to(daemon):
    await deploy(daemon, *CRASHES, on_failure="rollback", for_s=10.0)
    assert await states(daemon) == ({1: "failed"}, 1)
    result = await deploy(daemon, "missing", on_failure="rollback", for_s=10.0)
    assert "no automatic rollback" in result.note
    assert (await row(daemon)).rollout.note.startswith("there is no rollback")


async def test_a_rollback_brings_back_the_secrets(daemon):
    await deploy(daemon, "one", secrets={"password": b"right"}, on_failure="rollback")
    await deploy(daemon, *CRASHES, secrets={"password": b"wrong"}, on_failure="rollback")
    secrets_id = (await row(daemon)).program.secrets_id
    found = contents(KEYS, "web", ("password",), daemon.cluster.registry.read, secrets_id)
    assert found == {"password": b"right"}


@pytest.mark.parametrize("has_saved", [False, True])
async def test_an_agent_is_rolled_back_only_before_it_has_saved_a_state(daemon, has_saved):
    async def declare(module, command):  # the model's hosts do what a command says
        program = Program(task=Task(agent=AgentCode(module=module)), on_failure="rollback")
        await daemon.ask("programs.put", name="web", program=program, replace=True)
        stored = daemon.cluster.stored().programs["web"].record
        stored = replace(stored, task=replace(stored.task, command=command))
        daemon.cluster.change(Put("\0programs/web", encode(stored)))

    await declare("old", ("one",))
    daemon.run(20.0)
    await declare("new", ("exit", "1", "0"))
    state = SavedState(1, "new:" if has_saved else "old:", b"")
    daemon.cluster.change(Put(STATES + "web", encode(state)))
    daemon.run(20.0)
    found = await row(daemon)
    assert found.program.task.agent.module == ("new" if has_saved else "old")
    assert ("has saved a state" in found.rollout.note) is has_saved


async def test_an_agent_does_not_return_to_an_unproven_version_for_the_sake_of_its_state(daemon):
    for module, for_s in (("one", 20.0), ("two", 0.0), ("three", 20.0)):
        await deploy(daemon, task={"agent": AgentCode(module=module)}, for_s=for_s)
        daemon.cluster.change(Put(STATES + "web", encode(SavedState(1, f"{module}:", b""))))
    with pytest.raises(Refused, match="only the state of version 2, which was never healthy"):
        await daemon.ask("programs.rollback", name="web")


async def test_an_automatic_rollback_uses_the_hosts_that_a_restore_has_renamed(daemon):
    await deploy(daemon, "one", on=("h0",))
    await daemon.ask("programs.rehome", name="web", on=["h1"], prefer=[], is_wanted=True)
    daemon.run(20.0)
    await deploy(daemon, *CRASHES, on=("h1",), on_failure="rollback")
    program = (await row(daemon)).program
    assert (program.number, program.on) == (1, ("h1",))


async def test_a_manual_rollback_uses_the_hosts_that_a_restore_has_renamed(daemon):
    for command in ("one", "two"):
        await deploy(daemon, command, on=("h0",), prefer=("h0",))
    await daemon.ask("programs.rehome", name="web", on=["h1"], prefer=["h1"], is_wanted=True)
    history = await daemon.ask("programs.history", name="web")
    assert [each.program.on for each in history.declarations] == [("h1",), ("h1",)]
    await daemon.ask("programs.rollback", name="web")
    program = (await row(daemon)).program
    assert (program.number, program.on, program.prefer) == (1, ("h1",), ("h1",))


@pytest.mark.slow
async def test_a_restore_renames_the_hosts_of_the_good_version_behind_a_failed_one(daemon):
    await deploy(daemon, "one", on=("h0",))
    await deploy(daemon, *CRASHES, on=("h0",))
    await daemon.ask("programs.rehome", name="web", on=["h1"], prefer=[], is_wanted=True)
    await deploy(daemon, *CRASHES, on=("h1",), on_failure="rollback")
    program = (await row(daemon)).program
    assert (program.number, program.on) == (1, ("h1",))


async def test_an_instance_leaves_dns_before_it_is_stopped(daemon):
    await deploy(daemon, "one", replicas=2, task=CHECKED)
    await deploy(daemon, "two", replicas=2, task=CHECKED, for_s=0.0)
    named_at = {}
    ran_at = {}
    for _ in range(200):
        daemon.run(0.05)
        leader = daemon.cluster.leader
        request = OverviewRequest(names=True)
        nodes = leader.director.overview(request, leader.stored, {}, now=0.0).names["web"].nodes
        assert nodes
        for host, process in daemon.cluster.running():
            ran_at[process.epoch] = daemon.cluster.heap.now
            if host.node in nodes:
                named_at[process.epoch] = daemon.cluster.heap.now
    stopped = ran_at.keys() - epochs(daemon).values()
    assert len(stopped) == 2
    assert all(ran_at[epoch] - named_at[epoch] >= WITHDRAWAL_S - 0.1 for epoch in stopped)


# --- options that cannot work ---------------------------------------------------------------------

DATA = {"data": "/srv/web"}
NO_SNAPSHOT = [
    ({"data": DataRules(copies=0)}, "`data-replicas` is 0"),
    ({"on": ("h1",)}, "one host only"),
    ({"data": DataRules(max_loss_s=60.0)}, "lower `healthy-within`"),
]


@pytest.mark.parametrize(("fields", "why"), NO_SNAPSHOT)
async def test_the_option_is_refused_if_no_snapshot_can_be_kept(daemon, fields, why):
    with pytest.raises(UsageError, match=why):
        await deploy(daemon, "one", task=DATA, on_failure="rollback", **fields)


async def test_the_option_is_refused_if_the_health_check_needs_the_floating_address(daemon):
    def task(host):
        return {**DATA, "address": "192.0.2.10/24", "health": Health(target=f"http://{host}:80/")}

    with pytest.raises(UsageError, match="lacks its address"):
        await deploy(daemon, "one", task=task("192.0.2.10"), on_failure="rollback")
    result = await deploy(daemon, "one", task=task("192.0.2.100"), on_failure="rollback", for_s=0)
    assert result.outcome == "created"


async def test_the_option_is_refused_for_a_version_with_other_directories(daemon):
    await deploy(daemon, "one", for_s=0.0)
    with pytest.raises(UsageError, match="other directories"):
        await deploy(daemon, "two", task=DATA, on_failure="rollback")


async def test_the_setting_is_the_default_where_it_can_work(daemon):
    daemon.node.config = Config(cluster=ClusterSection(on_failure="rollback"))
    stored = []
    for fields in ({}, {"on_failure": "pause"}, {"task": {"once": True}}, {"task": DATA}):
        result = await deploy(daemon, "one", for_s=0.0, **fields)
        stored.append((await row(daemon)).program.on_failure)
    assert stored == ["rollback", "", "", ""]
    assert result.note.startswith("it gets no automatic rollback")


# --- the history ----------------------------------------------------------------------------------


@pytest.mark.slow
async def test_the_history_has_five_declarations_and_never_drops_the_good_one(daemon):
    await deploy(daemon, "one", on_failure="rollback")
    for number in range(7):
        await deploy(daemon, "exit", str(number), "0", on_failure="rollback", for_s=10.0)
    found, current = await states(daemon)
    assert (list(found), current) == ([1, 5, 6, 7, 8], 1)
    assert len(found) == DECLARATIONS_MAX


async def test_a_restart_or_an_equal_declaration_is_no_new_entry(daemon):
    await deploy(daemon, "one", for_s=5.0)
    await deploy(daemon, "one", for_s=0.0)
    await daemon.ask("programs.restart", name="web")
    await deploy(daemon, "one", replicas=2, for_s=0.0)
    first, second = (await daemon.ask("programs.history", name="web")).declarations
    assert (first.user, second.changes) == ("root", ["replicas"])


async def test_the_history_names_the_members_that_have_changed(daemon):
    for version in ("one", "two"):
        members = (Task(command=("db",)), Task(command=("app", version)))
        await deploy(daemon, task={"members": members}, for_s=0.0)
    _, second = (await daemon.ask("programs.history", name="web")).declarations
    assert second.changes == ["member app"]


@pytest.mark.slow
async def test_each_rollback_goes_further_back_and_skips_failed_versions(daemon):
    for command in (("one",), CRASHES, ("three",), ("four",)):
        await deploy(daemon, *command, for_s=10.0)
    reached = []
    for _ in range(2):
        await daemon.ask("programs.rollback", name="web")
        daemon.run(10.0)
        reached.append((await row(daemon)).program.task.command)
    assert reached == [("three",), ("one",)]
    with pytest.raises(Refused, match="no earlier version of web that has worked"):
        await daemon.ask("programs.rollback", name="web")
    with pytest.raises(Refused, match="has no version 9, only 1, 2, 3, 4"):
        await daemon.ask("programs.rollback", name="web", to=9)
    await daemon.ask("programs.rollback", name="web", to=4)
    history = await daemon.ask("programs.history", name="web")
    assert (history.current, history.declarations[-1].restored_by[:7]) == (4, "root on")


async def test_a_rollback_skips_a_version_that_an_earlier_rollback_has_left(daemon):
    for command in ("two", "three"):
        await deploy(daemon, "one", for_s=10.0)
        await deploy(daemon, command, for_s=10.0)
        await daemon.ask("programs.rollback", name="web")
        daemon.run(10.0)
        assert (await row(daemon)).program.number == 1


async def test_more_instances_are_listed_before_the_leader_has_placed_them(daemon):
    await deploy(daemon, "one", for_s=10.0)
    await deploy(daemon, "one", replicas=3, for_s=0.0)
    assert [each.state for each in (await row(daemon)).copies] == ["running", "waiting", "waiting"]


@pytest.fixture
async def gated(daemon):
    """Version 2 has run on h0 without a verdict, and is stopped. h1 keeps the snapshot."""
    await deploy(daemon, "one", task=DATA, on_failure="rollback", for_s=10.0)
    await deploy(daemon, "two", task=DATA, on_failure="rollback", for_s=0.0)
    await daemon.ask("programs.stop", name="web")
    daemon.run(5.0)
    stored = daemon.cluster.stored()
    allocation = stored.allocations["web", "0"].record
    tried, keeper, _ = (host.node for host in daemon.cluster.hosts)
    origin = replace(allocation.origin, kept_on=(keeper,))
    allocation = replace(
        allocation, node=tried, version=stored.programs["web"].record.version, origin=origin
    )
    daemon.cluster.change(Put(allocation_key("web"), encode(allocation)))
    return daemon


async def test_the_snapshot_cannot_be_given_to_the_version_on_trial(gated):
    assert (await gated.ask("programs.history", name="web")).restores_data
    with pytest.raises(Refused, match="would migrate these data: muster rollback web"):
        await gated.ask("programs.use", name="web", node="h1")
    with pytest.raises(Refused, match="is on trial"):
        await gated.ask("programs.sync", name="web")
    await gated.ask("programs.use", name="web", node="h0")


async def test_after_a_removal_during_a_trial_the_user_chooses_the_data(gated):
    await gated.ask("programs.remove", name="web")
    with pytest.raises(UsageError, match="h0 has /srv/web as the new version left it, and h1 as"):
        await deploy(gated, "one", task=DATA)
    await deploy(gated, "one", task=DATA, data=DataRules(use="h1"))


async def test_a_schedule_rolls_back_without_a_trial(daemon):
    await deploy(daemon, "one", cron="0 3 * * *", for_s=1.0)
    await deploy(daemon, "two", cron="0 4 * * *", for_s=1.0)
    await daemon.ask("programs.rollback", name="web")
    found = await row(daemon)
    assert (found.program.cron, found.rollout) == ("0 3 * * *", None)


async def test_a_program_from_before_the_history_can_return_to_its_record(daemon):
    daemon.cluster.registry.version = 4
    daemon.node.cluster_version = lambda: daemon.cluster.registry.version
    await deploy(daemon, "zero", secrets={"password": b"old"})
    await deploy(daemon, "one", secrets={"password": b"right"})
    assert not any(
        "history" in key or "rollouts" in key for key in daemon.cluster.registry.capture().keys
    )
    with pytest.raises(Refused, match="needs cluster version 5"):
        await daemon.ask("programs.rollback", name="web")
    daemon.cluster.registry.version = 5
    daemon.run(2.0)
    await deploy(daemon, *CRASHES, secrets={"password": b"wrong"}, on_failure="rollback")
    program = (await row(daemon)).program
    found = contents(KEYS, "web", ("password",), daemon.cluster.registry.read, program.secrets_id)
    assert (program.task.command, found) == (("one",), {"password": b"right"})


async def test_a_removed_program_leaves_no_record(daemon):
    await deploy(daemon, "one", secrets={"password": b"1"})
    await deploy(daemon, "two", secrets={"password": b"2"})
    await daemon.ask("programs.remove", name="web")
    daemon.run(5.0)
    assert [key for key in daemon.cluster.registry.capture().keys if "web" in key] == []


async def test_a_full_store_takes_a_deployment_and_its_rollback(daemon):
    await deploy(daemon, "one", on_failure="rollback")
    daemon.cluster.change(Put("ballast", bytes(100_000)))
    registry = daemon.cluster.registry
    registry.store_bytes_max = registry.store_bytes
    await deploy(daemon, *CRASHES, on_failure="rollback")
    found = await row(daemon)
    assert (found.rollout.state, found.program.task.command) == ("rolled-back", ("one",))


async def test_the_slow_start_of_a_group_does_not_count_as_time_that_it_has_run(daemon):
    """Its last member starts after 8 s, and crashes 2 s later."""
    await deploy(daemon, "one")
    cluster = daemon.cluster
    launch = cluster._launch

    def slowly(host, machine, effect):
        if effect.run.task.members:
            crashing = replace(effect.run, task=Task(command=("exit", "1", "2")))
            cluster.heap.at(8.0, launch, host, machine, replace(effect, run=crashing))
        else:
            launch(host, machine, effect)

    cluster._launch = slowly
    members = (Task(command=("migrate",), once=True), Task(command=("serve",)))
    await deploy(daemon, task={"members": members}, on_failure="rollback")
    assert await states(daemon) == ({1: "healthy", 2: "rolled-back"}, 1)


@pytest.mark.slow
async def test_retries_of_a_bad_release_leave_the_good_ones_in_the_history(daemon):
    for command in [("one",), ("two",), *[CRASHES] * 11]:
        await deploy(daemon, *command, on_failure="rollback", for_s=20.0)
    assert (await daemon.ask("programs.rollback", name="web")).message == "web returns to version 1"
