"""Test agents in simulated time, without a daemon.

`Cluster` runs agents that save their state, on hosts that can die. `AgentHarness` runs one agent,
and raises its exceptions at once. Use either with `async with`, under pytest-asyncio or in a
function that you pass to `simulate`. Blocking tests use `with Cluster(...)`.
"""

from muster.testing._artifacts import use_artifacts as use_artifacts
from muster.testing._blocking import BlockingCluster as BlockingCluster
from muster.testing._leftovers import UnsavedDataWarning as UnsavedDataWarning
from muster.testing._time import THREAD_S as THREAD_S
from muster.testing._time import WALL_EPOCH_S as WALL_EPOCH_S
from muster.testing._time import VirtualClock as VirtualClock
from muster.testing.cluster import Cluster as Cluster
from muster.testing.harness import CALL_S as CALL_S
from muster.testing.harness import TESTER as TESTER
from muster.testing.harness import AgentHarness as AgentHarness
from muster.testing.harness import Answer as Answer
from muster.testing.harness import InTurn as InTurn
from muster.testing.harness import MockAgent as MockAgent
from muster.testing.harness import mock_agent as mock_agent
from muster.testing.harness import simulate as simulate
from muster.testing.resources import with_resources as with_resources
