"""A class of agents with gigabytes of conversations, or with megabytes in the short form.

A turn reads all 100 messages of its agent, adds two, and deletes the two oldest. Each reply is
compared with a ledger. `make bench NAME=conversations` compares the speed with a small cluster's.
"""

import contextlib
import shutil
import time

import pytest

from acceptance.conversations.filling import BULK_TIMEOUT_S, fill, one_of_three
from acceptance.conversations.ledger import AT_ONCE_S, Conversations
from acceptance.conversations.voters import await_voters, watch
from hostkit import faults
from hostkit.host import Service
from hostkit.visitor import Visitor
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from testkit.daemons import answer_of
from testkit.memory_limits import anonymous_mib, parent_group

pytestmark = pytest.mark.skipif(not parent_group(), reason="needs the memory controller of cgroups")

STEADY_MIB_MAX = 300
BUSY_MIB_MAX = 450
EMPTY_MIB_MAX = 200
"""The journal, the flight record and the reserve for a full disk stay without any agent."""


@pytest.fixture(scope="module")
def hosts(shared_lab):
    return one_of_three(shared_lab)


@pytest.fixture(scope="module")
def cluster(hosts):
    return hosts[0]


@pytest.fixture(scope="module")
def calmly(shared_lab, hosts):
    """A block in which there is no election, and no daemon with its children needs more memory."""
    cluster, groups = hosts

    @contextlib.contextmanager
    def block(name, mib_max=BUSY_MIB_MAX):
        term, began = answer_of(cluster.leader().node, "raft").term, time.monotonic()
        with Visitor(lambda _: max(map(anonymous_mib, groups)), errors=()) as samples:
            yield
        peak_mib = max(sample.answer for sample in samples)
        shared_lab.report(f"{name}: {time.monotonic() - began:.0f} s, {peak_mib:.0f} MiB")
        assert 0 < peak_mib <= mib_max
        assert answer_of(cluster.leader().node, "raft").term == term, "there was an election"

    return block


@pytest.fixture(scope="module")
def chats(shared_lab, cluster, calmly):
    made = Conversations(shared_lab.size(1_000, 60_000))
    with calmly("import and catch-up"):
        fill(cluster, made)
    return made


def take_turns(cluster, chats, count, callers, **options):
    with chats.load(cluster, callers, **options) as turns:
        watch(cluster, lambda: len(turns) >= count, "too few turns", BULK_TIMEOUT_S)
    assert not turns.failed()
    return turns


def test_memory_is_bounded_under_heavy_and_steady_saves(shared_lab, cluster, chats, calmly):
    with calmly("heavy saves"):
        take_turns(cluster, chats, shared_lab.size(1_000, 15_000), shared_lab.size(32, 256))
    with calmly("steady saves", STEADY_MIB_MAX):
        take_turns(cluster, chats, shared_lab.size(50, 200), 4, per_s=20)


def test_a_killed_follower_catches_up(shared_lab, cluster, chats):
    chats.idle_s = AT_ONCE_S
    take_turns(cluster, chats, shared_lab.size(200, 2_000), shared_lab.size(16, 64))
    chats.idle_s = IDLE_TIMEOUT_S
    cluster.without(cluster.leader())[0].crash(Service.DAEMON)
    await_voters(cluster)


def test_all_shards_go_on_without_the_leader(cluster, chats):
    with faults.POWER_CUT(cluster.leader()):
        chats.call_each_shard(cluster.up)
    await_voters(cluster)


def test_a_voter_is_replaced_under_load(shared_lab, cluster, chats, calmly):
    """Each conversation goes on for ten turns. Two cores cannot wake 200 agents a second beside
    three voters and a catch-up."""
    leader = cluster.leader()
    host = cluster.without(leader)[0]
    former = answer_of(host.node, "raft").node
    callers, per_s = shared_lab.size((8, 40), (64, 200))
    with calmly("replacement"):
        host.cut_power()
        leader.run(f"muster raft remove {former}")
        for name in ("state", "worker"):
            shutil.rmtree(host.state.with_name(name))
        chats.call_each_shard(leader)
        with chats.load(cluster.without(host), callers, per_s=per_s, in_a_row=10) as turns:
            host.boot()
            await_voters(cluster, BULK_TIMEOUT_S)
            await_voters(cluster)  # also with what was saved meanwhile
    assert not turns.failed()


def test_a_backup_under_load_is_whole(shared_lab, cluster, chats, calmly):
    with calmly("backup"), chats.load(cluster, 4, per_s=20) as turns:
        cluster.leader().run(f"muster backup {shared_lab.work}/backup", timeout_s=BULK_TIMEOUT_S)
    assert not turns.failed()
    cluster.run(f"muster backup check {shared_lab.work}/backup")


def test_an_export_has_each_acknowledged_turn(cluster, chats, calmly):
    with calmly("export"):
        chats.verify(cluster.leader())


@pytest.mark.usefixtures("chats")
def test_the_disk_space_returns_after_the_removal(cluster, calmly):
    """It comes last, because the others need the conversations."""

    def is_small(host):
        return int(host.run(f"du -sm {host.state} 2>&-", code=None).split()[0]) <= EMPTY_MIB_MAX

    def has_returned():
        return not answer_of(cluster[0].node, "states.usage").programs and all(
            map(is_small, cluster)
        )

    with calmly("removal"):
        cluster.run("muster rm chat")
        watch(cluster, has_returned, "the disk space does not return", BULK_TIMEOUT_S)
