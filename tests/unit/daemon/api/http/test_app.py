"""The HTTP application, called as a server would, in front of a fake daemon."""

from __future__ import annotations

import base64
import functools
import json
import math
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from muster.api.http import clients, openapi, streams
from muster.api.http.app import create_app
from muster.api.http.catalog import ROUTES
from muster.api.http.errors import STATUSES
from muster.api.http.values import to_json
from muster.base.world import TrioClock
from muster_protocol.control.connection import FORGOTTEN, UNAUTHENTICATED, Code, Failure
from muster_protocol.control.programs import CallResult, ProgramLogItem
from muster_protocol.control.store import KeyRow, KvResult, KvWatchItem
from testkit.fake_daemon import SILENCE, FakeDaemon, Stream, a_status, refusal

TOKEN = f"muster_{'a' * 48}_{'b' * 32}"
OTHER_TOKEN = f"muster_{'c' * 48}_{'b' * 32}"
ALL_ROUTES = [route for group in ROUTES.values() for route in group]
WRITTEN = KvResult(
    outcome="committed",
    revision=7,
    entry=KeyRow(key="k", value=b"", revision=7, created=7, version=1),
)

document = functools.cache(openapi.document)


class Answer:
    def __init__(self, messages: list[dict[str, Any]]) -> None:
        self.status = messages[0]["status"]
        self.headers = {name.decode(): value.decode() for name, value in messages[0]["headers"]}
        self.body = b"".join(message["body"] for message in messages[1:])

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class Api:
    def __init__(self, daemon: FakeDaemon) -> None:
        self.app = create_app(str(daemon.path), authority_pem="PEM")
        self.has_left = trio.Event()

    async def ask(
        self, call: str, body: bytes = b"", token: str = TOKEN, **headers: str
    ) -> Answer | Any:
        method, target = call.split(" ")
        path, _, query = target.partition("?")
        sent = ({"authorization": f"Bearer {token}"} if token else {}) | headers
        scope = {
            "type": "http",
            "method": method,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": [(key.replace("_", "-").encode(), sent[key].encode()) for key in sent],
            "client": ("192.0.2.1", 4711),
        }
        unread = [{"type": "http.request", "body": body}]
        messages = []

        async def receive() -> Any:
            if unread:
                return unread.pop()
            await self.has_left.wait()
            return {"type": "http.disconnect"}

        async def send(message: Any) -> None:
            messages.append(message)

        with trio.fail_after(60):
            await self.app(scope, receive, send)
        return Answer(messages) if messages else None


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[FakeDaemon]:
    with FakeDaemon(tmp_path / "s") as fake:
        yield fake


@pytest.fixture
async def api(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Api]:
    monkeypatch.setattr(openapi, "document", document)  # it takes longer than a test
    made = Api(daemon)
    async with made.app.router.lifespan_context(made.app):
        yield made


def are_closed(daemon: FakeDaemon) -> bool:
    """Whether all connections have ended. The first thread accepts them."""
    return not any(thread.is_alive() for thread in daemon._threads[1:])


