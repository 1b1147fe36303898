"""Each field of a program is either part of a release, or refused to a limited `deploy`."""

from __future__ import annotations

from contextlib import nullcontext

import msgspec
import pytest
from msgspec.structs import replace

from muster_protocol.access.rights import rights_of
from muster_protocol.errors import Refused
from muster_protocol.programs import declare, releases
from muster_protocol.programs.records import (
    AgentCode,
    ConfigFile,
    Container,
    DataRules,
    Health,
    Program,
    Task,
)

CI = rights_of(["deploy:shop*"])
IMAGE = Container(image="registry.example:5000/shop:1")
AGENT = AgentCode(module="shop", digest="1")

ALLOWED = {
    Program: {"on_failure", "healthy_within_s"},
    Task: {"command", "environment", "files", "secrets", "deps", "artifacts", "blobs"}
    | {"restarts_with"},
    Container: {"digest", "resolve", "routed", "secret_env", "permissions", "is_internal"},
    AgentCode: {"module", "kind", "digest", "lock"},
}
SET_BY_THE_DAEMON = {
    *("task", "version", "is_wanted", "declared_wall", "asked_wall", "alike_since", "number"),
    *("in_place_since", "member_restarts", "secret_origins", "name_rank", "is_returned"),
    *("secrets_id", "is_paused", "not_as_root"),
}
OTHERS = {
    "health": Health(command=("true",)),
    "agent": AGENT,
    "container": IMAGE,
    "members": (Task(command=("true",)),),
    "files": (ConfigFile(path="a", content=b""),),
}


def other(name, value):
    if isinstance(value, bool):
        return not value
    if name in OTHERS:
        return OTHERS[name]
    by_type = {str: "x", tuple: ("x",), dict: {"x": "y"}, int: 7, float: 7.0}
    return by_type.get(type(value), DataRules() if name == "data" else ("x",))


def is_refused(before, after):
    try:
        releases.released(CI, before, after, who="token ci")
    except Refused as error:
        return error.details == {"needs": "deploy:*"}
    return False


WRAPPERS = {
    "program": (Program(task=Task(command=("true",))), lambda program: program),
    "task": (Task(command=("true",)), lambda task: Program(task=task)),
    "member": (Task(command=("true",)), lambda task: Program(task=Task(members=(task,)))),
    "container": (IMAGE, lambda container: Program(task=Task(container=container))),
    "agent": (AGENT, lambda agent: Program(task=Task(agent=agent))),
}


@pytest.mark.parametrize("level", WRAPPERS)
def test_only_the_fields_of_a_release_may_change(level):
    record, wrap = WRAPPERS[level]
    allowed = {
        name
        for name, value in msgspec.structs.asdict(record).items()
        if name not in SET_BY_THE_DAEMON
        and not is_refused(wrap(record), wrap(replace(record, **{name: other(name, value)})))
    }
    assert allowed == ALLOWED[type(record)]


@pytest.mark.parametrize(
    ("image", "is_release"),
    [
        ("registry.example:5000/shop:2", True),
        ("registry.example:5000/shop@sha256:ab", True),
        ("registry.example:5001/shop:1", False),
        ("registry.example:5000/shop/x:1", False),
        ("registry.example", False),
    ],
)
def test_an_image_may_get_another_tag_but_not_another_repository(image, is_release):
    after = Program(task=Task(container=Container(image=image)))
    assert is_refused(Program(task=Task(container=IMAGE)), after) is not is_release


@pytest.mark.parametrize(
    ("fields", "is_privileged"),
    [
        ({"cap_add": ("SYS_ADMIN",)}, True),
        ({"security_options": ("seccomp=unconfined",)}, True),
        *(
            ({"volumes": (f"{path}:/x:ro",)}, True)
            for path in ("/", "/etc", "/var", "/var/lib", "/var/run/docker.sock", "/run/muster")
        ),
        *(
            ({"volumes": (f"{path}:/x",)}, True)
            for path in ("/lib64", "/var/lib/muster-worker", "/var/lib/muster-api/x")
        ),
        *(
            ({"volumes": (f"{path}:/x",)}, False)
            for path in ("/srv/shop", "/var/lib/shop", "/var/www", "/etc/localtime", "db")
        ),
    ],
)
def test_a_container_with_power_over_its_host_takes_no_release(fields, is_privileged):
    task = Task(members=(Task(container=replace(IMAGE, **fields)),))
    if is_privileged:
        with pytest.raises(Refused, match="whose container"):
            releases.check_unprivileged(CI, task, who="token ci")
    else:
        assert releases.check_unprivileged(CI, task, who="token ci") is None


