"""The judges of `make acceptance NAME=site` object to each violation, and to nothing else."""

import itertools
import random
from pathlib import Path

import pytest

from acceptance.site import schedule
from acceptance.site.defects import DEFECTS
from acceptance.site.excuses import EXCUSES, PLANNED, unexcused_outages
from acceptance.site.judges import JUDGES
from acceptance.site.records import SERVICES, Disturbance, Records, Release, Status
from hostkit.ledger import Ledger, Period, Request

ROOT = Path(__file__).parents[3]
NOON = 1_800_014_400.0


def answered(at, token="a", **answer):
    return Request("wiki", token, at - 0.5, at, {"program": "wiki", "release": "1", **answer})


def objections(requests=(), **fields):
    defaults = {"releases": [Release("wiki", "1", 0.0)], "kept_at": 1e3}
    records = Records(Ledger(requests), **defaults | fields)
    return [name for name, judge in JUDGES.items() for _ in judge(records)]


@pytest.mark.parametrize(
    ("kept", "losses", "found"),
    [
        (["a"], [], []),
        ([], [], ["lost"]),
        ([], [Period("wiki", 9.9, 20.0)], []),
        ([], [Period("wiki", 10.1, 20.0)], ["lost"]),
        ([], [Period("shop", 0.0, 20.0)], ["lost"]),
        (["a", "a"], [], ["twice"]),
    ],
)
def test_a_write_is_kept_once_unless_its_loss_was_announced(kept, losses, found):
    assert objections(requests=[answered(10.0)], kept={"wiki": kept}, losses=losses) == found


@pytest.mark.parametrize(
    ("service", "fault", "host", "at", "count"),
    [
        ("cms", "power", "n2", 99, 0),
        ("cms", "power", "n2", 60, 1),
        ("cms", "power", "n2", 130, 1),
        ("cms", "power", "n3", 99, 1),
        ("cms", "reboot", "n2", 99, 1),
        ("wiki", "power", "n2", 99, 1),
    ],
)
def test_a_power_cut_excuses_only_the_files_that_were_not_synced(service, fault, host, at, count):
    records = Records(
        Ledger([Request(service, "a", at - 1, at, {"node": "n2"})]),
        events=[[Disturbance(fault, 100, 120, [host])]],
        kept={service: []},
        kept_at=1e3,
        rows=["a"],
    )
    assert len(list(JUDGES["lost"](records))) == count


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({"runs": [Period("wiki", 0, 5), Period("wiki", 6, 9), Period("shop", 0, 9)]}, 0),
        ({"runs": [Period("wiki", 0, 7), Period("wiki", 6, 9)]}, 1),
        ({"attempts": [("a", 1), ("a", 2), ("b", 1)]}, 0),
        ({"attempts": [("a", 1), ("a", 1)]}, 1),
        ({"cron_starts": [NOON + 1, NOON + 120.5, NOON + 125, NOON + 181]}, 0),
        ({"cron_starts": [NOON - 59, NOON + 1, NOON + 12, NOON + 61]}, 1),
    ],
)
def test_nothing_runs_twice(fields, count):
    assert objections(**fields) == ["twice"] * count


@pytest.mark.parametrize(
    ("request_", "count"),
    [
        (answered(15.0), 0),
        (answered(15.0, release="2"), 0),
        (answered(5.0, release="2"), 1),
        (answered(25.0), 1),
        (answered(15.0, release="sick"), 1),
        (answered(15.0, program="shop"), 1),
    ],
)
def test_an_answer_is_from_its_program_and_release(request_, count):
    releases = [Release("wiki", "1", 0.0, 20.0), Release("wiki", "2", 10.0)]
    assert objections(requests=[request_], releases=releases) == ["wrong"] * count


@pytest.mark.parametrize(
    ("status", "stops", "count"),
    [
        (Status("n2", 39.0, "HEALTHY"), [], 0),
        (Status("n2", 41.0, "HEALTHY"), [], 1),
        (Status("n2", 41.0, "DEGRADED"), [], 0),
        (Status("n2", 99.0, "HEALTHY"), [], 0),
        (Status("n2", 79.0, "HEALTHY"), [Period("wiki", 9.0, 50.0)], 0),
        (Status("n2", 81.0, "HEALTHY"), [Period("wiki", 9.0, 50.0)], 1),
    ],
)
@pytest.mark.parametrize("last", [answered(100.0), Request("wiki", "b", 99, 100, error="refused")])
def test_no_host_is_healthy_after_30_s_of_an_outage(status, stops, count, last):
    found = objections(requests=[answered(10.0), last], statuses=[status], stops=stops)
    assert found.count("status") == count


