"""A failure is followed over three hosts, within the rights of each caller."""

from __future__ import annotations

import json

import pytest

from muster import Client, Refused
from muster.api.http.errors import describe
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit import traced_agents
from testkit.api_shop import new_token
from testkit.daemons import IN_TIME_S, muster

pytestmark = pytest.mark.integration


def test_a_failure_is_followed_by_its_id(shared_hosts: LocalCluster) -> None:
    node = shared_hosts.nodes[0]
    tokens = {role: new_token(node, role, role, "chat") for role in ("use", "deploy")}
    for kind, host in (("Chat", "n1"), ("Tools", "n2"), ("Mails", "n3")):
        options = ("--name", kind.lower(), "--on", host, "--module", f"traced_agents:{kind}")
        muster(node, "run", *options, traced_agents.__file__)

    def fail(client: Client) -> Refused:
        with pytest.raises(Refused) as raised:
            client.agent("chat", "anna").call("say", tool="saw")
        return raised.value

    def logs(id_: str, *more: str) -> str:
        return muster(node, "logs", "--call", id_, *more)

    with node.client(IN_TIME_S) as client:
        error = fail(client)
        id_ = error.trace_id
        assert describe(error).trace_id == id_
        assert "in run" in str(describe(error).traceback)
        job = next(client.queue("mails").work())
        try:
            int(job.data)
        except ValueError as invalid:
            job.failed(invalid)
        with pytest.raises(Refused) as failed:
            client.queue("mails").result(job.id)
        assert job.trace_id == failed.value.trace_id == id_
        assert "int(job.data)" in failed.value.remote_traceback

    printed = muster(node, "call", "chat/bert", "say", "tool=axe", code=1)
    assert all(part in printed for part in ("In tools:", "In chat/bert:", "muster logs --call "))
    streamed = muster(node, "call", "chat/bert", "words", code=1)
    assert "in words" in streamed
    assert f"muster logs --call {streamed[:16]}" in streamed

    expected = (
        f"n1 chat  [key=anna call={id_}] info: asking",
        f"n2 tools  [call={id_}] looking for saw",
        f"n2 tools  [call={id_}] KeyError: 'saw'",
        f"n3 mails  [call={id_}] warning: job.failed",
    )
    wait_for(lambda: all(map(logs(id_).__contains__, expected)), IN_TIME_S, "lines are missing")
    items = [json.loads(line) for line in logs(id_, "--json").splitlines()]
    assert items == sorted(items, key=lambda item: item["wall"])
    fields = {(item["key"], item["trace_id"], item["text"]) for item in items}
    assert {("anna", id_, "info: asking"), ("", id_, "looking for saw")} <= fields
    assert "looking for saw" in logs(id_, "tools", "-q").splitlines()
    assert "16 hex digits" in muster(node, "logs", "--call", "anna", code=2)

    with Client(str(node.socket), token=tokens["use"], timeout_s=IN_TIME_S) as user:
        error = fail(user)
        assert (len(error.trace_id), error.remote_traceback) == (16, "")
    with Client(str(node.socket), token=tokens["deploy"], timeout_s=IN_TIME_S) as deployer:
        shown = fail(deployer).remote_traceback
        assert ("in say" in shown, "in run" in shown) == (True, False)
        assert {item.program for item in deployer.programs.trace(id_)} == {"chat"}
