"""Which programs leave a drained host only after its front, on the model of a cluster."""

import pytest
from msgspec.structs import replace

from muster_protocol.programs.ingress import FRONT
from muster_protocol.programs.records import DRAINS, MOVES, Drain, Program, Task, record_bytes
from muster_protocol.store.commands import Delete, Put
from testkit.routes_swarm import WORKS, RoutesCluster, site

PLAIN = Program(task=Task(command=WORKS), prefer=("h1",))
EVERYWHERE = replace(PLAIN, prefer=(), everywhere=True)
SITE = site("site", prefer=("h1",))


class DrainedHost:
    """The host h1 with a front and these programs."""

    def __init__(self, **programs):
        self.cluster = cluster = RoutesCluster()
        for name, program in {FRONT: EVERYWHERE, **programs}.items():
            cluster.put(name, program)
        cluster.run(6.0)
        (self.host,) = (each for each in cluster.hosts if cluster.names[each.node] == "h1")
        assert self.programs() == {FRONT, *programs}
        for process in self.host.processes.values():
            process.ignores_term = process.copy[0] == FRONT

    def programs(self):
        held = self.cluster.stored().allocations.items()
        return {n for (n, _), x in held if x.record.session and x.record.node == self.host.node}

    def drain(self):
        self.cluster.change(Put(DRAINS + self.host.node, record_bytes(Drain())))

    def leaving_beside_front(self):
        """Runs until the host is empty."""
        names = set()

        def is_empty():
            if FRONT in self.programs():
                names.update(name for name, _ in self.cluster.leader.director.outcome.leaving)
            return not self.programs()

        self.cluster.run(30.0, is_empty)
        assert not self.programs()
        return names - {FRONT}


@pytest.mark.parametrize("others", [{}, {"cache": PLAIN}, {"pooler": EVERYWHERE}])
def test_a_site_and_its_neighbours_leave_only_after_the_front(others):
    """Requests would wait at that front for a slow start. Meanwhile, the site needs its cache."""
    host = DrainedHost(site=SITE, **others)
    host.drain()
    assert host.leaving_beside_front() == set()


def test_no_program_waits_on_a_host_without_a_site():
    host = DrainedHost(cache=PLAIN, pooler=EVERYWHERE)
    host.cluster.put("site", site("site", on=("h2",)))
    host.cluster.run(6.0)
    host.drain()
    assert host.leaving_beside_front() == {"cache", "pooler"}


def test_a_program_that_an_operator_stops_or_moves_does_not_wait():
    """A move is cancelled after a minute, and a front may take five."""
    host = DrainedHost(site=SITE, cache=PLAIN, pooler=EVERYWHERE)
    host.drain()
    host.cluster.put("pooler", replace(EVERYWHERE, is_wanted=False))
    host.cluster.change(Put(f"{MOVES}cache/0", record_bytes("h2")))
    assert host.leaving_beside_front() == {"cache", "pooler"}


def test_a_site_that_its_worker_stops_does_not_pass_for_serving():
    """A shutdown without a drain stops all programs at once."""
    host = DrainedHost(site=SITE)
    for process in host.host.processes.values():
        process.ignores_term = True
    host.cluster.stop_worker(host.host)
    assert host.leaving_beside_front() == {"site"}


def test_an_undrain_keeps_the_programs_that_still_wait():
    host = DrainedHost(site=SITE, pooler=EVERYWHERE)
    host.cluster.launches.clear()
    host.drain()
    host.cluster.run(4.0)
    host.cluster.change(Delete(DRAINS + host.host.node))
    host.cluster.run(30.0)
    assert [run.name for run in host.cluster.launches] == [FRONT]
