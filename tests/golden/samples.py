"""A sample of each kind of message and record of format 1, with every field set.

`format_1.txt` contains the bytes that the first release made of them. If a later version adds a
kind, it also adds a sample and its bytes. Neither may change afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from muster.base.identity import NodeIdentity
from muster.store.disk import backups
from muster.store.disk.journal import Meta, Reset, SegmentHeader
from muster.store.disk.state_replacement import Ancestors, Rejoining
from muster.store.disk.superblock import Superblock
from muster_protocol.base.wire import bootstrap, diagnosis, hello, membership, raft, relay
from muster_protocol.control import connection as session
from muster_protocol.control.store import VoteResult
from muster_protocol.membership import announcement, peers, topology
from muster_protocol.signals.signal import Signal
from muster_protocol.store import bootstrap as founding
from muster_protocol.store import commands, history, page_messages, pages, slices, votes
from muster_protocol.store.raft.witness import Promises
from muster_protocol.types import Address, NodeId, Priority, Scope

A, B, C = (NodeId(f"{n:02x}" * 16) for n in (0xAA, 0xBB, 0xCC))
GENERATION: Final = "0123456789abcdef"
HERE = Address("192.0.2.1", 7411)
THERE = Address("2001:db8::1", 7412)
META: Final = membership.NodeMeta(0, 3, "1.2.3", "dd" * 16, 3, True, {"rack": "r1"}, True)
ALIVE: Final = membership.Alive(A, "alpha", HERE, 7, META)
VOTER = raft.Voter(A, GENERATION)
OTHER = raft.Voter(B, "fedcba9876543210")
ELECTORATE: Final = raft.Configuration((VOTER, OTHER), 17, (raft.Voter(C, GENERATION),), 3, (C,), B)
ENTRY: Final = raft.Entry(b"\x00command", 41, 5)
MANIFEST: Final = raft.Manifest(
    raft.Entry(b"\x01", 40, 5), ENTRY, ELECTORATE, 4096, bytes(range(32))
)
HELD: Final = commands.KeyValue("k", b"v", 9, 3, 2, 1700000000.5)
COMMAND: Final = commands.Command("5" * 32, 4, 8, 1700000000.5, commands.Put("k", b"v", 3))
TRANSACTION: Final = commands.Transaction(
    (commands.Condition("k", "value", "=", b"v"), commands.Condition("l", "revision", "<", 9)),
    (commands.Put("k", b"w"), commands.Delete("l")),
    (commands.Put("m", b""),),
)
SIGNAL: Final = Signal(
    id="id-1",
    source="n1/failure",
    type="cluster.node.failed",
    time=1700000000.25,
    subject="n2",
    data={"node": B},
    scope=Scope.CLUSTER,
    priority=Priority.HIGH,
    metadata={"a": 1},
    causation="id-0",
    trace="t",
    sequence=12,
)

# The name has the hash of the bytes, and so it pins those, too.
PAGE_NAME, _ = pages.seal(
    [commands.KeyValue("\0states/a", b"v", 3, 2, 1, 1.5)], hash_sum=5, size=74, has_plans=False
)

SAMPLES: Final[Mapping[str, tuple[Any, ...]]] = {
    "hello": (
        hello.Hello(1, 0, 3, A, "alpha", "dd" * 16, "lab", "0e" * 12, "raft", "0e" * 16, B),
        hello.HelloRefused(1, "foreign-label", "label 'x'"),
    ),
    "membership": (
        membership.Ping(7, B),
        membership.Ack(7, "0e" * 12, 5000),
        membership.PingReq(7, B, THERE, 400),
        membership.Nack(7),
        membership.IndirectAck(7),
        ALIVE,
        membership.Suspect(A, 7, B, "silent"),
        membership.Failed(A, 7, B, "refused"),
        membership.Stopped(A, 7),
        membership.Left(A, 7, B),
        membership.Digest(3, 12345678901234),
        membership.DigestDiffers(),
        membership.JoinRequest(7, "0e" * 12, ALIVE),
        membership.JoinReply(7, ALIVE, membership.Digest(3, 5)),
    ),
    "table": (
        membership.SyncTable(
            (
                membership.MemberRecord(
                    A, "alpha", THERE, 7, membership.MemberState.FAILED, META, 60, B
                ),
            )
        ),
    ),
    "raft": (
        raft.Append(5, 40, 40, 5, (ENTRY,)),
        raft.Ack(5, 42, True, False),
        raft.VoteRequest(6, 41, 5),
        raft.Vote(6),
        raft.PreVoteRequest(5, 6, 41, 5, 3),
        raft.PreVote(5, 3, True),
        raft.HigherTerm(7),
        raft.TimeoutNow(5),
        raft.SnapshotOffer(5, MANIFEST),
        raft.ReadProbe(5, 9),
        raft.ReadEcho(5, 9),
        raft.StateAt(4096, bytes(range(16))),
        raft.Mark(5, 41, 5),
    ),
    "raft-1.4": (raft.Awaiting(True),),
    "reconfiguration": (raft.Reconfiguration(ELECTORATE),),
    "snapshot-wanted": (raft.SnapshotWanted(MANIFEST, 1024),),
    "manifest": (MANIFEST,),
    "batch": (
        commands.Batch(
            "0e" * 12,
            3,
            (
                COMMAND,
                commands.Command("5" * 32, 5, 8, 1.5, commands.Get("k")),
                commands.Command("5" * 32, 6, 8, 1.5, commands.Delete("k", 9)),
                commands.Command("5" * 32, 7, 8, 1.5, commands.List("p", "q", 10)),
            ),
        ),
    ),
    "batch-1.1": (
        commands.Batch(
            "0e" * 12,
            3,
            (
                commands.Command("5" * 32, 8, 8, 1.5, commands.Raise(1)),
                commands.Command("5" * 32, 9, 8, 1.5, commands.DeletePrefix("p", 10)),
            ),
        ),
    ),
    "batch-1.2": (
        commands.Batch(
            "0e" * 12,
            3,
            (
                commands.Command("5" * 32, 10, 8, 1.5, TRANSACTION),
                commands.Command("5" * 32, 11, 8, 1.5, commands.Renew("6" * 32)),
                commands.Command("5" * 32, 12, 8, 1.5, commands.EndLease("6" * 32)),
            ),
        ),
    ),
    "batch-1.7": (
        commands.Batch(
            "0f" * 12,
            4,
            (
                commands.Command("5" * 32, 14, 8, 1.5, commands.Purge((), ("p/",))),
                commands.Command("5" * 32, 15, 8, 1.5, commands.Summarize("a/", "a/b", 7)),
                commands.Command("5" * 32, 17, 8, 1.5, commands.ListPlans("a/", "a/b", 7)),
                commands.Command("5" * 32, 16, 8, 1.5, commands.Measure()),
            ),
        ),
    ),
    "pages-1.7": (
        page_messages.PagesWanted([PAGE_NAME]),
        page_messages.FreshSnapshotWanted(9),
        page_messages.DiskStateWanted(),
    ),
    "pages-1.8": (page_messages.LostSpansWanted(), page_messages.DamageWanted([("a/", "a/b")])),
    "batch-1.8": (
        commands.Batch(
            "0f" * 12,
            4,
            (commands.Command("5" * 32, 18, 8, 1.5, commands.Abandon((), (("a/", "a/b"),))),),
        ),
    ),
    "page-1.7": (
        slices.DirectorySlice([""], [PAGE_NAME]),
        slices.UsageSlice({"a": 74}, {"a": {"c0": 1}}),
    ),
    "forward-1.7": (
        commands.Committed(
            10,
            commands.Summarized(
                9, (commands.AgentSummary("a/c", 8, 1.5, "c0", 2, b"t", 3, 400),), True
            ),
        ),
        commands.Committed(11, commands.Measured(9, 500, 900, {"a": 400}, {"a": 600}, ("b",))),
    ),
    "batch-1.6": (
        commands.Batch(
            "0e" * 12,
            3,
            (
                commands.Command(
                    "5" * 32,
                    13,
                    8,
                    1.5,
                    commands.BulkTransaction(
                        (), commands.Put("s", b"v"), "e/", (("a", "c"),), {"b": b"1", "d": b""}
                    ),
                ),
            ),
        ),
    ),
    "forward": (
        commands.Forward(3, 2.5, COMMAND),
        commands.Committed(3, commands.Done(9, HELD, (HELD,), True, True)),
        commands.Committed(4, commands.Conflict(9, HELD)),
        commands.Committed(5, commands.NotFound(9)),
        commands.Committed(6, commands.Expired(9)),
        commands.Committed(7, commands.Rejected(9, "full", True, True)),
        commands.NotLeader(3, A),
        commands.NotConfirmed(3),
        commands.Declined(3, "overload", "too many"),
        commands.AskConfiguration(3),
        commands.ConfigurationIs(3, ELECTORATE, A),
        commands.ChangeSeats(3, 2.5, raft.SeatRequest("add", C, 3)),
        commands.SeatsChanged(3),
        commands.MessageBundle((commands.NotConfirmed(3), commands.SeatsChanged(4))),
    ),
    "forward-1.1": (
        commands.Committed(8, commands.Deleted(9, 3, True, True)),
        commands.ChangeSeats(3, 2.5, raft.SeatRequest("stop", C)),
    ),
    "forward-1.2": (commands.Committed(9, commands.Transacted(9, True, True)),),
    "watch-1.2": (history.WatchKeys("k", 8),),
    "changes-1.2": (
        history.Page(9, (commands.StoreChange(9, "k", HELD), commands.StoreChange(9, "l", None))),
        history.Forgotten(7),
    ),
    "enlist": (
        raft.EnlistRequest(ELECTORATE, True),
        raft.Enlisted(GENERATION),
        raft.NotEnlisted("this node has a journal"),
    ),
    "diagnosis-1.1": (
        diagnosis.DiagnosisQuestion(
            1_700_000_000_250, "1.2.3", 1, {"gossip.profile": "lan"}, A, HERE
        ),
        diagnosis.DiagnosisReply(
            1_700_000_000_251,
            7,
            "1.2.3",
            1,
            {"gossip.profile": "lan"},
            "192.0.2.1",
            "fine",
            "pieces",
            "192.0.2.3:7411",
            "192.0.2.4:7411",
        ),
        diagnosis.DiagnosisDeclined("busy"),
    ),
    "bootstrap": (
        bootstrap.Propose("ee" * 16, "dd" * 16, (A, B, C)),
        bootstrap.Promised("ee" * 16, GENERATION),
        bootstrap.Declined("ee" * 16, "promised"),
        bootstrap.Decide("ee" * 16, "dd" * 16, ELECTORATE),
        bootstrap.Founded("ee" * 16),
        bootstrap.AskOutcome("ee" * 16),
        bootstrap.Undecided("ee" * 16),
        bootstrap.Aborted("ee" * 16),
        bootstrap.UnknownProposal("ee" * 16),
    ),
    "relay": (
        relay.Subscribe("0f", "0e", 3),
        relay.Position("0e", 3),
        relay.Signals("0e", 4, (b"signal",)),
        relay.Ack("0e", 12),
    ),
    "signal": (SIGNAL,),
    "from-client": (
        session.ClientHello(1, 0, "muster"),
        session.Request(3, "kv.get", {"key": "k"}),
        session.Cancel(3),
    ),
    "from-client-1.3": (session.ClientHello(1, 3, "muster", "token", "192.0.2.7"),),
    "from-server": (
        session.ServerHello(1, 0, A, "alpha", "1.2.3", 9),
        session.Reply(3, {"schema": "muster.kv/1"}),
        session.Item(3, {"id": "1"}),
        session.End(3),
        session.Failure(3, session.Code.CONFLICT, "no", "try", {"revision": 9}),
    ),
    "identity": (NodeIdentity(1, A, "machine"),),
    "superblock": (Superblock(2, A, "dd" * 16, GENERATION, bytes(range(16)), 17, True),),
    "ancestors": (Ancestors(1, ("dd" * 16,)),),
    "rejoining": (Rejoining(1, GENERATION, "ee" * 16, ("dd" * 16,)),),
    "witness": (Promises(1, A, "dd" * 16, GENERATION, 5, B, 4, 41),),
    "founding": (
        founding.BootstrapRecord(
            1, "ee" * 16, A, "dd" * 16, (A, B), GENERATION, ELECTORATE, ("ee" * 16,)
        ),
    ),
    "peers": (peers.StoredPeers(1, (peers.Peer(A, HERE, "alpha"), peers.Peer(B, THERE, "beta"))),),
    "announcement": (announcement.Announcement(HERE, True),),
    "topology": (topology.NetworkView((topology.Link(B, 412, 3, 900),), 1024, 512),),
    "vote": (votes.VoteQuestion("restart", "web2", "alpha", 30.0),),
    "vote-answer": (votes.Answer("beta", "reject", "the backup runs"),),
    "vote-record": (
        VoteResult(
            question="restart",
            subject="web2",
            asker="alpha",
            wall=1700000000.5,
            until=1700000040.5,
            accepted=True,
            reason="1 of 1 accept",
            answers=[votes.Answer("alpha", "accept", "fine")],
            is_held=True,
        ),
    ),
    "backup": (
        backups.BackupFileHeader(1, "dd" * 16, "lab", "alpha", "1.2.3", 1700000000.5, 9, 1, 3),
        backups.BackupFileEnd(2, bytes(range(32))),
    ),
    "journal": (
        SegmentHeader(2, A, "dd" * 16, GENERATION, 3, 5, B, ELECTORATE, 4096),
        Meta(5, B),
        Reset(raft.Entry(b"\x01", 40, 5), ENTRY),
    ),
}
"""Group of kinds that are decoded as one type -> a sample of each. `-1.1`: since that version."""
