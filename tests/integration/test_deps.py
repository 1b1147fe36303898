"""Packages travel with programs, on real nodes that each have a directory of wheels."""

from __future__ import annotations

import shutil

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.wheels import only_wheels, write_runtime, write_wheel

pytestmark = pytest.mark.integration

AGENT = """
import os
import colour, msgspec, muster

class State(msgspec.Struct):
    coats: list[str] = []

class Paint(muster.Agent):
    state: State

    @muster.action
    def coat(self) -> list[str]:
        self.state.coats.append(f"{colour.VERSION} on {os.environ['MUSTER_NODE']}")
        return self.state.coats
"""

JOB = """#!/usr/bin/env python
import asyncio
import colour, muster

async def main():
    async with muster.connect() as cluster:
        print(colour.VERSION, await cluster.agent("paint").call("coat"))

asyncio.run(main())
"""


def test_packages_follow_versions_and_a_failover_needs_no_index(
    make_cluster, tmp_path, monkeypatch
):
    wheels = tmp_path / "wheels"
    write_runtime(wheels)
    write_wheel(wheels, "colour", "1")
    write_wheel(wheels, "colour", "2")
    for name, value in only_wheels(wheels).items():
        monkeypatch.setenv(name, value)
    app = tmp_path / "paint"
    app.mkdir()
    (app / "agent.py").write_text(AGENT)
    (app / "job").write_text(JOB)
    (app / "job").chmod(0o755)
    (app / "requirements.txt").write_text("colour==1")
    cluster = make_cluster(settings={"worker": {"wheel_dirs": ["/WHEELS"]}})
    for node in cluster.nodes:
        settings = node.config_path.read_text()
        node.config_path.write_text(settings.replace("/WHEELS", str(node.directory / "wheels")))
    first, home, spare = cluster.nodes
    shutil.copytree(wheels, home.directory / "wheels")
    with_workers(cluster)
    run = ("run", str(app), "--replace", "--deps", "--on", "n2,n3")

    assert "its packages cannot be installed" in muster(first, *run)
    wait_for(lambda: "no spare host" in muster(first, "ps"), IN_TIME_S, "there is no note")
    job = ("run", "--name", "job", "--once", "--on", "n2", "--deps", "--project", str(app), "./job")
    assert "1 ['1 on n2']" in muster(first, *job)

    with first.client(IN_TIME_S) as client:
        paint = client.agent("paint")
        (app / "requirements.txt").write_text("colour==2")
        muster(first, *run)
        assert paint.call("coat") == ["1 on n2", "2 on n2"]
        muster(first, "rollback", "paint", "--yes")
        assert paint.call("coat") == ["1 on n2", "1 on n2"]

        spare.kill_host()
        shutil.copytree(wheels, spare.directory / "wheels")
        spare.start_host()
        wait_for(lambda: "environment.ready" in spare.log(), IN_TIME_S, "n3 builds nothing")
        for source in (spare.directory / "wheels", *spare.directory.glob("*-environments/*/cache")):
            shutil.rmtree(source)
        home.worker.terminate()
        home.worker.wait(IN_TIME_S)
        assert paint.call("coat") == ["1 on n2", "1 on n2", "1 on n3"]
    assert not (first.directory / "worker-environments").exists()
