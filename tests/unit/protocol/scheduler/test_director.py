"""What the leader tells users who ask."""

from __future__ import annotations

from msgspec.structs import replace

from muster_protocol.programs.exchange import (
    CheckProgram,
    Fit,
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    StopInstance,
    WorkerRenewal,
)
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import (
    ALLOCATIONS,
    SESSIONS,
    Allocation,
    DataRules,
    NewestReplica,
    Program,
    StoredRecord,
    Task,
    WorkerSession,
)
from muster_protocol.programs.rollouts import Rollout
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.checks import EXPLAIN_CHECK_S
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.trials import Trials
from muster_protocol.scheduler.withdrawals import WITHDRAWAL_S
from muster_protocol.scheduler.worker_sessions import LATE_RENEWAL_S
from muster_protocol.store.commands import Delete
from muster_protocol.types import NodeId

NODE, SESSION = NodeId("1" * 32), "5" * 32
NIGHTLY = Program(task=Task(command=("backup",), once=True), cron="0 3 * * *", zone="UTC")
STORED = StoredPrograms(
    programs={"backup": StoredRecord(3, NIGHTLY)},
    sessions={SESSION: StoredRecord(2, WorkerSession(node=NODE))},
)


def test_hosts_check_a_program_while_somebody_asks_where_it_can_run() -> None:
    """Otherwise a mistake in a nightly job would show at night."""
    director = Director(now=0.0)
    renew = WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad())
    director.worker_sessions.receive(NODE, renew, 0.0)

    def checks(now: float) -> list[float]:
        """When a user asked for each of them."""
        director.decide(STORED, {NODE: "n1"}, now=now, wall=0.0)
        answer = director.answer(renew, STORED, now=now)
        return [order.asked for order in answer.orders if isinstance(order, CheckProgram)]

    def why_not(now: float) -> str:
        ask = OverviewRequest(explain="backup")
        (choice,) = director.overview(ask, STORED, {NODE: "n1"}, now=now).choices
        return choice.why_not

    assert checks(2.0) == []
    assert why_not(2.0) == say(Code.UNCHECKED).text
    assert checks(2.1) == [2.0]
    fits = (Fit("backup", 1, "there is no program backup", asked=2.0),)
    renew = WorkerRenewal(2, SESSION, False, HostFacts(boot="b"), HostLoad(), fits=fits)
    director.worker_sessions.receive(NODE, renew, 2.2)
    assert why_not(2.3) == "there is no program backup"
    assert why_not(8.0) == say(Code.UNCHECKED).text, "an answer before this question is too old"
    assert checks(8.1) == [8.0]
    assert checks(8.0 + EXPLAIN_CHECK_S) == []


def test_a_change_that_was_not_committed_is_decided_again() -> None:
    director = Director(now=0.0)
    director.worker_sessions.receive(
        NODE, WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad()), 0.0
    )
    stored = replace(STORED, allocations={("gone", "0"): StoredRecord(5, Allocation())})
    first = director.decide(stored, {NODE: "n1"}, now=0.1, wall=0.0)
    assert [step.operation.key for step in first] == [ALLOCATIONS + "gone/0"]
    assert director.decide(stored, {NODE: "n1"}, now=0.2, wall=0.0) == first


def test_a_worker_is_called_once_for_each_change_of_its_orders() -> None:
    """While a majority was slow to confirm the leader, each call brought a renewal, which brought
    another call, thousands of times in a second."""
    director = Director(now=0.0)
    renew = WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad())
    director.worker_sessions.receive(NODE, renew, 0.0)
    director.answer(renew, STORED, now=0.0)
    assert director.news(STORED) == []
    allocation = StoredRecord(7, Allocation(node=NODE, session=SESSION))
    given = replace(STORED, allocations={("backup", "0"): allocation})
    assert director.news(given) == [SESSION]
    assert director.news(given) == []