async def until(condition: Any) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 (the fake daemon's threads have no events)
            await trio.sleep(0.002)


# --- tokens ---------------------------------------------------------------------------------------


async def test_no_route_asks_the_daemon_without_a_bearer_token(
    api: Api, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MUSTER_TOKEN", TOKEN)
    basic = "Basic " + base64.b64encode(f":{TOKEN}".encode()).decode()
    for route in ALL_ROUTES:
        for header in ("", "Bearer ", "Bearer guess", basic):
            answer = await api.ask(f"{route.call}?token={TOKEN}", token="", authorization=header)
            assert (answer.status, answer.json["code"]) == (401, "unauthenticated"), route.id
            assert answer.headers["www-authenticate"].startswith("Bearer")
    assert daemon.connections == 0
    assert (await api.ask("GET /v1/ca.pem", token="")).body == b"PEM"


async def test_a_token_that_the_daemon_refuses_gets_401(api: Api, daemon: FakeDaemon) -> None:
    daemon.greeting = Failure(0, Code.PERMISSION, "revoked", details={UNAUTHENTICATED: True})
    assert (await api.ask("GET /v1/status")).status == 401
    page = await api.ask("GET /")
    assert (page.status, page.headers["www-authenticate"][:5]) == (401, "Basic")


async def test_an_error_never_quotes_a_token(api: Api) -> None:
    for target in (f"/v1/{TOKEN}", f"/v1/status?{TOKEN}"):
        assert "a" * 48 not in (await api.ask(f"GET {target}")).body.decode()


async def test_only_so_many_clients_are_kept(
    api: Api, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clients, "CLIENTS_MAX", 1)
    daemon.answers("status", a_status())
    counts = []
    for token in (TOKEN, TOKEN, OTHER_TOKEN, TOKEN):
        await api.ask("GET /v1/status", token=token)
        counts.append(daemon.connections)
    assert counts == [2, 2, 4, 6]  # a new client has a connection for its hello, and one to keep


async def test_an_idle_connection_is_closed(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clients, "IDLE_TIMEOUT_S", 0.01)
    daemon.answers("status", a_status())
    kept = clients.Clients(str(daemon.path), TrioClock())
    client = await kept.get(TOKEN, "192.0.2.1")
    await client.call("status")
    assert not are_closed(daemon)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kept.close_idle)
        await until(lambda: are_closed(daemon))
        nursery.cancel_scope.cancel()


# --- errors ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outcome", "status", "fields"),
    [
        (
            CallResult(refusal="sold-out", why="no tea"),
            422,
            {"code": "refused", "reason": "sold-out"},
        ),
        (CallResult(refusal="failed", why="KeyError"), 422, {"reason": "failed"}),
        (CallResult(refusal="usage", why="no such action"), 400, {"code": "usage"}),
        (CallResult(refusal="not-found", why="no such job"), 404, {"code": "not-found"}),
        (CallResult(refusal="unknown-outcome", why="lost"), 504, {"code": "unknown-outcome"}),
        (refusal(Code.NOT_QUORATE, hint="wait"), 503, {"code": "not-quorate", "hint": "wait"}),
        (refusal(Code.TIMED_OUT), 503, {"code": "timed-out"}),
        (Failure(0, Code.UNKNOWN_OUTCOME, "old", details={FORGOTTEN: True}), 504, {}),
        (Failure(0, Code.PERMISSION, "no", details={"needs": "use:c"}), 403, {"needs": "use:c"}),
    ],
)
async def test_a_call_that_does_not_succeed_has_a_status_of_its_own(
    api: Api, daemon: FakeDaemon, outcome: Any, status: int, fields: dict[str, str]
) -> None:
    daemon.answers("programs.call", outcome)
    answer = await api.ask("POST /v1/agents/cart/anna/add", idempotency_key="1")
    assert answer.status == status
    assert answer.json.items() >= fields.items()
    assert ("retry-after" in answer.headers) == (status == 503)


@pytest.mark.parametrize("headers", [{}, {"idempotency_key": "1"}])
async def test_a_deferred_call_keeps_its_place(api: Api, daemon: FakeDaemon, headers: Any) -> None:
    deferral = CallResult(refusal="busy", why="all threads are busy", deferred=3)
    daemon.answers("programs.call", deferral, CallResult(value=7))
    answer = await api.ask("POST /v1/agents/cart/anna/add", **headers)
    assert (answer.status, answer.json) == (200, {"value": 7})
    first, second = daemon.params("programs.call")
    assert second.waited_s > first.waited_s
    assert not headers or (second.session, second.request) == (first.session, first.request)


def test_each_code_of_the_daemon_has_a_status() -> None:
    assert set(Code) <= set(STATUSES)


async def test_a_host_without_a_daemon_answers_503(api: Api, daemon: FakeDaemon) -> None:
    assert (await api.ask("GET /v1/status?x")).status == 400  # the daemon has accepted this token
    daemon.path.unlink()
    for token in (TOKEN, OTHER_TOKEN):
        answer = await api.ask("GET /v1/status", token=token)
        assert (answer.status, answer.json["code"]) == (503, "unavailable")


