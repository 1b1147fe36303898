"""The faults of real hosts. Each returns a function that ends it."""

from __future__ import annotations

import contextlib
import random
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from muster.node.commands.local_cluster import POLL_INTERVAL_S, LocalNode
from muster_protocol.control.methods import Params
from muster_protocol.control.store import SeatParams, VotersParams
from muster_protocol.errors import LocalError, MusterError
from nemesis.hosts import Hosts
from nemesis.programs import Programs

Undo = Callable[[], None]

LASTS_S: Final = (2.0, 9.0)
"""The duration of most faults: from longer than an election to six times a leader's lease."""

SILENT_S: Final = (1.5, 2.2)
"""The duration of a long silence, as a multiple of the delay after which a silent voter is
replaced. The replacement needs additional time for checks, a journal and syncs."""

INSISTS_S: Final = 50.0
"""How long a request that ends a fault is repeated. It is shorter than the time that a cluster has
to recover."""

STEPS_S: Final = (60, 3_600, 400 * 86_400)
"""The largest steps of a wall clock: a correction by NTP, a wrong time zone, a new battery."""

SILENT: Final = "silent: "
"""The beginning of the names of faults that make a voter silent for so long that a spare node gets
its seat."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault: its kind, its duration, its node, and the function that begins it."""

    kind: str
    lasts_s: float
    whom: str
    begin: Callable[[], Undo]


