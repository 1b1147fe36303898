# /// script
# requires-python = ">=3.11"
# dependencies = ["huggingface-hub~=2.0", "numpy~=2.0", "onnxruntime~=1.20", "tokenizers~=1.0"]
# ///
"""Turns texts into vectors, with all-MiniLM-L6-v2.

muster run --deps embed.py --replicas 2
muster call embed similarity one='a cat' other='a kitten'
"""

import os
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import muster

MODEL = os.environ.get("MODEL", "Xenova/all-MiniLM-L6-v2")
"""A name at Hugging Face, or the absolute path of a directory with the same files on each host."""

TOKENS_MAX = 256
"""The model was made for texts up to this length. It does not see the rest."""


def model_file(name: str) -> str:
    """Only a host's first start needs the hub."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    if Path(MODEL).is_absolute():
        return str(Path(MODEL, name).resolve(strict=True))
    cached = try_to_load_from_cache(MODEL, name)
    return cached if isinstance(cached, str) else hf_hub_download(MODEL, name)


class MiniLM:
    """It imports its libraries late, so that clients can import this file without them."""

    def __init__(self) -> None:
        import onnxruntime
        import tokenizers

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # one core for each batch
        self.session = onnxruntime.InferenceSession(model_file("onnx/model.onnx"), options)
        tokenizer = tokenizers.Tokenizer.from_file(model_file("tokenizer.json"))
        tokenizer.padding = tokenizers.Padding()
        tokenizer.truncation = tokenizers.Truncation(TOKENS_MAX)
        self.tokenizer = tokenizer.compile()

    def __call__(self, texts: list[str]) -> NDArray[np.float32]:
        """The mean of the token vectors of each text."""
        encoded = self.tokenizer.encode_batch(texts)
        ids = np.array([each.ids for each in encoded], np.int64)
        mask = np.array([each.attention_mask for each in encoded], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        tokens = self.session.run(None, inputs)[0]
        return tokens.mean(axis=1, where=mask[:, :, None] == 1)


class Embedder(muster.Agent):
    @muster.resource
    def model(self) -> MiniLM:
        model = MiniLM()
        model(["A model that cannot answer fails here, before it gets calls."])
        return model

    @muster.action(read_only=True, threads=os.cpu_count(), batch=muster.Batch(32))
    def embed(self, texts: list[str]) -> NDArray[np.float32]:
        """One vector of length 1 for each text. Concurrent calls share a run of the model."""
        vectors = self.model(texts)
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    @muster.action(read_only=True, threads=1)
    def similarity(self, one: str, other: str) -> float:
        """From -1 to 1. Unrelated texts are near 0."""
        first, second = self.embed([one, other])
        return first @ second
