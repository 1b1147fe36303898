"""`muster history`, `muster rollback`, and the differences that `muster apply` shows."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import fields, replace

from muster.scheduler.commands.differences import differences
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.programs import (
    EndedRow,
    InstanceRow,
    ProgramRow,
    ProgramsResult,
    PutResult,
)
from muster_protocol.control.rollouts import DeclarationRow, HistoryResult
from muster_protocol.programs.records import (
    AgentCode,
    ConfigFile,
    Container,
    DataRules,
    Health,
    Program,
    PushedImage,
    Task,
)
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon, hello

Muster = Callable[..., Outcome]


def container(image: str, **more: Any) -> Task:
    return Task(container=Container(image=image), **more)


SEVEN = Program(task=container("shop:7", environment={"KEY": "hunter2"}), number=1)
EIGHT = Program(task=container("shop:8", environment={"KEY": "hunter3"}), number=2)
HISTORY = HistoryResult(
    name="shop",
    declarations=[
        DeclarationRow(number=1, program=SEVEN, user="", node="", wall=0.0, state="healthy"),
        DeclarationRow(
            number=2,
            program=EIGHT,
            user="anna",
            node="n1",
            wall=1e9,
            changes=["container", "environment"],
            state="failed",
            why="it ended with exit code 3",
        ),
    ],
    current=2,
    previous=1,
)


def listed(task: Task, state: str = "running") -> ProgramsResult:
    instance = InstanceRow(copy="0", state=state, node="n1", age_s=9.0, version=1)
    row = ProgramRow(name="shop", state=state, copies=[instance], program=Program(task=task))
    return ProgramsResult(is_held=False, programs=[row], hosts=[])


@pytest.fixture
def at(daemon: FakeDaemon) -> Muster:
    daemon.answers("programs.rollback", DoneResult(message="shop returns to version 1"))
    daemon.answers("programs.list", listed(container("shop:8", data="/srv/shop")))
    return lambda *argv, **more: muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path)}, **more)


# --- muster history -------------------------------------------------------------------------------


def test_history_lists_the_versions_and_shows_the_changes_of_one(
    at: Muster, daemon: FakeDaemon
) -> None:
    daemon.answers("programs.history", HISTORY)
    _, first, second, *images, why = at("history", "shop").out.splitlines()
    assert images[-1].split() == ["2", "shop:8", "not", "pinned"]
    assert first.split() == ["1", "-", "-", "shop:7", "-", "healthy"]
    assert " ".join(second.split()).endswith("anna on n1 shop:8 image, env failed current")
    assert why == "version 2 has failed: it ended with exit code 3"
    assert at("history", "shop", "2").out.splitlines()[2:] == [
        "compared with version 1:",
        "  image: shop:7 -> shop:8",
        "  env KEY: changed",
    ]
    assert "  image: (none) -> shop:7\n" in at("history", "shop", "1").out
    assert at("history", "shop", "--json").json["current"] == 2
    assert at("history", "shop", "3").code == 5


# --- muster rollback ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("answer", "options", "code"),
    [(None, [], 2), (b"n\n", [], 1), (b"y\n", [], 0), (None, ["--yes"], 0)],
)
def test_a_rollback_that_leaves_the_data_asks_first(
    at: Muster, daemon: FakeDaemon, answer: bytes | None, options: list[str], code: int
) -> None:
    daemon.answers("programs.history", HISTORY)
    outcome = at("rollback", "shop", *options, stdin=answer or b"", stdin_tty=answer is not None)
    assert "the data in /srv/shop stay as version 2 has left them" in outcome.stderr
    assert outcome.code == code
    assert [each.to for each in daemon.params("programs.rollback")] == ([] if code else [1])


def test_a_rollback_that_restores_the_data_does_not_ask(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.history", replace(HISTORY, restores_data=True))
    outcome = at("rollback", "shop")
    assert (outcome.code, outcome.out) == (0, "shop returns to version 1\n")


def test_a_rollback_to_an_unknown_version_changes_nothing(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.history", HISTORY)
    assert [at("rollback", "shop", "--to", number).code for number in ("7", "0")] == [5, 2]
    assert not daemon.params("programs.rollback")


def test_a_detached_rollback_does_not_wait(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.list", listed(container("shop:8"), "starting"))
    assert at("rollback", "shop", "-d").code == 0


def history_of(old: Task, new: Task) -> HistoryResult:
    rows = [
        DeclarationRow(number=n, program=Program(task=task, number=n), user="a", node="", wall=0.0)
        for n, task in enumerate((old, new), 1)
    ]
    return replace(HISTORY, declarations=rows)


def test_a_job_runs_again_only_if_that_is_confirmed_and_gives_its_exit_code(
    at: Muster, daemon: FakeDaemon
) -> None:
    job = Task(command=("import",), once=True)
    daemon.answers("programs.history", history_of(job, job))
    (row,) = listed(job, "failed").programs
    ended = EndedRow(node="n1", epoch=1, code=7, why="", wall=0.0)
    row = replace(row, copies=[replace(row.copies[0], node="", ended=ended)])
    daemon.answers("programs.list", replace(listed(job), programs=[row]))
    asked = at("rollback", "shop")
    assert (asked.code, "runs again now: import" in asked.stderr) == (2, True)
    assert not daemon.params("programs.rollback")
    assert at("rollback", "shop", "--yes", "--json").code == 7


def test_a_rollback_says_that_it_starts_a_stopped_program(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.history", HISTORY)
    (row,) = listed(EIGHT.task).programs
    stopped = replace(row, program=replace(EIGHT, is_wanted=False))
    daemon.answers("programs.list", replace(listed(EIGHT.task), programs=[stopped]))
    assert "shop is stopped, and the rollback starts it" in at("rollback", "shop", "-d").stderr


@pytest.mark.parametrize(
    ("old", "is_terminal", "options", "code"),
    [("a", True, [], 1), ("a", True, ["--yes"], 0), ("a", False, [], 0), ("b", True, [], 0)],
)
def test_only_a_terminal_is_asked_before_an_agent_loses_its_state(
    at: Muster, daemon: FakeDaemon, old: str, is_terminal: bool, options: list[str], code: int
) -> None:
    tasks = [Task(agent=AgentCode(module=module)) for module in (old, "b")]
    daemon.answers("programs.history", history_of(*tasks))
    daemon.answers("programs.list", listed(tasks[1]))
    outcome = at("rollback", "shop", "-d", *options, stdin=b"n\n", stdin_tty=is_terminal)
    assert outcome.code == code
    assert [each.to for each in daemon.params("programs.rollback")] == ([] if code else [0])


@pytest.mark.parametrize("once", [False, True])
def test_a_version_that_was_replaced_on_trial_has_no_verdict(
    at: Muster, daemon: FakeDaemon, once: bool
) -> None:
    daemon.answers("programs.history", history_of(container("a", once=once), container("b")))
    assert at("history", "shop").out.count("no verdict") == (not once)


def test_an_agent_is_rolled_back_by_a_daemon_without_a_history(
    at: Muster, daemon: FakeDaemon
) -> None:
    daemon.greeting = hello(minor=2)
    daemon.answers("programs.list", listed(Task(agent=AgentCode(module="shop"))))
    assert at("rollback", "shop").code == 0
    assert at("rollback", "shop", "--to", "1").code == 1
    sent = [each.params for each in daemon.requests if each.method == "programs.rollback"]
    assert sent == [{"name": "shop"}]


# --- differences ----------------------------------------------------------------------------------


def test_differences_have_the_names_and_units_of_options() -> None:
    before = Program(task=Task(command=("a",), health=Health(target="http://u:old@h/")))
    task = Task(
        command=("a", "b c"),
        memory_bytes_max=200 * 2**20,
        may_overlap=True,
        health=Health(target="http://u:new@h/up", every_s=120.0),
    )
    after = Program(task=task, on_failure="rollback", data=DataRules(copies=0), version=7)
    assert differences(before, after) == [
        "command: a -> a 'b c'",
        "memory: (none) -> 200M",
        "when-alone: stop -> keep",
        "health: http://***@h/ -> http://***@h/up",
        "health-interval: 10s -> 2m",
        "data-replicas: 1 -> 0",
        "on-failure: pause -> rollback",
    ]


def test_differences_of_a_group_name_the_member() -> None:
    def proxy(content: bytes) -> Task:
        return container("caddy", name="proxy", files=(ConfigFile(path="/c", content=content),))

    cache = container("redis", name="cache")
    before = Task(members=(container("shop:7"), proxy(b"a\nb\nc\n"), cache))
    after = Task(members=(proxy(b"a\nB\nc\nd\n"), container("shop:8"), Task(unit="db.service")))
    assert differences(Program(task=before), Program(task=after)) == [
        "member proxy: file /c: 2 lines changed",
        "member shop:8: image: shop:7 -> shop:8",
        "member db: added",
        "member db: unit: (none) -> db.service",
        "member cache: removed",
        "order of members: shop:8, proxy -> proxy, shop:8",
    ]


def test_differences_name_secrets_whose_contents_have_changed() -> None:
    before = Program(task=Task(command=("a",), secrets=("key",)), secrets_id="1")
    assert differences(before, replace(before, secrets_id="2")) == ["secret: new contents (of key)"]
    other = replace(before, task=replace(before.task, secrets=("pin",)))
    assert differences(before, other) == ["secret pin: added", "secret key: removed"]


def test_each_field_of_a_container_is_a_difference() -> None:
    others = {str: "x", bool: True, int: 7, tuple: ("x",), type(None): ("x",), dict: {"x": "y"}}
    for field in (each for each in fields(Container) if each.name not in ("resolve", "routed")):
        value = others[type(getattr(SEVEN.task.container, field.name))]
        if field.name == "pushed":
            value = PushedImage(id="1" * 64, architecture="amd64")
        changed = replace(SEVEN.task.container, **{field.name: value})
        after = replace(SEVEN, task=replace(SEVEN.task, container=changed))
        (line,) = differences(SEVEN, after)
        assert "_" not in line


# --- muster apply ---------------------------------------------------------------------------------


def test_apply_shows_changes_without_the_values_of_variables(
    at: Muster, daemon: FakeDaemon, tmp_path: Path
) -> None:
    file = tmp_path / "shop.toml"
    file.write_text("[shop]\nimage = 'shop:8'\n")
    older = PutResult(name="shop", outcome="changed", changes=["container"], restarts=True)
    daemon.answers("programs.put", replace(older, before=SEVEN, after=EIGHT))
    assert at("apply", str(file)).out.splitlines() == [
        "change shop (it restarts):",
        "  image: shop:7 -> shop:8",
        "  env KEY: changed",
    ]
    as_json = at("apply", str(file), "--json")
    assert (as_json.json["programs"][0]["name"], "hunter" in as_json.out) == ("shop", False)
    daemon.answers("programs.put", older)
    assert at("apply", str(file)).out == "change shop: image (it restarts)\n"


@pytest.mark.parametrize(
    ("name", "text", "is_compose"),
    [("a.yml", "web:\n  image: x\n", True), ("a", "services:\n", True), ("a.toml", "[a", False)],
)
def test_apply_knows_a_compose_file_by_its_name_or_its_text(
    tmp_path: Path, name: str, text: str, is_compose: bool
) -> None:
    (tmp_path / name).write_text(text)
    outcome = muster("apply", str(tmp_path / name))
    assert outcome.code == 2
    assert ("it has no services" in outcome.stderr) is is_compose
