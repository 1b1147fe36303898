"""Calls to one replica of Ray Serve, through its handle."""

from __future__ import annotations

import asyncio
from typing import Any

import ray
from ray import serve as ray_serve

from support.drivers.callers import in_tasks
from support.drivers.ray_calls import start_ray
from support.drivers.serving import serve
from support.drivers.texts import BATCH_SIZE, BATCH_WAIT_S, CALLERS, Embeddings, load_model


class Embedder:
    """The deployment. The model runs in a thread, so that the next batch fills meanwhile."""

    def __init__(self) -> None:
        self._model = load_model()

        async def embed(texts: list[str]) -> list[Any]:
            return list(await asyncio.to_thread(self._model, texts))

        self._batched = ray_serve.batch(
            max_batch_size=BATCH_SIZE, batch_wait_timeout_s=BATCH_WAIT_S
        )(embed)

    async def __call__(self, text: str) -> Any:
        return await self._batched(text)


class RayInference:
    """It has no HTTP proxy and no access log, and takes all callers' requests at once."""

    version = ray.__version__

    def __init__(self) -> None:
        start_ray()
        ray_serve.start(proxy_location="Disabled")
        deployment = ray_serve.deployment(
            max_ongoing_requests=2 * BATCH_SIZE,
            ray_actor_options={"num_cpus": 0},
            logging_config={"enable_access_log": False, "log_level": "WARNING"},
        )(Embedder)
        self._handle = ray_serve.run(deployment.bind(), route_prefix=None)

    def workload(self, cell: str) -> Embeddings | None:
        return Embeddings(self._in_tasks) if cell == "batch" else None

    def _in_tasks(self, texts: Embeddings, seconds: float) -> list[float]:
        async def call() -> None:
            text = texts.next_text()
            texts.note(text, await self._handle.remote(text))

        return asyncio.run(in_tasks(call, seconds, CALLERS))


if __name__ == "__main__":
    serve(RayInference)
