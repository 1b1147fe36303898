"""The checks before a pushed image reaches Podman."""

from __future__ import annotations

import io
import os
from unittest.mock import Mock

import pytest

from muster.worker.artifacts.image_loading import load_image
from muster.worker.artifacts.orders import Order


def test_other_layers_cannot_take_the_id_of_an_image(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "umask", Mock())
    monkeypatch.setenv("PATH", "")
    configuration = b'{"architecture": "amd64", "os": "linux", "rootfs": {"diff_ids": []}}'
    blobs = Mock(download=lambda _owner, _digest, consume: consume(io.BytesIO(configuration)))
    order = Order(
        socket="", node="n1", owner="shop", digest="1" * 64, size=len(configuration), is_code=False,
        stage=str(tmp_path / "blobs/.stage"), target="", uid=0, layers=(("2" * 64, 1),),
    )  # fmt: skip
    with pytest.raises(OSError, match="not those of its configuration"):
        load_image(order, blobs, print)
