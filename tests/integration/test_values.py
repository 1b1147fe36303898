"""Arrays and large values on real nodes, through each kind of client."""

from __future__ import annotations

import asyncio
import json
import os
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from integration.test_http_api import Api
from muster import Client, Forbidden, UsageError, connect
from muster.node.commands.local_cluster import wait_for
from testkit import releases
from testkit.api_shop import new_token
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

MODEL = """
import asyncio, os, pathlib
import numpy as np
from numpy.typing import NDArray
import muster

Vector = NDArray[np.float32]

class Model(muster.Agent):
    @muster.action
    async def double(self, x: Vector) -> Vector:
        return 2 * x

    @muster.action
    async def relay(self, x: Vector) -> Vector:
        return await self.cluster.agent("model").call(Model.double, x)

    @muster.action
    def zeros(self) -> Vector:
        return np.zeros(300_000, "float32")

    @muster.action(read_only=True, timeout_s=300.0)
    async def hang_once(self, x: Vector, note: str) -> Vector:
        if not os.path.exists(note):
            pathlib.Path(note).write_text(os.environ["MUSTER_NODE"])
            await asyncio.sleep(300)
        return x
"""

ARRAY = np.arange(1_000_000, dtype="float32")


def test_arrays_reach_instances_from_each_client_and_survive_a_host(make_cluster, tmp_path):
    cluster = make_cluster(has_api=True)
    first = with_workers(cluster)
    file = tmp_path / "model.py"
    file.write_text(MODEL)
    kind = runpy.run_path(str(file))["Model"]
    muster(first, "run", str(file), "--replicas", "2", "--on", "n2,n3")
    first.wait_for_api()
    token = new_token(first, "web", "use", "model")

    check_json(first, token)
    asyncio.run(check_remote(first, token, kind))
    check_earlier_release(first, tmp_path)
    with first.client(IN_TIME_S) as client, ThreadPoolExecutor() as pool:
        model = client.agent("model", timeout_s=200.0)
        assert [each["data"] for each in model.call_all("zeros").values()] == [bytes(1_200_000)] * 2
        largest = np.arange(2**24, dtype="float32")
        assert np.array_equal(model.call(kind.double, largest), 2 * largest)
        files = [each for each in first.directory.rglob("*") if each.is_file()]
        assert not any(ARRAY[100:200].tobytes() in each.read_bytes() for each in files)

        note = tmp_path / "note"
        call = pool.submit(model.call, kind.hang_once, ARRAY, str(note))
        host = wait_for(lambda: note.exists() and note.read_text(), IN_TIME_S, "not begun")
        next(node for node in cluster.nodes if node.name == host).kill_host()
        assert np.array_equal(model.call(kind.double, ARRAY), 2 * ARRAY)
        assert np.array_equal(call.result(), ARRAY)


def check_json(node, token):
    assert json.loads(muster(node, "call", "model", "double", "x=[[1, 2.5]]")) == [[2, 5]]
    assert len(json.loads(muster(node, "call", "model", "zeros", "--json"))["value"]) == 300_000
    api = Api(node, token)
    assert api("POST /v1/agents/model/double", {"x": [[1, 2.5]]}).body == {"value": [[2, 5]]}
    assert api("POST /v1/agents/model/double", {"x": [[1], []]}).status == 400
    assert "and 1044480 fit" in str(api("POST /v1/agents/model/zeros").body)


async def check_remote(node, token, kind):
    async with connect(node.api_url, token=token) as cluster:
        model = cluster.agent("model")
        replies = await asyncio.gather(*(model.call(kind.relay, ARRAY + n) for n in range(6)))
        doubled = await model.call_all(kind.double, ARRAY)
    assert [each["data"] for each in doubled.values()] == [(2 * ARRAY).tobytes()] * 2
    assert all(np.array_equal(reply, 2 * (ARRAY + n)) for n, reply in enumerate(replies))
    with Client(node.api_url, token=token) as client:
        assert np.array_equal(client.agent("model", "1").call(kind.double, ARRAY), 2 * ARRAY)
        with pytest.raises(Forbidden):
            client.agent("other").call(kind.double, ARRAY)


def check_earlier_release(node, directory):
    without_chunks = "0.3.0"
    earlier = releases.environment(releases.unpack(without_chunks, directory / "earlier"))
    script = f"import muster; muster.Client({str(node.socket)!r}).agent('model').call('zeros')"
    done = subprocess.run(
        [sys.executable, "-c", script], env=os.environ | earlier, capture_output=True, text=True
    )
    assert "Refused: the answer would have 12" in done.stderr
    file = directory / "old.py"
    file.write_text("import muster\nclass Old(muster.Agent): pass\n")
    muster(node, "run", str(file), "--on", "n1", "--env", f"PYTHONPATH={earlier['PYTHONPATH']}")
    with node.client(IN_TIME_S) as client, pytest.raises(UsageError, match="an earlier release"):
        client.agent("old").call("add", data=ARRAY)
    without_blobs = releases.environment(releases.unpack("0.4.0", directory / "chunks"))
    path = f"PYTHONPATH={without_blobs['PYTHONPATH']}"
    muster(
        node, "run", str(directory / "model.py"), "--name", "chunked", "--on", "n1", "--env", path
    )
    with node.client(IN_TIME_S) as client:
        assert client.agent("chunked").call("double", x=ARRAY)["data"] == (2 * ARRAY).tobytes()
        with pytest.raises(UsageError, match="an earlier release"):
            client.agent("chunked").call("double", x=np.tile(ARRAY, 20))
    subprocess.run([sys.executable, "-c", script], env=os.environ | without_blobs, check=True)


BLOBS = """
import muster, pydantic
from annotated_types import MaxLen
from typing import Annotated

class Blob(pydantic.BaseModel):
    data: bytes

class Blobs(muster.Agent):
    @muster.action
    async def size(self, x: Blob, odd: Annotated[int, MaxLen(1)] = 0) -> int:
        return len(x.data)

    @muster.action
    async def sizes(self, x: Blob):
        yield len(x.data)
"""


def test_text_for_the_bytes_of_a_model_is_base64_only_in_json(make_cluster, tmp_path):
    node = with_workers(make_cluster(size=1, has_api=True))
    (tmp_path / "blobs.py").write_text(BLOBS)
    muster(node, "run", str(tmp_path / "blobs.py"))
    node.wait_for_api()
    api = Api(node, new_token(node, "web", "use", "blobs"))
    blob = {"data": "AP8="}
    assert api("POST /v1/agents/blobs/size", {"x": blob}).body == {"value": 2}
    assert api("POST /v1/agents/blobs/size", {"x": blob}, idempotency_key="a").body == {"value": 2}
    assert b'{"value":2}' in api("POST /v1/streams/blobs/sizes", {"x": blob}).body
    assert muster(node, "call", "blobs", "size", f"x={json.dumps(blob)}").strip() == "2"
    with Client(node.api_url, token=api.token) as client:
        assert client.agent("blobs").call("size", x=blob, odd=1) == 4
    warning = "size.odd is not checked"
    wait_for(lambda: warning in muster(node, "logs", "blobs"), IN_TIME_S, "no warning is logged")
