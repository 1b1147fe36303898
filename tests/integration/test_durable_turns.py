"""Durable turns and queries through the CLI and HTTP, on two real hosts. n2 has no vote."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from integration.conftest import fresh_network
from integration.test_http_api import Api
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.programs.agent_names import shard_of
from testkit.api_shop import new_token
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.file_systems import public_directory

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("durable-turns")]

SHOP = '''
import asyncio, pathlib
from collections.abc import AsyncIterator
import msgspec, muster

FOLDER = pathlib.Path({folder!r})

async def pay(what: str) -> int:
    """Fails while the file `what` exists, or once if that is empty. Returns its attempt."""
    with open(FOLDER / "ledger", "a+") as ledger:
        print(what, muster.step_key(), file=ledger)
        ledger.seek(0)
        count = ledger.read().split().count(what)
    if (file := FOLDER / what).exists():
        if not file.read_text():
            file.unlink()
        raise ConnectionError("status 429")
    return count

class State(msgspec.Struct):
    status: str = "new"
    count: int = 0

class Shop(muster.Agent):
    keyed = True
    state: State

    @muster.action(durable=True, retries=1)
    async def refund(self, amount: int = 1) -> int:
        await muster.step("pay", pay, f"pay-{{self.key}}")
        await muster.step("mail", pay, f"mail-{{self.key}}")
        self.state.count += amount
        return self.state.count

    @muster.action(durable=True)
    async def say(self) -> AsyncIterator[str]:
        yield "Dear "
        yield "draft " if (FOLDER / f"say-{{self.key}}").exists() else "customer"
        await asyncio.sleep(0.3)
        await muster.step("say", pay, f"say-{{self.key}}")

    @muster.action
    def set(self, status: str) -> int:
        self.state.status = status
        self.state.count += 1
        return self.state.count

    @muster.action(exclusive=True, timeout_s=300)
    async def wait(self) -> None:
        (FOLDER / f"waits-{{self.key}}").touch()
        while (FOLDER / f"hold-{{self.key}}").exists():
            await asyncio.sleep(0.05)
'''


class Site:
    def __init__(self, cluster, folder):
        self.voter, self.other = cluster.nodes
        self.folder = folder
        self.api = Api(self.other, new_token(self.voter, "all", "admin"))

    def run(self, line, code=0):
        return muster(self.other, *line.split(), code=code)

    def keys(self, what):
        lines = map(str.split, (self.folder / "ledger").read_text().splitlines())
        return [key for name, key in lines if name == what]


@pytest.fixture(scope="module")
def site():
    with (
        public_directory() as directory,
        LocalCluster(
            Path(directory, "c"), 2, founders=1, has_api=True, network=fresh_network()
        ) as cluster,
    ):
        path = Path(directory)
        (folder := path / "outside").mkdir()
        folder.chmod(0o777)
        (path / "shop.py").write_text(SHOP.format(folder=str(folder)))
        muster(with_workers(cluster), "run", str(path / "shop.py"), "--stop-after", "5m")
        yield Site(cluster, folder)


def test_one_id_is_one_turn_for_the_command_line_python_and_http(site):
    assert site.run("call shop/a refund amount=5 --request-id r1") == "5\n"
    with site.voter.client() as client:
        assert client.agent("shop", "a").request("r1").call("refund", amount=5) == 5
    call = "POST /v1/agents/shop/a/refund"
    assert site.api.ok(call, {"amount": 5}, Idempotency_Key="r1") == {"value": 5}
    reused = site.api(call, {"amount": 6}, Idempotency_Key="r1")
    assert reused.body["reason"] == "request-reused"
    assert "other arguments" in site.run("call shop/a refund amount=6 --request-id r1", code=1)
    assert len(site.keys("pay-a")) == 1
    assert site.run("state entries shop/a") == ""
    shown = json.loads(site.run("state show shop/a --json"))
    assert (shown["entries"], shown["timers"]) == (0, [])


def test_the_idempotency_key_of_other_actions_keeps_its_rules(site):
    call = "POST /v1/agents/shop/b/set"
    counts = [site.api.ok(call, {"status": s}, Idempotency_Key="k")["value"] for s in "xxy"]
    assert counts == [1, 1, 2]
    assert "needs durable=True" in site.run("call shop/b set status=x --request-id k", code=2)
    assert "one instance" in site.run("call shop refund --request-id k --all", code=2)


def test_a_parked_turn_is_listed_alerted_shown_and_retried(site):
    (site.folder / "mail-c").write_text("down")
    assert "perhaps done: mail; done: pay" in site.run("call shop/c refund --request-id r", code=1)
    assert "its turn refund amount=1 is parked" in site.run("state list shop --failed")
    rows = [line.split() for line in site.run("state show shop/c --steps").splitlines()]
    assert ["pay", "done", *site.keys("pay-c")] in rows
    assert ["mail", "perhaps", "done", site.keys("mail-c")[0]] in rows

    def is_a_problem():
        with site.voter.client() as client:
            return "(parked turns: 1)" in repr(client.call("status"))

    wait_for(is_a_problem, IN_TIME_S, "the parked turn is no problem")
    (site.folder / "mail-c").unlink()
    site.run("state retry shop")
    assert site.run("call shop/c refund --request-id r") == "1\n"
    assert (len(site.keys("pay-c")), len(set(site.keys("mail-c")))) == (1, 1)
    wait_for(lambda: not is_a_problem(), IN_TIME_S, "the problem stays")


def test_a_backup_keeps_receipts_and_parked_turns(site):
    (site.folder / "mail-g").write_text("down")
    site.run(f"run {site.folder.parent}/shop.py --name vault")
    site.run("call vault/f refund --request-id r")
    site.run("call vault/g refund --request-id r", code=1)
    site.run(f"backup {site.folder.parent}/backups")
    site.run("rm vault")
    site.run(f"restore {site.folder.parent}/backups --only vault")
    (site.folder / "mail-g").unlink()
    site.run("start vault")
    site.run("state retry vault")
    for key in "fg":
        assert site.run(f"call vault/{key} refund --request-id r") == "1\n"
        assert (len(site.keys(f"pay-{key}")), len(set(site.keys(f"mail-{key}")))) == (1, 1)
    site.run("rm vault")


def test_a_turn_cannot_run_on_two_instances(site):
    (file := site.folder.parent / "single.py").write_text(
        SHOP.format(folder=str(site.folder)).replace("keyed = True", "")
    )
    site.run(f"run {file} --name pair --replicas 2")
    assert "name one" in site.run("call pair refund --request-id r", code=2)
    assert site.run("call pair/1 refund --request-id r") == "1\n"
    site.run("rm pair")
    assert "remove --when-alone keep" in site.run(f"run {file} --when-alone keep", code=1)
    site.run("rm single")


def test_a_stream_says_what_to_discard_on_the_command_line_and_as_events(site):
    (site.folder / "say-d").touch()
    lines = site.run("call shop/d say --request-id r --json").splitlines()
    expected = [{"value": "Dear "}, {"value": "draft "}, {"rewind": 1}, {"value": "customer"}]
    assert [*map(json.loads, lines)] == expected

    (site.folder / "say-e").touch()
    restart = 'event: restart\ndata: {"restart":true}'
    dear, draft, customer = (f'data: {{"value":"{t}"}}' for t in ("Dear ", "draft ", "customer"))
    answer = [restart, dear, customer, 'event: end\ndata: {"done":true}', ""]
    for events in ([restart, dear, draft, *answer], answer):
        headers = {"Idempotency_Key": "r", "accept": "text/event-stream"}
        body = site.api.ok("POST /v1/streams/shop/e/say", {}, **headers).decode()
        assert [each for each in body.split("\n\n") if not each.startswith(":")] == events


def test_a_host_without_a_vote_answers_queries(site):
    for key, status in (("t1", "open"), ("t2", "done"), ("t3", "open"), ("t3", "open")):
        site.run(f"call shop/{key} set status={status}")
    listed = site.run("state list shop --where status=open --where count=2").splitlines()
    assert [line.split()[0] for line in listed] == ["1", "AGENT", "shop/t3"]
    for node in (site.voter, site.other):
        with node.client() as client:
            found = client.states("shop", where={"status": "open"})
        assert [each.key for each in found] == ["t1", "t3"]
    body = site.api.ok("POST /v1/queries/shop", {"where": {"status": "done"}})
    match, end = (json.loads(line) for line in body.splitlines() if line)
    assert (match["key"], match["state"], end["done"]) == (
        "t2",
        {"status": "done", "count": 1},
        True,
    )
    assert "muster state migrate shop" in site.run("state list shop --where tier=1", code=8)
    assert "shop/t2" in site.run("state list shop --where tier=1 --default tier=1")
    assert site.api("POST /v1/queries/nobody", {}).status == 404
    viewer = Api(site.other, new_token(site.voter, "viewer", "view"))
    assert viewer("POST /v1/queries/shop", {}).status == 403


def test_a_deployment_serves_the_other_keys_of_a_shard_while_a_long_turn_finishes(site):
    neighbour = next(key for key in map(str, range(9_999)) if shard_of(key) == shard_of("long"))
    (hold := site.folder / "hold-long").touch()
    with site.voter.client() as client, ThreadPoolExecutor(2) as pool:
        try:
            long = pool.submit(client.agent("shop", "long", timeout_s=200).call, "wait")
            wait_for((site.folder / "waits-long").exists, IN_TIME_S, "the turn has not begun")
            restarted = pool.submit(site.run, "restart shop")
            wait_for(lambda: "stopping" in site.run("ps shop"), IN_TIME_S, "no shard stops")
            for _ in range(20):
                client.agent("shop", neighbour, timeout_s=10).call("wait")
                time.sleep(0.3)  # the calls go on for longer than the shard's first hold
            assert not long.done()
        finally:
            hold.unlink()
        long.result()
        restarted.result()