@pytest.mark.parametrize(
    ("call", "body", "headers", "status", "words"),
    [
        ("POST /v1/agents/c/add", b'{"a":' + b"[" * 300 + b"]" * 300 + b"}", {}, 400, "nested"),
        ("POST /v1/agents/c/add", b'{"a":' + b"[" * 100_000, {}, 400, "nested"),
        ("POST /v1/agents/c/add", b'{"a":' + b"9" * 30 + b"}", {}, 400, "too large"),
        ("POST /v1/agents/c/add", rb'{"a":"\ud800"}', {}, 400, "not valid"),
        ("POST /v1/agents/c/add", b'{"a":"\xff"}', {}, 400, "not valid"),
        ("POST /v1/agents/c/add", b"[]", {}, 400, "object"),
        ("POST /v1/agents/c/add", b" " * (2**20 + 1), {}, 413, "1048576"),
        ("POST /v1/agents/c%2Fanna/add", b"", {}, 400, "name"),
        ("POST /v1/agents/c/add?timeout_s=nan", b"", {}, 400, "timeout_s"),
        ("PUT /v1/keys/k", b"", {"content_length": "262145"}, 413, "262144"),
        ("PUT /v1/keys/%ff", b"", {}, 400, "UTF-8"),
        ("PUT /v1/keys/k?key=other", b"", {}, 400, "twice"),
        ("PUT /v1/keys/k?expected=3", b"", {}, 400, "no parameter 'expected'"),
        ("PUT /v1/keys/k", b"", {"if_match": "3"}, 400, 'such as "12"'),
        ("PUT /v1/keys/k", b"", {"if_match": '"3"', "if_none_match": "*"}, 400, "not both"),
        ("POST /v1/programs/p/stop", b'{"now":true}', {}, 400, "no body"),
        ("POST /v1/programs/p/restart", b"", {"idempotency_key": "1"}, 400, "no effect"),
        ("POST /v1/shared/n/increment", b"", {"idempotency_key": "1"}, 400, "no effect"),
        ("POST /v1/queues/q/jobs", b'{"id":"7"}', {"idempotency_key": "1"}, 400, "leave out"),
        ("PATCH /v1/keys/k", b"", {}, 405, "DELETE, GET, HEAD, PUT"),
        ("GET /v1/status/", b"", {}, 404, "no route"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_bad_input_is_refused_before_the_daemon_gets_it(
    api: Api, daemon: FakeDaemon, *, call: str, body: bytes, headers: Any, status: int, words: str
) -> None:
    answer = await api.ask(call, body, **headers)
    assert answer.status == status
    assert words in answer.json["message"]
    assert not daemon.requests


# --- names and values -----------------------------------------------------------------------------


async def test_names_may_have_slashes_and_any_character(api: Api, daemon: FakeDaemon) -> None:
    daemon.answers("kv.put", WRITTEN)
    daemon.answers("programs.call", CallResult())
    for path in ("a//b/", "a%2F..%2Fb", "%C3%A4%20%3F%25+", "a%0A"):
        await api.ask(f"PUT /v1/keys/{path}")
    assert [each.key for each in daemon.params("kv.put")] == ["a//b/", "a/../b", "ä ?%+", "a\n"]
    for path in ("c/add", "c/a/b/add", "c/a%2Fb/add"):
        await api.ask(f"POST /v1/agents/{path}", b'{"timeout_s": 1}')
    sent = [(each.name, each.action, each.params) for each in daemon.params("programs.call")]
    assert sent == [(name, "add", {"timeout_s": 1}) for name in ("c", "c/a/b", "c/a/b")]


LEAVES = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=3)
    | st.binary(max_size=3)
)
VALUES = st.recursive(
    LEAVES | st.builds(msgspec.msgpack.Ext, st.just(5), st.binary(max_size=3)),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(LEAVES | st.tuples(LEAVES), inner, max_size=3)
    ),
    max_leaves=6,
)


@settings(max_examples=25, derandomize=True)
@given(VALUES)
def test_each_value_of_an_agent_becomes_strict_json(value: Any) -> None:
    json.loads(to_json(CallResult(value=value)), parse_constant=pytest.fail)


