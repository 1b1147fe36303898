"""An acceptance test fails if its checker finds a violation, and then `make acceptance` fails.

The clusters are left out: each case gives the checker what a faulty cluster would show.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
import threading
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from acceptance import __main__ as runner
from acceptance import alerts, catalog, data, group, health, jobs, noise, orders, shared
from testkit.shared_ledger import Ledger, Write

ExitCode = Callable[..., int]


def nothing(*_: object, **__: object) -> None:
    return None


@pytest.fixture
def exit_code(monkeypatch: pytest.MonkeyPatch) -> ExitCode:
    """Runs a test's `main` with these options, and with some of its names replaced."""

    def run(module: ModuleType, options: str = "", **replaced: object) -> int:
        monkeypatch.setattr(sys, "argv", ["test", *options.split()])
        monkeypatch.setattr(signal, "signal", nothing)
        monkeypatch.setattr(module, "require", nothing, raising=False)
        for name, value in replaced.items():
            monkeypatch.setattr(module, name, value)
        return int(module.main())

    return run


def giving(value: object) -> Callable[..., Any]:
    return lambda *_, **__: contextlib.nullcontext(value)


@pytest.mark.parametrize(
    ("left_out", "more", "code"), [(0, [], 0), (1, [], 1), (0, [(1.0, "the laptop is off")], 1)]
)
def test_noise_fails_for_a_missing_or_needless_alert(
    exit_code: ExitCode, left_out: int, more: list[tuple[float, str]], code: int
) -> None:
    lines = [(day + 0.1, words[0]) for day, _, words in noise.FAULTS.values()][left_out:] + more
    messages = [(day * noise.DAY, SimpleNamespace(text=text)) for day, text in lines]
    assert exit_code(noise, Month=lambda: SimpleNamespace(run=lambda: messages)) == code


def test_the_fake_leader_of_noise_has_all_that_the_product_reads() -> None:
    """CI runs the whole month only in one turn of twelve."""
    assert list(noise.Month().tell()) == []


@pytest.mark.parametrize(
    ("status", "keys", "code"),
    [("shipped", "a", 0), ("shipped", "", 1), ("shipped", "ab", 1), ("cancelled", "a", 1)],
)
def test_orders_fails_unless_a_shipped_order_alone_is_paid_once(
    exit_code: ExitCode, status: str, keys: str, code: int
) -> None:
    paid = {key: SimpleNamespace(amount=1, charges=1, refunds=0) for key in keys}
    ledger = SimpleNamespace(paid=paid, repeated=0, faults={})
    cluster = SimpleNamespace(nodes=[SimpleNamespace(start_host=nothing)], wait_for_leader=nothing)
    replaced = {"payment_service": giving(("", ledger)), "LocalCluster": giving(cluster)}
    replaced |= {"declare": nothing, "take_orders": nothing, "statuses": lambda *_: {1: status}}
    assert exit_code(orders, **replaced) == code


@pytest.mark.parametrize(
    ("lines", "code"),
    [
        ("began 0 1,began 0 2,finished 0 2,done 0 2,finished 0 1,lost 0 1", 0),
        ("began 0 1", 1),
        ("began 0 1,finished 0 1,done 0 1,began 0 2", 1),
        ("began 0 1,began 0 1,finished 0 1", 1),
        ("began 0 1,began 0 2,finished 0 1,done 0 1,done 0 2", 1),
    ],
)
def test_jobs_fails_for_a_job_that_is_lost_or_wrongly_repeated(
    exit_code: ExitCode, lines: str, code: int
) -> None:
    def run(_cluster: object, ledger: Any, _arguments: object) -> set[int]:
        batched = f"began {jobs.SHORT} 2,finished {jobs.SHORT} 2"
        ledger.write_text(f"{lines},{batched}".replace(",", "\n"))
        return set()

    replaced = {"LocalCluster": giving(SimpleNamespace(nodes=[])), "Consumers": lambda path: path}
    replaced["short_jobs"] = lambda _: [jobs.SHORT]
    assert exit_code(jobs, "--jobs 1", run=run, **replaced) == code


