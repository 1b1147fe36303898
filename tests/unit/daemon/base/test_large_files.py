"""A large file is freed in steps, but never below somebody who uses it."""

import mmap
import os

import pytest

from muster.base import large_files


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(large_files, "STEP_BYTES", 100)
    path = tmp_path / "tree" / "weights"
    path.parent.mkdir()
    path.write_bytes(b"x" * 350)
    return path


def test_each_step_is_synced(file, monkeypatch):
    sizes = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: sizes.append(os.fstat(fd).st_size))
    large_files.remove_tree(file.parent)
    assert (sizes, file.parent.exists()) == ([250, 150, 50], False)


def test_a_mapping_keeps_the_content(file):
    with file.open("rb") as opened:
        mapping = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY)
    large_files.remove(file)
    assert mapping[:] == b"x" * 350


def test_another_name_keeps_the_content(file, tmp_path):
    (tmp_path / "backup").hardlink_to(file)
    large_files.remove(file)
    assert (tmp_path / "backup").read_bytes() == b"x" * 350
