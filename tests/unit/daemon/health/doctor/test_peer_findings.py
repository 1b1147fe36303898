"""The doctor's findings about other nodes."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from muster.health.doctor.findings import CheckVerdict, Finding
from muster.health.doctor.peer_findings import evaluate_peer, evaluate_peers
from muster_protocol.control.methods import DiagnosisResult, PeerSeen
from muster_protocol.health.sign_rules import RULES

SKEW_LIMIT_MS = round(1000 * next(rule.begins for rule in RULES if rule.sign == "clock"))
HERE = DiagnosisResult(
    node="a" * 32,
    peers=[],
    label="lab",
    key_ids=["abc123"],
    settings={"gossip.profile": "lan", "gossip.probe_interval_s": "1.0"},
    back="192.0.2.1:7411",
    cluster="c" * 32,
)
WELL = PeerSeen(
    address="192.0.2.2:7411",
    origin="member",
    name="web2",
    node="b" * 32,
    state="alive",
    stream="fine",
    connect_ms=3.2,
    told="fine",
    build="1.0",
    settings=HERE.settings,
    skew_ms=2,
    uncertainty_ms=3,
    packets="fine",
    back_stream="fine",
    back_packets="fine",
)


def evaluated(here: DiagnosisResult = HERE, **changes: Any) -> list[Finding]:
    return evaluate_peer(msgspec.structs.replace(WELL, **changes), here)


def ill(findings: list[Finding]) -> list[tuple[str, str]]:
    """(check, verdict) of what is not OK, each with its subject, and its fix where it needs one."""
    for finding in findings:
        assert finding.subject
        assert bool(finding.fix) == (finding.verdict in (CheckVerdict.WARN, CheckVerdict.FAIL)), (
            finding
        )
    return [(f.check, str(f.verdict)) for f in findings if f.verdict is not CheckVerdict.OK]


def the_one(findings: list[Finding]) -> Finding:
    (finding,) = [f for f in findings if f.verdict is not CheckVerdict.OK]
    return finding


def test_a_node_that_is_well_is_well_by_every_check() -> None:
    findings = evaluated()
    assert {f.check for f in findings} == {
        "tcp", "secret", "cluster", "udp", "mtu", "way-back", "clock-skew", "settings",
    }  # fmt: skip
    assert ill(findings) == []


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"packets": "none"}, [("udp", "FAIL")]),
        ({"packets": "small"}, [("mtu", "FAIL")]),
        ({"packets": "pieces"}, [("mtu", "WARN")]),
        ({"packets": ""}, [("udp", "SKIP")]),
        ({"back_stream": "timeout"}, [("way-back", "FAIL")]),
        ({"back_packets": "none"}, [("way-back", "FAIL")]),
        ({"back_packets": ""}, [("way-back", "SKIP")]),
        ({"back_packets": "small"}, [("mtu", "FAIL")]),
        ({"back_packets": "pieces"}, [("mtu", "WARN")]),
        ({"back_stream": "", "back_packets": ""}, [("way-back", "SKIP")]),
        ({"twin": "192.0.2.9:7411"}, [("cluster", "FAIL")]),
        ({"namesake": "192.0.2.9:7411"}, [("name", "FAIL")]),
        ({"settings": {"gossip.profile": "wan"}}, [("settings", "WARN")]),
        ({"settings": {}}, []),
        ({"settings": {"unknown.key": "1"}}, []),
        ({"told": "timeout", "skew_ms": None}, [("way-back", "WARN")]),
    ],
)
def test_one_fault_is_one_finding(changes: dict[str, Any], expected: list[tuple[str, str]]) -> None:
    assert ill(evaluated(**changes)) == expected


def test_a_node_whose_daemon_cannot_be_asked_is_not_taken_for_its_own_copy() -> None:
    """Its control socket was deleted, and the fix was to move the state of a healthy voter away."""
    here = msgspec.structs.replace(HERE, back="")
    findings = evaluated(here, twin="192.0.2.1:7411", back_stream="", back_packets="")
    assert ill(findings) == [("cluster", "SKIP"), ("way-back", "SKIP")]


def test_streams_and_packets_that_cannot_come_back_are_two_findings() -> None:
    findings = evaluated(back_stream="timeout", back_packets="none")
    assert ill(findings) == [("way-back", "FAIL")] * 2


def test_without_a_port_of_ours_the_return_path_is_for_later() -> None:
    here = msgspec.structs.replace(HERE, back="")
    assert ill(evaluated(here, back_stream="", back_packets="")) == [("way-back", "SKIP")]


@pytest.mark.parametrize(
    ("stream", "check"),
    [
        ("foreign-label", "cluster"),
        ("foreign-cluster", "cluster"),
        ("recovered", "cluster"),
        ("left-behind", "cluster"),
        ("duplicate-id", "cluster"),
        ("wrong-peer", "cluster"),
        ("version", "release"),
        ("wrong-secret", "secret"),
        ("timeout", "tcp"),
        ("unreachable", "tcp"),
        ("not-tls", "tcp"),
        ("something-new", "tcp"),
    ],
)
def test_who_was_not_reached_is_reported_once_with_its_cause(stream: str, check: str) -> None:
    seen: dict[str, Any] = {"stream": stream, "why": "because", "told": "", "packets": "none"}
    assert ill(evaluated(**seen)) == [(check, "FAIL")]


@pytest.mark.parametrize(
    ("origin", "cluster", "verdict"),
    [
        ("member", "c" * 32, "FAIL"),
        ("join", "c" * 32, "WARN"),
        ("join", "", "SKIP"),
        ("asked", "", "SKIP"),
    ],
)
def test_nobody_listens_yet_is_no_fault_before_there_is_a_cluster(
    origin: str, cluster: str, verdict: str
) -> None:
    here = msgspec.structs.replace(HERE, cluster=cluster)
    seen: dict[str, Any] = {
        "stream": "connection-refused",
        "origin": origin,
        "told": "",
        "packets": "none",
    }
    assert ill(evaluated(here, **seen)) == [("tcp", verdict)]


def test_another_secret_is_distinguished_from_another_label() -> None:
    seen: dict[str, Any] = {"stream": "wrong-secret", "why": "x", "told": "", "packets": "none"}
    finding = the_one(evaluated(**seen, shown_label="lab", shown_key="fedcba"))
    assert finding.check == "secret"
    assert "abc123" in finding.what
    assert "fedcba" in finding.what
    finding = the_one(evaluated(**seen, shown_label="other", shown_key="fedcba"))
    assert (finding.check, "'other'" in finding.what) == ("cluster", True)
    assert the_one(evaluated(**seen)).check == "secret"


def test_an_address_of_our_own_is_no_fault() -> None:
    assert ill(evaluated(stream="self", told="", packets="none")) == []


def test_a_node_that_is_busy_is_skipped_and_not_blamed() -> None:
    busy = evaluated(told="busy", skew_ms=None)
    assert {verdict for _, verdict in ill(busy)} == {"SKIP"}


@pytest.mark.parametrize(
    ("skew_ms", "uncertainty_ms", "verdict", "fragment"),
    [
        (0, 1, "OK", ""),
        (-(SKEW_LIMIT_MS - 1), 0, "OK", ""),
        (SKEW_LIMIT_MS, 0, "WARN", "500 ms ahead of"),
        (SKEW_LIMIT_MS + 400, 500, "OK", ""),
        (-3_600_000, 5, "WARN", "60 minutes behind"),
        (40 * 86_400_000, 5, "WARN", "40 days ahead of"),
    ],
)
def test_clocks_that_differ_for_certain_are_a_warning_and_never_a_failure(
    skew_ms: int, uncertainty_ms: int, verdict: str, fragment: str
) -> None:
    findings = evaluated(skew_ms=skew_ms, uncertainty_ms=uncertainty_ms)
    (finding,) = [f for f in findings if f.check == "clock-skew"]
    assert finding.verdict == verdict
    assert fragment in finding.what


def test_two_that_never_found_together_fail() -> None:
    key = "cluster.bootstrap_expect"
    here = msgspec.structs.replace(HERE, settings={key: "3"})
    finding = the_one(evaluated(here, settings={key: "5"}))
    assert (finding.verdict, key in finding.what) == (CheckVerdict.FAIL, True)
    assert ill(evaluated(here, settings={})) == [], "who only joins does not found"


def test_all_are_evaluated_and_those_left_out_are_reported() -> None:
    other = msgspec.structs.replace(WELL, name="web3", stream="timeout", told="", packets="none")
    findings = evaluate_peers(msgspec.structs.replace(HERE, peers=[WELL, other], unasked=7))
    assert [f.check for f in findings if f.verdict is CheckVerdict.FAIL] == ["tcp"]
    (left_out,) = [f for f in findings if (f.verdict, f.check) == (CheckVerdict.SKIP, "tcp")]
    assert "7 more" in left_out.what
