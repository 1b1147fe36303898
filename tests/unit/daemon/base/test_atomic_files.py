"""A file is replaced whole, or not at all."""

from __future__ import annotations

import errno
import os

import pytest

from muster.base.atomic_files import replacing


def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch):
    path = tmp_path / ("n" * 255)
    path.write_text("old")
    syncs = []
    monkeypatch.setattr(os, "fsync", lambda fd: syncs.append((os.fstat(fd), path.read_text())))
    with replacing(path, mode=0o640) as file:
        file.write(b"newer")
    (content, before), (directory, after) = syncs
    assert (content.st_size, before, after) == (5, "old", "newer")
    assert os.path.samestat(directory, tmp_path.stat())
    assert path.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")])
def test_a_failure_leaves_only_the_old_file(tmp_path, error):
    path = tmp_path / "file"
    path.write_text("old")
    with pytest.raises(type(error)), replacing(path):
        raise error
    assert [each.read_text() for each in tmp_path.iterdir()] == ["old"]


def test_an_error_names_the_file_and_not_its_temporary_name(tmp_path):
    path = tmp_path / "missing" / "file"
    with pytest.raises(FileNotFoundError) as caught, replacing(path):
        pass
    assert caught.value.filename == str(path)


def test_a_link_under_the_temporary_name_is_removed_and_not_followed(tmp_path):
    (tmp_path / "new").symlink_to("other")
    with replacing(tmp_path / "file", temporary=tmp_path / "new") as file:
        file.write(b"new")
    assert [each.name for each in tmp_path.iterdir()] == ["file"]
