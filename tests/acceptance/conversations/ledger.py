"""Clients that remember each acknowledged turn, and compare each reply with what they have sent."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import hashlib
import json
import math
import random
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec

import muster
from acceptance.cuts import Violation
from muster.node.commands.local_cluster import LocalNode
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from muster_protocol.errors import MusterError

NAME: Final = "chat"
MESSAGES: Final = 100
REPLY_TIMEOUT_S: Final = 120.0
RETRY_INTERVAL_S: Final = 0.2
AT_ONCE_S: Final = 0.05
"""With this `idle_s`, an agent sleeps right after its turn."""


class Tally(msgspec.Struct):
    """Counts the turns of a load. `woken`: the turns that found their agent asleep."""

    turns: int = 0
    woken: int = 0
    slowest_s: float = 0.0
    errors: list[str] = []


class Ledger:
    """A message follows from its key and number, so a count stands for a whole conversation.
    Errors of all methods: Violation, MusterError."""

    def __init__(self, conversations: int, message_bytes: int) -> None:
        self.counts = {f"user{number}": MESSAGES for number in range(conversations)}
        self.idle_s = IDLE_TIMEOUT_S
        self._message_bytes = message_bytes
        self._waiting = collections.deque(random.Random(0).sample(list(self.counts), conversations))

    def _text(self, key: str, start: int, stop: int) -> str:
        size = self._message_bytes
        text = hashlib.shake_128(key.encode()).hexdigest(math.ceil(stop * size / 2))
        return text[start * size : stop * size]

    def _entries(self, key: str, start: int, stop: int) -> dict[str, str]:
        size = self._message_bytes
        text = self._text(key, start, stop)
        return {
            f"{start + at // size:06}": text[at : at + size] for at in range(0, len(text), size)
        }

    def lines(self, keys: Sequence[str]) -> Iterator[bytes]:
        """These conversations, for an import."""
        for key in keys:
            count = self.counts[key]
            entries = self._entries(key, count - MESSAGES, count)
            yield msgspec.json.encode({"key": key, "state": {"count": count}, "entries": entries})

    def begin_all(self, node: LocalNode) -> None:
        """Create the conversations by calls, for a cluster version without imports."""
        with node.client(REPLY_TIMEOUT_S) as client:
            for key in self.counts:
                client.agent(NAME, key).call("begin", entries=self._entries(key, 0, MESSAGES))

    def _observe(self, key: str, count: int) -> None:
        if count < self.counts[key]:
            raise Violation(f"{key} has {count} messages, but {self.counts[key]} were acknowledged")
        self.counts[key] = count

    def verify(self, node: LocalNode) -> None:
        """Compare an export with the ledger. No load may run meanwhile."""
        missing = set(self.counts)
        with node.client(REPLY_TIMEOUT_S) as client:
            for line in map(json.loads, client.states.export_lines(NAME)):
                key, count = line["key"], line["state"]["count"]
                self._observe(key, count)
                if line["entries"] != self._entries(key, count - MESSAGES, count):
                    raise Violation(f"the export of {key} has wrong messages")
                missing.remove(key)
        if missing:
            raise Violation(f"the export lacks {len(missing)} agents, such as {min(missing)}")

    async def _turn(self, client: muster.AsyncClient, key: str) -> bool:
        """Save a question and its answer. Returns whether the agent was asleep."""
        after = self.counts[key]
        messages = list(self._entries(key, after, after + 2).values())
        agent = client.agent(NAME, key, timeout_s=REPLY_TIMEOUT_S)
        count, checksum, was_asleep = await agent.call(
            "turn", after=after, messages=messages, idle_s=self.idle_s
        )
        self._observe(key, count)
        if checksum != zlib.crc32(self._text(key, count - MESSAGES, count).encode()):
            raise Violation(f"{key} has found wrong messages")
        if count == after:
            self.counts[key] += len(messages)
        return bool(was_asleep)

    def call(self, node: LocalNode, keys: Sequence[str]) -> None:
        """One turn of each of these agents, all at once."""

        async def call_all() -> None:
            async with muster.connect(str(node.socket)) as client:
                await asyncio.gather(*(self._turn(client, key) for key in keys))

        asyncio.run(call_all())

    @contextlib.contextmanager
    def load(
        self,
        nodes: Sequence[LocalNode],
        callers: int,
        *,
        per_s: float = math.inf,
        in_a_row: int = 1,
    ) -> Iterator[Tally]:
        """During the block, call all agents in a random order, again and again. Each gets
        `in_a_row` turns from its caller."""
        tally = Tally()
        has_ended = threading.Event()

        async def count_turn(client: muster.AsyncClient, key: str) -> None:
            began = time.monotonic()
            try:
                was_asleep = await self._turn(client, key)
                tally.woken += was_asleep
                tally.turns += 1
            except MusterError as error:
                tally.errors.append(str(error))
                await asyncio.sleep(RETRY_INTERVAL_S)
            tally.slowest_s = max(tally.slowest_s, time.monotonic() - began)

        async def caller(client: muster.AsyncClient, due: float) -> None:
            while not has_ended.is_set():
                key = self._waiting.popleft()
                for _ in range(in_a_row):
                    await asyncio.sleep(due - time.monotonic())
                    due += callers / per_s
                    await count_turn(client, key)
                self._waiting.append(key)

        async def run() -> None:
            async with contextlib.AsyncExitStack() as stack:
                connections = [muster.connect(str(node.socket)) for node in nodes]
                clients = [await stack.enter_async_context(each) for each in connections]
                now = time.monotonic()
                await asyncio.gather(
                    *(caller(clients[n % len(nodes)], now + n / per_s) for n in range(callers))
                )

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(asyncio.run, run())
            try:
                yield tally
            finally:
                has_ended.set()
                running.result()
