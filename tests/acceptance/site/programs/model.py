"""A model whose answers depend on all of its weights, which are an artifact."""

import hashlib
import os

import muster

RELEASE = "RELEASE"


class Model(muster.Agent):
    @muster.resource
    def weights(self) -> str:
        return hashlib.sha256((muster.artifact("model") / "weights").read_bytes()).hexdigest()

    @muster.action(read_only=True, threads=1)
    def predict(self, token: str) -> dict[str, str]:
        digest = hashlib.sha256((self.weights + token).encode()).hexdigest()
        return {"program": os.environ["MUSTER_PROGRAM"], "release": RELEASE, "digest": digest}
