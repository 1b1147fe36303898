"""Streams on real nodes, through each kind of client. The action goes on only once the test has
seen its first item."""

from __future__ import annotations

import json
import runpy
import shutil
import subprocess
import sys
from contextlib import aclosing

import anyio
import pytest

from integration.conftest import fresh_network
from muster import connect
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.api_shop import new_token
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("streams")]

SOURCE = """
import asyncio, os, pathlib
from collections.abc import AsyncIterator
import muster

class Source(muster.Agent):
    @muster.action(ends_with_call=True, timeout_s=600.0)
    async def talk(self, gate: str, fails: bool = False) -> AsyncIterator[str]:
        try:
            yield "one"
            while not os.path.exists(gate):
                await asyncio.sleep(0.01)
        finally:
            pathlib.Path(gate).write_text("passed")
        if fails:
            raise muster.Refused("tired", "no more")
        yield "two"

    @muster.action(read_only=True)
    async def large(self, gate: str) -> AsyncIterator[str]:
        yield "first"
        yield "x" * 2**21

    @muster.action(read_only=True)
    async def count(self) -> AsyncIterator[tuple[str, int]]:
        for number in range(1500):
            yield self.current.node, number
"""


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("streams") / "source.py"
    path.write_text(SOURCE)
    return path


@pytest.fixture(scope="module")
def node(file):
    with LocalCluster(file.parent / "c", 3, network=fresh_network(), has_api=True) as cluster:
        first = with_workers(cluster)
        muster(first, "run", str(file), "--replicas", "2", "--on", "n2,n3")
        first.wait_for_api()
        yield first


@pytest.fixture
def gate(tmp_path):
    return tmp_path / "gate"


def test_the_blocking_client_stays_with_one_instance_and_can_leave(node, file, gate):
    kind = runpy.run_path(str(file))["Source"]
    with node.client(IN_TIME_S) as client:
        items = list(client.agent("source").stream(kind.count))
        assert items == [(items[0][0], number) for number in range(1500)]
        assert next(client.agent("source").stream(kind.talk, str(gate))) == "one"
        wait_for(gate.exists, IN_TIME_S, "the action goes on")


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_the_async_client_streams_and_can_be_cancelled(node, gate, backend):
    async def main():
        async with connect(str(node.socket)) as client:
            source = client.agent("source")
            with anyio.CancelScope() as scope:
                async with aclosing(source.stream("talk", gate=str(gate))) as items:
                    async for _ in items:
                        scope.cancel()
            wait_for(gate.exists, IN_TIME_S, "the action goes on")
            assert [item async for item in source.stream("talk", gate=str(gate))] == ["one", "two"]
            assert [len(item) async for item in source.stream("large", gate="")] == [5, 2**21]

    anyio.run(main, backend=backend)


def test_muster_call_prints_items_as_they_come(node, gate):
    command = [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket)]
    command += ["call", "source", "talk", f"gate={gate}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout.read(3) == b"one"
        gate.touch()
        assert (process.stdout.read(), process.wait()) == (b"two\n", 0)
    done = subprocess.run([*command, "fails=true", "--json"], capture_output=True, check=False)
    assert json.loads(done.stdout.splitlines()[0]) == {"value": "one"}
    assert done.returncode == 1
    assert b"no more" in done.stderr


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl: apt-get install curl")
def test_curl_gets_lines_as_they_come(node, gate):
    header = gate.with_name("header")
    header.write_text(f"Authorization: Bearer {new_token(node, 'web', 'use', 'source')}")

    def curl(path="streams/source/talk", **params):
        command = ["curl", "-sSN", "--noproxy", "*", "--cacert", node.ca_file, "-H", f"@{header}"]
        command += [f"{node.api_url}/v1/{path}", "-d", json.dumps({"gate": str(gate), **params})]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                yield from (json.loads(line) for line in process.stdout if line.strip())
            finally:
                process.kill()

    assert next(curl()) == {"value": "one"}
    wait_for(gate.exists, IN_TIME_S, "the action goes on")
    assert list(curl()) == [{"value": "one"}, {"value": "two"}, {"done": True}]
    _, last = curl("streams/source/1/talk", fails=True)
    assert last["error"]["message"] == "no more"
    _, last = curl("streams/source/large")
    assert "an item of large has" in last["error"]["message"]
    assert next(curl("agents/source/talk"))["hint"] == "POST /v1/streams/source/talk"
    assert next(curl("streams/other/talk"))["code"] == "permission"
