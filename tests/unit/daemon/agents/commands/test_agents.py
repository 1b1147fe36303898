"""The commands about agents, and how their code is packed."""

from __future__ import annotations

import datetime
import io
import itertools
import json
import os
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from muster.agents.commands import packing
from muster_protocol.agents.link import AgentCall, CallAttempts
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import Code, Failure
from muster_protocol.control.programs import (
    AgentRow,
    AgentsResult,
    ApartState,
    CallResult,
    EntriesResult,
    EntryRow,
    ExplainResult,
    InstanceAnswer,
    InstanceRow,
    PlannedRow,
    ProgramRow,
    ProgramsResult,
    PutResult,
    StateResult,
)
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import AgentCode, Program, Task
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon

Muster = Callable[..., Outcome]


AGENT = "import muster\nclass Counter(muster.Agent): pass\n"


@pytest.fixture
def at(daemon: FakeDaemon) -> Muster:
    environ = {"MUSTER_SOCKET": str(daemon.path)}
    return lambda *argv, **more: muster(*argv, environ=environ, **more)


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


# --- new ------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--keyed",)])
def test_new_writes_an_agent_whose_test_passes(here: Path, options: tuple[str, ...]) -> None:
    assert "next: muster run word_count.py" in muster("new", "word_count", *options).out
    subprocess.run([sys.executable, "-m", "pytest", "-q", "test_word_count.py"], check=True)
    assert packing.packed("word_count.py", "")[0].keyed == bool(options)
    assert "word_count.py exists already" in muster("new", "word_count").stderr


@pytest.mark.parametrize("name", ["Counter", "my-agent", "counter.py", "queue"])
def test_new_refuses_a_name_under_which_python_finds_no_agent(here: Path, name: str) -> None:
    assert muster("new", name).code == 2
    assert not list(here.iterdir())


# --- run ------------------------------------------------------------------------------------------


def packed(*command: str, module: str = "") -> tuple[str, str, list[str]]:
    """Module and class of an agent, and the names of its files."""
    code, content = packing.agent_of(list(command), module, "")
    assert code is not None
    files = zipfile.ZipFile(io.BytesIO(content)).namelist() if content else []
    return code.module, code.kind, files


def test_the_code_of_an_agent_is_a_file_or_a_directory(here: Path) -> None:
    Path("jobs").mkdir()
    for name in ("agent.py", "parts.py", ".secret", "notes.txt"):
        Path("jobs", name).write_text(AGENT)
    Path("jobs/.git").mkdir()
    Path("jobs/.git/config").touch()
    Path("counter.py").write_text(AGENT)
    assert packed("counter.py") == ("counter", "", ["counter.py"])
    assert packed("counter.py", module="counter:B") == ("counter", "B", ["counter.py"])
    assert packed("jobs/") == ("agent", "", [".secret", "agent.py", "notes.txt", "parts.py"])
    assert packed(module="shop.jobs:Jobs") == ("shop.jobs", "Jobs", [])
    assert packing.packed("jobs", "")[1] == packing.packed("jobs", "")[1]


