"""`muster doctor` with real daemons: a healthy cluster, and each fault that it can find."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from integration.conftest import lasting_cluster
from muster.base.config.secret_file import write_secret_file
from muster.health.doctor.findings import CHECKS
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.base.crypto.keyring import format_secrets
from testkit.daemons import IN_TIME_S, answer_of, put, recover
from testkit.rolling import all_healthy
from testkit.wall_clock import PACKAGE, WallClock, clean_up, library

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("doctor")]

MakeCluster = Callable[..., LocalCluster]
Check = Callable[["Diagnosis"], None]
is_root = os.geteuid() == 0

OF_THE_MACHINE = ("disk-space", "disk-sync", "wall-clock")
"""What may not be well where these tests run, and is nobody's fault here."""

DOCTOR_S = 15.0
"""Ten seconds, and a loaded machine."""


@dataclass(frozen=True)
class Diagnosis:
    """What one run of `muster doctor --json` found."""

    code: int
    report: dict[str, Any]

    def of(self, check: str, about: str = "") -> list[dict[str, str]]:
        return [
            finding
            for finding in self.report["findings"]
            if finding["check"] == check and about in finding["subject"] + finding["what"]
        ]

    def ill(self, *verdicts: str) -> list[tuple[str, str]]:
        wanted = verdicts or ("FAIL", "WARN")
        return [
            (finding["check"], finding["verdict"])
            for finding in self.report["findings"]
            if finding["verdict"] in wanted and finding["check"] not in OF_THE_MACHINE
        ]

    def the_failure(self) -> dict[str, str]:
        (failed,) = (f for f in self.report["findings"] if f["verdict"] == "FAIL")
        return dict(failed)


def doctor(node: LocalNode, *arguments: str, prefix: tuple[str, ...] = ()) -> Diagnosis:
    began = time.monotonic()
    done = subprocess.run(
        [*prefix, sys.executable, "-m", "muster.control.cli.main", "doctor", "--json",
         "--config", str(node.config_path), *arguments],
        capture_output=True, text=True, timeout=90, check=False,
    )  # fmt: skip
    assert done.stderr == "", done.stderr
    assert time.monotonic() - began < DOCTOR_S
    report = json.loads(done.stdout)
    assert {finding["check"] for finding in report["findings"]} <= set(CHECKS)
    return Diagnosis(done.returncode, report)


def healthy(cluster: LocalCluster) -> None:
    wait_for(lambda: all_healthy(cluster), IN_TIME_S, "not healthy")


def change(node: LocalNode, old: str, new: str) -> None:
    text = node.config_path.read_text()
    assert old in text
    node.config_path.write_text(text.replace(old, new))


def doctor_finds(
    node: LocalNode, check: Check, *arguments: str, prefix: tuple[str, ...] = ()
) -> Diagnosis:
    """The findings of one run, which must pass `check`."""
    found = doctor(node, *arguments, prefix=prefix)
    check(found)
    return found


def just(*ill: tuple[str, str]) -> Check:
    """These warnings, and no others."""

    def check(found: Diagnosis) -> None:
        assert (found.code, found.ill()) == (0, list(ill)), found.report

    return check


def all_well(found: Diagnosis) -> None:
    assert (found.code, found.ill("FAIL", "WARN", "SKIP")) == (0, []), found.report


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with lasting_cluster(tmp_path_factory.mktemp("well")) as made:
        yield made


@pytest.fixture
def files(running: LocalCluster) -> Iterator[LocalCluster]:
    """A healthy cluster for tests that change only files of n1, which are restored."""
    healthy(running)
    node = running.nodes[0]
    state = node.directory / "state"
    text = node.config_path.read_text()
    yield running
    node.config_path.write_text(text)
    state.chmod(0o700)
    os.chown(state / "superblock", os.geteuid(), -1)


