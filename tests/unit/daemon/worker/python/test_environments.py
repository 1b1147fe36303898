"""A host builds environments, retries failed builds, and deletes what nobody needs."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.uv import OWN_PYTHON, UvFailed, run_uv
from muster.base.world import TrioClock
from muster.deps.bundle import locked
from muster.scheduler.commands.declaring import declared, from_table
from muster.worker import environment_build, environment_packages
from muster.worker.environment_build import BuildOrder, build
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.python import environments
from muster.worker.python.environments import Environments, host_sources
from muster_protocol.errors import LocalError
from muster_protocol.programs.dependencies import MINIMUM_VERSIONS
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import Dependencies, Task
from testkit.wheels import only_wheels, write_empty_runtime, write_wheel

pytestmark = pytest.mark.slow


@pytest.fixture
def order(tmp_path, monkeypatch):
    """For the package `colour`, on a host whose muster is one empty file."""
    write_empty_runtime(tmp_path / "wheels")
    write_wheel(tmp_path / "wheels", "colour", "1")
    for name, value in only_wheels(tmp_path / "wheels").items():
        monkeypatch.setenv(name, value)
    for folder in ("muster", "packages"):
        (tmp_path / folder).mkdir()
    (tmp_path / "muster/__init__.py").touch()
    monkeypatch.setattr(environment_build, "_MUSTER_PACKAGES", [tmp_path / "muster"])
    monkeypatch.setattr(environment_build, "_sync", lambda _directory: None)
    listed = tmp_path / "requirements.txt"
    listed.write_text("colour")
    lock = locked(tmp_path, None, "", Mock(environ=os.environ))
    return BuildOrder(packages=str(tmp_path / "packages"), lock=lock)


def test_an_upgrade_renews_muster_without_an_index_if_the_lock_allows(order, tmp_path, monkeypatch):
    def upgraded(release):
        (tmp_path / "muster/__init__.py").write_text(f"print('{release}', end='')")
        build(order)
        command = [f"{order.packages}/venv/bin/python", "-I", "-c", "import colour, muster"]
        return subprocess.check_output(command, text=True)

    assert upgraded("first") == "first"
    shutil.rmtree(tmp_path / "wheels")
    shutil.rmtree(tmp_path / "uv-cache")
    assert upgraded("second") == "second"
    monkeypatch.setitem(MINIMUM_VERSIONS, "trio", "99")
    assert upgraded("third") == "second"


def test_a_wheel_that_differs_from_the_lock_is_not_installed(order, tmp_path):
    write_wheel(tmp_path / "wheels", "colour", "1", ["trio"])
    shutil.rmtree(tmp_path / "uv-cache")  # it has the right one
    with pytest.raises(LocalError, match="Hash mismatch"):
        build(order)
    assert not (tmp_path / "packages/complete").exists()


def test_a_local_version_does_not_replace_the_locked_one(order, tmp_path):
    write_wheel(tmp_path / "wheels", "colour", "1+cpu")
    build(order)
    assert list(tmp_path.glob("packages/venv/lib/*/*/colour-1.dist-info"))


def test_a_build_after_a_power_cut_does_not_trust_the_cache(order, tmp_path):
    build(order)
    (tmp_path / "packages/complete").unlink()
    os.utime(tmp_path / "packages/venv", (0, 0))
    for file in tmp_path.glob("uv-cache/**/colour.py"):
        file.write_text("")
    build(order)
    assert "VERSION" in next(tmp_path.glob("packages/venv/**/colour.py")).read_text()


def test_a_build_that_fills_the_disk_frees_it_again(order, tmp_path, monkeypatch):
    def run_until_full(*arguments, **options):
        run_uv(*arguments, **options)
        if "install" in arguments:
            raise UvFailed("No space left on device (os error 28)")

    monkeypatch.setattr(environment_packages, "run_uv", run_until_full)
    with pytest.raises(LocalError, match="No space"):
        build(order)
    assert not list(tmp_path.rglob("colour.py"))


def test_uv_uses_the_certificates_of_the_host_only_if_it_has_some(tmp_path, monkeypatch):
    monkeypatch.setattr(environments, "CA_BUNDLES", [tmp_path / "ca.pem"])
    assert "UV_SYSTEM_CERTS" not in host_sources(WorkerSection(), {}).variables
    (tmp_path / "ca.pem").touch()
    assert "UV_SYSTEM_CERTS" in host_sources(WorkerSection(), {}).variables


def test_a_host_with_only_wheels_asks_no_index_and_ignores_other_settings():
    environ = {"UV_INDEX": "file:///other", "no_proxy": "*"}
    sources = host_sources(WorkerSection(wheel_dirs=("/srv/wheels",)), environ)
    assert sources.options == ("--no-index",)
    assert sources.variables.keys() & environ.keys() == {"no_proxy"}
    assert host_sources(WorkerSection(data_below="/dev1"), environ).variables == environ


@pytest.mark.parametrize("file", ["uv.toml", ".config/uv/uv.toml", ""])
def test_a_node_of_muster_dev_builds_from_its_developers_wheels(order, tmp_path, monkeypatch, file):
    home = tmp_path / "home"
    (home / ".config/uv").mkdir(parents=True)
    monkeypatch.chdir(home)
    environ = {"HOME": str(home), "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "../wheels"}
    if file:
        (home / file).write_text(f'no-index = true\nfind-links = ["{tmp_path}/wheels"]')
    else:
        environ["UV_FIND_LINKS"] = "../wheels"
    sources = host_sources(WorkerSection(data_below="/dev1"), environ)
    assert file or sources.options == ("--no-index",)
    monkeypatch.delenv("UV_CONFIG_FILE")
    for name, value in {**sources.variables, "UV_OFFLINE": "1"}.items():
        monkeypatch.setenv(name, value)
    build(replace(order, options=sources.options))
    assert list(tmp_path.glob("packages/venv/**/colour.py"))


def test_a_host_needs_the_patch_release_that_a_script_requires(order, tmp_path):
    def build_for(patch):
        script = tmp_path / "main.py"
        header = f'# requires-python = ">={OWN_PYTHON}.{patch}"\n# dependencies = []'
        script.write_text(f"# /// script\n{header}\n# ///\n")
        build(replace(order, lock=locked(script, None, "", Mock(environ=os.environ))))

    with pytest.raises(LocalError, match=rf"no working Python .*>={OWN_PYTHON}\.98"):
        build_for(98)
    build_for(sys.version_info.micro)


def test_a_lock_that_installs_a_project_is_refused_with_other_code(order, tmp_path):
    (tmp_path / "app/src").mkdir(parents=True)
    project = '[project]\nname = "app"\nversion = "1"\n[tool.uv]\npackage = true'
    (tmp_path / "app/pyproject.toml").write_text(project)
    table = {"deps": True, "project": str(tmp_path / "app"), "command": "serve"}
    fields = declared("app", from_table(table), Mock(environ=os.environ))
    other = tmp_path / f"project-{64 * '0'}-app"
    other.mkdir()
    with pytest.raises(LocalError, match="made for other code"):
        build(replace(order, lock=fields["lock"], code=fields["code"], project=str(other)))


@pytest.fixture
def host(tmp_path):
    """Its store has the digests in `stored`, and replies only while `has_leader`."""
    made = SimpleNamespace(stored={}, has_leader=True, reads=0)

    async def fetch(digest):
        made.reads += 1
        if not made.has_leader:
            await trio.sleep_forever()
        return made.stored.get(digest)

    accounts = Accounts([pwd.getpwuid(os.geteuid()).pw_name])
    made.commands = Commands(
        accounts, node="n1", environ={}, secrets=tmp_path / "secrets", environments=str(tmp_path)
    )
    made.environments = Environments(
        WorkerSection(),
        made.commands,
        Mock(),
        fetch=fetch,
        environ={},
        clock=TrioClock(),
        logger=Mock(),
    )
    return made


def task_of(digit):
    return Task(deps=Dependencies(lock=digit * 64))


async def test_a_failed_build_is_retried_after_a_backoff_or_a_restart(
    host, nursery, autojump_clock
):
    await nursery.start(host.environments.run)
    for wait_s, version, attempts in [(0, 1, 1), (14, 1, 1), (2, 1, 2), (16, 1, 2), (0, 2, 3)]:
        await trio.sleep(wait_s)
        reply = await host.environments.check("app", version, task_of("a"))
        assert code_of(reply) is Code.BUILD_FAILED
        assert host.reads == attempts


async def test_a_build_ends_when_nobody_asks_about_it(host, nursery, autojump_clock):
    await nursery.start(host.environments.run)
    host.has_leader = False
    for wait_s, attempts in [(0, 1), (50, 1), (50, 1), (100, 2)]:
        await trio.sleep(wait_s)
        assert code_of(await host.environments.check("app", 1, task_of("a"))) is Code.BUILDING
        assert host.reads == attempts


async def test_an_environment_is_deleted_a_week_after_it_was_last_needed(host, tmp_path):
    for digit, age in {"a": 1.1, "b": 1.1, "c": 1.1, "d": 0.9}.items():
        paths = host.commands.environment_paths("app", task_of(digit))
        paths.create(os.geteuid(), os.getegid())
        wall = time.time() - age * environments.RETENTION_S
        os.utime(paths.packages, (wall, wall))

    def left():
        return sorted(path.name[-1] for path in tmp_path.glob("*/packages-*"))

    host.has_leader = False
    with trio.move_on_after(0.05):
        await host.environments.sweep()
    assert left() == ["a", "b", "c", "d"]
    host.has_leader = True
    host.stored["a" * 64] = b"lock"
    with host.environments.in_use("app", task_of("b")):
        await host.environments.sweep()
    host.stored.clear()
    await host.environments.sweep()
    assert left() == ["a", "b", "d"]
