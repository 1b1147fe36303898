"""The process `muster-api`: TLS, certificates and each limit, judged by curl and openssl.

Each test has a client address of its own, because the limits count by address.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import select
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.xdist_group("api-server"),
    pytest.mark.skipif(
        not (shutil.which("curl") and shutil.which("openssl")),
        reason="needs curl and openssl: apt-get install curl openssl",
    ),
]

PORT = 7415
PEER_MAX = 20
LIMITS = f"connections_max = {PEER_MAX + 2}\npeer_connections_max = {PEER_MAX}\n"
WRONG = f"muster_{'a' * 48}_{'b' * 32}"
_ADDRESSES = itertools.count(10)


class Api:
    """A node with its API, and clients of it."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self._config = node.config_path.read_text()
        self.configure()
        node.start()
        node.start_api()
        node.wait_for_api()
        with node.client() as client:
            self.token = client.admin.create_token("test", "admin").token

    def configure(self, settings: str = "") -> None:
        self.node.config_path.write_text(f"{self._config}\n[api]\n{LIMITS}{settings}\n")

    def reload(self, settings: str = "", event: str = "api.reloaded") -> None:
        before = self.node.log().count(event)
        self.configure(settings)
        assert self.node.api is not None
        self.node.api.send_signal(signal.SIGHUP)
        wait_for(lambda: self.node.log().count(event) > before, 20, f"no {event}")

    def address(self) -> str:
        return self.node.cluster.host(next(_ADDRESSES))

    def curl(self, source: str, token: str, *options: str, path: str = "/v1/whoami") -> str:
        """The response with its headers."""
        command = ["curl", "-sSi", "--noproxy", "*", "-m", "10", "--interface", source, "-H", "@-"]
        command += ["--cacert", str(self.node.ca_file), *options, self.node.api_url + path]
        header = f"Authorization: Bearer {token}" if token else ""
        done = subprocess.run(command, input=header, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def s_client(self, *options: str) -> str:
        command = ["openssl", "s_client", "-connect", f"{self.node.host}:{PORT}", *options]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=20)
        return done.stdout + done.stderr

    def tcp(self, source: str) -> socket.socket:
        sock = socket.create_connection((self.node.host, PORT), 20, (source, 0))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def tls(self, source: str, protocol: str = "http/1.1") -> ssl.SSLSocket:
        context = ssl.create_default_context(cafile=self.node.ca_file)
        context.set_alpn_protocols([protocol])
        return context.wrap_socket(self.tcp(source), server_hostname=self.node.host)

    def hello(self, source: str, token: str, peer: str = "") -> tuple[ssl.SSLSocket, Any]:
        """A connection to the relay, and its first message."""
        sock = self.tls(source, "muster/1")
        sock.sendall(framed([1, 1, 3, "test", token, peer]))
        return sock, message(sock)


def framed(value: Any) -> bytes:
    payload = msgpack.packb(value)
    return struct.pack(">I", len(payload)) + payload


def message(sock: socket.socket) -> Any:
    def exactly(count: int) -> bytes:
        data = b""
        while len(data) < count:
            more = sock.recv(count - len(data))
            assert more, "the connection has ended"
            data += more
        return data

    return msgpack.unpackb(exactly(struct.unpack(">I", exactly(4))[0]))


def has_ended(sock: socket.socket) -> bool:
    """Wait for the end of a connection on which nothing more is to come."""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        return not sock.recv(1)
    return True


def status(response: str) -> str:
    found = re.findall(r"^HTTP/1.1 (\d+)", response, flags=re.MULTILINE)
    return found[-1] if found else response


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    with LocalCluster(tmp_path_factory.mktemp("api"), 1, network=fresh_network()) as cluster:
        made = Api(cluster.nodes[0])
        yield made
    log = made.node.log()
    assert "internal-error" not in log
    assert "Traceback" not in log
    assert made.token.split("_")[1] not in log
    assert WRONG not in log


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as made:
        yield made


