"""The doctor's findings about this host."""

from __future__ import annotations

import itertools
import os
import queue
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from muster.base.config.load import ConfigHost, Loaded, load_config
from muster.base.config.secret_file import write_secret_file
from muster.health.doctor import this_host
from muster.health.doctor.findings import CheckVerdict, Finding
from muster_protocol.base.addresses import HostName
from muster_protocol.base.crypto.keyring import format_secrets
from muster_protocol.types import Address

ROOT = ConfigHost({}, 0, "web1")
is_root = os.geteuid() == 0


@pytest.fixture(autouse=True)
def own(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The addresses of this host."""
    hosts = {"192.0.2.1", "127.0.0.2"}
    monkeypatch.setattr(this_host, "is_own_host", hosts.__contains__)
    return hosts


def loaded(**settings: Any) -> Loaded:
    flags = {key.replace("__", "."): value for key, value in settings.items()}
    flags.setdefault("cluster.insecure", True)
    return load_config(flags=flags, host=ROOT)


def addresses(**settings: Any) -> list[Finding]:
    return this_host.check_addresses(loaded(**settings).config, (), {})


def test_each_fault_of_a_configuration_is_a_finding_with_its_place(tmp_path: Path) -> None:
    path = tmp_path / "m.toml"
    path.write_text('[node]\nnam = "x"\n[cluster]\nbootstrap_expect = 99\n')
    none, findings = this_host.check_config(str(path), ROOT)
    assert none is None
    assert [finding.verdict for finding in findings] == ["FAIL", "FAIL"]
    assert findings[0].what.startswith(f"{path}:2: node.nam")
    assert findings[0].fix.endswith(f"muster config check {path}")
    path.write_text("")
    assert [finding.verdict for finding in this_host.check_config(str(path), ROOT)[1]] == ["OK"]


@pytest.mark.skipif(is_root, reason="needs a user other than root, who may read every file")
def test_a_configuration_that_only_root_may_read_is_not_checked(tmp_path: Path) -> None:
    path = tmp_path / "m.toml"
    path.touch(mode=0)
    (finding,) = this_host.check_config(str(path), ROOT)[1]
    assert finding.verdict is CheckVerdict.SKIP


def with_secret(path: Path, state: Path) -> Loaded:
    places = {"cluster__secret_file": str(path), "node__state_dir": str(state)}
    return loaded(**places, cluster__insecure=False)


def test_a_secret_that_cannot_be_used_fails_and_says_how_to_get_one(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    there = with_secret(path, tmp_path)
    finding = this_host.check_secret(there, ROOT)
    assert finding.verdict is CheckVerdict.FAIL
    assert f"muster keys generate {path}" in finding.fix
    write_secret_file(str(path), format_secrets([bytes(range(32))]))
    finding = this_host.check_secret(there, ROOT)
    assert (finding.verdict, "key " in finding.what) == (CheckVerdict.OK, True)
    path.chmod(0o644)
    finding = this_host.check_secret(there, ROOT)
    assert (finding.verdict, finding.fix) == (CheckVerdict.FAIL, f"chmod 600 {path}")
    path.chmod(0o600)
    path.write_text("nonsense")
    assert this_host.check_secret(there, ROOT).fix == "copy the file from another host"


@pytest.mark.root
@pytest.mark.skipif(not is_root, reason="needs root, to give files away")
def test_a_secret_that_the_daemon_cannot_read_fails_though_root_can(tmp_path: Path) -> None:
    """The daemon is taken to run as whoever owns its directory; root reads everything."""
    path = tmp_path / "secret"
    state = tmp_path / "state"
    state.mkdir()
    write_secret_file(str(path), format_secrets([bytes(range(32))]))
    os.chown(state, 990, 990)
    finding = this_host.check_secret(with_secret(path, state), ROOT)
    assert (finding.verdict, finding.fix) == (CheckVerdict.FAIL, f"chown 990 {path}")
    os.chown(path, 990, 990)
    assert this_host.check_secret(with_secret(path, state), ROOT).verdict is CheckVerdict.OK


def test_no_secret_is_well_on_loopback_and_a_warning_beyond() -> None:
    assert this_host.check_secret(loaded(cluster__insecure=False), ROOT).verdict is CheckVerdict.OK
    assert this_host.check_secret(loaded(), ROOT).verdict is CheckVerdict.WARN


def test_a_group_that_does_not_exist_fails() -> None:
    groups = ("", "root", "no-such-group-here")
    assert [this_host.check_group(name).verdict for name in groups] == ["OK", "OK", "FAIL"]


@pytest.mark.parametrize(("name", "verdict"), [("web1", "OK"), ("LocalHost", "WARN")])
def test_a_name_that_every_host_has_is_a_warning(name: str, verdict: str) -> None:
    assert this_host.check_name(name).verdict == verdict


@pytest.mark.parametrize(
    ("settings", "verdict", "fragment"),
    [
        ({"node__bind": "192.0.2.1", "cluster__join": ["192.0.2.2"]}, "OK", "cluster.join: 1"),
        (
            {"node__bind": "192.0.2.9", "cluster__join": ["192.0.2.2"]},
            "FAIL",
            "does not have that address",
        ),
        ({"node__bind": "192.0.2.1", "cluster__join": ["2001:db8::2"]}, "FAIL", "IPv4 only"),
        ({"cluster__join": ["192.0.2.1"]}, "WARN", "no other node"),
        ({"cluster__join": []}, "WARN", "waits until another node"),
        ({"cluster__join": [], "cluster__bootstrap_expect": 1}, "OK", "cluster.join: 0"),
        ({"cluster__join": [], "discovery__mdns": True}, "OK", "looks for others by mdns"),
        (
            {"node__advertise": "127.0.0.1", "cluster__join": ["192.0.2.2"]},
            "FAIL",
            "node.advertise is a loopback",
        ),
    ],
)
def test_addresses_that_cannot_work_are_reported(
    settings: dict[str, Any], verdict: str, fragment: str
) -> None:
    (finding,) = addresses(**settings)
    assert finding.verdict == verdict
    assert fragment in finding.what
    if "only" in fragment:
        assert 'node.bind = "::"' in finding.fix


def test_a_host_name_without_an_address_is_a_warning() -> None:
    config = loaded(cluster__join=["web2", "web9"]).config
    named = [Address("192.0.2.2", 7411), Address("2001:db8::2", 7411)]
    (finding,) = this_host.check_addresses(config, named, {"web9": "Name not known"})
    assert finding.verdict is CheckVerdict.WARN
    assert finding.what.startswith("web9 in cluster.join has no address")
    assert this_host.other_nodes(config, named) == [Address("192.0.2.2", 7411)]


def test_the_hosts_own_name_is_no_other_node() -> None:
    """Debian gives it 127.0.1.1."""
    config = loaded(cluster__join=["web1"]).config
    named = [Address("127.0.1.1", 7411), Address("192.0.2.1", 7411)]
    (finding,) = this_host.check_addresses(config, named, {})
    assert "names no other node" in finding.what
    (finding,) = this_host.check_addresses(config, named, {}, is_member=True)
    assert finding.verdict is CheckVerdict.OK, "it remembers the others"


def test_on_loopback_only_the_exact_address_is_ones_own() -> None:
    there = loaded(node__bind="127.0.0.1").config
    assert this_host.is_own(Address("127.0.0.1", 7411), there)
    assert not this_host.is_own(Address("127.0.0.2", 7411), there)
    everywhere = loaded(node__bind="0.0.0.0").config
    assert this_host.is_own(Address("192.0.2.1", 7411), everywhere)
    assert not this_host.is_own(Address("192.0.2.1", 7499), everywhere)
    assert not this_host.is_own(Address("127.0.0.2", 7411), everywhere)
    advertised = loaded(node__bind="0.0.0.0", node__advertise="198.51.100.1:99").config
    assert this_host.is_own(Address("198.51.100.1", 99), advertised)


def test_a_clock_that_was_never_set_is_a_warning_and_no_more() -> None:
    verdicts = [this_host.check_wall_clock(wall, "web1").verdict for wall in (0.0, 1.8e9)]
    assert verdicts == ["WARN", "OK"]


def test_a_finding_is_json_as_it_stands() -> None:
    finding = this_host.check_name("localhost")
    assert msgspec.json.decode(msgspec.json.encode(finding))["verdict"] == "WARN"


def test_a_name_that_hangs_delays_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    there = Address("10.0.0.2", 1)
    answered = threading.Event()
    quick: queue.SimpleQueue[threading.Thread] = queue.SimpleQueue()

    def readings() -> Iterator[float]:
        """The time is up as soon as the two other lookups have ended."""
        yield 0.0
        for _ in range(2):
            quick.get(timeout=30).join()
        yield from itertools.repeat(this_host.LOOKUP_TIMEOUT_S)

    def addresses_of(host: HostName) -> list[Address]:
        if host.name == "hangs":
            answered.wait()
        quick.put(threading.current_thread())
        if host.name == "nobody":
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return [there]

    monkeypatch.setattr(this_host, "addresses_of", addresses_of)
    hosts = [HostName(name, 1) for name in ("hangs", "nobody", "web2")]
    monkeypatch.setattr(this_host, "time", Mock(monotonic=readings().__next__))
    named, nameless = this_host.look_up(hosts)
    answered.set()
    assert named == [there]
    assert nameless == {"hangs": "no answer in time", "nobody": "not known"}


@pytest.mark.parametrize(("mode", "verdict"), [(None, "OK"), ("0", "OK"), ("1", "WARN")])
def test_only_the_enforcing_mode_of_selinux_gets_a_warning(
    tmp_path: Path, mode: str | None, verdict: str
) -> None:
    if mode is not None:
        (tmp_path / "enforce").write_text(mode)
    assert this_host.check_selinux(tmp_path / "enforce").verdict == verdict
