"""Scripts run through stand-ins for ssh and sudo, on this machine's own shell."""

import os
import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from muster.hosts.commands import shell as module
from muster.hosts.commands.hosts_file import destination_of
from muster.hosts.commands.shell import Away, Shell, bind
from muster.scheduler.commands.waiting import NotDone

PROGRAMS = {
    "ssh": """
        echo "$*" >>$HERE/arguments
        if [ -e $HERE/refusal ]; then cat $HERE/refusal >&2; rm $HERE/refusal; exit 255; fi
        for last; do :; done
        case $* in *-oLogLevel=INFO*) ;; *) cat $HERE/debug 2>/dev/null && echo "$last" >&2 ;; esac
        echo 'Welcome to the host'
        exec sh -c "$last"
    """,
    "id": "echo 1000",
    "sudo": """
        until [ ! -e $HERE/password ] || [ "$line" = "$(cat $HERE/password)" ]; do
            printf "${FORM:-%s}" "$3" >&2
            read -r line || exit 1
            echo "$line" >>$HERE/read
        done
        shift 3
        exec "$@"
    """,
}

TEXTS = st.text(st.sampled_from("a'\"$`\\ \n;*-!é(){}"), max_size=8)


@pytest.fixture
def shell(tmp_path, monkeypatch):
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("HERE", str(tmp_path))
    made = Shell(destination_of("ops@a"), tmp_path / "control", lambda _host: "tea")
    yield made
    made.close()


@settings(max_examples=30)
@given(TEXTS, TEXTS)
def test_values_reach_the_shell_as_text(word, value):
    script = bind('printf "%s|" "$@" "$value"', word, value=value)
    nested = bind('eval "$step"', step=script)
    assert subprocess.check_output(["sh", "-c", nested], text=True) == f"{word}|{value}|"


@pytest.mark.parametrize("asks", [True, False])
def test_sudo_reads_only_its_password_and_no_argument_has_data(shell, tmp_path, asks):
    if asks:
        (tmp_path / "password").write_text("tea")
    shell.open("")
    assert shell.run(bind('echo "$value"; cat', value="plain"), b"secret") == "plain\nsecret"
    assert not asks or (tmp_path / "read").read_text() == "tea\ntea\n"
    arguments = (tmp_path / "arguments").read_text()
    assert not any(each in arguments for each in ("secret", "plain", "tea", "HostKey"))


def test_a_second_prompt_gets_no_reply(shell, tmp_path):
    (tmp_path / "password").write_text("coffee")
    with pytest.raises(NotDone, match="ops@a: sudo refuses the password"):
        shell.open("")
    assert (tmp_path / "read").read_text() == "tea\n"


def test_the_prompt_of_sudo_rs_is_answered(shell, tmp_path, monkeypatch):
    monkeypatch.setenv("FORM", "[sudo: %s] Password: ")
    (tmp_path / "password").write_text("tea")
    shell.open("")
    assert shell.run("cat", b"data") == "data"


def test_the_users_log_level_does_not_pass_for_a_prompt(shell, tmp_path):
    (tmp_path / "debug").touch()
    shell.open("")
    assert shell.run("echo up") == "up\n"


def test_only_a_connection_that_has_timed_out_is_repeated(shell, tmp_path, monkeypatch):
    (tmp_path / "refusal").write_text("Host key verification failed.\r\n")
    with pytest.raises(Away, match=r"cannot reach ops@a: Host key verification failed\.$"):
        shell.open("")
    (tmp_path / "refusal").write_text("Connection timed out\n")
    monkeypatch.setattr(module, "CONNECT_TIMEOUT_S", 0)
    shell.open("")
    assert shell.run("echo up") == "up\n"


def test_a_sudo_that_wants_a_terminal_is_refused_with_the_way_out(shell, tmp_path):
    (tmp_path / "sudo").write_text("#!/bin/sh\necho 'sudo: you must have a tty' >&2; exit 1")
    with pytest.raises(NotDone, match="you must have a tty") as caught:
        shell.open("")
    assert "Defaults:USER !requiretty" in caught.value.hint
