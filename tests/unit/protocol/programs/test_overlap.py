"""Which releases overlap, which declarations may ask for that, and what the plan predicts."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.errors import UsageError
from muster_protocol.programs import declare
from muster_protocol.programs.folders import mounted_folders
from muster_protocol.programs.notices import notice_of
from muster_protocol.programs.overlap import member_in
from muster_protocol.programs.records import Container, Health, Program, Route, Task
from muster_protocol.programs.requirements import required_features
from muster_protocol.programs.rollouts import would_overlap

CHECK = Health(target="http://127.0.0.1:8000/up")
ROUTE = Route(name="shop.test", port=8000)


def single(health=CHECK, task={}, **fields):  # noqa: B006 (never changed)
    container = Container(**{"image": "app:1", "starts_first": True} | fields)
    return Program(task=Task(container=container, health=health, **task), routes=(ROUTE,))


def stored(program):
    return declare.completed(program, name="my.shop", files=program.task.secrets, size=0)


def shop(*changed, first=True, **fields):
    """The members in `changed` have another image."""

    def member(name, image, **options):
        starts_first = first and name == "web"
        container = Container(image=f"{image}:{1 + (name in changed)}", starts_first=starts_first)
        return Task(name=name, container=container, **options)

    members = (
        member("db", "db"),
        member("migrate", "app", is_migration=True, once=True),
        member("web", "app", health=CHECK),
        member("nginx", "nginx"),
        member("worker", "app", restarts_alone=True),
    )
    task = Task(members=members, has_network=True, **fields)
    return Program(task=task, routes=(replace(ROUTE, member="nginx"),), in_place_since=1)


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (single(health=None), "add `health`"),
        (single(health=Health(target="https://shop.test/")), "use 127.0.0.1"),
        (single(publish=("80:8000",)), "publish the port on 127.0.0.1"),
        (single(publish=("127.0.0.1:53:53/udp",)), "only TCP"),
        (single(network="host"), "leave out `network`"),
        (single(task={"needs": {"gpu": 1}}), "`gpus`"),
        (single(task={"data": "/srv/a"}, volumes=("cache:/c",)), "in place of the volume cache"),
        (Program(task=single(task={"once": True}).task), "a container that keeps running"),
        (Program(task=Task(members=(single().task,))), 'network = "private"'),
    ],
)
def test_what_cannot_start_first_is_refused(program, reason):
    with pytest.raises(UsageError, match=reason):
        stored(program)


def test_a_single_container_becomes_a_group_with_the_same_hostname_and_folders():
    options = {"data": "/srv/a", "secrets": ("key",), "user": "7", "stop_within_s": 60.0}
    program = single(task=options, volumes=("/srv/a/files:/files",))
    group = stored(program)
    (member,) = group.task.members
    assert (member.name, member.user, member.stop_within_s) == ("my-shop", "7", 60.0)
    assert (group.task.secrets, group.task.stop_within_s) == (("key",), 60.0)
    assert group.routes == (replace(ROUTE, member="my-shop"),)
    before, after = (mounted_folders(each.task).items() for each in (program, group))
    assert {(at.target, x) for at, x in before} == {(at.target, x) for at, x in after}
    assert stored(group) == group
    assert features.START_FIRST in required_features(group)


@pytest.mark.parametrize(
    ("after", "overlaps"),
    [
        (shop("migrate", "web", "worker"), True),
        (shop("worker"), True),
        (shop("web", "nginx"), False),
        (shop("web", "db"), False),
        (shop("web", may=("view",)), False),
        (shop("web", first=False), False),
        (replace(shop("web"), in_place_since=0), False),
    ],
)
def test_a_release_overlaps_only_if_it_spares_the_other_servers(after, overlaps):
    assert would_overlap(shop(), after) == overlaps


@pytest.mark.parametrize(
    ("before", "after", "course", "suggested"),
    [
        (shop(), shop("migrate", "web"), "overlap", ()),
        (shop("migrate", first=False), shop("migrate", "worker", first=False), "unaffected", ()),
        (shop(first=False), shop("migrate", "web", "worker", first=False), "members", ("web",)),
        (shop(first=False), shop("migrate", "web", "db", first=False), "members", ()),
        (shop(), shop("nginx"), "members", ("nginx",)),
        (shop(first=False), shop(), "restart", ()),
        (single(starts_first=False), single(starts_first=False, image="app:2"), "restart", ("",)),
        (*[replace(single(starts_first=False), replicas=2)] * 2, "rolling", ()),
    ],
)
def test_the_plan_names_the_pause_and_never_suggests_a_database(before, after, course, suggested):
    notice = notice_of(before, after, restarts=True, keeps_snapshot=False, is_gated=False)
    assert (notice.course, notice.could_start_first) == (course, suggested)


def test_a_label_loses_only_its_role():
    labels = ["web@candidate", "web@old", "getty@tty1", "web"]
    assert list(map(member_in, labels)) == ["web", "web", "getty@tty1", "web"]
