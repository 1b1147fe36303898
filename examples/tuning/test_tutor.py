"""`python -m pytest test_tutor.py` needs DSPy, but neither a cluster nor a model."""

import pytest

pytest.importorskip("dspy", reason="the tutor needs it: pip install dspy")

import muster
import program
from knobs import Knobs
from mock_server import MockServer
from muster.testing import Cluster, simulate
from tutor import Tutor

pytestmark = pytest.mark.slow

QUESTION = "What is the capital of Peru?"


@pytest.fixture(autouse=True)
def server(monkeypatch):
    with MockServer() as mock:
        for name, value in mock.environ.items():
            monkeypatch.setenv(name, value)
        program.language_model.cache_clear()
        yield mock


async def results(cluster):
    return sum(row["results"] for row in await cluster.agent("knobs").call("Tried"))


def test_a_rating_counts_once_also_after_a_failover():
    async def scenario():
        async with Cluster(Tutor, Knobs) as cluster:
            anna = cluster.agent("tutor", "anna")
            exchange = await anna.call(Tutor.ask, QUESTION)
            await cluster.kill_host()
            assert await anna.call(Tutor.rate, exchange.number, True)
            assert not await anna.call(Tutor.rate, exchange.number, False)
            assert await results(cluster) == 1
            with pytest.raises(muster.Refused, match="bob has no answer"):
                await cluster.agent("tutor", "bob").call(Tutor.rate, exchange.number, True)

    simulate(scenario)


def test_production_traffic_uses_the_best_knobs(server):
    async def scenario():
        async with Cluster(Tutor, Knobs) as cluster:
            await cluster.agent("knobs").call("Set", value={"prompt": "brief", "temperature": 0.0})
            anna = cluster.agent("tutor", "anna")
            exchange = await anna.call(Tutor.ask, QUESTION, explore=False)
            assert (exchange.answer, exchange.trial_id) == ("Lima", "")
            assert server.ledger == [(True, 0.0)]

    simulate(scenario)


def test_a_garbled_reply_is_a_failed_trial():
    async def scenario():
        async with Cluster(Tutor, Knobs) as cluster:
            anna = cluster.agent("tutor", "anna")
            with pytest.raises(muster.Refused, match="garbled"):
                await anna.call(Tutor.ask, "What is a snark?")
            assert await results(cluster) == 1
            assert await anna.call(Tutor.history) == []

    simulate(scenario)
