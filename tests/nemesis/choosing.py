"""Choose the shape of the cluster and its faults from a seed."""

import contextlib
import threading
from typing import NamedTuple

from hostkit import faults
from hostkit.host import Service
from hostkit.waiting import Failed, until
from muster_protocol.errors import MusterError
from muster_protocol.store.raft.seat_policy import REPLACE_TIMEOUT_S

LASTS_S = (2.0, 9.0)
"""The duration of most faults: from longer than an election to six times a leader's lease."""

SILENT = "silent: "
"""The beginning of the names of faults that make a voter silent for so long that a spare node gets
its seat."""

SILENT_S = (1.5, 2.2)
"""Their duration, as a multiple of the delay after which a silent voter is replaced. The
replacement needs additional time for checks, a journal and syncs."""

BOTH = 0.3
"""The probability that two faults begin together."""

INSISTS_S = 50.0
"""How long a request that ends a fault is repeated. It is shorter than the time that a cluster has
to recover."""

STEPS_S = (60, 3_600, 400 * 86_400)
"""The largest steps of a wall clock: a correction by NTP, a wrong time zone, a new battery."""

POWER_CUT = "power cut"


class Shape(NamedTuple):
    """How many hosts there are, how many of them vote, and when a silent one is replaced. A witness
    is the last node, and one of the voters."""

    size: int
    voters: int
    replace_after_s: float = REPLACE_TIMEOUT_S
    has_witness: bool = False


SHAPES = (
    Shape(5, 5),
    Shape(5, 3, 10.0),
    Shape(6, 5, 10.0),
    Shape(5, 5, has_witness=True),
    Shape(3, 3, has_witness=True),
)
"""Ten seconds are the shortest delay that the settings allow."""


class Planned(NamedTuple):
    kind: str
    host: object
    lasts_s: float


@contextlib.contextmanager
def together(*blocks):
    with contextlib.ExitStack() as stack:
        for block in blocks:
            stack.enter_context(block)
        yield


def ask(host, method, *, insists=False, **params):
    """Send a request in the background, because it may have to wait for a leader. It may also be
    refused. `insists`: repeat it until it succeeds. Only a request that ends a fault may insist.
    One that begins a fault could otherwise succeed after the end of that fault."""

    def is_done():
        with contextlib.suppress(MusterError, OSError), host.client(LASTS_S[0]) as client:
            client.call(method, **params)
            return True
        return not insists

    def send():
        with contextlib.suppress(Failed):  # the seats are judged at the end
            until(is_done, method, INSISTS_S)

    threading.Thread(target=send, daemon=True).start()


class Nemesis:
    """`kinds` has a function for each fault, which takes a host and returns a `with` block. The
    seed does not determine which node leads at that time."""

    def __init__(self, cluster, shape, rng, *, has_programs):
        self._cluster = cluster
        self._shape = shape
        self._rng = rng
        others = cluster.without
        self.kinds = {
            "kill": faults.dead(Service.DAEMON),
            "kill all": lambda _: faults.dead(Service.DAEMON)(*cluster),
            "restart": faults.stopped(Service.DAEMON),
            "pause": faults.hung(Service.DAEMON),
            "isolate": faults.PARTITION,
            "deaf": lambda host: faults.deaf_to(*others(host))(host),
            "unheard": lambda host: faults.deaf_to(host)(*others(host)),
            "partial cut": lambda host: self._apart([host], [rng.choice(others(host))]),
            "split": self._split,
            "full disk": faults.FULL_DISK,
            "no seat": self._no_seat,
            "fewer voters": self._fewer_voters,
            "clock": lambda host: self._stepped_clock()(host),
            "all clocks": lambda _: self._stepped_clock()(*cluster),
            "clocks apart": lambda _: together(*(self._stepped_clock()(x) for x in cluster)),
        }
        if shape.size > shape.voters:
            silences = {"killed": "kill", "stopped": "pause", "cut": "isolate"}
            self.kinds |= {SILENT + name: self.kinds[kind] for name, kind in silences.items()}
        if has_programs:
            self.kinds |= {
                POWER_CUT: faults.POWER_CUT,
                "hung worker": faults.hung(Service.WORKER),
                "dead keepers": self._dead_keepers,
                "hung keeper": faults.hung(Service.KEEPER),
            }

    def next_faults(self, kinds):
        """One or two faults that begin together, in this order, and end in the other order. A power
        cut is the last, because nothing else can begin or end on a host that is off."""
        planned = [self._plan(kinds) for _ in range(1 + (self._rng.random() < BOTH))]
        planned.sort(key=lambda fault: (fault.kind == POWER_CUT, -fault.lasts_s))
        is_cut_twice = {x[:2] for x in planned} == {(POWER_CUT, planned[0].host)}
        return planned[:1] if is_cut_twice else planned

    def _plan(self, kinds):
        """It hits the leader at least as often as all others together."""
        kind = self._rng.choice(kinds)
        host = self._rng.choice(self._cluster)
        lasts_s = self._rng.uniform(*LASTS_S)
        if kind.startswith(SILENT):
            lasts_s = self._shape.replace_after_s * self._rng.uniform(*SILENT_S)
        if self._rng.random() < 0.5 and (leader := host.node.cluster.leader()):
            host = self._cluster.named(leader.name)
        return Planned(kind, host, lasts_s)

    def _apart(self, these, those):
        return together(faults.deaf_to(*these)(*those), faults.deaf_to(*those)(*these))

    def _split(self, host):
        """Cut the host and another one off from the rest."""
        pair = host, self._rng.choice(self._cluster.without(host))
        return self._apart(pair, self._cluster.without(*pair))

    def _dead_keepers(self, host):
        """That of this host, and about half of the others."""
        others = [other for other in self._cluster.without(host) if self._rng.random() < 0.5]
        return faults.dead(Service.KEEPER)(host, *others)

    def _stepped_clock(self):
        return faults.stepped_clock(round(self._rng.choice(STEPS_S) * self._rng.uniform(-1, 1)))

    @contextlib.contextmanager
    def _no_seat(self, host):
        asked = self._rng.choice(self._cluster)
        ask(asked, "raft.remove", node=host.name)
        yield
        ask(asked, "raft.add", node=host.name, insists=True)

    @contextlib.contextmanager
    def _fewer_voters(self, host):
        ask(host, "raft.voters", size=self._shape.voters - 2)
        yield
        ask(host, "raft.voters", size=self._shape.voters, insists=True)
