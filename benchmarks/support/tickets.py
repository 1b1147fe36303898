"""The keyed class of `benchmarks/queries.py`."""

import msgspec

import muster


class State(msgspec.Struct):
    status: str = "new"
    subject: str = ""
    count: int = 0


class Tickets(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def add(self) -> None:
        self.state.count += 1
