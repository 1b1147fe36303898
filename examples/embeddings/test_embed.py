"""These tests need no model: a function takes its place."""

import numpy as np
import pytest
from fastapi import HTTPException

import server
from embed import Embedder
from muster.testing import Cluster, simulate, with_resources


def count_letters(texts):
    return np.array([[text.count("a"), text.count("b")] for text in texts], np.float32)


FakeEmbedder = with_resources(Embedder, model=count_letters)


def test_similar_texts_are_close():
    async def scenario():
        async with Cluster(embed=FakeEmbedder) as cluster:
            embed = cluster.agent("embed")
            assert await embed.call(Embedder.similarity, "a", "aaa") == 1.0
            assert await embed.call(Embedder.similarity, "a", "b") == 0.0

    simulate(scenario)


def test_a_request_survives_the_death_of_the_models_host():
    async def scenario():
        async with Cluster(embed=FakeEmbedder) as cluster:
            server.app.state.cluster = cluster
            cluster.kill_host_during("embed")
            (vector,) = await server.embed(server.EmbedRequest(texts=["aaabbbb"]))
            assert vector == pytest.approx([0.6, 0.8])

    simulate(scenario)


def test_without_the_agent_the_service_is_unavailable():
    async def scenario():
        async with Cluster(other=FakeEmbedder) as server.app.state.cluster:
            with pytest.raises(HTTPException, match="503"):
                await server.embed(server.EmbedRequest(texts=["a"]))

    simulate(scenario)
