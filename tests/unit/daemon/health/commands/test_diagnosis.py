"""How `muster doctor` evaluates the daemon's answers about itself."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from muster.base.config.load import ConfigHost, EffectiveSetting, Loaded, load_config
from muster.client.errors import SocketForbidden, TimedOut, Unreachable
from muster.health.commands import diagnosis
from muster.health.doctor.peer_check import TIMED_OUT
from muster_protocol.control.methods import (
    ConfigItem,
    ConfigResult,
    DiagnosisResult,
    PeerSeen,
    Problem,
    ReleaseRow,
    UpgradeResult,
)
from muster_protocol.errors import MusterError
from muster_protocol.types import Severity
from testkit.fake_daemon import NODE, a_status

SOCKET = "/run/muster/muster.sock"
PATH = "/etc/muster/muster.toml"


@pytest.mark.parametrize(
    ("error", "holder", "verdict", "text"),
    [
        (None, None, "OK", "answers"),
        (SocketForbidden("no"), None, "FAIL", "may not use"),
        (Unreachable("no answer"), 77, "FAIL", "process 77 uses"),
        (Unreachable("no answer"), -1, "FAIL", "a process uses"),
        (TimedOut("no answer"), None, "FAIL", "does not answer"),
        (Unreachable("refused"), 0, "SKIP", "no daemon runs"),
    ],
)
def test_whether_a_daemon_runs_is_reported(
    error: MusterError | None, holder: int | None, verdict: str, text: str
) -> None:
    finding = diagnosis.check_daemon(diagnosis.DaemonReplies(SOCKET, error), holder)
    assert (finding.verdict, text in finding.what) == (verdict, True)


@pytest.mark.parametrize(
    ("key", "severity", "verdicts"),
    [
        ("member", Severity.INFO, ["FAIL"]),
        ("member", Severity.ERROR, ["FAIL"]),
        ("stopped", Severity.INFO, ["OK"]),
    ],
)
def test_an_unreachable_member_fails_once_unless_it_was_stopped(key, severity, verdicts) -> None:
    """In its first seconds of silence, a member is only suspect."""
    problem = Problem(what="web2 does not answer", next="ping web2", key=key, severity=severity)
    peer = PeerSeen(address="192.0.2.2:7411", origin="member", name="web2", stream=TIMED_OUT)
    replies = diagnosis.DaemonReplies(
        SOCKET,
        status=a_status(problems=[problem]),
        diagnosis=DiagnosisResult(
            node=NODE, peers=[peer], back="", label="", key_ids=[], settings={}, cluster=""
        ),
    )
    findings = diagnosis._daemon_findings(replies, None)
    assert [str(each.verdict) for each in findings if each.check == "tcp"] == verdicts


def verdict(upgrade: UpgradeResult) -> str:
    return str(diagnosis.check_release(upgrade).verdict)


def an_upgrade(**changes: Any) -> UpgradeResult:
    rows = [
        ReleaseRow(name=f"n{n}", state="alive", build="0.2.0", oldest=1, newest=1) for n in (1, 2)
    ]
    usual = UpgradeResult(
        node=NODE, version=1, newest=1, wanted=1, hindrances=[], automatic=True, members=rows
    )
    return msgspec.structs.replace(usual, **changes)


def test_one_release_is_well_and_two_are_a_warning() -> None:
    assert verdict(an_upgrade()) == "OK"
    rows = [*an_upgrade().members]
    rows.append(ReleaseRow(name="n3", state="alive", build="0.1.0", oldest=0, newest=0))
    mixed = an_upgrade(version=0, hindrances=["n3 runs a release that knows 0"], members=rows)
    assert verdict(mixed) == "WARN"
    gone = [*rows[:2], msgspec.structs.replace(rows[2], state="failed")]
    assert verdict(an_upgrade(members=gone)) == "OK"
    held_back = an_upgrade(version=0, automatic=False)
    assert verdict(held_back) == "WARN"
    assert verdict(an_upgrade(version=0)) == "OK", "it is raised by itself"
    assert verdict(an_upgrade(members=[])) == "OK"


def read(values: dict[str, Any], path: str = PATH) -> Loaded:
    """A configuration file with these settings."""
    loaded = load_config(flags={"cluster.insecure": True}, host=ConfigHost({}, 0, "web1"))
    items = tuple(EffectiveSetting(key, value, f"{path}:1") for key, value in values.items())
    return msgspec.structs.replace(loaded, path=path, items=items)


def a_config(**values: tuple[Any, str]) -> ConfigResult:
    items = [
        ConfigItem(key=key.replace("__", "."), value=value, origin=origin)
        for key, (value, origin) in values.items()
    ]
    return ConfigResult(path=PATH, items=items)


@pytest.mark.parametrize(
    ("configured", "path", "verdict", "text"),
    [
        ({"node.name": "web1", "node.port": 7411}, "/etc/muster/muster.toml", "OK", "runs with"),
        ({"node.name": "new", "node.port": 7411}, "/etc/muster/muster.toml", "WARN", "node.name"),
        ({"node.name": "web1", "node.port": 9}, "/etc/muster/muster.toml", "OK", "runs with"),
        ({"node.name": "new", "node.port": 9}, "/etc/muster/muster.toml", "WARN", "node.name"),
        ({"node.name": "web1"}, "/home/me/other.toml", "SKIP", "other.toml"),
    ],
)
def test_a_configuration_that_is_not_the_running_one_is_a_warning(
    configured: dict[str, Any], path: str, verdict: str, text: str
) -> None:
    running = a_config(
        node__name=("web1", "/etc/muster/muster.toml:2"), node__port=(7411, "flag node.port")
    )
    finding = diagnosis.check_applied(running, read(configured, path))
    assert (finding.verdict, text in finding.what) == (verdict, True)


def test_what_a_reload_takes_over_needs_no_restart() -> None:
    running = a_config(log__level=("info", "default"), node__name=("web1", "default"))
    finding = diagnosis.check_applied(running, read({"log.level": "debug", "node.name": "web1"}))
    assert finding.fix == "systemctl reload musterd"
    finding = diagnosis.check_applied(running, read({"log.level": "debug", "node.name": "new"}))
    assert "restart" in finding.fix


def test_what_the_worker_reads_itself_is_no_difference() -> None:
    running = a_config(worker__users=((), "default"), worker__socket=("", "default"))
    finding = diagnosis.check_applied(running, read({"worker.users": ("www-data",)}))
    assert finding.verdict == "OK"
    finding = diagnosis.check_applied(running, read({"worker.socket": "/run/w.sock"}))
    assert "restart" in finding.fix


def test_a_secret_that_the_unit_handed_over_is_no_difference() -> None:
    running = a_config(
        cluster__secret_file=("/run/credentials/muster.secret", "default (systemd credential)")
    )
    configured = {"cluster.secret_file": "/etc/muster/secret"}
    finding = diagnosis.check_applied(
        running,
        read(
            configured,
        ),
    )
    assert finding.verdict == "OK"