def test_values_that_json_lacks_have_a_documented_form() -> None:
    value = {1: b"\xff", None: math.nan, (1, "a"): 2**64 - 1}
    assert json.loads(to_json(value)) == {"1": "/w==", "null": None, '[1,"a"]': 2**64 - 1}


# --- idempotency ----------------------------------------------------------------------------------


async def test_a_session_follows_from_the_token_the_key_and_the_request(
    api: Api, daemon: FakeDaemon
) -> None:
    daemon.answers("programs.call", CallResult())

    async def session(
        at: Api = api, path: str = "c/k/add", body: bytes = b'{"a":1,"b":2}', **more: str
    ) -> str:
        await at.ask(f"POST /v1/agents/{path}", body, **{"idempotency_key": "1"} | more)
        return daemon.params("programs.call")[-1].session

    first = await session()
    other_host = Api(daemon)
    async with other_host.app.router.lifespan_context(other_host.app):
        assert await session(other_host, "c/k/add?timeout_s=3", b'{"b": 2, "a": 1}') == first
    others = {
        await session(token=OTHER_TOKEN),
        await session(idempotency_key="2"),
        await session(path="c/other/add"),
        await session(path="c/k/remove"),
        await session(body=b'{"a":1,"b":3}'),
    }
    assert len(others - {first}) == 5


# --- streams and waits ----------------------------------------------------------------------------


async def test_a_stream_has_a_status_for_an_early_error_and_a_line_for_a_late_one(
    api: Api, daemon: FakeDaemon
) -> None:
    first = KvWatchItem(revision=3)
    lost = KvWatchItem(revision=9, forgotten=True)
    daemon.answers("kv.watch", refusal(Code.PERMISSION), Stream([first, lost]), Stream([first]))
    assert (await api.ask("GET /v1/watch")).status == 403
    for code in ("compacted", "unavailable"):
        answer = await api.ask("GET /v1/watch?after=3")
        begin, end = map(json.loads, filter(None, answer.body.splitlines()))  # without heartbeats
        assert (answer.status, begin) == (200, {"revision": 3, "changes": []})
        assert end["error"]["code"] == code


@pytest.mark.slow
async def test_a_quiet_stream_has_heartbeats(
    api: Api, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "START_TIMEOUT_S", 0.001)
    monkeypatch.setattr(streams, "HEARTBEAT_INTERVAL_S", 0.001)
    daemon.answers("events", SILENCE)

    async def expect(pattern: bytes, **headers: str) -> None:
        answer = await api.ask("GET /v1/events/stream?duration_s=2", **headers)
        assert re.fullmatch(pattern, answer.body), answer.body[:200]

    await expect(rb"\n\n+")
    await expect(rb"(: keep-alive\n\n)+event: end\ndata: {}\n\n", accept="text/event-stream")


