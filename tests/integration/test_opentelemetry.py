"""Traces of three real hosts, as the stock SDK exports them to an OTLP receiver.

The agent `shop` and the pool are set up by variables. The queue has no SDK.
"""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys

import httpx
import pytest
from httpx_sse import connect_sse

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.agents.planned import RETRY
from testkit import agents_with_spans
from testkit.api_shop import new_token
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.otlp import REMOTE_PARENT, Receiver

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("opentelemetry")]

SECRET = "open sesame"
NEVER_MS = 3_600_000

SET_UP = """
import sys, muster
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer("test")
"""

WEB = """
import asyncio, fastapi, httpx
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor

app = fastapi.FastAPI()
FastAPIInstrumentor.instrument_app(app)

@app.post("/orders")
async def order(item: str = fastapi.Body()) -> str:
    async with muster.connect() as cluster:
        return await cluster.agent("shop", timeout_s=90).call("order", item=item)

async def main():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        print((await client.post("http://localhost/orders", json=SECRET)).json())

asyncio.run(main())
"""

CONSUMER = """
sent = []

def send(job):
    tracer.start_span("in consumer").end()
    sent.append(job)

muster.Client().queue("mails").consume(send, until=lambda: sent)
"""

PROBE = """
import muster
from fastapi import FastAPI

class Probe(muster.Agent):
    @muster.action
    def origin(self) -> str:
        return FastAPI.__module__
"""

AGENT = """
class Own(muster.Agent):
    @muster.action
    def hello(self) -> str:
        print("hello")
        return self.current.w3c_trace_id
"""


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as receiver:
        yield receiver
    assert not any(SECRET.encode() in body for body in receiver.bodies)


def as_options(variables):
    return [f"--env={name}={value}" for name, value in variables.items()]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, receiver):
    directory = tmp_path_factory.mktemp("otel")
    with LocalCluster(directory, 3, has_api=True, network=fresh_network()) as cluster:
        node = with_workers(cluster)
        for kind, options in (("Shop", as_options(receiver.variables("shop"))), ("Mails", [])):
            module = ("--name", kind.lower(), "--module", f"agents_with_spans:{kind}")
            muster(node, "run", *module, *options, "--on", "n2,n3", agents_with_spans.__file__)
        node.wait_for_api()
        yield cluster


@pytest.fixture(scope="module")
def api(cluster):
    node = cluster.nodes[0]
    with httpx.Client(
        base_url=node.api_url,
        headers={"Authorization": f"Bearer {new_token(node, 'all', 'admin')}"},
        verify=ssl.create_default_context(cafile=node.ca_file),
        timeout=IN_TIME_S,
        trust_env=False,
    ) as client:
        yield client


@pytest.fixture
def run(cluster, receiver):
    """Runs a client that has the SDK, and returns what it prints."""

    def run(service, code):
        socket = {"MUSTER_SOCKET": str(cluster.nodes[0].socket)}
        done = subprocess.run(
            [sys.executable, "-P", "-c", f"{SET_UP}\nSECRET = {SECRET!r}\n{code}"],
            env=os.environ | receiver.variables(service) | socket,
            stdout=subprocess.PIPE, text=True, check=True, timeout=2 * IN_TIME_S,
        )  # fmt: skip
        return done.stdout.strip()

    return run


def in_span(code):
    """A client's code inside a span named `root`. It prints the trace's id."""
    lines = [*code.strip().splitlines(), 'print(f"{root.context.trace_id:032x}")']
    start = 'with tracer.start_as_current_span("root") as root, muster.Client() as cluster:'
    return "\n    ".join([start, *lines])


def outline(path):
    return [(span.service, span.kind, span.name) for span in path]


def traced(flags="01"):
    w3c_id = os.urandom(16).hex()
    return w3c_id, {"traceparent": f"00-{w3c_id}-{REMOTE_PARENT}-{flags}", "tracestate": "a=1"}


def wait_for_line(node, id_, text):
    def lines():
        with node.client(IN_TIME_S) as client:
            return [item for item in client.programs.trace(id_) if text in item.text]

    return wait_for(lines, IN_TIME_S, f"no line has {text}")[0]