def with_may(*grants):
    return Program(task=Task(command=("true",), may=grants))


def test_nobody_gains_rights_through_a_program():
    deploy = rights_of(["deploy"])
    releases.check_grants(deploy, None, with_may("use", "deploy:shop"), who="ci")
    releases.check_grants(CI, with_may("use:cart"), with_may("use:cart"), who="ci")
    for rights, before, after in [
        (deploy, None, with_may("admin")),
        (deploy, with_may("admin"), with_may()),
        (CI, with_may("deploy"), with_may("deploy")),
    ]:
        with pytest.raises(Refused, match="`may "):
            releases.check_grants(rights, before, after, who="ci")


@pytest.mark.parametrize(
    ("name", "fields", "is_reachable"),
    [
        ("bank", {"secrets": ("pin",)}, True),
        ("bank", {"may": ("admin",), "user": "web"}, True),
        ("bank", {"data": "/srv/bank"}, True),
        ("bank", {}, False),
        ("bank", {"secrets": ("pin",), "user": "bank"}, False),
        ("bank", {"secrets": ("pin",), "container": IMAGE}, False),
        ("shop-eu", {"secrets": ("pin",)}, False),
        ("shop-backup", {"may": ("admin",)}, True),
        ("shop-db", {"unit": "web.service", "data": "/srv/db"}, True),
        ("shop-db", {"unit": "other.service", "data": "/srv/db"}, False),
    ],
)
def test_a_release_does_not_run_beside_the_secrets_of_another_program(name, fields, is_reachable):
    programs = [(name, Program(task=Task(command=("true",), **fields)))]
    users = releases.Users(default="web", of_units={"web.service": "web"})
    task = Task(command=("true",))
    with pytest.raises(Refused, match="shares the user web") if is_reachable else nullcontext():
        releases.reached_users(CI, task, programs, users, who="token ci")


def checked(*, within_s=0.0, **health):
    member = Task(command=("true",), health=Health(command=("true",), **health))
    program = Program(task=Task(members=(member, member)), healthy_within_s=within_s)
    return declare.completed(program, name="shop", files=(), size=0)


def test_a_release_may_set_a_deadline_that_changes_the_default_start_period():
    assert not is_refused(checked(), checked(within_s=600.0))
    assert not is_refused(checked(within_s=600.0), checked())
    assert is_refused(checked(), checked(start_period_s=600.0))
    assert is_refused(checked(start_period_s=90.0), checked(within_s=600.0))


def test_a_refusal_names_the_options_that_users_write():
    before = Program(task=Task(agent=AGENT))
    after = Program(task=Task(agent=replace(AGENT, python="/x"), memory_bytes_max=1))
    with pytest.raises(Refused, match="cannot change `python`, `memory`"):
        releases.released(CI, before, after, who="token ci")


@pytest.mark.parametrize(
    ("old", "new", "is_release"),
    [
        ((), ("/conf:ro,mode=755,notmpcopyup",), True),
        (("/conf:ro,mode=755,notmpcopyup", "/a"), ("/a",), True),
        (("/a", "/b:size=1m"), ("/a:notmpcopyup", "/b:size=1m,notmpcopyup"), True),
        (("/a:notmpcopyup",), ("/a",), False),
        (("/a:size=1m",), ("/a:notmpcopyup",), False),
        ((), ("/conf:notmpcopyup",), False),
        (("/hidden:ro,mode=755,notmpcopyup",), (), False),
    ],
)
def test_a_release_changes_a_tmpfs_only_as_a_compose_file_needs_it(old, new, is_release):
    files = (ConfigFile(path="/conf/site", content=b""),)
    tasks = (Task(container=replace(IMAGE, tmpfs=each), files=files) for each in (old, new))
    assert is_refused(*(Program(task=each) for each in tasks)) is not is_release
