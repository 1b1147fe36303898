"""`muster hosts setup` and `check`, from a laptop that has only the wheel."""

import re
import shutil
import time

import pytest

from acceptance.project.source import make_python_image
from hostkit import packages
from hostkit.booted import CONFIG, SECRET
from hostkit.network import NETWORK
from hostkit.visitor import Website
from hostkit.waiting import until
from systemd.builder import give_index
from systemd.servers import BARE, LOG, Laptop
from testkit.releases import ROOT

ADDRESS = f"{NETWORK}.80"
SUITES = {"debian12": "bookworm", "debian13": "trixie"}
STATE = (
    "cat /etc/muster/* /etc/ufw/user.rules 2>/dev/null | md5sum; dpkg -l | md5sum; "
    "systemctl list-unit-files | md5sum"
)


@pytest.fixture
def laptop(lab):
    return Laptop(lab)


def clusters_of(servers):
    statuses = [each.json("muster status") for each in servers]
    return {(each["cluster"], each["members_alive"]) for each in statuses}


@pytest.mark.parametrize("debian", ["debian12", pytest.param("debian13", marks=pytest.mark.soak)])
def test_three_commands_lead_from_bare_servers_to_a_site(lab, laptop, debian):
    """Each server builds its package. One needs a password, and one is behind a jump host."""
    servers = a, b, _ = laptop.rent("abc", BARE._replace(suite=SUITES[debian]))
    for server in servers:
        assert not server.succeeds("command -v python3")
        give_index(server, debian)
    b.write(
        "/root/.ssh/authorized_keys", f'from="{a.address}" {b.read("/root/.ssh/authorized_keys")}'
    )
    laptop.host.write(
        "/root/.ssh/config", f"Host b\nProxyJump a\nHostName {b.address}\nHostKeyAlias b\n"
    )
    shutil.copytree(ROOT / "examples/two-sites", laptop.host.path("/root"), dirs_exist_ok=True)
    make_python_image(laptop.host, "docker.io/library/python:3.13-alpine")

    began = time.monotonic()
    allowed = f"--allow-pushed-image '*' --allow-data /srv --allow-address {ADDRESS}/24"
    laptop.run(f"muster hosts setup root@a root@b ops@c {allowed} --yes")
    laptop.run(f"muster ingress enable --everywhere --address {ADDRESS}/24")
    laptop.run("muster apply guestbook/compose.yaml --build --yes")
    lab.report(f"{debian}: three commands took {time.monotonic() - began:.0f} s")

    site = Website(ADDRESS, name="guestbook.internal", authority=laptop.run("muster ingress ca"))
    lab.visit(lambda _: site.get("/").text, interval_s=1.0).next_answer()
    laptop.run("muster postgres create db --proxy")
    laptop.run("muster postgres add db shop --for guestbook")
    assert "shop" in laptop.run("muster postgres psql db -- -l")
    assert "all hosts are as hosts.toml says" in laptop.run("muster hosts check")
    assert re.fullmatch(r"[0-9a-f]{40}(-dirty)?", a.run("dpkg-query -W -f '${Commit}' muster"))
    assert "already" in laptop.run("muster hosts upgrade --yes")

    secret = a.read(SECRET).split()[-1]
    assert secret not in laptop.run("cat hosts.toml .config/muster/*")
    for server in servers:
        assert secret not in server.run("journalctl; cat /run/muster-hosts/log")