@pytest.mark.parametrize(("host", "at", "count"), [("n2", 46, 0), ("n2", 44, 1), ("n3", 47, 1)])
def test_only_a_host_that_has_just_returned_may_not_know(host, at, count):
    statuses = [Status(host, at, "NOT QUORATE"), Status("n2", 50.0, "HEALTHY")]
    found = objections(requests=[answered(10.0), answered(100.0)], statuses=statuses)
    assert found == ["status"] * count


@pytest.mark.parametrize(
    ("service", "at", "count"), [("pool", 81, 0), ("pool", 79, 1), ("cart", 96, 1)]
)
def test_only_the_pool_gets_time_for_its_backlog(service, at, count):
    requests = [Request(service, "a", end - 1, end, {"node": "n2"}) for end in (10, 100)]
    records = Records(Ledger(requests), statuses=[Status("n2", at, "HEALTHY")])
    assert len(list(JUDGES["status"](records))) == count


@pytest.mark.parametrize(
    ("service", "at", "count"), [("cart", 93, 0), ("cart", 91, 1), ("wiki", 93, 1)]
)
def test_a_call_may_wait_while_its_agent_connects_to_a_new_daemon(service, at, count):
    requests = [Request(service, "a", end - 1, end, {"node": "n2"}) for end in (10, 100)]
    events = [[Disturbance("daemon", 10, 85, ["n2"])]]
    records = Records(Ledger(requests), statuses=[Status("n2", at, "HEALTHY")], events=events)
    assert len(list(JUDGES["status"](records))) == count


ALL = "n2 n3 n4"


@pytest.mark.parametrize(
    ("service", "parts", "began", "ended", "is_excused"),
    [
        ("wiki", {"backup": "n2"}, 110, 111, False),
        ("wiki", {"power": "n2"}, 100, 140, True),
        ("wiki", {"power": "n2"}, 100, 190, False),
        ("wiki", {"power": "n2"}, 98, 120, False),
        ("wiki", {"power": "n2"}, 300, 301, False),
        ("wiki", {"power": "n3"}, 100, 101, False),
        ("wiki", {"power": "n4"}, 100, 115, True),
        ("wiki", {"power": "n4"}, 100, 140, False),
        ("wiki", {"daemons": ALL}, 110, 111, False),
        ("cms", {"daemons": ALL}, 110, 111, False),
        ("cart", {"daemons": ALL}, 100, 220, True),
        ("cart", {"daemons": ALL}, 100, 270, False),
        ("wiki", {"stalls": ALL}, 100, 205, True),
        ("cms", {"stall": "n4"}, 100, 205, True),
        ("cms", {"stall": "n3"}, 100, 205, False),
        ("front", {"stalls": ALL}, 110, 111, False),
        ("wiki", {"firewalls": ALL}, 100, 103, True),
        ("wiki", {"firewalls": ALL}, 100, 120, False),
        ("wiki", {"pause": ALL}, 100, 202, True),
        ("wiki", {"pause": ALL}, 100, 220, False),
        ("wiki", {"disk": "n3", "stall": "n4"}, 300, 301, False),
        ("wiki", {"disk": "n3", "disk:": "n4"}, 110, 111, False),
        ("wiki", {"power": "n3", "partition": "n4"}, 100, 230, True),
        ("wiki", {"power": "n2", "daemon": "n3"}, 100, 230, True),
        ("wiki", {"backup": "n3", "power": "n2"}, 100, 190, False),
        ("wiki", {"deploy:wiki": ""}, 100, 110, False),
        ("wiki", {"deploy:wiki": "", "disk": "n3"}, 100, 110, True),
        ("wiki", {"deploy:shop": ""}, 100, 101, False),
        ("front", {"deploy:front": ""}, 100, 101, False),
    ],
)
def test_an_event_excuses_only_what_it_has_hit(service, parts, began, ended, is_excused):
    """The service runs on n2, and n4 has both addresses. The event lasts from 100 s to 200 s."""
    event = []
    for part, hosts in parts.items():
        name, _, program = part.partition(":")
        event.append(Disturbance(name, 100, 200, hosts.split(), program))
    failed = [Request(service, "b", at, at + 1, error="refused") for at in range(began, ended)]
    records = Records(
        Ledger([Request(service, "a", 96, 97, {"node": "n2"}), *failed]),
        statuses=[Status("n4", 97, "HEALTHY", has_address=True, has_primary=True)],
        events=[event],
    )
    assert len(list(unexcused_outages(records))) == (not is_excused)


@pytest.mark.parametrize(("waits_s", "count"), [((9, 1), 0), ((1, 9), 1), ((9, 9), 1)])
def test_only_the_first_answer_of_a_service_may_be_slow(waits_s, count):
    requests = [Request("pool", "a", 20 * n, 20 * n + s, {}) for n, s in enumerate(waits_s)]
    assert len(list(unexcused_outages(Records(Ledger(requests))))) == count


