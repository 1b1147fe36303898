"""Run examples/embeddings with its real model under load, and count failed requests.

Run by `make acceptance NAME=embeddings`. It downloads the packages and the model. The three hosts
of `muster dev` come from a new environment that has only muster. Their package index is a server
on loopback, which ends before the first host is killed.

The client sends at a steady rate, never retries, and compares each vector with that of its text.
The exit code is 1 if a request fails while FastAPI's own host lives.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import http.client
import json
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/embeddings"
NETWORK = "127.0.56"
PORT = 8056
RATE = 25
TIMEOUT_S = 35.0
"""The client waits for a request longer than FastAPI waits for its call."""
NODES = ("n1", "n2", "n3")
TEXTS = ("a cat", "a kitten", "the quarterly tax return")
PACKAGES = (
    *re.findall(r'"(\S+~=\S+)"', (EXAMPLE / "embed.py").read_text()),
    *("fastapi", "uvicorn", "trio", "msgspec"),
)
OTHER_NUMPY = "2.3.4"
REPORTS_NUMPY = """
    @muster.action(read_only=True)
    def numpy(self) -> str:
        return np.__version__
"""


def run(*argv, code=0, **options):
    done = subprocess.run(argv, capture_output=True, text=True, timeout=900, **options)
    assert done.returncode == code, f"{argv}:\n{done.stdout}{done.stderr}"
    return done.stdout if code == 0 else done.stdout + done.stderr


def until(condition, what):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.5)  # between two polls


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_arguments):
        pass


def start_index(directory):
    """The listing of a directory with a package's wheels is its page (PEP 503)."""
    for packages in (PACKAGES, [f"numpy=={OTHER_NUMPY}"]):
        run(sys.executable, "-m", "pip", "download", "--dest", directory, *packages)
    for wheel in list(directory.glob("*.whl")):
        page = directory / re.sub("[_.]", "-", wheel.name.split("-")[0].lower())
        page.mkdir(exist_ok=True)
        wheel.rename(page / wheel.name)
    handler = functools.partial(QuietHandler, directory=directory)
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def embed(texts):
    connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=TIMEOUT_S)
    with contextlib.closing(connection):
        body = json.dumps({"texts": texts})
        connection.request("POST", "/embed", body, {"content-type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"status {response.status}: {response.read()}")
        return json.load(response)


class Client:
    def __init__(self):
        self.vectors = embed(TEXTS)
        cat, kitten, tax = self.vectors
        assert len(cat) == 384
        assert math.dist(cat, kitten) < 0.8 < 1.2 < math.dist(cat, tax)
        self.failed = {}

    def request(self, number):
        """Returns the latency, and the error or ""."""
        sent = time.monotonic()
        at = number % len(TEXTS)
        try:
            (vector,) = embed([TEXTS[at]])
        except (OSError, http.client.HTTPException) as error:
            return time.monotonic() - sent, repr(error)
        assert math.dist(vector, self.vectors[at]) < 1e-4, "the vector is wrong"
        return time.monotonic() - sent, ""

    @contextlib.contextmanager
    def sending(self, case):
        stopped = threading.Event()
        requests = []

        def send():
            while not stopped.wait(1 / RATE):
                requests.append(pool.submit(self.request, len(requests)))

        with ThreadPoolExecutor(int(RATE * TIMEOUT_S)) as pool:
            sender = pool.submit(send)
            try:
                time.sleep(2)  # requests are under way when the case begins
                yield
                time.sleep(2)  # late failures count, too
            finally:
                stopped.set()
                sender.result()
        latencies, errors = zip(*sorted(each.result() for each in requests), strict=True)
        self.failed[case] = sum(map(bool, errors))
        median_ms = 1000 * latencies[len(latencies) // 2]
        print(
            f"{case}: {self.failed[case]} of {len(requests)} requests failed; "
            f"median {median_ms:.0f} ms, longest {latencies[-1]:.1f} s",
            *sorted(set(errors) - {""}),
            sep="\n  ",
            flush=True,
        )


class Hosts:
    def __init__(self, directory, index):
        self.directory = directory
        self.example = shutil.copytree(EXAMPLE, directory / "example")
        self.node = "n1"
        """The one that gets the commands."""
        self.index = f"http://127.0.0.1:{index.server_port}/"
        python = directory / "venv/bin/python"
        run(sys.executable, "-m", "venv", directory / "venv")
        run(python, "-m", "pip", "install", ROOT)
        run(python, "-c", "import numpy", code=1)

    def muster(self, *argv, code=0):
        environ = {
            "PATH": os.defpath,
            "HOME": str(self.directory),
            "UV_DEFAULT_INDEX": self.index,
            "MUSTER_SOCKET": str(self.directory / "dev" / self.node / "muster.sock"),
        }
        program = self.directory / "venv/bin/muster"
        return run(program, *argv, code=code, env=environ, cwd=self.example)

    def edit(self, name, old, new):
        text = (self.example / name).read_text()
        assert old in text
        (self.example / name).write_text(text.replace(old, new))

    def running(self, name):
        (program,) = json.loads(self.muster("ps", name, "--json"))["programs"]
        return {each["node"] for each in program["copies"] if each["state"] == "running"}

    def kill(self, victim):
        """Returns once all instances run elsewhere."""
        self.node = next(each for each in NODES if each != victim)
        self.muster("dev", "kill", victim)
        time.sleep(5)  # for an election
        until(lambda: len(self.running("embed") - {victim}) == 2, "embed does not fail over")
        until(lambda: self.running("server") - {victim}, "server does not fail over")


def try_cases(hosts, index):
    """Returns the number of requests that should not have failed."""
    hub = [f"{name}={value}" for name, value in os.environ.items() if re.match("HF_|SSL_", name)]
    hub.append(f"HF_HOME={hosts.directory}/hub")
    (hosts.directory / "hub.env").write_text("\n".join(hub))
    hosts.edit("embeddings.toml", "replicas = 2", 'replicas = 2\nenv-file = "../hub.env"')
    hosts.edit("embeddings.toml", "8000", str(PORT))
    began = time.monotonic()
    hosts.muster("apply", "embeddings.toml", "--yes")
    client = Client()
    print(f"the first answer came after {time.monotonic() - began:.0f} s", flush=True)

    deploy = ("run", "--deps", "--replace", "--replicas", "2", "--env-file", "../hub.env")
    hosts.edit("embed.py", '"numpy~=2.0"', f'"numpy=={OTHER_NUMPY}"')
    hosts.edit("embed.py", "first @ second\n", f"first @ second\n{REPORTS_NUMPY}")
    with client.sending("a changed dependency"):
        hosts.muster(*deploy, "embed.py")
    assert hosts.muster("call", "embed", "numpy", "--all").count(OTHER_NUMPY) == 2

    with client.sending("a missing model file"):
        output = hosts.muster(*deploy, "--env", f"MODEL={hosts.example}", "embed.py", code=1)
    assert "FileNotFoundError" in output, output
    assert "was rolled back" in output, output

    index.shutdown()
    index.server_close()
    victim = min(hosts.running("embed") - hosts.running("server"))
    with client.sending("a model's host killed, without an index"):
        hosts.kill(victim)
    unexpected = sum(client.failed.values())

    hosts.muster("dev", "revive", victim)
    until(lambda: len(json.loads(hosts.muster("ps", "--json"))["hosts"]) == 3, "it is not back")
    with client.sending("the host of FastAPI's only instance killed, without an index"):
        hosts.kill(*hosts.running("server"))
    return unexpected + bool(client.request(0)[1])


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory(prefix="muster-embed-") as name:
        index = start_index(Path(name, "index"))
        hosts = Hosts(Path(name), index)
        hosts.muster("dev", "--dir", f"{name}/dev", "--network", NETWORK, "--detach")
        try:
            return 1 if try_cases(hosts, index) else 0
        finally:
            hosts.muster("dev", "stop")


if __name__ == "__main__":
    sys.exit(main())
