"""`muster dev` with real nodes."""

from __future__ import annotations

import contextlib
import os
import pty
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from muster.client.blocking import Client
from muster.node.commands.local_cluster import LocalCluster, die_with_parent, wait_for
from muster_protocol.errors import MusterError
from testkit.commandline import muster
from testkit.daemons import IN_TIME_S

pytestmark = pytest.mark.integration


@contextlib.contextmanager
def muster_dev(directory: Path, *options: str) -> Iterator[int]:
    """Run the command, and stop it as Ctrl-C does. Gives its process id. Its output goes to the
    file `out` in the directory."""
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        "dev",
        "--dir",
        str(directory),
        *options,
    ]
    environ = {**os.environ, "MUSTER_SOCKET": "/nonexistent/socket", "PYTHONUNBUFFERED": ""}
    with (directory / "out").open("a") as out:
        process = subprocess.Popen(command, env=environ, stdout=out, preexec_fn=die_with_parent)
    try:
        yield process.pid
    finally:
        process.terminate()
        assert process.wait(IN_TIME_S) == 0


def wait_for_hosts(directory: Path, *names: str) -> None:
    """Wait until exactly these nodes can run programs."""

    def are_there() -> bool:
        try:
            with Client(str(directory / "n1" / "muster.sock"), timeout_s=5.0) as client:
                return {host.name for host in client.call("programs.list").hosts} == set(names)
        except MusterError:
            return False

    wait_for(are_there, IN_TIME_S, f"the hosts are not {names}")


def kill(muster_dev: int, node: Path) -> None:
    """Kill the processes of a node that this command has started."""
    for pid in Path(f"/proc/{muster_dev}/task/{muster_dev}/children").read_text().split():
        if f"{node}/" in Path(f"/proc/{pid}/cmdline").read_text():
            os.kill(int(pid), signal.SIGKILL)


def test_dead_nodes_start_again_and_each_may_die_alone(tmp_path: Path, network: str) -> None:
    """Also while a socket is exported for the command `muster`."""
    with muster_dev(tmp_path, "-n", "3", "--network", network) as first:
        wait_for_hosts(tmp_path, "n1", "n2", "n3")
        out = tmp_path / "out"
        wait_for(
            lambda: "stops the cluster" in out.read_text(),
            IN_TIME_S,
            "nothing is said before the end",
        )
        kill(first, tmp_path / "n2")
        kill(first, tmp_path / "n3")
        with muster_dev(tmp_path) as second:
            wait_for_hosts(tmp_path, "n1", "n2", "n3")
            kill(second, tmp_path / "n2")
            wait_for(lambda: "n2 has ended" in out.read_text(), IN_TIME_S, "it is not reported")
            wait_for_hosts(tmp_path, "n1", "n3")
            refused = muster("dev", "kill", "n1", "n3", "--dir", str(tmp_path))
            assert "another command has started n3" in refused.stderr
            wait_for_hosts(tmp_path, "n1", "n3")


def processes_of(directory: Path) -> list[psutil.Process]:
    """The live processes whose command line names this directory, as the kernel lists them."""
    found = psutil.process_iter(["cmdline"])
    return [each for each in found if str(directory) in " ".join(each.info["cmdline"] or ())]


def test_a_detached_cluster_has_its_hosts_killed_and_revived(tmp_path: Path, network: str) -> None:
    start = ("dev", "--dir", str(tmp_path), "--network", network, "--detach")
    asking_n2 = {"MUSTER_SOCKET": str(tmp_path / "n2" / "muster.sock")}

    def typed(argv: str) -> tuple[int, str]:
        outcome = muster(*argv.split(), environ=asking_n2)
        return outcome.code, outcome.out + outcome.stderr

    def started() -> int:
        command = [sys.executable, "-m", "muster.control.cli.main", *start]
        return subprocess.run(command, capture_output=True, timeout=IN_TIME_S).returncode

    try:
        assert started() == 0
        assert started() == 1
        program = f"sh -c sleep${{IFS}}600;: {tmp_path}/n1/program"
        assert typed(f"run --name nap --on n1 -- {program}")[0] == 0
        assert typed("kv put colour blue")[0] == 0
        assert processes_of(tmp_path / "n1" / "program")

        unknown = "muster: there is no host 'n9'; the cluster has n1, n2, n3\n"
        assert typed("dev kill n1 n9") == (2, unknown)
        assert typed("dev kill n1") == (0, "n1 is killed\n")
        assert processes_of(tmp_path / "n1") == []
        fix = "muster dev revive n1"
        wait_for(lambda: fix in typed("status")[1], IN_TIME_S, "the status does not name the fix")
        assert "set MUSTER_SOCKET to another one" in typed("dev kill n1 n2 n3")[1]
        assert "muster dev revive n2" in typed("status")[1]
        assert started() == 1  # all hosts are dead, but the cluster is still there

        assert typed("dev revive n1 n2") == (0, "n1 is up again\nn2 is up again\n")
        assert typed("dev revive n2") == (0, "n2 is already up\n")
        wait_for(lambda: typed("kv get colour")[0] == 0, IN_TIME_S, "no quorum")
        assert typed("kv get colour")[1].strip() == "blue"

        assert typed("dev stop") == (0, "the cluster is stopped\n")
        assert [processes_of(tmp_path / name) for name in ("n1", "n2", "n3")] == [[], [], []]
        assert typed("dev stop")[0] == 1
    finally:
        typed("dev stop")


