"""A folder gets all files of an image or none, and nothing from outside the image."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from muster.volumes.fill import fill, resolve
from muster_protocol.errors import LocalError


@pytest.fixture
def image(tmp_path: Path) -> Path:
    (tmp_path / "image/real/db").mkdir(parents=True)
    (tmp_path / "image/real/db/seed").write_text("seed")
    (tmp_path / "data").mkdir()
    return tmp_path / "image"


@pytest.mark.parametrize("target", ["/real", "real", "../../../real", "/../real/db/.."])
def test_a_link_of_the_image_stays_in_the_image(image: Path, target: str) -> None:
    (image / "var").symlink_to(target)
    assert resolve(image, "/var/db/") == image / "real/db"


def test_a_loop_of_links_is_an_error(image: Path) -> None:
    (image / "var").symlink_to("/var")
    with pytest.raises(OSError, match="Too many levels"):
        resolve(image, "/var")


@pytest.mark.thorough
def test_a_copy_that_breaks_off_leaves_no_files_in_the_volume(
    image: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data"
    (tmp_path / "cp").write_text('#!/bin/sh\n/bin/cp "$@"; echo disk full >&2; exit 1')
    (tmp_path / "cp").chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        with pytest.raises(LocalError, match="disk full"):
            fill(data, "db", image, "/real/db")
    assert os.listdir(data) == []
    fill(data, "db", image, "/real/db")
    (data / "db/seed").write_text("changed")
    with pytest.raises(OSError, match="not empty"):
        fill(data, "db", image, "/real/db")
    assert (data / "db/seed").read_text() == "changed"