def node_of(node, name):
    with node.client(IN_TIME_S) as client:
        running = (each for each in client.programs.get(name).copies if each.state == "running")
        return next((each.node for each in running), "")


def test_fastapi_agent_queue_and_consumer_are_one_trace(cluster, receiver, run):
    w3c_id = run("web", WEB)
    run("consumer", CONSUMER)
    path = receiver.path_to("in consumer", w3c_id)
    assert outline(span for span in path[:-1] if span.kind != "INTERNAL") == [
        ("web", "SERVER", "POST /orders"),
        ("web", "CLIENT", "shop/order"),
        ("shop", "SERVER", "shop/order"),
        ("shop", "CLIENT", "mails/put"),
        ("consumer", "CONSUMER", "process mails"),
    ]
    assert receiver.path_to("in thread", w3c_id)[-2] == path[-4]
    assert {span.trace for span in receiver.spans if span.service == "consumer"} == {w3c_id}

    node = cluster.nodes[0]
    trace_id = wait_for_line(node, w3c_id, "an order").trace_id
    assert path[-2].attributes["muster.trace_id"] == trace_id
    for id_ in (w3c_id, trace_id):
        assert f"[call={trace_id}] an order" in muster(node, "logs", "--call", id_)


def test_streams_large_calls_and_calls_to_all_continue_the_trace(receiver, run):
    code = """
shop = cluster.agent("shop", timeout_s=90)
assert [*shop.stream("words", words=[SECRET, "x" * 2_000_000])][0] == SECRET
assert f"{root.context.trace_id:032x}" in shop.call_all("count").popitem()[1]
"""
    w3c_id = run("script", in_span(code))
    for own, action in (("in stream", "shop/words"), ("in plain", "shop/count")):
        assert outline(receiver.path_to(own, w3c_id))[1:-1] == [
            ("script", "CLIENT", action),
            ("shop", "SERVER", action),
        ]


def test_http_passes_the_context_to_agents_and_jobs(cluster, receiver, api):
    unsampled_id, headers = traced("00")
    assert api.post("/v1/agents/shop/count", headers=headers).json()["value"].endswith("-00")

    w3c_id, headers = traced()
    reply = api.post("/v1/agents/shop/order", json={"item": SECRET}, headers=headers)
    assert reply.json() == {"value": w3c_id, "w3c_trace_id": w3c_id}
    (job,) = api.post("/v1/queues/mails/take").json()["jobs"]
    api.post(f"/v1/queues/mails/jobs/{job['id']}/done", json={"receipt": job["receipt"]})
    order, put = receiver.path_to("mails/put", w3c_id)
    assert (job["traceparent"], job["tracestate"]) == (f"00-{w3c_id}-{put.id}-01", "a=1")
    assert (order.state, job["trace_id"]) == ("a=1", reply.headers["Muster-Trace-Id"])
    assert unsampled_id not in {span.trace for span in receiver.spans}

    error = api.post("/v1/agents/shop/fail", json={"item": SECRET}, headers=headers).json()
    assert error["w3c_trace_id"] == w3c_id
    assert receiver.path_to("shop/fail", w3c_id)[0].has_failed
    assert wait_for_line(cluster.nodes[0], w3c_id, "KeyError").trace_id == error["trace_id"]

    malformed = {"traceparent": headers["traceparent"] + "-"}
    reply = api.post("/v1/agents/shop/count", headers=malformed)
    assert (reply.status_code, w3c_id in reply.text) == (200, False)


def test_a_stock_client_reads_server_sent_events(receiver, api):
    def events(method, path, **options):
        with connect_sse(api, method, path, **options) as source:
            return [(event.event, event.json()) for event in source.iter_sse()]

    w3c_id, headers = traced()
    word = "a\n\ndata: \r\u2028ü"
    path = "/v1/streams/shop/words"
    assert events("POST", path, json={"words": [word]}, headers=headers) == [
        ("message", {"value": word}),
        ("end", {"done": True}),
    ]
    assert len(receiver.path_to("in stream", w3c_id)) == 2
    first, (name, last) = events("POST", path, json={"words": ["a", "bad"]})
    assert (first[0], name, last["error"]["reason"]) == ("message", "error", "failed")
    assert events("GET", "/v1/events/stream?duration_s=1")[-1] == ("end", {})
    lines = api.post(path, json={"words": []}).text.split("\n")
    assert [json.loads(line) for line in lines if line] == [{"done": True}]


