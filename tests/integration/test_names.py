"""A real daemon tells `dig` and Prometheus where a program runs, also after its port was taken."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.base.config.schema import DNS_PORT
from muster.node.commands.local_cluster import HTTP_PORT, LocalCluster, wait_for
from testkit.daemons import IN_TIME_S, answer_of, muster

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

PROMETHEUS = """
scrape_configs:
  - job_name: programs
    http_sd_configs:
      - url: http://{host}:{port}/targets
"""


@pytest.mark.skipif(
    not (shutil.which("dig") and shutil.which("promtool")),
    reason="needs dig and promtool (Debian: bind9-dnsutils, prometheus)",
)
def test_dig_and_prometheus_find_a_program(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    cluster = make_cluster(1)
    (node,) = cluster.nodes
    host = cluster.host(1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind((host, DNS_PORT))
        node.start_host()
        cluster.wait_for_leader()
        muster(node, "run", "--name", "web", "--port", "http=8000", "--", "sleep", "1000")
        problems = [problem.what for problem in answer_of(node, "status").problems]
        assert any("n1 answers no DNS questions" in what for what in problems)

    def dig(*argv: str) -> str:
        command = ["dig", "-p", str(DNS_PORT), f"@{host}", "+short", "+tries=1", *argv]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    wait_for(lambda: dig("web.muster.internal") == host, IN_TIME_S, "no address")
    assert dig("_http._tcp.web.muster.internal", "SRV", "+tcp") == (
        "0 1 8000 n1.host.muster.internal."
    )
    assert f"web.muster.internal  {host}" in muster(node, "names")
    config = tmp_path / "prometheus.yml"
    config.write_text(PROMETHEUS.format(host=host, port=HTTP_PORT))
    found = subprocess.run(
        ["promtool", "check", "service-discovery", "--timeout=5s", str(config), "programs"],
        capture_output=True,
        check=True,
    )
    (target,) = json.loads(found.stdout)
    assert target["labels"]["__address__"] == f"{host}:8000"
    assert target["discoveredLabels"]["__meta_muster_program"] == "web"
