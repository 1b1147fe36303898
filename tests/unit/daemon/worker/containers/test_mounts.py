"""The directories of a volume are made ready for a container, and its data stay as they are."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from muster.worker.containers.mounts import (
    Mounts,
    host_sources,
    prepare_member_mounts,
    prepare_mounts,
)
from muster.worker.instances import CannotStart
from muster_protocol.programs.records import Container, Task


@pytest.fixture
def data(tmp_path: Path) -> Path:
    (tmp_path / "db").mkdir(mode=0o700)
    return tmp_path / "db"


def prepared(data: Path, *volumes: str, mounts: tuple[str, ...] = (), user: str = "db") -> Mounts:
    task = Task(container=Container(image="db", volumes=mounts), data="/db")
    return prepare_mounts(task, volumes, user=user, below=str(data.parent))


def test_only_volumes_that_hide_no_data_stay_anonymous(data: Path) -> None:
    volumes = ("/db", "/db/a/", "/var/db/b", "/var", "/db2", "/conf")
    mounts = prepared(data, *volumes, mounts=("/db:/var/db/", "/etc/db:/conf:ro"))
    assert mounts.anonymous == ("/var", "/db2")
    assert mounts.options == (
        "--image-volume=ignore", "--volume=/var", "--volume=/db2", f"--volume={data}:/db:U",
    )  # fmt: skip
    assert sorted(os.listdir(data)) == ["a", "b"]


def test_a_container_without_data_gets_no_options() -> None:
    task = Task(container=Container(image="db"))
    assert prepare_mounts(task, ["/db"], user="", below="") == Mounts((), ("/db",))


def test_a_directory_is_new_until_it_has_a_file(data: Path) -> None:
    for _ in range(2):  # the first start may fail before Podman has changed the owner
        assert prepared(data, "/db/a/b").options[-1].endswith(":U")
    (data / "a/b/rows").touch()
    assert prepared(data, "/db/a/b").options[-1] == f"--volume={data}:/db"


@pytest.mark.parametrize(("user", "mode"), [("", 0o711), ("0:0", 0o711), ("db", 0o700)])
def test_an_image_of_root_reaches_its_volume_as_another_user(
    data: Path, user: str, mode: int
) -> None:
    prepared(data, "/db/a", user=user)
    assert data.stat().st_mode & 0o777 == mode


def test_a_link_of_the_container_is_not_followed(data: Path, tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (data / "a").symlink_to(tmp_path / "outside")
    assert prepared(data, "/db/a/b").options[-1] == f"--volume={data}:/db"
    assert os.listdir(tmp_path / "outside") == []


def of_member(data: Path, *mounts: str, volumes: tuple[str, ...] = (), user: str = "db") -> Mounts:
    task = Task(container=Container(image="db", volumes=mounts, tmpfs=("/tmp:size=1m",)))
    return prepare_member_mounts(["/db"], task, volumes, user=user, below=str(data.parent))


def test_a_member_gets_only_the_folders_that_it_mounts(data: Path) -> None:
    (data / "full").mkdir()
    (data / "full/file").touch()
    mounts = ("a:/a:nocopy", "/db/b/c:/c:ro", "full:/f", "/db/full/file:/file", "/db2:/x", "/y")
    found = of_member(data, *mounts, volumes=("/a/rows", "/c", "/db", "/tmp", "/y"))
    assert found.volumes == (
        f"{data}/a:/a:U", f"{data}/b/c:/c:ro", f"{data}/full:/f", f"{data}/full/file:/file",
        "/db2:/x", "/y",
    )  # fmt: skip
    assert found.options == ("--image-volume=ignore", "--volume=/db")
    assert (data / "a/rows").is_dir()
    assert (data / "b/c").is_dir()


@pytest.mark.parametrize("source", ["a", "/db/a", "/db/a/new", "/db/a/file"])
def test_no_source_of_a_member_is_behind_a_link(data: Path, tmp_path: Path, source: str) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").touch()
    (data / "a").symlink_to(tmp_path / "outside")
    with pytest.raises(CannotStart, match="a link or a file is in the place of a folder"):
        of_member(data, f"{source}:/x")
    assert os.listdir(tmp_path / "outside") == ["file"]


def test_a_host_needs_only_the_sources_that_the_program_cannot_create():
    mounts = ("/etc/zone:/a:ro", "/srv/db/x:/b:ro", "/out:/c", "/out/x:/d:ro", "named:/e:ro", "/f")
    app = Task(container=Container(image="app", volumes=mounts))
    assert host_sources(Task(members=(app,), data="/srv/db")) == ["/etc/zone"]
    assert host_sources(Task(members=(Task(command=("mkdir", "/etc/zone")), app))) == []