# --- protocols ------------------------------------------------------------------------------------


def test_tls_is_at_least_version_1_2_and_the_certificate_is_the_clusters(api: Api) -> None:
    verify = ("-CAfile", str(api.node.ca_file), "-verify_ip", api.node.host, "-x509_strict")
    for version in ("-tls1_2", "-tls1_3"):
        output = api.s_client(version, "-alpn", "muster/1", *verify)
        assert "Verification: OK" in output
        assert "ALPN protocol: muster/1" in output
    assert "Cipher is (NONE)" in api.s_client("-tls1_1", "-cipher", "ALL:@SECLEVEL=0")


def test_plain_http_gets_one_line(api: Api) -> None:
    command = ["curl", "-sS", "--noproxy", "*", f"http://{api.node.host}:{PORT}/v1/status"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert output == "This is muster-api, which speaks only TLS: use https://\n"


def test_large_headers_are_refused(api: Api) -> None:
    source = api.address()
    assert status(api.curl(source, api.token, "-H", f"X: {'x' * 15_000}")) == "200"
    assert status(api.curl(source, api.token, "-H", f"X: {'x' * 40_000}")) == "431"


@pytest.mark.parametrize("protocol", ["h2c", "websocket"])
def test_an_offer_to_upgrade_is_ignored(api, protocol):
    headers = ("-H", "Connection: Upgrade", "-H", f"Upgrade: {protocol}")
    twice = api.curl(api.address(), api.token, *headers, f"{api.node.api_url}/v1/whoami")
    assert twice.count("HTTP/1.1 200") == 2


def test_the_target_of_a_request_may_be_a_whole_url(api):
    target = ("--request-target", f"{api.node.api_url}/v1/whoami")
    assert status(api.curl(api.address(), api.token, *target)) == "200"
    assert status(api.curl(api.address(), "", *target)) == "401"


def test_a_client_that_sends_a_large_body_before_it_reads_gets_the_refusal(api: Api) -> None:
    size = 8 * 1024 * 1024
    head = f"PUT /v1/keys/a HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n"
    with api.tls(api.address()) as sock:
        sock.sendall(f"{head}Authorization: Bearer {api.token}\r\n\r\n".encode() + bytes(size))
        assert sock.recv(12) == b"HTTP/1.1 413"


def test_a_token_in_the_wrong_place_is_not_logged(api: Api) -> None:
    """The fixture searches the log."""
    source = api.address()
    assert status(api.curl(source, "", path=f"/v1/status?token={api.token}")) == "401"
    assert status(api.curl(source, "", path=f"/{api.token}")) == "404"
    with api.tls(source, "muster/1") as sock:
        sock.sendall(framed([api.token]))
        assert message(sock)[:3] == [8, 0, "usage"]


def test_the_daemon_logs_the_real_address_of_a_relayed_client(api: Api) -> None:
    source = api.address()
    sock, greeting = api.hello(source, api.token, peer="198.51.100.7")
    with sock:
        assert greeting[0] == 2
        sock.sendall(framed([3, 1, "tokens.create", {"name": "relayed", "role": "view"}]))
        assert message(sock)[:2] == [5, 1]
    (line,) = (each for each in api.node.log().splitlines() if "relayed" in each)
    assert source in line


@pytest.mark.parametrize("data", [b"\xff" * 4, bytes(4), framed("text")])
def test_a_bad_frame_ends_its_connection(api: Api, data: bytes) -> None:
    sock, _ = api.hello(api.address(), api.token)
    with sock:
        sock.sendall(data)
        assert has_ended(sock)


# --- limits ---------------------------------------------------------------------------------------


def test_failed_logins_are_limited_and_a_valid_token_still_works(api: Api) -> None:
    source = api.address()
    responses = [api.curl(source, WRONG) for _ in range(8)]
    assert [status(each) for each in responses[:5]] == ["401"] * 5
    refusal = next(each for each in responses if status(each) == "429")
    assert re.search(r"^retry-after: [1-5]$", refusal, flags=re.MULTILINE)
    assert json.loads(refusal.splitlines()[-1])["message"].endswith(f"logins from {source}")
    assert status(api.curl(source, api.token)) == "200"
    assert status(api.curl(api.address(), WRONG)) == "401"


def test_failed_hellos_are_limited(api: Api, stack: contextlib.ExitStack) -> None:
    source = api.address()
    answers = []
    for _ in range(8):
        sock, answer = api.hello(source, WRONG)
        assert has_ended(stack.enter_context(sock))
        answers.append(answer)
    assert answers[0][5] == {"unauthenticated": True}
    assert f"too many failed logins from {source}" in [each[3] for each in answers[5:]]


def test_closed_connections_free_their_slots_at_once(api: Api) -> None:
    source = api.address()
    request = f"GET /v1/whoami HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {api.token}\r\n\r\n"
    for _ in range(3 * PEER_MAX):
        with api.tls(source) as sock:
            sock.sendall(request.encode())
            assert sock.recv(12) == b"HTTP/1.1 200"


def test_strangers_displace_only_each_other(api: Api, stack: contextlib.ExitStack) -> None:
    source = api.address()
    holder = stack.enter_context(api.hello(source, api.token)[0])
    others = [api.address() for _ in range(3)]
    crowd = [stack.enter_context(api.tcp(each)) for each in (source, *others) * PEER_MAX]
    crowd[0].settimeout(5)
    assert has_ended(crowd[0])
    assert status(api.curl(source, api.token)) == "200"
    holder.sendall(framed([3, 1, "whoami", {}]))
    assert message(holder)[:2] == [5, 1]


def test_connections_with_a_token_are_limited(api: Api, stack: contextlib.ExitStack) -> None:
    first = api.address()
    second = api.address()
    held = [stack.enter_context(api.hello(first, api.token)[0]) for _ in range(PEER_MAX)]
    response = api.curl(first, api.token)
    assert status(response) == "429"
    assert f"peer_connections_max is {PEER_MAX}" in response
    held += [stack.enter_context(api.hello(second, api.token)[0]) for _ in range(2)]
    sock, answer = api.hello(second, api.token)
    sock.close()
    assert answer[3].startswith("too many connections to this host")
    held[0].close()
    wait_for(lambda: status(api.curl(first, api.token)) == "200", 10, "no slot is free")


def test_the_open_requests_of_a_token_are_limited(api: Api, stack: contextlib.ExitStack) -> None:
    source = api.address()
    with api.node.client() as client:
        token = client.admin.create_token("waiter", "admin").token
    watches = b"".join(framed([3, n, "kv.watch", {"prefix": "none"}]) for n in range(1, 257))
    api.reload("requests_per_s_max = 100000")
    socks = [stack.enter_context(api.hello(source, token)[0]) for _ in range(17)]
    api.node.signal(signal.SIGSTOP)  # so that none is answered
    stack.callback(api.node.signal, signal.SIGCONT)
    for sock in socks:
        sock.sendall(watches)
    (refused, *_), _, _ = select.select(socks, [], [], 10)
    assert "4096 open requests" in message(refused)[3]


def test_requests_above_the_rate_wait(api: Api, stack: contextlib.ExitStack) -> None:
    api.reload("requests_per_s_max = 100")
    stack.callback(api.reload)
    source = api.address()
    sock = stack.enter_context(api.hello(source, api.token)[0])
    began = time.monotonic()
    for number in range(1, 51):
        sock.sendall(framed([3, number, "whoami", {}]))
        assert message(sock)[:2] == [5, number]
    responses = api.curl(source, api.token, path="/v1/whoami#[1-50]")
    assert responses.count("HTTP/1.1 200") == 50
    assert time.monotonic() - began > 0.75


def test_slow_strangers_end_after_ten_seconds_and_quiet_holders_stay(
    api: Api, stack: contextlib.ExitStack
) -> None:
    source = api.address()
    holder = stack.enter_context(api.hello(source, api.token)[0])
    watcher = stack.enter_context(api.tls(source))
    head = f"GET /v1/watch?prefix=late HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {api.token}"
    watcher.sendall(f"{head}\r\n\r\n".encode())
    began = time.monotonic()
    slow = [api.tcp(source), api.tcp(source), api.tls(source), api.tls(source, "muster/1")]
    for sock, data in zip(slow, (b"", b"\x16\x03", b"GET / HT", b"\0\0"), strict=True):
        stack.enter_context(sock).sendall(data)
    sockets = ["ss", "-Htno", "src", f"{api.node.host}:{PORT}", "dst", source]
    wait_for(lambda: subprocess.getoutput(" ".join(sockets)).count("keepalive") == 6, 5, "none")
    assert all(map(has_ended, slow))
    assert time.monotonic() - began > 9
    holder.sendall(framed([3, 1, "whoami", {}]))
    assert message(holder)[:2] == [5, 1]
    with api.node.client() as client:
        client.kv.put("late-key", b"")
    while b"late-key" not in (data := watcher.recv(4096)):
        assert data


# --- certificates and the daemon ------------------------------------------------------------------


def test_a_reload_renews_the_certificate_with_its_names(api: Api) -> None:
    verify = ("-CAfile", str(api.node.ca_file), "-verify_hostname", "api.example.org")
    assert "hostname mismatch" in api.s_client(*verify)
    api.reload('names = ["api.example.org"]')
    assert "Verification: OK" in api.s_client(*verify)


def test_an_own_certificate_is_read_again_unless_it_is_broken(
    api: Api, tmp_path: Path, stack: contextlib.ExitStack
) -> None:
    stack.callback(api.reload)
    certificate = tmp_path / "own.crt"
    key = tmp_path / "own.key"
    settings = f'certificate = "{certificate}"\nkey = "{key}"'
    make = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "group:P-256", "-nodes"]
    for name in ("first", "renewed"):
        files = ["-keyout", key, "-out", certificate, "-subj", f"/CN={name}"]
        subprocess.run([*make, *files], check=True, capture_output=True)
        api.reload(settings)
        assert re.search(rf"subject=CN ?= ?{name}", api.s_client("-alpn", "muster/1"))
    key.write_text("half written")
    api.reload(settings, "api.not-reloaded")
    assert re.search(r"subject=CN ?= ?renewed", api.s_client())


