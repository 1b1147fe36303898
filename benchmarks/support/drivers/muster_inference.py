"""Calls to an inference action, from tasks and from threads."""

from __future__ import annotations

import asyncio
from typing import Final

import muster
from support.drivers.callers import in_tasks, in_threads
from support.drivers.serving import serve
from support.drivers.texts import CALLERS, Embeddings
from support.model_agent import Embedder

THREADS: Final = 16


class MusterInference:
    """The calls go through the leader's daemon. The single instance is on another node."""

    version = muster.__version__

    def __init__(self, leader: str, *_others: str) -> None:
        self._socket = leader
        self._models = muster.Client(leader).agent("models")

    def workload(self, cell: str) -> Embeddings:
        if cell == "slow":
            return Embeddings(lambda _, seconds: in_threads(self._sleep, seconds, THREADS))
        if cell == "threads":
            return Embeddings(self._in_threads)
        return Embeddings(lambda texts, seconds: asyncio.run(self._in_tasks(cell, texts, seconds)))

    def _sleep(self) -> None:
        self._models.call(Embedder.slow)

    def _in_threads(self, texts: Embeddings, seconds: float) -> list[float]:
        def call() -> None:
            text = texts.next_text()
            texts.note(text, self._models.call(Embedder.single, [text])[0])

        return in_threads(call, seconds, THREADS)

    async def _in_tasks(self, action: str, texts: Embeddings, seconds: float) -> list[float]:
        async def call() -> None:
            text = texts.next_text()
            vectors = await cluster.agent("model").call(getattr(Embedder, action), [text])
            texts.note(text, vectors[0])

        async with muster.connect(self._socket) as cluster:
            return await in_tasks(call, seconds, CALLERS)


if __name__ == "__main__":
    serve(MusterInference)
