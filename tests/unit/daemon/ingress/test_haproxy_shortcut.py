"""A real HAProxy treats each request alike with and without the shortcut for ordinary ones, and
closes the right connections of a front that leaves."""

from __future__ import annotations

import contextlib
import http.client
import random
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from muster.ingress import haproxy_config as config
from muster.ingress.front import Front
from muster.ingress.rule_map import INITIAL_MAP, MAP_FILE, network_entries
from muster_protocol.programs.routes import AllowList, Proxies

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("haproxy"), reason="needs: apt-get install haproxy"),
]

ECHO = """
backend {kind}{{slot}} from common
    http-request return content-type text/plain lf-string "%b %[url] %[req.hdrs]" \
        hdr shortcut %[var(req.ordinary)]
"""
ROUTES = {"a/": "0", "a/api/": "1", "a/off/": "stopped", "b/": "https://a", "c/": "1"}
LISTS = (
    AllowList(prefix="a/admin", networks=("10.0.0.0/8", "2001:db8::/32")),
    AllowList(prefix="c", networks=("10.1.0.0/16",)),
)
PROXIES = Proxies(trusted=("10.1.1.1/32",), balancers=("10.1.1.2/32",))
PEERS = "10.0.0.1", "10.1.0.1", "10.1.1.1", "10.1.1.2", "192.0.2.1", "2001:db8::1", "::1", "none"
SEGMENTS = (
    *("admin", "ADMIN", "api", "off", "x.css") * 3,
    *("", ".", "..", "%61dmin", "admin;x", "admin.", "%zz", ".well-known/acme-challenge"),
)
HEADERS = (
    *("Accept", "X-Forwarded-Port", "X-Forwarded-Host", "X-Forwarded-Proto", "Forwarded"),
    *("X-Real-IP", "X_Forwarded_For", "True-Client-IP", "X-Original-URL", "Upgrade"),
)


@contextlib.contextmanager
def haproxy(directory: Path, **more: str) -> Iterator[int]:
    """Yields the port for requests. `more`: further entries of the map."""
    directory.mkdir()
    entries = {f"route:{key}": value for key, value in ROUTES.items()}
    entries |= {"part:a/api/": "yes", "thumbprint": "t", **network_entries(LISTS, PROXIES), **more}
    lines = "".join(f"0{key} {value}\n" for key, value in entries.items())
    (directory / MAP_FILE).write_text(INITIAL_MAP + lines)
    (directory / config.TIMES_FILE).write_text(config.TIMES_MAP)
    with (
        socket.create_server(("127.0.0.1", 0)) as ask,
        socket.create_server(("127.0.0.1", 0)) as web,
    ):
        descriptors = ask.fileno(), web.fileno()
        text = config.configuration(
            wait_s=1,
            ask_descriptor=ask.fileno(),
            log_descriptor=1,
            closed_port=1,
            connections=30 + max(descriptors),  # HAProxy derives its highest descriptor from this
        )
        text = text.replace(f"unix@{config.TRAFFIC_SOCKET} mode 600", f"fd@{web.fileno()}")
        (directory / "cfg").write_text(text)
        port = web.getsockname()[1]
        process = subprocess.Popen(
            ["haproxy", "-db", "-f", "cfg"], cwd=directory, pass_fds=descriptors
        )
    with process:
        try:
            yield port
        finally:
            process.kill()


def reply(port: int, path: str, headers: dict[str, str]) -> tuple[bool, int, bytes]:
    """Whether it took the shortcut, the status, and the request as a backend would get it."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.getheader("shortcut") == "1", response.status, response.read()


def test_the_shortcut_changes_no_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(0)
    monkeypatch.setattr(config, "SLOTS", 2)
    monkeypatch.setattr(config, "SLOT", ECHO.format(kind="reads") + ECHO.format(kind="writes"))
    seen = set()
    with haproxy(tmp_path / "with") as short:
        monkeypatch.setattr(config, "SHORTCUT", "")
        with haproxy(tmp_path / "without") as full:
            for _ in range(2_000):
                path = "/" + "/".join(chance.choices(SEGMENTS, k=chance.randrange(4)))
                headers = dict.fromkeys(chance.sample(HEADERS, chance.randrange(2)), "h2c") | {
                    "Host": chance.choice(("a", "a", "a", "A.:443", "b", "c", "d")),
                    "X-Forwarded-For": ", ".join(chance.sample(PEERS, chance.randint(1, 2))),
                    config.REQUEST_ID: str(chance.randrange(1_000)),
                }
                found = reply(short, path, headers)
                assert found[1:] == reply(full, path, headers)[1:], (path, headers)
                seen.add(found[:2])
    assert seen >= {(True, 200), *((False, each) for each in (200, 308, 400, 403, 404, 503))}


@pytest.mark.parametrize(
    ("is_stopping", "is_handing_over", "closed"),
    [
        (False, False, []),
        (True, False, ["HTTP/1.1"]),
        (False, True, ["HTTP/1.1", "HTTP/2.0"]),
        (True, True, ["HTTP/1.1", "HTTP/2.0"]),
    ],
)
def test_a_front_that_drains_keeps_http2_open_unless_its_address_moves(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_stopping: bool,
    is_handing_over: bool,
    closed: list[str],
) -> None:
    """httpx takes a GOAWAY before a response for a failure, and connects to the same host again."""
    monkeypatch.setattr(config, "SLOTS", 2)
    monkeypatch.setattr(config, "SLOT", ECHO.format(kind="reads") + ECHO.format(kind="writes"))
    front = SimpleNamespace(
        _instance=SimpleNamespace(is_stopping=is_stopping, is_handing_over=is_handing_over),
        _published=SimpleNamespace(thumbprint=""),
    )

    def closes(port: int, protocol: str) -> bool:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            headers = {"Host": "a", "X-Forwarded-For": "10.0.0.1", config.PROTOCOL_HEADER: protocol}
            connection.request("GET", "/", headers=headers)
            response = connection.getresponse()
            assert response.status == 200
            return config.CLOSE_HEADER in response.headers

    with haproxy(tmp_path / "front", **Front._entries_for(cast("Front", front), [])) as port:
        assert [each for each in ("HTTP/1.1", "HTTP/2.0") if closes(port, each)] == closed
