"""Deploy good and bad versions under load, and hurt the hosts meanwhile.

Three hosts run a web service with `--on-failure rollback`, in two setups:

- `One` instance, with SQLite in its volume, behind a floating address.
- `Three` instances with an outside database. Each host runs HAProxy as the manual says.

The command must give the right verdict, and only the right version may answer. No write may be
lost, and old code must never meet migrated data.
"""

import contextlib
import functools
import itertools
import json
import re
import shlex
import shutil
import sqlite3
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from acceptance import rollouts_service
from acceptance.rollouts_service import KINDS, MET_MIGRATED_DATA, PORT
from databases.site import await_whole
from hostkit import faults
from hostkit.host import Service
from hostkit.lab import GIB
from hostkit.ledger import Ledger
from hostkit.visitor import Website
from hostkit.waiting import until
from testkit import resolvers

pytestmark = pytest.mark.needs("haproxy")

FLOATING = "10.77.0.100"
PROXY_PORT = 8090
REQUEST_TIMEOUT_S = 5.0

LEADER_DEAD_S = 15.0
"""A dead host boots once the rollout is over. The leader's boots after this time at the latest,
because it may keep the snapshot for which a rollback waits."""

CAUSES = {
    "crashes": ("exit code 3", "cannot go on"),
    "unhealthy": ("not healthy within 10 s",),
    "migrates": ("exit code 4", "cannot go on"),
}
"""The command must say this about a version that fails."""


def webhook(lab):
    """Receive alerts. Returns the URL, and a list that grows by the text of each problem."""
    texts = []

    class Alert(BaseHTTPRequestHandler):
        def do_POST(self):
            alert = json.loads(self.rfile.read(int(self.headers["content-length"])))
            texts.extend(problem["text"] for problem in alert["alarms"])
            self.send_response(204)
            self.end_headers()

    server = lab.enter_context(HTTPServer((lab.address, 0), Alert))
    threading.Thread(target=server.serve_forever).start()
    lab.callback(server.shutdown)
    return f"http://{lab.address}:{server.server_port}/", texts


def send(site, number):
    """Every second request is a write. Returns the version that has answered."""
    response = site.get("/") if number % 2 else site.post("/", str(number).encode())
    return response.json()["version"]


