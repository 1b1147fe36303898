"""The executor of a simulated cluster."""

from __future__ import annotations

from muster.client.batches.backlog import Call
from muster.client.batches.futures import PicklingExecutor, resolve
from muster.client.batches.pickling import PYTHON, run_chunk
from muster.testing.lone_node import NODE
from muster_protocol.agents.batches import Chunk


class InlineExecutor(PicklingExecutor):
    """Runs each call inside `submit`. A scenario has one thread, so a `result()` that had to wait
    would stop the simulation for ever."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: ARG002 (no call is open)
        """Take no more calls."""
        self._is_shut_down = True

    def _add(self, call: Call) -> None:
        chunk = Chunk("", PYTHON, [call.function.data], [(0, call.arguments)])
        resolve((call, returned) for returned in run_chunk(chunk, NODE))