def test_private_files_are_sent_with_a_warning_until_they_are_listed(
    here: Path, daemon: FakeDaemon, at: Muster
) -> None:
    for name in (".git/HEAD", "jobs/data/rows", "jobs/lib/data", "jobs/lib/run.log"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    for name in ("agent.py", ".env", ".env.example", "kept.log"):
        Path("jobs", name).write_text(AGENT)
    Path(".gitignore").write_text("# notes\n*.log\n!/jobs/kept.log\ndata/\n")
    daemon.answers("programs.put", PutResult(name="jobs", outcome="created"))
    warning = at("run", "-d", "jobs").stderr
    assert "all hosts get .env, data/rows, lib/run.log, which may be private" in warning
    assert "jobs/.musterignore" in warning
    assert ".env" in packed("jobs")[2]
    Path("jobs/.musterignore").write_text(".*\n/data\n!lib/**/*.log\n")
    assert packed("jobs")[2] == ["agent.py", "kept.log", "lib/data", "lib/run.log"]
    assert not at("run", "-d", "jobs").stderr


KEYED = """
class Cart(muster.Agent):
    keyed = True
class Guest(Cart):
    pass
class Stock(muster.Agent):
    keyed = False
class State(msgspec.Struct):
    keyed: bool = True
"""


@pytest.mark.parametrize(
    ("module", "is_keyed"),
    [("cart.py:Cart", True), ("cart:Guest", True), ("cart:Stock", False), ("cart:Other", False)],
)
def test_the_code_of_a_class_says_whether_it_has_keys(
    here: Path, module: str, is_keyed: bool
) -> None:
    Path("cart.py").write_text(KEYED)
    agent, _ = packing.agent_of(["cart.py"], module, "")
    assert agent is not None
    assert (agent.module, agent.keyed) == ("cart", is_keyed)


def test_a_file_with_several_agents_is_not_declared_without_a_choice(here: Path) -> None:
    """No host could load it, and the program would wait for ever."""
    Path("shop.py").write_text(KEYED)
    assert muster("run", "shop.py").stderr == (
        "muster: shop has several agents (Cart, Guest, Stock): "
        "choose one, such as --name stock --module shop:Stock\n"
    )
    Path("cart.py").write_text("class Keyed:\n keyed = True\nclass Cart(Keyed, muster.Agent): pass")
    assert packing.packed("cart.py", "")[0].keyed


@pytest.mark.parametrize("name", ["State", "Cart"])
def test_only_the_class_of_an_agent_says_that_it_has_keys(here: Path, name: str) -> None:
    """Its state may have a field of the same name."""
    lines = {"State(msgspec.Struct)": "pass", "Cart(muster.Agent)": "pass"}
    lines |= {each: "keyed: bool = True" for each in lines if each.startswith(name)}
    Path("cart.py").write_text("\n".join(f"class {k}:\n {line}" for k, line in lines.items()))
    assert packing.packed("cart.py", "")[0].keyed == (name == "Cart")


def test_a_class_that_inherits_its_keys_from_elsewhere_needs_an_option(here: Path) -> None:
    Path("cart.py").write_text("from shop import Base\nclass Cart(Base): pass\n")
    Path("shop/carts").mkdir(parents=True)
    Path("shop/agent.py").touch()
    Path("shop/carts/__init__.py").write_text(KEYED)
    asked = {
        "option": (["cart.py"], "", True),
        "none": (["cart.py"], "", False),
        "installed": ([], "shop.jobs:Cart", True),
        "package": (["shop"], "carts:Guest", False),
    }
    found = {
        name: packing.agent_of(command, module, "", keyed=keyed)[0]
        for name, (command, module, keyed) in asked.items()
    }
    keyed = {name: agent is not None and agent.keyed for name, agent in found.items()}
    assert keyed == {"option": True, "none": False, "installed": True, "package": True}
    refused = muster("run", "--keyed", "--name", "web", "--", "serve")
    assert (refused.code, refused.stderr) == (2, "muster: --keyed is for Python agents\n")


def test_code_is_compressed(here: Path) -> None:
    Path("words.py").write_text(AGENT + "# the same words\n" * 30_000)
    assert len(packing.packed("words.py", "")[1]) < 10_000


def test_apply_finds_an_agent_beside_its_file(here: Path, daemon: FakeDaemon, at: Muster) -> None:
    Path("site").mkdir()
    Path("site/counter.py").write_text(AGENT)
    Path("site/all.toml").write_text('counter = { command = "counter.py" }\n')
    daemon.answers("programs.list", ProgramsResult(programs=[], hosts=[], is_held=False))
    daemon.answers("programs.put", PutResult(name="counter", outcome="created"))
    at("apply", "site/all.toml")
    assert daemon.params("programs.put")[0].program.task.agent.module == "counter"


def test_a_script_and_a_word_that_is_also_a_directory_are_programs(here: Path) -> None:
    Path("make").mkdir()
    Path("backup.py").write_text("#!/usr/bin/python3\n")
    assert packing.is_code(["backup.py"])
    Path("backup.py").chmod(0o755)
    assert not packing.is_code(["backup.py"])
    assert not packing.is_code(["make"])


@pytest.mark.parametrize(
    ("file", "text", "why"),
    [
        ("bad.py", "import muster\ndef add(:\n", "bad.py, line 2: invalid syntax"),
        ("queue.py", "", "queue.py needs another name"),
    ],
)
def test_code_that_can_never_run_is_not_stored(here: Path, file: str, text: str, why: str) -> None:
    Path(file).write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match=why):
        packing.packed(file, "")


