"""The agents of tests/contract/test_agents.py. Real nodes get a copy of this file."""

# ruff: noqa: ASYNC110, ASYNC240 (a file is the only way to signal between the test and any host)

import asyncio
import pathlib
from collections.abc import AsyncIterator

import msgspec

import muster


class State(msgspec.Struct):
    total: int = 0
    text: str = ""


async def opened(gate: str) -> None:
    """Tell the test that the action has begun, and wait until the test creates the file `gate`."""
    pathlib.Path(f"{gate}.reached").touch()
    while not pathlib.Path(gate).exists():
        await asyncio.sleep(0.01)


class Single(muster.Agent):
    state: State

    @muster.action
    def add(self, amount: int = 1) -> State:
        self.state.total += amount
        if amount < 0:
            raise muster.Refused("negative", "only up")
        self.state.total //= amount != 0
        return self.state

    @muster.action(read_only=True)
    def total(self) -> int:
        return self.state.total

    @muster.action(read_only=True)
    def echo(self, data: bytes) -> bytes:
        return data

    @muster.action(read_only=True)
    def node(self) -> str:
        return self.current.node

    @muster.action
    def add_later(self, delay_s: float) -> None:
        self.plan(delay_s, Single.add)

    @muster.action(timeout_s=0.2)
    async def oversleep(self, gate: str = "") -> None:
        """Sleep with asyncio, or in a thread until the test opens the gate."""
        await (asyncio.to_thread(asyncio.run, opened(gate)) if gate else asyncio.sleep(600.0))

    @muster.action(read_only=True, batch=muster.Batch(8))
    def invert(self, numbers: list[int]) -> list[float]:
        return [1 / number for number in numbers]

    @muster.action(read_only=True, threads=1, timeout_s=0.2)
    def overthink(self, gate: str) -> None:
        asyncio.run(opened(gate))

    @muster.action(exclusive=True, timeout_s=300)
    async def turn(self, gate: str) -> int:
        self.state.total += 1
        await opened(gate)
        return self.state.total

    @muster.action(exclusive=True, timeout_s=300)
    async def talk(self, gate: str, sizes: list[int]) -> AsyncIterator[str]:
        yield "begun"
        await opened(gate)
        for number, size in enumerate(sizes):
            self.entries[f"tool {number}"] = "x" * size
            yield f"kept {number}"

    @muster.action(exclusive=True)
    async def keep_what_fits(self, sizes: list[int]) -> list[str]:
        refusals = []
        self.state.text = "x" * 190_000
        for number, size in enumerate(sizes):
            try:
                self.entries[f"tool {number}"] = "x" * size
            except muster.Refused as refused:
                refusals.append(f"{refused.reason}: {refused}")
        return refusals

    @muster.action
    def fill(self, first: int, count: int) -> int:
        self.entries.update({f"{number:06}": number for number in range(first, first + count)})
        return len(self.entries)

    @muster.action(exclusive=True)
    async def compact(self, stop: str | None, fails: bool = False) -> None:
        if stop is None:
            self.entries.clear()
        else:
            self.state.total = self.entries.delete_range(stop=stop)
        self.entries["000000"] = "summary"
        if fails:
            raise muster.Refused("no", "no")

    @muster.action(read_only=True)
    def keys(self) -> list[str]:
        return [*self.entries]

    @muster.action
    async def try_knobs(self) -> bool:
        trial = await self.cluster.variable("knobs").ask()
        return await trial.tell(trial.value == "good")


class Keyed(Single):
    keyed = True


class Mails(muster.Queue):
    pass


class Knobs(muster.Variable):
    values = ("bad", "good")
    strategy = muster.Bandit()