@pytest.mark.parametrize("name", PLANNED)
@pytest.mark.parametrize("service", SERVICES)
def test_planned_work_excuses_no_error(name, service):
    """Not even just after a fault, whose excuse would still hold."""
    requests = [
        Request(service, "a", 8, 9, {"node": "n2"}),
        Request(service, "b", 21, 23, error="x"),
    ]
    events = [[Disturbance("power", 10, 19, ["n2"])], [Disturbance(name, 20, 60, ["n2"])]]
    (line,) = unexcused_outages(Records(Ledger(requests), events=events))
    assert "during planned work" in line


@pytest.mark.parametrize(
    ("service", "waited_s", "count"),
    [("wiki", 59, 0), ("wiki", 61, 1), ("cms", 7, 0), ("cms", 9, 1)],
)
def test_a_release_may_let_requests_wait_only_if_it_stops_first(service, waited_s, count):
    requests = [
        Request(service, "a", at, at + s, {"node": "n2"}) for at, s in ((8, 1), (11, waited_s))
    ]
    events = [[Disturbance("deploy", 10, 80, program=service)]]
    assert len(list(unexcused_outages(Records(Ledger(requests), events=events)))) == count


@pytest.mark.parametrize(
    ("rows", "keys", "found"),
    [
        (["a"], "1", ([], [])),
        ([], "1", (["cms"], [])),
        (["a"], "", (["cart"], [])),
        (["a", "a"], "1", ([], ["cms"])),
        (["a"], "12", ([], ["a"])),
    ],
)
def test_no_announcement_excuses_a_row_or_a_payment(rows, keys, found):
    records = Records(
        Ledger(Request(service, "a", 9, 10, {}) for service in ("cms", "cart")),
        rows=rows,
        payments={("a", key) for key in keys},
        losses={Period(service, 0, 20) for service in ("cms", "cart")},
        kept_at=1e3,
    )
    lost, twice = ([line.split()[0] for line in JUDGES[x](records)] for x in ("lost", "twice"))
    assert (lost, twice) == found


@pytest.mark.parametrize(("failures", "count"), [(10, 0), (11, 1)])
def test_the_short_outages_of_one_event_add_up(failures, count):
    records = Records(events=[[Disturbance("disk", 0, 60, ["n2"])]])
    for at in range(0, 2 * failures, 2):
        records.requests.append(Request("pool", "a", at, at + 1, {"node": "n3"}))
        records.requests.append(Request("pool", "b", at + 1, at + 2, error="no space"))
    assert len(list(unexcused_outages(records))) == count


@pytest.mark.parametrize(("name", "count"), [("reboot", 1), ("power", 0)])
def test_a_planned_move_excuses_no_series_of_refusals(name, count):
    refused = [Request("wiki", "b", at, at + 0.1, error="502") for at in range(11, 15)]
    requests = [answered(9.0, node="n2"), *refused]
    found = objections(requests=requests, events=[[Disturbance(name, 10, 60, ["n2"])]])
    assert found == ["outage"] * count


@pytest.mark.parametrize(
    ("name", "ended", "count"), [("pause", 30, 1), ("pause", 70, 0), ("power", 30, 0)]
)
def test_a_harmless_event_stops_no_stack(name, ended, count):
    events = [[Disturbance(name, 10, 60, ["n2"])]]
    assert objections(runs=[Period("wiki", 0, ended)], events=events) == ["outage"] * count


def test_each_action_and_fault_says_what_it_excuses():
    assert set(EXCUSES) == {*schedule.ACTIONS, *schedule.FAULTS}


@pytest.mark.parametrize("judge", JUDGES)
def test_each_judge_has_a_defect_that_fits_the_source(judge):
    defect = DEFECTS[judge]
    (path,) = ROOT.glob(f"[dp]*/{defect.module}")
    assert path.read_text().count(defect.right) == 1
    assert schedule.parse(defect.events)


def test_a_round_has_each_action_and_fault_and_a_seed_repeats_it():
    names = {*schedule.ACTIONS, *schedule.FAULTS}
    size = len(names) + schedule.PAIRS_PER_ROUND
    first, again = (list(itertools.islice(schedule.events(random.Random(7)), size)) for _ in "12")
    assert first == again == schedule.parse(",".join(map("+".join, first)))
    assert {event[0] for event in first if len(event) == 1} == names


@pytest.mark.parametrize(
    "text",
    ["", "jump", "power+drain", "power+disk+disk", "sick:pool", "power+daemons", "pause+disk"],
)
def test_a_wrong_list_of_events_is_refused(text):
    with pytest.raises(ValueError, match="no such event"):
        schedule.parse(text)
