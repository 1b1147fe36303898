"""The maintainer scripts under the real dpkg, in a directory and without a terminal.

systemd and muster are stand-ins here. `make test-systemd` has the real ones.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from testkit.builds import ROOT, a_package, write_files

pytestmark = pytest.mark.skipif(shutil.which("dpkg") is None, reason="needs dpkg, that is Debian")

TEMPLATE = (ROOT / "packaging/muster.toml").read_text()
SETTINGS = "etc/muster/muster.toml"
OWN = '[cluster]\nlabel = "own"\n'
RESTART = "systemctl try-restart musterd.service"


class Host:
    """A root directory for dpkg. In the package `old`, the settings are a conffile."""

    def __init__(self, work: Path) -> None:
        self.root = work / "root"
        self.settings = self.root / SETTINGS
        write_files(self.root, {"var/lib/dpkg/status": "", "run/systemd/system/booted": ""})
        self.program("systemd-sysusers")
        self.program("systemd-tmpfiles", f"mkdir -p {self.settings.parent}")
        self.program("systemctl")
        self.program("muster")
        old = {SETTINGS: "# of 0.3.0\n", "DEBIAN/conffiles": f"/{SETTINGS}\n"}
        self.old = a_package(work, {"Version": "0.3.0-1"}, old)
        new = {"usr/share/muster/muster.toml": TEMPLATE}
        for name in ("postinst", "prerm", "postrm"):
            text = (ROOT / "packaging/debian" / name).read_text()
            new[f"DEBIAN/{name}"] = re.sub(r"(?<!\w)(?=/(etc|var|usr|run)/)", str(self.root), text)
        self.new = a_package(work, {"Version": "0.6.0~dev0-1"}, new)

    def program(self, name: str, body: str = "") -> None:
        script = f'#!/bin/sh\necho "{name} $*" >>{self.root}/calls\n{body}\n'
        write_files(self.root, {f"usr/sbin/{name}": script})

    def calls(self) -> str:
        return (self.root / "calls").read_text()

    def dpkg(self, *arguments: str | Path) -> str:
        force = "--force-not-root,script-chrootless,bad-path,unsafe-io"
        done = subprocess.run(
            ["dpkg", f"--root={self.root}", f"--log={self.root}/log", force, *arguments],
            env={"PATH": f"{self.root}/usr/sbin:{os.environ['PATH']}"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture(params=["old", "new"])
def member(host: Host, request: pytest.FixtureRequest) -> Host:
    """A host with one of the packages, and its own settings."""
    host.dpkg("--install", getattr(host, request.param))
    host.settings.write_text(OWN)
    return host


def test_the_first_installation_writes_the_settings(host: Host) -> None:
    host.dpkg("--install", host.new)
    assert host.settings.read_text() == TEMPLATE


def test_the_first_installation_keeps_settings_that_are_there(host: Host) -> None:
    write_files(host.root, {SETTINGS: OWN})
    host.dpkg("--install", host.new)
    assert host.settings.read_text() == OWN


def test_upgrade_removal_and_reinstall_keep_the_settings(member: Host) -> None:
    for step in (("--install", member.new), ("--remove", "muster"), ("--install", member.new)):
        member.dpkg(*step)
        assert member.settings.read_text() == OWN
    assert list(member.settings.parent.iterdir()) == [member.settings]


def test_an_upgrade_keeps_a_conffile_that_nobody_has_changed(host: Host) -> None:
    host.dpkg("--install", host.old)
    host.dpkg("--install", host.new)
    assert host.settings.read_text() == "# of 0.3.0\n"


def test_an_upgrade_does_not_replace_deleted_settings(member: Host) -> None:
    member.settings.unlink()
    member.dpkg("--install", member.new)
    assert not member.settings.exists()


def test_a_downgrade_to_the_package_before_keeps_the_settings(host: Host) -> None:
    host.dpkg("--install", host.old)
    host.settings.write_text(OWN)
    host.dpkg("--install", host.new)
    host.dpkg("--install", host.old)
    assert host.settings.read_text() == OWN


def test_a_purge_sets_the_settings_aside(member: Host) -> None:
    member.dpkg("--install", member.new)
    member.dpkg("--purge", "muster")
    (kept,) = member.root.glob("var/lib/muster.purged-*/*")
    assert (kept.name, kept.read_text()) == ("muster.toml", OWN)
    assert not member.settings.parent.exists()


def test_the_administrators_rights_of_files_are_kept(host: Host) -> None:
    """tmpfiles.d(5), sysusers.d(5): a file in /etc takes the place of that of the same name in
    /usr/lib, but only where it is named and not given by its path."""
    host.dpkg("--install", host.new)
    assert "systemd-sysusers muster.conf\nsystemd-tmpfiles --create muster.conf\n" in host.calls()


@pytest.mark.parametrize(("voters", "waits"), [("1/1", False), ("2/2", False), ("2/3", True)])
def test_the_restart_waits_for_its_turn_if_there_can_be_one(
    host: Host, voters: str, waits: bool
) -> None:
    host.program("systemctl", f"echo 'HEALTHY: leader n1, {voters} voters, 9 components'")
    host.dpkg("--install", host.new)
    before, _ = host.calls().split(RESTART)
    assert ("safe-to-stop" in before) is waits


def test_the_old_daemon_runs_on_if_the_quorum_needs_it(host: Host) -> None:
    host.program("muster", '[ "$1" = config ] || { echo n2 is down; exit 1; }')
    assert "n2 is down" in host.dpkg("--install", host.new)
    assert RESTART not in host.calls()


def test_the_old_daemon_runs_on_if_the_new_one_would_refuse_the_settings(host: Host) -> None:
    host.program("muster", "exit 2")
    assert "musterd runs on with the old version" in host.dpkg("--install", host.new)
    assert RESTART not in host.calls()


@pytest.mark.parametrize(("code", "restarts"), [(0, True), (101, False), (104, True)])
def test_policy_rc_d_decides_about_restarts(host: Host, code: int, restarts: bool) -> None:
    host.program("policy-rc.d", f"exit {code}")
    host.dpkg("--install", host.new)
    assert ("try-restart" in host.calls()) is restarts


def test_only_a_downgrade_to_a_release_without_a_keeper_stops_it(host: Host) -> None:
    host.dpkg("--install", host.new)
    host.dpkg("--install", host.new)
    assert "muster-keeper" not in host.calls()
    host.dpkg("--force-confold", "--install", host.old)
    assert "systemctl stop muster-keeper.service" in host.calls()
