"""Which host may start a program that takes its directory along."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from muster_protocol.programs.exchange import DataOrder, HostData, SentReplica
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import (
    LIVE,
    NO_MARK,
    Allocation,
    DataRules,
    InstanceEnd,
    NewestReplica,
    Origin,
    Program,
    Task,
    VolumeVersion,
)
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.hand_over import HandOver, best_target
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.receivers import Receivers
from muster_protocol.scheduler.replicas import UNVERIFIED, Replicas
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import (
    LOST_MAX,
    DataChoice,
    KnownData,
    Lost,
    arrival,
    choose,
)

A, B, C = (NodeId(letter * 32) for letter in "abc")
WALL = 100_000.0
CLUSTER = "c" * 32
RULES = DataRules()
NO_LEASES = SimpleNamespace(has_lease_since=lambda _: False)


def has(term: int, number: int = LIVE, *, wall: float = WALL - 20) -> HostData:
    """The directory of a host, with this mark."""
    return HostData("wiki", VolumeVersion(term, number), wall)


def ended(epoch: int, where: NodeId = A, **origin: Any) -> Allocation:
    """The allocation of a replica that ended 5 s ago, and that began with the data of `origin`."""
    end = InstanceEnd(node=where, epoch=epoch, wall=WALL - 5)
    return Allocation(node=where, ended=end, origin=Origin(cluster=CLUSTER, **origin))


def known(found: dict[NodeId, HostData | None], **more: Any) -> KnownData:
    """All is well since a day, unless `more` says something else."""
    newest = NewestReplica(mark=VolumeVersion(9, 10), nodes=(B,), term=9, seen=WALL - 20)
    facts = {"newest": newest, "quorate_since": WALL - 86_400, "boot_s": 600.0, **more}
    return KnownData(
        found, members=(A, B, C), name=lambda node: node[0], cluster=CLUSTER, wall=WALL,
        revision=20, **facts
    )  # fmt: skip


UNMARKED = HostData("wiki", NO_MARK, WALL - 9_000)
DARK = {"quorate_since": WALL - 15}
"""The quorum is back since 15 s."""
RESTORED = "d" * 32
READ_ONLY = replace(has(9), disk_error="Read-only file system")
UNREADABLE = replace(has(9), disk_error="Input/output error", is_unreadable=True)


def after_power_cut(likely_until: float) -> tuple[DataRules, Allocation, KnownData]:
    """The site was dark from WALL - 9,000 on, and the hosts have had their time to boot."""
    end = InstanceEnd(node=A, epoch=9, wall=WALL, ran_until=WALL - 600, likely_until=likely_until)
    newest = NewestReplica(mark=VolumeVersion(9, 10), term=9, seen=WALL - 9_000)
    facts = known({B: has(9, 10, wall=WALL - 9_000)}, newest=newest, quorate_since=WALL - 600)
    return RULES, replace(ended(9), ended=end), facts


CASES: dict[str, tuple[DataRules, Allocation, KnownData, str]] = {
    "a first start, and no host has the directory": (
        RULES, Allocation(), known({A: None, B: None}), "abc"[:2]),
    "a first start where a package has made the directory": (
        RULES, Allocation(), known({A: None, B: UNMARKED}), "b"),
    "a first start, and two hosts have the directory": (
        RULES, Allocation(), known({A: UNMARKED, B: UNMARKED, C: None}),
        "its volume exists on a, b: muster data use NAME HOST"),
    "the unit runs already on one of them": (
        RULES, Allocation(), known({A: UNMARKED, B: UNMARKED}, home=B), "b"),
    "a planned stop: two hosts have all": (
        RULES, ended(9), known({A: has(9), B: has(9), C: has(7)}), "ab"),
    "its host died, and is back": (RULES, ended(9), known({A: has(9), B: has(9, 10)}), "a"),
    "its host died: the copy lacks 15 s": (
        RULES, ended(9), known({B: has(9, 10), C: has(9, 8)}), "b 15"),
    "the newest replica is away, too": (
        RULES, ended(9), known({C: has(9, 8)}),
        "it waits for a, which has its newest data; the newest replica is on b"),
    "no host has a copy": (
        RULES, ended(9), known({C: None}, newest=NewestReplica(term=9, seen=WALL - 20)),
        "it waits for a, which has its newest data, and there is no replica"),
    "the loss is too great": (
        RULES, ended(9), known({B: has(9, 10, wall=WALL - 365)}),
        "it waits for a, which has its newest data; the replica on b lacks the last 6 min"),
    "no loss is allowed, and the clocks of the hosts differ": (
        DataRules(max_loss_s=0), ended(9), known({B: has(9, 10, wall=WALL)}),
        "it waits for a, which has its newest data; the replica on b lacks the last 0 s"),
    "no copies are wanted, and an old one is left": (
        DataRules(copies=0), ended(9), known({B: has(9, 10)}),
        "it waits for a, which has its newest data; the replica on b lacks the last 15 s"),
    "a start that never took place, with all data": (
        RULES,
        ended(12, B, base=VolumeVersion(9), before=VolumeVersion(9, LIVE), node=A, until=WALL - 60),
        known({A: has(9), B: has(9, 10)}), "a"),
    "a start from a copy that never took place: its loss counts from the former end": (
        RULES, ended(12, B, before=VolumeVersion(9, LIVE), node=A, until=WALL - 15),
        known({B: has(9, 10), C: None}), "b 5"),
    "it may have started on a host that is away": (
        RULES,
        ended(12, B, base=VolumeVersion(9, LIVE), before=VolumeVersion(9, LIVE), node=A,
              until=WALL - 60),
        known({A: has(9, wall=WALL - 60)}), "a 55"),
    "a power cut of the site: its host may still boot": (
        RULES, ended(9), known({B: has(9, 10)}, **DARK),
        "it waits for a, which has its newest data, for up to 10 min"),
    "a power cut of the site: its host does not boot": (
        RULES, ended(9), known({B: has(9, 10)}, quorate_since=WALL - 600,
        newest=NewestReplica(mark=VolumeVersion(9, 10), term=9, seen=WALL - 9_000)), "b 0"),
    "a power cut of the site: its host is there": (
        RULES, ended(9), known({A: has(9), B: has(9, 10)}, **DARK), "a"),
    "the leader's daemon has restarted, but a lease has held": (
        RULES, ended(9), known({B: has(9, 10)}, was_steady=True, **DARK), "b 15"),
    "its host is about to return": (
        RULES, ended(9), known({B: has(9, 10)}, returning=[A]),
        "it waits a moment for a, which may be about to return"),
    "its host is about to return, but another one has all": (
        RULES, ended(9), known({B: has(9)}, returning=[A]), "b"),
    "the keepers' stamps show a short loss, and the long one is announced": (
        *after_power_cut(WALL - 8_980), "b 8400"),
    "the keepers have no stamps": (
        *after_power_cut(0.0),
        "it waits for a, which has its newest data; the replica on b lacks the last 2 h"),
    "the program was seen after the keepers' stamps": (
        *after_power_cut(WALL - 9_500),
        "it waits for a, which has its newest data; the replica on b lacks the last 2 h"),
    "its disk is read-only, so its data can still move": (
        RULES, ended(9), known({A: READ_ONLY, B: has(9, 10)}), "a"),
    "its disk is unreadable": (RULES, ended(9), known({A: UNREADABLE, B: has(9, 10)}), "b 15"),
    "its disk is unreadable, and the loss is too great": (
        DataRules(max_loss_s=10), ended(9), known({A: UNREADABLE, B: has(9, 10)}),
        ("its newest data cannot leave the disk of a (Input/output error); "
         "the replica on b lacks the last 15 s")),
    "its disk has become unreadable after the final snapshot, and a start has failed there": (
        RULES, ended(12, A, base=VolumeVersion(9, LIVE), before=VolumeVersion(9, LIVE), node=A),
        known({A: UNREADABLE, B: has(9)}), "b"),
    "its host is back with a new disk": (
        RULES, ended(9), known({A: None, B: has(9, 10)}, **DARK), "b 15"),
    "a new disk, and no replica": (
        RULES, ended(9), known({A: None}, newest=NewestReplica(term=9, seen=WALL - 20)),
        "its newest data are no longer on a, and there is no replica"),
    "a restored backup knows less than the hosts, and one is silent": (
        RULES, ended(9), known({A: has(9), B: has(15, 3)}, **DARK),
        "it waits for c to report their data"),
    "a restored backup, and all hosts are there": (
        RULES, ended(9), known({A: has(9), B: has(15, 3), C: None}, **DARK), "b 20"),
    "a restored backup, and the silent host does not come": (
        RULES, ended(9), known({A: has(9), B: has(15, 3)}), "b 20"),
    "a restored backup, and the host that sent the newest replica is gone for long": (
        DataRules(max_loss_s=10), ended(9), known({A: has(9), B: has(15, 3)}),
        "its newest data are on none of these hosts; the replica on b lacks the last 20 s"),
    "a backup of a moment ago, and one host is silent": (
        RULES, replace(ended(9), origin=Origin(cluster=RESTORED)), known({A: has(9)}, **DARK),
        "it waits for b, c to report their data"),
    "a restored backup, and a new leader has heard only a host with old data": (
        RULES, replace(ended(9), origin=Origin(cluster=RESTORED)),
        known({A: has(9)}, is_new_leader=True), "it waits for b, c to report their data"),
    "a backup of a moment ago, and the other hosts have other ids since": (
        RULES, replace(ended(9), origin=Origin(cluster=RESTORED)),
        known({A: has(9), NodeId("b1"): has(9, 10), NodeId("c1"): None}, **DARK), "a"),
    "a person has chosen an older directory": (
        DataRules(use="b", use_wall=WALL - 1), ended(9), known({A: has(9), B: has(7)}), "b 15"),
    "a person has chosen a host that is away": (
        DataRules(use="c", use_wall=WALL - 1), ended(9), known({A: has(9)}),
        "it waits for c, whose data somebody has chosen"),
    "a choice counts for one start": (
        DataRules(use="b", use_wall=5.0), ended(9, use_wall=5.0), known({A: has(9), B: has(7)}),
        "a"),
    "a chosen start that never took place is repeated": (
        DataRules(use="b", use_wall=5.0),
        ended(12, B, use_wall=5.0, is_told=True, base=VolumeVersion(7, LIVE)),
        known({A: has(9), B: has(7)}), "b"),
}  # fmt: skip


def outcome(choice: DataChoice) -> str:
    """The names of the nodes, and the seconds that are missing; or why none may start it."""
    origin, nodes = choice.origin, "".join(node[0] for node in choice.nodes)
    is_whole = origin.base == origin.before
    return str(choice.why_not) or (
        nodes if is_whole else f"{nodes} {origin.until - origin.wall:.0f}"
    )


@pytest.mark.parametrize("case", CASES)
def test_a_program_starts_where_its_newest_data_are(case: str) -> None:
    rules, allocation, facts, expected = CASES[case]
    assert outcome(choose(rules, allocation, facts)) == expected


def _lost(case: str) -> Lost:
    rules, allocation, facts, _ = CASES[case]
    return choose(rules, allocation, facts).origin.lost


def test_changes_that_a_start_lacks_are_kept_aside() -> None:
    lost = _lost("its host died: the copy lacks 15 s")
    assert arrival(VolumeVersion(9, LIVE), 21, lost) == "aside"
    assert arrival(VolumeVersion(9, 10), 21, lost) == "take"
    assert arrival(VolumeVersion(21, 1), 21, lost) == "take"
    assert _lost("its host died, and is back") == ()


def test_all_that_a_person_has_not_chosen_is_kept_aside() -> None:
    lost = _lost("a person has chosen an older directory")
    assert arrival(VolumeVersion(9, LIVE), 21, lost) == "aside"
    assert arrival(VolumeVersion(20, 3), 21, lost) == "aside", "also on a host that is silent"
    assert arrival(VolumeVersion(7, 3), 21, lost) == "take"


@pytest.mark.parametrize(
    ("chosen", "why", "has_loss"),
    [(UNMARKED, "", False), (has(7), "", True), (UNMARKED, str(say(Code.HOST_LOST)), True)],
)
def test_an_import_is_no_loss_unless_the_last_host_has_failed(chosen, why, has_loss) -> None:
    allocation = replace(ended(9), ended=InstanceEnd(node=A, epoch=9, wall=WALL - 5, why=why))
    facts = known({A: has(9), B: chosen}, notes_imports=True)
    origin = choose(DataRules(use="b", use_wall=WALL), allocation, facts).origin
    assert origin.has_loss == has_loss
    later = replace(ended(21, B), origin=origin)
    facts = known({C: has(21, 3)}, newest=NewestReplica(term=21, seen=WALL))
    assert choose(DataRules(use="b", use_wall=WALL), later, facts).origin.has_loss


def test_a_volume_that_was_given_up_can_be_chosen_again() -> None:
    allocation = ended(12, B, lost=((VolumeVersion(9, 10), VolumeVersion(11, LIVE)),))
    facts = known({A: has(9), B: has(12)}, newest=NewestReplica(term=12, seen=WALL))
    assert outcome(choose(RULES, allocation, facts)) == "b"
    choice = choose(DataRules(use="a", use_wall=WALL), allocation, facts)
    assert outcome(choice) == "a 15"
    assert arrival(VolumeVersion(9, 10), 21, choice.origin.lost) == "take"
    assert arrival(VolumeVersion(11, 3), 21, choice.origin.lost) == "aside"
    assert arrival(VolumeVersion(12, LIVE), 21, choice.origin.lost) == "aside"


def test_the_loss_by_a_diverged_volume_begins_where_the_two_have_parted() -> None:
    """A paused host may write on after the program has started elsewhere."""
    lost = ((VolumeVersion(9, 10), VolumeVersion(11, LIVE)),)
    allocation = ended(12, B, lost=lost, wall=WALL - 60)
    facts = known({A: has(9, wall=WALL - 10), B: has(12)}, newest=NewestReplica(term=12, seen=WALL))
    assert outcome(choose(DataRules(use="a", use_wall=WALL), allocation, facts)) == "a 55"


def test_later_starts_remember_where_two_volumes_have_parted() -> None:
    def start(rules: DataRules, epoch: int, origin: Origin, found: Any) -> Origin:
        allocation = replace(ended(epoch, B), origin=origin)
        facts = known(found, newest=NewestReplica(term=epoch, seen=WALL), notes_imports=True)
        return choose(rules, allocation, replace(facts, revision=epoch + 2)).origin

    origin = start(RULES, 3, Origin(cluster=CLUSTER), {C: has(3, 1, wall=WALL - 100)})
    origin = start(RULES, 9, origin, {C: has(9, 10, wall=WALL - 60)})
    origin = start(RULES, 12, origin, {B: has(12, wall=WALL - 8)})
    found = {A: has(9, wall=WALL - 10), B: has(15)}
    origin = start(DataRules(use="a", use_wall=WALL), 15, origin, found)
    assert origin.wall == WALL - 60
    origin = start(RULES, 18, origin, {A: has(18)})
    assert start(DataRules(use="b", use_wall=WALL + 1), 21, origin, found).wall == WALL - 60


def test_a_rollback_does_not_wait_for_a_snapshot_that_cannot_leave_its_disk() -> None:
    facts = known({A: has(12), B: UNREADABLE, C: has(9, 10)}, is_gated=True)
    assert choose(RULES, ended(12, base=VolumeVersion(9, 10)), facts).nodes == (C,)


def test_a_rescue_tries_all_hosts_in_turn() -> None:
    choices = [Choice(node, node[0], "", 0.0) for node in (B, C)]
    for target, other in (choices, choices[::-1]):
        trying = replace(READ_ONLY, replicas=(SentReplica(target.node),))
        failed = replace(READ_ONLY, replicas=(SentReplica(target.node, why_not="it is full"),))
        former = HandOver(A, DataOrder((target.node,)))
        assert best_target(choices, {A: trying}, former) == target
        assert best_target(choices, {A: failed}, former) == other
        assert best_target([target], {A: failed}, former) == target
        assert best_target(choices, {A: failed}, HandOver(A, DataOrder((other.node,)))) == other


@pytest.mark.parametrize(("max_loss_s", "nodes"), [(600.0, (C,)), (20.0, ())])
def test_a_replica_that_cannot_leave_its_disk_is_not_waited_for(max_loss_s, nodes) -> None:
    unreadable = replace(has(9, 10), disk_error="Input/output error", is_unreadable=True)
    facts = known({B: unreadable, C: has(9, 9, wall=WALL - 30)})
    assert choose(DataRules(max_loss_s=max_loss_s), ended(9), facts).nodes == nodes


def test_a_first_start_overwrites_nothing() -> None:
    """A host that was away may have the data of a program that was removed."""
    lost = _lost("a first start, and no host has the directory")
    assert arrival(VolumeVersion(9, LIVE), 21, lost) == "aside"


def test_a_restored_backup_overwrites_nothing() -> None:
    """It does not know which hosts began with which data."""
    lost = _lost("a restored backup, and the silent host does not come")
    assert arrival(VolumeVersion(9, LIVE), 21, lost) == "aside"
    assert arrival(VolumeVersion(16, 1), 21, lost) == "aside"
    assert arrival(VolumeVersion(15, 2), 21, lost) == "take"


def test_a_restored_backup_overwrites_nothing_after_a_start_that_never_took_place() -> None:
    rules, allocation, facts, _ = CASES["a restored backup, and all hosts are there"]
    again = replace(ended(21, B), origin=choose(rules, allocation, facts).origin)
    lost = choose(rules, again, known({A: has(9), B: has(15, 3), C: None})).origin.lost
    assert arrival(VolumeVersion(9, LIVE), 22, lost) == "aside"


def test_a_choice_after_a_restored_backup_overwrites_nothing() -> None:
    _, allocation, facts, _ = CASES["a restored backup, and all hosts are there"]
    choice = choose(DataRules(use="b", use_wall=WALL), allocation, facts)
    assert arrival(VolumeVersion(14, LIVE), 21, choice.origin.lost) == "aside"


def test_the_loss_of_a_start_that_never_took_place_is_forgotten() -> None:
    """Its host may have the newest data all the same."""
    rules, allocation, facts, _ = CASES["its host died: the copy lacks 15 s"]
    origin = choose(rules, allocation, facts).origin
    again = replace(ended(21, B), origin=origin)
    choice = choose(rules, again, known({A: has(9), B: has(9, 10)}))
    assert outcome(choice) == "a"
    assert choice.origin.lost == ()


def test_an_old_loss_is_never_forgotten() -> None:
    origin = Origin(cluster=CLUSTER)
    for epoch in range(30, 30 + 2 * LOST_MAX):
        allocation = replace(ended(epoch), origin=origin)
        newest = NewestReplica(term=epoch, mark=VolumeVersion(epoch, 5))
        facts = replace(known({B: has(epoch, 5)}, newest=newest), revision=epoch)
        origin = choose(RULES, allocation, facts).origin
    assert len(origin.lost) == LOST_MAX
    assert arrival(VolumeVersion(30, LIVE), 1_000, origin.lost) == "aside"


def test_a_volume_takes_no_older_data() -> None:
    assert arrival(VolumeVersion(12, 3), 9, ()) == "refuse"
    assert arrival(None, 9, ()) == "take"
    assert arrival(NO_MARK, 9, ()) == "aside", "somebody else has made it"


def test_a_replica_that_has_vanished_does_not_count() -> None:
    """Its host has a new disk since, and the sender does not know that yet."""
    sent = SentReplica(B, VolumeVersion(9, LIVE), WALL - 20)
    worker = SimpleNamespace(data={"wiki": replace(has(9), replicas=(sent,))})
    copies = Replicas(SimpleNamespace(workers={"1": worker}), NO_LEASES, boot_s=600.0)
    program = Program(task=Task(command=("wiki",), data="/srv/wiki"), data=RULES)
    for mark, nodes in ((None, (A,)), (has(9, 10), (A, B))):
        found = {A: has(9), B: mark}
        hosts = SimpleNamespace(
            data=lambda *_, found=found: dict(found), strays=lambda *_: [], name=str
        )
        copies.bind(StoredPrograms(), hosts)
        assert copies.choose("wiki", program, ended(9)).nodes == nodes


def test_among_equal_marks_an_edited_volume_is_newest() -> None:
    found = {A: replace(has(9), edits=1), B: has(9), C: replace(has(8), edits=5)}
    assert choose(RULES, ended(9), known(found)).nodes == (A,)


@pytest.mark.parametrize(
    ("end", "waits"),
    [
        ({"code": -15, "was_interrupted": True}, True),
        ({"code": -15, "was_interrupted": True, "why": say(Code.LEASE_EXPIRED).text}, False),
        ({"code": 1}, False),
        ({"was_interrupted": True}, False),
    ],
    ids=["shutdown", "partition", "crash", "dead host"],
)
def test_after_an_orderly_stop_an_older_replica_is_not_used(end, waits) -> None:
    allocation = ended(9)
    allocation = replace(allocation, ended=replace(allocation.ended, **end))
    choice = choose(RULES, allocation, known({B: has(9, 10)}))
    assert choice.nodes == (() if waits else (B,))
    assert choice.why_not.endswith("its final snapshot has not left a") is waits


def test_a_host_with_a_new_disk_is_not_waited_for_by_its_name() -> None:
    new = NodeId("a" + "0" * 31)
    why = choose(RULES, ended(9), known({new: None, B: None, C: None})).why_not
    assert why.startswith("its newest data were on the former a, and no host has a replica: muster")


def test_a_replaced_host_is_not_waited_for_after_a_lost_quorum() -> None:
    new = NodeId("a" + "0" * 31)
    facts = replace(known({new: None, B: has(9, 10)}, **DARK), members=(A, B, C, new))
    assert choose(RULES, ended(9), facts).nodes == (B,)


def test_the_name_of_a_replaced_host_chooses_its_successor() -> None:
    new = NodeId("a" + "0" * 31)
    facts = replace(known({new: has(9, 10), B: None}), members=(A, B, C, new))
    assert choose(DataRules(use="a", use_wall=WALL), ended(9), facts).nodes == (new,)


@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_sync_does_not_wait_for_the_host_of_the_replica_to_boot(is_urgent: bool) -> None:
    receivers = Receivers(9, (B,), is_urgent=is_urgent)
    receivers.choose({C: ""}, 1, boot_s=600.0, now=0.0)
    assert receivers.to == ((C,) if is_urgent else (B,))


def test_no_host_starts_a_program_before_its_last_one_has_checked_for_edits() -> None:
    """Also if that host is drained, and so refused whatever it answers."""
    copies, program = (
        Replicas(SimpleNamespace(workers={}), NO_LEASES, boot_s=600.0),
        Program(task=Task()),
    )
    copies.bind(StoredPrograms(), SimpleNamespace(is_checking=lambda node, *_: node == A))
    choices = [Choice(A, "a", "it is drained", 0.0), Choice(B, "b", "", 0.0)]
    judged = copies.restrict(("wiki", "0"), program, ended(9), choices)
    assert [each.why_not for each in judged] == ["it is drained", say(Code.UNCHECKED)]


def test_an_earlier_verification_does_not_count_for_the_final_snapshot() -> None:
    """The sender, of an older release, reports it before the receiver does."""
    sender = SimpleNamespace(
        node=A, data={"wiki": replace(has(9), replicas=(SentReplica(B, VolumeVersion(9, LIVE)),))}
    )
    copies = Replicas(SimpleNamespace(workers={"s": sender}), NO_LEASES, boot_s=600.0)
    found = {B: replace(has(9, 3), verified=5.0)}
    copies.bind(StoredPrograms(), SimpleNamespace(data=lambda *_: found))
    assert copies.start_fields("wiki", Program(task=Task()), ended(9), B) == {"note": UNVERIFIED}