def test_packing_stops_at_the_limit(here: Path) -> None:
    """A directory may have far more data than anybody could pack."""
    Path("site").mkdir()
    Path("site/agent.py").touch()
    Path("site/data").touch()
    os.truncate("site/data", 2**40)
    with pytest.raises(UsageError, match="data is its largest file"):
        packing.packed("site", "")


@pytest.mark.parametrize(
    ("note", "polls"),
    [("the hosts check whether they can run it", 10), ("loading on n1 (9 s)", 30)],
)
def test_run_waits_until_a_busy_host_has_loaded_the_agent(
    here: Path,
    daemon: FakeDaemon,
    at: Muster,
    monkeypatch: pytest.MonkeyPatch,
    note: str,
    polls: int,
) -> None:
    """All programs else have an answer within 6 s."""
    Path("counter.py").write_text(AGENT)
    program = Program(task=Task(agent=AgentCode(module="counter")))
    loading = InstanceRow(copy="0", state="waiting", note=note)
    running = InstanceRow(copy="0", state="running", node="n1", version=program.version)
    answers = [
        ProgramsResult(
            programs=[
                ProgramRow(name="counter", state=instance.state, copies=[instance], program=program)
            ],
            hosts=[],
            is_held=False,
        )
        for instance in [loading] * polls + [running]
    ]
    daemon.answers("programs.put", PutResult(name="counter", outcome="created"))
    daemon.answers("programs.list", *answers)
    daemon.answers("programs.explain", ExplainResult(program=answers[-1].programs[0], choices=[]))
    seconds = itertools.count()
    clock = SimpleNamespace(sleep=lambda _: None, monotonic=lambda: next(seconds) / 2)
    monkeypatch.setattr("muster.scheduler.commands.waiting.time", clock)
    assert at("run", "counter.py").out == "counter runs on n1\n"


def test_the_common_options_may_follow_the_file(daemon: FakeDaemon, here: Path) -> None:
    Path("counter.py").write_text(AGENT)
    daemon.answers("programs.put", PutResult(name="counter", outcome="created"))
    outcome = muster("run", "counter.py", "-d", "--json", "--socket", str(daemon.path))
    assert outcome.json["outcome"] == "created"


def test_an_option_after_the_file_warns_if_it_replaces_one_before_it(here: Path) -> None:
    Path("counter.py").write_text(AGENT)
    outcome = muster("run", "--replicas", "1", "counter.py", "--replicas", "2", "--socket", "none")
    assert outcome.stderr.count("--replicas is given more than once") == 1


def test_a_directory_with_a_named_module_needs_no_agent_py(here: Path) -> None:
    Path("chat.py").write_text("import json\nfrom embed import vector\n" + AGENT)
    Path("embed.py").touch()
    warning = muster("run", "chat.py", "--socket", "none").stderr
    assert "do not get embed.py" in warning
    assert "muster run ./ --module chat" in warning
    assert packed("./", module="chat:Chat") == ("chat", "Chat", ["chat.py", "embed.py"])
    for line in ("./ --module chat:Chat", "--module chat:Chat ./"):
        outcome = muster("run", *line.split(), "--socket", "none")
        assert (outcome.code, "embed.py" in outcome.stderr) == (3, False), outcome.stderr


