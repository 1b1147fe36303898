"""This version writes every message, record and file of format 1 as the first release did, and can
read them.

A difference here is a new major version or a bug. Never change the bytes to make a test pass.
"""

from __future__ import annotations

import typing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from golden.samples import SAMPLES
from muster.base.identity import NodeIdentity
from muster.store.disk import backups
from muster.store.disk.journal import Meta, Reset, SegmentHeader
from muster.store.disk.state_replacement import Ancestors, Rejoining
from muster.store.disk.superblock import Superblock
from muster_protocol.base.wire import bootstrap, diagnosis, hello, membership, raft, relay
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.control import connection as session
from muster_protocol.control.store import VoteResult
from muster_protocol.membership import announcement, peers, topology
from muster_protocol.signals.signal import Signal
from muster_protocol.store import bootstrap as founding
from muster_protocol.store import commands, history, page_messages, votes
from muster_protocol.store.raft.witness import Promises

GOLDEN = Path(__file__).with_name("format_1.txt")

DECODED_AS: dict[str, Any] = {
    "hello": hello.Hello | hello.HelloRefused,
    "membership": membership.MembershipMessage,
    "table": membership.SyncTable,
    "raft": raft.RaftFrame,
    "raft-1.4": raft.RaftFrame,
    "reconfiguration": raft.Reconfiguration,
    "snapshot-wanted": raft.SnapshotWanted,
    "manifest": raft.Manifest,
    "batch": commands.Batch,
    "batch-1.1": commands.Batch,
    "batch-1.2": commands.Batch,
    "batch-1.6": commands.Batch,
    "batch-1.7": commands.Batch,
    "batch-1.8": commands.Batch,
    "forward": commands.ForwardMessage | commands.MessageBundle,
    "forward-1.1": commands.ForwardMessage | commands.MessageBundle,
    "forward-1.2": commands.ForwardMessage | commands.MessageBundle,
    "forward-1.7": commands.ForwardMessage | commands.MessageBundle,
    "pages-1.7": page_messages.PageRequest,
    "pages-1.8": page_messages.PageRequest,
    "watch-1.2": history.WatchKeys,
    "changes-1.2": history.Page | history.Forgotten,
    "enlist": raft.EnlistMessage,
    "diagnosis-1.1": diagnosis.DiagnosisMessage,
    "bootstrap": bootstrap.BootstrapMessage,
    "relay": relay.RelayMessage,
    "signal": Signal,
    "from-client": session.FromClient,
    "from-client-1.3": session.FromClient,
    "from-server": session.FromServer,
    "identity": NodeIdentity,
    "superblock": Superblock,
    "ancestors": Ancestors,
    "rejoining": Rejoining,
    "witness": Promises,
    "founding": founding.BootstrapRecord,
    "peers": peers.StoredPeers,
    "announcement": announcement.Announcement,
    "topology": topology.NetworkView,
    "vote": votes.VoteQuestion,
    "vote-answer": votes.Answer,
    "vote-record": VoteResult,
}

APPENDED = {("from-client", session.ClientHello): {"token": "", "peer": ""}}
"""Fields that a minor version has appended since a sample was written, with their defaults."""


def golden() -> dict[str, list[bytes]]:
    """Group -> the bytes of its samples."""
    found: dict[str, list[bytes]] = {}
    for line in GOLDEN.read_text().splitlines():
        group, _, data = line.rpartition(" ")
        found.setdefault(group.split()[0], []).append(bytes.fromhex(data))
    return found


def kinds(decoded_as: Any) -> set[type]:
    """The structs of a union."""
    return set(typing.get_args(decoded_as)) or {decoded_as}


@pytest.mark.parametrize("group", SAMPLES)
def test_each_kind_is_written_as_ever(group: str) -> None:
    for sample, data in zip(SAMPLES[group], golden()[group], strict=True):
        appended = APPENDED.get((group, type(sample)), {})
        longer = encode([*msgspec.msgpack.decode(data), *appended.values()]) if appended else data
        assert encode(sample).hex() == longer.hex(), type(sample).__name__


@pytest.mark.parametrize("group", DECODED_AS)
def test_each_kind_is_read_as_ever(group: str) -> None:
    decoder: Decoder[Any] = Decoder(DECODED_AS[group])
    for sample, data in zip(SAMPLES[group], golden()[group], strict=True):
        assert decoder.decode(data) == sample


@pytest.mark.parametrize(("index", "kind"), list(enumerate((SegmentHeader, Meta, Reset))))
def test_each_record_of_a_journal_is_read_as_ever(index: int, kind: type) -> None:
    assert Decoder(kind).decode(golden()["journal"][index]) == SAMPLES["journal"][index]


@pytest.mark.parametrize(
    ("index", "kind"), list(enumerate((backups.BackupFileHeader, backups.BackupFileEnd)))
)
def test_each_record_of_a_backup_is_read_as_ever(index: int, kind: type) -> None:
    assert Decoder(kind).decode(golden()["backup"][index]) == SAMPLES["backup"][index]


@pytest.mark.parametrize("group", DECODED_AS)
def test_no_kind_lacks_a_sample(group: str) -> None:
    base = group.partition("-1.")[0]
    sampled = {type(sample) for name in SAMPLES if name.partition("-1.")[0] == base
               for sample in SAMPLES[name]}  # fmt: skip
    assert sampled == kinds(DECODED_AS[group])


def test_no_operation_and_no_result_lacks_a_sample() -> None:
    batches = [batch for group in SAMPLES if group.startswith("batch") for batch in SAMPLES[group]]
    operations = {type(command.operation) for batch in batches for command in batch.commands}
    assert operations == set(typing.get_args(commands.Operation))
    forwarded = [
        sent for group in SAMPLES if group.startswith("forward") for sent in SAMPLES[group]
    ]
    results = {type(m.result) for m in forwarded if isinstance(m, commands.Committed)}
    assert results == set(typing.get_args(commands.StoreResult))


@pytest.mark.parametrize("group", SAMPLES)
def test_no_sample_leaves_a_field_at_its_default(group: str) -> None:
    """Else the bytes would not show where it stands. What has no default needs no check."""
    for sample in SAMPLES[group]:
        fields = msgspec.structs.fields(sample)
        left_out = (*LEFT_OUT.get(type(sample), ()), *APPENDED.get((group, type(sample)), ()))
        for field in fields:
            if field.default is not msgspec.NODEFAULT and field.name not in left_out:
                assert getattr(sample, field.name) != field.default, (type(sample), field.name)


LEFT_OUT: dict[type, tuple[str, ...]] = {
    Signal: ("specversion",),
    VoteResult: ("schema",),
    raft.SeatRequest: ("size",),
    founding.BootstrapRecord: ("format",),
}
"""Fields that have one value in format 1."""


def test_a_field_that_a_later_version_appends_is_skipped() -> None:
    """Every array may grow at its end: that is how a minor version adds to a message."""
    for group in ("membership", "raft", "forward", "enlist", "bootstrap", "relay", "diagnosis-1.1"):
        decoder: Decoder[Any] = Decoder(DECODED_AS[group])
        for sample, data in zip(SAMPLES[group], golden()[group], strict=True):
            longer = encode([*msgspec.msgpack.decode(data), "appended"])
            assert decoder.decode(longer) == sample
