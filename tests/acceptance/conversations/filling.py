"""Make a cluster with many conversations. Each daemon has the memory limit of its unit."""

from acceptance.conversations.ledger import AT_ONCE_S, DECLARE
from acceptance.conversations.voters import await_newest_version, await_voters
from hostkit.lab import GIB
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from testkit.memory_limits import limit_daemon

BULK_TIMEOUT_S = 1800.0
"""For work that takes longer with more data."""


def one_of_three(lab):
    """Only n1 runs, because an import costs each voter far more than a catch-up. Returns the
    cluster, and the control groups of its daemons."""
    cluster = lab.namespaces(founders=1, boots=False)
    groups = [limit_daemon(lab, host, GIB) for host in cluster]
    cluster[0].boot()
    await_newest_version(cluster)
    return cluster, groups


def fill(cluster, chats, limit_gib=4):
    cluster.run(f"muster store limit {limit_gib}GiB && {DECLARE} && muster stop chat")
    chats.import_all(cluster[0])
    for host in cluster[1:]:
        host.boot()
    cluster.run("muster raft voters 3")
    await_voters(cluster, BULK_TIMEOUT_S)
    cluster.run("muster start chat")
    chats.idle_s = AT_ONCE_S  # or the shards would check again only in a minute
    chats.call_each_shard(cluster[0])
    chats.idle_s = IDLE_TIMEOUT_S
