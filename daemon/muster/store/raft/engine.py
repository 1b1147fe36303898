"""The engine: pysyncobj's `SyncObj` with one replicated method, and without threads, sockets or
files.

It is passive. `RaftCore` calls it, and during such a call it calls back: `on_send` for every
message, `on_role` for every change of role, `on_apply` for every committed batch. This module uses
six of the library's private names: `__newAppendEntriesTime`, to send entries now instead of with
the next heartbeat; `__raftNextIndex`, to send them only once; `__doChangeCluster`, to change the
electorate; `__loadDumpFile`, to start after a snapshot; `_checkCommandsToApply` and
`__tryLogCompaction`, to leave them out of each tick.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Final

import pysyncobj
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from muster.store.disk.journal import EngineEntry, Journal
from muster.store.raft import rebound
from muster_protocol.base.wire.raft import Configuration
from muster_protocol.store.raft.elections import ELECTION_MAX_S, ELECTION_MIN_S
from muster_protocol.store.raft.events import Role
from muster_protocol.store.raft.guard import HEARTBEAT_INTERVAL_S
from muster_protocol.types import NodeId

LEADER_FALLBACK_S: Final = 1.5
"""A leader that has had no replies from a majority for this time steps down. This is one election
timeout, so it has stepped down before the majority can elect a new leader."""

APPEND_BATCH_BYTES: Final = 1024 * 1024
"""Larger than every entry (`limits.LOG_ENTRY_BYTES_MAX`). The library would send larger entries
in pieces, and entries of some sizes would never arrive (D30)."""

NEVER: Final = 10**12
"""For the thresholds of the engine's own compaction, which is switched off."""

FIRST_ENTRY: Final[EngineEntry] = (b"\x01", 1, 0)
"""The engine's no-op, with which every log begins."""


NO_DUMP: Final = "/dev/null/dump"
"""A path where no file can ever exist. The engine would otherwise open, replace and send a dump
file by itself, and that code loses data (D9 to D15)."""


class PeerNode(Node):  # type: ignore[misc]  # the library has no types
    """A voter as the engine knows it. Its hash is made from its id, so that the engine's sets of
    nodes have the same order in every process."""

    def __init__(self, node: NodeId) -> None:
        super().__init__(node)
        self._hash = int(node[:15], 16)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PeerNode) and self.id == other.id


class _EngineTransport(Transport):  # type: ignore[misc]  # the library has no types
    """Hands every message to `on_send`; guard and streams do the rest."""

    def __init__(self, on_send: Callable[[NodeId, Mapping[str, Any]], None]) -> None:
        super().__init__(None, None, [])
        self._on_send = on_send

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: PeerNode, message: Mapping[str, Any]) -> bool:
        self._on_send(node.id, message)
        return True

    def addNode(self, node: PeerNode) -> None:  # noqa: N802 (the library's name)
        """Nothing to do: the core keeps the streams in step with the electorate."""

    def dropNode(self, node: PeerNode) -> None:  # noqa: N802 (the library's name)
        """Nothing to do, for the same reason as in `addNode`."""

    def destroy(self) -> None:
        """There is nothing to close."""