def test_a_setup_is_killed_and_repeated_and_applies_an_edited_file(laptop):
    servers = a, _, c = laptop.rent("abc")
    package = laptop.package(packages.current())
    setup = f"muster hosts setup root@a root@b ops@c {package} --yes"
    laptop.interrupt(setup, "c: install muster", "a: create the cluster", "b: join the cluster")
    ((_, members),) = clusters_of(servers)
    assert members == len(servers)
    assert "  - " not in laptop.run("muster hosts setup")

    hostile = "$(touch /x) `touch /x` '\"; touch /x #\\"
    laptop.host.write("/root/hook", "https://chat.example.org/hook\n")
    edits = f"""
[alerts]
webhook = "/etc/muster/my hook"
[files]
"/etc/muster/my hook" = "hook"
[votes.commands]
other = ["/bin/echo", '''{hostile} ''']
[hosts.c.api]
peer_connections_max = 9
[hosts.c.names]
port = 7499
"""
    laptop.host.write("/root/hosts.toml", laptop.host.read("/root/hosts.toml") + edits)
    a.run("muster config set 'worker.users=[\"nobody\"]'")
    drift = laptop.run("muster hosts check", code=1)
    assert 'in place of ["nobody"]' in drift
    assert "write /etc/muster/my hook" in drift
    assert "--yes" in laptop.run("muster hosts setup", code=2)
    assert "c: drain, and restart muster" in laptop.run("muster hosts setup --yes")
    laptop.run("muster hosts check")
    running = {x["key"]: x["value"] for x in c.json("muster config show --running")["items"]}
    assert running["names.port"] == 7499
    assert running["votes.commands"] == {"other": ["/bin/echo", f"{hostile} "]}
    assert c.run("runuser -u muster cat '/etc/muster/my hook'") == laptop.host.read("/root/hook")
    assert not any(each.has("/x") for each in servers)


def test_a_server_keeps_its_nginx_its_postgresql_and_its_firewall(laptop):
    *_, c = servers = laptop.rent("abc")
    c.run(
        """set -e; pg_createcluster 15 main; systemctl start nginx postgresql
        ufw allow 22/tcp; ufw deny 443/tcp; ufw --force enable"""
    )
    own = (
        "systemctl show -p MainPID -p UnitFileState nginx postgresql@15-main; "
        "cat /etc/nginx/*.conf /etc/postgresql/15/main/*.conf"
    )
    before, rules = c.run(own), set(c.run("ufw show added").splitlines())

    plan = laptop.run(f"muster hosts setup a b c {laptop.package(packages.current())} --yes")
    for words in ("nginx keeps port 80", "postgres keeps port 5432", "own PostgreSQL", "let ufw"):
        assert words in plan
    assert c.run(own) == before
    added = set(c.run("ufw show added").splitlines()) ^ rules
    assert added == {f"ufw allow from {x.address} comment 'muster'" for x in servers[:2]}
    assert "inactive" in servers[0].run("ufw status")
    assert '"postgres"' in servers[0].read(CONFIG)
    assert '"postgres"' not in c.read(CONFIG)
    assert clusters_of(servers) == clusters_of([c])
    laptop.run("muster hosts check")


def test_each_refusal_is_one_line_and_changes_nothing(laptop):
    a, b = laptop.rent("ab")
    (c,) = laptop.rent("c", package=True)
    c.run("muster init")
    servers = a, b, c
    setup = f"muster hosts setup {laptop.package(packages.current())} --yes"

    def refused(command, words, **options):
        before = [each.run(STATE) for each in servers], laptop.host.has("/root/hosts.toml")
        line, *hint = laptop.run(command, **({"code": 1} | options)).splitlines()
        assert words in line
        assert len(hint) <= 1
        assert (
            [each.run(STATE) for each in servers],
            laptop.host.has("/root/hosts.toml"),
        ) == before

    refused(f"{setup} a ops@b", "ops@b: sudo refuses the password", password="coffee")
    refused(f"{setup} a b c", "c is a member of another cluster")
    refused(f"{setup} a root@a", "the same machine", code=2)
    refused(f"{setup} a b --network 10.1.0.0/16", "a has no address in 10.1.0.0/16")
    key = b.read("/etc/ssh/ssh_host_ed25519_key")
    b.run("rm /etc/ssh/ssh_host_ed25519_key*; ssh-keygen -A; systemctl restart ssh")
    refused(f"{setup} a b", "cannot reach b: Host key verification failed")
    b.run("rm /etc/ssh/ssh_host_ed25519_key.pub")
    b.write("/etc/ssh/ssh_host_ed25519_key", key, 0o600)
    b.run("systemctl restart ssh")

    first = laptop.start(f"{setup} a b", "a: install muster")
    second = laptop.run(f"{setup} b a --file other.toml", code=1).splitlines()
    assert "b is busy with `muster hosts setup` of anna@laptop" in second[0]
    until(lambda: not laptop.host.has(f"/proc/{first}/exe"), "the setup does not end", 600)
    assert "You are logged in" in laptop.host.read(LOG)
    refused(f"{setup} c", "c is a member of another cluster")

    for server in (a, b):
        server.run("apt-get purge -y muster")
    refused(setup, "starts no second one")


