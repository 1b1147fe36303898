"""Programs that would have no capacity if a host failed."""

from __future__ import annotations

from types import SimpleNamespace

from muster.health.monitor.capacity import SHORTAGE_MIN_S, CapacityProblems
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.scheduler.capacity import Shortage
from muster_protocol.scheduler.overview import HostView, Overview
from muster_protocol.types import NodeId
from testkit.fake_node import FakeNode

N1, N2, N3 = (NodeId(digit * 32) for digit in "123")
GIB = 2**30


class Site:
    """Three hosts, with programs on n2 that need much."""

    def __init__(self) -> None:
        self.now = 0.0
        self.states = dict.fromkeys((N1, N2, N3), MemberState.ALIVE)
        self.drained = ""
        self.short: Shortage | None = Shortage(("shop",), 2 * GIB, N3, GIB // 2)
        clock = SimpleNamespace(now=lambda: self.now, wall=lambda: 1e9 + self.now)
        node = FakeNode(
            clock=clock,
            names=lambda: {N1: "n1", N2: "n2", N3: "n3"},
            members=lambda: [SimpleNamespace(state=state) for state in self.states.values()],
        )
        self._problems = CapacityProblems(node)

    def texts(self, *, after_s: float = 0.0) -> list[str]:
        self.now += after_s
        hosts = tuple(
            HostView(
                node, 1, node == self.drained, "b", shortage=self.short if node == N2 else None
            )
            for node in self.states
        )
        found = self._problems.read(Overview(is_leader=True, hosts=hosts))
        assert all((each.key, each.node) == ("fit:n2", "") for each in found)
        return [f"{each.text}: {each.next}" for each in found]


SHOP = (
    "if n2 fails, shop finds no host with 2 GiB: "
    "give n3 512 MiB more memory, or let programs use less: muster performance"
)


def test_programs_without_capacity_are_a_problem_after_some_minutes() -> None:
    site = Site()
    assert site.texts() == site.texts(after_s=SHORTAGE_MIN_S - 1) == []
    assert site.texts(after_s=1) == [SHOP]
    site.short = Shortage(("shop", "db", "web"), 2 * GIB, N3, GIB)
    assert site.texts()[0].startswith(
        "if n2 fails, shop finds no host with 2 GiB, and 2 more of its programs find no capacity"
    )
    site.short = None
    assert site.texts() == []


def test_a_reboot_changes_nothing() -> None:
    """Less capacity is left until the host is back."""
    site = Site()
    site.states[N3] = MemberState.STOPPED
    assert site.texts() == site.texts(after_s=SHORTAGE_MIN_S) == []
    site.states[N3] = MemberState.ALIVE
    site.drained = N3
    assert site.texts(after_s=SHORTAGE_MIN_S) == []
    site.drained = ""
    assert site.texts() == []
    assert site.texts(after_s=SHORTAGE_MIN_S) == [SHOP]
    site.states[N2] = MemberState.FAILED
    site.short = None
    assert site.texts() == [SHOP]
