"""The ingress on each of three booted hosts, through reboots, a power cut and renewals.

pebble signs 20 names, and validates them through a load balancer. Django, nginx and Caddy each
serve a site with a restricted path. All clients are outside the hosts.
"""

import contextlib
import functools
import itertools
import socket
import ssl
import subprocess
import time
from pathlib import Path

import pytest

from acceptance.pebble import Pebble
from hostkit import faults
from hostkit.cluster import each
from hostkit.ledger import Ledger, Period
from hostkit.network import NETWORK
from hostkit.systems import FULL
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until
from testkit.browser import OPTIONS
from testkit.spellings import spellings

pytestmark = pytest.mark.needs("pebble", "openssl", "haproxy", "curl")

ADDRESS = f"{NETWORK}.80"
OFFICE = f"{NETWORK}.200"
OUTSIDER = f"{NETWORK}.201"
SERVERS = {
    "django": (8000, "gunicorn --threads 8 --chdir /srv -b 0.0.0.0:8000 shop"),
    "nginx": (8001, "/usr/sbin/nginx -e stderr -c /srv/nginx.conf"),
    "caddy": (8002, "caddy file-server --root /srv/www --listen :8002"),
}
NAMES = [f"{name}.test" for name in (*SERVERS, *(f"www{n}" for n in range(17)))]
VALIDITY_S = 240
RENEWALS = 3
UNPUBLISHED_MAX = 4
"""So many orders may end in the last second of the issuer. At least five have ended before."""

FILES = {
    "/srv/shop.py": (Path(__file__).parent / "ingress/shop.py").read_text(),
    "/srv/nginx.conf": "daemon off; pid /tmp/nginx.pid; events {}\n"
    "http { access_log off; server { listen 8001; root /srv/www; } }\n",
    "/srv/www/index.html": "welcome",
    "/srv/www/admin/disks": "confidential",
}

BALANCER = """
defaults
    mode tcp
    retries 0
    timeout connect 5s
    timeout client 5m
    timeout server 5m
    option httpchk GET /.well-known/muster-ingress
    default-server check port 80 inter 2s fall 2 rise 1
"""
"""It repeats no connection, so only the health path can keep visitors from a closed port."""


def declarations():
    for name, (port, command) in SERVERS.items():
        yield f'[{name}]\ncommand = "{command}"\nhealth = "127.0.0.1:{port}"\nreplicas = 2'
        yield f'route = "{name}.test:{port}"\nallow-from = "{name}.test/admin={OFFICE}"'
    yield f"redirect = {[f'{name}=django.test' for name in NAMES[len(SERVERS) :]]}"


def start_balancer(lab, hosts):
    lines = [BALANCER]
    for port in (80, 443):
        lines += [f"listen p{port}", f"bind {lab.address}:{port}", "balance roundrobin"]
        lines += [f"server {host.name} {host.address}:{port}" for host in hosts]
    (lab.work / "balancer.cfg").write_text("\n".join(lines) + "\n")
    balancer = subprocess.Popen(["haproxy", "-q", "-f", lab.work / "balancer.cfg"])
    lab.callback(lab.enter_context(balancer).kill)


def certificate(tls, host, name):
    """The one that this host's front shows. Errors: OSError."""
    plain = socket.create_connection((host.address, 443), 10)
    with plain, tls.wrap_socket(plain, server_hostname=name) as connection:
        return connection.getpeercert()


def serves_all(tls, host):
    with contextlib.suppress(OSError):
        return all(certificate(tls, host, name) for name in NAMES)


@pytest.fixture(scope="module")
def pebble(shared_lab):
    return Pebble(shared_lab, shared_lab.address, validity_s=shared_lab.size(86_400, VALIDITY_S))


@pytest.fixture(scope="module")
def tls(pebble, cluster):
    """It trusts only pebble. Each host has all certificates, after one order for each."""
    context = ssl.create_default_context(cadata=pebble.root())
    until(lambda: all(serves_all(context, host) for host in cluster), "a certificate is missing")
    assert pebble.orders() == len(NAMES)
    return context


@pytest.fixture(scope="module")
def cluster(shared_lab, pebble):
    hosts = shared_lab.booted(system=FULL.having("nginx", "gunicorn", "python3-django"))
    for host, (path, text) in itertools.product(hosts, FILES.items()):
        host.write(path, text)
    hosts.run_everywhere("nginx -t")  # as root, it makes its directories
    hosts.form(f"--worker --allow-address {ADDRESS}/24")
    options = f"--address {ADDRESS}/24 --tcp-balancer {shared_lab.address}"
    hosts.run(f"muster ingress enable --everywhere {options} {pebble.options_for(hosts.up)}")
    start_balancer(shared_lab, hosts)
    hosts.up.write("/root/sites.toml", "\n".join(declarations()))
    hosts.run("muster apply /root/sites.toml --yes")
    (shared_lab.work / "root.pem").write_text(pebble.root())
    for address in (OFFICE, OUTSIDER):
        shared_lab.lan.add_other(address)
    return hosts


def curl(lab, *arguments):
    return ["curl", "-sg", "--noproxy", "*", "--cacert", lab.work / "root.pem", *arguments]