@pytest.mark.parametrize("start", [b"", b"\xff\xfe", b"*.log\n"])
def test_an_ignore_file_in_utf_16_is_refused_unless_it_is_for_git(here: Path, start: bytes) -> None:
    Path("agent.py").write_text(AGENT)
    Path(".gitignore").write_bytes(start + "notes.env\r\n".encode("utf-16-le"))
    assert packing.warnings(".") == []
    Path(".gitignore").rename(".musterignore")
    with pytest.raises(UsageError, match=r"musterignore: .* UTF-16"):
        packed("./")


def test_run_says_what_is_no_agent(here: Path) -> None:
    Path("jobs").mkdir()
    assert "missing.py: there is no such file" in muster("run", "missing.py").stderr
    assert "missing/: there is no such file" in muster("run", "missing/").stderr
    assert "jobs: there is no agent.py" in muster("run", "jobs").stderr
    assert "give the program a name" in muster("run", "sleep", "9").stderr


# --- call -----------------------------------------------------------------------------------------


def test_call_sends_its_arguments_and_shows_the_answer(daemon: FakeDaemon, at: Muster) -> None:
    daemon.answers(
        "programs.call",
        CallResult(value="done"),
        CallResult(value=[1]),
        CallResult(value=None),
        CallResult(value={"at": datetime.date(2026, 1, 1), "raw": b"1"}),
    )
    assert at("call", "jobs", "Add", "count=3", 'job={"path": "a=b"}').out == "done\n"
    assert at("call", "jobs", "Add").out == "[1]\n"
    assert at("call", "jobs", "Add").out == ""
    assert at("call", "jobs", "Add").out == """{"at": "2026-01-01", "raw": "b'1'"}\n"""
    first = daemon.params("programs.call")[0]
    assert (first.params, first.is_text) == ({"count": "3", "job": {"path": "a=b"}}, True)
    assert "job: this is no JSON" in at("call", "jobs", "Add", 'job={"path"').stderr
    assert "arguments are required: ACTION\n" in at("call", "jobs").stderr


@pytest.mark.parametrize(("refusal", "code"), [("busy", 1), ("usage", 2), ("unknown-outcome", 9)])
def test_a_refused_call_ends_with_the_agent_s_reason(
    daemon: FakeDaemon, at: Muster, refusal: str, code: int
) -> None:
    daemon.answers("programs.call", CallResult(refusal=refusal, why="come later"))
    outcome = at("call", "jobs", "Take")
    assert (outcome.code, outcome.out, outcome.stderr) == (code, "", "muster: jobs: come later\n")


def test_a_failed_call_names_the_log_that_has_the_line(daemon: FakeDaemon, at: Muster) -> None:
    daemon.answers("programs.call", CallResult(refusal="failed", why="KeyError: 'tea'"))
    expected = "muster: cart/b 7: KeyError: 'tea'\n  hint: muster logs 'cart/b 7'\n"
    assert at("call", "cart/b 7", "Take").stderr == expected


def test_a_call_of_an_unknown_agent_names_the_command_that_lists_them(
    daemon: FakeDaemon, at: Muster
) -> None:
    daemon.answers("programs.call", Failure(0, Code.NOT_FOUND, "there is no agent 'crat'"))
    outcome = at("call", "crat", "Take")
    assert (outcome.code, outcome.stderr) == (
        5,
        "muster: there is no agent 'crat'\n  hint: muster ps\n",
    )


def test_a_late_answer_names_the_agent_once_and_what_to_do(daemon: FakeDaemon, at: Muster) -> None:
    late = CallAttempts(AgentCall(1, "jobs", "Take", b"", "s", 1), revision=1)
    stopped = CallAttempts(AgentCall(1, "jobs/7", "Take", b"", "s", 1), revision=1)
    assert str(stopped.given_up()) == "jobs/7 does not run: muster explain jobs"
    late.begin()
    daemon.answers("programs.call", CallResult(refusal="unknown-outcome", why=str(late.given_up())))
    expected = (
        "muster: jobs has not answered in time, and may still do it: muster state show jobs\n"
    )
    assert at("call", "jobs", "Take").stderr == expected


