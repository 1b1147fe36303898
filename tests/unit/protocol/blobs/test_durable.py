"""The rules for copies and for garbage collection."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from muster_protocol.base.wire.raft import Configuration, Voter
from muster_protocol.blobs.durable import records
from muster_protocol.blobs.durable.collection import record_deletions
from muster_protocol.blobs.durable.copies import HostReport, Survey
from muster_protocol.blobs.durable.records import BlobFile, file_named
from muster_protocol.errors import Refused
from muster_protocol.programs.history import history_key
from muster_protocol.programs.records import CLUSTER, PROGRAMS, ROLLOUTS, UNDO
from muster_protocol.store.commands import Command, EndLease, Put, Raise
from muster_protocol.store.registry import Registry

FILE = BlobFile("1" * 32, "2" * 64, 100, "web.v2")
LEASE = "a" * 32
DIGEST = FILE.sha256.encode()


def survey_of(reports, voters="abc", witness="", drained=()):
    electorate = Configuration(tuple(Voter(node, "") for node in voters), witness=witness)
    return Survey(reports=reports, electorate=electorate, names={}, drained=drained)


def apply(store, operation):
    return store.apply(Command("0" * 32, store.applied + 1, 0, 0.0, operation))


@pytest.fixture
def store():
    """A store with one abandoned upload."""
    store = Registry()
    pin = records.pin(LEASE, FILE.owner, node="a")
    for operation in (Raise(6), pin, records.begin_upload(LEASE, FILE), EndLease(LEASE)):
        apply(store, operation)
    return store


def test_only_the_name_of_a_copy_is_recognized():
    assert file_named(FILE.name) == FILE
    assert not any(map(file_named, ["", "lost+found", FILE.name + "~damaged", FILE.name + "/x"]))


@pytest.mark.parametrize(
    ("voters", "witness", "replying", "required"),
    [
        ("a", "", "ab", 1),
        ("abc", "", "a", 2),
        ("abcde", "", "abcde", 3),
        ("abw", "w", "abw", 2),
        ("abw", "w", "aw", 1),
        ("abw", "w", "axw", 2),
    ],
)
def test_only_a_witness_excuses_a_missing_copy(voters, witness, replying, required):
    assert survey_of(dict.fromkeys(replying, HostReport(0)), voters, witness).required == required


def test_one_round_of_repair_makes_all_copies_that_are_possible():
    rng = random.Random(1)
    holder = HostReport(0, {FILE.name: None})
    able = HostReport(FILE.size)
    kinds = [holder, able, able, HostReport(99), HostReport(999, failures={FILE.name: "EIO"})]
    for _ in range(500):
        reports = {node: rng.choice(kinds) for node in "abcde"} | {"f": holder}
        drained = rng.sample("abcdef", rng.randint(0, 4))
        survey = survey_of(reports, rng.choice(["abc", "abcde"]), drained=drained)
        targets = survey.targets(FILE)
        assert all(reports[node] is able for node in targets)
        after = replace(survey, reports=reports | dict.fromkeys(targets, holder))
        assert not after.targets(FILE)
        possible = {node for node in reports if reports[node] in (holder, able)}
        for hosts in (possible, possible - set(drained)):
            assert len(hosts & set(after.copies(FILE))) >= min(survey.wanted, len(hosts))


def test_a_program_leaves_space_for_others():
    survey = survey_of({"a": HostReport(150, {replace(FILE, id="3" * 32).name: None})}, "a")
    survey.check_capacity(replace(FILE, owner="v2"))
    with pytest.raises(Refused, match="needs 100 bytes on 1 host, but a has 50 bytes"):
        survey.check_capacity(FILE)


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        *((Put(prefix + FILE.owner, DIGEST), True) for prefix in (PROGRAMS, UNDO, ROLLOUTS)),
        (Put(history_key(FILE.owner, 3), DIGEST), True),
        (Put(PROGRAMS + "web", DIGEST), False),
        (Put(CLUSTER, b"former"), True),
        (Put(CLUSTER, b"this"), False),
        (records.pin(LEASE, FILE.owner, node="a"), True),
        (records.pin(LEASE, records.ALL_OWNERS, node="a"), True),
        (records.pin(LEASE, "web", node="a"), False),
    ],
)
def test_a_blob_stays_for_a_version_a_pin_or_a_hold(store, change, is_kept):
    apply(store, change)
    for deletion in list(record_deletions(store.read, "this")):
        apply(store, deletion)
    assert store.count("\0blobs") == is_kept


@pytest.mark.parametrize(
    "change", [Put(PROGRAMS + FILE.owner, DIGEST), records.pin(LEASE, "", node="a")]
)
def test_a_planned_deletion_fails_after_a_new_version_or_pin(store, change):
    [deletion] = record_deletions(store.read, "this")
    apply(store, change)
    assert not apply(store, deletion).succeeded


def test_no_upload_begins_after_its_pin_has_ended(store):
    assert not apply(store, records.begin_upload(LEASE, replace(FILE, owner="new"))).succeeded
