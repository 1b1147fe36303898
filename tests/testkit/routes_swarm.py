"""Programs take one port in turn, while instances of the ingress hang and leaders change.

The scheduler, the workers' machines and the ingress's lists are the product's. The checker compares
where each ingress may still connect with the processes that listen there.
"""

import random

from msgspec.structs import replace

from muster.ingress.backend_list import BackendList
from muster.ingress.haproxy_config import CONNECT_TIMEOUT_S
from muster_protocol.control.routes import BackendRow, BackendsResult, RouteRow
from muster_protocol.programs import declare, ingress, records
from muster_protocol.programs.exchange import Launch, TryFit
from muster_protocol.programs.records import Program, Route, Task, record_bytes
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.store.commands import Delete, Put
from muster_protocol.store.versions import NEWEST
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.programs import CLUSTER
from muster_simulator.machines.rollouts_swarm import PROGRAMS, RolloutsCluster, with_code

POLL_INTERVAL_S = 0.25
WORKS = ("x", "0", "good")
SETTINGS = records.ConfigFile(path=ingress.SETTINGS_FILE, content=b'{"listen": "0.0.0.0"}')
INGRESS = Program(task=Task(command=records.INGRESS_COMMAND, files=(SETTINGS,)))


def site(name, port=8000, **fields):
    """A routed program. `wiki` has a volume, so its new versions are gated."""
    program = PROGRAMS["wiki"] if name == "wiki" else Program(task=Task(command=WORKS))
    return replace(program, routes=(Route(name=f"{name}.test", port=port),), **fields)


class Front:
    def __init__(self, host, epoch):
        self.host = host
        self.epoch = epoch
        self.backends = BackendList(epoch)
        self.hangs_until = 0.0
        self.connects_until = {}
        """By program, node and port."""


class RoutesCluster(RolloutsCluster):
    def __init__(self, seed=1, **options):
        self.fronts = []
        self.launches = []
        self._listeners = {}
        """By epoch: the ports of an instance, and from when it listens."""
        sure = {"drift": 0.0, "worst_delay_s": 0.02, "lost": 0.0, "late": 0.0}
        super().__init__(random.Random(seed), hosts=3, **sure | options)
        self.registry.version = NEWEST
        self.change(Put(records.CLUSTER, CLUSTER.encode()))
        self.elect()

    def run(self, for_s, until=lambda: False):
        self.heap.run_until(self.heap.now + for_s, until)

    def put(self, name, program):
        self.change(Put(records.PROGRAMS + name, record_bytes(program)))

    def remove(self, name):
        self.change(Delete(records.PROGRAMS + name))

    def deploy_wiki(self):
        before = self.stored().programs["wiki"].record
        number = before.number + 1
        wanted = replace(with_code(before, number, "good"), number=number)
        self.put(
            "wiki", declare.changed(before, wanted, has_new_files=False, restart=False, wall=0)
        )

    def ask(self, **fields):
        leader = self.leader
        ask = OverviewRequest(**fields)
        return leader.director.overview(ask, leader.stored, self.names, now=self.heap.now)

    def _do(self, host, machine, effect):
        if isinstance(effect, TryFit) and effect.check.name == ingress.NAME:
            effect = TryFit(replace(effect.check, task=Task(command=WORKS)))
        super()._do(host, machine, effect)

    def _launch(self, host, machine, effect):
        run = effect.run
        self.launches.append(run)
        if run.name == ingress.NAME:
            effect = Launch(replace(run, task=Task(command=WORKS)))
            self.fronts.append(Front(host, run.epoch))
            self.heap.at(POLL_INTERVAL_S, self._follow, self.fronts[-1])
        elif entry := self.stored().allocations.get((run.name, run.slot)):
            self._listeners[run.epoch] = entry.record.ports, self.heap.now + run.delay_s
        super()._launch(host, machine, effect)

    def _follow(self, front):
        if front.epoch not in front.host.processes:
            self.fronts.remove(front)
            return
        now = self.heap.now
        self.heap.at(POLL_INTERVAL_S, self._follow, front)
        self._check(front)
        if now >= front.hangs_until:
            self.later(front.host, self._list, front, front.backends.receipt(now), now)

    def _list(self, front, receipt, asked_at):
        if self.leader is not None:
            overview = self.ask(routes=True, receipt=receipt)
            rows = list(map(_row, overview.routes))
            table = BackendsResult(routes=rows, nodes=[], stamp=overview.stamp)
            self.later(front.host, self._use, front, table, asked_at)

    def _use(self, front, table, asked_at):
        front.backends.take(table, asked_at=asked_at)
        if table := front.backends.usable((), self.heap.now):
            front.backends.applied(table, self.heap.now)

    def _check(self, front):
        now = self.heap.now
        table = front.backends.usable((), now)
        for row in table.routes if table else ():
            for each in row.backends:
                front.connects_until[row.program, each.node, each.port] = now + CONNECT_TIMEOUT_S
        reached = [key for key, until in front.connects_until.items() if now < until]
        stored = self.stored()
        for host, process in self.running():
            ports, since = self._listeners.get(process.epoch, ((), 0.0))
            for name, node, port in reached:
                is_reached = node == host.node and f"{port}:{port}" in ports and now >= since
                if is_reached and (process.copy[0] != name or stored.is_gated(process.copy)):
                    raise Violated("routes", f"requests for {name} reach {process} at {now:.1f}")


def _row(view):
    backends = [BackendRow(node=node, host=node, port=view.port) for node in view.nodes]
    return RouteRow(
        name=view.route.name, program=view.program, member="", port=view.port, backends=backends
    )


class RoutesRun:
    """One random run. `run` raises Violated."""

    def __init__(self, seed):
        self._rng = rng = random.Random(f"{seed}/routes")
        self.cluster = RoutesCluster(seed, worst_delay_s=3.0, lost=0.02, late=rng.choice((0, 0.1)))

    def run(self):
        cluster = self.cluster
        rng = self._rng
        cluster.put(ingress.NAME, replace(INGRESS, everywhere=rng.random() < 0.5))
        cluster.put("wiki", site("wiki", 8001))
        cluster.run(15.0)
        steps = [self._swap] * 3 + [self._hang, self._elect, cluster.deploy_wiki]
        if rng.random() < 0.3:
            steps.append(lambda: cluster.kill_worker(rng.choice(cluster.hosts)))
        for _ in range(30):
            rng.choice(steps)()
            cluster.run(rng.expovariate(0.4))
        cluster.run(120.0, self._has_settled)
        if not self._has_settled():
            raise Violated("progress", str(cluster.leader.director.outcome.notes))

    def _has_settled(self):
        stored = self.cluster.stored()
        tables = [front.backends.table for front in self.cluster.fronts]
        served = [{row.program for row in x.routes if row.backends} if x else () for x in tables]
        wanted = stored.programs.keys() - {ingress.NAME}
        return bool(served) and all(each == wanted == stored.listed.keys() for each in served)

    def _swap(self):
        cluster = self.cluster
        gone, new = self._rng.sample("abcd", 2)
        cluster.remove(gone)
        if new not in cluster.stored().programs:
            cluster.put(new, site(new, version=cluster.registry.revision, prefer=("h1",)))

    def _hang(self):
        if self.cluster.fronts:
            until = self.cluster.heap.now + self._rng.uniform(1.0, 20.0)
            self._rng.choice(self.cluster.fronts).hangs_until = until

    def _elect(self):
        self.cluster.depose()
        self.cluster.run(self._rng.uniform(0.1, 3.0))
        self.cluster.elect()
