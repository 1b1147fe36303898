"""Resources on real nodes. A file that each load appends to is the judge."""

from __future__ import annotations

import psutil
import pytest

from muster.client.errors import Failed
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster

pytestmark = pytest.mark.integration

MODEL = """
import ctypes, os, pathlib, time
import muster

HERE = pathlib.Path(os.environ["HERE"])
NODE = os.environ["MUSTER_NODE"]
VERSION = {version!r}

def note(what):
    with open(HERE / "ledger", "a") as ledger:
        print(what, VERSION, NODE, os.getpid(), file=ledger)

class Model(muster.Agent):
    keyed = {keyed}

    @muster.resource
    def model(self):
        note("load")
        while (HERE / "slow").exists() or VERSION == "hangs":
            time.sleep(0.05)
        if VERSION == "missing":
            open("model.onnx")
        if VERSION == "imports":
            import absent
        if VERSION == "killed":
            os.kill(os.getpid(), 9)
        if VERSION == "blocks":  # with the GIL, for longer than the watchdog allows an action
            ctypes.PyDLL(None).sleep(8)
        yield VERSION
        note("close")

    @muster.action(read_only=True, timeout_s=2.0 if VERSION == "blocks" else 30.0)
    def version(self) -> str:
        return self.model
"""


class Model:
    def __init__(self, node, directory, *, name="model", keyed=False):
        self._name = name
        self._node = node
        self._directory = directory
        self._keyed = keyed

    def run(self, version, *options, code=0):
        file = self._directory / "model.py"
        file.write_text(MODEL.format(version=version, keyed=self._keyed))
        here = f"HERE={self._directory}"
        run = ("run", str(file), "--name", self._name, "--replace")
        return muster(self._node, *run, "--env", here, *options, code=code)

    def noted(self, what, version):
        """The node and the process of each such line."""
        rows = map(str.split, (self._directory / "ledger").read_text().splitlines())
        return sorted((row[2], int(row[3])) for row in rows if row[:2] == [what, version])


def test_calls_pass_over_an_instance_that_loads(shared_hosts, tmp_path):
    first = shared_hosts.nodes[0]
    model = Model(first, tmp_path)
    model.run("one", "--replicas", "2")
    assert len(model.noted("load", "one")) == 2, "three hosts check it, and two run it"

    (tmp_path / "slow").touch()
    model.run("two", "--replicas", "2", "--detach")
    wait_for(lambda: model.noted("load", "two"), IN_TIME_S, "it does not load")
    wait_for(lambda: "loading" in muster(first, "ps"), IN_TIME_S, "ps does not say so")
    for node in shared_hosts.nodes:
        with node.client(IN_TIME_S) as client:
            assert [client.agent("model").call("version") for _ in range(5)] == ["one"] * 5
    (tmp_path / "slow").unlink()
    wait_for(lambda: len(model.noted("load", "two")) == 2, IN_TIME_S, "the rollout stands still")
    assert model.noted("close", "one") == model.noted("load", "one")
    assert not [pid for _, pid in model.noted("load", "one") if psutil.pid_exists(pid)]
    assert "--replace has reset --replicas" in model.run("two", "--detach")


def test_a_version_that_does_not_load_is_rolled_back(shared_host, tmp_path):
    first = shared_host
    model = Model(first, tmp_path)
    assert 'open("model.onnx")' in model.run("missing", code=1)
    wait_for(lambda: "model.onnx" in muster(first, "status"), IN_TIME_S, "the status is silent")
    assert "HEALTHY" not in muster(first, "status")
    with first.client(IN_TIME_S) as client:
        with pytest.raises(Failed, match="it did not load: resource model: FileNotFoundError"):
            client.agent("model", timeout_s=120.0).call("version")
        model.run("one")
        for version, options, why in (
            ("imports", (), "'absent': muster run --deps installs"),
            ("killed", (), "signal 9: it did not load"),
            ("hangs", ("--healthy-within", "3s"), "not healthy within 3 s: loading"),
        ):
            output = model.run(version, *options, code=1)
            assert why in output
            assert "was rolled back" in output
            assert client.agent("model").call("version") == "one"
    model.run("blocks")


def test_one_shard_tries_a_new_version_first(shared_host, tmp_path):
    first = shared_host
    model = Model(first, tmp_path, name="models", keyed=True)
    model.run("one")
    assert len(model.noted("load", "one")) == 1
    assert "was rolled back" in model.run("missing", code=1)
    assert not model.noted("close", "one"), "the other shards run on"
    model.run("two")
    assert len(model.noted("load", "two")) == 1
    assert muster(first, "call", "models/anna", "version").strip() == "two"