class Engine(pysyncobj.SyncObj):  # type: ignore[misc]  # the library has no types
    """One voter's Raft engine. Every call must stand inside `rebound.calling`."""

    def __init__(
        self,
        *,
        me: NodeId,
        journal: Journal,
        on_send: Callable[[NodeId, Mapping[str, Any]], None],
        on_role: Callable[[Role], None],
        on_apply: Callable[[bytes], None],
    ) -> None:
        """The engine takes its electorate from `journal`."""
        self._me = me
        self._peer = functools.lru_cache(maxsize=256)(PeerNode)
        """The same object for the same id: the engine's tables find it without `__eq__`."""
        self._voters, self._learners = _seats(journal.configuration, me)
        peers = [self._peer(node) for node in self._voters]
        self._peer_transport = _EngineTransport(on_send)
        self._on_apply = on_apply
        rebound.register_journal(me, journal)
        super().__init__(
            PeerNode(me),
            peers,
            self._conf(me, journal, on_role),
            nodeClass=PeerNode,
            transport=self._peer_transport,
        )
        if journal.manifest is not None:
            self._SyncObj__loadDumpFile(clearJournal=False)  # the deserializer provides the content
        self.doTick(0)
        for learner in self._learners:
            self._attach(learner)

    @staticmethod
    def _conf(
        me: NodeId, journal: Journal, on_role: Callable[[Role], None]
    ) -> pysyncobj.SyncObjConf:
        def deserialize(_path: str) -> tuple[EngineEntry, EngineEntry, tuple[()]]:
            return (journal[1], journal[0], ())

        return pysyncobj.SyncObjConf(
            autoTick=False,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=HEARTBEAT_INTERVAL_S,
            appendEntriesBatchSizeBytes=APPEND_BATCH_BYTES,
            raftMinTimeout=ELECTION_MIN_S,
            raftMaxTimeout=ELECTION_MAX_S,
            leaderFallbackTimeout=LEADER_FALLBACK_S,
            logCompactionMinEntries=NEVER,
            logCompactionMinTime=NEVER,
            useFork=False,
            journalFile=me,
            fullDumpFile=NO_DUMP,
            serializer=_never_serialize,
            deserializer=deserialize,
            onStateChanged=lambda _was, state: on_role(Role(state)),
        )

    @pysyncobj.replicated  # type: ignore[untyped-decorator]  # as above
    def apply_batch(self, data: bytes) -> None:
        """The one replicated method. `on_apply` must never raise: an exception here would be
        repeated on every node and every tick (D16)."""
        self._on_apply(data)

    # --- what the core calls ------------------------------------------------------------------

    def receive(self, peer: NodeId | None, message: Mapping[str, Any]) -> None:
        """Take a message that the guard has let through. `peer` None: the guard has made it
        itself.

        After each acknowledgement, the library would send all later entries again, although they
        are in flight (D31). A follower that lacks entries asks for them, with `reset`.
        """
        node = None if peer is None else self._peer(peer)
        next_indexes = self._SyncObj__raftNextIndex
        is_plain_ack = message["type"] == "next_node_idx" and not message["reset"]
        sent_before = next_indexes.get(node) if is_plain_ack else None
        # The library's own transports call these private methods, and there are no public ones.
        self._peer_transport._onMessageReceived(node, message)  # noqa: SLF001 (see above)
        if sent_before is not None:
            next_indexes[node] = max(next_indexes[node], sent_before)

    def open_gate(self, peer: NodeId) -> None:
        """Show the peer as connected: the engine sends only through an open gate."""
        self._peer_transport._onNodeConnected(self._peer(peer))  # noqa: SLF001 (see `receive`)

    def shut_gate(self, peer: NodeId) -> None:
        self._peer_transport._onNodeDisconnected(self._peer(peer))  # noqa: SLF001 (see `receive`)

    def reconfigure(self, configuration: Configuration) -> None:
        """Make this the electorate. The gates to new nodes stay shut at first.

        A seat with another journal generation counts as a new seat: what the old journal had
        acknowledged does not count. A learner is detached before it is added as a voter. The other
        way round, the library loses the new voter's index, and every later tick of the leader
        raises.
        """
        voters, learners = _seats(configuration, self._me)
        for node, generation in self._learners.items():
            if learners.get(node) != generation:
                self._peer_transport._onReadonlyNodeDisconnected(self._peer(node))  # noqa: SLF001 (see `receive`)
        for node, generation in self._voters.items():
            if voters.get(node) != generation:
                self.shut_gate(node)
                self._SyncObj__doChangeCluster(["rem", node, self._peer(node)])
        for node, generation in voters.items():
            if self._voters.get(node) != generation:
                self._SyncObj__doChangeCluster(["add", node, self._peer(node)])
        for node, generation in learners.items():
            if self._learners.get(node) != generation:
                self._attach(node)
        self._voters = voters
        self._learners = learners

    def forget(self, peer: NodeId) -> None:
        """Forget what this peer has acknowledged, as if it had just got its seat."""
        if peer in self._voters:
            self.shut_gate(peer)
            self._SyncObj__doChangeCluster(["rem", peer, self._peer(peer)])
            self._SyncObj__doChangeCluster(["add", peer, self._peer(peer)])
        else:
            self._peer_transport._onReadonlyNodeDisconnected(self._peer(peer))  # noqa: SLF001 (see `receive`)
            self._attach(peer)

    def _attach(self, learner: NodeId) -> None:
        """Attach a learner with its gate shut. The library opens the gate by itself, and has only
        this one gate for all purposes."""
        self._peer_transport._onReadonlyNodeConnected(self._peer(learner))  # noqa: SLF001 (see `receive`)
        self.shut_gate(learner)

    def campaign(self) -> None:
        """Start an election with this tick. The library starts one when it gets `timeout_now` from
        the node that it takes for the leader."""
        message = {"type": "timeout_now", "term": self.raftCurrentTerm}
        self._peer_transport._onMessageReceived(self._getLeader(), message)  # noqa: SLF001 (see `receive`)
        self.doTick(0)

    def propose(self, data: bytes) -> None:
        """Append a batch to the log. This node must lead."""
        self.apply_batch(data)
        super()._checkCommandsToApply()

    def _checkCommandsToApply(self) -> None:  # noqa: N802 (the library's name)
        """A tick has nothing to append: `propose` has done that."""

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802 (the library's name)
        """A tick has nothing to compact: `replica.Compaction` does that."""

    def flush(self) -> None:
        """Send new log entries with the next tick."""
        self._SyncObj__newAppendEntriesTime = 0


def _seats(configuration: Configuration, me: NodeId) -> tuple[dict[NodeId, str], dict[NodeId, str]]:
    """The other voters and the other learners, each with its journal's generation."""
    voters = {NodeId(v.node): v.generation for v in configuration.voters if v.node != me}
    learners = {NodeId(v.node): v.generation for v in configuration.learners if v.node != me}
    return voters, learners


def _never_serialize(path: str, data: object) -> None:
    raise AssertionError(f"the engine wrote a snapshot to {path}: {type(data)}")
