"""Power cuts and flipped bits under agents' data.

The daemons have tiny caches and frequent Raft snapshots, and the agents sleep after each turn, so
nearly each turn uses the database. Release 0.5.0 founds the cluster, so that the first cuts hit the
migration to SQLite.
"""

import contextlib
import time

import pytest

from acceptance.conversations.ledger import AT_ONCE_S, DECLARE, Conversations
from acceptance.conversations.voters import await_newest_version, await_voters, watch
from hostkit import faults
from hostkit.cluster import each
from hostkit.host import Service
from hostkit.lab import GIB, SERVICES
from hostkit.waiting import TIMEOUT_S
from testkit import releases

STUBS = releases.ROOT / "tests/integration/stubs"
CONVERSATIONS = 100
CALLERS = 12
DATABASE = "agents-*.db"
WAL = f"{DATABASE}-wal"
DAMAGED = "store.pages.damaged"
REPAIRED = "store.pages.repaired"

MOMENTS = ("journal*", WAL, DATABASE, "snapshot*")
"""A cut follows a write to such a file: an append, a transaction, a checkpoint or a snapshot."""

BITS = {"header": 2, "schema": 3, "page headers": 50, "indexes": 75, "anywhere": 100, "WAL": 20}
"""The bits that flip at once. One part after the other is hit, or the worst would hide the rest."""

INDEX_PAGES = (2, 5, 10)
TABLE_LEAF = 13
"""The first bytes of B-tree pages in SQLite's file format."""


def unmigrated_cluster(lab):
    """Today's daemons, which still have the cluster version of the release."""
    settings = {"cluster": {"auto_upgrade": False}}
    cluster = lab.namespaces(disk_bytes=16 * GIB, boots=False, settings=settings)
    release = releases.environment(releases.unpack("0.5.0", lab.work / "release"))
    for host in cluster:
        host.services = [Service.DAEMON]
        host.wrappers[Service.DAEMON] = ["env", *map("=".join, release.items())]
        host.boot()
    cluster.await_healthy()
    cluster.run("muster upgrade --finish")
    await_newest_version(cluster)
    with faults.SHUTDOWN(*cluster):
        for host in cluster:
            stub = "MUSTER_STUB=small_pages", f"MUSTER_PICKLE_HITS={host.node.log_path}"
            host.services = SERVICES
            host.wrappers[Service.DAEMON] = ["env", f"PYTHONPATH={STUBS}", *stub]
    cluster.await_healthy()
    return cluster


def stats(host, pattern):
    for path in host.state.glob(pattern):
        with contextlib.suppress(FileNotFoundError):
            yield path.stat()


def is_migrated(host):
    """Whether its Raft snapshots only name the pages. With the data, they are far larger."""
    return 0 < sum(stat.st_size for stat in stats(host, "snapshot*")) < 2**20


def await_write(host, pattern):
    before = {stat.st_mtime_ns for stat in stats(host, pattern)}
    deadline = time.monotonic() + TIMEOUT_S
    while all(stat.st_mtime_ns in before for stat in stats(host, pattern)):
        assert time.monotonic() < deadline, f"{host} does not write {pattern}"
        time.sleep(0.001)  # `until` polls too rarely to hit the moment


def await_round(cluster, turns):
    """Wait for as many turns as there are agents."""
    await_voters(cluster)
    enough = len(turns.acknowledged()) + CONVERSATIONS
    watch(cluster, lambda: len(turns.acknowledged()) >= enough, "the agents do not serve")


def cut(victims, pattern, delay_s):
    """Returns whether the cut has dropped a file that was written just before."""
    await_write(victims[0], pattern)
    time.sleep(delay_s)  # so that cuts hit all steps of that work
    canary = victims[0].volumes / "canary"
    canary.write_text("unsynced")
    with faults.POWER_CUT(*victims):
        has_survived = canary.exists() and canary.read_text()
        canary.unlink(missing_ok=True)
    return not has_survived


def ranges_of(data, part):
    """The bytes of a database that belong to this part."""
    if part in ("anywhere", "WAL"):
        return [range(len(data))]
    size = int.from_bytes(data[16:18])
    size = 2**16 if size == 1 else size
    pages = [at for at in range(size, len(data), size) if data[at] in (*INDEX_PAGES, TABLE_LEAF)]

    def cells(page, header):
        return range(page + int.from_bytes(data[header + 5 : header + 7]), page + size)

    return {
        "header": [range(100)],
        "schema": [cells(0, 100)],
        "page headers": [range(at, at + 12) for at in pages],
        "indexes": [cells(at, at) for at in pages if data[at] in INDEX_PAGES],
    }[part]


