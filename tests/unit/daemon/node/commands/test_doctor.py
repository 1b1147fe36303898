"""The requests and the output of `muster doctor`."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from typing import Any

import pytest

from muster.base.config.secret_file import write_secret_file
from muster.health.commands.diagnosis import DoctorReport
from muster.health.doctor import production, state_directory
from muster.health.doctor.findings import CHECKS, fail, ok, skip, warn
from muster.node.commands.doctor import report_view as view
from muster_protocol.base.crypto.keyring import format_secrets
from muster_protocol.control.connection import Code, Failure
from muster_protocol.control.methods import (
    ConfigItem,
    ConfigResult,
    DiagnosisResult,
    PeerSeen,
    PingSample,
    Problem,
    UpgradeResult,
)
from muster_protocol.control.programs import ProgramsResult
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import NODE, SILENCE, FakeDaemon, a_member, a_status, members

ROOT = Path(__file__).parents[5]


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The settings of a node on loopback, with its state directory. Other tests use this machine's
    disks, so their speed and free space do not count."""
    monkeypatch.setattr(state_directory, "problems_if_lasting", lambda *_, **__: {})
    (tmp_path / "state").mkdir(mode=0o700)
    path = tmp_path / "muster.toml"
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        port, http_port = one.getsockname()[1], two.getsockname()[1]
    path.write_text(
        f'[node]\nname = "web1"\nport = {port}\nstate_dir = "{tmp_path}/state"\n'
        f"[http]\nport = {http_port}\n[cluster]\nbootstrap_expect = 1\n"
    )
    return path


def well(daemon: FakeDaemon, config: Path, *peers: PeerSeen) -> None:
    """A daemon that answers everything, and is well."""
    daemon.answers("status", a_status())
    daemon.answers("members", members(a_member(1), a_member(2)))
    daemon.answers("config", ConfigResult(path=str(config), items=[]))
    upgrade = UpgradeResult(
        node=NODE, version=1, newest=1, wanted=1, hindrances=[], automatic=True, members=[]
    )
    daemon.answers("upgrade", upgrade)
    diagnosis = DiagnosisResult(
        node=NODE,
        back="10.0.0.1:7411",
        key_ids=[],
        settings={},
        peers=list(peers),
        is_failover_fast=False,
    )
    daemon.answers("doctor", diagnosis)


def a_peer(**changes: Any) -> PeerSeen:
    usual = {
        "address": "10.0.0.2:7411", "origin": "member", "name": "web2", "stream": "fine",
        "told": "fine", "packets": "fine", "back_stream": "fine", "back_packets": "fine",
        "skew_ms": 1, "uncertainty_ms": 1, "state": "alive",
    }  # fmt: skip
    return PeerSeen(**{**usual, **changes})


def at(daemon: FakeDaemon, *argv: str) -> Outcome:
    return muster("doctor", *argv, environ={"MUSTER_SOCKET": str(daemon.path)})


def findings(daemon: FakeDaemon) -> dict[str, str]:
    """The findings about this node, by check."""
    found = at(daemon, "--json").json["findings"]
    return {each["check"]: each["what"] for each in found if not each["subject"]}


def test_a_cluster_that_is_well_is_reported_in_one_line(daemon: FakeDaemon, config: Path) -> None:
    pings = PingSample(sent=50, lost=0, slowest_ms=1.0)
    well(daemon, config, a_peer(pings=pings), a_peer(name="web3", pings=pings))
    outcome = at(daemon, "--config", str(config))
    assert (outcome.code, outcome.stderr) == (0, "")
    assert outcome.out.startswith(f"OK    {', '.join(CHECKS)}\n\nOK: ")


def test_a_failure_is_exit_code_1_and_stands_with_its_fix(daemon: FakeDaemon, config: Path) -> None:
    well(daemon, config, a_peer(), a_peer(name="web3", packets="none"))
    outcome = at(daemon, "--config", str(config))
    assert outcome.code == 1
    assert re.search(r"^FAIL  udp .*web3.*\n {6}fix: +open UDP 7411", outcome.out, re.MULTILINE)
    assert outcome.out.splitlines()[-1].startswith("FAIL: ")


