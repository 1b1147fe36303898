"""Wait for the voters of a cluster. A daemon that ends by itself meanwhile fails the test."""

from hostkit.host import Service
from hostkit.waiting import TIMEOUT_S, until
from muster.node.commands.local_cluster import ask
from testkit.daemons import answer_of


def running(cluster):
    return [host for host in cluster if host.is_up]


def watch(cluster, condition, what, within_s=TIMEOUT_S):
    def check():
        for host in running(cluster):
            assert host.is_running(Service.DAEMON), f"the daemon of {host} has ended"
            if Service.WORKER in host.services:
                host.start(Service.WORKER)  # as systemd does, if it has ended without its lease
        return condition()

    return until(check, what, within_s)


def await_voters(cluster, within_s=TIMEOUT_S):
    """Wait until each host that runs votes, and has applied all that is committed now."""
    index = answer_of(cluster.leader().node, "raft").commit_index

    def has_caught_up(host):
        if not (raft := ask(host.node, "raft")):
            return False
        assert not raft.states_diverged, f"the states of {raft.states_diverged} have diverged"
        votes = any(row.is_me and row.role != "learner" for row in raft.voters)
        return votes and raft.applied_index >= index

    watch(cluster, lambda: all(map(has_caught_up, running(cluster))), "a voter lags", within_s)


def await_newest_version(cluster):
    def is_newest(host):
        return (reply := ask(host.node, "upgrade")) and reply.version == reply.newest

    watch(cluster, lambda: all(map(is_newest, running(cluster))), "the cluster version stays old")
