"""Routes with the real handlers and the real scheduler, on the model of a cluster."""

from functools import partial
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from muster.scheduler.commands.declaring import declared, from_table
from muster_protocol.access.rights import rights_of
from muster_protocol.base import features
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.exchange import AskToStop, Launch
from muster_protocol.programs.ingress import IngressReport, NameReport, Settings, declaration
from muster_protocol.programs.requirements import required_features
from muster_protocol.scheduler.route_problems import problems_of, route_problems
from muster_protocol.types import Severity
from testkit.program_cluster import ME, ObedientCluster, ProgramsDaemon

SHOP = {"command": "serve", "route": "shop.test:8000"}
DAY_S = 86_400.0


class Recording(ObedientCluster):
    def __init__(self):
        self.effects = []
        super().__init__()

    def _do(self, host, machine, effect):
        self.effects.append((self.heap.now, effect))
        super()._do(host, machine, effect)

    def of(self, kind):
        return [(at, effect) for at, effect in self.effects if isinstance(effect, kind)]


@pytest.fixture
def model():
    return ProgramsDaemon(Recording())


def ask(model, method, **params):
    return trio.run(partial(model.ask, method, **params))


def put(model, name, table, **more):
    fields = declared(name, from_table(table), Mock(environ={}))
    return ask(model, "programs.put", replace=True, **fields, **more)


def overview(model):
    return trio.run(partial(model.overview, deadline=0))


@pytest.mark.slow
def test_a_backend_leaves_its_route_before_it_is_stopped(model):
    put(model, "shop", SHOP)
    model.run(10)
    put(model, "shop", SHOP | {"command": "serve new"})
    served = []
    for _ in range(200):
        if overview(model).routes[0].nodes and not model.cluster.of(AskToStop):
            served.append(model.cluster.heap.now)
        model.run(0.05)
    ((stopped, _),) = model.cluster.of(AskToStop)
    assert stopped - served[-1] >= 0.9
    assert overview(model).routes[0].nodes


def test_programs_with_one_port_part_and_wait_for_the_ingress(model):
    put(model, "shop", SHOP | {"prefer": "h1"})
    model.run(5)
    put(model, "wiki", SHOP | {"prefer": "h1", "route": "wiki.test:8000"})
    model.run(5)
    delays = {effect.run.name: effect.run.delay_s for _, effect in model.cluster.of(Launch)}
    assert delays == {"shop": 0, "wiki": 2}
    assert len({view.nodes for view in overview(model).routes}) == 2


@pytest.mark.parametrize("command", ["serve", "serve new"])
def test_a_route_with_a_new_port_never_leads_to_its_other_user(model, command):
    put(model, "blog", {"command": "serve", "route": "blog.test:8001", "on": "h1"})
    put(model, "shop", SHOP | {"prefer": "h1"})
    model.run(15)
    put(model, "shop", {"command": command, "route": "shop.test:8001", "prefer": "h1"})
    for _ in range(100):
        blog, shop = overview(model).routes
        assert shop.nodes != blog.nodes
        model.run(0.1)
    assert shop.nodes


def test_a_further_name_restarts_no_container(model):
    box = {"image": "localhost/box", "route": ["a.test:80"]}
    put(model, "shop", box)
    result = put(model, "shop", box | {"route": ["a.test:80", "b.test:80"]})
    assert (result.changes, result.restarts) == (["routes"], False)


def test_a_rollback_warns_if_only_the_database_has_a_check(model):
    members = [{"name": "db", "command": "serve", "health": "5432"}, {"name": "app"} | SHOP]
    note = put(model, "shop", {"members": members, "on-failure": "rollback"}).note
    assert "shop/app has no health check" in note


def test_a_limited_deploy_changes_the_tag_but_no_route(model):
    ci = replace(ME, rights=rights_of(["deploy:shop"]))
    box = {"image": "localhost/box:1", "route": "a.test:80"}
    put(model, "shop", box)
    assert put(model, "shop", box | {"image": "localhost/box:2"}, caller=ci).outcome == "changed"
    for route in ("b.test:80", "a.test:81", []):
        with pytest.raises(Refused, match="cannot change `route`"):
            put(model, "shop", box | {"route": route}, caller=ci)


def test_a_rollback_takes_no_name_from_another_program(model):
    put(model, "shop", SHOP)
    model.run(15)
    put(model, "shop", {"command": "serve new"})
    put(model, "other", SHOP)
    with pytest.raises(UsageError, match="already routed to other"):
        ask(model, "programs.rollback", name="shop", to=1)