def test_what_status_says_has_the_same_words_here(daemon: FakeDaemon, config: Path) -> None:
    full = Problem(
        what="the disk /var of web1 is 98 % full",
        next="see what is large",
        key="disk:/var",
        node="web1",
    )
    known = Problem(what="web2 has failed", next="start it", address="10.0.0.2:7411", key="member")
    well(daemon, config, a_peer(stream="timeout", why="no answer", told=""), a_peer(name="web3"))
    daemon.answers("status", a_status(verdict="DEGRADED", problems=[full, known]))
    outcome = at(daemon, "--config", str(config))
    assert outcome.out.splitlines()[:4] == [
        "FAIL  disk-space     the disk /var of web1 is 98 % full",
        "      fix:           see what is large",
        "FAIL  tcp            web2 has failed",
        "      fix:           start it",
    ]
    assert "web2 (" not in outcome.out
    lost = Problem(what="1 of 3 voters in reach", next="on web2, web3: start it", key="quorum")
    daemon.answers("status", a_status(verdict="NOT QUORATE", problems=[lost]))
    assert "web2 (" not in at(daemon, "--config", str(config)).out


def test_a_problem_is_reported_once(daemon: FakeDaemon, config: Path) -> None:
    """In the words of `muster status`; but if this command is the next step, by its cause."""
    lost = Problem(what="UDP packets get lost", next="open the port", key="packets")
    vague = Problem(what="others do not reach web1", next="on web1: muster doctor", key="address")
    well(daemon, config, a_peer(packets="none", back_stream="timeout"))
    daemon.answers("status", a_status(verdict="DEGRADED", problems=[vague, lost]))
    output = [line[6:] for line in at(daemon, "--config", str(config)).out.splitlines()[::2][:2]]
    assert output[0] == "udp            UDP packets get lost"
    assert "cannot connect to this node" in output[1]
    well(daemon, config, a_peer())
    daemon.answers("status", a_status(verdict="DEGRADED", problems=[vague]))
    assert "others do not reach web1" in at(daemon, "--config", str(config)).out


def test_an_election_that_ends_is_no_finding(daemon: FakeDaemon, config: Path) -> None:
    well(daemon, config)
    open_ = Problem(what="no leader yet", next="muster doctor", key="quorum")
    electing = a_status(verdict="NOT QUORATE", standing="electing", problems=[open_])
    daemon.answers("status", electing, a_status())
    found = at(daemon, "--config", str(config), "--json").json["findings"]
    assert [each for each in found if each["verdict"] == "FAIL"] == []


def test_a_lost_quorum_is_reported_beside_its_cause(daemon: FakeDaemon, config: Path) -> None:
    """For some seconds after two hosts died, gossip calls them alive, and the status asks for
    this command."""
    lost = Problem(what="web1 has lost the quorum", next="muster doctor", key="quorum")
    well(daemon, config, a_peer(stream="timeout", why="no answer", told=""))
    daemon.answers("status", a_status(verdict="NOT QUORATE", standing="minority", problems=[lost]))
    found = at(daemon, "--config", str(config), "--json").json["findings"]
    assert [each["check"] for each in found if each["verdict"] == "FAIL"] == ["status", "tcp"]


def test_a_warning_is_exit_code_0(daemon: FakeDaemon, config: Path) -> None:
    well(daemon, config, a_peer(skew_ms=3_600_000))
    outcome = at(daemon, "--config", str(config))
    assert outcome.code == 0
    assert "WARN  clock-skew" in outcome.out


def test_the_json_is_stable_and_complete(daemon: FakeDaemon, config: Path) -> None:
    well(daemon, config, a_peer(packets="none"))
    outcome = at(daemon, "--config", str(config), "--json")
    assert outcome.code == 1
    report = outcome.json
    assert (report["schema"], report["verdict"]) == ("muster.doctor/1", "FAIL")
    assert report["daemon_runs"] is True
    (failed,) = (f for f in report["findings"] if f["verdict"] == "FAIL")
    assert set(failed) == {"check", "verdict", "what", "fix", "subject"}


