"""A conversation that keeps its newest messages, and says in each turn what it has found."""

import zlib

import msgspec

import muster
from muster_protocol.agents import shard


class State(msgspec.Struct):
    count: int = 0


class Conversation(muster.Agent):
    keyed = True
    state: State
    was_asleep = True

    @muster.action
    def begin(self, entries: dict[str, str]) -> None:
        self.entries.update(entries)
        self.state.count = len(entries)

    @muster.action
    def turn(self, after: int, messages: list[str], idle_s: float) -> tuple[int, int, bool]:
        """Add the messages if `after` others came before. Returns the earlier count and checksum,
        and whether this call woke the agent. All agents of the process sleep after `idle_s`."""
        shard.IDLE_TIMEOUT_S = idle_s
        checksum = zlib.crc32("".join(self.entries.values()).encode())
        found = self.state.count, checksum, self.was_asleep
        self.was_asleep = False
        if after == self.state.count:
            for message in messages:
                del self.entries[next(iter(self.entries))]
                self.entries[f"{self.state.count:06}"] = message
                self.state.count += 1
        return found
