"""Clients that remember each acknowledged turn, and compare each reply with what they have sent."""

import collections
import contextlib
import hashlib
import itertools
import json
import math
import random
import time
import zlib
from pathlib import Path

from hostkit.cluster import each
from hostkit.visitor import Visitor
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from muster_protocol.errors import MusterError
from muster_protocol.programs.agent_names import shard_of

DECLARE = f"muster run --name chat {Path(__file__).with_name('program.py')}"
MESSAGES = 100
RETRY_INTERVAL_S = 0.2
AT_ONCE_S = 0.05
"""With this `idle_s`, an agent sleeps right after its turn."""


class Conversations:
    """A message follows from its key and number, so a count stands for a whole conversation."""

    def __init__(self, count, message_bytes=250):
        self.counts = {f"user{number}": MESSAGES for number in range(count)}
        self.idle_s = IDLE_TIMEOUT_S
        self._message_bytes = message_bytes
        self._waiting = collections.deque(random.Random(0).sample(list(self.counts), count))

    def _entries(self, key, start, stop):
        size = self._message_bytes
        text = hashlib.shake_128(key.encode()).hexdigest(math.ceil(stop * size / 2))
        return {f"{at:06}": text[at * size : (at + 1) * size] for at in range(start, stop)}

    def import_all(self, host):
        def line(key):
            entries = self._entries(key, 0, MESSAGES)
            return json.dumps({"key": key, "state": {"count": MESSAGES}, "entries": entries})

        parts = [list(self.counts)[at::3] for at in range(3)]  # so the daemon never waits for one
        with host.client() as client:
            each(parts, lambda keys: client.states.import_lines("chat", map(line, keys)))

    def begin_all(self, host):
        """Create the conversations by calls, for a cluster version without imports."""
        with host.client() as client:
            for key in self.counts:
                client.agent("chat", key).call("begin", entries=self._entries(key, 0, MESSAGES))

    def _observe(self, key, count):
        assert count >= self.counts[key], f"{key} has {count} of {self.counts[key]} messages"
        self.counts[key] = count

    def verify(self, host):
        """Compare an export with all that was acknowledged. No load may run meanwhile."""
        missing = set(self.counts)
        with host.client() as client:
            for line in map(json.loads, client.states.export_lines("chat")):
                key, count = line["key"], line["state"]["count"]
                self._observe(key, count)
                expected = self._entries(key, count - MESSAGES, count)
                assert line["entries"] == expected, f"the export of {key} has wrong messages"
                missing.remove(key)
        assert not missing, f"the export lacks {len(missing)} agents, such as {min(missing)}"

    def _turn(self, client, key):
        """Save a question and its answer. Returns whether the agent was asleep."""
        after = self.counts[key]
        messages = list(self._entries(key, after, after + 2).values())
        count, checksum, was_asleep = client.agent("chat", key, timeout_s=120.0).call(
            "turn", after=after, messages=messages, idle_s=self.idle_s
        )
        self._observe(key, count)
        expected = "".join(self._entries(key, count - MESSAGES, count).values())
        assert checksum == zlib.crc32(expected.encode()), f"{key} has found wrong messages"
        if count == after:
            self.counts[key] += len(messages)
        return was_asleep

    def call_each_shard(self, host):
        keys = {shard_of(key): key for key in self.counts}.values()
        with host.client() as client:
            each(keys, lambda key: self._turn(client, key))

    @contextlib.contextmanager
    def load(self, hosts, callers, *, per_s=math.inf, in_a_row=1):
        """During the block, call all agents in a random order, again and again. Each request of
        the ledger has `in_a_row` turns of one agent, and its answer says whether that slept."""

        def visit(number):
            time.sleep(max(0, began + number * in_a_row / per_s - time.monotonic()))  # the rate
            key, client = self._waiting.popleft(), clients[number % len(clients)]
            try:
                return sum(self._turn(client, key) for _ in range(in_a_row)) > 0
            except MusterError:
                time.sleep(RETRY_INTERVAL_S)  # a host that is off refuses at once
                raise
            finally:
                self._waiting.append(key)

        began = time.monotonic()
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(host.client()) for host in hosts]
            options = {"interval_s": 0, "tokens": itertools.count(), "errors": (MusterError,)}
            yield stack.enter_context(Visitor(visit, threads=callers, **options))
