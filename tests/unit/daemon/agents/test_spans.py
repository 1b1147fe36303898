"""The spans of a simulated cluster, as the stock SDK records them."""

import subprocess
import sys
from concurrent.futures import Future

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import muster
from muster.client import _spans
from muster.client.batches.backlog import Backlog, Call, Function, chunk_of
from muster.testing import Cluster, simulate
from muster_protocol.agents.batches import ChunkResult, Collected, Returned
from muster_protocol.agents.planned import PlannedActions, plan
from muster_protocol.agents.queue import JOB_BYTES_MAX
from muster_protocol.base.wire.framing import encode
from testkit.agents_with_spans import Mails, Shop, own_span

SECRET = "open sesame"
W3C_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
PARENT = f"00-{W3C_ID}-00f067aa0ba902b7-01"


@pytest.fixture
def exporter(monkeypatch):
    """OpenTelemetry lets a process set its provider only once, so this one is patched in."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    _spans._otel.cache_clear()
    yield exporter
    _spans._otel.cache_clear()
    assert all(SECRET not in span.to_json() for span in exporter.get_finished_spans())


def play(scenario):
    async def main():
        async with Cluster(Shop, Mails) as cluster:
            await scenario(cluster, cluster.agent("shop"))

    simulate(main)


def paths(exporter):
    """The names from the root to each span. A failed one has its error."""
    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}

    def path(span):
        error = "" if span.status.is_ok else f" ({span.attributes['error.type']})"
        parent = span.parent and spans.get(span.parent.span_id)
        return (f"{path(parent)} > " if parent else "") + span.name + error

    return sorted(map(path, spans.values()))


def below(exporter, name):
    """The ends of `paths`, after the last span of this name."""
    return {each.rpartition(name)[2] for each in paths(exporter) if name in each}


def test_own_spans_are_children_of_their_action(exporter):
    async def scenario(_cluster, shop):
        await shop.call("order", item=SECRET)
        await shop.call("count")
        assert [word async for word in shop.stream("words", words=[SECRET])] == [SECRET]

    play(scenario)
    calls = {" > mails/put", " > mails/put > mails/put"}
    assert below(exporter, "shop/order") == {"", " > in async", " > in thread", *calls}
    assert below(exporter, "shop/count") == {"", " > in plain"}
    assert "shop/words > shop/words > in stream" in paths(exporter)


def test_each_run_of_a_step_has_a_span_and_a_replay_has_none(exporter):
    failures = [ConnectionError(SECRET)]

    def pay(_secret):
        own_span("in step")

    def mail():
        if failures:
            raise failures.pop()

    class Desk(muster.Agent):
        @muster.action(durable=True)
        async def refund(self) -> None:
            await muster.step("pay", pay, SECRET)
            await muster.step("mail", mail)

    async def main():
        async with Cluster(Desk) as cluster:
            await cluster.agent("desk").request("17").call("refund")

    simulate(main)
    ends = [each.rpartition("desk/refund")[2] for each in paths(exporter) if "step" in each]
    assert sorted(each.partition(" > ")[2] for each in ends) == [
        "step mail",
        "step mail (ConnectionError)",
        "step pay",
        "step pay > in step",
    ]
    assert len({span.context.trace_id for span in exporter.get_finished_spans()}) == 1


def test_errors_are_recorded_without_their_messages(exporter):
    async def scenario(_cluster, shop):
        for action in ("fail", "refuse"):
            with pytest.raises(muster.Refused):
                await shop.call(action, item=SECRET)
        with pytest.raises(muster.Refused) as raised:
            [word async for word in shop.stream("words", words=[SECRET, "bad"])]
        assert int(raised.value.w3c_trace_id, 16) == exporter.get_finished_spans()[-1].context[0]

    play(scenario)
    failures = {each.rpartition(" > ")[2] for each in paths(exporter)}
    assert {"shop/fail (KeyError)", "shop/refuse (Refused)", "shop/words (ValueError)"} <= failures


def test_a_workflow_stays_one_trace_in_a_failover_and_repeats_no_call(exporter):
    async def scenario(cluster, shop):
        await shop.call("turn")
        await cluster.kill_host()
        await cluster.advance(120.0)
        assert cluster.state("shop").count == 1  # each try has called it from another span

    play(scenario)
    assert len({span.context.trace_id for span in exporter.get_finished_spans()}) == 1
    tries = [each for each in paths(exporter) if each.endswith("turn > shop/pay (ConnectionError)")]
    assert len(tries) == 2
    assert " > shop/gave_up" in below(exporter, "shop/pay (ConnectionError)")


def test_each_way_to_take_a_job_gives_one_span_and_polls_give_none(exporter):
    def handler(job):
        own_span("in handler")
        raise KeyError(job.data)

    async def scenario(cluster, shop):
        mails = cluster.queue("mails")
        await shop.call("order", item=SECRET)
        await mails.consume(handler, until=lambda: "in handler" in str(paths(exporter)))
        await mails.put_all([1, 2])
        jobs = mails.work()
        async for job in jobs:
            if job.data == 2:
                await job.failed(SECRET)
                jobs.stop()

    play(scenario)
    failed = " > process mails (KeyError)"
    assert below(exporter, "mails/put >") == {
        " mails/put",
        failed[2:],
        f"{failed[2:]} > in handler",
    }
    assert below(exporter, "put_all") == {"", " > process mails", " > process mails (failed)"}
    names = {span.name for span in exporter.get_finished_spans() if "mails" in span.name}
    assert names == {"send mails", "mails/put", "mails/put_all", "process mails"}


@pytest.mark.parametrize("has_sdk", [False, True])
def test_a_trace_that_is_not_sampled_is_passed_on_without_spans(request, has_sdk):
    exporter = request.getfixturevalue("exporter") if has_sdk else InMemorySpanExporter()

    async def scenario(cluster, shop):
        with _spans.Span(PARENT[:-1] + "0").as_parent():
            assert [id_ async for id_ in shop.stream("order_slowly", item=SECRET)] == [W3C_ID]
        async with await anext(cluster.queue("mails").work()) as job:
            assert (job.w3c_trace_id, job.traceparent[-3:]) == (W3C_ID, "-00")

    play(scenario)
    assert paths(exporter) == []


def test_a_span_in_the_thread_of_an_inference_action_is_its_child(exporter):
    play(lambda _cluster, shop: shop.call("infer"))
    assert below(exporter, "shop/infer") == {"", " > in model"}


def test_plans_lose_their_contexts_before_their_trace_ids():
    plans = PlannedActions()
    for due_wall in (1.0, 2.0, 3.0):
        planned = plan("shop", "pay", {}, due_wall, plans).in_trace("a" * 16, PARENT)
        plans[planned.id] = planned
    del plans[planned.id]
    kept = {}
    for free_bytes in range(200):
        saved = [*plans.saved(free_bytes=free_bytes)]
        assert sum(len(encode(timer)) - 2 for timer in saved) <= plans.size + free_bytes
        kept[bool(saved[0].trace_id), bool(saved[0].trace_context)] = None
    assert [*kept] == [(False, False), (True, False), (True, True)]


def test_the_calls_of_many_traces_share_a_chunk_that_fits_a_job():
    backlog = Backlog("e")
    contexts = [f"{PARENT} a={n:0256},b={n:0250}" if n % 3 else "" for n in range(400)]
    calls = [Call(Future(), Function("f", b"f"), b"", context=each) for each in contexts]
    backlog.waiting.append(calls[0])
    backlog.receive(Collected({id_: ChunkResult([Returned(b"")]) for id_ in backlog.new_jobs()}))
    backlog.waiting.extend(calls)
    shared = next(iter(backlog.new_jobs().values()))
    chunk = chunk_of(shared, "", None, takes_blobs=True)
    assert chunk.contexts == [*enumerate(contexts)][1 : len(shared)]
    assert JOB_BYTES_MAX / 2 < len(encode(chunk)) <= JOB_BYTES_MAX


@pytest.mark.slow
def test_muster_never_imports_opentelemetry_by_itself():
    code = """
import sys, muster.agents.pool.child, muster.agents.process.process, muster.api.http.app
from muster.client import _spans
with _spans.Span(sys.argv[1]).as_parent(), _spans.of_call("shop", "order") as span:
    assert span.context == sys.argv[1]
assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code, PARENT], check=True)
