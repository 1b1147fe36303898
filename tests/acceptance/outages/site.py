"""The cluster of `outages`, with its programs, its visitor and their records."""

import enum
import itertools
import shutil
import time
from pathlib import Path

from acceptance.outages import judge
from acceptance.outages.judge import STACK, Evidence, Run
from hostkit import images
from hostkit.booted import SHARED
from hostkit.ledger import Ledger, Period
from hostkit.network import NETWORK
from hostkit.visitor import Website
from hostkit.waiting import until

INGRESS = f"{NETWORK}.80"
WORKER = f"--worker --allow-address {INGRESS}/24 --allow-data /srv --allow-image {images.BASE.name}"
FAILOVER_S = {"default": 10.0, "fast": 2.5, "90s": 90.0}
BEAT_INTERVAL_S = 0.5
"""A program records the time so often."""
BOOT_WAIT_S = 20
"""After a power cut of all hosts, a program waits so long for the host with its newest data."""

PROGRAMS = f"""\
[sentry]
command = ["/usr/bin/python3", "{SHARED}/program.py"]
everywhere = true

[{STACK}]
network = "private"
data = "/srv/wiki"
data-every = "5s"

[[{STACK}.members]]
name = "app"
image = "{images.BASE.name}"
entrypoint = ["/usr/bin/python3", "/program.py"]
file = ["./program.py:/program.py"]
volume = {[*images.HOSTS_PYTHON, f"{SHARED}/runs:{SHARED}/runs", "pages:/data"]}
route = "wiki.test:8000"
"""


class Role(enum.IntEnum):
    """The part that a host plays in an event."""

    STACK = 0
    INGRESS = 1
    SPARE = 2


class Site:
    """The volumes are not on the state disks, so programs can write while those stall."""

    def __init__(self, lab):
        self.cluster = lab.booted(has_state_disk=True)
        self.setting = "default"
        self._lab = lab
        self._lost = set()
        self._runs = lab.shared / "runs"
        self._runs.mkdir()
        self._runs.chmod(0o777)
        shutil.copy(Path(__file__).with_name("program.py"), lab.shared)
        (lab.shared / "muster.toml").write_text(PROGRAMS)
        for host in self.cluster:
            host.configure("cluster", hosts_boot_within_s=BOOT_WAIT_S)
        images.load(self.cluster, images.BASE)
        self.cluster.form(WORKER)
        self.cluster.run(f"muster ingress enable --address {INGRESS}/24 --internal '*'")
        self.cluster.run(f"muster apply {SHARED}/muster.toml --yes")
        authority = self.cluster.run("muster ingress ca")
        self._wiki = Website(INGRESS, name="wiki.test", authority=authority)
        self._requests = lab.visit(self._write, STACK, interval_s=0.5)

    def _write(self, token):
        return self._wiki.post(f"/wiki/{token}").json()

    def await_answer(self):
        """The host that answers the visitor's next successful request."""
        return self.cluster.named(self._requests.next_answer().answer["node"])

    def await_recovery(self):
        """Wait until each daemon commits again, without the operator's help."""
        for host in self.cluster:
            put = "muster kv put probe done --timeout 3"
            until(lambda host=host, put=put: host.succeeds(put), f"{host.name} cannot write")
        self.await_answer()

    # --- before an event --------------------------------------------------------------------------

    def configure(self, setting):
        for host in self.cluster:
            host.run("systemctl reset-failed")  # the crashes of earlier events do not count
            if setting != self.setting:
                host.configure("cluster", failover=setting)
                host.run("systemctl reload musterd")
        self.setting = setting

    def arrange(self, leader=None, *, is_together=False):
        """Move the programs, so that the leader has this role, and `begin`. Nobody can choose the
        leader. Returns the hosts in the order of `Role`. `is_together`: the ingress runs on the
        host of the stack, and not on another one."""
        stack = self.await_answer()
        ingress = next(filter(proxies_of, self.cluster))
        leading = self.cluster.leader()
        orders = itertools.permutations(self.cluster)
        fitting = (order for order in orders if leader is None or order[leader] is leading)
        order = max(fitting, key=lambda x: (x[Role.STACK] is stack, x[Role.INGRESS] is ingress))
        front = order[Role.STACK if is_together else Role.INGRESS]
        for name, old, new in ((STACK, stack, order[Role.STACK]), ("ingress", ingress, front)):
            if new is not old:
                new.run(f"muster move {name} --to {new.name}")
        until(lambda: "not protected" not in front.run("muster data"), "a volume has no replica")
        until(lambda: all(map(self._has_lease, self.cluster)), "a host has another lease")
        self.begin()
        return order

    def _has_lease(self, host):
        status = host.json("muster status")
        timeout_s = (status.get("failover") or {}).get("timeout_s")
        return status.get("lease") == "keepers" and timeout_s == FAILOVER_S[self.setting]

    def begin(self):
        """From now on, all that happens counts for the verdict."""
        self.await_answer()
        self._began = time.time()
        self._proxies = list(map(proxies_of, self.cluster))
        assert any(self._proxies), "no host has the processes of the ingress"

    # --- after an event ---------------------------------------------------------------------------

    def objections(self, aim):
        """Wait for the recovery, and judge the records since `begin`."""
        self.await_recovery()
        time.sleep(self._lab.size(8, 15))  # the recovery must not stop programs either
        self.await_answer()
        runs = filter(None, map(_read_run, self._runs.iterdir()))
        evidence = Evidence(
            self._began,
            time.time(),
            runs=[run for run in runs if run.beats[-1] > self._began - BEAT_INTERVAL_S],
            requests=Ledger(x for x in self._requests if x.token not in self._lost),
            kept=self._wiki.get("/wiki/").json(),
            announced=self._announced() if aim is judge.Aim.ANNOUNCED else (),
            has_ingress_stopped=list(map(proxies_of, self.cluster)) != self._proxies,
        )
        lost = evidence.requests.lost(evidence.kept)
        self._lost |= {each.token for each in lost}
        gap_s = evidence.requests.gap_s(evidence.began, evidence.ended)
        self._lab.report(f"no answer for {gap_s:.1f} s, {len(lost)} writes lost")
        return list(judge.objections(evidence, aim))

    def _announced(self):
        """Each host keeps the events that it has seen."""
        replies = (x.json("muster events --type 'program.*' --limit 1000") for x in self.cluster)
        return {
            Period(STACK, data["lost_since"], data["lost_until"])
            for data in (event["data"] for reply in replies for event in reply["events"])
            if data.get("name") == STACK and (data.get("lost_until") or 0.0) > self._began
        }


def proxies_of(host):
    """The Caddy processes of the ingress. Any host may run HAProxy for its version."""
    return set(host.run("pidof caddy", code=None).split()) if host.is_up else set()


def _read_run(path):
    """None if it has no complete line yet."""
    program, host, _ = path.name.split(".")
    lines = path.read_text().split("\n")[:-1]
    beats = [float(line.split()[0]) for line in lines]
    return Run(program, host, beats, lines[-1].endswith("graceful")) if lines else None