def test_a_call_with_an_unknown_outcome_names_where_to_look(daemon: FakeDaemon, at: Muster) -> None:
    daemon.answers("programs.call", Failure(0, Code.UNKNOWN_OUTCOME, "", "", {"forgotten": True}))
    outcome = at("call", "jobs/b 7", "Take")
    assert outcome.code == 9
    assert "muster state show 'jobs/b 7'; muster logs jobs\n" in outcome.stderr


def test_a_call_of_all_instances_has_a_line_for_each(daemon: FakeDaemon, at: Muster) -> None:
    answers = [InstanceAnswer(copy="10", value="none"), InstanceAnswer(copy="2", value={"rate": 7})]
    late = InstanceAnswer(copy="4", refusal="timed-out", why="limits/4 does not run")
    sick = InstanceAnswer(copy="3", refusal="failed", why="a bug")
    daemon.answers(
        "programs.call",
        CallResult(answers=answers),
        CallResult(
            answers=[*answers, late, sick], refusal="timed-out", why="limits/2 does not run"
        ),
    )
    all_answered = at("call", "limits", "Get", "--all")
    assert (all_answered.code, all_answered.out) == (0, '2   {"rate": 7}\n10  none\n')
    assert daemon.params("programs.call")[0].to_all
    at("call", "limits", "Get", "--all", "of=disk", "--timeout", "5", "in=GB")
    assert daemon.params("programs.call")[1].params == {"of": "disk", "in": "GB"}
    outcome = at("call", "limits", "Get", "--all")
    assert (outcome.code, outcome.out) == (1, all_answered.out)
    assert outcome.stderr == (
        "muster: limits/4 does not run\nmuster: limits/3: a bug\n  hint: muster logs limits/3\n"
    )


# --- state ----------------------------------------------------------------------------------------


def local_time(wall: float) -> str:
    return f"{datetime.datetime.fromtimestamp(wall):%Y-%m-%d %H:%M:%S}"


def test_state_shows_fields_and_plans(daemon: FakeDaemon, at: Muster) -> None:
    state = {"total": 3, "names": {"a": 1}}
    timers = [(3661.0, "Add", {"amount": 2})]
    answer = StateResult(name="counter", state=state, wall=0.0, size=9, size_max=99, timers=timers)
    daemon.answers("programs.state", answer)
    shown = at("state", "show", "counter").out.splitlines()
    assert shown[0].endswith(", 9 B of 99 B")
    fields = [line.split(maxsplit=1) for line in shown[1:4]]
    assert fields == [["FIELD", "VALUE"], ["total", "3"], ["names", '{"a": 1}']]
    assert shown[4].startswith(f"planned: Add amount=2 at {local_time(3661)}")
    assert at("state", "show", "counter", "--apart").out.startswith("no host has run counter ")


def test_state_shows_what_has_begun_and_the_beginning_of_long_values(
    daemon: FakeDaemon, at: Muster
) -> None:
    planned = [PlannedRow(id="1a", action="Pay", params={"n": 1}, state="begun", due=0.0)]
    timers = [(0.0, "Mail", {"text": "x" * 250_000})]
    answer = StateResult(
        name="shop", state={}, wall=0.0, size=9, size_max=99, timers=timers, planned=planned
    )
    daemon.answers("programs.state", answer)
    mail, pay = at("state", "show", "shop").out.splitlines()[-2:]
    assert mail.startswith(f"planned: Mail text={'x' * 39}… at {local_time(0)}")
    assert pay == "begun: Pay n=1"


