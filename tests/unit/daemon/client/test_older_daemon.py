"""A daemon refuses parameters that it does not know."""

import pytest

import muster
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.programs import CallResult
from testkit.fake_daemon import FakeDaemon, hello


@pytest.mark.parametrize("minor", [1, 3, 4])
def test_a_call_offers_to_take_chunks_only_if_the_daemon_knows_them(daemon: FakeDaemon, minor):
    daemon.greeting = hello(minor=minor)
    daemon.answers("programs.call", CallResult(value=1))
    with muster.Client(str(daemon.path)) as cluster:
        assert cluster.agent("counter").call("add") == 1
    assert ("takes_chunks" in daemon.requests[0].params) == (minor == 4)
    assert "is_json" not in daemon.requests[0].params


def test_an_empty_dict_is_left_out_like_any_other_default(daemon: FakeDaemon):
    daemon.answers("signals.send", DoneResult(message="sent"))
    with muster.Client(str(daemon.path)) as cluster:
        cluster.signals.send("order.paid")
    assert daemon.requests[0].params == {"type": "order.paid"}
