"""The rules for programs that only the library can send, and for values that reach Podman."""

from __future__ import annotations

import itertools
import random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.control.programs import Declared
from muster_protocol.errors import UsageError
from muster_protocol.programs.declare import changes, completed
from muster_protocol.programs.records import (
    ConfigFile,
    Container,
    Health,
    Program,
    Task,
    record_bytes,
)

SERVE = Task(command=("serve",))
UNIT = Task(unit="a.service")
RECORD = Decoder(Program)


def complete(program: Program) -> Program:
    return completed(program, name="web", files=(), size=0)


def why_not(task: Task) -> str:
    try:
        complete(Program(task=task))
    except UsageError as error:
        return str(error)
    return ""


def publishing(*ports: str) -> Task:
    return Task(container=Container(image="a", publish=ports))


@pytest.mark.parametrize(
    ("task", "why"),
    [
        (replace(SERVE, name="a"), "only a member of a group has `name`"),
        (replace(SERVE, restarts_alone=True), "has `restart`"),
        (replace(SERVE, awaits_health=False), "has `await-health`"),
        (Task(container=Container(image="a", aliases=("b",))), "has `alias`"),
        (replace(SERVE, has_network=True), "only a group has a network"),
        (replace(SERVE, health=Health(command=("a", "\0"))), "a health check is"),
        (publishing("80:80,81:81"), "is no port"),
        (publishing(*map(str, range(1, 300))), "write ranges"),
        (Task(members=(replace(SERVE, members=(SERVE,)),)), "cannot have `members`"),
        (Task(members=(replace(SERVE, data="/srv/a"),)), "cannot have `data`"),
        (Task(members=(replace(SERVE, once=True, restarts_alone=True), UNIT)), "never restarts"),
        (replace(SERVE, files=(ConfigFile(path="a" * 256, content=b""),)), "is too long"),
    ],
)
def test_what_only_the_library_can_say_is_checked(task: Task, why: str) -> None:
    assert why in why_not(task)


def test_the_forms_of_podman_that_a_release_passed_on_still_work() -> None:
    assert not why_not(publishing("80", "127.0.0.1::81", "0:82", "83:83", "83:83", "84:84/sctp"))


@pytest.mark.parametrize(
    "task",
    [
        {"container": {"image": "a", "devices": []}},
        {"files": [{"path": "a", "content": "", "owner": 1}]},
        {"members": [{"unit": "a", "after": "b"}]},
        {"members": [{"container": {"image": "a", "devices": []}}]},
    ],
)
def test_a_request_with_an_unknown_field_is_refused(task: dict[str, Any]) -> None:
    with pytest.raises(msgspec.ValidationError, match="unknown field"):
        msgspec.convert({"task": task}, Declared)


def test_what_podman_would_refuse_at_each_start_is_refused_at_once() -> None:
    def group(**options):
        member = Task(name="dns", container=Container(image="a", **options))
        return Task(members=(member,), has_network=True)

    assert "needs port 53" in why_not(group(publish=("50-60:50-60/udp",)))
    assert not why_not(group(publish=("192.0.2.9:53:53/udp", "5353:53")))
    assert "tmpfs" in why_not(group(tmpfs=("/tmp:uid=1000",)))
    assert not why_not(group(tmpfs=("/tmp:rw,noexec,size=64m,mode=1777",)))


def test_only_a_service_of_muster_has_a_trial() -> None:
    for task in (SERVE, Task(members=(UNIT, SERVE))):
        assert Program(task=task).has_trial
    for task in (UNIT, Task(members=(UNIT,)), replace(SERVE, once=True), Task(where=("a",))):
        assert not Program(task=task).has_trial
    assert not Program(task=SERVE, at_boot=True).has_trial


@pytest.mark.parametrize(
    ("within_s", "given_s", "period_s"), [(30, 60, 60), (90, 60, 90), (90, 5, 5)]
)
def test_a_long_deadline_is_the_default_start_period(
    within_s: int, given_s: int, period_s: int
) -> None:
    check = Health(target="h:1", start_period_s=given_s)
    wanted = replace(check, start_period_s=period_s)
    alone = Program(task=replace(SERVE, health=check), healthy_within_s=within_s)
    assert complete(alone).task.health == wanted
    group = replace(alone, task=Task(members=(SERVE,), health=check))
    assert complete(group).task.members[0].health == wanted


def test_the_number_and_the_id_of_the_secrets_are_no_change() -> None:
    assert changes(Program(task=SERVE), Program(task=SERVE, number=2, secrets_id="a")) == []


def test_ports_collide_exactly_if_they_share_a_socket() -> None:
    reach = {"": "abc", "0.0.0.0:": "ab", "127.0.0.1:": "a", "192.0.2.1:": "b", "[::1]:": "c"}
    numbers = {"80": [80], "81": [81], "79-80": [79, 80]}
    sockets = {
        f"{address}{ports}:{ports}/{protocol}": set(
            itertools.product(reach[address], numbers[ports], [protocol])
        )
        for address, ports, protocol in itertools.product(reach, numbers, ("tcp", "udp"))
    }
    for one, other in random.Random(0).sample(list(itertools.product(sockets, repeat=2)), 150):
        why = why_not(Task(members=(publishing(one), publishing(other))))
        assert bool(why) == bool(sockets[one] & sockets[other]), (one, other, why)


GOOD = {
    "aliases": "www",
    "tmpfs": "/tmp:size=1m",
    "cap_add": "cap_chown",
    "cap_drop": "all",
    "security_options": "label:disable",
    "ulimits": "core=0:1",
    "volumes": "db:/db",
    "publish": "[::1]:1:2/udp",
    "hostname": "a.b",
    "stop_signal": "int",
    "name": "a_b",
    "path": "/etc/a",
}
PIECES = (*"-,:/.= \n\0\x85é", "..", "/../", "CAP_", "SIG", "a" * 300)


def random_group(rng: random.Random) -> Task:
    """A member with all options, of which one is damaged."""
    texts = dict(GOOD)
    key = rng.choice(list(texts))
    at = rng.choice((0, len(texts[key]), rng.randrange(len(texts[key]))))
    texts[key] = texts[key][:at] + rng.choice(PIECES) + texts[key][at + rng.randrange(2) :]
    name = texts.pop("name")
    file = ConfigFile(path=texts.pop("path"), content=rng.randbytes(3))
    single = ("hostname", "stop_signal")
    options: Any = {key: text if key in single else (text,) for key, text in texts.items()}
    member = Task(name=name, files=(file,), container=Container(image="a", **options))
    return Task(members=(member,), has_network=True, data="/srv/a")


@pytest.mark.parametrize("seed", range(4))
def test_what_is_accepted_is_stable_and_stays_one_value(seed: int) -> None:
    rng = random.Random(seed)
    groups = [random_group(rng) for _ in range(100)]
    assert all(why_not(task).isprintable() for task in groups)
    accepted = [complete(Program(task=task)) for task in groups if not why_not(task)]
    assert 0 < len(accepted) < len(groups)
    for program in accepted:
        assert complete(RECORD.decode(record_bytes(program))) == program
        (member,) = program.task.members
        container = member.container
        assert container is not None
        path = member.files[0].path
        folder = container.volumes[0].split(":")[0]
        words = [member.name, container.hostname, *container.aliases, *container.cap_add, path]
        for word in (*words, *container.security_options, *container.ulimits):
            assert word.isprintable()
            assert "," not in word
            assert not word.startswith("-")
        assert ":" not in path
        assert ".." not in (*path.split("/"), *folder.split("/"), *member.name.split("/"))
