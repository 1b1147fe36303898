"""`muster exec` with real daemons. The program runs on n1, and the client asks n2."""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import select
import signal
import subprocess
import sys
import termios

import psutil
import pytest

from integration.test_remote import USER, cluster, environ_of, sshd  # noqa: F401 (fixtures)
from muster.node.commands.local_cluster import wait_for
from muster_protocol.worker.exec import CHUNK_BYTES, WINDOW
from testkit.daemons import IN_TIME_S, muster

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.xdist_group("exec")]

PIPES = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)


@pytest.fixture(scope="module")
def node(request):
    asked = request.getfixturevalue("cluster").nodes[1]
    muster(asked, "run", "--name=shop", "--on=n1", "--env=A=b", *USER, "--", "sleep", "600")
    return asked


@contextlib.contextmanager
def started(node, *argv, environ=None, **options):
    command = [sys.executable, "-m", "muster.control.cli.main", "exec", *argv]
    command = ["env", "--default-signal=INT", *command]  # a background job would ignore it
    environ = {**os.environ, **(environ or {"MUSTER_SOCKET": str(node.socket)})}
    with subprocess.Popen(command, env=environ, **PIPES | options) as process:
        try:
            yield process
        finally:
            process.kill()


def run(node, *argv, stdin=b"", environ=None):
    with started(node, *argv, environ=environ) as process:
        out, errors = process.communicate(stdin, IN_TIME_S)
    return process.returncode, out, errors.decode()


@pytest.mark.parametrize("transport", ["socket", "tls", "ssh"])
def test_all_streams_and_the_exit_code_arrive(node, transport, request):
    environ = None
    if transport == "tls":
        with node.client(15.0) as client:
            token = client.admin.create_token("all", "deploy").token
        environ = {"MUSTER_ADDRESS": node.api_url, "MUSTER_TOKEN": token}
    if transport == "ssh":
        request.getfixturevalue("sshd")
        environ = {"MUSTER_ADDRESS": "ssh://n2"}
    data = random.Random(1).randbytes(5 * WINDOW * CHUNK_BYTES + 1)
    script = "cat; echo $A >/dev/stderr; exit 42"
    code, out, errors = run(node, "shop", "--", "sh", "-c", script, stdin=data, environ=environ)
    assert (code, out == data, errors) == (42, True, "b\n")


def test_a_terminal_damages_no_data_in_silence(node):
    data = b"x" * 10_000 + b"\n\x03\x04\r\n"
    code, out, note = run(node, "-it", "shop", "cat", stdin=data)
    assert (code, out, "-t is ignored" in note) == (0, data, True)
    code, out, note = run(node, "-nt", "shop", "echo")
    assert (code, out, "carriage returns" in note) == (0, b"\r\n", True)
    assert run(node, "-tt", "shop", "--", "test", "-t", "0") == (0, b"", "")


def test_a_reader_that_waits_holds_the_command_back(node):
    size = 20 * WINDOW * CHUNK_BYTES
    script = f"echo $$ >&2; exec head -c {size} /dev/zero"
    with started(node, "shop", "--", "sh", "-c", script) as process:
        writer = psutil.Process(int(process.stderr.readline()))
        assert run(node, "shop", "--", "sleep", "1") == (0, b"", "")
        assert writer.io_counters().write_chars < 2 * WINDOW * CHUNK_BYTES
        assert process.communicate(timeout=IN_TIME_S)[0] == bytes(size)


def test_the_event_has_no_arguments(node):
    assert run(node, "shop", "--", "mysql -phunter2", "hunter3")[0] in (126, 127)
    events = muster(node, "events")
    assert "exec (program=shop, instance=0, node=n1, runs=mysql)" in events
    assert "hunter" not in events


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("bank", 5, "no program"),
        ("shop/db", 5, "has no member"),
        ("shop --instance 3", 5, "no instance 3"),
        ("shop --user daemon", 1, "--user is for containers"),
        ("shop --json", 2, "no --json"),
    ],
)
def test_a_wrong_request_is_refused(node, line, code, text):
    seen, out, errors = run(node, *line.split(), "--", "echo")
    assert (seen, out, text in errors) == (code, b"", True), errors


def test_a_limited_deploy_is_refused(node, request):
    environ = environ_of(request.getfixturevalue("cluster"), "limited")
    assert run(node, "shop", "--", "echo", environ=environ)[:2] == (6, b"")


def test_a_program_with_the_role_admin_is_only_for_administrators(node):
    muster(node, "run", "--name=backup", "--may=admin", *USER, "--", "sleep", "600")
    with node.client(15.0) as client:
        token = client.admin.create_token("deployer", "deploy").token
    environ = {"MUSTER_ADDRESS": node.api_url, "MUSTER_TOKEN": token}
    assert run(node, "backup", "--", "echo", environ=environ)[:2] == (6, b"")
    assert run(node, "backup", "--", "echo") == (0, b"\n", "")


def test_one_of_several_instances_is_chosen(node):
    muster(node, "run", "--name=web", "--replicas=2", *USER, "--", "sleep", "600")
    slot = ("--", "printenv", "MUSTER_SLOT")
    assert run(node, "web", "--instance=1", *slot) == (0, b"1\n", "")
    _, out, note = run(node, "web", *slot)
    assert f"instance {int(out)} on" in note


def test_a_terminal_has_its_size_and_ctrl_c_and_gets_its_modes_back(node):
    ours, theirs = os.openpty()
    termios.tcsetwinsize(ours, (31, 97))
    modes = termios.tcgetattr(theirs)

    def expect(text):
        seen = b""
        while text not in seen:
            assert select.select([ours], [], [], IN_TIME_S)[0], seen
            seen += os.read(ours, 1000)

    script = "trap 'exit 7' INT; while :; do stty size; sleep 0.1; done"
    with started(
        node, "shop", "--", "sh", "-c", script, **dict.fromkeys(PIPES, theirs),
        start_new_session=True, preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    ) as process:  # fmt: skip
        expect(b"31 97\r\n")
        termios.tcsetwinsize(ours, (40, 120))
        expect(b"40 120\r\n")
        os.write(ours, b"\x03")
        assert process.wait(IN_TIME_S) == 7
    assert termios.tcgetattr(theirs) == modes
    os.close(ours)
    os.close(theirs)


@pytest.mark.parametrize(("what", "code"), [("client", 130), ("instance", 137), ("daemon", 9)])
def test_a_command_that_is_cut_off_ends_and_fails(node, what, code):
    with started(node, "shop", "--", "sh", "-c", "sleep 600 & echo $!; wait") as process:
        pid = int(process.stdout.readline())
        if what == "client":
            process.send_signal(signal.SIGINT)
        elif what == "instance":
            muster(node, "restart", "shop")
        else:
            node.kill()
        assert process.wait(IN_TIME_S) == code, process.stderr.read()
    wait_for(lambda: not psutil.pid_exists(pid), IN_TIME_S, "the command runs on")
