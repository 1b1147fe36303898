"""Five routed stacks on one port go through drains, deployments and power cuts, on booted hosts.

All stacks listen on port 8000. Two also publish it on their own addresses, and `front` calls
`stock` there. Certificates come from pebble. A request may fail only if it was under way while the
ingress moved, or at the moment when its backend lost its power.

The seed chooses the events. Where the programs run is muster's choice, and may differ between runs.
"""

import contextlib
import functools
import hashlib
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from acceptance.pebble import Pebble
from acceptance.stacks import judge
from hostkit import faults, images
from hostkit.ledger import Ledger, Period
from hostkit.network import NETWORK
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until

pytestmark = pytest.mark.needs("pebble", "openssl")

SITES = ("shop", "wiki", "blog", "stock", "front")
WITH_VOLUME = ("shop", "wiki", "stock")
INGRESS = f"{NETWORK}.80"
ADDRESSES = {"stock": f"{NETWORK}.81", "blog": f"{NETWORK}.82"}
REQUEST_TIMEOUT_S = 130.0
"""Longer than the ingress holds a request."""
DUMP_BYTES = 200_000_000

APP = images.Image(
    f"{images.REGISTRY}/site:1",
    scripts={"/site.py": (Path(__file__).parent / "stacks/service.py").read_text()},
    changes=('CMD ["python3", "/site.py"]',),
)

DATABASE = f"""
[[shop.members]]
name = "db"
image = "{images.POSTGRES.name}"
volume = ["db:/var/lib/postgresql/data"]
health = ["pg_isready", "-h", "127.0.0.1"]
stop-after = "30s"
"""


def declaration(site, release):
    address = ADDRESSES.get(site)
    callee = ADDRESSES.get(judge.CALLS.get(site), "")
    check = ["wget", "-qO-", "http://127.0.0.1:8000/health"]
    lines = (
        f'[{site}]\nnetwork = "private"\non-failure = "rollback"',
        release == "sick" and 'healthy-within = "20s"',
        site in WITH_VOLUME and f'data = "/srv/{site}"',
        address and f'address = "{address}/24"',
        site == "shop" and DATABASE,
        f'[[{site}.members]]\nname = "app"\nimage = "{APP.name}"\nstop-after = "60s"',
        f'route = ["{site}.test:8000"]',
        f"volume = {[*images.HOSTS_PYTHON, '/shared:/shared']}",
        f'env = {{ SITE = "{site}", RELEASE = "{release}", CALLS = "{callee}" }}',
        address and f'port.http = "{address}:8000:8000"',
        f'health = "http://{address}:8000/health"' if address else f"health = {check}",
    )
    return "".join(f"{line}\n" for line in lines if line)


def has_ingress(host):
    """Whether this host's kernel has a listener for HTTPS on the address of the ingress."""
    address = int.from_bytes(socket.inet_aton(INGRESS), sys.byteorder)
    with contextlib.suppress(OSError):
        return f"{address:08X}:01BB 00000000:0000 0A" in host.read("/proc/1/net/tcp")
    return False


def has_certificates(host):
    found = host.run("find /var/lib/muster-ingress -name '*.test.*'", code=None)
    return all(f"{x}.test.{kind}" in found for x in SITES for kind in ("crt", "key", "json"))


class Stacks:
    """The five stacks, with two visitors each."""

    def __init__(self, lab):
        self.cluster = cluster = lab.booted()
        self.releases = dict.fromkeys(SITES, 1)
        self.ledger = Ledger()
        self.excuses = []
        self._arrivals = lab.shared / "ledger"
        self._arrivals.mkdir()
        self._pebble = Pebble(lab, INGRESS)
        allowed = "".join(f" --allow-address {x}/24" for x in (INGRESS, *ADDRESSES.values()))
        cluster.form(f"--worker --allow-image '{images.REGISTRY}/*' --allow-data /srv{allowed}")
        images.load(cluster, images.POSTGRES, APP)
        acme = self._pebble.options_for(cluster.up)
        cluster.run(f"muster ingress enable --address {INGRESS}/24 {acme}")
        self.apply(self.releases)

        until(lambda: sum(map(has_certificates, cluster)) > 1, "no replica has all certificates")
        self._orders = self._pebble.orders()
        assert min(self._orders, self._pebble.validations()) >= len(SITES)
        options = {"authority": self._pebble.root(), "timeout_s": REQUEST_TIMEOUT_S}
        for site in SITES:
            for keeps_alive in (False, True):
                website = Website(INGRESS, name=f"{site}.test", keeps_alive=keeps_alive, **options)
                lab.callback(website.close)
                send = functools.partial(judge.send, website)
                lab.visit(send, site, self.ledger, tokens=judge.tokens(site))
        self.check()

    def apply(self, releases, code=0):
        text = "".join(declaration(site, release) for site, release in releases.items())
        self.cluster.up.write("/root/stacks.toml", text)
        return self.cluster.run("muster apply /root/stacks.toml --yes", code=code)

    def host_of(self, site):
        return self.cluster.named(self.ledger.next_answer(site).answer["host"])

    def sites_on(self, host):
        return [site for site in SITES if self.host_of(site) is host]

    def check(self):
        """Wait until all volumes are protected and all sites answer, and judge all requests."""
        self.cluster.await_healthy()
        until(
            lambda: "not protected" not in self.cluster.run("muster data", code=None), "no replica"
        )
        for site, release in self.releases.items():
            assert self.ledger.next_answer(site).answer["release"] == str(release)
        requests = Ledger(self.ledger)  # before the arrivals, which then have all answered POSTs
        arrivals = {x.name: x.read_text().split("\n")[:-1] for x in self._arrivals.iterdir()}
        assert list(judge.violations(requests, arrivals, self.excuses))[:20] == []
        assert self._pebble.orders() == self._orders, "a certificate was ordered again"


