"""The rules of routes, and the host ports that containers get for them."""

import random

import pytest
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import declare, ingress
from muster_protocol.programs.records import Container, Program, Route, Task
from muster_protocol.programs.routes import ROUTES_MAX, assigned_port, check_names, with_host_ports

BOX = Task(container=Container(image="box"))
GROUP = Task(members=(replace(BOX, name="a"), replace(BOX, name="b")))


def routed(task=BOX, name="shop.test", port=80, member=""):
    return Program(task=task, routes=(Route(name=name, port=port, member=member),))


@pytest.mark.parametrize(
    "name",
    [
        *("", "a..b", "-a.b", "a_b.c", "A.b", "*.b", "bücher.example", "192.0.2.1", "a" * 64),
        *("a." * 127 + "b", "{env.HOME}", "a.b\n", "a.b;clear map x", "a b", "%[src]", "../a"),
    ],
)
def test_a_malformed_name_is_refused_in_one_line(name):
    with pytest.raises(UsageError, match=r"\A.* is no host name: .*\Z"):
        declare.completed(routed(name=name), name="shop", files=(), size=0)


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (replace(routed(), cron="@daily"), "keeps running"),
        (routed(GROUP), "the whole group has no `route`"),
        (routed(GROUP, member="c"), "no member"),
        (routed(Task(container=Container(image="box", network="none"))), "cannot reach"),
        (replace(routed(), routes=routed().routes * 2), "two routes"),
        (Program(task=Task(command=("muster-ingress",))), "muster ingress enable"),
    ],
)
def test_a_route_that_cannot_work_is_refused(program, reason):
    with pytest.raises(UsageError, match=reason):
        declare.completed(program, name="shop", files=(), size=0)


@pytest.mark.parametrize(
    "fields",
    [
        {"listen": "fe80::1%{env.X}"},
        {"email": "{env.X}@example.org"},
        {"acme": "https://example.org/{env.X}"},
        {"internal": ("*.{env.x}",)},
    ],
)
def test_no_placeholder_reaches_caddy(fields):
    with pytest.raises(UsageError, match="is no"):
        ingress.check_settings(ingress.Settings(**{"listen": "::1", **fields}))


def test_the_route_beyond_the_limit_is_refused():
    others = [(str(n), routed(name=f"n{n}.test")) for n in range(ROUTES_MAX)]
    check_names(routed(), None, others[1:])
    with pytest.raises(UsageError, match="at most"):
        check_names(routed(), None, others)


def test_a_host_port_follows_its_name_but_not_another_site():
    before = with_host_ports("p", routed(), None)
    other_port = with_host_ports("p", routed(port=81), before)
    other_site = with_host_ports("p", routed(name="admin.test", port=81), before)
    first, second, third = (assigned_port(p, p.routes[0]) for p in (before, other_port, other_site))
    assert first == second != third


@pytest.mark.parametrize("seed", range(5))
def test_host_ports_stay_unique_and_stable_through_random_changes(seed):
    rng = random.Random(seed)
    crowding = Container(image="box", publish=("20000-24959:20000-24959",))
    programs = {"crowding": Program(task=Task(container=crowding))}

    def ports():
        return {
            (name, member.name, inside): outside
            for name, program in programs.items()
            for member in program.task.members
            for inside, outside in member.container.routed
        }

    for _ in range(60):
        name = rng.choice("pqrstu")
        routes = tuple(
            Route(name=f"{label}.{name}", port=rng.choice((80, 81)), member=rng.choice("ab"))
            for label in rng.sample("wxyz", rng.randrange(5))
        )
        earlier = ports()
        before = programs.pop(name, None)
        wanted = Program(task=GROUP, routes=routes)
        programs[name] = with_host_ports(name, wanted, before, list(programs.values()))
        now = ports()
        assert {key[1:] for key in now if key[0] == name} == {(r.member, r.port) for r in routes}
        assert len(set(now.values()) & set(range(24_960, 25_000))) == len(now)
        assert all(earlier.get(key, port) == port for key, port in now.items())


@pytest.mark.parametrize("everywhere", [False, True])
def test_no_ingress_can_outlive_its_lease(everywhere):
    """Its list of backends never expires, and `--everywhere` implies `--when-alone keep`."""
    settings = ingress.Settings(listen="::1")
    program = ingress.declaration(
        settings, address="", user="", volume="/srv/v", acme_root=b"", on=()
    )
    task = replace(program.task, may_overlap=not everywhere)
    with pytest.raises(UsageError, match="single instance"):
        declare.completed(
            replace(program, task=task, everywhere=everywhere), name="ingress", files=(), size=0
        )
