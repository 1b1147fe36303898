"""Expiring tokens, odd input and the manual's advice, with a real `muster-api`."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
from cryptography import x509

import muster
from integration.conftest import fresh_network
from integration.test_access import run
from integration.test_http_api import Api
from muster.api.http.declarations import WAIT_S_MAX
from muster.node.commands.local_cluster import LocalCluster, die_with_parent, wait_for
from testkit import commandline, daemons
from testkit.api_shop import new_token, start_shop
from testkit.daemons import IN_TIME_S

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("api_guards")]

ROOT = Path(__file__).parents[2]
MANUAL = (ROOT / "docs/operating/api-service.md").read_text()


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    directory = tmp_path_factory.mktemp("api")
    network = fresh_network()
    with LocalCluster(directory / "c", 2, founders=1, has_api=True, network=network) as cluster:
        node = start_shop(cluster, directory)
        yield Api(node, new_token(node, "all", "admin"))


def test_a_fragment_does_not_replace_a_value(api):
    api.ok("PUT /v1/keys/whole", b"0123456789")
    refused = api("PUT /v1/keys/whole", b"ab", content_range="bytes 2-3/10")
    assert (refused.status, "Content-Range" in refused.body["message"]) == (400, True)
    assert api.ok("GET /v1/keys/whole") == b"0123456789"


def test_json_may_have_a_byte_order_mark_and_utf_16_is_named(api):
    body = '{"item": "tea"}'
    marked = body.encode("utf-8-sig")
    assert api.ok("POST /v1/agents/cart/a/add", marked) == {"value": ["tea"]}
    refused = api("POST /v1/agents/cart/a/add", body.encode("utf-16"))
    assert (refused.status, "UTF-16" in refused.body["message"]) == (400, True)
    api.ok("PUT /v1/keys/raw", marked)
    assert api.ok("GET /v1/keys/raw") == marked


@pytest.mark.parametrize(("encoding", "code"), [("utf-8-sig", 0), ("utf-16", 2)])
def test_login_skips_a_byte_order_mark_and_names_utf_16(api, tmp_path, encoding, code):
    token = f"{api.token}\r\n".encode(encoding)
    environ = {"XDG_CONFIG_HOME": str(tmp_path)}
    done = commandline.muster("login", api.node.api_url, stdin=token, environ=environ)
    assert (done.code, "UTF-16" in done.stderr) == (code, bool(code))


@pytest.mark.parametrize("size", [70_000, 4 * 2**30])
def test_a_secret_that_is_too_large_is_named(api, tmp_path, size):
    with (tmp_path / "large").open("wb") as file:
        file.truncate(size)
    argv = ("run", "--name", "a", "--secret", f"pw={file.name}", "--", "true")
    assert f"--secret pw: {file.name} does not fit" in daemons.muster(api.node, *argv, code=2)


def test_the_status_warns_of_an_expiry_and_lost_locks_name_it(api):
    first, second = api.node.cluster.nodes
    lifetime_s = 25  # the command has to start and take its lock in this time
    with first.client(IN_TIME_S) as admin:
        admin.admin.create_token("idle", "use", expires_in_s=lifetime_s)
        token = admin.admin.create_token("ci", "use", expires_in_s=lifetime_s).token

    def warnings():
        with second.client(IN_TIME_S) as client:
            return [each.key for each in client.status().problems if "token" in each.key]

    async def hold():
        async with muster.connect(first.api_url, token=token) as client, client.lock("a"):
            await trio.sleep(lifetime_s + 30)

    with ThreadPoolExecutor() as pool:
        library = pool.submit(trio.run, hold)
        command = pool.submit(run, first, token, "lock", "b", "--", "sleep", "50", code=1)
        wait_for(lambda: warnings() == ["token:ci"], IN_TIME_S, "the other host does not warn")
        assert re.search("not renewed.*the token ci has expired", command.result())
        with pytest.raises(muster.LeaseLost, match="the token ci has expired"):
            library.result()
    assert "the token ci is in use, and has expired" in daemons.muster(first, "status")
    daemons.muster(first, "token", "revoke", "ci")
    wait_for(lambda: not warnings(), IN_TIME_S, "the warning outlasts the revocation")


def test_the_manual_warns_that_the_ca_can_sign_any_name(api):
    authority = x509.load_pem_x509_certificate(Path(api.node.ca_file).read_bytes())
    is_constrained = any(isinstance(e.value, x509.NameConstraints) for e in authority.extensions)
    for page in (MANUAL, (ROOT / "SECURITY.md").read_text()):
        assert ("has no name constraints" in page) != is_constrained


@pytest.fixture
def through_nginx(api, tmp_path):
    """Sends requests through nginx with the manual's block. Its default timeout is cut to 1 s."""
    if not shutil.which("nginx"):
        pytest.skip("nginx is not installed")
    (block,) = re.findall(r"```nginx\n(.*?)```", MANUAL, re.DOTALL)
    block = block.replace("https://192.0.2.1:7415", api.node.api_url)
    block = block.replace("/var/lib/muster-api/ca.pem", str(api.node.ca_file))
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (tmp_path / "conf").write_text(f"""
        daemon off; master_process off; pid pid; error_log stderr; events {{}}
        http {{
            access_log off; proxy_read_timeout 1s;
            {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
            server {{ listen unix:{tmp_path}/s; {block} }}
        }}""")

    def request(method, path, body=None):
        connection = http.client.HTTPConnection("localhost")
        connection.sock = stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.sock.settimeout(IN_TIME_S)
        connection.sock.connect(str(tmp_path / "s"))
        connection.request(method, path, body, {"Authorization": f"Bearer {api.token}"})
        return stack.enter_context(connection.getresponse())

    with contextlib.ExitStack() as stack:
        argv = ["nginx", "-p", str(tmp_path), "-c", "conf"]
        stack.callback(stack.enter_context(subprocess.Popen(argv, preexec_fn=die_with_parent)).kill)
        wait_for((tmp_path / "pid").exists, IN_TIME_S, "nginx does not start")
        yield request


def test_nginx_lets_a_request_wait(through_nginx):
    assert int(re.findall(r"proxy_read_timeout (\d+)s", MANUAL)[0]) > WAIT_S_MAX
    answer = through_nginx("POST", "/v1/queues/mails/take", '{"wait_s": 2}')
    assert (answer.status, json.load(answer)["jobs"]) == (200, [])


def test_nginx_passes_each_line_of_a_stream_on(api, through_nginx):
    lines = through_nginx("GET", "/v1/watch?prefix=news")
    assert lines.status == 200
    api.ok("PUT /v1/keys/news", b"fresh")
    assert any(b"fresh" in lines.readline() for _ in range(3))