@pytest.mark.parametrize("version", ["1.1", "2"])
@pytest.mark.parametrize("server", SERVERS)
def test_no_spelling_of_a_restricted_path_lets_an_outsider_in(
    shared_lab, cluster, tls, server, version
):
    host = cluster[list(SERVERS).index(server)]
    paths = spellings("/admin/disks", shared_lab.size(100, 1_000))
    argv = curl(shared_lab, "--path-as-is", f"--http{version}", "-w", "\n=%{http_version}\n")
    argv += ["--connect-to", f"::{host.address}:", *(f"https://{server}.test{x}" for x in paths)]

    def leaked_to(source):
        done = subprocess.run([*argv, "--interface", source], capture_output=True, check=False)
        lines = done.stdout.splitlines()
        assert lines.count(f"={version}".encode()) > 0.8 * len(paths), "too few were answered"
        return lines.count(b"confidential")

    assert leaked_to(OFFICE) > 0, "no spelling works, so this proves nothing"
    assert leaked_to(OUTSIDER) == 0
    assert all(serves_all(tls, front) for front in cluster)


def test_no_request_fails_while_hosts_are_drained_and_rebooted(shared_lab, cluster, pebble, tls):
    def post(site, path, token):
        return site.post(path, token.encode()).text

    def dial(_):
        socket.create_connection((ADDRESS, 80), 0.05).close()

    posts, began = Ledger(), time.time()
    with contextlib.ExitStack() as stack:
        dials = stack.enter_context(Visitor(dial, interval_s=0.03))
        for path, keeps_alive in itertools.product(("/", "/slow"), (False, True)):
            options = {"authority": pebble.root(), "timeout_s": 60, "keeps_alive": keeps_alive}
            site = Website(shared_lab.address, name="django.test", **options)
            stack.callback(site.close)
            send = functools.partial(post, site, path)
            stack.enter_context(Visitor(send, path, posts, interval_s=0.03))

        waiting, moves = cluster, 0
        while waiting:
            host = max(waiting, key=lambda host: host.has_address(ADDRESS))
            waiting = waiting.without(host)
            moves += host.has_address(ADDRESS)
            host.run(f"muster drain {host.name}")
            host.power_off()
            host.boot()
            host.run(f"muster undrain {host.name}")
            until(lambda host=host: serves_all(tls, host), f"the front of {host} does not serve")
        gap_s = dials.gap_s(began)

    assert not posts.failed()
    assert all(request.answer == request.token for request in posts)
    assert moves, "the address has never moved, so this proves nothing"
    assert gap_s < 1
    shared_lab.report(f"{posts.summary()}; the address was away for at most {gap_s:.2f} s")


@pytest.mark.soak
@pytest.mark.needs("chromium")
def test_certificates_are_renewed_once_although_the_issuer_dies(shared_lab, cluster, pebble, tls):
    def shake_hands(host, _):
        return {name: certificate(tls, host, name) for name in NAMES}

    def starts(name):
        """When the validity of each of its certificates began."""
        seen = (request.answer[name] for request in handshakes.acknowledged())
        by_serial = {each["serialNumber"]: each["notBefore"] for each in seen}
        return sorted(map(ssl.cert_time_to_seconds, by_serial.values()))

    handshakes = Ledger()
    with contextlib.ExitStack() as stack:
        for host in cluster:
            send = functools.partial(shake_hands, host)
            stack.enter_context(Visitor(send, host.name, handshakes, interval_s=2))
        earlier = pebble.issued() - len(NAMES)

        # The power fails just after a wave of renewals, which the replicas may still lack.
        issuer = cluster.named(cluster.run("muster where ingress").split()[0])
        wave = pebble.issued() + 5
        until(lambda: pebble.issued() >= wave, "nothing is renewed", VALIDITY_S)
        time.sleep(1.5)  # the issuer publishes each second
        died = time.time()
        with faults.POWER_CUT(issuer):
            browse_past(shared_lab, pebble, issuer, cluster.without(issuer))
        until(lambda: serves_all(tls, issuer), "its front does not serve")
        outage = Period(issuer.name, died, time.time())

        within_s = RENEWALS * VALIDITY_S
        until(lambda: all(len(starts(x)) > RENEWALS for x in NAMES), "too few renewals", within_s)

    assert not handshakes.failed(excused=[outage])
    for name in NAMES:
        gaps = [later - earlier for earlier, later in itertools.pairwise(starts(name))]
        assert min(gaps) > VALIDITY_S / 2, f"{name} was ordered again"
    served = sum(len(starts(name)) for name in NAMES)
    assert pebble.issued() - earlier <= served + UNPUBLISHED_MAX


def browse_past(lab, pebble, dead, others):
    """Clients get the page, although the first of the site's three records is a dead host's."""
    pebble.add_records("three.test", [host.address for host in (dead, *others)])
    (lab.work / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    resolving = "unshare", "--mount", "sh", "-ec", 'mount -B "$0" /etc/resolv.conf; exec "$@"'
    chromium = ["chromium", *OPTIONS[:-1], "--no-sandbox", f"--user-data-dir={lab.work}/profile"]
    chromium += ["--host-resolver-rules=MAP nginx.test three.test", "--ignore-certificate-errors"]
    clients = {
        "Chromium": [*chromium, "--dump-dom"],
        "curl": curl(lab, "--connect-to", "::three.test:"),
        "impatient curl": curl(lab, "--connect-to", "::three.test:", "--connect-timeout", "10"),
    }

    def browse(name):
        began = time.monotonic()
        argv = [*resolving, lab.work / "resolv.conf", *clients[name], "https://nginx.test/"]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=400, check=False)
        assert "welcome" in done.stdout, f"{name} has not got the page: {done.stderr[-500:]}"
        lab.report(f"{name} has got the page after {time.monotonic() - began:.0f} s")

    # On the internet, no failed ARP request reports a dead host.
    neighbour = dead.address, "dev", "br0", "lladdr", "02:00:00:00:00:01"
    lab.lan.on_switch("neigh", "replace", *neighbour)
    each(clients, browse)
    lab.lan.on_switch("neigh", "del", *neighbour)