@pytest.fixture(scope="module")
def without_last(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with lasting_cluster(tmp_path_factory.mktemp("two")) as made:
        healthy(made)
        made.nodes[2].stop()
        yield made


@pytest.fixture
def last(without_last: LocalCluster) -> Iterator[LocalNode]:
    """The stopped one of three voters, for tests that change only its configuration."""
    node = without_last.nodes[2]
    text = node.config_path.read_text()
    yield node
    node.config_path.write_text(text)


def test_a_healthy_cluster_is_well_by_every_check(files: LocalCluster) -> None:
    for node in files.nodes:
        found = doctor_finds(node, all_well)
        assert {finding["check"] for finding in found.report["findings"]} == set(CHECKS)
        others = {other.name for other in files.nodes if other is not node}
        assert {f["subject"].split()[0] for f in found.of("way-back")} == others


def test_before_any_daemon_runs_nothing_is_a_fault(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    node = cluster.nodes[0]
    found = doctor(node)
    assert (found.code, found.ill()) == (0, []), found.report
    assert [f["verdict"] for f in found.of("tcp")] == ["SKIP", "SKIP"]
    assert found.of("port")[0]["verdict"] == "OK"
    assert not (node.directory / "state").exists(), "it makes nothing"


def test_a_node_that_is_not_started_sees_the_way_there_and_back(cluster: LocalCluster) -> None:
    """And it is remembered by nobody."""
    healthy(cluster)
    last = cluster.nodes[2]
    assert last.stop() == 0
    members = [answer_of(node, "members") for node in cluster.nodes[:2]]
    found = doctor_finds(last, just())
    for check in ("tcp", "secret", "udp", "mtu", "way-back", "clock-skew", "settings"):
        assert len([f for f in found.of(check, "(") if f["verdict"] == "OK"]) == 2, check
    after = [answer_of(node, "members") for node in cluster.nodes[:2]]
    assert [[row.id for row in view.members] for view in after] == [
        [row.id for row in view.members] for view in members
    ]
    last.start()
    healthy(cluster)


def test_another_secret_is_named_with_its_key(last: LocalNode) -> None:
    other = last.directory / "other-secret"
    write_secret_file(str(other), format_secrets([bytes(range(32))]))
    change(last, str(last.secret_file), str(other))

    def both_refuse(found: Diagnosis) -> None:
        assert (found.code, found.ill("FAIL")) == (1, [("secret", "FAIL")] * 2), found.report

    found = doctor_finds(last, both_refuse)
    failures = [f for f in found.of("secret") if f["verdict"] == "FAIL"]
    ours, theirs = (
        subprocess.run(
            [sys.executable, "-m", "muster.control.cli.main", "keys", "list", str(path),
             "--label", "dev", "--json"],
            capture_output=True, text=True, check=True,
        ).stdout
        for path in (other, last.secret_file)
    )  # fmt: skip
    for listed in (ours, theirs):
        key = json.loads(listed)["keys"][0]["id"]
        assert all(key in failure["what"] for failure in failures)
    assert all("copy the secret file" in failure["fix"] for failure in failures)


def test_another_label_is_distinguished_from_another_secret(last: LocalNode) -> None:
    change(last, 'label = "dev"', 'label = "prod"')

    def other_cluster(found: Diagnosis) -> None:
        assert found.code == 1
        assert {check for check, _ in found.ill("FAIL")} == {"cluster"}, found.report

    found = doctor_finds(last, other_cluster)
    assert all("'dev'" in f["what"] for f in found.of("cluster") if f["verdict"] == "FAIL")


def test_another_cluster_of_the_same_secret_is_named(make_cluster: MakeCluster) -> None:
    (one,) = make_cluster(1).nodes
    (other,) = make_cluster(1).nodes
    shutil.copy(one.secret_file, other.secret_file)
    for node in (one, other):
        node.start()
        node.cluster.wait_for_leader()

    def named(found: Diagnosis) -> None:
        assert found.the_failure()["check"] == "cluster"
        assert "another cluster" in found.the_failure()["what"]

    doctor_finds(other, named, "--peer", one.host)


def test_after_a_recovery_both_sides_say_that_the_other_members_rejoin(
    cluster: LocalCluster,
) -> None:
    """The recovered side took them for new nodes, who join with an empty state directory."""
    survivor, old, _ = cluster.nodes
    for node in cluster.nodes:
        node.stop()
    survey = json.loads(recover(survivor, "--inspect", "--json")[1])
    as_of = f"{survey['last_term']}/{survey['last_index']}"
    assert recover(survivor, "--yes", "--as-of", as_of)[0] == 0
    old.start()
    wait_for(lambda: ask(old, "status") is not None, IN_TIME_S, "it does not start")

    def there(found: Diagnosis) -> None:
        failed = found.the_failure()
        assert (failed["check"], old.host in failed["subject"]) == ("cluster", True)
        assert failed["fix"].startswith("stop musterd there, then: muster raft recover --rejoin")

    def here(found: Diagnosis) -> None:
        (finding,) = found.of("cluster", survivor.host)
        assert finding["fix"].startswith("stop musterd here, then: muster raft recover --rejoin")

    doctor_finds(survivor, there)
    survivor.start()
    wait_for(lambda: "--rejoin" in old.log(), IN_TIME_S, "it is not told")
    doctor_finds(survivor, there)
    doctor_finds(old, here)


def test_a_dead_member_fails(cluster: LocalCluster) -> None:
    healthy(cluster)
    one, _, dead = cluster.nodes
    dead.kill()

    def has_failed() -> bool:
        """The cluster is degraded earlier, while the member is only suspected."""
        problems = answer_of(one, "status").problems
        return [(each.key, each.severity) for each in problems] == [("member", "error")]

    wait_for(has_failed, IN_TIME_S, "not noticed")
    wait_for(lambda: not answer_of(one, "safe-to-stop").safe, IN_TIME_S, "it may be stopped")

    def named(found: Diagnosis) -> None:
        assert found.code == 1
        assert found.the_failure()["check"] == "tcp"
        assert "musterd does not run there" in found.the_failure()["what"]

    doctor_finds(one, named)


def test_a_minority_is_a_failure_within_the_time(cluster: LocalCluster) -> None:
    for node in cluster.nodes[1:]:
        node.kill()
    one = cluster.nodes[0]
    wait_for(lambda: answer_of(one, "status").verdict == "NOT QUORATE", IN_TIME_S, "still quorate")

    def named(found: Diagnosis) -> None:
        assert found.code == 1
        assert ("status", "FAIL") in found.ill()

    doctor_finds(one, named)


def test_a_name_twice_is_reported_before_and_after_the_start(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, founders=2)
    one, two, late = cluster.nodes
    for node in (one, two):
        node.start()
    wait_for(lambda: cluster.leader([one, two]), IN_TIME_S, "no leader")
    change(late, 'name = "n3"', 'name = "n2"')

    def before(found: Diagnosis) -> None:
        assert found.code == 1
        assert {f["check"] for f in found.report["findings"] if f["verdict"] == "FAIL"} == {"name"}

    def after(found: Diagnosis) -> None:
        assert ("name", "FAIL") in found.ill()
        assert "2 members have the name n2" in found.of("name")[-1]["what"]

    doctor_finds(late, before)
    late.start()
    wait_for(lambda: len(answer_of(one, "members").members) == 3, IN_TIME_S, "it does not join")
    doctor_finds(one, after)


def test_a_copied_state_directory_is_noticed_before_it_starts(
    last: LocalNode, tmp_path: Path
) -> None:
    one = last.cluster.nodes[0]
    copy = shutil.copytree(one.directory / "state", tmp_path / "state")
    change(last, str(last.directory / "state"), str(copy))

    def noticed(found: Diagnosis) -> None:
        failures = [f["what"] for f in found.of("cluster") if f["verdict"] == "FAIL"]
        assert len(failures) == 2, found.report
        assert any("in use at its own address" in what for what in failures)
        assert any(f"in use at {one.host}:7411" in what for what in failures)

    doctor_finds(last, noticed)


def test_a_voter_that_cannot_be_asked_is_not_taken_for_its_own_copy(files: LocalCluster) -> None:
    """The others say that its id is alive, and the fix was to move its state directory away."""
    node = files.nodes[0]
    change(node, str(node.socket), str(node.directory / "none.sock"))

    def still_a_voter(found: Diagnosis) -> None:
        assert found.the_failure()["check"] == "daemon"
        skipped = [f["what"] for f in found.of("cluster") if f["verdict"] == "SKIP"]
        assert len(skipped) == 2, found.report
        assert all(f"in use at {node.host}:7411" in what for what in skipped)

    doctor_finds(node, still_a_voter)


def test_settings_that_differ_are_named(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    one, _, odd = cluster.nodes
    with odd.config_path.open("a") as config:
        config.write("[gossip]\nprobe_interval_s = 3.0\n")
    cluster.start()
    cluster.wait_for_leader()
    healthy(cluster)
    found = doctor_finds(one, just(("settings", "WARN")))
    (warned,) = found.of("settings", "n3")
    assert "gossip.probe_interval_s is 3.0 there and 1.0 here" in warned["what"]


def test_a_configuration_that_was_changed_is_a_warning_until_the_restart(
    files: LocalCluster,
) -> None:
    node = files.nodes[0]
    change(node, 'name = "n1"', 'name = "renamed"')

    def warned(found: Diagnosis) -> None:
        assert ("applied", "WARN") in found.ill()
        assert "node.name" in found.of("applied")[0]["what"]

    doctor_finds(node, warned)


def test_a_port_and_a_name_that_are_taken_and_another_peer_are_reported(
    files: LocalCluster,
) -> None:
    """A second configuration with the same address, beside a daemon that runs."""
    one = files.nodes[0]
    nobody = f"{files.network}.99"
    change(one, str(one.directory / "state"), str(one.directory / "other"))
    change(one, str(one.socket), str(one.directory / "other.sock"))

    def told(found: Diagnosis) -> None:
        assert found.code == 1
        assert {check for check, _ in found.ill("FAIL")} == {"port", "name"}
        assert {f["verdict"] for f in found.of("tcp", nobody)} == {"SKIP"}
        assert {f["verdict"] for f in found.of("tcp", "n2")} == {"OK"}
        assert {f["verdict"] for f in found.of("way-back", "n2")} == {"SKIP"}

    doctor_finds(one, told, "--peer", nobody)


def test_modes_of_secret_and_directory_are_checked(files: LocalCluster) -> None:
    node = files.nodes[0]
    state = node.directory / "state"
    state.chmod(0o777)
    files.secret_file.chmod(0o644)

    def both(found: Diagnosis) -> None:
        assert found.code == 1
        assert found.ill("FAIL") == [("secret", "FAIL"), ("state-dir", "FAIL")], found.report

    doctor_finds(node, both)
    state.chmod(0o755)
    files.secret_file.chmod(0o600)
    doctor_finds(node, just(("state-dir", "WARN")))


@pytest.mark.root
@pytest.mark.skipif(not is_root, reason="gives files to another user")
def test_damage_of_what_a_stopped_voter_has_stored_fails(cluster: LocalCluster) -> None:
    """Its daemon refused to start, and only `muster store check` said why."""
    node = cluster.nodes[0]
    for number in range(100):
        put(node, f"key{number}")
    node.stop()

    def no_failure(found: Diagnosis) -> None:
        assert found.ill("FAIL") == []

    def damaged(found: Diagnosis) -> None:
        assert (found.code, found.the_failure()["check"]) == (1, "state-dir")

    doctor_finds(node, no_failure)
    (journal,) = (node.directory / "state").glob("journal-*.seg")
    data = bytearray(journal.read_bytes())
    data[len(data) // 2] ^= 1
    journal.write_bytes(data)
    found = doctor_finds(node, damaged)
    assert str(journal) in found.the_failure()["what"]
    assert found.the_failure()["fix"].startswith("Move the state directory away")
    assert journal.read_bytes() == bytes(data), "evidence was changed"


def test_files_of_another_user_fail(files: LocalCluster) -> None:
    node = files.nodes[0]
    os.chown(node.directory / "state" / "superblock", 12345, -1)

    def named(found: Diagnosis) -> None:
        assert found.the_failure()["check"] == "state-dir"
        assert "superblock" in found.the_failure()["what"]

    doctor_finds(node, named)


def both_behind(found: Diagnosis) -> None:
    assert len([f for f in found.of("clock-skew") if "behind" in f["what"]]) == 2


@pytest.mark.skipif(library() is None, reason=f"needs Debian's {PACKAGE}")
def test_a_wall_clock_that_is_an_hour_off_is_a_warning(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster()
    clock = WallClock(tmp_path / "clock")
    off = cluster.nodes[1]
    off.prefix = clock.prefix()
    cluster.start()
    try:
        cluster.wait_for_leader()
        healthy(cluster)
        clock.set(3_600)
        found = doctor_finds(cluster.nodes[0], just(("clock-skew", "WARN")))
        (warned,) = found.of("clock-skew", "n2")
        assert "its clock is 60 minutes ahead of this one" in warned["what"]
        doctor_finds(off, both_behind)
    finally:
        pid = off.pid
        cluster.close()
        clean_up(pid)


def test_a_daemon_that_is_stopped_in_its_tracks_fails_in_time(cluster: LocalCluster) -> None:
    node = cluster.nodes[2]

    def named(found: Diagnosis) -> None:
        assert found.code == 1
        failure = next(f for f in found.of("daemon"))
        assert f"process {node.pid} uses the state directory" in failure["what"]

    node.signal(signal.SIGSTOP)
    try:
        doctor_finds(node, named)
    finally:
        node.signal(signal.SIGCONT)
