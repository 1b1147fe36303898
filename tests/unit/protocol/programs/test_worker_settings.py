"""The `[worker]` settings that programs need."""

from __future__ import annotations

import pytest

from muster_protocol.programs.records import Container, Health, Program, PushedImage, Task
from muster_protocol.programs.worker_settings import is_covered, needed_settings


def test_each_kind_of_member_adds_its_entries() -> None:
    members = (
        Task(container=Container(image="docker.io/a/db:16", cap_add=("NET_ADMIN",)), user="70"),
        Task(
            container=Container(
                image="orders:7", pushed=PushedImage(id="0" * 64, architecture="amd64")
            )
        ),
        Task(unit="smbd.service", user="probe", health=Health(command=("true",))),
        Task(command=("true",), user="backup"),
    )
    group = Task(members=members, data="/srv/a", more_data=("/srv/b",), address="192.0.2.9/24")
    assert needed_settings([Program(task=group, labels={"disk": "ssd"})], default_user="www") == {
        "images": ["docker.io/a/db:*"],
        "pushed_images": ["orders:*"],
        "privileges": ["NET_ADMIN"],
        "units": ["smbd.service"],
        "users": ["www", "backup", "probe"],
        "data": ["/srv/a", "/srv/b"],
        "addresses": ["192.0.2.9/24"],
        "labels": ["disk=ssd"],
    }


def test_root_does_not_become_the_default_user() -> None:
    programs = [Program(task=Task(command=("true",), user=user)) for user in ("root", "", "www")]
    assert needed_settings(programs, default_user="www") == {"users": ["www", "root"]}


@pytest.mark.parametrize(
    ("key", "needed", "present", "expected"),
    [
        ("data", "/srv/app", "/srv", True),
        ("data", "/srv/app2", "/srv/app", False),
        ("images", "docker.io/a/db:*", "docker.io/*", True),
        ("images", "docker.io/a/db:*", "quay.io/*", False),
    ],
)
def test_a_wider_entry_covers_a_need(key: str, needed: str, present: str, expected: bool) -> None:
    assert is_covered(key, needed, [present]) == expected
