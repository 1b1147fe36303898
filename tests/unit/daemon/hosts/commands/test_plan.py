"""What `muster hosts setup` does, and refuses, for hosts with these facts."""

from ipaddress import ip_interface
from pathlib import Path

import pytest
from msgspec.structs import replace

from muster.hosts.commands import hosts_file, network
from muster.hosts.commands.facts import Facts, Member
from muster.hosts.commands.plan import Plan, Stage
from muster.scheduler.commands.waiting import NotDone

NAMES = "abc"
MEMBERS = tuple(Member(x, x, f"10.0.0.{at + 1}", True) for at, x in enumerate(NAMES))


def bare(name, *more, **fields):
    addresses = (("eth0", f"10.0.0.{NAMES.index(name) + 1}/24"), *more)
    interfaces = tuple((device, ip_interface(each)) for device, each in addresses)
    return Facts(hostname=name, interfaces=interfaces, **fields)


def member(name, cluster="c1", members=MEMBERS, **fields):
    me = MEMBERS[NAMES.index(name)]
    return bare(name, cluster=cluster, secret=cluster, me=me, members=members, **fields)


def plan_for(*facts, top=""):
    tables = "".join(f'[hosts.{each.hostname}]\nssh = "{each.hostname}"\n' for each in facts)
    file = hosts_file.parse(Path("hosts.toml"), f"{top}\n{hosts_file.NEW_FILE}{tables}")
    named = {each.hostname: each for each in facts}
    plan = Plan(file.edited(network.address_edits(file, named)), named)
    plan.check()
    return plan


def steps_at(plan, stage):
    return {step.host: step.what for step in plan.steps() if step.stage is stage}


@pytest.mark.parametrize(
    ("facts", "top", "founders", "joiners"),
    [
        ((bare("a"), bare("b")), "", "a", "b"),
        ((bare("a"), member("b", members=MEMBERS[1:2])), 'founder = "b"', "", "a"),
        ((member("a"), member("b")), "", "", ""),
        ((member("a"), bare("b", secret="c1")), 'cluster_id = "c1"', "", ""),
    ],
    ids=["new", "interrupted", "taken over", "still joining"],
)
def test_only_hosts_without_a_cluster_create_one(facts, top, founders, joiners):
    plan = plan_for(*facts, top=top)
    assert "".join(steps_at(plan, Stage.INIT)) == founders
    assert "".join(steps_at(plan, Stage.JOIN)) == joiners


@pytest.mark.parametrize(
    ("facts", "top", "words"),
    [
        ((bare("a"), member("b")), "", "b is a member of another cluster"),
        ((member("a"), member("b", "c2")), 'cluster_id = "c1"', "b is a member of another"),
        ((bare("a"), bare("b", secret="x")), "", "secret of an unknown cluster"),
        ((bare("a"), bare("b")), 'cluster_id = "c1"', "starts no second one"),
        ((member("a"), bare("b")), 'cluster_id = "c1"', "has a member of this name"),
        (
            (member("a", members=MEMBERS[:1], departed={"b"}), bare("b", secret="c1")),
            'cluster_id = "c1"',
            "b has left the cluster",
        ),
        ((bare("a", listeners={"7411/tcp": "nc"}),), "", "nc has muster's port"),
        ((bare("a", version="0.6.0-1+deb12"),), "", "cannot set up"),
        ((bare("a", ("wg0", "10.74.0.9/24")),), 'network = "wireguard"', "network, on wg0"),
        ((bare("a"), replace(bare("b"), interfaces=())), "", "share no private network"),
        ((bare("a", ("eth1", "10.1.0.1/24")),), "", "share the networks"),
    ],
)
def test_a_plan_is_refused(facts, top, words):
    with pytest.raises(NotDone, match=words):
        plan_for(*facts, top=top)


def test_bridges_duplicates_and_floating_addresses_are_not_chosen():
    noise = ("docker0", "172.17.0.1/16"), ("eth1", "192.168.9.1/24")
    first = bare("a", *noise)
    first = replace(first, interfaces=(("eth0", ip_interface("10.0.0.80/32")), *first.interfaces))
    settings = steps_at(plan_for(first, bare("b", *noise)), Stage.SETTINGS)
    assert 'node.advertise = "10.0.0.1"' in settings["a"]


