"""A cluster on loopback with an ingress, and a client that shares no code with muster."""

import contextlib
import getpass
import http.client
import itertools
import json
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
        ports = "--http-port", HTTP_PORT, "--https-port", HTTPS_PORT
        where = "--listen", self.address, "--user", getpass.getuser()
        return self.muster("ingress", "enable", *ports, *where, *options, code=code)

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

    def connect(self, name):
        with socket.create_connection((self.address, HTTPS_PORT), TIMEOUT_S) as plain:
            return self.context.wrap_socket(plain, server_hostname=name)

    def serial(self, name):
        """The serial number of the certificate, once there is a valid one."""

        def read():
            with contextlib.suppress(OSError), self.connect(name) as connection:
                return connection.getpeercert()["serialNumber"]

        return wait_for(read, TIMEOUT_S, f"{name} has no certificate")

    def request(self, name, method="GET", path="/", body=None, **headers):
        """The answer of the site, or the status if it is not 200."""
        with contextlib.closing(http.client.HTTPConnection(name)) as connection:
            connection.sock = self.connect(name)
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
