"""A real cluster from afar, through `muster-api` and through sshd. `acceptance.remote` has the
faults of the network."""

from __future__ import annotations

import getpass
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import muster
from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit import commandline, daemons
from testkit.file_systems import public_directory

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("remote")]

SSHD = "/usr/sbin/sshd"
SSH_PORT = 7422
USER = ("--user", "nobody") if os.geteuid() == 0 else ()
TESTS = Path(__file__).parents[1]

QUEUE = "import muster\nclass Jobs(muster.Queue): pass\n"

LIBRARY = """
import asyncio, muster

async def main():
    async with muster.connect() as cluster:
        await cluster.queue("shop-jobs").put("tea")

asyncio.run(main())
with muster.Client() as cluster, cluster.lock("shop-lock"):
    for job in cluster.queue("shop-jobs").work():
        job.done()
        print(job.data)
        break
"""


def await_port(host: str, port: int) -> None:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    wait_for(listens, 60.0, f"nobody listens on port {port}")


@pytest.fixture(scope="module")
def cluster():
    with (
        public_directory() as directory,
        LocalCluster(Path(directory), 3, has_api=True, network=fresh_network()) as made,
    ):
        for node in made.nodes:
            node.start_host()
        made.wait_for_leader()
        for node in made.nodes:
            await_port(node.host, 7415)
        yield made


def environ_of(cluster, name):
    """The variables of a new token that may deploy `shop*`."""
    with cluster.nodes[0].client(15.0) as admin:
        token = admin.admin.create_token(name, "deploy", only=["shop*"]).token
    return {"MUSTER_ADDRESS": ",".join(n.api_url for n in cluster.nodes), "MUSTER_TOKEN": token}


