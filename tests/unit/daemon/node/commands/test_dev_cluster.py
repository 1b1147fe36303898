"""The temporary directory of `muster dev`."""

from __future__ import annotations

import socket
import tempfile
from pathlib import Path

import pytest

from muster.node.commands.dev_cluster import _directory


@pytest.mark.parametrize(("length", "is_used"), [(70, True), (71, False), (200, False)])
def test_tmpdir_is_used_only_if_the_sockets_fit(
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
    length: int,
    is_used: bool,
) -> None:
    parent = Path(f"{tmp_path_factory.mktemp('t')}/a b".ljust(length, "x"))
    parent.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(parent))
    with _directory(None) as directory, socket.socket(socket.AF_UNIX) as listener:
        (directory / "n100").mkdir()
        listener.bind(f"{directory}/n100/muster.sock")
        assert (directory.parent == parent) is is_used
    assert not directory.exists()