def test_what_only_labels_keep_in_place_is_reported_without_asking_the_hosts() -> None:
    """A service that nothing can replace, and a schedule that no host will ever run."""
    director, other = Director(now=0.0), NodeId("2" * 32)
    for node, session, labels in ((NODE, SESSION, {"disk": "ssd"}), (other, "6" * 32, {})):
        renew = WorkerRenewal(1, session, False, HostFacts(boot="b", labels=labels), HostLoad())
        director.worker_sessions.receive(node, renew, 0.0)
    service = Program(task=Task(command=("web",)), labels={"disk": "ssd"})
    held = StoredRecord(7, Allocation(version=1, node=NODE, session=SESSION))
    stored = StoredPrograms(
        programs={
            "web": StoredRecord(3, service),
            "free": StoredRecord(3, replace(service, labels={})),
            "backup": StoredRecord(3, replace(NIGHTLY, labels={"disk": "tape"})),
        },
        allocations={("web", "0"): held, ("free", "0"): held},
        sessions={
            SESSION: StoredRecord(2, WorkerSession(node=NODE)),
            "6" * 32: StoredRecord(2, WorkerSession(node=other)),
        },
    )
    names = {NODE: "n1", other: "n2"}
    director.decide(stored, names, now=0.1, wall=0.0)
    views = director.overview(OverviewRequest(), stored, names, now=0.1).instances
    assert {view.name: view.note for view in views} == {
        "web": "no other host can run it: the host lacks the label disk=ssd",
        "free": "",
        "backup": "no host can run it: the host lacks the label disk=tape",
    }
    unheard = {**stored.sessions, "7" * 32: StoredRecord(2, WorkerSession(node=NodeId("3" * 32)))}
    views = director.overview(
        OverviewRequest(), replace(stored, sessions=unheard), names, now=0.1
    ).instances
    assert not any("host can run it" in view.note for view in views), "perhaps that one can"


def test_a_new_leader_frees_an_instance_while_a_new_version_waits() -> None:
    """Its predecessor closed the old session of a host that has restarted, and ended then. The
    other host is not heard yet."""
    director, other = Director(now=0.0), NodeId("2" * 32)
    director.worker_sessions.receive(
        NODE, WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad()), 0.0
    )
    stored = StoredPrograms(
        programs={
            "web": StoredRecord(9, Program(task=Task(command=("web",)), version=2, replicas=2))
        },
        allocations={
            ("web", "0"): StoredRecord(7, Allocation(version=1, node=NODE, session="4" * 32)),
            ("web", "1"): StoredRecord(8, Allocation(version=1, node=other, session="6" * 32)),
        },
        sessions={
            SESSION: StoredRecord(2, WorkerSession(node=NODE)),
            "6" * 32: StoredRecord(2, WorkerSession(node=other)),
        },
    )
    (step,) = director.decide(stored, {NODE: "n1", other: "n2"}, now=0.1, wall=0.0)
    assert step.operation.key == ALLOCATIONS + "web/0"


def test_a_closed_session_stays_closed_when_its_first_renewal_comes_late() -> None:
    """It was stuck in an older connection. Instances would be given to a worker that has left, and
    wait until its session ends again."""
    director = Director(now=0.0)
    first = WorkerRenewal(1, SESSION, True, HostFacts(boot="b"), HostLoad())
    last = replace(first, number=2, is_new=False, is_leaving=True)
    director.worker_sessions.receive(NODE, last, 5.0)
    (step,) = director.decide(STORED, {NODE: "n1"}, now=5.0, wall=0.0)
    assert step.operation == Delete(SESSIONS + SESSION, 2)
    closed = replace(STORED, sessions={})
    for now in (5.1, 6.0, 7.0):
        assert director.decide(closed, {NODE: "n1"}, now=now, wall=0.0) == []
        director.worker_sessions.receive(NODE, first, now)
    director.decide(closed, {NODE: "n1"}, now=5.1 + LATE_RENEWAL_S, wall=0.0)
    assert director.worker_sessions.may_answer(SESSION), "the leader remembers it for ever"