def test_commands_find_a_detached_cluster_that_has_no_directory(network: str) -> None:
    environ = {"XDG_STATE_HOME": os.environ["XDG_STATE_HOME"]}
    command = [sys.executable, "-m", "muster.control.cli.main", "dev", "-d", "-n", "1"]
    command += ["--network", network]
    banner = subprocess.check_output(command, text=True, timeout=IN_TIME_S)
    try:
        assert f"page: http://{network}.1:7412/\n" in banner
        ((directory, path),) = (
            muster("dev", "status", "--json", environ=environ).json["sockets"].items()
        )
        second = subprocess.run(command, capture_output=True, text=True, timeout=IN_TIME_S)
        assert f"muster dev stop --dir {directory}" in second.stderr
        job = ("run", "--name", "job", "--once", "--", "printenv", "MUSTER_HOST_ADDRESS")
        assert muster("--socket", path, *job).out == f"{network}.1\n"
        locked = [*command[:3], "lock", "it", "--", "printenv", "MUSTER_SOCKET"]
        assert subprocess.check_output(locked, text=True, timeout=IN_TIME_S) == f"{path}\n"
        image = muster("--socket", path, "run", "--name", "web", "--image", "nginx")
        assert "containers need a worker under systemd" in image.stderr
        user = muster("--socket", path, "run", "--name", "bin", "--user", "bin", "--", "true")
        assert f"add it in {directory}/n*/muster.toml" in user.stderr
    finally:
        assert muster("dev", "stop", environ=environ).code == 0
    wait_for(lambda: not Path(directory).exists(), IN_TIME_S, "the directory stays")


def detach(directory: Path, *options: str) -> subprocess.Popen[bytes]:
    """Begin to start a cluster of one, from the directory above `directory`."""
    command = [sys.executable, "-P", "-m", "muster.control.cli.main", "dev", "-d", "-n", "1"]
    return subprocess.Popen([*command, "--dir", str(directory), *options], cwd=directory.parent)


def follow_banner(banner: str) -> None:
    """Run the commands that `muster dev --api` suggests."""
    lines = [line[6:] for line in banner.splitlines() if line.startswith(("try:", "      "))]
    assert not any("Bearer" in line.partition("curl")[2] for line in lines)
    function = f'muster() {{ {sys.executable} -m muster.control.cli.main "$@"; }}'
    script = "\n".join([function, "export no_proxy='*'", *lines])
    said = subprocess.check_output(["bash", "-ec", script], text=True, timeout=IN_TIME_S)
    assert '"verdict"' in said
    assert "token me on n1: admin" in said


def test_the_api_dies_and_comes_back_with_its_host(
    tmp_path: Path, network: str, capfd: pytest.CaptureFixture[str]
) -> None:
    local = {"MUSTER_SOCKET": str(tmp_path / "n1" / "muster.sock")}
    try:
        assert detach(tmp_path, "--network", network, "--api").wait(IN_TIME_S) == 0
        follow_banner(capfd.readouterr().out)
        token = muster("token", "create", "you", "--role", "view", environ=local).out.strip()
        with Client(f"https://{network}.1", token=token) as remote:
            assert remote.call("whoami").name == "you"
            assert muster("dev", "kill", "n1", environ=local).code == 0
            assert processes_of(tmp_path / "n1") == []
            assert muster("dev", "revive", "n1", environ=local).code == 0
            assert remote.call("whoami").name == "you"
    finally:
        muster("dev", "stop", environ=local)
    assert processes_of(tmp_path / "n1") == []


def test_of_two_starts_one_wins_and_it_ends_with_its_directory(
    tmp_path: Path, network: str
) -> None:
    directory = tmp_path / "cluster"
    (tmp_path / "queue.py").write_text("raise SystemExit('the queue of a user')")
    try:
        starts = [detach(directory, "--network", network) for _ in range(2)]
        assert sorted(start.wait(IN_TIME_S) for start in starts) == [0, 1]
        assert processes_of(directory)
        shutil.rmtree(directory, ignore_errors=True)  # the daemon may write meanwhile
        wait_for(lambda: not processes_of(directory), IN_TIME_S, "the cluster goes on")
    finally:
        muster("dev", "stop", "--dir", str(directory))


def test_a_cluster_starts_again_with_its_network_and_its_edited_settings(
    tmp_path: Path, network: str
) -> None:
    directory = tmp_path / "cluster"
    (tmp_path / "link").symlink_to(directory)
    config = LocalCluster(directory, 1, network=network).nodes[0].config_path
    edited = f"# mine\n{config.read_text()}"
    config.write_text(edited)
    try:
        assert detach(tmp_path / "link").wait(IN_TIME_S) == 0
        assert config.read_text() == edited
    finally:
        muster("dev", "stop", "--dir", str(directory))


