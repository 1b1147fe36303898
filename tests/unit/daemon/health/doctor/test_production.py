"""What `muster doctor --production` warns of."""

from __future__ import annotations

from pathlib import Path

import pytest

from muster.health.doctor import production
from muster_protocol.control.methods import ConfigItem, ConfigResult
from muster_protocol.control.programs import HostRow, ProgramRow, ProgramsResult
from muster_protocol.programs.records import DataRules, Health, Program, Route, Task
from testkit.fake_daemon import a_status

PLAIN = Task(command=("web",))
CHECKED = Task(command=("db",), health=Health(target="127.0.0.1:80"))
GROUP = Task(members=(CHECKED, PLAIN))
HTTP = {"http": 80}
TIED = {"placement": "WARN"}
UNCHECKED = {"health-checks": "WARN"}


def open_items(program: Program | None, *, drained: int = 0) -> dict[str, str]:
    hosts = [
        HostRow(name=f"n{n}", copies=0, is_drained=n <= drained, labels={"disk": disk})
        for n, disk in enumerate(("ssd", "ssd", "hdd"), start=1)
    ]
    row = ProgramRow(name="shop", state="running", copies=[], program=program)
    found = production.check_programs(ProgramsResult(is_held=False, programs=[row], hosts=hosts))
    return {each.check: each.verdict for each in found if each.verdict != "OK"}


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        (Program(task=PLAIN), {}),
        (Program(task=PLAIN, on=("n1", "n2")), {}),
        (Program(task=PLAIN, on=("n1", "gone")), TIED),
        (Program(task=PLAIN, on=("n1",), is_wanted=False), {}),
        (Program(task=PLAIN, on=("n1",), everywhere=True), {}),
        (Program(task=Task(command=("dump",), once=True), on=("n1",)), {}),
        (Program(task=PLAIN, labels={"disk": "ssd"}), {}),
        (Program(task=PLAIN, labels={"disk": "ssd"}, on=("n2", "n3")), TIED),
        (Program(task=PLAIN, data=DataRules()), {}),
        (Program(task=PLAIN, data=DataRules(copies=0)), TIED),
        (Program(task=PLAIN, ports=HTTP), UNCHECKED),
        (Program(task=CHECKED, ports=HTTP), {}),
        (Program(task=Task(unit="web.service", address="192.0.2.9/24")), UNCHECKED),
        (Program(task=Task(where=("true",), address="192.0.2.9/24")), {}),
        (Program(task=GROUP, ports=HTTP), {}),
        (Program(task=Task(members=(PLAIN,)), ports=HTTP), UNCHECKED),
        (Program(task=GROUP, routes=(Route(name="a.test", port=80, member="db"),)), {}),
        (Program(task=GROUP, routes=(Route(name="a.test", port=80, member="web"),)), UNCHECKED),
        (Program(task=Task(health=Health(from_image=True)), ports=HTTP), {"health-checks": "SKIP"}),
    ],
)
def test_a_service_needs_a_second_host_and_a_check(
    program: Program, expected: dict[str, str]
) -> None:
    assert open_items(program) == expected


def test_drained_hosts_do_not_count() -> None:
    assert [open_items(None, drained=n).get("workers") for n in (1, 2, 3)] == [None, "WARN", "WARN"]


def test_a_service_cannot_fail_over_to_a_drained_host() -> None:
    assert open_items(Program(task=PLAIN, on=("n1", "n2")), drained=1) == TIED
    assert open_items(Program(task=PLAIN, on=("n2", "n3")), drained=1) == {}


def test_two_voters_are_too_few() -> None:
    found = [production.check_voters(a_status(voters_total=n)).verdict for n in (2, 3)]
    assert found == ["WARN", "OK"]


@pytest.mark.parametrize(
    ("key", "value", "verdicts"),
    [
        ("alerts.email_to", [], ["WARN", "WARN"]),
        ("alerts.webhook", "https://example.org/secret", ["OK", "WARN"]),
        ("alerts.ping_url", "https://example.org/secret", ["WARN", "OK"]),
    ],
)
def test_alerts_need_a_channel_and_a_ping(key: str, value: object, verdicts: list[str]) -> None:
    running = ConfigResult(path="", items=[ConfigItem(key=key, value=value, origin="file")])
    found = list(production.check_alerts(running))
    assert [each.verdict for each in found] == verdicts
    assert "secret" not in repr(found)


def test_a_unit_must_be_enabled_for_good(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(production, "BOOTED", tmp_path)
    monkeypatch.setattr(production, "SYSTEMCTL_TIMEOUT_S", 60.0)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert production.check_boot(has_worker=True).verdict == "SKIP"
    systemctl = tmp_path / "systemctl"
    systemctl.write_text("#!/bin/sh\n[ $2 = musterd ] && echo enabled || echo enabled-runtime\n")
    systemctl.chmod(0o700)
    assert production.check_boot(has_worker=False).verdict == "OK"
    assert production.check_boot(has_worker=True).fix == "systemctl enable muster-worker"
