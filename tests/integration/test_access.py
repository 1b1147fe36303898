"""Roles and tokens on a real host, as the commands and the library show them."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import muster
from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit import daemons
from testkit.file_systems import public_directory

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.xdist_group("access")]

IS_ROOT = os.geteuid() == 0
USER = ("--user", "nobody") if IS_ROOT else ()
SLEEP = ("--", "sleep", "1000")


@pytest.fixture(scope="module")
def host():
    with (
        public_directory() as directory,
        LocalCluster(Path(directory), 1, network=fresh_network()) as cluster,
    ):
        node = daemons.with_workers(cluster)
        create_token(node, "first", "view")  # this waits for the cluster version
        for name in ("shop", "bank"):
            daemons.muster(node, "run", "--name", name, *USER, "--env", "PIN=4711", *SLEEP)
        yield node


def create_token(host, name, role, *only):
    with muster.Client(str(host.socket)) as admin:
        return admin.admin.create_token(name, role, only=only).token


def run(host, token, *argv, code=0):
    done = subprocess.run(
        [sys.executable, "-m", "muster.control.cli.main", "--socket", str(host.socket), *argv],
        env={**os.environ, "MUSTER_TOKEN": token},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == code, done.stdout
    return done.stdout


def test_a_token_releases_its_program_and_the_history_names_it(host):
    argv = ("token", "create", "ci", "--role", "deploy", "--only", "shop*", "--json")
    token = json.loads(daemons.muster(host, *argv))["token"]
    assert "token ci on n1: deploy:shop*" in run(host, token, "whoami")
    run(host, token, "run", "--replace", "--name", "shop", *USER, "--env", "PIN=1", *SLEEP)
    assert "token ci" in run(host, token, "history", "shop")
    run(host, token, "rollback", "shop")
    said = run(host, token, "logs", "bank", code=6)
    assert "the role deploy for 'bank', but token ci has deploy:shop*" in said
    assert "token ci" in daemons.muster(host, "events")
    commands = run(host, token, "events", "--type", "operator.command")
    assert "token ci" in commands
    assert "bank" not in commands
    assert "token create" not in commands
    daemons.muster(host, "token", "revoke", "ci")
    assert "revoked" in run(host, token, "ps", code=6)
    secret = token.split("_")[1].encode()
    files = [path for path in host.socket.parent.rglob("*") if path.is_file()]
    assert any(b"token ci" in path.read_bytes() for path in files)
    assert [path for path in files if secret in path.read_bytes()] == []


def test_the_log_has_one_line_for_the_refusals_of_a_caller_and_no_token(host):
    token = create_token(host, "stray", "use", "cart/")
    with muster.Client(str(host.socket), token=token) as client:
        client.kv.put("cart/1", b"")
        for key in (token, "cart", "bank"):
            with pytest.raises(muster.Forbidden):
                client.kv.get(key)

    def refusals():
        lines = (host.directory / "log").read_text().splitlines()
        return [line for line in lines if "control.request.refused" in line and "stray" in line]

    wait_for(refusals, 20.0, "the log has no refusal")
    (line,) = refusals()
    assert "needs the role use" in line
    assert token.split("_")[1] not in line


BEYOND_A_RELEASE = [
    ("--user", "root", *SLEEP),
    ("--unit", "ssh.service"),
    ("--image", "docker.io/library/debian", "--volume", "/:/host"),
    *(
        (*USER, *options, *SLEEP)
        for options in [
            ("--data", "/srv/bank"),
            ("--directory", "/root"),
            ("--address", "192.0.2.9/24"),
            ("--health", "cat /etc/shadow"),
            ("--may", "use:bank"),
            ("--everywhere",),
            ("--cron", "@hourly"),
            ("--email-to", "somebody@example.org"),
            ("--port", "http=80"),
            ("--fence",),
        ]
    ),
]


def test_a_limited_deploy_gets_no_further_than_a_release(host, tmp_path):
    token = create_token(host, "limited", "deploy", "shop*")
    before = daemons.muster(host, "history", "shop", "--json")
    for options in BEYOND_A_RELEASE:
        said = run(host, token, "run", "--replace", "--name", "shop", *options, code=6)
        assert "a limited deploy cannot change" in said, options
    assert "create a program" in run(host, token, "run", "--name", "shop2", *USER, *SLEEP, code=6)
    run(host, token, "run", "--replace", "--name", "bank", *USER, *SLEEP, code=6)
    (tmp_path / "shop.toml").write_text('[shop]\ncommand = ["sleep", "1"]\nuser = "root"\n')
    run(host, token, "apply", str(tmp_path / "shop.toml"), code=6)
    assert daemons.muster(host, "history", "shop", "--json") == before


def test_a_limited_deploy_cannot_load_the_stored_code_of_another_program(host):
    token = create_token(host, "for-code", "deploy", "shop")
    task = {"agent": {"module": "bank", "digest": "ab" * 32}}
    with muster.Client(str(host.socket), token=token) as client:  # noqa: SIM117 (two subjects)
        with pytest.raises(muster.Forbidden, match="by its digest"):
            client.call("programs.put", name="shop", program={"task": task}, replace=True)


@pytest.mark.skipif(not IS_ROOT, reason="only root's test cluster can run a program as root")
def test_a_limited_deploy_changes_nothing_of_a_command_that_runs_as_root(host):
    token = create_token(host, "for-root", "deploy", "backup")
    daemons.muster(host, "run", "--name", "backup", *SLEEP)
    declare = ("run", "--replace", "--name", "backup")
    run(host, token, *declare, *SLEEP)
    said = run(host, token, *declare, "--env", "LD_PRELOAD=/tmp/x", *SLEEP, code=6)
    assert "runs as root" in said
    daemons.muster(host, *declare, "--user", "daemon", *SLEEP)
    daemons.muster(host, "run", "--name", "ops", "--user", "daemon", "--may", "admin", *SLEEP)
    said = run(host, token, *declare, "--user", "daemon", "--env", "A=1", *SLEEP, code=6)
    assert "shares the user daemon" in said


def test_a_viewer_sees_only_its_programs_and_no_values(host):
    token = create_token(host, "viewer", "view", "shop")
    commands = [("ps",), ("explain", "shop"), ("history", "shop"), ("events",), ("names",)]
    seen = "".join(run(host, token, *argv, "--json") for argv in commands)
    assert "shop" in seen
    assert "PIN" in seen
    assert "bank" not in seen
    assert '"4711"' not in seen


def test_lists_and_watches_have_only_the_keys_of_the_caller(host):
    keys = ["a", "cart", "cart-x", "cart/1", "cart/2", "m", "shop/1", "shopping", "z"]
    own = ["cart", "cart/1", "cart/2", "shop/1", "shopping"]
    token = create_token(host, "keys", "use", "cart", "shop*")
    with muster.Client(str(host.socket)) as admin, muster.Client(admin.path, token=token) as user:
        items = user.stream("kv.watch", item_timeout_s=20)
        next(items)
        for key in [*keys, "shop/end"]:
            admin.kv.put(key, b"")
            admin.call("shared.count", key=key)
        watched = []
        while watched[-1:] != ["shop/end"]:
            watched += [change.key for change in next(items).changes]
        items.close()
        assert watched == [*own, "shop/end"]
        for limit in (1, 2, 4, 100):
            listed = []
            more = True
            while more:
                page = user.call("kv.list", limit=limit, after="".join(listed[-1:]))
                assert 0 < len(page.entries) <= limit
                listed += [entry.key for entry in page.entries]
                more = page.more
            assert listed == sorted(watched)
        assert [row.key for row in user.call("shared").keys] == sorted(watched)
        with admin.lock("bank"), user.lock("cart/1") as lock:
            assert [row.name for row in user.locks()] == ["cart/1"]
            assert user.kv.transact([lock.held], then=[muster.Put("cart/3", b"")])


@pytest.mark.skipif(not IS_ROOT, reason="only root can become another user")
def test_another_user_gets_in_by_a_grant_for_one_of_its_groups(host):
    def as_nobody(*argv):
        command = [sys.executable, "-m", "muster.control.cli.main", "--socket", str(host.socket)]
        options = {"user": "nobody", "group": "nogroup", "extra_groups": ["staff"], "cwd": "/"}
        return subprocess.run([*command, *argv], timeout=60, check=False, **options).returncode

    host.socket.parent.chmod(0o755)
    assert as_nobody("ps") == 6
    daemons.muster(host, "access", "grant", "use", "--group", "staff", "--only", "notes")
    assert [as_nobody("kv", "put", key, "1") for key in ("notes/1", "bank")] == [0, 6]
    assert "use:notes" in daemons.muster(host, "access", "list")
    daemons.muster(host, "access", "revoke", "--group", "staff")
    assert as_nobody("ps") == 6


def test_a_failing_release_cannot_bring_back_rights_that_an_administrator_took_away(host):
    token = create_token(host, "for-till", "deploy", "till")
    declare = ("run", "--replace", "--name", "till", *USER)
    daemons.muster(host, *declare, "--may", "admin", *SLEEP)
    daemons.muster(host, *declare, "--", "false", code=1)
    said = run(host, token, *declare, "--on-failure", "rollback", "--", "false", code=6)
    assert "risk a rollback to version 1" in said
    daemons.muster(host, "rm", "till")


def test_an_instance_keeps_the_grants_of_its_version_until_it_ends(host):
    declare = ("run", "--replace", "--name", "desk", *USER)
    show = ("--", "sh", "-c", "cat $MUSTER_TOKEN_FILE; echo; exec sleep 1000")
    daemons.muster(host, *declare, "--may", "use:old", *show)
    token = re.search(r"muster_\w+", daemons.muster(host, "logs", "desk"))[0]
    for may in ((), ("--may", "use:new")):
        daemons.muster(host, *declare, "--detach", *may, "--", "/opt/missing")
        run(host, token, "kv", "put", "old/x", "1")
        run(host, token, "kv", "put", "new/x", "1", code=6)
    daemons.muster(host, *declare, "--may", "use:new", *show)
    assert "not valid" in run(host, token, "kv", "put", "old/x", "1", code=6)
    daemons.muster(host, "rm", "desk")


def test_a_cluster_without_programs_reseals_its_ca_and_a_reset_replaces_it(make_cluster):
    cluster = make_cluster(1)
    cluster.start()
    cluster.wait_for_leader()
    (node,) = cluster.nodes
    old = create_token(node, "old", "admin")
    with muster.Client(str(node.socket), token=old) as client:  # noqa: SIM117 (two subjects)
        with pytest.raises(muster.Forbidden, match="only a local administrator"):
            client.admin.issue_certificate()
    for step in (("add",), ("use", "other")):
        daemons.muster(node, "keys", *step, "--config", str(node.config_path))
        daemons.muster(node, "config", "reload")

    def is_resealed():
        keys = daemons.answer_of(node, "keys")
        return keys.files == keys.members[0].ids[:1]

    wait_for(is_resealed, 20.0, "the CA still has the old secret")
    assert create_token(node, "same", "view")[-32:] == old[-32:]
    daemons.muster(node, "token", "reset", "--yes")
    assert "not valid" in run(node, old, "whoami", code=6)
    assert create_token(node, "new", "view")[-32:] != old[-32:]
