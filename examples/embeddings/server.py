"""The HTTP service in front of `embed.py`.

curl localhost:8000/embed --json '{"texts": ["a cat", "a kitten"]}'
"""

import contextlib
from collections.abc import AsyncIterator

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field

import muster
from embed import Embedder


class EmbedRequest(BaseModel):
    texts: list[str] = Field(min_length=1, max_length=1_000)


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with muster.connect() as app.state.cluster:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/embed")
async def embed(request: EmbedRequest) -> list[list[float]]:
    try:
        vectors = await app.state.cluster.agent("embed").call(Embedder.embed, request.texts)
    except muster.MusterError as error:
        raise HTTPException(503, str(error)) from error
    return vectors.tolist()


@app.get("/health")
async def health() -> str:
    return "ok"
