"""Users' text stays text in the files that muster writes, and in the arguments of Podman."""

from __future__ import annotations

import ctypes
import itertools
import tomllib
from pathlib import Path

import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from muster.node.commands.setting_up import with_settings
from muster.worker.containers.containers import run_arguments, split_variables
from muster.worker.host.host_command import volume_variables
from muster.worker.systemd.units import environment_file
from muster_protocol.errors import UsageError
from muster_protocol.programs.declare import completed
from muster_protocol.programs.records import Container, Program, Task
from muster_protocol.text import toml_comment, toml_key, toml_value

SYNTAX = " \t\n\r\"'\\$%#;=:,-*`\x1b\x7f\x85\u2028"
TEXT = st.text(st.sampled_from(f"{SYNTAX}ab") | st.characters(codec="utf-8"), max_size=12)
SYSTEMD = sorted(Path("/usr/lib").glob("*/systemd/libsystemd-shared-*.so"))
FEW = settings(max_examples=60)


def accepted(task: Task) -> Task:
    try:
        return completed(Program(task=task), name="a", files=(), size=0).task
    except UsageError:
        assume(False)
        raise


@FEW
@given(TEXT, TEXT | st.lists(TEXT), TEXT)
@example("\x7f", "\x7f", "\x1b\n[a]")
def test_toml_reads_back_equal(key: str, value: str | list[str], comment: str) -> None:
    text = f"{toml_comment(comment)}\n{toml_key(key)} = {toml_value(value)}\n"
    assert tomllib.loads(text) == {key: value}
    assert tomllib.loads(with_settings("", {"label": value})) == {"cluster": {"label": value}}


def as_systemd_reads(file: Path) -> list[str]:
    """The variables of an `EnvironmentFile=`, by systemd's own parser."""
    found = ctypes.POINTER(ctypes.c_char_p)()
    assert ctypes.CDLL(str(SYSTEMD[0])).load_env_file(None, bytes(file), ctypes.byref(found)) == 0
    return [each.decode() for each in itertools.takewhile(bool, found)]


@pytest.mark.skipif(not SYSTEMD, reason="needs systemd: apt-get install systemd")
@FEW
@given(TEXT)
@example("a\nLD_PRELOAD=x")
@example('it\'s "$a" \\ ')
@example("\uffff")
def test_the_directory_of_a_unit_stays_one_variable(tmp_path_factory, name: str) -> None:
    task = accepted(Task(unit="db.service", data=f"/srv/db/{name}"))
    file = tmp_path_factory.getbasetemp() / "environment"
    file.write_bytes(environment_file(volume_variables(task)))
    assert as_systemd_reads(file) == [f"MUSTER_DATA={task.data}"]


@FEW
@given(st.dictionaries(TEXT.filter(lambda name: name and "=" not in name), TEXT, max_size=3))
@example({"A\n*\nB": "", "#C": "", "D": "d\r"})
def test_each_variable_reaches_podman_whole(variables: dict[str, str]) -> None:
    """Podman's rules for the file: lines end with LF or CRLF, and may be comments."""
    text, options = split_variables(variables)
    lines = [line.removesuffix("\r").lstrip(" \t") for line in text.split("\n")[:-1]]
    found = [line for line in lines if not line.startswith("#")]
    found += [option.removeprefix("--env=") for option in options]
    assert sorted(found) == sorted(f"{name}={value}" for name, value in variables.items())


@FEW
@given(TEXT.map(lambda text: "".join(filter(str.isprintable, text))))
def test_no_text_becomes_an_option_of_podman(text: str) -> None:
    """`test_declare` has the image that looks like one."""
    container = Container(image="box", volumes=(f"/a{text}:/a",), network=f"a{text}")
    task = accepted(Task(container=container, user=f"-{text}", directory=f"/{text}"))
    *options, last = run_arguments(task)
    names = [option.partition("=")[0] for option in options]
    assert (names, last) == (["--user", "--workdir", "--volume", "--network"], "box")