def test_state_shows_what_was_tried_and_takes_decisions(daemon: FakeDaemon, at: Muster) -> None:
    planned = [
        PlannedRow(id="1a", action="Pay", params={"n": 1}, state="unknown", due=0.0, why="it died"),
        PlannedRow(
            id="2b", action="Mail", params={}, state="waiting", due=9.0, failures=3, why="a bug"
        ),
        PlannedRow(id="3c", action="Mail", params={}, state="waiting", due=9.0),
    ]
    answer = StateResult(name="shop", state={}, wall=0.0, size=9, size_max=99, planned=planned)
    daemon.answers("programs.state", answer)
    assert at("state", "show", "shop").out.splitlines()[-4:] == [
        "nobody knows whether Pay n=1 was done: it died",
        "  muster state retry shop 1a, or muster state forget shop 1a, which deletes it",
        "Mail has failed 3 times: a bug",
        "  muster state retry shop 2b, or muster state forget shop 2b, which deletes it",
    ]
    for verb in ("retry", "forget"):
        daemon.answers("programs.call", CallResult())
        assert at("state", verb, "shop", "1a", "2b").code == 0
        asked = daemon.requests[-1].params
        assert (asked["action"], asked["params"]) == (f"muster.{verb}", {"ids": ["1a", "2b"]})
    daemon.answers("programs.call", CallResult())
    daemon.answers("programs.list", ProgramsResult(programs=[], hosts=[], is_held=False))
    assert at("state", "retry", "shop").code == 0
    assert daemon.requests[-1].params["params"] == {"ids": ["1a", "2b"]}, "all that have failed"
    daemon.answers("programs.call", CallResult(refusal="busy", why="1a is under way"))
    assert at("state", "forget", "shop", "1a").stderr == "muster: shop: 1a is under way\n"


@pytest.mark.parametrize(("verb", "done"), [("retry", "retried"), ("forget", "deleted")])
def test_a_decision_is_confirmed(daemon: FakeDaemon, at: Muster, verb: str, done: str) -> None:
    daemon.answers("programs.call", CallResult())
    assert at("state", verb, "shop/anna", "1a", "2b", "1a").out == f"planned actions {done}: 2\n"
    assert json.loads(at("state", verb, "shop/anna", "1a", "--json").out)["refusal"] == ""
    daemon.answers("programs.call", CallResult(refusal="busy", why="1a is under way"))
    assert at("state", verb, "shop/anna", "1a").out == ""


@pytest.mark.parametrize("condition", ["status!=closed", "n>=1", "n<=1", "n>1", "n==1", "a~=b"])
def test_a_query_says_that_it_compares_only_for_equality(at: Muster, condition: str) -> None:
    done = at("state", "list", "shop", "--where", condition)
    assert done.code == 2
    assert "only = is supported" in done.stderr


def test_an_error_of_several_lines_is_shown_in_one(daemon: FakeDaemon, at: Muster) -> None:
    row = PlannedRow(id="1a", action="pay", params={}, state="failed", due=0.0, why="no\n  way")
    answer = StateResult(name="shop", state={}, wall=0.0, size=9, size_max=99, planned=[row])
    daemon.answers("programs.state", answer)
    assert "no way" in at("state", "show", "shop").out
    assert "no way" in at("state", "show", "shop", "--steps").out


def test_retry_of_a_class_leaves_out_what_may_have_run(daemon: FakeDaemon, at: Muster) -> None:
    keyed = Program(task=Task(agent=AgentCode(module="shop", keyed=True)))
    row = ProgramRow(name="shop", state="running", copies=[], program=keyed)
    daemon.answers("programs.list", ProgramsResult(programs=[row], hosts=[], is_held=False))
    rows = [AgentRow(key=key, wall=0.0, size=1, trouble=key.strip("c")) for key in "abc"]
    daemon.answers("programs.agents", AgentsResult(agents=rows))
    planned = [
        PlannedRow(id=state, action="pay", params={}, state=state, due=0.0, why="it has failed")
        for state in ("failed", "unknown")
    ]
    answer = StateResult(name="shop", state={}, wall=0.0, size=9, size_max=99, planned=planned)
    daemon.answers("programs.state", answer)
    daemon.answers("programs.call", CallResult())
    done = at("state", "retry", "shop")
    calls = [each.params for each in daemon.requests if each.method == "programs.call"]
    assert [(each["name"], each["params"]) for each in calls] == [
        (f"shop/{key}", {"ids": ["failed"]}) for key in "ab"
    ]
    assert done.out == "planned actions retried: 2\n"
    assert "left out 2 that may already have run" in done.stderr


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_state_is_shown_whatever_the_keys_of_its_dicts(daemon, at, options) -> None:
    state = {"grid": {(1, 2): "x", None: "y", b"z": "z"}}
    answer = StateResult(name="shop", state=state, wall=0.0, size=9, size_max=99)
    daemon.answers("programs.state", answer)
    assert '"[1,2]": "x"' in at("state", "show", "shop", *options).out