def test_programs_that_share_an_address_on_two_hosts_run_on_and_say_how_to_end_that() -> None:
    """An earlier release let them come there."""
    nodes = {NODE: "n1", NodeId("2" * 32): "n2"}
    sessions = dict(zip(nodes, (SESSION, "6" * 32), strict=True))
    program = Program(task=Task(command=("serve",), address="192.0.2.9/24"))
    held = dict(zip(("web", "db"), sessions.items(), strict=True))
    stored = StoredPrograms(
        programs=dict.fromkeys(held, StoredRecord(3, program)),
        sessions={s: StoredRecord(2, WorkerSession(node=node)) for node, s in sessions.items()},
        allocations={
            (name, "0"): StoredRecord(epoch, Allocation(session=session, node=node, version=1))
            for epoch, (name, (node, session)) in enumerate(held.items(), start=4)
        },
    )
    director = Director(now=0.0)
    for node, session in sessions.items():
        renew = WorkerRenewal(1, session, False, HostFacts(boot="b"), HostLoad())
        director.worker_sessions.receive(node, renew, 0.0)
    assert director.decide(stored, nodes, now=5.0, wall=0.0) == []
    assert director.outcome.notes == {
        ("web", "0"): "its address is also on n2, with db: muster restart db",
        ("db", "0"): "its address is also on n1, with web: muster restart web",
    }


def test_a_new_leader_gives_no_instance_to_a_session_that_its_predecessor_closed() -> None:
    """The first renewal of that session comes late, and opens it again until it is silent for too
    long. A worker that lives renews again."""
    director = Director(now=0.0)
    late = WorkerRenewal(1, SESSION, True, HostFacts(boot="b"), HostLoad())
    ask = OverviewRequest()
    director.worker_sessions.receive(NODE, late, 5.0)
    assert director.overview(ask, STORED, {NODE: "n1"}, now=5.0).hosts == ()
    director.worker_sessions.receive(NODE, replace(late, number=2, is_new=False), 5.1)
    assert len(director.overview(ask, STORED, {NODE: "n1"}, now=5.1).hosts) == 1


def test_only_one_instance_at_a_time_stops_for_a_new_version_while_hosts_answer_late() -> None:
    """The second host answers just after the first instance got the order to stop, and before its
    worker has reported that."""
    director, other = Director(now=0.0), NodeId("2" * 32)
    homes = {SESSION: (NODE, 7, "0"), "6" * 32: (other, 8, "1")}
    stored = StoredPrograms(
        programs={
            "web": StoredRecord(9, Program(task=Task(command=("web",)), version=2, replicas=2))
        },
        allocations={
            ("web", slot): StoredRecord(epoch, Allocation(version=1, node=node, session=session))
            for session, (node, epoch, slot) in homes.items()
        },
        sessions={
            session: StoredRecord(2, WorkerSession(node=node))
            for session, (node, _, _) in homes.items()
        },
    )

    def stopped(now: float, *answered: str) -> list[str]:
        """The instances that have to end, once these sessions have checked the new version."""
        for session, (node, epoch, slot) in homes.items():
            states = (InstanceState("web", slot, epoch, Phase.RUNNING, 100.0),)
            fits = (Fit("web", 2, ""),) if session in answered else ()
            load, facts = HostLoad(), HostFacts(boot="b")
            renew = WorkerRenewal(int(now * 10), session, False, facts, load, states, fits)
            director.worker_sessions.receive(node, renew, now)
        director.decide(stored, {NODE: "n1", other: "n2"}, now=now, wall=0.0)
        answers = [director.answer(replace(renew, session=each), stored, now=now) for each in homes]
        orders = [order for answer in answers if answer for order in answer.orders or ()]
        return [order.slot for order in orders if isinstance(order, StopInstance)]

    assert stopped(2.0) == []
    assert stopped(3.5, "6" * 32) == []  # it leaves DNS first
    assert stopped(3.6, *homes) == []
    assert stopped(3.5 + WITHDRAWAL_S, *homes) == ["1"]
    assert stopped(3.6 + WITHDRAWAL_S, *homes) == ["1"]


