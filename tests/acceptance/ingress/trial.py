"""The cluster of the test `ingress`, and one method for each of its steps."""

import collections
import contextlib
import functools
import itertools
import json
import socket
import ssl
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from acceptance.ingress import clients
from acceptance.stacks_acme import DIRECTORY, HOST, Pebble
from systemd import stack_hosts
from systemd.cluster import each, install
from systemd.containers import BRIDGE, NETWORK
from systemd.journey import expect
from testkit.browser import OPTIONS
from testkit.spellings import spellings

ADDRESS = f"{NETWORK}.80"
OFFICE = f"{NETWORK}.200"
OUTSIDER = f"{NETWORK}.201"
SERVERS = {"django": 8000, "nginx": 8001, "caddy": 8002}
NAMES = [f"{name}.test" for name in (*SERVERS, *(f"www{n}" for n in range(17)))]
VALIDITY_S = 240
TIMEOUT_S = 180
UNPUBLISHED_MAX = 4
"""So many orders may end in the last second of the issuer. At least five have ended before."""

ENABLE = f"""muster ingress enable --everywhere --address {ADDRESS}/24 --tcp-balancer {HOST} \
    --acme {DIRECTORY} --acme-root /root/pebble.pem"""

COMMANDS = {
    "django": "gunicorn --threads 8 --chdir /srv -b 0.0.0.0:8000 shop",
    "nginx": "/usr/sbin/nginx -e stderr -c /srv/nginx.conf",
    "caddy": "caddy file-server --root /srv/www --listen :8002",
}

NGINX = """daemon off; pid /tmp/nginx.pid; events {}
http { access_log off; server { listen 8001; root /srv/www; } }
"""


def declarations():
    for name, port in SERVERS.items():
        yield f'[{name}]\ncommand = "{COMMANDS[name]}"\nhealth = "127.0.0.1:{port}"\nreplicas = 2'
        yield f'route = "{name}.test:{port}"\nallow-from = "{name}.test/admin={OFFICE}"'
    yield f"redirect = {[f'{name}=django.test' for name in NAMES[len(SERVERS) :]]}"