class Setup:
    """A good version under load. In `ledger`, the service of a request is its address."""

    options = ""
    arguments = ""

    def __init__(self, lab):
        url, self.alerts = webhook(lab)
        settings = {"worker": {"addresses": [f"{FLOATING}/24"]}, "alerts": {"webhook": url}}
        self.lab = lab
        self.cluster = lab.namespaces(disk_bytes=GIB, settings=settings)
        self.journal = lab.shared / "journal"
        self.journal.touch()
        self.ledger = Ledger()
        self.version = self.good = "v1"
        self._versions = (f"v{number}" for number in itertools.count(2))
        self.cluster.run(self._command("good"))
        self.sites = self.open_sites()
        numbers = itertools.count()
        for address, site in self.sites.items():
            visit = functools.partial(send, site)
            lab.visit(visit, address, self.ledger, threads=6 // len(self.sites), tokens=numbers)
        self.settle()

    def _command(self, kind):
        return (
            f"muster run --name web --replace --on-failure rollback --healthy-within 10s "
            f"--health http://127.0.0.1:{PORT}/ {self.options} -- {sys.executable} -I "
            f"{rollouts_service.__file__} {kind} {self.version} {self.journal} {self.arguments}"
        )

    def recorded(self, event, version=None):
        """The hosts on which the service has recorded this, in any version or in this one."""
        rows = map(json.loads, self.journal.read_text().splitlines())
        names = [x["host"] for x in rows if x["event"] == event and version in (None, x["version"])]
        return [self.cluster.named(name) for name in names]

    def settle(self):
        await_whole(self.cluster)
        for address in self.sites:
            self.ledger.next_answer(address)

    def deploy(self, kind, fault):
        """Run the command on a host that the fault spares, and judge it. Returns its output, and
        the requests meanwhile. The fault begins as soon as the new version has started."""
        leader, other = self.roles(fault)
        victim, spared = (other, leader) if fault == "host" else (leader, other)
        self.version = next(self._versions)
        began = time.time()
        with ThreadPoolExecutor() as pool:
            code = 0 if kind == "good" else 1
            command = pool.submit(spared.run, self._command(kind), code=code, timeout_s=90)
            if fault != "none":
                self._hurt(victim, fault, command)
        output = command.result()
        if kind == "good":
            self.good = self.version
        else:
            # The leader's host may keep the snapshot.
            said = [*CAUSES[kind], "was rolled back", "" if fault == "leader" else " again on "]
            assert all(words in output for words in said), output
        self.settle()
        self._judge(began)
        return output, self.ledger.since(began)

    def _hurt(self, victim, fault, command):
        hosts = {victim} if fault == "host" else set(self.cluster)
        until(lambda: hosts & set(self.recorded("started", self.version)), "it does not start")
        if fault == "daemon":
            with faults.dead(Service.DAEMON)(victim):
                time.sleep(1.5)  # as long as systemd takes to restart it
            return
        with faults.POWER_CUT(victim):
            cut = time.time()
            until(
                lambda: (
                    (command.done() and self.ledger.since(cut).acknowledged())
                    or (fault == "leader" and time.time() > cut + LEADER_DEAD_S)
                ),
                "the rollout waits for a dead host",
                within_s=90,
            )
        self.after_boot(victim)

    def _judge(self, began):
        now = time.time()
        until(lambda: len(self.ledger.since(now)) > 30, "the requests hang")
        assert {(x.answer, x.error) for x in self.ledger.since(now)} == {(self.good, "")}
        failed = self.ledger.since(began).failed()
        assert not [x for x in failed if f'"{self.version}"' in x.error], "its trial got requests"
        writes = Ledger(each for each in self.ledger.acknowledged() if not each.token % 2)
        assert not writes.lost(next(iter(self.sites.values())).get("/writes").json()["rows"])
        assert not self.recorded(MET_MIGRATED_DATA)
        until(lambda: self.cluster.up.succeeds("muster status"), "`muster status` fails", 30)

    def roles(self, _fault):
        """The leader's host, and another one."""
        leader = self.cluster.leader()
        return leader, self.cluster.without(leader)[0]

    def after_boot(self, host):
        pass


class One(Setup):
    options = f"--data /srv/web --address {FLOATING}/24"

    def open_sites(self):
        return {FLOATING: Website(FLOATING, PORT, timeout_s=REQUEST_TIMEOUT_S)}

    def home(self):
        return self.recorded("started", self.good)[-1]

    def roles(self, fault):
        """If a host has to die, the second one runs the instance."""
        leader, other = super().roles(fault)
        if fault not in ("host", "leader"):
            return leader, other
        if self.home() is leader:
            self.cluster.run(f"muster move web --to {other}")
            self.settle()
        return leader, self.home()


class Three(Setup):
    options = f"--replicas 3 --port http={PORT}"

    @property
    def arguments(self):
        return f"--outside {self.lab.shared}/database"

    def open_sites(self):
        for host in self.cluster:
            self.after_boot(host)
        addresses = [host.address for host in self.cluster]
        return {x: Website(x, PROXY_PORT, timeout_s=REQUEST_TIMEOUT_S) for x in addresses}

    def after_boot(self, host):
        host.run(shlex.join(resolvers.haproxy(self.lab.work, "-D")))


def has_started_in(directory, version):
    """Reads a copy, because SQLite would change the files."""
    with tempfile.TemporaryDirectory() as copy:
        for file in directory.glob("database*"):
            shutil.copy(file, copy)
        with contextlib.closing(sqlite3.connect(f"{copy}/database")) as database:
            return (version,) in database.execute("SELECT version FROM starts").fetchall()


@pytest.mark.parametrize(
    ("fault", "kinds"),
    [
        pytest.param("daemon", ["migrates", "good"], id="daemon"),
        pytest.param("daemon", ["crashes", "unhealthy"], id="daemon-more", marks=pytest.mark.soak),
        *(pytest.param(x, KINDS, id=x, marks=pytest.mark.soak) for x in ("none", "host", "leader")),
    ],
)
def test_one_instance_is_replaced_or_rolled_back_with_its_volume(lab, fault, kinds):
    """The fault kills the leader's daemon, the host of the trial, or the leader's host."""
    web = One(lab)
    for kind in kinds:
        output, requests = web.deploy(kind, fault)
        lab.report(f"{kind}: {requests.summary()}")
        if kind != "good":
            assert not has_started_in(web.home().volumes / "web", web.version)
            name, above = re.search(r"set aside on (\w+), in /srv/(\S+)", output).groups()
            await_set_aside(web.cluster.named(name).volumes / above, web.version)


def await_set_aside(folder, version):

    def is_there():
        return any(has_started_in(x, version) for x in folder.glob("aside-*"))

    until(is_there, f"what {version} has written is not in {folder}", 20)


@pytest.mark.parametrize(
    ("fault", "kinds"),
    [
        pytest.param("daemon", ["migrates", "good"], id="daemon"),
        pytest.param("daemon", ["crashes", "unhealthy"], id="daemon-more", marks=pytest.mark.soak),
        pytest.param("none", ["good", "unhealthy", "migrates"], id="none", marks=pytest.mark.soak),
        pytest.param("leader", ["good"], id="leader", marks=pytest.mark.soak),
    ],
)
def test_three_instances_lose_no_request_unless_a_host_dies(lab, fault, kinds):
    web = Three(lab)
    for kind in kinds:
        _, requests = web.deploy(kind, fault)
        lab.report(f"{kind}: {requests.summary()}")
        assert fault == "leader" or not requests.failed()


@pytest.mark.soak
def test_a_failed_version_causes_one_alert(lab):
    web = Three(lab)
    _, requests = web.deploy("crashes", "none")
    assert not requests.failed()
    for fault in ("none", "daemon", "leader"):  # the alert waits meanwhile, and its leader changes
        web.deploy("good", fault)

    def alerts():
        return [x for x in web.alerts if x.startswith("version 2 of web has failed")]

    until(alerts, "there is no alert", 90)
    web.deploy("unhealthy", "daemon")  # a second alert would come in this time
    assert len(alerts()) == 1