def flip_bits(host, part, random):
    (path,) = host.state.glob(WAL if part == "WAL" else DATABASE)
    data = bytearray(path.read_bytes())
    if ranges := list(filter(None, ranges_of(data, part))):  # a WAL may just have been emptied
        for offset in {random.choice(random.choice(ranges)) for _ in range(BITS[part])}:
            data[offset] ^= 1 << random.randrange(8)
        path.write_bytes(data)


def leads(cluster, host):
    """If not, the leader hands over to a follower with the whole log, which only this one has."""
    if (leader := cluster.leader()) is not host:
        with faults.hung(Service.DAEMON)(*cluster.without(leader, host)):
            leader.node.query(lambda client: client.kv.put("ahead", b""))
            leader.node.query(lambda client: client.call("raft.transfer"))
    return leader is host


def damage_and_serve(lab, cluster, chats, part):
    """Bits flip in the database of a voter, which then has to lead and to serve all agents."""
    leader = cluster.leader()
    host = lab.random.choice(cluster.without(leader))
    if part == "WAL":
        with chats.load([leader], CALLERS):
            await_write(host, "snapshot*.snap")  # it needs pages that are only in the WAL
            host.kill(Service.DAEMON)
    else:
        host.stop(Service.DAEMON)  # this empties the WAL, whose pages would hide the damage
    logged = len(host.log())
    flip_bits(host, part, lab.random)
    host.start(Service.DAEMON)
    await_voters(cluster)

    watch(cluster, lambda: leads(cluster, host), f"{host} does not lead")
    with chats.load(cluster, CALLERS) as turns:
        await_round(cluster, turns)
    chats.verify(host)
    watch(cluster, lambda: DAMAGED not in host.log()[logged:].rpartition(REPAIRED)[2], "no repair")
    lab.report(f"{part}: {host.log()[logged:].count(REPAIRED)} repairs; {turns.summary()}")
    with faults.stopped(Service.DAEMON)(host):
        host.run(f"muster store check --config {host.config}")
    await_voters(cluster)


@pytest.mark.parametrize(
    "story", [0, *(pytest.param(number, marks=pytest.mark.soak) for number in range(1, 10))]
)
def test_no_turn_is_lost_in_power_cuts_and_no_reply_is_wrong_after_bits_have_flipped(lab, story):
    lab.random.seed(lab.random.random() + story)
    cluster = unmigrated_cluster(lab)
    cluster.run(DECLARE)
    chats = Conversations(CONVERSATIONS)
    chats.idle_s = AT_ONCE_S
    chats.begin_all(cluster.leader())

    dropped = []
    with chats.load(cluster, CALLERS) as turns:
        watch(cluster, lambda: turns and not any(map(is_migrated, cluster)), "no large snapshots")
        cluster.leader().call("upgrade.finish")
        for number in range(lab.size(3, 10)):
            victims = lab.random.sample(cluster, lab.random.choice((1, 2, 3, 3, 3)))
            if number < lab.size(1, 3) and not is_migrated(victims[0]):
                moment, mean_delay_s = WAL, 0.2
            else:
                await_round(cluster, turns)
                moment, mean_delay_s = lab.random.choice(MOMENTS), 0.002
            dropped.append(cut(victims, moment, lab.random.expovariate(1 / mean_delay_s)))
        await_round(cluster, turns)
        watch(cluster, lambda: all(map(is_migrated, cluster)), "the migration does not end")
    lab.report(f"{len(dropped)} cuts; {turns.summary()}")
    assert any(dropped), "no cut has dropped what was not synced"
    assert not [host for host in cluster if DAMAGED in host.log()], "a cut needed a repair"
    chats.verify(cluster.leader())

    for part in lab.size(("page headers", "WAL"), BITS):
        damage_and_serve(lab, cluster, chats, part)

    each(cluster, lambda host: host.kill(Service.DAEMON))
    each(cluster, lambda host: host.run(f"muster store check --config {host.config}"))
