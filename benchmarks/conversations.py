"""Turns, restart and failover with 60,000 conversations (root).

Run by `make bench NAME=conversations`, as root. Two clusters take turns. 600 agents would all stay
awake, so one comparison puts the agents of both clusters to sleep right after each turn, and
another one leaves them alone. The time of a restart depends on the age of the last Raft snapshot.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import statistics
import time

from acceptance.conversations.filling import fill, one_of_three
from acceptance.conversations.ledger import AT_ONCE_S, Conversations
from acceptance.conversations.voters import await_voters, watch
from hostkit import faults, sandbox
from hostkit.host import Service
from hostkit.lab import Lab
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from support.turns import in_turn
from testkit.daemons import answer_of
from testkit.recording import add_record_option, recording

FEW = 600
CALLERS = 64


def turns_per_s(cluster, chats, seconds, idle_s=IDLE_TIMEOUT_S):
    chats.idle_s = idle_s
    with chats.load(cluster, CALLERS) as turns:
        watch(cluster, lambda: len(turns) >= FEW, "no turns")
        before = len(turns)
        time.sleep(seconds)  # the load is measured for this long
        measured = turns[before:]
    assert not turns.failed(), turns.failed()[0]
    woken = sum(turn.answer for turn in measured)
    assert idle_s == IDLE_TIMEOUT_S or woken >= 0.95 * len(measured), f"only {woken} agents slept"
    return len(measured) / seconds


def restart_s(cluster, chats, seconds):
    """From the start of a killed follower until it has replayed its journal and caught up."""
    turns_per_s(cluster, chats, seconds)
    with faults.dead(Service.DAEMON)(cluster.without(cluster.leader())[0]):
        began = time.monotonic()
    await_voters(cluster)
    return time.monotonic() - began


def failover_s(cluster, chats, _seconds):
    """From the death of a host with shards until each shard has saved a turn. That is the leader,
    unless it has died in an earlier round, and has no shards yet."""
    leader = cluster.leader()
    chats.call_each_shard(leader)
    (program,) = answer_of(leader.node, "programs.list").programs
    hosts = [cluster.named(each.node) for each in program.copies if each.node]
    began = time.monotonic()
    with faults.POWER_CUT(leader if leader in hosts else hosts[0]):
        chats.call_each_shard(cluster.up)
        took_s = time.monotonic() - began
    await_voters(cluster)
    return took_s


CASES = {
    "turns/s, all asleep": functools.partial(turns_per_s, idle_s=AT_ONCE_S),
    "turns/s, left awake": turns_per_s,
    "restart, s": restart_s,
    "failover, s": failover_s,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conversations", type=int, default=60_000)
    parser.add_argument("--message-bytes", type=int, default=250, help="1300 fill 8 GiB")
    parser.add_argument("--limit-gib", type=int, default=4, help="of the store")
    parser.add_argument("--rounds", type=int, default=3, help="of each comparison")
    parser.add_argument("--seconds", type=float, default=10.0, help="of a round of turns")
    add_record_option(parser)
    args = parser.parse_args()
    if args.conversations <= FEW or min(args.rounds, args.seconds) <= 0:
        parser.error(f"--conversations must be above {FEW}, and --rounds and --seconds above 0")
    sandbox.enter()
    with recording("conversations", args) as record, contextlib.ExitStack() as stack:
        sides = {}
        for side, count in {"small": FEW, "large": args.conversations}.items():
            cluster, _ = one_of_three(stack.enter_context(Lab()))
            sides[side] = cluster, Conversations(count, args.message_bytes)
            fill(*sides[side], args.limit_gib)
        for case, measure in CASES.items():
            ratios = []
            for number in range(args.rounds):
                order = in_turn(list(sides), number)
                values = {side: measure(*sides[side], args.seconds) for side in order}
                record.add(case, **values)
                ratios.append(values["large"] / values["small"])
                print(f"{case}: {values['large']:.2f}, and {values['small']:.2f} with {FEW}")
            print(f"{case} ÷ the same with {FEW}: {statistics.median(ratios):.2f}", flush=True)


if __name__ == "__main__":
    main()