def test_a_name_that_two_programs_claim_leads_to_neither(model):
    put(model, "shop", SHOP)
    put(model, "other", SHOP, takes_routes=True)
    model.run(10)
    assert [view.nodes for view in overview(model).routes] == [(), ()]


def test_a_missing_backend_becomes_an_error_if_it_lasts(model):
    put(model, "ingress", {"command": "serve"})
    put(model, "shop", SHOP | {"command": "sick"})
    model.run(5)
    seen = overview(model)
    assert [each.key for each in route_problems(seen, {}, wall=0)] == ["ingress"]
    seen.programs["ingress"] = declaration(
        Settings(listen="::1"), address="", user="", volume="/v", acme_root=b"", on=()
    )
    first = {each.key: each for each in route_problems(seen, {}, wall=0)}
    later = {each.key: each for each in route_problems(seen, first, wall=20)}
    assert first["route:shop"].severity is Severity.INFO
    assert later["route:shop"].severity is Severity.ERROR


def test_a_program_that_was_stopped_gets_the_grace_for_its_start(model):
    """Seen: the time for which it was stopped counted, so its start was an error at once."""
    known = {}

    def severity_after(seconds):
        model.run(seconds)
        seen = overview(model)
        seen.programs["ingress"] = declaration(
            Settings(listen="::1"), address="", user="", volume="/v", acme_root=b"", on=()
        )
        found = route_problems(seen, dict(known), wall=model.node.clock.wall())
        known.update({each.key: each for each in found})
        return known["route:shop"].severity

    put(model, "ingress", {"command": "serve"})
    put(model, "shop", SHOP | {"command": "sick"})
    ask(model, "programs.stop", name="shop")
    assert [severity_after(5), severity_after(60)] == [Severity.INFO, Severity.INFO]
    ask(model, "programs.start", name="shop")
    assert [severity_after(1), severity_after(15)] == [Severity.INFO, Severity.ERROR]
    put(model, "shop", SHOP | {"command": "sick again"})
    assert severity_after(1) is Severity.ERROR


@pytest.mark.parametrize(
    ("day", "error", "severities"),
    [
        (70, "", []),
        (61, "no such host", [Severity.WARNING]),
        (77, "", [Severity.WARNING]),
        (91, "", [Severity.ERROR]),
    ],
)
def test_a_certificate_that_is_not_renewed_is_a_problem(model, day, error, severities):
    put(model, "shop", SHOP)
    model.run(5)
    report = IngressReport(names={"shop.test": NameReport(expires=90 * DAY_S, error=error)})
    seen = replace(overview(model), ingress=report)
    assert [each.severity for each in problems_of(seen.routes[0], seen, day * DAY_S)] == severities


@pytest.mark.parametrize(
    "change",
    [{"allow-from": "a.test=0.0.0.0/0"}, {"allow-from": []}, {"redirect": "b.test=a.test"}],
)
def test_a_limited_deploy_changes_no_list_and_no_redirect(model, change):
    ci = replace(ME, rights=rights_of(["deploy:shop"]))
    box = {"image": "localhost/box:1", "route": "a.test:80", "allow-from": "a.test=10.0.0.0/8"}
    put(model, "shop", box)
    with pytest.raises(Refused, match=f"cannot change `{min(change)}`"):
        put(model, "shop", box | change, caller=ci)
    assert not put(model, "shop", box | change).restarts


@pytest.mark.parametrize(
    ("key", "text", "reason"),
    [
        ("route", "a.test/api/*:80", "includes all paths below"),
        ("route", "a.test/x;clear map:80", "is no path"),
        ("route", "a.test/a/../b:80", "is no path"),
        ("redirect", "a.test=http://b.test", "always leads to HTTPS"),
        ("redirect", "a.test=b.test/%[src]", "is no path"),
        ("redirect", "a.test={env.home}", "is no host name"),
        ("redirect", "a.test/x=b.test", "whole host name"),
        ("redirect", "shop.test=b.test", "has two routes"),
        ("redirect", ["a.test=b.test", "b.test=a.test"], "leads back"),
        ("allow-from", "shpo.test=10.0.0.0/8", "no route of this program"),
        ("allow-from", "shop.test=10.0.0.1/8", "write 10.0.0.0/8"),
        ("allow-from", "shop.test=fe80::1%a;b", "is no network"),
        ("route", "*.test:80", "two labels follow a wildcard"),
        ("route", "*.*.a.test:80", r"'\*\.\*\.a\.test' is no host name: a wildcard begins"),
        ("route", "*a.b.test:80", "a wildcard begins"),
        ("route", "*.a_x.test:80", r"'\*\.a_x\.test' is no host name"),
        ("redirect", "a.test=*.b.test", "a wildcard begins"),
        ("redirect", "*.a.test=www.a.test", "leads back"),
        ("redirect", ["*.a.test=b.test", "b.test=x.a.test:443/y"], "leads back"),
        ("allow-from", "*.shop.test=10.0.0.0/8", "no route of this program"),
        ("trusted-proxy", "0.0.0.0/0", "all visitors"),
        ("trusted-proxy", "10.0.0.1", "only the program ingress"),
    ],
)
def test_a_rule_that_cannot_work_is_refused(model, key, text, reason):
    with pytest.raises(UsageError, match=reason):
        put(model, "shop", SHOP | {key: text})