def test_a_new_leader_keeps_the_instance_on_trial_out_of_dns_until_its_host_reports() -> None:
    """Clients reached a version that had never been healthy."""
    other = NodeId("2" * 32)
    old = StoredRecord(7, Allocation(version=1, node=NODE, session=SESSION))
    new = StoredRecord(10, Allocation(version=2, node=other, session="6" * 32))
    stored = StoredPrograms(
        programs={"web": StoredRecord(9, Program(task=Task(command=("web",)), version=2))},
        allocations={("web", "0"): new, ("web", "1"): old},
        sessions={**STORED.sessions, "6" * 32: StoredRecord(2, WorkerSession(node=other))},
    )

    def found(stored: StoredPrograms, state: str) -> tuple[NodeId, ...]:
        rollouts = {"web": StoredRecord(9, Rollout(version=2, number=2, state=state))}
        ask = OverviewRequest(names=True)
        overview = Director(now=0.0).overview(ask, replace(stored, rollouts=rollouts), {}, now=0.1)
        return overview.names["web"].nodes

    assert found(stored, "trial") == found(stored, "failed") == (NODE,)
    assert found(stored, "healthy") == (other, NODE)
    assert found(replace(stored, allocations={("web", "0"): new}), "trial") == (other,), (
        "no other one"
    )


def test_a_new_leader_calls_no_instance_refused_before_all_hosts_have_reported() -> None:
    """`muster run` said that a rollback had failed, a second before the host with the snapshot
    reported."""
    program = Program(task=Task(command=("web",)))
    stored = replace(STORED, programs={"web": StoredRecord(3, program)})
    fits = (Fit("web", 1, "there is no program web"),)
    renew = WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad(), fits=fits)

    def is_refused(stored: StoredPrograms) -> bool:
        director = Director(now=0.0)
        director.worker_sessions.receive(NODE, renew, 2.0)
        director.decide(stored, {NODE: "n1"}, now=2.0, wall=0.0)
        (view,) = director.overview(OverviewRequest(), stored, {NODE: "n1"}, now=2.0).instances
        return view.is_refused

    assert is_refused(stored)
    unheard = {"6" * 32: StoredRecord(2, WorkerSession(node=NodeId("2" * 32)))}
    assert not is_refused(replace(stored, sessions={**stored.sessions, **unheard}))


def test_an_explanation_does_not_change_what_others_see_of_a_volume() -> None:
    wiki = Program(task=Task(unit="wiki.service", data="/srv/wiki"), data=DataRules())
    stored = replace(STORED, programs={"wiki": StoredRecord(3, wiki)})
    director = Director(now=0.0)

    def reason(explain: str) -> str:
        return director.overview(OverviewRequest(explain), stored, {}, now=0.0).data["wiki"].why_not

    assert "no host has files" in reason("wiki")
    assert reason("") == ""


def test_the_check_of_a_new_volume_names_the_volumes_that_were_used() -> None:
    """Only a host sees that a link leads to the directory of a stopped program."""
    programs = {
        name: StoredRecord(3, Program(task=Task(command=("a",), data=f"/{name}"), data=DataRules()))
        for name in ("wiki", "alias")
    }
    stored = replace(STORED, programs=programs, data={"wiki": StoredRecord(4, NewestReplica())})

    def others(worker_version: int) -> dict[str, object]:
        director = Director(now=0.0, trials=Trials(lambda: 8))
        renew = WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad())
        renew = replace(renew, version=worker_version, data=())
        director.worker_sessions.receive(NODE, renew, 0.0)
        director.decide(stored, {NODE: "n1"}, now=5.0, wall=0.0)
        orders = director.answer(renew, stored, now=5.0).orders
        return {x.name: x.other_volumes for x in orders if isinstance(x, CheckProgram)}

    assert others(8) == {"wiki": {}, "alias": {"wiki": ("/wiki",)}}
    assert others(7) == {"wiki": {}, "alias": {}}