def test_peers_are_handed_to_the_daemon(daemon: FakeDaemon, config: Path) -> None:
    well(daemon, config, a_peer())
    at(
        daemon,
        "--config",
        str(config),
        "--peer",
        "10.0.0.7",
        "10.0.0.8",
        "--peer",
        "[2001:db8::7]:99",
    )
    (params,) = daemon.params("doctor")
    assert params.peers == ["10.0.0.7", "10.0.0.8", "[2001:db8::7]:99"]


def test_an_address_that_is_none_is_a_usage_error(daemon: FakeDaemon) -> None:
    outcome = at(daemon, "--peer", "web7.example")
    assert outcome.code == 2
    assert "expected an IP address" in outcome.stderr


def test_the_daemons_own_configuration_is_checked_by_default(
    daemon: FakeDaemon, config: Path
) -> None:
    well(daemon, config, a_peer())
    assert findings(daemon)["config"] == f"{config}: valid"


def test_places_that_systemd_gave_to_the_daemon_are_checked(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    """Who asks has other places, and no credential, without which the file would be invalid."""
    state = tmp_path / "var"
    credentials = tmp_path / "credentials"
    state.mkdir(mode=0o700)
    credentials.mkdir()
    secret = credentials / "muster.secret"
    write_secret_file(str(secret), format_secrets([bytes(range(32))]))
    config = tmp_path / "muster.toml"
    config.write_text('[node]\nname = "web1"\nbind = "127.0.0.1"\nadvertise = "127.0.0.1"\n')
    well(daemon, config, a_peer())
    items = [
        ConfigItem(key="node.state_dir", value=str(state), origin="default (this user's place)"),
        ConfigItem(
            key="cluster.secret_file", value=str(secret), origin="default (systemd credential)"
        ),
    ]
    daemon.answers("config", ConfigResult(path=str(config), items=items))
    found = findings(daemon)
    assert found["state-dir"].startswith(f"{state}: mode 0700")
    assert found["applied"].startswith("the daemon runs with")
    assert found["secret"].startswith(f"{secret}: key ")


@pytest.mark.parametrize("may_read", [True, False])
def test_a_secret_that_only_systemd_can_read_is_no_missing_one(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, may_read: bool
) -> None:
    """Encrypted on the disk, there is no /etc/muster/secret. Who is not root may not even see the
    copy; a link to itself cannot be looked at by root either."""
    config = tmp_path / "muster.toml"
    secret = tmp_path / "credentials" / "muster.secret"
    secret.parent.mkdir()
    if may_read:
        write_secret_file(str(secret), format_secrets([bytes(range(32))]))
    else:
        secret.symlink_to(secret)
    config.write_text('[cluster]\njoin = ["10.0.0.2"]\n')
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(config))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(tmp_path / "none"))
    well(daemon, config, a_peer())
    origin = "default (systemd credential)"
    item = ConfigItem(key="cluster.secret_file", value=str(secret), origin=origin)
    daemon.answers("config", ConfigResult(path=str(config), items=[item]))
    assert findings(daemon)["config"] == f"{config}: valid"


def test_a_daemon_that_refuses_a_question_is_asked_the_others(
    daemon: FakeDaemon, config: Path
) -> None:
    well(daemon, config)
    daemon.answers("doctor", Failure(0, Code.UNSUPPORTED, "no doctor here"))
    outcome = at(daemon, "--config", str(config))
    assert outcome.code == 0
    assert "clock-skew, settings, fast-failover: no doctor here" in outcome.out


