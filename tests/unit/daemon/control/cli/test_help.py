"""Help, mistakes, and completion."""

from __future__ import annotations

import ast
import importlib
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from muster.control.cli.catalog import COMMANDS, EVERYDAY, GROUPS
from muster.control.cli.main import NO_SIMULATOR
from muster.control.cli.other_words import COMMAND_FOR
from muster.control.cli.parser import Parser
from muster.node.commands import dev
from testkit.commandline import muster


@pytest.mark.parametrize("word", list(COMMANDS))
def test_the_help_of_every_command_leads_with_examples(word: str) -> None:
    outcome = muster(word, "--help")
    lines = outcome.out.splitlines()
    assert outcome.code == 0
    assert lines[0] == COMMANDS[word][1]
    assert lines[2] == "Examples:"
    assert lines[3].startswith(("  muster", "  openssl"))
    assert f"usage: muster {word}" in outcome.out
    assert "--json" in outcome.out


@pytest.mark.parametrize("word", ["--help", "-h", "help"])
def test_the_short_help_fits_a_terminal_and_leads_to_the_rest(word: str) -> None:
    outcome = muster(word)
    lines = outcome.out.splitlines()
    assert outcome.code == 0
    assert len(lines) <= 40
    assert max(map(len, lines)) <= 80
    assert [each for each in COMMANDS if f"\n  {each}  " in outcome.out] == list(EVERYDAY)
    assert "muster --help-all" in outcome.out


def test_the_help_of_run_has_a_usage_of_one_line() -> None:
    assert "\nusage: muster run [OPTIONS] -- COMMAND\n\n" in muster("run", "--help").out


def test_help_does_not_wrap_inside_a_path() -> None:
    parser = Parser(prog="muster", summary="a summary")
    parser.add_argument("--may", help="docs/operating/roles-and-tokens.md see " * 9)
    parser.add_argument("--pool", help="docs/python/process-pools.md " * 9)
    assert "-\n" not in parser.format_help()


def test_the_overview_names_every_command_and_exit_code() -> None:
    out = muster("--help-all").out
    for word in COMMANDS:
        assert f"\n  {word}" in out
    for code in range(11):
        assert f"{code} " in out[out.index("Exit codes") :]


def test_the_overview_lists_each_command_once_in_its_group() -> None:
    paragraphs = [each.splitlines() for each in muster("--help-all").out.split("\n\n")]
    listed = {title: [row.split()[0] for row in rows] for title, *rows in paragraphs}
    for title, commands in GROUPS.items():
        assert listed[f"{title}:"] == list(commands)
    assert sum(map(len, GROUPS.values())) == len(COMMANDS)


@pytest.mark.parametrize(
    ("argv", "meant"),
    [
        (("stauts",), "muster status"),
        (("member",), "muster members"),
        (("agent",), "muster components"),
        (("kv", "gte", "k"), "get"),
        (("keys", "generat"), "generate"),
        (("completion", "bsh"), "bash"),
        (("get", "pods"), "muster ps"),
        (("get", "nodes"), "muster members"),
        (("deploy",), "muster run"),
        (("nodes",), "muster members"),
        (("scale",), "muster run --replace --replicas N"),
        (("kv", "set", "k", "v"), "put"),
        (("shared", "delete", "k"), "del"),
    ],
)
def test_a_typing_mistake_gets_a_suggestion(argv: tuple[str, ...], meant: str) -> None:
    outcome = muster(*argv)
    assert outcome.code == 2
    assert f"did you mean{':' if ' ' in meant else ''} {meant}" in outcome.stderr


def test_the_words_of_other_tools_lead_to_commands_and_options_that_exist() -> None:
    for word, meant in COMMAND_FOR.items():
        command, *rest = meant.removesuffix(" N").split()
        assert word not in COMMANDS
        help_text = muster("help", command).out
        assert help_text == muster(command, "--help").out != ""
        assert all(each in help_text for each in rest)


def test_capital_v_shows_the_version() -> None:
    assert muster("-V").out == muster("--version").out != ""


def test_a_verb_of_another_tool_gets_all_verbs() -> None:
    """`kv set` only heard "did you mean get?"."""
    assert "choices: get, put," in muster("kv", "set", "colour", "blue").stderr


def test_a_value_that_looks_like_an_option_gets_a_way_to_write_it() -> None:
    outcome = muster("kv", "put", "-x", "y")
    assert outcome.code == 2
    assert "if -x is a value, write -- before it" in outcome.stderr