class Trial:
    """Errors of all methods: Failed."""

    def __init__(self, hosts):
        self._hosts = hosts
        self._live = list(hosts)
        self._work = hosts[0].upper.parents[1]
        self._root = self._work / "root.pem"
        self._seen = collections.defaultdict(dict)
        """For each name: the start of each certificate's validity, by its serial number."""
        self._handshakes = 0
        self._failed = []

    def create(self, package):
        self._pebble = Pebble(self._work, HOST, validity_s=VALIDITY_S)
        (self._work / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        subprocess.run(["mount", "-B", self._work / "resolv.conf", "/etc/resolv.conf"], check=True)
        for address in (OFFICE, OUTSIDER):
            subprocess.run(["ip", "addr", "add", f"{address}/24", "dev", BRIDGE], check=True)

        def provision(host):
            host.write("/srv/shop.py", Path(__file__).with_name("shop.py").read_text())
            host.write("/srv/nginx.conf", NGINX)
            host.write("/srv/www/index.html", "welcome")
            host.write("/srv/www/admin/disks", "confidential")
            stack_hosts.boot(host)
            install(host, package)
            host.run(
                "systemctl disable --now caddy haproxy nginx && nginx -t && chmod -R a+rX /srv"
            )

        each(self._hosts, provision)
        first, *others = self._hosts
        made = json.loads(first.run(f"muster init --worker --allow-address {ADDRESS}/24 --json"))
        for host in others:
            host.run(f"echo {made['secret']} | {made['join']}")

    def declare(self):
        first = self._hosts[0]
        first.take(self._pebble.certificate)
        first.write("/root/sites.toml", "\n".join(declarations()))
        first.run(ENABLE)
        clients.start_balancer(self._work, self._hosts)
        first.run("muster apply /root/sites.toml --yes")
        self._root.write_text(self._pebble.root())
        self._tls = self._pebble.client_context()

        def all_served():
            self._failed.clear()
            each(self._hosts, self._shake_hands)
            return not self._failed

        first.until(all_served, TIMEOUT_S, "a certificate is missing")
        expect(self._pebble.orders() == len(NAMES), f"{self._pebble.orders()} orders")

    def try_spellings(self, count):
        paths = spellings("/admin/disks", count)
        results = []
        for name, host in zip(SERVERS, self._hosts, strict=True):
            target = ["--connect-to", f"::{host.address}:"]
            urls = [*target, *(f"https://{name}.test{path}" for path in paths)]
            for version in ("1.1", "2"):
                leaked = functools.partial(clients.leaked, urls, root=self._root, version=version)
                inside, outside = leaked(source=OFFICE), leaked(source=OUTSIDER)
                expect(inside > 0, f"no spelling works for {name}, so this proves nothing")
                expect(outside == 0, f"{outside} spellings reach {name} by HTTP/{version}")
                results.append(f"{name} by HTTP/{version}: {inside}")
        return f"none from outside; from the office, {', '.join(results)}"

    # --- drains ---------------------------------------------------------------------------------

    def reboot_all(self):
        kinds = itertools.product(("/", "/slow"), (False, True))
        posters = [clients.Poster(self._tls, path, keeps_alive=keeps) for path, keeps in kinds]
        attempts = []

        def dial():
            with socket.socket() as connection:
                connection.settimeout(0.05)
                attempts.append((time.monotonic(), connection.connect_ex((ADDRESS, 80))))

        gaps = []
        with clients.repeating(*posters, dial, interval_s=0.03):
            waiting = list(self._hosts)
            while waiting:
                holders = [host for host in waiting if ADDRESS in host.run("ip addr")]
                host = (holders or waiting)[0]
                waiting.remove(host)
                attempts.clear()
                self._reboot(host)
                gaps.append(_longest_failure_s(list(attempts)))
        failures = [failure for poster in posters for failure in poster.failures]
        shown = ", ".join(f"{gap:.2f}" for gap in gaps)
        expect(not failures, f"requests have failed: {failures[:5]}; the address: {shown} s")
        expect(0 < max(gaps) < 1, f"the address took no connections for {shown} s")
        return f"none of {sum(x.count for x in posters)} POSTs failed; the address: {shown} s"

    def _reboot(self, host):
        host.run(f"muster drain {host.name}")
        host.power_off(within_s=TIMEOUT_S)
        self._boot(host, then=f"muster undrain {host.name}")

    def _boot(self, host, then="true"):
        stack_hosts.boot(host)
        host.run(f"until {then}; do sleep 1; done")

        def serves():
            with contextlib.suppress(OSError), clients.connect(self._tls, host.address, NAMES[0]):
                return True

        host.until(serves, TIMEOUT_S, "its front does not serve")

    # --- renewals -------------------------------------------------------------------------------

    def _shake_hands(self, host):
        for name in NAMES:
            try:
                if host in self._live:
                    with clients.connect(self._tls, host.address, name, 10) as connection:
                        got = connection.getpeercert()
                    began = ssl.cert_time_to_seconds(got["notBefore"])
                    self._seen[name][got["serialNumber"]] = began
                    self._handshakes += 1
            except OSError as error:
                if host in self._live:
                    self._failed.append(f"{time.strftime('%T')} {name} on {host.name}: {error}")

    def watching_certificates(self):
        actions = (functools.partial(self._shake_hands, host) for host in self._hosts)
        return clients.repeating(*actions, interval_s=2)

    def cut_issuer(self):
        """Its power fails just after a wave of renewals, which its replicas may still lack."""
        first = self._hosts[0]
        name = first.run("muster where ingress").split()[0]
        dead = next(host for host in self._hosts if host.name == name)
        before = self._pebble.issued()
        first.until(lambda: self._pebble.issued() >= before + 5, VALIDITY_S, "nothing is renewed")
        time.sleep(1.5)  # the issuer publishes each second
        self._live.remove(dead)
        dead.cut_power()
        # On the internet, no failed ARP request reports a dead host.
        neighbour = ["ip", "neigh", "replace", dead.address, "dev", BRIDGE]
        subprocess.run([*neighbour, "lladdr", "02:00:00:00:00:01"], check=True)
        self._pebble.add_records("three.test", [host.address for host in (dead, *self._live)])
        delays = self._browse()
        subprocess.run(["ip", "neigh", "del", *neighbour[3:]], check=True)
        self._boot(dead)
        self._live.append(dead)
        return f"with the dead host's record first: {delays}"

    def _browse(self):
        """Only these clients resolve the site to three addresses. The CA keeps the balancer."""
        curl = (
            "curl",
            "-sS",
            "--noproxy",
            "*",
            "--cacert",
            self._root,
            "--connect-to",
            "::three.test:",
        )
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
            chromium = "chromium", *OPTIONS[:-1], "--no-sandbox", f"--user-data-dir={profile}"
            rules = "--host-resolver-rules=MAP nginx.test three.test"
            programs = {
                "Chromium": (*chromium, rules, "--ignore-certificate-errors", "--dump-dom"),
                "curl": curl,
                "curl --connect-timeout 10": (*curl, "--connect-timeout", "10"),
            }
            with ThreadPoolExecutor() as pool:
                delays = {
                    name: pool.submit(clients.page_delay_s, *argv, "https://nginx.test/")
                    for name, argv in programs.items()
                }
        return ", ".join(f"{name} {delay.result():.0f} s" for name, delay in delays.items())

    def await_renewals(self, count):
        def are_renewed():
            return all(len(self._seen[name]) > count for name in NAMES)

        self._hosts[0].until(are_renewed, count * VALIDITY_S, "a renewal is missing")
        expect(not self._failed, f"{len(self._failed)} handshakes failed: {self._failed[:5]}")
        for name, starts in self._seen.items():
            gaps = [
                later - earlier for earlier, later in itertools.pairwise(sorted(starts.values()))
            ]
            expect(min(gaps) > VALIDITY_S / 2, f"{name} was ordered again: {gaps}")
        served = sum(map(len, self._seen.values()))
        issued = self._pebble.issued()
        expect(issued <= served + UNPUBLISHED_MAX, f"{issued} were issued, and {served} served")
        return f"{self._handshakes} handshakes; {issued} certificates were issued, {served} served"


def _longest_failure_s(attempts):
    """The longest time between two connections that have succeeded, with a failure between."""
    successes = [at for at, (_, error) in enumerate(attempts) if not error]
    expect(not attempts[-1][1], "the address has not returned")
    pairs = itertools.pairwise(successes)
    return max((attempts[b][0] - attempts[a][0] for a, b in pairs if b > a + 1), default=0.0)
