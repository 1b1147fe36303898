"""Run examples/embeddings with its real model under load.

The hosts reach no other network. They find the model in their cache, and their package index is a
server of the test, which ends before the first host dies. The client never retries, and compares
each vector with that of its text.
"""

import contextlib
import functools
import itertools
import json
import math
import re
import shutil
import subprocess
import sys
import threading
import time
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hostkit import faults
from hostkit.cache import cached
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until
from testkit.releases import ROOT

EXAMPLE = ROOT / "examples/embeddings"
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


def download(folder):
    """The listing of a directory with a package's wheels is its page of the index (PEP 503)."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", folder]
    for packages in (PACKAGES, [f"numpy=={OTHER_NUMPY}"]):
        subprocess.run([*pip, *packages], check=True)
    for wheel in list(folder.glob("*.whl")):
        page = folder / re.sub("[_.]", "-", wheel.name.split("-")[0].lower())
        page.mkdir(exist_ok=True)
        wheel.rename(page / wheel.name)
    uv = [
        "uv",
        "run",
        "--no-project",
        f"--with={PACKAGES[0]}",
        "--python",
        sys.executable,
        "python",
    ]
    fetch = "import embed; embed.model_file('onnx/model.onnx'); embed.model_file('tokenizer.json')"
    subprocess.run(["env", f"HF_HOME={folder}/hub", *uv, "-Bc", fetch], cwd=EXAMPLE, check=True)


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def hosts_of(cluster, name):
    (program,) = cluster.json(f"muster ps {name}")["programs"]
    names = {each["node"] for each in program["copies"] if each["state"] == "running"}
    return [host for host in cluster if host.is_up and host.name in names]


def embed(host, texts):
    """It waits longer than FastAPI waits for its call."""
    body, headers = json.dumps({"texts": texts}).encode(), {"content-type": "application/json"}
    return Website(host.address, 8000, timeout_s=35.0).post("/embed", body, **headers).json()


@contextlib.contextmanager
def without_failures(server, vectors):
    def send(number):
        (vector,) = embed(server, [TEXTS[number]])
        assert math.dist(vector, vectors[number]) < 1e-4

    numbers = itertools.cycle(range(len(TEXTS)))
    with Visitor(send, interval_s=1.0, threads=25, tokens=numbers) as ledger:
        ledger.next_answer()
        yield
        time.sleep(2)  # late failures count, too
    assert not ledger.failed()


@pytest.mark.soak
def test_no_request_fails_while_the_host_of_the_server_lives(lab, monkeypatch):
    downloads = cached("embeddings", (PACKAGES, OTHER_NUMPY, sys.version), download)
    handler = functools.partial(SimpleHTTPRequestHandler, directory=downloads)
    index = lab.enter_context(ThreadingHTTPServer((lab.address, 0), handler))
    threading.Thread(target=index.serve_forever).start()
    lab.callback(index.shutdown)
    url = f"http://{lab.address}:{index.server_port}/"
    monkeypatch.setenv("UV_DEFAULT_INDEX", url)
    monkeypatch.setenv("HOME", str(lab.work))
    cluster = lab.namespaces(settings={"worker": {"package_indexes": [url]}})
    example = shutil.copytree(EXAMPLE, lab.shared / "example")
    (lab.shared / "hub.env").write_text(f"HF_HOME={downloads}/hub")
    edit(example / "embeddings.toml", "replicas = 2", 'replicas = 2\nenv-file = "../hub.env"')
    edit(example / "embeddings.toml", "--port", "--host 0.0.0.0 --port")

    cluster.run(f"cd {example} && muster apply embeddings.toml --yes")
    (server,) = hosts_of(cluster, "server")
    cat, kitten, tax = vectors = embed(server, TEXTS)
    assert len(cat) == 384
    assert math.dist(cat, kitten) < 0.8 < 1.2 < math.dist(cat, tax)

    deploy = f"cd {example} && muster run embed.py --deps --replace --replicas 2"
    deploy += " --env-file ../hub.env"
    edit(example / "embed.py", '"numpy~=2.0"', f'"numpy=={OTHER_NUMPY}"')
    edit(example / "embed.py", "first @ second\n", f"first @ second\n{REPORTS_NUMPY}")
    with without_failures(server, vectors):
        cluster.run(deploy)
    assert cluster.run("muster call embed numpy --all").count(OTHER_NUMPY) == 2

    with without_failures(server, vectors):
        output = cluster.run(f"{deploy} --env MODEL={example}", code=1)
    assert "FileNotFoundError" in output
    assert "was rolled back" in output

    index.shutdown()
    index.server_close()
    victim = next(host for host in hosts_of(cluster, "embed") if host is not server)
    with without_failures(server, vectors), faults.POWER_CUT(victim):
        cluster.leader()
        until(lambda: len(hosts_of(cluster, "embed")) == 2, "the model does not fail over")
    cluster.await_healthy()

    server.cut_power()
    cluster.leader()
    until(lambda: len(hosts_of(cluster, "embed")) == 2, "the model does not fail over")
    (server,) = until(lambda: hosts_of(cluster, "server"), "the server does not fail over")
    assert math.dist(embed(server, TEXTS)[0], cat) < 1e-4
