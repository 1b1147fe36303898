"""Shutdowns and power cuts of the guest, while it writes to a volume of each engine."""

import itertools
import threading
from pathlib import Path

import pytest

from hostkit import faults
from hostkit.ledger import Period
from hostkit.waiting import until
from kernel import writer
from kernel.judge import Client, objections

pytestmark = pytest.mark.needs("user-mode-linux")

ENGINES = {"files": "", "btrfs": "--data-size 256M"}
"""Each program has the name of its engine, and these options."""
WRITES_MIN = 20
"""A run proves that it works with this many writes. So many also follow a requested snapshot."""


class Writers:
    """The two programs, with a client for each."""

    def __init__(self, lab, cluster, guest):
        self._cluster = cluster
        self._guest = guest
        self._clients = {name: lab.enter_context(Client(lab.address)) for name in ENGINES}
        self._judged = dict.fromkeys(ENGINES, 0)
        """How many runs of each program have passed."""
        for client in self._clients.values():
            threading.Thread(target=client.serve_forever).start()
            lab.callback(client.shutdown)
        for host in cluster:
            host.write("/opt/writer.py", Path(writer.__file__).read_text())
        self.deploy()
        self.judge(on_guest=True)

    def deploy(self, options=""):
        for name, client in self._clients.items():
            address, port = client.server_address
            self._cluster.run(
                f"muster run --name {name} --replace --prefer {self._guest.name} {options} "
                f"--data /srv/{name} --data-engine {name} {ENGINES[name]} --stop-after 1m "
                f"-- python3 -IS /opt/writer.py {address} {port}"
            )

    def move_back(self):
        for name in ENGINES:
            explain = f"muster moves {name} >&2; muster data {name} >&2; exit 1"
            self._cluster.run(f"muster move {name} --to {self._guest.name} || {{ {explain}; }}")
        self.judge(on_guest=True)

    def replicate(self):
        """Give each volume a replica, and then writes that this snapshot lacks."""
        for name, client in self._clients.items():
            self._cluster.run(f"muster data sync {name}")
            for _ in range(WRITES_MIN):
                client.runs[-1].ledger.next_answer()
            assert len(client.runs) == self._judged[name], "it has restarted without a fault"

    def judge(self, *, on_guest, may_lose=False):
        """Wait for a new run of each program, and judge all new ones."""
        for name in ENGINES:
            self._judge(name, on_guest, may_lose)

    def _judge(self, name, on_guest, may_lose):
        runs, judged = self._clients[name].runs, self._judged[name]

        def works():
            is_there = len(runs) > judged and (runs[-1].host == self._guest.name) == on_guest
            return is_there and len(runs[-1].ledger) >= WRITES_MIN

        until(works, f"{name} does not work {'on the guest' if on_guest else 'on another host'}")
        self._judged[name] = len(runs)
        announced = self._announced(name) if may_lose else []
        for old, new in itertools.pairwise(runs[max(0, judged - 1) :]):
            assert list(objections(old, new, announced))[:3] == [], f"{name} on {new.host}"

    def _announced(self, name):
        """The newest period whose changes muster has announced as missing, if there is one."""
        events = self._cluster.json("muster events --type 'program.*' --limit 1000")["events"]
        losses = (x["data"] for x in events if x["data"].get("lost_until"))
        periods = (
            Period("", x["lost_since"], x["lost_until"]) for x in losses if x["name"] == name
        )
        return sorted(periods)[-1:]


@pytest.fixture(scope="module")
def writers(shared_lab, cluster, guest):
    return Writers(shared_lab, cluster, guest)


@pytest.mark.parametrize("is_slow", [pytest.param(False, marks=pytest.mark.soak), True])
def test_a_shutdown_loses_no_write(guest, writers, is_slow):
    """A slow one lasts longer than a lease, so the worker has to keep renewing it. Its busy loops
    stop after the daemon, so they compete with the whole handover."""
    writers.replicate()
    if is_slow:
        loops = "while :; do :; done & " * 4
        guest.run(f"touch {writer.SLOW_STOP}")
        guest.run(f"systemd-run -p Before=musterd.service sh -c '{loops} wait'")
    with faults.SHUTDOWN(guest):
        writers.judge(on_guest=False)
    writers.move_back()


def test_a_failover_after_a_power_cut_loses_only_what_is_announced(guest, writers):
    writers.replicate()
    with faults.POWER_CUT(guest):
        writers.judge(on_guest=False, may_lose=True)
    writers.move_back()


def test_without_a_failover_its_own_disk_has_all_writes_after_a_power_cut(guest, writers):
    writers.deploy("--max-loss 0")
    writers.replicate()
    guest.cut_power()
    guest.boot()
    writers.judge(on_guest=True)
