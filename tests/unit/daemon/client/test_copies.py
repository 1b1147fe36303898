"""A client inside an object that is copied or pickled, such as a model or a task's arguments."""

from __future__ import annotations

import copy

from muster.client.blocking import Client
from muster.client.calls import Identity, Lanes
from testkit.fake_daemon import FakeDaemon, a_kv_result


def test_a_copy_calls_agents_in_sessions_of_its_own() -> None:
    """Otherwise the agent takes the copy's call for a retry, and does not run it."""
    lanes = Lanes()
    twin = copy.deepcopy(lanes)
    assert lanes.take("cart")[1] != twin.take("cart")[1]


def test_a_copy_changes_keys_in_a_session_of_its_own() -> None:
    identity = Identity()
    assert copy.deepcopy(identity).session != identity.session


def test_a_connected_client_can_be_copied(daemon: FakeDaemon) -> None:
    daemon.answers("kv.put", a_kv_result())
    with Client(str(daemon.path)) as client:
        client.call("kv.put", key="a", value=b"")
        with copy.deepcopy(client) as twin:
            twin.call("kv.put", key="a", value=b"")
    assert len({put.session for put in daemon.params("kv.put")}) == 2
