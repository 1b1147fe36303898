"""Which list the ingress uses, and when it acknowledges one."""

import pytest

from muster.ingress.backend_list import BackendList
from muster_protocol.control.routes import BackendRow, BackendsResult, RouteRow
from muster_protocol.programs.listings import Stamp

N1, N2 = (BackendRow(node=f"n{n}", host=f"10.0.0.{n}", port=80) for n in (1, 2))
STAMP = Stamp(term=3, began=5.0, counter=7, revision=20)


def table(stamp=STAMP, **fields):
    row = RouteRow(name="a.test", program="a", member="", port=80, backends=[N1, N2])
    return BackendsResult(routes=[row], nodes=["n1", "n2"], stamp=stamp, **fields)


def holding(first):
    backends = BackendList(epoch=10)
    backends.take(first, asked_at=0.0)
    backends.applied(first, 0.0)
    return backends


def test_only_a_list_without_a_stamp_expires():
    assert holding(table()).usable((), 1e6) == table()
    assert holding(table(None)).usable((), 1.9) == table(None)
    assert holding(table(None)).usable((), 2.0) is None


@pytest.mark.parametrize(
    "stamp", [None, Stamp(2, 9, 9, 20), Stamp(3, 4, 9, 20), Stamp(3, 5, 6, 20), Stamp(4, 0, 1, 9)]
)
def test_a_list_from_before_the_last_one_or_the_allocation_is_refused(stamp):
    backends = holding(table())
    backends.take(table(stamp), asked_at=1.0)
    assert backends.usable((), 1.0).stamp == STAMP


def test_a_list_is_acknowledged_after_the_last_attempts_to_connect():
    backends = holding(table())
    assert [backends.receipt(now).acknowledged for now in (2.0, 2.3)] == [None, STAMP]


@pytest.mark.parametrize(
    ("now", "absent", "unanswered", "used"),
    [
        (9.0, (), [N1], [N2]),
        (1.0, ("n1",), [N1], [N2]),
        (1.0, (), [N1], [N1, N2]),  # it is overloaded
        (1.0, ("n1",), [], [N1, N2]),  # only its daemon is dead
        (9.0, (), [N1, N2], [N1, N2]),  # the network is down
    ],
)
def test_a_dead_host_is_left_out_while_another_backend_serves(now, absent, unanswered, used):
    usable = holding(table(absent=absent)).usable(unanswered, now)
    assert usable.routes[0].backends == used
    assert usable.nodes == [each.node for each in used]