class Nemesis:
    """Generates faults from a seed. The seed does not determine which node leads at that time."""

    def __init__(
        self, hosts: Hosts, rng: random.Random, only: str = "", programs: Programs | None = None
    ) -> None:
        """`only`: use only faults with this text in their names. Errors: LocalError if there is
        none."""
        self._programs = programs
        self._hosts = hosts
        self._rng = rng
        self._table: dict[str, Callable[[LocalNode], Undo]] = {
            "kill": self._kill,
            "kill all": self._kill_all,
            "restart": self._restart,
            "pause": self._pause,
            "isolate": self._isolate,
            "deaf": self._deaf,
            "unheard": self._unheard,
            "partial cut": self._partial,
            "split": self._split,
            "full disk": self._full_disk,
            "no seat": self._no_seat,
            "fewer voters": self._fewer_voters,
            "clock": self._clock,
            "all clocks": self._all_clocks,
            "clocks apart": self._clocks_apart,
        }
        if hosts.shape.has_spares:
            silences = {"killed": self._kill, "stopped": self._pause, "cut": self._isolate}
            self._table |= {f"{SILENT}{how}": do for how, do in silences.items()}
        if programs is not None:
            self._table |= {
                "power cut": self._power_cut,
                "hung worker": self._hang_worker,
                "dead keepers": self._kill_keepers,
                "hung keeper": self._hang_keeper,
            }

        self.kinds = [kind for kind in self._table if only in kind]
        if not self.kinds:
            raise LocalError(
                f"no fault of this cluster has {only!r} in its name: {list(self._table)}"
            )

    def next_fault(self) -> PlannedFault:
        """The next fault. It hits the leader at least as often as all others together."""
        kind = self._rng.choice(self.kinds)
        node = self._rng.choice(self._hosts.nodes)
        lasts_s = self._rng.uniform(*LASTS_S)
        if kind.startswith(SILENT):
            lasts_s = self._hosts.shape.replace_after_s * self._rng.uniform(*SILENT_S)
        if self._rng.random() < 0.5:
            node = self._hosts.cluster.leader() or node
        return PlannedFault(kind, lasts_s, node.name, lambda: self._table[kind](node))

    def heal(self) -> None:
        """End all faults, and start all daemons that do not run."""
        for node in self._hosts.nodes:
            self._hosts.of[node].free_disk()
            node.signal(signal.SIGCONT)
            self._heal_network(node)
            self._set_clock(node, 0)
            self._hosts.start(node)
            self._start_worker(node)
        voters = VotersParams(size=self._hosts.shape.voters)
        self._ask(self._hosts.nodes[0], "raft.voters", voters, insists=True)

    # --- processes ------------------------------------------------------------------------------

    def _kill(self, node: LocalNode) -> Undo:
        if node.is_running:
            node.kill()
        return lambda: self._hosts.start(node)

    def _kill_all(self, _: LocalNode) -> Undo:
        for node in self._hosts.nodes:
            node.signal(signal.SIGKILL)
        for node in self._hosts.nodes:
            if node.process is not None:
                node.wait()

        def undo() -> None:
            for node in self._hosts.nodes:
                self._hosts.start(node)

        return undo

    def _restart(self, node: LocalNode) -> Undo:
        node.signal(signal.SIGCONT)
        if node.is_running:
            node.stop()
        return lambda: self._hosts.start(node)

    def _pause(self, node: LocalNode) -> Undo:
        node.signal(signal.SIGSTOP)
        return lambda: node.signal(signal.SIGCONT)

    def _power_cut(self, node: LocalNode) -> Undo:
        self._hosts.of[node].cut_power()

        def undo() -> None:
            self._heal_network(node)
            self._hosts.start(node)
            self._start_worker(node)

        return undo

    def _hang_worker(self, node: LocalNode) -> Undo:
        assert node.worker is not None
        node.worker.send_signal(signal.SIGSTOP)
        return lambda: self._start_worker(node)

    def _kill_keepers(self, node: LocalNode) -> Undo:
        """That of this node, and about half of the others."""
        nodes = [node, *(each for each in self._others(node) if self._rng.random() < 0.5)]
        for each in nodes:
            each.kill_keeper()

        def undo() -> None:
            for each in nodes:
                self._start_worker(each)

        return undo

    def _hang_keeper(self, node: LocalNode) -> Undo:
        assert node.keeper is not None
        node.keeper.send_signal(signal.SIGSTOP)
        return lambda: self._start_worker(node)

    def _start_worker(self, node: LocalNode) -> None:
        """Let a hung worker or keeper go on, or replace one that was killed."""
        if self._programs is not None and node.worker is not None:
            node.worker.send_signal(signal.SIGCONT)
            node.keeper.send_signal(signal.SIGCONT)
            self._programs.start_worker(node)

    # --- the network ----------------------------------------------------------------------------

    def _isolate(self, node: LocalNode) -> Undo:
        self._hosts.of[node].isolate()
        return lambda: self._heal_network(node)

    def _deaf(self, node: LocalNode) -> Undo:
        return self._deafen([(node, other) for other in self._others(node)])

    def _unheard(self, node: LocalNode) -> Undo:
        return self._deafen([(other, node) for other in self._others(node)])

    def _partial(self, node: LocalNode) -> Undo:
        """Cut the node off from one other node. All others reach both."""
        other = self._rng.choice(self._others(node))
        return self._deafen([(node, other), (other, node)])

    def _split(self, node: LocalNode) -> Undo:
        """Cut the node and another one off from the rest."""
        inside = [node, self._rng.choice(self._others(node))]
        outside = [each for each in self._hosts.nodes if each not in inside]
        ways = [(a, b) for a in inside for b in outside]
        return self._deafen([*ways, *((b, a) for a, b in ways)])

    def _deafen(self, ways: list[tuple[LocalNode, LocalNode]]) -> Undo:
        for deaf, towards in ways:
            self._hosts.network.deafen(self._hosts.number(deaf), self._hosts.number(towards))

        def undo() -> None:
            for deaf, _ in ways:
                self._hosts.network.hear(self._hosts.number(deaf))

        return undo

    def _heal_network(self, node: LocalNode) -> None:
        self._hosts.of[node].reconnect()
        self._hosts.network.hear(self._hosts.number(node))

    def _others(self, node: LocalNode) -> list[LocalNode]:
        return [other for other in self._hosts.nodes if other is not node]

    # --- the electorate -------------------------------------------------------------------------

    def _no_seat(self, node: LocalNode) -> Undo:
        """Remove the node's seat, and give it a new one at the end."""
        asked = self._rng.choice(self._hosts.nodes)
        self._ask(asked, "raft.remove", SeatParams(node=node.name))
        return lambda: self._ask(asked, "raft.add", SeatParams(node=node.name), insists=True)

    def _fewer_voters(self, node: LocalNode) -> Undo:
        voters = self._hosts.shape.voters
        self._ask(node, "raft.voters", VotersParams(size=voters - 2))
        return lambda: self._ask(node, "raft.voters", VotersParams(size=voters), insists=True)

    def _ask(self, node: LocalNode, method: str, params: Params, *, insists: bool = False) -> None:
        """Send a request in the background, because it may have to wait for a leader. It may also
        be refused. `insists`: repeat it until it succeeds. Only a request that ends a fault may
        insist. One that begins a fault could otherwise succeed after the end of that fault."""

        def ask() -> None:
            until = time.monotonic() + INSISTS_S
            while True:
                with contextlib.suppress(MusterError, OSError), node.client(LASTS_S[0]) as client:
                    client.call(method, params)
                    return
                if not insists or time.monotonic() > until:
                    return
                time.sleep(POLL_INTERVAL_S)

        threading.Thread(target=ask, daemon=True).start()

    # --- wall clocks ----------------------------------------------------------------------------

    def _clock(self, node: LocalNode) -> Undo:
        return self._step({node: self._random_step()})

    def _all_clocks(self, _: LocalNode) -> Undo:
        by_s = self._random_step()
        return self._step(dict.fromkeys(self._hosts.nodes, by_s))

    def _clocks_apart(self, _: LocalNode) -> Undo:
        return self._step({node: self._random_step() for node in self._hosts.nodes})

    def _step(self, steps: dict[LocalNode, int]) -> Undo:
        """Step wall clocks forward or back, and set them right at the end."""
        summary = ", ".join(f"{node.name} {by_s:+,d} s" for node, by_s in steps.items())
        print(f"{'':12} wall clocks: {summary}", flush=True)
        for node, by_s in steps.items():
            self._set_clock(node, by_s)

        def undo() -> None:
            for node in steps:
                self._set_clock(node, 0)

        return undo

    def _random_step(self) -> int:
        return round(self._rng.choice((-1, 1)) * self._rng.choice(STEPS_S) * self._rng.random())

    def _set_clock(self, node: LocalNode, ahead_s: int) -> None:
        self._hosts.clocks[node.name].set(ahead_s)

    # --- disks ----------------------------------------------------------------------------------

    def _full_disk(self, node: LocalNode) -> Undo:
        self._hosts.of[node].fill_disk()

        def undo() -> None:
            self._hosts.of[node].free_disk()
            self._hosts.start(node)

        return undo