def test_wireguard_connects_the_hosts_also_through_ufw(laptop):
    servers = a, b, c, d = laptop.rent("abcd")
    a.run("ufw allow 22/tcp; ufw --force enable")
    package = laptop.package(packages.current())
    laptop.run(f"muster hosts setup a b c --network wireguard --allow-data /srv {package} --yes")
    addresses = [each["address"] for each in a.json("muster members")["members"]]
    assert sorted(addresses) == [f"10.74.0.{number}:7411" for number in (1, 2, 3)]

    laptop.run("muster hosts reboot a --yes")
    laptop.run("muster run --name wiki --data /srv/wiki --data-replicas 2 --prefer a -- sleep 1d")
    laptop.run("muster run --name notes --data /srv/notes --prefer a,b -- sleep 1d")
    replace = f"muster hosts replace b d {package} --wait 3m --yes"  # a drain keeps replicas longer
    laptop.interrupt(replace, "b: leave the cluster")
    volumes = a.json("muster data")["programs"]
    assert {x["name"]: len(x["hosts"]) for x in volumes} == {"notes": 2, "wiki": 3}
    assert "has no host x" in laptop.run("muster hosts replace x d --yes", code=2)
    assert "b has left the cluster" in laptop.run("muster hosts setup b --yes", code=1)
    assert {members for _, members in clusters_of([a, c, d])} == {3}
    assert re.findall(r"\.(\d)/32", a.read("/etc/wireguard/wg-muster.conf")) == ["3", "4"]
    assert not b.succeeds("systemctl is-enabled musterd || systemctl is-active musterd")
    laptop.run("muster hosts check")
    private_keys = [each.run("wg show wg-muster private-key").strip() for each in (a, c, d)]
    assert not any(key in each.run("journalctl") for key in private_keys for each in servers)


@pytest.mark.soak
def test_a_cluster_of_the_last_release_is_taken_over_and_upgraded(laptop):
    """The operator has drained `c`. `web` needs both other hosts, and `pinned` the first one."""
    servers = a, _, c = laptop.rent("abc", package=packages.released("0.6.0"))
    servers.form("--worker --allow-data /srv --allow-image 'example.org/*'")
    a.run(
        """set -e; muster drain c; muster run --name web --replicas 2 -- sleep 1d
        muster run --name pinned --on a -- sleep 1d
        muster run --name notes --data /srv/notes -- sleep 1d
        muster run --name tick --cron '* * * * *' -- true"""
    )
    before = clusters_of(servers)

    assert "until `muster hosts upgrade`" in laptop.run("muster hosts setup a b ops@c --yes")
    laptop.run(f"muster hosts upgrade {laptop.package(packages.current())} --yes")
    laptop.run("muster hosts setup --yes")
    laptop.run("muster hosts check")

    assert clusters_of(servers) == before
    assert all(word in c.read(CONFIG) for word in ('"/srv"', '"postgres"'))
    assert "example.org/*" in laptop.host.read("/root/hosts.toml")  # for a host's replacement
    listed = a.json("muster ps")
    assert [each["name"] for each in listed["hosts"] if each["is_drained"]] == ["c"]
    states = {each["name"]: each["state"] for each in listed["programs"]}
    assert {states[name] for name in ("web", "pinned", "notes")} == {"running"}
