"""Calls beyond the 64 MiB of chunks, on real nodes that fail meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import os
import runpy
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import psutil
import pytest

from hostkit.disks import Disk
from muster import Client, Forbidden, Refused, connect
from muster.node.commands.local_cluster import wait_for
from muster_protocol.agents import chunks
from muster_protocol.limits import BLOB_RESERVE_BYTES
from testkit.api_shop import new_token
from testkit.blobs import server_of, transient_bytes
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

MODEL = """
import msgspec, muster, numpy as np
from collections.abc import AsyncIterator
from numpy.typing import NDArray

class Count(msgspec.Struct):
    calls: int = 0

class Model(muster.Agent):
    state: Count

    @muster.action
    def negate(self, x: NDArray[np.int64]) -> tuple[int, NDArray[np.int64]]:
        self.state.calls += 1
        x *= -1
        return self.state.calls, x

    @muster.action
    async def relay(self, x: NDArray[np.int64]) -> NDArray[np.int64]:
        return (await self.cluster.agent("model").call(Model.negate, x))[1]

    @muster.action
    def make(self, size: int) -> bytes:
        return bytes(size)

    @muster.action(read_only=True)
    def read(self, size: int) -> bytes:
        return bytes(size)

    @muster.action(timeout_s=600.0)
    async def batches(self, count: int, size: int) -> AsyncIterator[NDArray[np.int64]]:
        reused = np.arange(size // 8)
        for _ in range(count):
            yield reused
            reused += 1

    @muster.action(read_only=True)
    async def token(self) -> str:
        return self.cluster._blobs.target.token
"""

SIZE = 80 * 2**20


@pytest.fixture
def array():
    return np.arange(SIZE // 8)


def deploy(node, directory, *options):
    file = directory / "model.py"
    file.write_text(MODEL)
    muster(node, "run", str(file), *options)
    return runpy.run_path(str(file))["Model"]


def bytes_read_by_daemons(cluster):
    return sum(psutil.Process(node.pid).io_counters().read_chars for node in cluster.nodes)


def test_a_call_is_done_once_although_hosts_fail_in_mid_transfer(make_cluster, tmp_path, array):
    cluster = make_cluster(has_api=True)
    first = with_workers(cluster)
    kind = deploy(first, tmp_path, "--on", "n2,n3")
    first.wait_for_api()
    token = new_token(first, "web", "use", "model")

    async def from_afar():
        async with connect(first.api_url, token=token) as remote:
            return await remote.agent("model", timeout_s=IN_TIME_S).call(kind.relay, array)

    before = bytes_read_by_daemons(cluster)
    assert np.array_equal(asyncio.run(from_afar()), -array)
    with first.client(IN_TIME_S) as client:
        batches = client.agent("model", timeout_s=IN_TIME_S).stream(kind.batches, 2, SIZE)
        assert [np.array_equal(each, array + n) for n, each in enumerate(batches)] == [True, True]
    assert bytes_read_by_daemons(cluster) - before < SIZE / 4
    wait_for(lambda: not transient_bytes(*cluster.nodes), IN_TIME_S, "a blob is left")
    (host,) = filter(server_of, cluster.nodes[1:])

    def restart_sender():
        first.kill()
        server_of(host).resume()
        first.start()

    with first.client(IN_TIME_S) as client, ThreadPoolExecutor() as pool:
        model = client.agent("model", timeout_s=200.0)
        check_rights(client, model, host)
        for count, fault in enumerate((restart_sender, host.kill_host), 2):
            cluster.wait_for_leader()
            wait_for(lambda: not transient_bytes(first), IN_TIME_S, "a blob is left")
            server_of(host).suspend()
            call = pool.submit(model.call, kind.negate, array)
            wait_for(lambda: transient_bytes(first), IN_TIME_S, "nothing is sent")
            fault()
            assert call.result()[0] == count
            assert np.array_equal(call.result()[1], -array)
            del call  # its array holds a blob


def check_rights(client, model, host):
    """An agent fetches no foreign blob for a caller, and its token is for blobs alone."""
    foreign = client._blobs.put("bank", [b"secret"])
    with pytest.raises(Refused, match="not one of model"):
        model.call(chunks.FETCH, id="0" * 32, ref=foreign.ref)
    foreign.release()
    with Client(str(host.socket), token=model.call("token")) as agent, pytest.raises(Forbidden):
        agent.kv.get("colour")


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small disk")
def test_a_full_disk_refuses_with_both_sizes_and_loses_no_reply(make_cluster, tmp_path, array):
    cluster = make_cluster()
    state = cluster.nodes[1].directory / "state"
    with contextlib.closing(Disk(state, BLOB_RESERVE_BYTES + SIZE // 2)):
        kind = deploy(with_workers(cluster), tmp_path, "--on", "n2")
        sizes = r"does not fit: it needs 80 MiB, and n2 has [\d.]+ \w+ left"
        for node in cluster.nodes[:2]:
            with node.client(IN_TIME_S) as client:
                model = client.agent("model", timeout_s=IN_TIME_S)
                with pytest.raises(Refused, match=f"the argument {sizes}"):
                    model.call(kind.negate, array)
                with pytest.raises(Refused, match=f"the answer {sizes}"):
                    model.call(kind.read, SIZE)
        with client:
            assert len(model.call(kind.make, SIZE)) == SIZE
            assert model.call(kind.negate, array[::2])[0] == 1
        assert "disk.low" not in cluster.nodes[1].log()
