"""The start of `muster`: which modules it loads, and the effect of signals and closed outputs."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from muster.control.cli.catalog import COMMANDS
from testkit.fake_daemon import SILENCE, FakeDaemon, a_status

HEAVY = ("trio", "rich", "cryptography", "pysyncobj", "asyncio")
UNWANTED = ("tomllib", "dataclasses", "difflib", "shutil", "logging", "threading", "pathlib")

SHARED_MODULES_MAX = 60
"""As many of our modules may the `--help` of all commands load together, besides the modules of
commands themselves. The types of all requests (`muster_protocol.control.methods`) are 16 more."""

EVERY_HELP = """
import os, sys
from muster.control.cli.catalog import COMMANDS
from muster.control.cli.main import main
report, known = os.dup(1), set()
os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
for word in COMMANDS:
    main([word, "--help"])
    os.write(report, f"{word} {' '.join(set(sys.modules) - known)}\\n".encode())
    known.update(sys.modules)
"""
"""Prints a line for each command, with the modules that no command before it has loaded."""


def loaded(code: str) -> set[str]:
    """The modules that a fresh interpreter has after `code`, beyond those it starts with."""
    show = "import sys; before = set(sys.modules)\n{}\nprint(*(set(sys.modules) - before))"
    command = [sys.executable, "-c", show.format(code)]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    return set(ended.stdout.splitlines()[-1].split())


@pytest.mark.parametrize("module", ["muster", "muster.control.cli.main", "muster.client.blocking"])
def test_the_command_line_does_not_load_what_it_does_not_need(module: str) -> None:
    assert not loaded(f"import {module}") & set(HEAVY)


def test_a_whole_status_loads_nothing_heavy(daemon: FakeDaemon) -> None:
    daemon.answers("status", a_status())
    words = ["status", "--socket", str(daemon.path)]
    code = f"from muster.control.cli.main import main\nmain({words})"
    found = loaded(code)
    assert not found & set(HEAVY)
    unavoidable = loaded("import argparse; argparse.HelpFormatter('muster', width=80)")
    assert found & set(UNWANTED) <= unavoidable
    assert "muster.health.commands.status" in found
    assert "muster.store.commands.kv" not in found
    assert "muster.base.config.load" not in found


def test_no_help_loads_what_only_a_run_needs() -> None:
    command = [sys.executable, "-c", EVERY_HELP]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    rows = [line.split() for line in ended.stdout.splitlines()]
    assert [word for word, *_ in rows] == list(COMMANDS)
    first = {name: word for word, *names in rows for name in names}
    assert {name: first[name] for name in HEAVY if name in first} == {}
    shared = {
        name: word
        for name, word in first.items()
        if name.startswith("muster") and ".commands" not in name
    }
    assert len(shared) <= SHARED_MODULES_MAX, shared


def test_the_library_loads_a_name_when_it_is_used() -> None:
    assert "muster.runtime.agent" in loaded("import muster\nmuster.Agent")
    assert "trio" not in loaded("import muster\nmuster.Client")


def test_every_exported_name_is_there() -> None:
    import muster

    for name in muster.__all__:
        assert getattr(muster, name) is not None
        assert name in dir(muster)


@pytest.mark.parametrize("command", ["version", "config show --effective --json"])
def test_output_that_finds_no_space_is_one_line(command: str) -> None:
    shell = f'"{sys.executable}" -m muster.control.cli.main {command} >/dev/full'
    done = subprocess.run(["sh", "-c", shell], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "muster: No space left on device\n")


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
@pytest.mark.slow
def test_a_closed_standard_stream_is_no_bug(tmp_path: Path, closed: str) -> None:
    command = (
        f'"{sys.executable}" -m muster.control.cli.main kv put k - --socket {tmp_path}/no {closed}'
    )
    ended = subprocess.run(
        ["sh", "-c", command], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 3
    assert "Traceback" not in ended.stderr


def test_who_is_ended_by_a_signal_cleans_up_first(daemon: FakeDaemon) -> None:
    """A backup that is half written holds keys and values."""
    daemon.answers("status", SILENCE)
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        "status",
        "--socket",
        str(daemon.path),
    ]
    asking = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    while not daemon.params("status"):
        time.sleep(0.01)
    asking.terminate()
    assert asking.communicate(timeout=30)[0] == b""
    assert asking.returncode == 128 + signal.SIGTERM


def test_a_signal_ends_what_runs_in_a_loop_without_a_word() -> None:
    """`timeout 5 muster doctor` wrote 170 lines, of a bug in trio."""
    code = """
import signal, trio
from muster.control.cli import main
signal.signal(signal.SIGTERM, main._exit_on_signal)
async def work():
    signal.raise_signal(signal.SIGTERM)
    await trio.sleep(1)
trio.run(work)
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (-signal.SIGTERM, b"")


def test_ctrl_c_while_the_program_is_loaded_leaves_no_trace() -> None:
    """Who stopped a loop of commands nearly always got one."""
    code = """
import sys
class Interrupted:
    def find_spec(self, name, path=None, target=None):
        if name == "muster.control.cli.parser":
            raise KeyboardInterrupt
sys.meta_path.insert(0, Interrupted())
from muster.control.cli.entry import main
sys.exit(main())
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (130, b"", b"")


def test_a_short_command_collects_no_garbage_and_a_long_one_does() -> None:
    code = """
import gc, sys
from muster.control.cli.entry import main
def collections():
    return sum(each["collections"] for each in gc.get_stats())
usual, before = gc.get_threshold(), collections()
sys.argv = ["muster", "status", "--help"]
main()
assert collections() == before and gc.get_freeze_count() > 0
for _ in range(150_000):
    cycle = []
    cycle.append(cycle)
assert collections() > before + 10 and gc.get_threshold() == usual
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, b"")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "exit_code"), [("SIGINT", 0), ("SIGTERM", 0), ("SIGHUP", 2)])
def test_a_signal_while_the_daemon_is_loaded_acts_as_on_one_that_runs(
    name: str, exit_code: int
) -> None:
    """SIGHUP ends nothing: the daemon goes on, and refuses the file that does not exist."""
    code = f"""
import signal
import sys
class Signalled:
    def find_spec(self, name, path=None, target=None):
        if name == "muster.node.node":
            signal.raise_signal(signal.{name})
sys.meta_path.insert(0, Signalled())
from muster.node.entry import main
sys.exit(main(["--config", "/nonexistent/muster.toml"]))
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (ended.returncode, ended.stdout) == (exit_code, b"")
    assert (ended.stderr == b"") == (exit_code == 0)


def test_the_module_can_be_run_as_a_program(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        "status",
        "--socket",
        str(tmp_path / "no"),
    ]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (3, "")
    assert "Traceback" not in ended.stderr


CRASHES_AT_EXIT = """
import atexit, ctypes, sys
import muster.client._remote.tls
from muster.control.cli import entry, main

def command():
    print("the result")
    atexit.register(print, "cleaned up")
    {ending}

main.main = command
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.abort, None, None)
sys.exit(entry.main())
"""


@pytest.mark.parametrize("ending", ["return 3", "sys.exit(3)"])
def test_a_command_that_has_used_tls_keeps_its_exit_code(ending):
    """`abort` stands for the exit handler of OpenSSL, which crashes only if it loses a race."""
    argv = [sys.executable, "-c", CRASHES_AT_EXIT.format(ending=ending)]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (3, "the result\ncleaned up\n"), done.stderr