def test_a_command_without_the_simulator_says_how_to_get_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Not everybody has the source: some installed muster from a Git server, or its wheel."""

    class NotInstalled:
        def find_spec(self, name: str, path: object = None, target: object = None) -> None:
            if name == "muster_simulator":
                raise ModuleNotFoundError(name=name)

    for name in [name for name in sys.modules if name.startswith("muster_simulator")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(sys, "meta_path", [NotInstalled(), *sys.meta_path])
    outcome = muster("replay", "--help")
    assert (outcome.code, outcome.out, outcome.stderr.count("\n")) == (NO_SIMULATOR, "", 1)
    for fragment in (
        "muster replay needs",
        "./simulator",
        "'git+URL#subdirectory=simulator'",
        "wheel",
    ):
        assert fragment in outcome.stderr


@pytest.mark.parametrize(
    ("command", "usual", "old"),
    [
        ("--help-all", "components", "old name: agents"),
        ("components", "muster components", "old name: agents"),
        ("shared", "shared conflicts", "rivals"),
        ("run", "--data-replicas", "--data-copies"),
        ("move", "--instance", "--copy"),
        ("logs", "--instance", "--copy"),
        ("monitor", "--component", "--part"),
    ],
)
def test_help_leads_with_the_usual_name_and_has_the_old_one_once(
    command: str, usual: str, old: str
) -> None:
    out = muster(*command.split(), "--help").out
    assert usual in out
    assert out.count(old) == 1


def test_options_are_not_abbreviated() -> None:
    assert muster("status", "--stric").code == 2


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "tcsh"])
def test_completion_knows_the_words(shell: str, tmp_path: Path) -> None:
    script = muster("completion", shell).out
    for word in (
        "status",
        "unpark",
        "--strict",
        "--help-all",
        "--socket",
        "components",
        "conflicts",
        "--instance",
        "muster completion --names programs",
        "muster completion --names hosts",
    ):
        assert word.lstrip("-") in script
    assert "sabotage" not in script
    if shell == "bash":
        (tmp_path / "muster").write_text(script)
        subprocess.run(["bash", "-n", str(tmp_path / "muster")], check=True)


def test_bash_asks_for_names_when_it_completes_one() -> None:
    script = f"""{muster("completion", "bash").out}
    muster() {{ echo "$3-1 other"; }}
    complete_line() {{
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)) && _shtab_muster && echo "${{COMPREPLY[@]}}"
    }}
    complete_line muster logs p
    complete_line muster move web --to h"""
    done = subprocess.run(["bash"], input=script, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["programs-1", "hosts-1"]


def test_zsh_does_not_ask_for_names_when_it_loads_the_script() -> None:
    script = muster("completion", "zsh").out
    assert script.count("$(muster completion") == script.count(r"\$(muster completion") > 0


def test_dev_is_handed_to_its_own_module(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[Any] = []
    monkeypatch.setattr("muster.node.commands.dev_cluster.run", lambda args: seen.append(args) or 3)
    assert muster("dev", "-n", "5", "--dir", "/tmp/x", "--tour", "--sabotage", "heal").code == 3
    (args,) = seen
    assert (args.n, args.dir, args.tour, args.sabotage) == (5, "/tmp/x", True, "heal")
    assert args.network is None
    for wrong in (("-n", "0"), ("-n", "99"), ("--network", "10.0.0"), ("--network", "127.0.999")):
        assert muster("dev", *wrong).code == 2
    assert len(seen) == 1
    assert "sabotage" not in muster("dev", "--help").out


@pytest.mark.parametrize(
    ("words", "code", "why"),
    [
        ("--demo -n 5", 2, "leave out -n and --dir"),
        ("--demo --tour", 2, "not allowed with"),
        ("--tour --failover fast", 2, "leave out --failover"),
        ("-n 2 --failover fast", 2, "needs at least 3 nodes"),
        ("kill", 2, "required: HOST"),
        ("kill n1", 2, "give its --dir, or export MUSTER_SOCKET"),
        ("-n 5 stop", 2, "starts no cluster"),
        ("revive n1 --dir /nonexistent", 1, "no test cluster runs in /nonexistent"),
        ("--dir /nonexistent stop", 1, "no test cluster runs in /nonexistent"),
        ("stop --socket /nonexistent/n1/muster.sock", 1, "no test cluster runs in /nonexistent"),
    ],
)
def test_dev_refuses_what_it_cannot_do(words: str, code: int, why: str) -> None:
    outcome = muster("dev", *words.split(), environ={})
    assert (outcome.code, outcome.out) == (code, "")
    assert why in outcome.stderr.splitlines()[0]


def test_dev_gets_every_argument_that_its_module_reads() -> None:
    """The stub of the test above would not miss one."""
    source = Path(
        importlib.import_module("muster.node.commands.dev_cluster").__file__ or ""
    ).read_text()
    read = {
        node.attr
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == "args"
    }
    parser = Parser(prog="muster dev")
    dev.arguments(parser)
    assert read
    assert read <= set(vars(parser.parse_args([])))


def test_a_reader_that_stops_reading_is_no_error(tmp_path: Path) -> None:
    import os

    command = [sys.executable, "-m", "muster.control.cli.main", "config", "show", "--effective"]
    read, write = os.pipe()
    os.close(read)
    ended = subprocess.run(command, stdout=write, stderr=subprocess.PIPE, check=False)
    os.close(write)
    assert (ended.returncode, ended.stderr) == (141, b"")
