"""The problems of programs and agents, as the leader evaluates them."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

import pytest
from msgspec.structs import replace

from muster_protocol.programs.exchange import (
    FinalStep,
    HostData,
    InstanceState,
    Phase,
    SentReplica,
    SetAside,
)
from muster_protocol.programs.reasons import Code, cause_of
from muster_protocol.programs.records import (
    LIVE,
    NO_MARK,
    START_GRACE_S,
    AgentCode,
    Allocation,
    DataRules,
    Health,
    InstanceEnd,
    Origin,
    Program,
    StoredRecord,
    Task,
    VolumeVersion,
)
from muster_protocol.programs.rollouts import Failure
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.instances import FAILURES_MAX, freed
from muster_protocol.scheduler.overview import (
    DataView,
    InstanceView,
    Overview,
    RolloutView,
    instances_of,
)
from muster_protocol.scheduler.placement import copying
from muster_protocol.scheduler.problems import DOWN_S, REBOOT_S, WAITING_S, problems_of_programs
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import NodeId

NOON: Final = 1_800_014_400.0
"""2027-01-15 12:00 UTC."""

HOUR_S: Final = 3_600.0
HOST: Final = "1" * 32
SERVICE: Final = Program(task=Task(command=("wiki",)), declared_wall=NOON - HOUR_S)
JOB: Final = Program(task=Task(command=("wiki",), once=True), declared_wall=NOON - HOUR_S)
HOURLY: Final = Program(
    task=Task(command=("wiki",), once=True),
    cron="0 * * * *",
    zone="UTC",
    declared_wall=NOON - 9 * HOUR_S,
)
FAILED: Final = InstanceEnd(node=HOST, epoch=7, code=1, wall=NOON - 60.0)


def runs(
    *, note: str = "", trouble: str = "", age_s: float = 60.0, **allocation: Any
) -> InstanceView:
    state = InstanceState("wiki", "0", 7, Phase.RUNNING, age_s, problem=trouble)
    return InstanceView(
        "wiki", "0", 7, Allocation(session="a", version=1, **allocation), state, note
    )


def waits(note: str = "", *, is_refused: bool = False, **allocation: Any) -> InstanceView:
    return InstanceView("wiki", "1", 0, Allocation(version=1, **allocation), None, note, is_refused)


def reported(program: Program, *copies: InstanceView, wall: float = NOON) -> list[str]:
    overview = Overview(is_leader=True, programs={"wiki": program}, instances=copies)
    troubles = problems_of_programs(overview, wall=wall)
    assert all((each.key, each.node) == ("program:wiki", "") for each in troubles)
    return [f"{each.severity.value}: {each.text}" for each in troubles]


@pytest.mark.parametrize(
    ("copies", "found"),
    [
        ([runs(failures=2)], []),
        ([runs(failures=3, age_s=9.0), runs()], ["warning: wiki has failed 3 times in a row"]),
        ([runs(failures=3, age_s=60.0)], []),  # it works again
        (
            [runs(failures=4), waits(failures=10, has_given_up=True, ended=FAILED)],
            ["error: wiki has failed 10 times in a row, and is not started again"],
        ),
    ],
)
def test_a_service_that_fails_again_and_again_is_a_problem(
    copies: list[InstanceView], found: list[str]
) -> None:
    assert reported(SERVICE, *copies) == found


def test_the_parked_turns_of_all_shards_are_counted() -> None:
    cart = Program(task=Task(agent=AgentCode(module="cart", keyed=True)))
    shards = []
    for count in ("1", "12"):
        shard = runs(trouble="anna: its turn is parked")
        cause = cause_of(say(Code.PARKED_TURNS, detail=count, problem=""))
        shards.append(replace(shard, state=replace(shard.state, problem_cause=cause)))
    assert reported(cart, *shards, runs()) == [
        "warning: wiki: anna: its turn is parked (parked turns: 13)"
    ]


def test_a_keyed_class_fails_in_a_part_only() -> None:
    cart = Program(task=Task(agent=AgentCode(module="cart", keyed=True)))
    failing = [runs(failures=3, age_s=9.0)] * 2 + [runs()]
    assert reported(cart, *failing) == ["warning: a shard of wiki has failed 3 times in a row"]
    overview = Overview(True, programs={"wiki": cart}, instances=(runs(trouble="p4: Pay failed"),))
    (trouble,) = problems_of_programs(overview, wall=NOON)
    assert trouble.next == "muster logs wiki; muster state list wiki"


SICK: Final = "its health check failed 3 times: exit code 1"


@pytest.mark.parametrize("failures", [1, 3, FAILURES_MAX])
def test_the_move_of_a_service_that_has_recovered_is_no_problem(failures: int) -> None:
    """The count of failures stays until the end of the run that works."""
    checked = replace(SERVICE, task=Task(command=("wiki",), health=Health(command=("false",))))
    instance = runs(failures=failures, ended=replace(FAILED, why=SICK), age_s=HOUR_S)
    stopping = replace(instance, state=replace(instance.state, phase=Phase.STOPPING))
    overview = Overview(True, programs={"wiki": checked}, instances=(stopping,))
    assert problems_of_programs(overview, wall=NOON), "it has failed again"
    assert problems_of_programs(replace(overview, leaving=(7,)), wall=NOON) == []
    assert reported(checked, waits(failures=1, ended=replace(FAILED, was_interrupted=True))) == []


def test_a_service_is_a_problem_if_its_health_check_fails_after_a_restart() -> None:
    """Its restarts are minutes apart, and each of them was as good as the first."""
    checked = replace(SERVICE, task=Task(command=("wiki",), health=Health(command=("false",))))
    sick, allocation = "info: wiki: its health check fails: exit code 1", Allocation(version=1)
    assert reported(checked, runs(trouble="exit code 1")) == [sick]
    for failures in range(1, 2 * FAILURES_MAX):
        allocation = freed(
            checked, allocation, replace(FAILED, why=SICK), lived_s=START_GRACE_S + 2.0
        )
        assert (allocation.failures, allocation.has_given_up) == (failures, False)
        again = {"failures": failures, "ended": allocation.ended}
        text = f"wiki has failed {failures} times in a row"
        if failures < 3:
            text = f"wiki does not work after a restart: {SICK}"
        expected = [f"{'error' if failures >= FAILURES_MAX else 'warning'}: {text}"]
        assert (
            reported(checked, waits(**again))
            == reported(checked, runs(trouble="1", **again))
            == expected
        )
        assert reported(checked, runs(**again)) == []


@pytest.mark.parametrize(
    ("allocation", "found"),
    [
        ({"ended": FAILED}, ["warning: the last run of wiki has failed"]),
        ({"ended": FAILED, "failures": 3}, ["error: wiki has failed 3 times in a row"]),
        (
            {"ended": InstanceEnd(node=HOST, epoch=7, was_interrupted=True, wall=NOON)},
            ["warning: the last run of wiki has failed"],
        ),
        # A user has stopped this run, and started the schedule again.
        ({"ended": InstanceEnd(node=HOST, epoch=7, was_interrupted=True, wall=1.0)}, []),
        ({"ended": InstanceEnd(node=HOST, epoch=7, code=0)}, []),
    ],
)
def test_a_failed_run_of_a_schedule_is_a_problem_until_one_ends_well(
    allocation: dict[str, Any], found: list[str]
) -> None:
    assert reported(HOURLY, waits(say(Code.NOT_DUE).text, due_wall=NOON, **allocation)) == found


def test_a_job_that_has_failed_is_a_problem_until_somebody_acts() -> None:
    assert reported(JOB, waits("it has ended", ended=FAILED)) == [
        "warning: the job wiki has failed"
    ]


HANGS: Final = "wiki has been running since 2027-01-15 12:00, so its run of"


@pytest.mark.parametrize(
    ("hours", "found"),
    [
        (0, []),
        (
            1,
            [f"warning: {HANGS} 2027-01-15 13:00 was left out"],
        ),
        (
            3,
            [
                f"error: {HANGS} 2027-01-15 15:00 was left out, and 2 before",
            ],
        ),
    ],
)
def test_a_run_that_hangs_is_a_problem_as_soon_as_the_next_one_is_due(
    hours: int, found: list[str]
) -> None:
    note = say(Code.RUNS_SKIPPED).text if hours else ""
    assert reported(HOURLY, runs(due_wall=NOON, note=note), wall=NOON + hours * HOUR_S) == found


NOWHERE: Final = "no host can run it: /mnt/nas is not mounted"


@pytest.mark.parametrize(
    ("waited_s", "copies", "found"),
    [
        (WAITING_S - 1, [waits(NOWHERE, is_refused=True)], [f"info: wiki: {NOWHERE}"]),
        (WAITING_S, [waits(NOWHERE, is_refused=True)], [f"error: wiki: {NOWHERE}"]),
        (WAITING_S, [runs(), waits(NOWHERE, is_refused=True)], [f"warning: wiki: {NOWHERE}"]),
        (1, [waits("its hosts are checking whether they can run it")], []),
        (WAITING_S, [waits()], ["error: wiki: it waits for a host"]),
    ],
)
def test_a_program_that_runs_nowhere_is_a_problem_that_grows(
    waited_s: float, copies: list[InstanceView], found: list[str]
) -> None:
    """Its only host may be starting again."""
    assert reported(SERVICE, *copies, wall=SERVICE.declared_wall + waited_s) == found


@pytest.mark.parametrize(
    ("hosts", "waited_s", "severity"),
    [
        ({"failed": ["n4", "n5"]}, 1.0, "error"),
        ({"failed": ["n4"], "stopped": ["n5"]}, WAITING_S, "info"),
        ({"failed": ["n4"], "stopped": ["n5"]}, REBOOT_S, "error"),
        ({"failed": ["n4"]}, 1.0, "info"),
    ],
)
def test_a_program_whose_hosts_are_all_away_is_reported_with_them(
    hosts: dict[str, list[str]], waited_s: float, severity: str
) -> None:
    """One cause makes one message."""
    program = replace(SERVICE, on=("n4", "n5"))
    copies, wall = (waits(NOWHERE, is_refused=True),), SERVICE.declared_wall + waited_s
    overview = Overview(is_leader=True, programs={"wiki": program}, instances=copies)
    (trouble,) = problems_of_programs(overview, wall=wall, **hosts)
    assert trouble.severity.value == severity


def test_a_run_that_no_host_can_start_says_when_it_was_due() -> None:
    instance = waits(NOWHERE, is_refused=True, due_wall=NOON - HOUR_S)
    for hour in range(2):  # it waits since the first one
        assert reported(HOURLY, instance, wall=NOON + WAITING_S + hour * HOUR_S) == [
            f"error: wiki: {NOWHERE}; it waits since 2027-01-15 12:00"
        ]


@pytest.mark.parametrize(
    ("task", "found"),
    [
        (Task(agent=AgentCode(module="shop")), ["warning: wiki: its state is 85 % full"]),
        (Task(command=("shop",)), ["error: wiki: its state is 85 % full"]),
        (
            Task(command=("shop",), health=Health(target="a:1")),
            ["info: wiki: its health check fails: its state is 85 % full"],
        ),
    ],
)
def test_a_running_instance_reports_its_problem(task: Task, found: list[str]) -> None:
    assert reported(Program(task=task), runs(trouble="its state is 85 % full")) == found


@pytest.mark.parametrize(("is_duplicate", "severity"), [(False, "info"), (True, "error")])
def test_an_instance_that_also_runs_elsewhere_is_an_error(
    is_duplicate: bool, severity: str
) -> None:
    note = "its address is also on n2, with db: muster restart db"
    instance = replace(runs(note=note), is_duplicate=is_duplicate)
    assert reported(SERVICE, instance) == [f"{severity}: wiki: {note}"]


@pytest.mark.parametrize(("good", "command"), [(0, "history"), (1, "rollback"), (2, "history")])
def test_a_rollback_is_suggested_only_if_there_is_an_earlier_good_version(
    good: int, command: str
) -> None:
    """After a failed restart, the good version is the failed one."""
    failure = Failure(number=2, why="it did not load", wall=NOON)
    rollouts = {"wiki": RolloutView(2, "failed", good, is_new=True, failure=failure)}
    overview = Overview(True, programs={"wiki": SERVICE}, instances=(runs(),), rollouts=rollouts)
    (problem,) = problems_of_programs(overview, wall=NOON)
    assert problem.next == f"muster logs wiki; muster {command} wiki"


def test_programs_on_hold_are_one_problem() -> None:
    programs = {"wiki": SERVICE, "shop": SERVICE}
    overview = Overview(is_leader=True, is_held=True, programs=programs, instances=(waits("held"),))
    (trouble,) = problems_of_programs(overview, wall=NOON)
    assert (trouble.text, trouble.next) == ("all programs are on hold", "muster resume")


def test_a_stopped_program_has_no_problem() -> None:
    program = Program(task=JOB.task, is_wanted=False)
    assert reported(program, waits(failures=10, has_given_up=True, ended=FAILED)) == []


WIKI: Final = replace(SERVICE, task=Task(command=("wiki",), data="/srv/wiki"), data=DataRules())
NAMES: Final = {NodeId(HOST): "n1", NodeId("2" * 32): "n2"}


def of_data(instance: InstanceView, view: DataView, program=WIKI) -> list[tuple[str, str, str]]:
    """The severity, the text and the advice of each problem."""
    overview = Overview(
        is_leader=True, programs={"wiki": program}, instances=(instance,), data={"wiki": view}
    )
    troubles = problems_of_programs(overview, wall=NOON, names=NAMES)
    return [(each.severity.value, each.text, each.next) for each in troubles]


def sends(age_s: float, **instance: Any) -> DataView:
    """n1 sends instances to n2, and the newest is so old."""
    sent = SentReplica(
        NodeId("2" * 32), **{"mark": VolumeVersion(7, 5), "wall": NOON - age_s, **instance}
    )
    return DataView(
        hosts={NodeId(HOST): HostData("wiki", VolumeVersion(7, LIVE), replicas=(sent,))}
    )


def test_an_old_replica_is_a_problem_and_a_new_one_is_not() -> None:
    here = runs(node=HOST, age_s=HOUR_S)
    assert of_data(here, sends(290.0)) == []
    text = "the newest replica of wiki is 5 min old"
    assert of_data(here, sends(310.0)) == [("warning", text, "muster data wiki")]


def test_the_newest_of_several_volumes_is_proposed_for_a_first_start() -> None:
    ages = {NodeId(HOST): 5.0, NodeId("2" * 32): 60.0}
    hosts = {node: HostData("wiki", wall=NOON - age_s) for node, age_s in ages.items()}
    note = "its volume exists on n1, n2"
    ((_, _, then),) = of_data(waits(note), DataView(hosts=hosts, why_not=note))
    assert then == "muster data use wiki n1"


def test_a_program_without_a_replica_says_which_hosts_refuse_it() -> None:
    view = replace(sends(0.0, mark=NO_MARK), why_not="n2: its disk is full")
    assert of_data(runs(node=HOST, age_s=80.0), view) == []
    text = "the newest data of wiki are on n1 only"
    reported = ("warning", f"{text}: n2: its disk is full", "muster data wiki")
    assert of_data(runs(node=HOST, age_s=100.0), view) == [reported]
    comes = sends(0.0, mark=NO_MARK, missing_bytes=5)
    assert of_data(runs(node=HOST, age_s=290.0), comes) == []
    assert of_data(runs(node=HOST, age_s=310.0), comes) == [("info", text, "muster data wiki")]


def test_a_program_that_waits_for_its_data_names_the_way_out() -> None:
    note = "it waits for n1, which has its newest data"
    view = DataView(hosts={NodeId("2" * 32): HostData("wiki", VolumeVersion(7, 5))}, why_not=note)
    assert of_data(waits(note), view) == [
        ("error", f"wiki: {note}", "muster data use wiki n2"),
    ]


def test_the_newest_lost_changes_are_reported_and_not_the_files_of_a_package() -> None:
    default = SetAside("/srv/.wiki.muster/aside-3", 0.0)
    old, new = (SetAside(f"/srv/.wiki.muster/aside-{n}", NOON + n) for n in (1, 2))
    n2, n3 = NodeId("2" * 32), NodeId("3" * 32)
    here = runs(node=HOST)
    assert of_data(here, DataView(hosts={n3: HostData("wiki", aside=(default,))})) == []
    hosts = {n3: HostData("wiki", aside=(default, old)), n2: HostData("wiki", aside=(new,))}
    ((severity, text, _),) = of_data(here, DataView(hosts=hosts))
    assert severity == "warning"
    copy = "n2 keeps a copy of wiki with any changes that the other hosts lack"
    assert text.startswith(f"{copy}, until {datetime.fromtimestamp(new.wall):%Y-%m-%d %H:%M:%S}")
    assert text.endswith(": /srv/.wiki.muster/aside-2 (one of 2: muster data wiki)")


def test_the_data_that_an_import_has_replaced_raise_no_alert() -> None:
    here = runs(node=HOST, origin=Origin(imported_wall=NOON))
    before, after = (HostData("wiki", aside=(SetAside("/aside", NOON + s),)) for s in (-5, 500))
    ((severity, text, _),) = of_data(here, DataView(hosts={HOST: before}))
    assert (severity, "that an import has replaced" in text) == ("info", True)
    ((severity, _, _),) = of_data(here, DataView(hosts={HOST: after}))
    assert severity == "warning"


def test_changes_that_the_ingress_has_lost_need_no_operator() -> None:
    ingress = replace(WIKI, task=replace(WIKI.task, command=("muster-ingress",)))
    view = DataView(hosts={HOST: HostData("wiki", aside=(SetAside("/aside", NOON),))})
    assert of_data(runs(node=HOST), view) != []
    assert of_data(runs(node=HOST), view, ingress) == []


def test_a_host_that_returns_with_lost_changes_is_reported_before_they_are_set_aside() -> None:
    n2, since = NodeId("2" * 32), NOON - 30.0
    lost = ((VolumeVersion(7, 5), VolumeVersion(8, LIVE)),)
    origin = Origin(
        base=VolumeVersion(7, 5), wall=since, before=VolumeVersion(7, LIVE), node=n2, lost=lost
    )
    here = runs(node=HOST, origin=origin)
    ((_, text, _),) = of_data(
        here, DataView(hosts={n2: HostData("wiki", VolumeVersion(7, LIVE), NOON)})
    )
    times = [f"{datetime.fromtimestamp(each):%Y-%m-%d %H:%M:%S}" for each in (since, NOON)]
    assert text.endswith(f"other hosts lack, from {times[0]} until {times[1]}: /srv/wiki")
    assert of_data(here, DataView(hosts={n2: HostData("wiki", VolumeVersion(7, 5), NOON)})) == []
    after_power_cut = DataView(hosts={n2: HostData("wiki", VolumeVersion(7, LIVE), since - 60)})
    ((_, text, _),) = of_data(runs(node=HOST, origin=replace(origin, until=NOON)), after_power_cut)
    assert f"from {times[0]} until {times[1]}" in text


@pytest.mark.parametrize(
    ("field", "severity"), [("problem", "error"), ("outside", "error"), ("warning", "warning")]
)
def test_lost_protection_is_a_problem_at_once(field: str, severity: str) -> None:
    view = DataView(hosts={HOST: HostData("wiki", **{field: "the file, and the fix"})})
    ((found, text, _),) = of_data(runs(node=HOST, age_s=1.0), view)
    assert (found, text.rpartition(": ")[2]) == (severity, "the file, and the fix")


def test_a_full_image_stays_a_problem_while_its_program_waits_for_a_restart() -> None:
    program = replace(WIKI, task=replace(WIKI.task, data_engine="btrfs"))
    view = DataView(hosts={HOST: HostData("wiki", is_original=True, warning="it is full")})
    overview = Overview(
        is_leader=True, programs={"wiki": program}, instances=(waits(),), data={"wiki": view}
    )
    texts = [each.text for each in problems_of_programs(overview, wall=NOON, names=NAMES)]
    assert "the volume of wiki: it is full" in texts


@pytest.mark.parametrize("within_s", [5.0, 120.0])
def test_an_agent_that_may_take_long_to_stop_is_listed(within_s: float) -> None:
    agent = Program(task=Task(agent=AgentCode(module="wiki"), stop_within_s=within_s))
    stored = StoredPrograms(
        programs={"wiki": StoredRecord(revision=3, record=agent)},
        allocations={
            ("wiki", "0"): StoredRecord(revision=7, record=Allocation(session="a", version=1))
        },
    )
    states = {("a", 7): InstanceState("wiki", "0", 7, Phase.STOPPING, 60.0)}
    copies = instances_of(stored, states, {}, (), ())
    found = problems_of_programs(Overview(True, False, {"wiki": agent}, copies), wall=NOON)
    text = (
        "wiki: it takes no calls while its running actions finish, for up to 120 s (--stop-after)"
    )
    assert [each.text for each in found] == ([text] if within_s > 10 else [])


def in_phase(phase: Phase, age_s: float = 60.0, **state: Any) -> InstanceView:
    return replace(runs(node=HOST), state=InstanceState("wiki", "0", 7, phase, age_s, **state))


def down(step: str) -> list[tuple[str, str, str]]:
    return [("error", f"wiki is down: {step}", "muster ps wiki")]


def test_a_long_wait_for_the_final_snapshot_is_an_error_whatever_its_reason() -> None:
    waiting = in_phase(Phase.STOPPING, down_s=DOWN_S + 1)
    assert of_data(waiting, sends(0.0)) == down("waiting for the final snapshot")
    verifying = sends(0.0, final_step=FinalStep.VERIFY)
    assert of_data(waiting, verifying) == down("verifying the final snapshot")
    assert of_data(in_phase(Phase.STOPPING, down_s=DOWN_S - 1), verifying) == []


def test_a_program_beyond_the_limits_is_an_error_as_soon_as_it_stops() -> None:
    large = sends(0.0)
    large.hosts[NodeId(HOST)] = replace(large.hosts[NodeId(HOST)], is_over_limit=True)
    assert of_data(in_phase(Phase.STOPPING), large) == down("waiting for the final snapshot")
    ((severity, text, _),) = of_data(in_phase(Phase.RUNNING), large)
    assert (severity, "is not replicated: it is too large" in text) == ("error", True)


def test_a_long_preparation_of_a_volume_is_an_error_but_a_slow_start_is_not() -> None:
    unprepared = DataView(hosts={NodeId(HOST): HostData("wiki", VolumeVersion(6, LIVE))})
    assert of_data(in_phase(Phase.STARTING), unprepared) == down("preparing its volume")
    assert of_data(in_phase(Phase.STARTING, DOWN_S - 1), unprepared) == []
    assert of_data(in_phase(Phase.STARTING), sends(0.0)) == []


def test_a_long_copy_between_two_runs_is_an_error() -> None:
    note = copying("n2")
    instance = replace(waits(str(note), ended=FAILED), cause=cause_of(note))
    assert of_data(instance, sends(0.0)) == down(note)


def test_no_loss_is_claimed_for_data_from_before_the_known_history() -> None:
    lost = (VolumeVersion(), VolumeVersion(6)), (VolumeVersion(7, 5), VolumeVersion(7, LIVE))
    here = runs(node=HOST, origin=Origin(lost=lost))
    for data, expected in (
        (HostData("wiki", VolumeVersion(5, LIVE), NOON), "cannot tell"),
        (HostData("wiki", VolumeVersion(8, 1), aside=(SetAside("/a", NOON),)), "cannot tell"),
        (HostData("wiki", VolumeVersion(7, LIVE), NOON), "that the other hosts lack"),
    ):
        ((_, text, _),) = of_data(here, DataView(hosts={NodeId("2" * 32): data}))
        assert expected in text