@pytest.mark.parametrize(
    ("route", "restricted", "kept"),
    [
        ("shop.test", "shop.test/admin", ["shop.test/admin"]),
        ("shop.test/api", "shop.test", ["shop.test/api"]),
        ("other.test", "shop.test", []),
    ],
)
def test_an_automatic_rollback_keeps_a_new_list(model, route, restricted, kept):
    put(model, "shop", SHOP | {"route": f"{route}:8000"})
    model.run(10)
    failing = {"command": ["missing"], "on-failure": "rollback", "healthy-within": "10s"}
    put(model, "shop", SHOP | failing | {"allow-from": f"{restricted}=10.0.0.0/8"})
    model.run(30)
    seen = overview(model)
    assert (seen.programs["shop"].number, seen.rollouts["shop"].state) == (1, "healthy")
    assert [each.prefix for each in seen.routes[0].allowed] == kept


def test_a_rollback_by_hand_names_the_paths_that_it_opens(model):
    for lists in ([], ["shop.test/admin=10.0.0.0/8"]):
        put(model, "shop", SHOP | {"allow-from": ["shop.test/db=10.0.0.1", *lists]})
        model.run(10)
    message = ask(model, "programs.rollback", name="shop").message
    assert message.endswith("more networks for shop.test/admin")


def test_a_wildcard_may_be_redirected_to_a_name_with_its_own_route(model):
    put(model, "shop", SHOP | {"route": "www.a.test:8000", "redirect": "*.a.test=www.a.test"})


def test_a_list_for_one_name_of_a_wildcard_needs_its_own_route(model):
    table = SHOP | {"route": "*.a.test:8000", "allow-from": "x.a.test/admin=10.0.0.0/8"}
    with pytest.raises(UsageError, match="only a wildcard routes: add its own route"):
        put(model, "shop", table)
    put(model, "shop", table | {"route": ["*.a.test:8000", "x.a.test:8000"]})


def test_a_wildcard_belongs_to_one_program_and_widens_no_role(model):
    ci = replace(ME, rights=rights_of(["deploy:shop*"]))
    box = {"image": "localhost/box:1", "route": "shop.a.test:80"}
    put(model, "shop", box)
    with pytest.raises(Refused, match="cannot change `route`"):
        put(model, "shop", box | {"route": "*.a.test:80"}, caller=ci)
    put(model, "tenants", box | {"route": "*.a.test:80"})
    with pytest.raises(UsageError, match="already routed to tenants"):
        put(model, "other", box | {"route": "*.a.test:80"})


@pytest.mark.parametrize("table", [{"route": "*.a.test:80"}, {"redirect": "*.a.test=shop.test"}])
def test_a_wildcard_waits_for_cluster_version_8(table):
    program = declared("shop", from_table(SHOP | table), Mock(environ={}))["program"]
    assert required_features(program)[features.WILDCARDS] == "a wildcard name"


@pytest.mark.parametrize(
    ("names", "advice"),
    [({}, "muster restart ingress"), ({"*.a.test": NameReport()}, "enable --certificate")],
)
def test_a_wildcard_that_is_not_served_says_what_to_do(model, names, advice):
    put(model, "shop", SHOP | {"route": "*.a.test:8000"})
    model.run(5)
    seen = replace(overview(model), ingress=IngressReport(names=names))
    (problem,) = problems_of(seen.routes[0], seen, 0)
    assert advice in repr(problem)


def test_a_name_may_be_redirected_to_its_own_routed_path(model):
    table = SHOP | {"route": "shop.test/app:8000"}
    put(model, "shop", table | {"redirect": "shop.test=shop.test/app"})
    with pytest.raises(UsageError, match="leads back"):
        put(model, "shop", table | {"redirect": "shop.test=shop.test/apple"})