@pytest.mark.parametrize(
    ("options", "code", "line"),
    [
        (["--prepared"], 2, "--prepared reads no configuration"),
        (["--prepare-for", "no-such-user"], 2, "there is no user 'no-such-user'"),
        ([], 1, "Address already in use"),
    ],
)
def test_a_start_that_fails_says_why(
    api: Api, tmp_path: Path, options: list[str], code: int, line: str
) -> None:
    command = [sys.executable, "-m", "muster.api", "--config", api.node.config_path, *options]
    environ = {**os.environ, "MUSTER_API_BIND": api.node.host}
    done = subprocess.run(
        [*command, "--state-dir", tmp_path], capture_output=True, text=True, env=environ, timeout=30
    )
    assert done.returncode == code
    assert line in done.stderr.splitlines()[-1]


def test_it_stops_gracefully_starts_without_the_daemon_and_serves_once_that_is_back(
    api: Api,
) -> None:
    node = api.node
    source = api.address()
    assert node.api is not None
    with api.hello(source, api.token)[0] as sock:
        node.api.terminate()
        assert has_ended(sock)
    assert node.api.wait(10) == 0
    node.stop()
    node.start_api()
    node.wait_for_api()
    assert (node.ca_file.with_name("prepared.json").stat().st_mode & 0o777) == 0o600
    assert status(api.curl(source, api.token)) == "503"
    node.start()
    wait_for(lambda: status(api.curl(source, api.token)) == "200", 30, "it does not serve")