def test_the_state_of_another_side_is_shown_with_what_became_of_it(
    daemon: FakeDaemon, at: Muster
) -> None:
    apart = ApartState(
        node="web2", since=0.0, until=9.0, is_merged=False, why_not="no Merge", state={"total": 7}
    )
    answer = StateResult(name="counter", state={}, wall=0.0, size=9, size_max=99, apart=apart)
    daemon.answers("programs.state", answer)
    last = at("state", "show", "counter").out.splitlines()[-1]
    assert last.startswith(
        f"web2 ran it without the cluster from {local_time(0)} to {local_time(9)}"
    )
    assert last.endswith("is not merged: no Merge")
    shown = at("state", "show", "counter", "--apart").out.splitlines()
    assert (shown[0], shown[-1].split()) == (last, ["total", "7"])


def test_a_state_is_deleted_only_if_that_is_confirmed(daemon: FakeDaemon, at: Muster) -> None:
    daemon.answers("programs.reset", DoneResult(message="counter begins with a new state"))
    assert "--yes" in at("state", "reset", "counter/1").stderr
    assert [request.method for request in daemon.requests] == ["whoami"]
    daemon.answers("programs.list", ProgramsResult(programs=[], hosts=[], is_held=False))
    assert at("state", "reset", "counter", "--yes").out == "counter begins with a new state\n"


@pytest.mark.parametrize(
    ("program", "agents", "question"),
    [
        (Program(task=Task(agent=AgentCode(module="it"))), None, "Delete the state of it?"),
        (
            Program(task=Task(agent=AgentCode(module="it")), replicas=2),
            None,
            "Delete the states of all 2 agents of it?",
        ),
        (
            Program(task=Task(agent=AgentCode(module="it", keyed=True))),
            1_204,
            "Delete the states of all 1204 agents of it?",
        ),
    ],
)
def test_the_question_says_how_many_states_would_be_lost(
    daemon: FakeDaemon, at: Muster, program: Program, agents: int | None, question: str
) -> None:
    instances = [InstanceRow(copy=str(slot), state="running") for slot in range(2)]
    row = ProgramRow(name="it", state="running", copies=instances, agents=agents, program=program)
    daemon.answers("programs.list", ProgramsResult(programs=[row], hosts=[], is_held=False))
    outcome = at("state", "reset", "it", stdin=b"n\n", stdin_tty=True)
    assert outcome.stderr == f"{question} [y/N] muster: nothing changed\n"
    refused = at("state", "reset", "it")
    why = "There is no terminal to answer, so nothing changed"
    expected = f"muster: {question} {why}: confirm this with --yes"
    assert (refused.code, refused.stderr.splitlines()[0]) == (2, expected)
    assert "of it/anna? [y/N]" in at("state", "reset", "it/anna", stdin_tty=True).stderr
    asked = [request.method for request in daemon.requests if request.method != "whoami"]
    assert asked == ["programs.list"] * 2