@pytest.fixture(scope="module")
def deployed(shared_lab):
    return Stacks(shared_lab)


@pytest.fixture
def stacks(shared_lab, deployed):
    began = time.time()
    yield deployed
    shared_lab.report(deployed.ledger.since(began).summary())


def test_a_stack_calls_another_one_on_a_host_where_a_third_publishes_the_same_port(stacks):
    host = stacks.host_of("stock")
    for site in ("front", "blog"):
        stacks.cluster.run(f"muster move {site} --to {host.name}")
    answer = stacks.ledger.next_answer("front").answer
    assert answer["host"] == answer["called"]["host"] == stacks.host_of("blog").name == host.name
    stacks.check()


def deploy(stacks, random):
    sites = random.sample(SITES, 2)
    for site in sites:
        stacks.releases[site] += 1
    stacks.apply({site: stacks.releases[site] for site in sites})


def deploy_sick(stacks, random):
    output = stacks.apply({random.choice(WITH_VOLUME): "sick"}, code=1)
    assert "500" in output, "it has not failed by its health check"


def take_host_away(fault, stacks, random, *, with_ingress):
    """A host with a backend is away until all sites work elsewhere."""
    host = random.choice([each for each in stacks.cluster if has_ingress(each) == with_ingress])
    if not stacks.sites_on(host):
        stacks.cluster.run(f"muster move {random.choice(SITES)} --to {host.name}")
        stacks.check()
    sites = stacks.sites_on(host)
    with Visitor(lambda _: list(filter(has_ingress, stacks.cluster))) as polls:
        polls.next_answer()
        began = time.time()
        with fault(host):
            if fault is faults.POWER_CUT:
                stacks.excuses += [Period(site, began, time.time()) for site in sites]
            if with_ingress:
                moved = until(lambda: [x for x in polls if set(x.answer) - {host}], "no ingress")[0]
                left = max(x.began for x in polls if x.answer == [host] and x.began < moved.began)
                stacks.excuses += [Period(site, left, moved.ended) for site in SITES]
            assert not stacks.sites_on(host)


EVENTS = [deploy, deploy_sick] + [
    functools.partial(take_host_away, fault, with_ingress=with_ingress)
    for fault in (faults.DRAIN, faults.POWER_CUT)
    for with_ingress in (False, True)
]


def test_no_event_misroutes_repeats_or_fails_a_request(shared_lab, stacks):
    for _ in range(shared_lab.size(1, 4)):
        for event in shared_lab.random.sample(EVENTS, len(EVENTS)):
            event(stacks, shared_lab.random)
            stacks.check()


def peak_bytes(host, unit, *, reset=False):
    """The most memory that a daemon has had since the last reset."""
    process = f"/proc/{host.shown(unit, 'MainPID')}"
    if reset:
        host.run(f"echo 5 >{process}/clear_refs")
    return 1_024 * int(re.findall(r"VmHWM:\s*(\d+)", host.read(f"{process}/status"))[0])


def test_a_large_dump_arrives_whole_through_a_remote_exec_that_stalls(shared_lab, stacks):
    home = stacks.host_of("shop")
    entry = stacks.cluster.without(home).up
    local, dump = "podman exec muster-shop-0-db", "pg_dump -h 127.0.0.1"
    rows = f"select n, repeat(md5(n::text), 125) from generate_series(1, {DUMP_BYTES // 4_000}) n"
    home.run(f"{local} psql -h 127.0.0.1 -c 'create table orders as {rows}'")
    if "--restrict-key" in home.run(f"{local} pg_dump --help"):
        dump += " --restrict-key=same"  # else each dump has a random one
    expected = home.run(f"{local} {dump} | sha256sum").split()[0]
    stacks.cluster.run_everywhere("systemctl start muster-api")
    env = {
        "HOME": str(shared_lab.work),
        "MUSTER_ADDRESS": f"https://{entry.address}:7415",
        "MUSTER_CA_FILE": str(entry.path("/var/lib/muster-api/ca.pem")),
        "MUSTER_TOKEN": entry.run("muster token create dump --role deploy 2>/dev/null").strip(),
    }
    daemons = [(x, y) for x in stacks.cluster for y in ("musterd", "muster-worker", "muster-api")]
    before = {daemon: peak_bytes(*daemon, reset=True) for daemon in daemons}

    argv = [Path(sys.executable).with_name("muster"), "exec", "shop/db", "--", *dump.split()]
    with subprocess.Popen(
        argv, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as client:
        time.sleep(10)  # a daemon without backpressure would store the dump meanwhile
        received = client.stdout.read()

    size, digest = len(received), hashlib.sha256(received).hexdigest()
    assert (client.returncode, digest) == (0, expected)
    assert size >= DUMP_BYTES
    growth = {daemon: peak_bytes(*daemon) - before[daemon] for daemon in daemons}
    assert max(growth.values()) <= DUMP_BYTES // 8, growth
