"""systemd accepts the units, each of their settings is explained, and the hardening stays."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from muster.base.config.paths import CREDENTIAL_NAME, CREDENTIAL_NONE, SYSTEM_CONFIG, SYSTEM_SECRET
from muster.node import daemon

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "systemd/musterd.service"
UNITS = (UNIT, *(ROOT / f"systemd/muster-{name}.service" for name in ("worker", "units", "api")))
EXPOSURE_TENTHS = 15

needs_analyze = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None,
    reason="needs systemd-analyze: apt-get install systemd",
)


def analyzed(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["systemd-analyze", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)


def with_executables(directory: Path, text: str, name: str = UNIT.name) -> Path:
    """The unit with programs that are there: what else is wrong with it is still told."""
    text, count = re.subn(r"/usr/(bin|lib)/muster\S*", "/bin/true", text)
    assert count
    (directory / name).write_text(text)
    return directory / name


@pytest.mark.integration
@needs_analyze
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_has_nothing_to_say_about_a_unit(unit: Path, tmp_path: Path) -> None:
    for each in UNITS:  # they name each other
        with_executables(tmp_path, each.read_text(), each.name)
    verified = analyzed("verify", "--man=no", str(tmp_path / unit.name))
    assert (verified.returncode, verified.stderr) == (0, "")


@pytest.mark.integration
@needs_analyze
@pytest.mark.parametrize(
    ("line", "instead"),
    [
        ("WatchdogSec=30", "WatchdogSec=soon"),
        ("StateDirectory=muster", "StatesDirectory=muster"),
        ("ExecReload=+/usr/bin/muster", "ExecReload=+/usr/bin/no-such-program"),
    ],
)
def test_systemd_would_say_so_if_something_were_wrong(
    line: str, instead: str, tmp_path: Path
) -> None:
    text = UNIT.read_text()
    assert line in text
    verified = analyzed(
        "verify", "--man=no", str(with_executables(tmp_path, text.replace(line, instead)))
    )
    assert verified.stderr != ""


@pytest.mark.integration
@needs_analyze
def test_the_exposure_of_the_unit_stays_at_fifteen_tenths() -> None:
    found = analyzed("security", "--offline=true", f"--threshold={EXPOSURE_TENTHS}", str(UNIT))
    assert found.returncode == 0, found.stdout


def test_the_unit_does_not_restart_where_no_restart_helps() -> None:
    codes = f"RestartPreventExitStatus={daemon.EXIT_USAGE} {daemon.EXIT_STATE}\n"
    assert codes in UNIT.read_text()


def test_the_environment_for_commands_is_written_anew_at_each_start(tmp_path: Path) -> None:
    """This `install` refuses a pipe for a file that exists, as that of uutils 0.12 does."""
    (script,) = re.findall(r"(?m)^ExecStartPre=.* -c '(.*command\.environment)'$", UNIT.read_text())
    strict = 'install() { test ! -e "$6" && cat >"$6"; }; '
    for value in ("first", "second"):
        command = "sh", "-c", strict + script.replace("/run/", f"{tmp_path}/")
        subprocess.run(command, env={"PATH": os.defpath, "START": value}, check=True)
    assert "START=second" in (tmp_path / "muster-command.environment").read_text()


@pytest.mark.skipif(shutil.which("perl") is None, reason="needs perl, as needrestart does")
@pytest.mark.parametrize(
    ("unit", "is_spared"),
    [
        *((f"muster{name}.service", True) for name in ("d", "-worker", "-keeper", "-blobs@0-7-9")),
        ("muster-api.service", False),
    ],
)
def test_needrestart_spares_what_only_an_operator_may_restart(unit: str, is_spared: bool) -> None:
    assert "packaging/needrestart.conf" in (ROOT / "docs/operating/install.md").read_text()
    script = "do $ARGV[0]; print grep { $ARGV[1] =~ $_ } keys %{$nrconf{override_rc}}"
    command = "perl", "-e", script, ROOT / "packaging/needrestart.conf", unit
    assert bool(subprocess.run(command, capture_output=True, check=True).stdout) is is_spared


def test_the_unit_hands_over_the_secret_or_says_that_there_is_none() -> None:
    text = UNIT.read_text()
    assert f"\nLoadCredential={CREDENTIAL_NAME}:{SYSTEM_SECRET}\n" in text
    assert f"\nSetCredential={CREDENTIAL_NAME}:{CREDENTIAL_NONE.decode()}\n" in text
    assert f" --config {SYSTEM_CONFIG}\n" in text


@pytest.mark.parametrize(
    "socket", sorted((ROOT / "systemd").glob("*.socket")), ids=lambda p: p.name
)
def test_no_socket_starts_a_daemon(socket: Path) -> None:
    """Somebody may have stopped it. A socket only starts processes for a daemon that runs."""
    settings = socket.read_text().splitlines()
    assert {"PartOf=musterd.service", "Accept=yes"} <= set(settings)
    assert "[Install]" not in settings
