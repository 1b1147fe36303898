"""The HTTP API of two real hosts, as the standard library's client sees it."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import ssl
import time
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.api_shop import new_token, start_shop
from testkit.daemons import IN_TIME_S, muster

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("http-api")]


class Answer(NamedTuple):
    status: int
    body: Any
    headers: http.client.HTTPMessage


class Api(NamedTuple):
    node: LocalNode
    token: str

    @contextlib.contextmanager
    def connect(self, call: str, body: Any = None, **headers: str) -> Iterator[Any]:
        """Send a request, and yield its connection."""
        context = ssl.create_default_context(cafile=self.node.ca_file)
        address = self.node.api_url.removeprefix("https://")
        method, path = call.split(" ")
        sent = {"authorization": f"Bearer {self.token}"}
        sent |= {name.replace("_", "-"): value for name, value in headers.items()}
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        connection = http.client.HTTPSConnection(address, context=context, timeout=IN_TIME_S)
        with contextlib.closing(connection):
            connection.request(method, path, data, sent)
            yield connection

    def __call__(self, call: str, body: Any = None, **headers: str) -> Answer:
        with self.connect(call, body, **headers) as connection, connection.getresponse() as got:
            is_json = got.headers["Content-Type"] == "application/json"
            return Answer(got.status, json.load(got) if is_json else got.read(), got.headers)

    def ok(self, call: str, body: Any = None, **headers: str) -> Any:
        answer = self(call, body, **headers)
        assert answer.status in (200, 201), answer.body
        return answer.body

    @contextlib.contextmanager
    def lines(self, path: str) -> Iterator[Iterator[Any]]:
        with self.connect(f"GET {path}") as connection, connection.getresponse() as got:
            assert got.status == 200, got.read()
            yield (json.loads(line) for line in got if line.strip())


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Api]]:
    directory = tmp_path_factory.mktemp("api")
    network = fresh_network()
    with LocalCluster(directory / "c", 2, founders=1, has_api=True, network=network) as cluster:
        token = new_token(start_shop(cluster, directory), "all", "admin")
        yield [Api(node, token) for node in cluster.nodes]


@pytest.fixture
def api(hosts: list[Api]) -> Api:
    return hosts[0]


def test_a_call_counts_once_for_each_idempotency_key_on_any_host(hosts: list[Api]) -> None:
    first, second = hosts
    for path, once in (("cart/a/b%20%C3%A4/add", ["tea"]), ("counter/add", 1)):
        for host in (first, second, first):
            assert host.ok(f"POST /v1/agents/{path}", idempotency_key="1") == {"value": once}
    assert second.ok("GET /v1/states/cart/a%2Fb%20%C3%A4")["state"] == {"items": ["tea"]}
    other = Api(first.node, new_token(first.node, "other", "use"))
    assert other.ok("POST /v1/agents/counter/add", idempotency_key="1") == {"value": 2}
    assert first.ok("POST /v1/agents/counter/add") == {"value": 3}


def test_an_idempotency_key_needs_the_name_of_one_of_several_instances(hosts: list[Api]) -> None:
    first, second = hosts
    source = first.node.cluster.directory.parent / "counter.py"
    muster(first.node, "run", "--name", "pair", "--replicas", "2", str(source))
    refused = first("POST /v1/agents/pair/add", idempotency_key="1")
    assert (refused.status, "several instances" in refused.body["message"]) == (400, True)
    for host in (first, second):
        assert host.ok("POST /v1/agents/pair/1/add", idempotency_key="1") == {"value": 1}


def test_refusals_and_odd_replies_of_an_agent_get_their_statuses(api: Api) -> None:
    refused = api("POST /v1/agents/cart/x/add", {"item": "gold"})
    assert (refused.status, refused.body["reason"]) == (422, "sold-out")
    assert api("POST /v1/agents/cart/x/add", {"item": 1}).status == 400
    assert api("POST /v1/agents/cart/x/nothing").status == 400
    assert api("POST /v1/agents/nobody/add").status == 404
    odd = {"1": "/w==", "null": None, "[1,2]": 2**64 - 1}
    assert api.ok("POST /v1/agents/cart/x/odd") == {"value": odd}
    for action in ("huge", "surrogate", "fail"):
        assert api(f"POST /v1/agents/cart/x/{action}").status in (400, 422), action


def test_a_consumer_works_a_queue(hosts: list[Api]) -> None:
    first, second = hosts
    job = {"data": {"to": "anna"}, "kind": "mail"}
    ids = [host.ok("POST /v1/queues/mails/jobs", job, idempotency_key="1")["id"] for host in hosts]
    assert ids[0] == ids[1]
    path = f"/v1/queues/mails/jobs/{ids[0]}"

    def take(host: Api, **headers: str) -> dict[str, str]:
        (taken,) = host.ok("POST /v1/queues/mails/take", **headers)["jobs"]
        assert taken["data"] == job["data"]
        assert taken["trace_id"]
        return {"receipt": taken["receipt"]}

    released = take(first, idempotency_key="t")
    assert take(second, idempotency_key="t") == released
    first.ok(f"POST {path}/release", released)
    failed = take(first)
    second.ok(f"POST {path}/extend", failed)
    second.ok(f"POST {path}/failed", {**failed, "error": "no route", "delay_s": 0})
    assert first.ok(f"GET {path}")["error"] == "no route"
    last = take(second)
    assert [first(f"POST {path}/{verb}", failed).status for verb in ("extend", "done")] == [409] * 2
    for host in hosts:
        host.ok(f"POST {path}/done", {**last, "result": [1]})
    assert first.ok(f"GET {path}?wait_s=5").items() >= {"state": "done", "result": [1]}.items()
    assert first.ok("GET /v1/queues/mails")["counts"]["done"] == 1
    assert first("GET /v1/queues/mails/jobs/other").status == 404
    assert first("POST /v1/queues/counter/take").status == 400


def test_a_consumer_takes_a_job_of_a_megabyte(api: Api) -> None:
    document = "ä" * 2**19
    with api.node.client() as client:
        id_ = client.queue("mails").put(document, kind="large")
    (job,) = api.ok("POST /v1/queues/mails/take", {"kinds": ["large"]})["jobs"]
    assert job["data"] == document
    api.ok(f"POST /v1/queues/mails/jobs/{id_}/done", {"receipt": job["receipt"]})
    api.ok("POST /v1/queues/mails/jobs", {"data": "x" * 1_040_000, "kind": "large"})
    with api.node.client() as client, next(client.queue("mails").work("large")) as taken:
        assert taken.data == "x" * 1_040_000


def test_a_consumer_that_has_left_gets_no_job(api: Api) -> None:
    with api.connect("POST /v1/queues/mails/take", {"kinds": ["late"], "wait_s": 60}):
        time.sleep(0.3)  # nothing shows that a call waits, or has been cancelled
    time.sleep(0.3)
    api.ok("POST /v1/queues/mails/jobs", {"kind": "late"})
    (job,) = api.ok("POST /v1/queues/mails/take", {"kinds": ["late"]})["jobs"]
    assert job["tries"] == 1


def test_keys_have_raw_values_revisions_transactions_and_watches(hosts: list[Api]) -> None:
    api, other = hosts
    key = "k/ä ?%/b"
    path = f"/v1/keys/{quote(key)}"
    created = api(f"PUT {path}", b"\xff\0", if_none_match="*", idempotency_key="1")
    again = other.ok(f"PUT {path}", b"\xff\0", if_none_match="*", idempotency_key="1")
    assert again == created.body | {"repeated": True}
    assert api(f"PUT {path}", b"", if_none_match="*").status == 412
    got = other(f"GET {path}")
    assert (got.body, got.headers["ETag"]) == (b"\xff\0", created.headers["ETag"])
    page = api.ok("GET /v1/keys?prefix=k/")
    assert [(e["key"], e["value"], e["encoding"]) for e in page["entries"]] == [
        (key, "/wA=", "base64")
    ]
    api.ok(f"PUT {path}", b"red", if_match=got.headers["ETag"])
    assert api(f"DELETE {path}", if_match=got.headers["ETag"]).status == 412
    swap = {
        "conditions": [{"key": key, "field": "value", "operand": "red"}],
        "then": [{"op": "put", "key": "k/new", "value": "on"}, {"op": "delete", "key": key}],
    }
    outcomes = [api.ok("POST /v1/transactions", swap, idempotency_key=k) for k in "112"]
    assert [outcome["succeeded"] for outcome in outcomes] == [True, True, False]
    assert api(f"GET {path}").status == 404
    with other.lines(f"/v1/watch?prefix=k/&after={page['revision']}&duration_s=5") as lines:
        changes = [change for line in lines for change in line["changes"]]
    seen = {(each["key"], each["entry"] and each["entry"]["value"]) for each in changes}
    assert (len(changes), seen) == (3, {(key, "red"), ("k/new", "on"), (key, None)})


def test_shared_data_has_four_types(api: Api) -> None:
    api.ok("POST /v1/shared/s/set/add", {"elements": ["b", "a", "c"]})
    api.ok("POST /v1/shared/s/set/remove", {"elements": ["c"]})
    api.ok("POST /v1/shared/s/map/update", {"fields": {"a": "1"}})
    api.ok("POST /v1/shared/s/value/set", {"value": "on"})
    api.ok("POST /v1/shared/s/counter/increment", {"amount": -2})
    keys = [row["key"] for row in api.ok("GET /v1/shared?prefix=s/")["keys"]]
    assert [api.ok(f"GET /v1/shared/{key}")["value"] for key in keys] == [
        -2, {"a": "1"}, ["a", "b"], "on",
    ]  # fmt: skip
    api.ok("DELETE /v1/shared/s/set")
    assert api("GET /v1/shared/s/set").status == 404


def test_a_lock_has_one_holder(hosts: list[Api]) -> None:
    api, other = hosts
    first, second = (f"/v1/leases/{host.ok('POST /v1/leases')['lease']}" for host in hosts)
    token = api.ok(f"PUT {first}/locks/a/b")["token"]
    assert other(f"PUT {second}/locks/a/b").status == 409
    assert [lock["name"] for lock in api.ok("GET /v1/locks")["locks"]] == ["a/b"]
    other.ok(f"POST {first}/renew")
    api.ok(f"DELETE {first}/locks/a/b")
    assert other.ok(f"PUT {second}/locks/a/b", {"wait_s": 5})["token"] > token
    other.ok(f"DELETE {second}")
    assert api(f"POST {second}/renew").status == 404


def test_a_program_is_declared_changed_rolled_back_and_removed(api: Api) -> None:
    def declare(word: str) -> Any:
        task = {"command": ["/bin/sh", "-c", f"echo {word}; exec sleep 600"]}
        return api.ok("PUT /v1/programs/web", {"program": {"task": task}})

    assert declare("one")["outcome"] == "created"
    with api.lines("/v1/programs/web/logs/stream") as lines:
        assert any(line["text"] == "one" for line in lines)
        assert declare("two")["outcome"] == "changed"
        assert any(line["text"] == "two" for line in lines)
    assert "two" in [line["text"] for line in api.ok("GET /v1/programs/web/logs")["lines"]]
    history = api.ok("GET /v1/programs/web/history")["declarations"]
    assert "all" in history[0]["user"]
    api.ok("POST /v1/programs/web/rollback", {"to": history[0]["number"]})
    program = api.ok("GET /v1/programs/web")["program"]
    assert "echo one" in program["task"]["command"][2]
    assert api.ok("PUT /v1/programs/web", {"program": program})["outcome"] == "unchanged"
    for verb in ("restart", "stop", "start"):
        api.ok(f"POST /v1/programs/web/{verb}")
    api.ok("DELETE /v1/programs/web")
    wait_for(lambda: api("GET /v1/programs/web").status == 404, IN_TIME_S, "it is still there")
    assert any(event["subject"] == "web" for event in api.ok("GET /v1/events")["events"])


def test_a_limited_token_sees_only_its_names_until_it_is_revoked(api: Api) -> None:
    limited = Api(api.node, new_token(api.node, "shop", "use", "cart*"))
    assert limited.ok("GET /v1/whoami")["grants"] == ["use:cart*"]
    assert [row["name"] for row in limited.ok("GET /v1/programs")["programs"]] == ["cart"]
    refused = limited("POST /v1/agents/counter/add")
    assert (refused.status, refused.body["needs"]) == (403, "use:counter")
    assert limited("GET /v1/programs/cart/logs/stream").status == 403
    assert b"counter" in api.ok("GET /")
    basic = "Basic " + base64.b64encode(f"me:{limited.token}".encode()).decode()
    page = limited.ok("GET /", authorization=basic)
    assert (b">cart<" in page, b"counter" in page) == (True, False)
    with limited.lines("/v1/watch?prefix=cart") as lines:
        next(lines)
        muster(api.node, "token", "revoke", "shop")
        assert [line["error"]["code"] for line in lines] == ["unauthenticated"]
    assert [limited(call).status for call in ("GET /", "GET /v1/status")] == [401, 401]
