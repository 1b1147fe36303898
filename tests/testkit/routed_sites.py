"""A cluster on loopback with an ingress, and a client that shares no code with muster."""

import contextlib
import getpass
import http.client
import itertools
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import muster

WEB_SITE = Path(__file__).parent / "stand_ins/web_site.py"
HTTP_PORT = 18080
HTTPS_PORT = 18443
TIMEOUT_S = 90


def self_signed(directory, subject):
    """The paths of a certificate and its key. `subject`: such as DNS:shop.test."""
    chain, key = (directory / f"{subject.partition(':')[2]}.{end}" for end in ("crt", "key"))
    options = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName={subject}"
    argv = ["openssl", *options.split(), "-days", "90", "-out", chain, "-keyout", key]
    subprocess.run(argv, check=True, capture_output=True)
    return chain, key


class Sites:
    def __init__(self, cluster):
        self.cluster = cluster
        self.address = cluster.host(80)
        self.ledger = cluster.directory / "ledger"
        self.ledger.touch()
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._numbers = itertools.count()
        for node in cluster.nodes:
            if node not in cluster.running():
                node.start_host()
        cluster.wait_for_leader()

    def muster(self, *argv, code=0):
        return muster(self.cluster.running()[0], *map(str, argv), code=code)

    def ask(self, read):
        return wait_for(lambda: self.cluster.running()[0].query(read), TIMEOUT_S, "no answer")

    def enable(self, *options, code=0):
        return self.muster(*self.enabling(*options), code=code)

    def enabling(self, *options):
        """The arguments of `enable`."""
        ports = "--http-port", HTTP_PORT, "--https-port", HTTPS_PORT
        listen = () if "--listen" in options else ("--listen", self.address)
        where = *listen, "--user", getpass.getuser()
        return "ingress", "enable", *ports, *where, *options

    def trust_ingress(self):
        self.ask(lambda client: client.admin.routes().root)
        self.context.load_verify_locations(cadata=self.muster("ingress", "ca"))

    def run(self, name, port, *options, says="", code=0):
        command = sys.executable, WEB_SITE, says or name, self.cluster.network, port, self.ledger
        route = "--route", f"{name}.test:{port}"
        argv = "run", "--replace", "--name", name, *route, *options, "--", *command
        return self.muster(*argv, code=code)

    def until_route(self, name, condition):
        def find(client):
            rows = client.admin.routes().routes
            return next((row for row in rows if row.name == name and condition(row)), None)

        return self.ask(find)

    def connect(self, name, source=""):
        with socket.create_connection((self.address, HTTPS_PORT), TIMEOUT_S, (source, 0)) as plain:
            return self.context.wrap_socket(plain, server_hostname=name)

    def serial(self, name):
        """The serial number of the certificate, once there is a valid one."""

        def read():
            with contextlib.suppress(OSError), self.connect(name) as connection:
                return connection.getpeercert()["serialNumber"]

        return wait_for(read, TIMEOUT_S, f"{name} has no certificate")

    def request(self, name, method="GET", path="/", body=None, source="", **headers):
        """The answer of the site, or the status if it is not 200."""
        with contextlib.closing(http.client.HTTPConnection(name)) as connection:
            connection.sock = self.connect(name, source)
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else response.status

    @contextlib.contextmanager
    def posting(self, name):
        """Send POSTs during this block. Gives their answers, by path."""
        answers = {}
        done = threading.Event()

        def post():
            while not done.wait(0.05):
                path = f"/{next(self._numbers)}"
                answers[path] = self.request(name, "POST", path, b"x" * 100_000)

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(post) for _ in range(2)]
            try:
                yield answers
            finally:
                done.set()
        for client in clients:
            client.result()


@contextlib.contextmanager
def pebble(sites, directory, validity_s):
    """An ACME server. Gives the options for the ingress, and its log."""
    host = sites.cluster.host(90)
    chain, key = self_signed(directory, f"IP:{host}")
    settings = {
        "listenAddress": f"{host}:14000",
        "managementListenAddress": f"{host}:15000",
        "certificate": str(chain),
        "privateKey": str(key),
        "certificateValidityPeriod": validity_s,
    }
    (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
    modes = {"PEBBLE_VA_ALWAYS_VALID": "1", "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
    argv = ["pebble", "-config", directory / "pebble.json"]
    log = directory / "pebble.log"

    def root():
        context = ssl.create_default_context(cafile=chain)
        connection = http.client.HTTPSConnection(host, 15000, context=context)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request("GET", "/roots/0")
            return connection.getresponse().read().decode()

    with log.open("w") as out, subprocess.Popen(argv, env=os.environ | modes, stdout=out) as server:
        try:
            sites.context.load_verify_locations(cadata=wait_for(root, TIMEOUT_S, "no pebble"))
            yield ("--acme", f"https://{host}:14000/dir", "--acme-root", chain), log
        finally:
            server.kill()
