"""A client without trio, for the CLI, scripts and threads.

    with muster.Client() as cluster:
        cluster.kv.put("colour", b"blue")
        for change in cluster.kv.watch("col"):
            ...

`blocking_base` has its transport, and `typed.blocking` its methods.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from functools import cached_property
from typing import TYPE_CHECKING, Any

from muster.client.agents import AgentOf
from muster.client.blocking_base import BaseClient
from muster.client.calls import TIMEOUT_S, Call, Identity, Seen
from muster.client.errors import LeaseLost, Unreachable, error_of
from muster.client.typed.blocking.cluster import Admin, Cluster, Signals
from muster.client.typed.blocking.programs import Programs
from muster.client.typed.blocking.states import States
from muster.client.typed.blocking.store import Kv

if TYPE_CHECKING:
    from muster.client._put_batcher import PutBatcher
    from muster.client._renewal import Renewal
    from muster.client.batches.futures import PicklingExecutor
    from muster.client.target import Target
    from muster.client.typed.blocking.queue import Queue
    from muster.client.typed.blocking.shared import Shared

__all__ = [
    "Admin",
    "AgentOf",
    "Call",
    "Client",
    "Cluster",
    "Identity",
    "Kv",
    "LeaseLost",
    "Programs",
    "Seen",
    "Signals",
    "Unreachable",
    "error_of",
]
"""All of these are promised to be importable from here."""


class Client(BaseClient, Cluster):
    """The blocking client, for scripts and threads. It has the API of `AsyncClient`, without
    `await`.

        with muster.Client() as cluster:
            cluster.kv.put("colour", b"blue")

    - `kv` is the key-value store, and `lock` and `lease` coordinate processes.
    - `shared` has the data that stays writable without a quorum.
    - `agent`, `queue` and `variable` return handles to deployed agents.
    - `programs`, `signals` and `admin` do what the `muster` command does.

    Threads may share a client, and a forked process may keep using it. Any request can raise
    `Unreachable`, `NotQuorate` or `TimedOut`, and any change `OutcomeUnknown`.
    """

    def __init__(
        self,
        path: str | Target | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        name: str = "muster",
        token: str | None = None,
        peer: str = "",
    ) -> None:
        """Create a client. It connects at its first request.

        - `path`: the daemon's Unix socket, or addresses such as "ssh://web1" or
          "https://web1,https://web2" (docs/operating/remote-access.md). By default
          `$MUSTER_SOCKET`, `$MUSTER_ADDRESS`, those of `muster login`, or else the standard socket.
        - `timeout_s`: seconds for each request, including retries while the daemon restarts or a
          leader is elected. Calls to agents have their own timeout.
        - `name`: identifies this program in the daemon's log.
        - `token`: an access token, which then decides what the client may do. By default
          `$MUSTER_TOKEN`, or the content of `$MUSTER_TOKEN_FILE`. "" sends none.
        - `peer`: for a proxy, the address of its own client. The daemon logs it.
        """
        super().__init__(path, timeout_s=timeout_s, name=name, token=token, peer=peer)
        self.kv = Kv(self)
        """The linearizable key-value store: `get`, `put`, `list`, `watch`, `transact` and more."""
        self.programs = Programs(self)
        """Run, stop, move and inspect programs."""
        self.states = States(self)
        """Sizes, export, import and migration of keyed agents."""
        self.signals = Signals(self)
        """Publish signals, and listen to them."""
        self.admin = Admin(self)
        """Administer members, voters, alerts and backups."""

    @property
    def shared(self) -> Shared:
        """Sets, counters, values and maps (CRDTs) that stay writable without a quorum."""
        from muster.client.typed.blocking.shared import Shared  # most commands do without it

        return Shared(self)

    def executor(self, name: str) -> PicklingExecutor:
        """Return a `concurrent.futures.Executor` whose functions run on the pool `name`, which
        `muster run --pool` has started (docs/python/process-pools.md).

            with cluster.executor("pool") as pool:
                squares = list(pool.map(lambda x: x * x, range(1000)))

        A call runs at least once, and its future is set once, also if hosts die. A pickled call may
        have 2 GiB, and so may its result. The executor also has `put` and `cancel_all`.

        Errors: NotFound if there is no such pool; Conflict if it is stopped; UsageError if it has
        another version of a Python file than this process; those of a call to an agent.
        """
        from muster.client.batches.executor import PoolExecutor  # most commands do without it
        from muster.client.batches.link import ClientLink

        executor = PoolExecutor(ClientLink(self._target), name)
        executor.connect()
        return executor

    @contextlib.contextmanager
    def _until_lost(self) -> Generator[Renewal]:
        """Run a block, and report at its end if the lease was lost: blocking code cannot be
        cancelled before. Errors: LeaseLost."""
        from muster.client._lease_clock import lease_lost
        from muster.client._renewal import Renewal  # a command without a lease starts no threads

        renewal = Renewal(BaseClient(self._target), on_lost=lambda: None)
        yield renewal
        if renewal.is_lost:
            raise lease_lost(renewal.holding)

    def _put_job(self, queue: Queue, job: dict[str, Any], timeout_s: float) -> str:
        """Let the puts of several threads share calls."""
        return self._put_batcher.put(queue, job, timeout_s)

    @cached_property
    def _put_batcher(self) -> PutBatcher:
        from muster.client._put_batcher import PutBatcher  # most commands do without it

        return PutBatcher()
