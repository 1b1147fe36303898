"""The processes of agents follow their programs, on real nodes."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from muster import OutcomeUnknown, Refused
from muster.client.errors import Failed
from muster.node.commands.dev_control import Request
from muster.node.commands.dev_hosts import Hosts
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.store.leases import LEASE_S
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = pytest.mark.integration

CHAT = """
import asyncio, logging, os, pathlib, time
import muster

HERE = pathlib.Path(os.environ["HERE"])
(HERE / f"{os.environ['MUSTER_NODE']}.{os.getpid()}.pid").touch()
while (HERE / "slow").exists():
    time.sleep(0.05)  # a slow import, until the test ends it
MODEL = (HERE / "model").read_text()

class Chat(muster.Agent):
    keyed = True

    @muster.action
    def model(self) -> str:
        logging.getLogger(__name__).info("somebody asks")
        return MODEL

    @muster.action
    def refuse(self) -> None:
        raise muster.Refused("closed", "not today")

    @muster.action(timeout_s=300.0)
    async def think(self, for_s: float) -> str:
        (HERE / "begun").touch()
        await asyncio.sleep(for_s)
        return MODEL
"""


def test_the_process_of_an_agent_follows_its_program(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    file, model, slow = (tmp_path / name for name in ("chat.py", "model", "slow"))
    file.write_text(CHAT)
    cluster = make_cluster()
    first = with_workers(cluster)
    run = ("run", str(file), "--on", "n2,n3", "--env", f"HERE={tmp_path}", "--stop-after", "1m")

    def imports() -> list[tuple[str, int]]:
        found = (each.name.split(".") for each in tmp_path.glob("*.pid"))
        return [(node, int(pid)) for node, pid, _ in found]

    with first.client(IN_TIME_S) as client, ThreadPoolExecutor() as pool:
        anna = client.agent("chat", "anna")
        assert "FileNotFoundError" in muster(first, *run, code=1)
        with pytest.raises(Failed, match=r"chat does not run: .*FileNotFoundError"):
            anna.call("model")

        model.write_text("one")
        slow.touch()
        muster(first, *run, "--replace", "--detach")
        wait_for(lambda: "loading on n2 (" in muster(first, "ps"), IN_TIME_S, "ps does not say so")
        slow.unlink()
        assert anna.call("model") == "one"
        assert "] info: somebody asks" in muster(first, "logs", "chat")

        with pytest.raises(Refused) as refused:
            anna.call("refuse")
        assert ".Refused: not today" in traceback.format_exception_only(refused.value)[0]
        with pytest.raises(OutcomeUnknown) as unknown:
            anna.call("think", for_s=1.0, timeout_s=0.5)
        assert ".OutcomeUnknown: " in traceback.format_exception_only(unknown.value)[0]

        model.write_text("two")
        muster(first, *run, "--replace")
        assert anna.call("model") == "two"
        muster(first, "stop", "chat")
        assert {node for node, _ in imports()} == {"n2", "n3"}
        assert not [pid for _, pid in imports() if psutil.pid_exists(pid)]

        muster(first, "start", "chat")
        (tmp_path / "begun").unlink()
        answer = pool.submit(anna.call, "think", for_s=LEASE_S + 0.5)
        wait_for((tmp_path / "begun").exists, IN_TIME_S, "the action does not begin")
        Hosts(cluster).handle(Request("stop", []))
        assert answer.result() == "two"
