"""Visitors from outside, and a provider's load balancer. They share no code with muster."""

import contextlib
import http.client
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from acceptance.stacks_acme import HOST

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


def start_balancer(work, hosts):
    """It ends with the test's namespaces."""
    lines = [BALANCER]
    for port in (80, 443):
        lines += [f"listen p{port}", f"bind {HOST}:{port}", "balance roundrobin"]
        lines += [f"server {host.name} {host.address}:{port}" for host in hosts]
    (work / "balancer.cfg").write_text("\n".join(lines) + "\n")
    subprocess.run(["haproxy", "-q", "-D", "-f", work / "balancer.cfg"], check=True)


@contextlib.contextmanager
def repeating(*actions, interval_s):
    """Repeat each action in a thread of its own, during this block."""
    done = threading.Event()

    def repeat(action):
        while not done.wait(interval_s):
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        threads = [pool.submit(repeat, each) for each in actions]
        try:
            yield
        finally:
            done.set()
    for each in threads:
        each.result()


def connect(tls, address, name, timeout_s=60):
    with socket.create_connection((address, 443), timeout_s) as plain:
        return tls.wrap_socket(plain, server_hostname=name)


class Poster:
    """Sends a POST with each call, and never repeats one."""

    def __init__(self, tls, path, *, keeps_alive):
        self.count = 0
        self.failures = []
        self._tls = tls
        self._path = path
        self._keeps_alive = keeps_alive
        self._connection = http.client.HTTPConnection("django.test")

    def __call__(self):
        connection = self._connection
        try:
            connection.sock = connection.sock or connect(self._tls, HOST, "django.test")
            connection.request("POST", self._path, b"welcome")
            response = connection.getresponse()
            body = response.read()
            failure = "" if body == b"welcome" else f"status {response.status}: {body!r}"
        except (OSError, http.client.HTTPException) as error:
            failure = repr(error)
        self.count += 1
        if failure:
            self.failures.append(f"{time.strftime('%T')} {self._path}: {failure}")
        if failure or not self._keeps_alive:
            connection.close()


def leaked(urls, *, root, version, source):
    """How many of these requests get the restricted page. curl sends each path as it is."""
    argv = ["curl", "-sg", "--path-as-is", f"--http{version}", "--cacert", root, "--noproxy", "*"]
    argv += ["--interface", source, "-w", "\n=%{http_version}\n", *urls]
    lines = subprocess.run(argv, capture_output=True, check=False).stdout.splitlines()
    answered = lines.count(f"={version}".encode())
    assert answered > 0.8 * len(urls), f"HTTP/{version} has answered only {answered} requests"
    return lines.count(b"confidential")


def page_delay_s(*argv):
    """The time until this program has printed the front page."""
    began = time.monotonic()
    done = subprocess.run(argv, capture_output=True, text=True, timeout=400, check=False)
    assert "welcome" in done.stdout, f"{argv[0]} has not got the page: {done.stderr[-500:]}"
    return time.monotonic() - began
