"""What a program finds: its user, its variables and its secret files."""

from __future__ import annotations

import contextlib
import os
import pwd
import signal
import stat
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from muster.base.world import BootClock
from muster.worker.host import host_command as module
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.instances import CannotStart
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.records import Container, Task

ME = pwd.getpwuid(os.geteuid())
OWN = {"PATH": "/bin", "MUSTER_SOCKET": "/n1.sock", "NOTIFY_SOCKET": "/run/systemd/notify"}


@pytest.fixture
def commands(tmp_path: Path) -> Commands:
    (tmp_path / "secrets" / "41").mkdir(parents=True)  # left behind by the last worker
    return Commands(
        Accounts([ME.pw_name, "nobody-is-called-so"]),
        node="n1",
        environ=OWN,
        secrets=tmp_path / "secrets",
        data_below="/dev/n1",
    )


def run(**task: object) -> RunInstance:
    return RunInstance("web", "0", 42, 1, Task(command=("serve",), **task), {"key": b"s3cret"})


def test_a_program_gets_its_variables_and_not_the_workers(commands: Commands) -> None:
    commands.host_address = "192.0.2.1"
    with commands.of_instance(
        run(environment={"A": "b", "PATH": "/x", "MUSTER_NODE": "n9"})
    ) as made:
        environment = dict(made.environment)
    secrets = environment.pop("MUSTER_SECRETS")
    assert secrets.endswith("/42-0")
    assert environment == {
        "A": "b",
        "PYTHONUNBUFFERED": "1",
        "PATH": "/x",
        "HOME": ME.pw_dir,
        "SHELL": commands.accounts.find("").shell,
        "USER": ME.pw_name,
        "LOGNAME": ME.pw_name,
        "MUSTER_NODE": "n1",
        "MUSTER_SOCKET": "/n1.sock",
        "MUSTER_PROGRAM": "web",
        "MUSTER_EPOCH": "42",
        "MUSTER_SLOT": "0",
        "MUSTER_HOST_ADDRESS": "192.0.2.1",
    }


@pytest.mark.parametrize(("is_mixed", "stop_signal"), [(False, 0), (True, signal.SIGTERM)])
def test_a_command_that_stops_its_children_gets_the_only_signal(
    commands: Commands, is_mixed: bool, stop_signal: int
) -> None:
    """Celery's main process lets its pool finish. A pool process that gets SIGTERM ends at once."""
    with commands.of_instance(run(stops_its_children=is_mixed)) as made:
        assert made.stop_signal == stop_signal


def test_a_program_and_its_health_check_find_their_directory(commands: Commands) -> None:
    task = Task(command=("serve",), data="/srv/web", more_data=("/srv/uploads",))
    check = commands.make("web", task, ("check",))
    assert check.environment["MUSTER_DATA_2"] == "/dev/n1/srv/uploads"
    assert check.environment["MUSTER_DATA"] == "/dev/n1/srv/web"


def test_only_the_program_can_read_its_secrets_while_it_runs(
    commands: Commands, tmp_path: Path
) -> None:
    assert list((tmp_path / "secrets").iterdir()) == []
    with commands.of_instance(run()) as made:
        file = Path(made.environment["MUSTER_SECRETS"]) / "key"
        assert file.read_bytes() == b"s3cret"
        assert stat.S_IMODE(file.stat().st_mode) == 0o400
        assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
    assert not file.parent.exists()
    commands.close()
    assert not (tmp_path / "secrets").exists()


@pytest.mark.parametrize("name", ["", "..", "../key", "/etc/key"])
def test_a_secret_file_stays_in_its_directory(commands: Commands, name: str) -> None:
    outside = RunInstance("web", "0", 42, 1, Task(command=("serve",)), {name: b""})
    with pytest.raises(CannotStart, match="cannot be the name"), commands.of_instance(outside):
        pass


@pytest.mark.parametrize(
    ("user", "why"),
    [
        ("daemon", "daemon is not in [worker] users"),
        ("nobody-is-called-so", "there is no user nobody-is-called-so"),
    ],
)
def test_a_host_chooses_its_users(commands: Commands, user: str, why: str) -> None:
    with pytest.raises(CannotStart) as raised, commands.of_instance(run(user=user)):
        pass
    assert str(raised.value).startswith(why)


