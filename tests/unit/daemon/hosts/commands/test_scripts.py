"""The hosts' scripts run on this machine's own shell, among stand-ins for a host's programs."""

import os
import re
import subprocess

import pytest

from muster.hosts.commands import facts, packages, rounds
from muster.hosts.commands.shell import STEP, bind


@pytest.fixture
def run(tmp_path):
    """Returns the script's exit code, its output, and the calls of the stand-ins."""

    def run(script, **programs):
        for name, body in programs.items():
            (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$*" >>{tmp_path}/calls\n{body}')
            (tmp_path / name).chmod(0o755)
        environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        done = subprocess.run(["sh", "-euc", script], env=environ, input=b"x", capture_output=True)
        return done.returncode, done.stdout.decode(), (tmp_path / "calls").read_text()

    return run


@pytest.mark.parametrize(
    ("running", "other", "is_needed"),
    [
        ("6.1.0-9-amd64", "6.1.0-25-amd64", True),
        ("6.1.0-25-amd64", "6.1.0-9-amd64", False),
        ("6.8.0-45-generic", "6.8.0-47-generic", True),
        ("6.12.43+deb13-amd64", "6.12.48+deb13-amd64", True),
        ("6.12.43+deb13-cloud-amd64", "6.12.48+deb13-amd64", False),
        ("6.12.43+deb13-amd64", "6.12.48+deb13-cloud-amd64", False),
    ],
)
def test_only_a_newer_kernel_of_its_flavour_needs_a_boot(run, tmp_path, running, other, is_needed):
    for release in (running, other):
        (tmp_path / f"vmlinuz-{release}").touch()
    functions = re.sub(r"/(boot|run)\b", str(tmp_path), facts.PROBE.partition("say hostname")[0])
    _, output, _ = run(f"{functions}needs_reboot", uname=f"echo {running}")
    assert bool(output.strip()) == is_needed


@pytest.mark.parametrize("turn", [rounds.REBOOT, rounds.RESTART], ids=["reboot", "restart"])
def test_a_host_with_a_mistake_in_its_settings_is_not_stopped(run, turn):
    values = {"name": "a", "drains": "yes", "pinned": "wiki", "upgrades": "", "package": ""}
    script = bind(turn, wait_s=0, **values)
    programs = {"dpkg": "", "dpkg-query": "", "systemctl": "", "muster": '[ "$1" != config ]'}
    code, _, calls = run(script, busctl="", **programs)
    assert code
    assert not re.search("systemctl .*(restart|reboot)", calls)
    assert calls.endswith("muster undrain --timeout 120 -- a\nmuster start wiki\n")


def test_an_upload_that_fills_the_disk_is_removed(run, tmp_path):
    script = bind(packages.UPLOAD, file=tmp_path / "muster.deb", digest="")
    code, _, _ = run(script, mkdir="", find="", cat="echo half; exit 1")
    assert code
    assert not list(tmp_path.glob("muster.deb*"))


@pytest.mark.parametrize(
    "update",
    ["*--error-on=any*) exit 100", "*update*) exit 100"],
    ids=["unreachable", "expired key"],
)
def test_a_broken_apt_source_stops_an_upgrade_but_no_installation(run, update):
    """With old lists, a host would seem to need no updates."""
    programs = {"apt-get": f"case $* in {update} ;; esac", "sleep": "", "ls": ""}
    code, _, calls = run(rounds.FETCH_UPGRADES, **programs)
    assert code
    assert "upgrade" not in calls
    assert run(bind(packages.INSTALL, "curl"), **programs)[0] == 0


@pytest.mark.parametrize(("wait_s", "reboots"), [(5, True), (1, False)])
def test_a_reboot_waits_while_a_program_blocks_the_shutdown(run, tmp_path, wait_s, reboots):
    """The lock ends at the third poll."""
    polls = f"$(grep -c ^busctl {tmp_path}/calls)"
    names = "dpkg", "dpkg-query", "systemctl", "muster", "sleep", "systemd-inhibit"
    programs = dict.fromkeys(names, "") | {"busctl": f"[ {polls} = 3 ] || echo 's \"shutdown\"'"}
    script = bind(rounds.REBOOT, name="a", drains="yes", pinned="", upgrades="", wait_s=wait_s)
    code, _, calls = run(script, **programs)
    assert calls.count("busctl") == (3 if reboots else 2)
    assert ("systemctl reboot" in calls, code == 0) == (reboots, reboots)
    assert ("muster undrain" in calls) != reboots


@pytest.mark.parametrize(("line", "is_needed"), [("Conf grub-pc", True), ("0 upgraded", False)])
def test_a_package_whose_upgrade_has_failed_is_a_pending_update(run, line, is_needed):
    _, output, _ = run(rounds.LIST_UPGRADES, **{"apt-get": f"echo {line}"})
    assert bool(output) == is_needed


def test_a_step_gets_a_proxy_that_the_host_exports(run, tmp_path):
    (tmp_path / "given").write_text("export http_proxy=http://proxy:3128\nLANG=C\n")
    script = STEP.replace("/etc/environment", f"{tmp_path}/given")
    script = bind(script.replace("/run/muster-hosts", str(tmp_path)), step="", size=1)
    reads = 'for x; do case $x in EnvironmentFile=*) cat "${x#*=-}" ;; esac; done'
    _, output, _ = run(script, systemctl="", **{"systemd-run": reads})
    assert output == "http_proxy=http://proxy:3128\nLANG=C\n"
