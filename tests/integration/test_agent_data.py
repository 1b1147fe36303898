"""A class with many entries is imported, limited, migrated and removed, on real nodes."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from muster import Refused
from muster.node.commands.local_cluster import LocalCluster, ask, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = pytest.mark.integration

CHAT = """
import asyncio, os, pathlib
import muster

class Chat(muster.Agent, expire_after_s=86_400):
    keyed = True
    entry_schema = str

    def migrate_entry(self, old):
        return old["text"]

    @muster.action
    def say(self) -> None:
        self.entries["new"] = "hello"

    @muster.action(timeout_s=300.0)
    async def wait(self) -> None:
        flag = pathlib.Path(os.environ["FLAG"])
        flag.touch()
        while flag.exists():
            await asyncio.sleep(0.05)
"""


def test_the_data_of_a_class_come_and_go(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    code, file, flag = (tmp_path / name for name in ("chat.py", "chat.jsonl", "flag"))
    code.write_text(CHAT)
    counts = {"large": 3_000} | dict.fromkeys(map(str, range(100)), 50)
    agents = {key: {str(n): {"text": "x" * 400} for n in range(counts[key])} for key in counts}
    agents["bad"] = {"0": {}}
    lines = (json.dumps({"key": key, "state": {}, "entries": agents[key]}) for key in agents)
    file.write_text("\n".join(lines))
    cluster = make_cluster()
    with_workers(cluster)
    leader = cluster.wait_for_leader()
    node = next(each for each in cluster.nodes if each is not leader)
    run = ("run", str(code), "--on", node.name, "--env", f"FLAG={flag}", "--stop-after", "5m")
    muster(node, *run)
    muster(node, "stop", "chat")
    assert "imported 102 agents" in muster(node, "state", "import", "chat", str(file))
    assert "skipped 102 agents" in muster(node, "state", "import", "chat", str(file), code=8)
    *exported, _ = muster(node, "state", "export", "chat").splitlines()
    assert {each["key"]: each["entries"] for each in map(json.loads, exported)} == agents

    muster(node, *run, "--replace", "--quota", "1M")
    count, _, largest, *_ = muster(node, "state", "list", "chat").splitlines()
    assert "102 last saved by other code" in count
    assert largest.split()[-3:] == ["3000", "1.4", "MiB"]
    migrated = muster(node, "state", "migrate", "chat", code=1)
    assert "101 agents up to date, 1 remaining" in migrated
    assert "chat/bad: migrate_entry" in migrated
    wait_for(lambda: "the quota of chat" in str(ask(node, "status")), IN_TIME_S, "no problem")

    with node.client(IN_TIME_S) as client, ThreadPoolExecutor() as pool:
        with pytest.raises(Refused, match=r"quota of 1\.0 MiB"):
            client.agent("chat", "1").call("say")
        try:
            pool.submit(client.agent("chat", "1").call, "wait")  # it holds up the removal
            wait_for(flag.exists, IN_TIME_S, "the action does not begin")
            with leader.client(IN_TIME_S) as other:
                other.programs.remove("chat")
            assert "its removal is under way" in muster(node, "state", "list")
            leader.kill_host()
        finally:
            flag.unlink(missing_ok=True)
    wait_for(
        lambda: (usage := ask(node, "states.usage")) and not usage.programs,
        IN_TIME_S,
        "the next leader does not finish the removal",
    )
