"""What commands tell a caller with limited rights."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from muster_protocol.control.access import WhoamiResult
from muster_protocol.control.alerts import AlertsResult
from muster_protocol.control.connection import Code
from muster_protocol.control.programs import DataResult, ProgramRow, ProgramsResult, PutResult
from muster_protocol.programs.records import Program, Task
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon, refusal

Muster = Callable[..., Outcome]


def grant(daemon: FakeDaemon, *grants: str) -> None:
    daemon.answers("whoami", WhoamiResult(kind="token", name="ci", grants=[*grants], node="n1"))


@pytest.fixture
def at(daemon: FakeDaemon) -> Muster:
    grant(daemon, "deploy:shop*")
    return lambda *argv: muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path)})


@pytest.fixture
def file(daemon: FakeDaemon, tmp_path: Path) -> str:
    """Declares two programs. The cluster has another one."""
    program = Program(task=Task(command=("serve",)))
    old = ProgramRow(name="shop-old", state="stopped", program=program, copies=[])
    daemon.answers("programs.list", ProgramsResult(programs=[old], hosts=[], is_held=False))
    path = tmp_path / "shop.toml"
    path.write_text("[shop]\ncommand = 'serve'\n[shop-db]\ncommand = 'serve'\n")
    return str(path)


@pytest.mark.parametrize(
    ("command", "needed"),
    [
        ("drain n1", "admin"),
        ("data import shop shop.tar", "admin"),
        ("resume", "admin"),
        ("move shop --to n2", "deploy for all names"),
        ("data use shop n2", "deploy for all names"),
        ("state reset bank --yes", "deploy for all names"),
        ("logs bank/anna", "deploy for 'bank'"),
        ("restart bank", "deploy for 'bank'"),
        ("rollback bank", "deploy for 'bank'"),
    ],
)
def test_a_refusal_names_the_right_of_the_main_request(
    at: Muster, command: str, needed: str
) -> None:
    ended = at(*command.split())
    assert ended.stderr == f"muster: this needs the role {needed}, but token ci has deploy:shop*\n"
    assert ended.code == 6


def test_apply_says_which_program_is_refused(at: Muster, daemon: FakeDaemon, file: str) -> None:
    allowed = PutResult(name="shop", outcome="changed")
    daemon.answers("programs.put", allowed, refusal(Code.PERMISSION, "no release"))
    ended = at("apply", file, "--yes")
    assert (ended.code, ended.stderr) == (6, f"muster: {file}: [shop-db]: no release\n")


def test_apply_does_not_advise_to_repeat_what_is_refused(
    at: Muster, daemon: FakeDaemon, file: str
) -> None:
    planned = [PutResult(name=name, outcome="changed") for name in ("shop", "shop-db")]
    daemon.answers("programs.put", *planned, refusal(Code.PERMISSION))
    ended = at("apply", file, "--yes")
    assert "not changed yet: shop, shop-db\n" in ended.stderr


def test_apply_changes_nothing_if_it_may_not_prune(
    at: Muster, daemon: FakeDaemon, file: str
) -> None:
    daemon.answers("programs.put", PutResult(name="shop", outcome="changed"))
    ended = at("apply", file, "--yes", "--prune")
    assert ended.code == 6
    assert "--prune would remove shop-old: this needs the role deploy for all" in ended.stderr
    assert all(params.dry_run for params in daemon.params("programs.put"))


@pytest.mark.parametrize("command", ["alerts", "data"])
def test_an_empty_list_says_if_it_is_filtered(at: Muster, daemon: FakeDaemon, command: str) -> None:
    daemon.answers("alerts", AlertsResult(alarms=[], silences=[], ways=[]))
    daemon.answers("programs.data", DataResult(programs=[]))
    assert "within your grants" in at(command).out
    grant(daemon, "view")
    assert "within your grants" not in at(command).out


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (("token", "create", "a b"), "'a b' is no name for a token"),
        (("token", "revoke", ""), "'' is no name for a token"),
        (("run", "--name", "a", "--secret", "../x=f", "--", "a"), "'../x' is no name for a secret"),
    ],
)
def test_a_wrong_name_gets_its_rule(at: Muster, argv: tuple[str, ...], said: str) -> None:
    ended = at(*argv)
    assert ended.code == 2
    assert ended.stderr.startswith(f"muster: {said}: use up to 63 letters")


@pytest.mark.parametrize(
    ("command", "advice"),
    [("token create ci --expires 90", "needs a unit"), ("whoami --token x", "set MUSTER_TOKEN")],
)
def test_a_likely_mistake_gets_its_advice(at, command, advice):
    ended = at(*command.split())
    assert ended.code == 2
    assert advice in ended.stderr


@pytest.mark.parametrize(
    "command", ["token create ci --role use", "access grant use --user a", "access revoke --user a"]
)
def test_too_many_patterns_name_their_option(at: Muster, command: str) -> None:
    done = at(*command.split(), *(f"--only=p{number}" for number in range(17)))
    assert (done.code, "--only takes at most 16 patterns, not 17" in done.stderr) == (2, True)
