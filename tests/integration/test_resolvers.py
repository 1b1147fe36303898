"""The settings of docs/programs/resolvers-and-proxies.md: their programs accept them, and HAProxy
finds a service that has moved."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from hostkit.network import can_make_namespaces, lan, nodes_on
from muster.node.commands.local_cluster import wait_for
from testkit import resolvers
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
]

SERVICE = """
import http.server, os
class Node(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(os.environ["MUSTER_NODE"].encode())
http.server.HTTPServer(("", 8000), Node).serve_forever()
"""


def checked(directory: Path, name: str, *command: str) -> list[str]:
    """A command line that checks the manual's settings for this file."""
    file = directory / Path(name).name
    file.write_text(resolvers.setting(name))
    return [word.format(file) for word in command]


CHECKS: dict[str, Callable[[Path], list[str]]] = {
    "haproxy": lambda directory: resolvers.haproxy(directory, "-c"),
    "nginx": lambda directory: resolvers.nginx(directory, "-t"),
    "dnsmasq": lambda directory: checked(
        directory, "/etc/dnsmasq.d/muster.conf", "dnsmasq", "--test", "--conf-file={}"
    ),
    "unbound-checkconf": lambda directory: checked(
        directory, "/etc/unbound/unbound.conf.d/muster.conf", "unbound-checkconf", "{}"
    ),
}


@pytest.mark.parametrize("program", CHECKS)
def test_programs_accept_the_settings_of_the_manual(program: str, tmp_path: Path) -> None:
    if why := resolvers.missing(program):
        pytest.skip(why)
    done = subprocess.run(
        CHECKS[program](tmp_path), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr.lower()


@pytest.mark.thorough
@pytest.mark.skipif(bool(resolvers.missing("haproxy")), reason=resolvers.missing("haproxy"))
def test_haproxy_leads_to_a_service_that_has_moved(tmp_path: Path) -> None:
    def ask() -> str:
        """The node that answers."""
        url = "http://127.0.0.1:8090/"
        with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=IN_TIME_S) as answer:
            return str(answer.read().decode())
        return ""

    with lan(f"muster-{os.getpid()}", 3) as network, nodes_on(network, tmp_path) as cluster:
        first = with_workers(cluster)
        service = ("--port", "http=8000", "--", sys.executable, "-c", SERVICE)
        muster(first, "run", "--name", "web", *service)
        command = resolvers.haproxy(tmp_path, "-db")
        with resolvers.running(network.prefix(1), command, tmp_path / "haproxy"), network.at(1):
            before = wait_for(ask, IN_TIME_S, "HAProxy does not find the service")
            to = next(node.name for node in cluster.nodes if node.name != before)
            muster(first, "move", "web", "--to", to)
            assert ask() == to