async def test_a_user_and_a_home_that_come_late_are_found(
    commands: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As at a boot: from a directory service, and on a network disk."""
    home = tmp_path / "home"
    known = dict[str, pwd.struct_passwd]()
    monkeypatch.setattr(pwd, "getpwnam", known.__getitem__)
    monkeypatch.setattr(module, "LOOKUP_RETRY_INTERVAL_S", 0.01)
    commands.accounts = Accounts([ME.pw_name])
    with pytest.raises(CannotStart, match="there is no user"):
        commands.make("web", Task(), ("true",))
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commands.find_missing_users, BootClock())
            known[ME.pw_name] = pwd.struct_passwd((*ME[:5], str(home), ME.pw_shell))
            await _starts_in("/", commands)
            home.mkdir()
            await _starts_in(str(home), commands)
            nursery.cancel_scope.cancel()


async def test_a_start_has_the_present_groups_of_its_user(
    commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An administrator adds the user to a group, and later removes it, while the worker runs."""
    monkeypatch.setattr(module, "GROUPS_TIMEOUT_S", 600.0)
    task = Task(command=("id",))
    for groups in ((ME.pw_gid, 4711), (ME.pw_gid,)):
        monkeypatch.setattr(os, "getgrouplist", lambda *_, groups=groups: groups)
        await commands.refresh_groups(task, BootClock())
        assert commands.make("web", task, task.command).account.groups == groups


async def test_a_start_keeps_the_groups_of_a_user_whose_directory_service_is_down(
    commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The C library then reports no error for the groups, but lists only the primary one."""
    monkeypatch.setattr(module, "GROUPS_TIMEOUT_S", 600.0)
    task = Task(command=("id",))
    monkeypatch.setattr(os, "getgrouplist", lambda *_: (ME.pw_gid, 4711))
    await commands.refresh_groups(task, BootClock())
    monkeypatch.setattr(os, "getgrouplist", lambda *_: (ME.pw_gid,))
    monkeypatch.setattr(pwd, "getpwnam", {}.__getitem__)
    await commands.refresh_groups(task, BootClock())
    assert commands.make("web", task, task.command).account.groups == (ME.pw_gid, 4711)


async def _starts_in(directory: str, commands: Commands) -> None:
    while True:
        with contextlib.suppress(CannotStart):
            if commands.make("web", Task(), ("true",)).directory == directory:
                return
        await trio.sleep(0.01)


def test_a_host_without_users_runs_no_commands(tmp_path: Path) -> None:
    commands = Commands(Accounts([]), node="n1", environ={}, secrets=tmp_path / "secrets")
    with pytest.raises(CannotStart, match="this host runs no commands"):
        commands.make("web", Task(), ("true",))


@pytest.mark.parametrize(
    ("login", "shell"),
    [("/bin/zsh", "/bin/zsh"), ("/usr/sbin/nologin", "/bin/sh"), ("/bin/false", "/bin/sh")],
)
def test_a_program_can_start_a_shell_even_if_its_user_may_not_log_in(
    login: str, shell: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pwd, "getpwnam", lambda _: pwd.struct_passwd((*ME[:6], login)))
    assert Accounts([ME.pw_name]).find("").shell == shell


def test_a_program_with_grants_gets_a_token_that_only_its_user_reads(commands: Commands) -> None:
    order = replace(run(may=("use:cart",), environment={"MUSTER_SOCKET": "/x"}), token=b"muster_1")
    with commands.of_instance(order) as made:
        file = Path(made.environment["MUSTER_TOKEN_FILE"])
        assert made.environment["MUSTER_SOCKET"] == "/run/muster/muster.tokens/sock"
        assert file.read_bytes() == b"muster_1"
        assert [path.stat().st_mode & 0o777 for path in (file, file.parent)] == [0o400, 0o700]
        assert [path.name for path in Path(made.environment["MUSTER_SECRETS"]).iterdir()] == ["key"]
    assert not file.parent.exists()


def test_a_program_with_grants_does_not_start_without_its_token(commands: Commands) -> None:
    """It would use the control socket, with the rights of its user."""
    with (
        pytest.raises(CannotStart, match="cannot read its token"),
        commands.of_instance(run(may=("use:cart",))),
    ):
        pass


@pytest.mark.parametrize(
    ("allowed", "task", "is_root"),
    [
        (["root"], Task(command=("x",)), True),
        (["nobody", "root"], Task(command=("x",)), False),
        (["nobody", "root"], Task(members=(Task(command=("x",), user="root"),)), True),
        (["root"], Task(command=("x",), container=Container(image="x")), False),
        (["root"], Task(address="192.0.2.1/24", where=("x",)), False),
        ([], Task(command=("x",)), False),
    ],
)
def test_only_a_command_as_root_can_leave_its_control_group(allowed, task, is_root) -> None:
    assert Accounts(allowed).is_root(task) is is_root
