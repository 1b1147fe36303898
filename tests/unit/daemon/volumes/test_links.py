"""A container's symbolic links are resolved through its mounts."""

from __future__ import annotations

import os

import pytest

from muster.volumes.channel import PathMetadata, Symlink
from muster.volumes.links import outside, outside_archive
from muster.volumes.messages import Begin
from muster_protocol.programs.records import Container, Task
from muster_protocol.programs.rules.paths import container_mounts

OTHERS = ("/mnt/media:/media", "/cache")
SINGLE = Task(
    data="/srv/app", container=Container(image="box", volumes=("/srv/app/db:/data", *OTHERS))
)
MEMBER = Task(container=Container(image="box", volumes=("db:/data", *OTHERS)))
GROUP = Task(data="/srv/app", members=(MEMBER, Task(command=("cron",))))


def reports(tmp_path, task: Task, name: str, target: str) -> tuple[bool, bool]:
    """Whether the status and a backup report this link."""
    top = tmp_path / "srv/app"
    (top / "db").mkdir(parents=True)
    (top / name).symlink_to(target)
    mounts = container_mounts(task)
    begin = Begin(below=str(tmp_path), container_mounts=mounts)
    record = Symlink(name.encode(), target.encode(), PathMetadata("", "", 0))
    return (
        bool(outside([top], [os.fsencode(top / name)], begin)),
        bool(outside_archive(task.volume, [record], mounts)),
    )


@pytest.mark.parametrize("task", [SINGLE, GROUP])
@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("/app/assets", (False, False)),
        ("../../app/assets", (False, False)),
        ("/data/table", (False, False)),
        ("/media/films", (False, True)),
        ("../cache/pages", (True, True)),
    ],
)
def test_a_link_leads_where_it_does_in_the_container(tmp_path, task, target, expected):
    assert reports(tmp_path, task, "db/link", target) == expected


def test_a_link_that_no_container_sees_is_resolved_on_the_host(tmp_path):
    assert reports(tmp_path, GROUP, "link", "/app/assets") == (True, True)