@pytest.mark.parametrize(
    ("options", "found", "code"),
    [
        ("", {"missing": 5}, 0),
        ("", {"missing": 5, "unexpected": 1}, 1),
        ("", {"damage": "a page is torn"}, 1),
        ("", {"twice": 1}, 1),
        ("--within -1", {}, 1),
    ],
)
def test_data_fails_for_a_loss_damage_two_instances_or_no_run(
    exit_code: ExitCode, options: str, found: dict[str, Any], code: int
) -> None:
    started = giving(SimpleNamespace(chance=random.Random(1)))
    results = {"redis": data.Result(1.0, **found)}
    assert exit_code(data, options, started=started, once=lambda *_: results) == code


@pytest.mark.parametrize(("written", "found", "code"), [("a", "a", 0), ("a", "", 1), ("", "", 1)])
def test_shared_fails_for_a_missing_write_or_none_to_check(
    exit_code: ExitCode, written: str, found: str, code: int
) -> None:
    ledger = Ledger()
    cluster = SimpleNamespace(nodes=["n1"])
    for key in written:
        ledger.writes["value", key, ""].append(Write("n1", shared.ALL, "open", 1.0, 2.0))
    replaced = {
        "lan": giving(SimpleNamespace(heal=nothing)),
        "daemons": giving(cluster),
        "cut": lambda cluster, network, *_: shared.healed(cluster, network, ledger),
        "content": lambda _: {("value", key, ""): "open" for key in found},
        "sent_bytes": lambda _: [0],
        "are_equal": lambda _: True,
    }
    assert exit_code(shared, "--idle 0", **replaced) == code


@pytest.mark.parametrize(("alarmed", "code"), [("n4", 0), ("n1", 1)])
def test_health_fails_without_an_alert_about_that_host(
    exit_code: ExitCode, alarmed: str, code: int
) -> None:
    nodes = [SimpleNamespace(name=f"n{number}", prefix=()) for number in range(1, 6)]
    network = SimpleNamespace(lose_packets=nothing, hear=nothing)
    made = SimpleNamespace(nodes=nodes, start=nothing, network=network, number=nothing)
    problem = SimpleNamespace(key="network.lost", node=alarmed, severity="", text="", next="")
    problems = iter([[]])
    replaced = {
        "hosts": giving(made), "delegated": giving(""), "wait_for": nothing, "STEP_S": 0.0,
        "FAST_LASTS_S": 0.2, "alarms_of": lambda _: next(problems, [problem]),
    }  # fmt: skip
    assert exit_code(health, "--fast --only packets", **replaced) == code


@pytest.mark.parametrize(
    ("in_status", "code"), [([("n6 has failed", "error")], 0), ([("n6 is gone", "error")], 1),
                            ([("n6 has failed", "warning")], 1), ([], 1)]
)  # fmt: skip
def test_alerts_fails_if_two_views_differ(
    exit_code: ExitCode, in_status: list[tuple[str, str]], code: int
) -> None:
    during = {
        "alerts": [alerts.Row("n6 has failed", "error")],
        "status": [alerts.Row(*row) for row in in_status],
        "mail": [alerts.Row("n6 has failed", "")],
    }
    seen = iter([during, {"alerts": [], "mail": [alerts.Row("over after 1 minute: n6", "")]}])

    class Bench(alerts.Bench):
        wait = nothing

        def run(self, name: str, faults: Any) -> None:
            site = SimpleNamespace(kill=nothing, boot=nothing, unanswered=set(), earlier=set())
            self.hurt(site, name, faults)

    assert exit_code(alerts, "--only dead", Bench=Bench, views=lambda _: next(seen)) == code


FAILED = alerts.Row("n5 has failed", "")
LINK = alerts.Row("n1 and n5 do not reach each other directly", "")