def test_a_daemon_that_does_not_answer_fails_in_time(
    daemon: FakeDaemon, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.health.commands.diagnosis.STATUS_TIMEOUT_S", 0.3)
    monkeypatch.setattr("muster.health.doctor.state_directory.holder_of", lambda _: 4711)
    daemon.greeting = SILENCE
    outcome = at(daemon, "--config", str(config))
    assert outcome.code == 1
    assert "process 4711 uses the state directory" in outcome.out
    assert "SKIP  status, applied, quorum, release, keepers: no daemon answers" in outcome.out


def test_before_the_first_start_what_can_be_seen_is_well(tmp_path: Path, config: Path) -> None:
    outcome = muster(
        "doctor", "--config", str(config), environ={"MUSTER_SOCKET": str(tmp_path / "none")}
    )
    assert outcome.code == 0, outcome.out
    assert "SKIP  daemon: no daemon runs" in outcome.out
    assert re.search("^OK .* port, state-dir, disk-space, disk-sync", outcome.out, re.MULTILINE)
    assert list((tmp_path / "state").iterdir()) == []


def test_a_configuration_with_faults_fails_and_the_rest_is_skipped(
    tmp_path: Path, config: Path
) -> None:
    config.write_text('[node]\nnam = "x"\n[cluster]\nbootstrap_expect = 99\n')
    outcome = muster(
        "doctor", "--config", str(config), environ={"MUSTER_SOCKET": str(tmp_path / "none")}
    )
    assert outcome.code == 1
    assert len(re.findall(r"^FAIL  config", outcome.out, re.MULTILINE)) == 2
    assert re.search(
        r"^SKIP  secret, .*: the configuration is not valid$", outcome.out, re.MULTILINE
    )


def lines(*findings: Any) -> list[str]:
    return [str(line) for line in view(
        DoctorReport(verdict="OK", daemon_runs=True, findings=list(findings))
    )]  # fmt: skip


def test_what_is_wrong_comes_first_and_the_rest_in_a_line_for_each_reason() -> None:
    shown = lines(
        *(ok("udp", "packets pass", f"n{n} (x)") for n in (1, 2)),
        ok("config", "valid"),
        ok("mtu", "fine", "n2 (x)"),
        warn("mtu", "small", "raise it", "n1 (x)"),
        *(fail("tcp", "lost", "open it", f"n{n} (x)") for n in (1, 2)),
        skip("status", "no daemon"),
        skip("quorum", "no daemon"),
        skip("settings", "untried", "n3 (x)"),
    )
    assert shown == [
        "FAIL  tcp            n1 (x): lost",
        "      fix:           open it",
        "FAIL  tcp            n2 (x): lost",
        "      fix:           open it",
        "WARN  mtu            n1 (x): small",
        "      fix:           raise it",
        "OK    udp, config",
        "SKIP  status, quorum: no daemon",
        "SKIP  settings (n3): untried",
        "",
        "OK: 2 FAIL, 1 WARN, 4 OK, 3 SKIP",
    ]


def test_the_document_has_each_check_and_no_other() -> None:
    text = (ROOT / "docs/reference/doctor-checks.md").read_text(encoding="utf-8")
    documented = re.findall(r"^\| `([a-z-]+)` \|", text, flags=re.MULTILINE)
    assert documented == [*CHECKS, *production.PRODUCTION_CHECKS]


def test_the_checklist_has_each_production_check() -> None:
    text = (ROOT / "docs/start/production-checklist.md").read_text(encoding="utf-8")
    assert re.findall(r"(?m)^\| `([a-z-]+)` \|", text) == list(production.PRODUCTION_CHECKS)


@pytest.mark.parametrize(
    ("listed", "workers"),
    [
        (ProgramsResult(is_held=False, programs=[], hosts=[]), "WARN"),
        (Failure(0, Code.NOT_QUORATE, "no quorum"), "SKIP"),
    ],
)
def test_production_adds_its_checks(
    daemon: FakeDaemon, config: Path, listed: ProgramsResult | Failure, workers: str
) -> None:
    well(daemon, config)
    daemon.answers("programs.list", listed)
    outcome = at(daemon, "--production", "--backups", str(config.parent), "--json")
    verdicts = {each["check"]: each["verdict"] for each in outcome.json["findings"]}
    assert tuple(check for check in verdicts if check not in CHECKS) == production.PRODUCTION_CHECKS
    assert [verdicts[each] for each in ("workers", "alerts", "backup")] == [workers, "WARN", "WARN"]
    assert outcome.code == 0


def test_a_host_without_a_daemon_is_not_ready_for_production(config: Path) -> None:
    environ = {"MUSTER_SOCKET": str(config.with_name("none"))}
    outcome = muster("doctor", "--production", "--config", str(config), environ=environ)
    assert re.search(r"(?m)^WARN .*the production checklist needs a daemon", outcome.out)


def test_backups_are_refused_without_production(daemon: FakeDaemon) -> None:
    outcome = at(daemon, "--backups", "backups")
    assert (outcome.code, "needs --production" in outcome.stderr) == (2, True)
