"""A Python without some system calls, and a system that is not Linux."""

import errno
import os
import select
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from muster.base import linux
from muster.worker.host import processes

ROOT = Path(__file__).parents[4]
SCRIPTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]


@pytest.fixture
def conda(monkeypatch):
    for name in ("memfd_create", "MFD_CLOEXEC", "pidfd_open"):
        monkeypatch.delattr(os, name, raising=False)


def test_a_file_in_memory_is_not_inherited(conda):
    with os.fdopen(linux.memfd_create("secret")) as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:secret")
        assert not os.get_inheritable(file.fileno())


def test_a_pidfd_becomes_readable_when_its_process_ends(conda):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        descriptor = linux.pidfd_open(child.pid)
        poll = select.poll()
        poll.register(descriptor)
        assert not poll.poll(0)
    assert poll.poll(0)
    os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(child.pid)


async def test_the_worker_notices_an_end_on_a_kernel_without_pidfds(monkeypatch):
    def missing(pid):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "pidfd_open", missing, raising=False)
    child = subprocess.Popen(["sh", "-c", "sleep 0.2; exit 7"])  # noqa: ASYNC220 (as the worker)
    assert await processes._ended(child) == 7


def test_only_one_module_uses_what_a_python_may_lack():
    names = ("os.memfd_create", "os.MFD_", "os.pidfd_open", "pidfd_send_signal", "copy_file_range")
    texts = {path: path.read_text() for path in (ROOT / "daemon").rglob("*.py")}
    users = [path.name for path, text in texts.items() if any(name in text for name in names)]
    assert users == ["linux.py"]


def on_macos(*arguments):
    command = [sys.executable, "-m", "testkit.other_systems", "macos", *arguments]
    environ = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stderr


@pytest.mark.parametrize("program", sorted(SCRIPTS.keys() - {"muster"}))
def test_a_service_says_in_one_line_that_it_needs_linux(program):
    module, _, _ = SCRIPTS[program].partition(":")
    said = on_macos("-c", f"from {module} import main; main(['--version'])")
    assert said == (2, f"{program}: {linux.NEEDS_LINUX}\n")


def test_muster_dev_says_in_one_line_that_it_needs_linux():
    assert on_macos("dev") == (2, f"muster: muster dev {linux.NEEDS_LINUX}\n")


@pytest.mark.slow
def test_the_library_and_all_commands_load_without_linux():
    code = """
import muster.testing
from muster import *
from muster.control.cli.main import complete_parser
complete_parser()
"""
    assert on_macos("-c", code) == (0, "")