def test_an_agent_that_sets_up_the_sdk_exports_when_it_stops(cluster, receiver, tmp_path):
    node = cluster.nodes[0]
    (tmp_path / "own.py").write_text(SET_UP + AGENT)
    variables = receiver.variables("own", delay_ms=NEVER_MS)
    del variables["OTEL_TRACES_EXPORTER"]
    options = as_options(variables)
    muster(node, "run", *options, str(tmp_path / "own.py"))
    with node.client(IN_TIME_S) as client:
        w3c_id = client.agent("own", timeout_s=IN_TIME_S).call("hello")
    wait_for_line(node, w3c_id, "hello")
    muster(node, "stop", "own")
    assert outline(receiver.path_to("own/hello", w3c_id)) == [("own", "SERVER", "own/hello")]


def test_the_imports_of_an_agent_are_instrumented(cluster, receiver, tmp_path):
    node = cluster.nodes[0]
    (file := tmp_path / "probe.py").write_text(PROBE)
    muster(node, "run", "--on=n1", *as_options(receiver.variables("probe")), str(file))
    assert "opentelemetry.instrumentation" in muster(node, "call", "probe", "origin")
    muster(node, "rm", "probe")


def test_a_pool_continues_the_trace_and_exports_when_it_stops(cluster, receiver, run, tmp_path):
    node = cluster.nodes[0]
    options = as_options(receiver.variables("pool", delay_ms=NEVER_MS))
    pool = ("--pool", str(tmp_path), "--name", "pool", "--processes", "1", "--on", "n1")
    muster(node, "run", *pool, *options)
    code = """
import joblib, muster.joblib
def work(name):
    trace.get_tracer("test").start_span(name).end()
with cluster.executor("pool") as pool:
    list(pool.map(work, ["in map"] * 20))
    assert pool.submit(int, SECRET).exception()
    with joblib.parallel_config(backend="muster", pool=pool):
        joblib.Parallel(batch_size=1)(joblib.delayed(work)("in joblib") for _ in range(10))
"""
    w3c_id = run("script", in_span(code))
    muster(node, "stop", "pool")
    assert outline(receiver.path_to("in map", w3c_id))[1] == ("pool", "CONSUMER", "process pool")
    spans = [span for span in receiver.spans if span.service == "pool"]
    names = [span.name for span in spans if span.trace == w3c_id]
    assert (names.count("in map"), names.count("in joblib"), len(spans)) == (20, 10, 61)
    assert [span.attributes["error.type"] for span in spans if span.has_failed] == ["ValueError"]


def test_a_plan_and_a_job_keep_their_trace_when_their_host_dies(cluster, receiver, run):
    """It comes last, because the host stays dead."""
    node, victim, _ = cluster.nodes
    for name in ("shop", "mails"):
        if node_of(node, name) != "n2":
            muster(node, "move", name, "--to", "n2")
    wait_for(lambda: node_of(node, "shop") == node_of(node, "mails") == "n2", IN_TIME_S, "no move")
    code = """
cluster.queue("mails").put(SECRET, timeout_s=90)
cluster.agent("shop", timeout_s=90).call("remind", in_s=3600.0)
"""
    w3c_id = run("script", in_span(code))

    def exported():  # the host's death would take this span along
        return [span for span in receiver.spans if span[:2] == ("shop", "shop/remind")]

    (remind,) = wait_for(exported, IN_TIME_S, "the call has no span")
    victim.kill_host()
    run("consumer", CONSUMER)
    names = [span.name for span in receiver.path_to("in consumer", w3c_id)]
    assert names == ["root", "send mails", "process mails", "in consumer"]
    with node.client(IN_TIME_S) as client:
        ids = [planned.id for planned in client.programs.state("shop").planned]
        client.agent("shop", timeout_s=IN_TIME_S).call(RETRY, ids=ids)  # so it is due now
    *_, planner, planned, _ = receiver.path_to("in plan", w3c_id)
    assert (planner, planned.name) == (remind, "shop/reminded")
    assert [span.attributes["muster.node"] for span in (planner, planned)] == ["n2", "n3"]