@pytest.mark.parametrize(
    ("fault", "status", "mail", "may_lack_mail", "passes"),
    [
        ("udp", [FAILED], [LINK, FAILED], False, True),
        ("udp", [FAILED], [], False, False),
        ("udp", [FAILED], [FAILED, FAILED], False, False),
        ("udp", [LINK, FAILED], [FAILED], False, False),
        ("cut", [FAILED], [LINK, FAILED], False, False),
        ("copy", [FAILED], [], True, True),
        ("copy", [FAILED], [], False, False),
        ("copy", [FAILED], [FAILED, FAILED], True, False),
        ("copy", [], [], True, False),
    ],
)
def test_alerts_accepts_only_the_known_limits(
    fault: str, status: list[alerts.Row], mail: list[alerts.Row], may_lack_mail: bool, passes: bool
) -> None:
    found = {"alerts": [FAILED], "status": status, "mail": mail}
    judged = alerts.without_known_limits(alerts.FAULTS[fault], found, may_lack_mail=may_lack_mail)
    late = {"mail": [alerts.Row("n5 is back, after 2 min", "")]}
    assert (alerts.mistakes_in(judged, late, ()) == []) == passes


def test_alerts_reads_the_views_again_only_if_a_problem_has_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    worse = FAILED._replace(severity="error")
    lasting = iter([[FAILED], [worse]])  # it is worse only while the status is read
    statuses = iter([[worse], []])
    monkeypatch.setattr(alerts, "lasting_alerts", lambda _: next(lasting, [FAILED]))
    monkeypatch.setattr(alerts, "status_rows", lambda _: next(statuses))
    for name in ("doctor_rows", "page_rows", "mailed_rows"):
        monkeypatch.setattr(alerts, name, lambda _: [FAILED])
    found = alerts.views(None)
    assert (found["alerts"], found["status"]) == ([FAILED], [])


@pytest.mark.parametrize(
    ("hosts", "answers", "is_content"),
    [({"n2"}, [1, 2], True), ({"n2", "n3"}, [1, 2], False), ({"n2"}, [2, 2], False)],
)
def test_group_fails_for_two_instances_or_a_lost_write(
    monkeypatch: pytest.MonkeyPatch, hosts: set[str], answers: list[int], is_content: bool
) -> None:
    replies = iter([reply for number in answers for reply in (b":%d" % number, b"welcome")])
    ends = threading.Event()
    monkeypatch.setattr(group, "_ask", lambda *_: next(replies))
    monkeypatch.setattr(group.Judge, "places", lambda _: {"nginx": hosts})
    monkeypatch.setattr(group.Judge, "_always", lambda *_: ends.wait())
    judge = group.Judge([])
    for _ in answers:
        judge._look()
        judge._use()
    found = judge.is_content()
    ends.set()
    for thread in judge.threads:
        thread.join()
    assert found == is_content
    assert not judge.is_content(), "a judge that has stopped proves nothing"


@pytest.mark.parametrize(
    ("code", "lacks", "row"),
    [
        (0, "", "passed"),
        (1, "", "FAILED with exit code 1"),
        (0, "needs root", "NOT RUN: needs root"),
    ],
)
def test_the_runner_runs_all_and_fails_unless_all_passed(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    code: int,
    lacks: str,
    row: str,
) -> None:
    codes = {"data": code}
    monkeypatch.setattr(runner, "lacking", lambda name: lacks if name == "data" else "")
    monkeypatch.setattr(
        runner, "command", lambda name, *_, **__: ["sh", "-c", f"exit {codes.get(name, 0)}"]
    )
    failed = int(row != "passed")
    assert runner.main() == failed
    *rows, last = capsys.readouterr().out.splitlines()
    assert [line for line in rows if line.startswith("data") and line.endswith(row)]
    total = sum(not test.is_by_name for test in runner.TESTS.values())
    assert last == f"{total - failed} of {total} passed"


@pytest.mark.parametrize("words", [["nothing"], ["data", "no"], ["", "", "--runs"]])
def test_the_runner_refuses_a_mistake_in_one_line(
    capsys: pytest.CaptureFixture[str], words: list[str]
) -> None:
    assert runner.main(*words) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_a_test_names_what_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert [catalog.lacking(name) for name in ("orders", "data")] == ["", "needs root"]
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(catalog, "is_installed", lambda package: package != "redis-server")
    assert catalog.lacking("data") == "needs `apt-get install redis-server`"