def test_only_missing_packages_are_installed():
    packages = hosts_file.parse(Path("x"), hosts_file.NEW_FILE).packages
    plan = plan_for(bare("a", packages=frozenset(packages) - {"caddy"}))
    assert steps_at(plan, Stage.PACKAGES) == {"a": "install caddy"}


@pytest.mark.parametrize("rule", ["ufw deny 443/tcp comment 'mine'", "ufw deny log-all 443/tcp"])
def test_ufw_opens_neither_another_programs_port_nor_one_that_has_a_rule(rule):
    listeners = {"80/tcp": "nginx", "5432/tcp": "postgres"}
    first = bare("a", listeners=listeners, ufw_rules=(rule,))
    plan = plan_for(first, bare("b", drops_input=True))
    assert steps_at(plan, Stage.NETWORK) == {"a": "let ufw allow: from 10.0.0.2"}
    assert "has to allow: from 10.0.0.1; " in dict(plan.notices())["b"]


def test_hosts_with_one_version_but_different_commits_are_drift():
    first, second = (member(x, version="0.7.0-1", commit=x, members=MEMBERS[:2]) for x in "ab")
    assert len(list(plan_for(first, second).strays())) == 2
    assert not list(plan_for(first, replace(second, commit="a", version="0.7.0-1+deb13")).strays())


@pytest.mark.parametrize(
    ("learned", "is_drift"), [("192.0.2.2:40000", False), ("192.0.2.9:7417", True)]
)
def test_a_port_that_a_nat_has_chosen_is_no_drift(learned, is_drift):
    text = """network = "wireguard"
    hosts.a = { ssh = "a", address = "10.74.0.1" }
    hosts.b = { ssh = "b", address = "10.74.0.2", endpoint = "192.0.2.2" }"""
    facts = {
        "a": bare("a", peers={"10.74.0.2": ("key", learned)}),
        "b": bare("b", tunnel_key="key"),
    }
    plan = Plan(hosts_file.parse(Path("hosts.toml"), text), facts)
    assert ("a" in steps_at(plan, Stage.NETWORK)) == is_drift


def test_the_api_reloads_once_it_has_a_renewed_certificate_and_its_key():
    paths = [f"/etc/muster/{name}" for name in ("api.pem", "api.key", "webhook")]
    file = hosts_file.parse(Path("hosts.toml"), '[hosts.a]\nssh = "a"')
    settings = {"api.certificate": paths[0], "api.key": paths[1]}
    facts = member("a", settings=settings, files=dict.fromkeys(paths, "old"))
    plan = Plan(replace(file, files=dict.fromkeys(paths, b"new")), {"a": facts})
    reloading = [step.what for step in plan.steps() if "for_api=yes" in step.script]
    assert reloading == ["overwrite /etc/muster/api.key"]


def test_a_bridge_to_the_lan_is_chosen_and_one_of_docker_is_not():
    bridges = ("br-0123456789ab", "172.18.0.1/16"), ("br-lan", "192.168.5.1/24")
    host = bare("a", *bridges)
    settings = steps_at(plan_for(replace(host, interfaces=host.interfaces[1:])), Stage.SETTINGS)
    assert 'node.advertise = "192.168.5.1"' in settings["a"]


@pytest.mark.parametrize(("had", "starts"), [("10.74.0.4/24", 1), ("10.74.0.1/24", 0)])
def test_a_purged_host_does_not_keep_its_former_address_in_the_tunnel(had, starts):
    host = bare("a", ("wg-muster", had), running=("wg-quick@wg-muster",))
    plan = plan_for(host, top='network = "wireguard"')
    scripts = [step.script for step in plan.steps() if step.stage is Stage.TUNNEL]
    assert len(scripts) == starts
    assert all("address=10.74.0.1/24\nis_new=yes" in each for each in scripts)


def test_the_access_that_a_removed_host_keeps_is_named():
    rules = [f"ufw allow from 10.0.0.{at} comment 'muster'" for at in (2, 3)]
    first = bare("a", ufw_rules=(*rules, "ufw allow from 10.0.0.9"), peers={"10.74.0.3": ("k", "")})
    commands = [what.rpartition(": ")[2] for _, what in plan_for(first, bare("b")).leftovers()]
    assert commands == [
        "wg set wg-muster peer k remove && wg-quick save wg-muster",
        "ufw delete allow from 10.0.0.3",
    ]