def test_a_detached_cluster_outlives_a_closed_pipe(tmp_path: Path, network: str) -> None:
    command = [sys.executable, "-m", "muster.control.cli.main", "dev", "--detach", "-n", "1"]
    command += ["--dir", str(tmp_path), "--network", network]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.close()
    assert muster("dev", "stop", "--dir", str(tmp_path)).code == 0


def test_a_detached_start_that_fails_says_why(tmp_path: Path, network: str) -> None:
    command = [sys.executable, "-m", "muster.control.cli.main", "dev", "--detach", "-n", "1"]
    command += ["--dir", str(tmp_path), "--network", network]
    with socket.create_server((f"{network}.1", 7411)):
        done = subprocess.run(command, capture_output=True, text=True, timeout=IN_TIME_S)
    assert (done.returncode, done.stdout) == (1, "")
    assert "Address already in use" in done.stderr
    assert processes_of(tmp_path) == []


def test_in_the_background_of_a_terminal_there_is_no_live_view(
    tmp_path: Path, network: str
) -> None:
    """It overwrote what the user typed after `muster dev &`."""
    dev = f"{sys.executable} -m muster.control.cli.main dev --dir {tmp_path}"
    script = f"""set -m
    {dev} -n 1 --network {network} &
    until {dev} revive n1; do sleep 0.1; done
    {dev} stop; wait"""
    ours, theirs = pty.openpty()
    with open(ours, "rb", buffering=0) as terminal:
        try:
            command = ["setsid", "--ctty", "--wait", "bash", "-c", script]
            subprocess.run(command, stdin=theirs, stdout=theirs, stderr=theirs, timeout=IN_TIME_S)
            shown = terminal.read(65_536)
        finally:
            os.close(theirs)
    assert b"the cluster is stopped" in shown
    assert b"\x1b[2K" not in shown


@pytest.mark.quick
def test_the_demo_shows_a_service_and_an_agent_on_other_hosts(network: str) -> None:
    command = [sys.executable, "-m", "muster.control.cli.main", "dev", "--demo"]
    done = subprocess.run([*command, "--network", network], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    _, _, after = done.stdout.partition("n1 is killed\n")
    assert after.startswith("$ muster call counter add\n4\n")
    for name in ("web", "counter"):
        assert re.search(rf"^{name} +running +n[23] ", after, flags=re.MULTILINE), after


def test_fast_failover_is_set_in_the_files_of_the_nodes(tmp_path: Path, network: str) -> None:
    def run(*argv: str) -> str:
        program = (sys.executable, "-m", "muster.control.cli.main")
        socket = ("--socket", str(tmp_path / "n1/muster.sock"))
        return subprocess.check_output([*program, *socket, *argv], text=True)

    def status() -> str:
        try:
            return run("status")
        except subprocess.CalledProcessError:  # no quorum, during an election
            return ""

    for setting, shown in (("fast", "after 2.5 s (fast)"), ("default", "after 10 s (default)")):
        run("dev", "--dir", str(tmp_path), "--network", network, "--failover", setting, "-d")
        try:  # a busy host becomes fast only after 10 s without a late heartbeat
            wait_for(lambda shown=shown: shown in status(), 200.0, f"not {shown}")
        finally:
            run("dev", "stop")
        assert (tmp_path / "n1/muster.toml").read_text().count("\nfailover = ") == 1


def test_addresses_in_use_are_refused_with_the_options_that_help(
    tmp_path: Path, network: str
) -> None:
    with socket.create_server((f"{network}.1", 7411)):
        outcome = muster("dev", "-n", "1", "--dir", str(tmp_path), "--network", network)
    assert outcome.code == 1
    how = "name the --dir of the cluster that runs there, or another --network"
    assert outcome.stderr.endswith(f":7411: Address already in use: {how}\n")


def test_a_rotation_works_and_names_the_secret_that_earlier_backups_need(tmp_path: Path) -> None:
    backups = str(tmp_path / "backups")
    config = ("--config", str(tmp_path / "n1/muster.toml"))

    def run(*argv: str) -> str:
        program = (sys.executable, "-m", "muster.control.cli.main")
        command = [*program, "--socket", str(tmp_path / "n1/muster.sock"), *argv]
        return subprocess.check_output(
            command, input="sesame", stderr=subprocess.STDOUT, text=True, timeout=IN_TIME_S
        )

    with muster_dev(tmp_path, "-n", "1"):
        wait_for_hosts(tmp_path, "n1")
        run("run", "--name", "web", "--secret", "pw", "--", "sleep", "600")
        run("backup", backups)
        (old,) = re.findall(r"(\w+) +primary", run("keys", "list", *config))
        for step in ("add", "use other", "remove other --force"):
            said = run("keys", *step.split(), *config)
            assert f"backups that were made with the secret {old} need it" in said
            run("config", "reload")
        assert old not in run("keys", "status")
        assert f"the cluster secret with the id {old}" in run("backup", "check", backups)