def python(environ, *argv, code=0):
    done = subprocess.run(
        [sys.executable, *argv],
        env={**os.environ, **environ, "PYTHONPATH": str(TESTS)},
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_a_limited_token_deploys_and_works_a_queue_without_linux(cluster, tmp_path):
    environ = environ_of(cluster, "laptop")
    code = tmp_path / "jobs.py"
    code.write_text(QUEUE)
    daemons.muster(cluster.nodes[0], "run", "--name", "shop-jobs", *USER, str(code))
    code.write_text(f"{QUEUE}# a new version\n")
    file = tmp_path / "shop.toml"
    file.write_text('[shop-jobs]\ncommand = "jobs.py"\n' + 'user = "nobody"' * bool(USER))
    macos = ("-m", "testkit.other_systems", "macos")
    assert "shop-jobs runs on" in python(environ, *macos, "apply", str(file), "--yes")
    assert python(environ, "-m", "testkit.other_systems", "windows", LIBRARY) == "tea\n"
    for line in ("status", "logs shop-jobs", "queue shop-jobs", "kv put shop/a b"):
        python(environ, *macos, *line.split())
    assert "only Linux" in python(environ, *macos, "lock", "shop", "--", "true", code=2)


def test_a_limited_token_exports_and_applies_what_an_administrator_has_run(cluster, tmp_path):
    node = cluster.nodes[0]
    source = tmp_path / "jobs.py"
    source.write_text(QUEUE)
    script = 'echo "$WORD $(cat $MUSTER_SECRETS/key $MUSTER_FILES/* | wc -c)"; exec sleep 600'
    options = ("--secret", f"key={source}", "--file", str(source), "--env", "WORD=old", *USER)
    daemons.muster(node, "run", "--name", "shop-web", *options, "--", "sh", "-c", script)
    for name in ("shop-idle", "bank"):
        daemons.muster(node, "run", "--name", name, *USER, str(source))
    daemons.muster(node, "stop", "shop-idle")
    source.unlink()
    environ = environ_of(cluster, "exporter")

    def remote(*argv, code=0):
        return python(environ, "-m", "testkit.other_systems", "macos", *argv, code=code)

    text = remote("export")
    assert "[shop-idle]" in text
    assert "bank" not in text
    refused = commandline.muster("export", "bank", environ=environ)
    assert (refused.out, "deploy" in refused.stderr) == ("", True)
    file = tmp_path / "shop.toml"
    file.write_text(text)
    remote("apply", str(file))  # without --yes, any change would make it fail
    file.write_text(text.replace('"old"', '"new"'))
    remote("apply", str(file), "--yes")
    line = f"new {2 * len(QUEUE)}"
    wait_for(lambda: line in remote("logs", "shop-web"), 60.0, "it lacks its secret or its file")
    daemons.muster(node, "rm", "shop-web", "shop-idle", "bank")


def test_a_backup_needs_no_linux(cluster, tmp_path):
    with cluster.nodes[0].client(15.0) as admin:
        token = admin.admin.create_token("backup", "admin").token
    environ = {"MUSTER_ADDRESS": cluster.nodes[1].api_url, "MUSTER_TOKEN": token}
    said = python(environ, "-m", "testkit.other_systems", "macos", "backup", str(tmp_path / "b"))
    assert ": complete" in said


def test_a_command_under_a_lock_has_both_tokens(cluster):
    cli = ("-m", "muster.control.cli.main")
    script = f'echo "fencing $MUSTER_TOKEN"; {sys.executable} {" ".join(cli)} whoami'
    said = python(environ_of(cluster, "nested"), *cli, "lock", "shop", "--", "sh", "-c", script)
    assert said.split()[1].isdecimal()
    assert "token nested" in said


def test_a_revoked_token_ends_the_client_and_its_threads(cluster):
    environ = environ_of(cluster, "revoked")
    with muster.Client(environ["MUSTER_ADDRESS"], token=environ["MUSTER_TOKEN"]) as client:
        entry = client.kv.put("shop/key", b"")
        watch = client.kv.watch("shop/key", after=entry.revision - 1)
        assert next(watch).key == "shop/key"
        daemons.muster(cluster.nodes[2], "token", "revoke", "revoked")
        for use in (lambda: next(watch), client.status, lambda: client.variable("shop").value):
            with pytest.raises(muster.Forbidden) as caught:
                use()
            assert caught.value.details["unauthenticated"]


@pytest.fixture
def sshd(cluster, monkeypatch):
    """One sshd with an address for each host. The `ssh` in PATH knows them as n1 to n3, and reads
    none of the user's files. Yields its log."""
    if not os.path.exists(SSHD):
        pytest.skip("needs Debian's openssh-server")
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # its unit would create that
    home = cluster.directory
    for key in ("host", "user"):
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / key], check=True
        )
    server = [f"HostKey {home}/host", f"AuthorizedKeysFile {home}/user.pub", "StrictModes no"]
    server += ["PidFile none", *(f"ListenAddress {n.host}:{SSH_PORT}" for n in cluster.nodes)]
    client = [f"IdentityFile {home}/user", f"UserKnownHostsFile {home}/known", f"Port {SSH_PORT}"]
    client += ["StrictHostKeyChecking accept-new", "IdentitiesOnly yes"]
    for node in cluster.nodes:
        variables = f"MUSTER_SOCKET={node.socket} PATH={Path(sys.executable).parent}:{os.defpath}"
        server += [f"Match LocalAddress {node.host}", f"SetEnv {variables}"]
        client += [f"Host {node.name}", f"HostName {node.host}"]
    (home / "sshd_config").write_text("\n".join(server))
    (home / "ssh_config").write_text("\n".join(client))
    (home / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {home}/ssh_config "$@"\n')
    (home / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{home}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(home))

    log = home / "sshd.log"
    with subprocess.Popen([SSHD, "-D", "-f", home / "sshd_config", "-E", log]) as process:
        try:
            await_port(cluster.nodes[-1].host, SSH_PORT)
            yield log
        finally:
            for shared in home.glob("muster-*"):
                subprocess.run(["ssh", "-S", shared, "-O", "exit", "n1"], check=False)
            process.kill()


def test_ssh_shares_one_login_and_leaves_a_frozen_host(cluster, sshd):
    leader = cluster.wait_for_leader()
    first, second = (node for node in cluster.nodes if node is not leader)
    address = f"ssh://{getpass.getuser()}@{first.name}"
    for _ in range(2):
        who = commandline.muster("whoami", "--json", "--socket", address).json
        assert (who["name"], who["node"]) == (getpass.getuser(), first.name)
    assert sshd.read_text().count("Accepted publickey") == 1
    refused = commandline.muster("status", "--socket", f"ssh://{first.name}:1")
    assert (refused.code, "Connection refused" in refused.stderr) == (3, True)

    data = os.urandom(20_000_000)
    with muster.Client(address) as sender, muster.Client(f"ssh://{second.name}") as reader:
        hold = sender._blobs.put("shop", [data])
        assert reader._blobs.get(hold.ref).tobytes() == data
        hold.release()

    with muster.Client(f"{address},ssh://{second.name}") as client:
        used = next(node for node in cluster.nodes if node.name == client.call("whoami").node)
        used.signal(signal.SIGSTOP)
        try:
            assert client.kv.put("by-ssh", b"x" * 200_000).version == 1
            assert client.call("whoami").node != used.name
        finally:
            used.signal(signal.SIGCONT)

    first.kill()
    assert "nobody listens on the socket" in commandline.muster("ps", "--socket", address).stderr
