"""`muster restore --only` brings no durable turn into a cluster whose hosts may not know them."""

from types import SimpleNamespace

import pytest

from muster.backups.handlers.one_program import RestoreHandlers
from muster.base.config.schema import ClusterSection, Config
from muster_protocol.agents.journal import RECEIPTS
from muster_protocol.agents.planned import DURABLE, PlannedAction
from muster_protocol.agents.state import SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.backups import RestoreStatesParams
from muster_protocol.errors import Refused
from testkit.fake_node import FakeNode

AGENT = "shop/7/anna"


def state(turn):
    planned = PlannedAction("id", SavedTimer(1.0, "pay"), turn=turn).parked("no mail")
    return {AGENT: encode(SavedState(1, "code", b"", timers=(planned.saved(),)))}


async def restore(version, states, entries):
    """Returns how many commits were made."""
    node = FakeNode(
        config=Config(cluster=ClusterSection(auto_upgrade=False)),
        cluster_version=lambda: version,
        store=lambda: SimpleNamespace(configuration=None),
        speakers=lambda _: (),
    )
    commits = []

    class Handlers(RestoreHandlers):
        async def _commit(self, *commit):
            commits.append(commit)

    params = RestoreStatesParams(name="shop", backup="b", states=states, entries=entries)
    await Handlers(node, None).restore_states(params, None)
    return len(commits)


@pytest.mark.parametrize("data", [(state(DURABLE), {}), ({}, {f"{AGENT}\0{RECEIPTS}1": b"x"})])
async def test_a_restore_of_turns_needs_their_cluster_version(data):
    with pytest.raises(Refused, match="their restore needs cluster version 8"):
        await restore(7, *data)
    assert await restore(8, *data) == 1


async def test_a_restore_without_turns_needs_no_new_version():
    assert await restore(7, state(""), {f"{AGENT}\0line": b"x"}) == 2