def test_all_pages_of_agents_are_listed_in_order(daemon: FakeDaemon, at: Muster) -> None:
    bob, anna, eva = (AgentRow(key=key, wall=0.0, size=2_048) for key in ("bob", "anna", "eva"))
    eva = replace(eva, trouble="its planned Pay has failed")
    pages = (AgentsResult(agents=[bob], next="bob"), AgentsResult(agents=[anna, eva]))
    daemon.answers("programs.agents", *pages, *pages, AgentsResult(agents=[]))
    count, head, *rows = at("state", "list", "cart").out.splitlines()
    assert (count, head.split()) == ("3 agents", ["AGENT", "SAVED", "STATE", "PROBLEM"])
    assert [row.split()[0] for row in rows] == ["cart/eva", "cart/anna", "cart/bob"]
    assert rows[0].endswith("2.0 KiB  its planned Pay has failed")
    assert [params.after for params in daemon.params("programs.agents")] == ["", "bob"]
    listed = at("state", "list", "cart", "--json").json
    assert [row["key"] for row in listed["agents"]] == ["eva", "anna", "bob"]
    assert at("state", "list", "cart").out == "0 agents\n"


def test_entries_are_listed_page_by_page(daemon: FakeDaemon, at: Muster) -> None:
    one = EntryRow(key="2026/7", value={"item": "tea"})
    other = EntryRow(key="2026/8", value=3)
    pages = (EntriesResult(entries=[one], next="2026/7"), EntriesResult(entries=[other]))
    daemon.answers("programs.entries", *pages, *pages)
    assert at("state", "entries", "shop", "2026/").out.splitlines() == [
        '2026/7  {"item": "tea"}',
        "2026/8  3",
    ]
    asked = [(params.prefix, params.after) for params in daemon.params("programs.entries")]
    assert asked == [("2026/", ""), ("2026/", "2026/7")]
    lines = at("state", "entries", "shop", "--json").out.splitlines()
    assert [json.loads(line)["key"] for line in lines] == ["2026/7", "2026/8"]


def test_agents_with_a_problem_can_be_listed_alone(daemon: FakeDaemon, at: Muster) -> None:
    anna, eva = (AgentRow(key=key, wall=0.0, size=2_048) for key in ("anna", "eva"))
    failed = replace(eva, trouble="its planned Pay has failed")
    daemon.answers("programs.agents", *[AgentsResult(agents=[anna, failed])] * 2)
    count, _, row = at("state", "list", "cart", "--failed").out.splitlines()
    assert (count, row.split()[0]) == ("1 agent", "cart/eva")
    assert [
        each["key"] for each in at("state", "list", "cart", "--failed", "--json").json["agents"]
    ] == ["eva"]
    daemon.answers("programs.agents", AgentsResult(agents=[anna, eva]))
    assert "PROBLEM" not in at("state", "list", "cart").out


def test_steps_are_a_table_of_all_that_is_planned(daemon: FakeDaemon, at: Muster) -> None:
    def row(id_: str, state: str, **more: Any) -> PlannedRow:
        return PlannedRow(id=id_, action="Pay", params={"n": 1}, state=state, due=0.0, **more)

    def answer(*planned: PlannedRow) -> StateResult:
        return StateResult(
            name="shop/b 7", state={}, wall=0.0, size=9, size_max=99, planned=list(planned)
        )

    failed = row("2b", "waiting", failures=2, tries=4, why="no way")
    steps = (row("1a", "begun"), failed, row("3c", "unknown", why="it died"), row("4d", "waiting"))
    daemon.answers("programs.state", answer(*steps), answer(steps[0]), answer())
    head, *rows, output = at("state", "show", "shop", "--steps").out.splitlines()
    assert head.split("  ")[0] == "ID"
    shown = [[cell for cell in row.split("  ") if cell] for row in rows]
    assert shown[0] == ["1a", "Pay n=1", "under way"]
    assert shown[1][:3] == ["2b", "Pay n=1", "planned"]
    assert (shown[1][3].strip(), shown[1][-1].strip()) == ("2 of 4", "no way")
    assert (shown[2][2], shown[2][-1].strip()) == ("waits for you", "it died")
    assert shown[3][:3] == ["4d", "Pay n=1", "planned"]
    assert output == (
        "muster state retry 'shop/b 7' ID tries it again now, and "
        "muster state forget 'shop/b 7' ID deletes it"
    )
    assert len(at("state", "show", "shop", "--steps").out.splitlines()) == 2
    assert at("state", "show", "shop", "--steps").out == "shop/b 7 has nothing planned\n"