async def test_a_stream_has_no_heartbeats_while_its_daemon_is_frozen(
    api: Api, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client then resumes on another host."""
    for name in ("START_TIMEOUT_S", "HEARTBEAT_INTERVAL_S", "PROBE_TIMEOUT_S"):
        monkeypatch.setattr(streams, name, 0.001)
    daemon.answers("events", SILENCE)
    daemon.answers("version", SILENCE)
    answer = await api.ask("GET /v1/events/stream?duration_s=0.2")
    assert answer.body in (b"", b"\n")  # one comes with the status


@pytest.mark.parametrize(
    ("accept", "media_type"),
    [
        ("*/*", "application/x-ndjson"),
        ("application/json, Text/Event-Stream; charset=utf-8", "text/event-stream"),
        ("text/event-stream;q=0", "application/x-ndjson"),
        ("text/event-stream;q=0.5, application/x-ndjson", "application/x-ndjson"),
        ("text/event-stream;q=x, application/x-ndjson;q=0.9", "text/event-stream"),
    ],
)
def test_a_stream_has_the_format_that_its_client_prefers(accept: str, media_type: str) -> None:
    assert streams.format_for(accept).media_type == media_type


@pytest.mark.parametrize("call", ["POST /v1/queues/q/take", "GET /v1/watch"])
async def test_a_client_that_leaves_ends_its_request(
    api: Api, daemon: FakeDaemon, call: str
) -> None:
    daemon.answers("programs.call", SILENCE)
    daemon.answers("kv.watch", SILENCE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(api.ask, call)
        await until(lambda: daemon.requests)
        api.has_left.set()
    await until(lambda: are_closed(daemon))


async def test_a_busy_lock_is_a_conflict_whatever_the_text(api: Api, daemon: FakeDaemon) -> None:
    busy = Failure(0, Code.TIMED_OUT, "it is taken", details={"busy": True})
    daemon.answers("locks.take", busy, refusal(Code.TIMED_OUT, "others have the lock, perhaps"))
    call = f"PUT /v1/leases/{'1' * 32}/locks/a"
    assert [(await api.ask(call)).status for _ in range(2)] == [409, 503]


async def test_a_wait_for_a_lock_ends_with_its_request(api: Api, daemon: FakeDaemon) -> None:
    daemon.answers("locks.take", refusal(Code.NOT_FOUND, "this lease has ended"))
    await api.ask(f"PUT /v1/leases/{'1' * 32}/locks/a")
    assert [params.ends_with_request for params in daemon.params("locks.take")] == [True]


async def test_events_name_their_charset(api: Api, daemon: FakeDaemon) -> None:
    item = ProgramLogItem(wall=0.0, node="n1", copy="0", epoch=1, text="Köln")
    daemon.answers("programs.logs", Stream([item]))
    reply = await api.ask("GET /v1/programs/web/logs/stream", accept="text/event-stream")
    assert reply.headers["content-type"] == "text/event-stream; charset=utf-8"


async def test_an_item_stays_one_line_for_splitlines(api: Api, daemon: FakeDaemon) -> None:
    item = ProgramLogItem(wall=0.0, node="n1", copy="0", epoch=1, text="a\x85Å\u2028\\\u2029")
    daemon.answers("programs.logs", Stream([item]))
    lines = (await api.ask("GET /v1/programs/web/logs/stream")).body.decode().splitlines()
    assert json.loads(lines[0])["text"] == item.text


async def test_a_line_of_output_names_its_instance(api: Api, daemon: FakeDaemon) -> None:
    item = ProgramLogItem(wall=0.0, node="n1", copy="0", epoch=1, text="copy")
    daemon.answers("programs.logs", Stream([item]))
    (line,) = (await api.ask("GET /v1/programs/web/logs")).json["lines"]
    streamed = (await api.ask("GET /v1/programs/web/logs/stream")).body.splitlines()[0]
    assert line == json.loads(streamed)
    assert (line["instance"], line["text"]) == ("0", "copy")
    assert line.keys() == document()["components"]["schemas"]["ProgramLogItem"]["properties"].keys()


# --- the document and the manual ------------------------------------------------------------------


def test_the_document_and_the_manual_have_each_route() -> None:
    manual = (Path(__file__).parents[5] / "docs/reference/http-api.md").read_text()
    assert len({route.id for route in ALL_ROUTES}) == len(ALL_ROUTES)
    for route in ALL_ROUTES:
        path = route.path.replace(":path", "")
        assert document()["paths"][path][route.method.lower()]["operationId"] == route.id
        assert f"`{route.method} {path}`" in manual


def test_the_parameters_of_the_path_come_first_and_in_its_order() -> None:
    """Generators make positional arguments of them."""
    for path, operations in document()["paths"].items():
        names = re.findall(r"{(\w+)}", path)
        for operation in operations.values():
            assert [each["name"] for each in operation.get("parameters", ())][: len(names)] == names


def test_generators_can_name_each_value_of_an_enum() -> None:
    def check(schema: dict[str, Any]) -> dict[str, Any]:
        names = schema.get("x-enum-varnames", schema.get("enum", ()))
        assert all(str(name)[:1].isalnum() for name in names), schema
        return schema

    json.loads(json.dumps(document()), object_hook=check)


def test_only_a_volume_has_copies() -> None:
    schemas = document()["components"]["schemas"]
    older = [
        name for name in schemas if re.search(r'["`]cop(y|ies)["`]', json.dumps(schemas[name]))
    ]
    assert older == ["DataRules", "DeclaredRules"]
