"""Run daemons under faults, check the clients' history, and print a report.

Run by `make nemesis FOR=10m SEED=1`. The exit code is 0 if all checks pass, 1 if not, and 2 if this
machine lacks something.
"""

import argparse
import collections
import contextlib
import random
import statistics
import sys
import time
from pathlib import Path

from hostkit import needs, sandbox
from hostkit.cluster import status_of
from hostkit.host import Service
from hostkit.lab import SERVICES, Lab
from hostkit.namespace import WITHOUT_SYSTEMD
from hostkit.waiting import Failed, until
from muster.control.cli.parser import seconds
from muster_simulator.checkers.explanation import timeline
from muster_simulator.checkers.history import Budget, ClientHistory, Verdict
from muster_simulator.checkers.verdict import check_history
from nemesis.choosing import SHAPES, Nemesis, ask
from nemesis.load import Load
from nemesis.programs import START_TIMEOUT_S, all_run, start_programs
from testkit.wall_clock import PACKAGE, WallClock, is_stepped

DISK_BYTES = 160 * 2**20
"""Enough for two flight records, some segments and snapshots. The rest is so large that a daemon
considers a full disk usable again as soon as the ballast is removed (`muster.base.disk_space`)."""

GAP_S = (0.5, 4.0)
"""The time between the end of a fault and the next one. Sometimes it is too short for the cluster
to recover."""

RECOVERY_TIMEOUT_S = 60.0
CHECK_TIMEOUT_S = 120.0
BAD_WORDS = ("Traceback", "SafetyViolation", "agent.failed", "agent.parked")


def main():
    parser = argparse.ArgumentParser(prog="nemesis", description=__doc__)
    parser.add_argument("--for", dest="for_s", type=seconds, default=60.0, metavar="T")
    parser.add_argument("--seed", default=str(time.time_ns() % 1_000_000))
    parser.add_argument("--clients", type=int, default=10)
    parser.add_argument("--rate", type=float, default=200.0, help="operations a second together")
    parser.add_argument("--only", default="", metavar="WORD", help="in the names of the faults")
    parser.add_argument("--failover", choices=("default", "fast"), help="judge programs, not keys")
    parser.add_argument("--history", type=Path, default=Path("nemesis.jsonl"), metavar="FILE")
    args = parser.parse_args()
    if reason := needs.why_no_lab() or needs.lacking([PACKAGE]):
        parser.exit(2, f"nemesis: {reason}\n")
    sandbox.enter()
    shape = random.Random(f"{args.seed}/shape").choice(SHAPES)
    options = f" ONLY={args.only!r}" if args.only else ""
    options += f" FAILOVER={args.failover}" if args.failover else ""
    print(f"make nemesis FOR={args.for_s:g}s SEED={args.seed}{options}\n{shape}", flush=True)
    with Lab() as lab:
        if not is_stepped(WallClock(lab.work / "clock")):
            parser.exit(2, f"nemesis: {PACKAGE} does not step the clock of a process here\n")
        try:
            wrong = run(lab, shape, args)
        except AssertionError as error:
            wrong = [str(error)]
        for host in lab.hosts:
            lines = [x for x in host.log().splitlines() if any(word in x for word in BAD_WORDS)]
            wrong += [f"{host} logged: {line[:200]}" for line in lines]
        for host in lab.hosts if wrong else ():
            (log := args.history.with_suffix(f".{host}.log")).write_text(host.log())
            print(f"what {host} logged: {log}")
    for line in wrong:
        print(f"WRONG: {line}")
    print(f"{len(wrong)} things are wrong" if wrong else "ok: all checks passed")
    return 1 if wrong else 0


def run(lab, shape, args):
    """Found a cluster, cause faults, and judge. Returns a line for everything that is wrong."""
    settings = {
        "voters": shape.voters,
        "replace_voter_after_s": shape.replace_after_s,
        "failover": args.failover or "default",
    }
    cluster = lab.namespaces(
        shape.size, founders=shape.voters - shape.has_witness, has_witness=shape.has_witness,
        services=SERVICES if args.failover else [Service.DAEMON], prefix=WITHOUT_SYSTEMD,
        disk_bytes=DISK_BYTES, is_in_memory=True, has_clocks=True,
        settings={"cluster": settings, "log": {"format": "json"}},
    )  # fmt: skip
    programs = start_programs(cluster, lab.shared, args.failover) if args.failover else []
    with Load(cluster, clients=args.clients, rate_per_s=args.rate, seed=args.seed) as load:
        hurt(cluster, shape, load.ledger, args)
        ask(cluster[0], "raft.voters", size=shape.voters, insists=True)
        wrong = not_recovered(cluster, shape, load, programs)
    term = max((status.term for status in map(status_of, cluster) if status), default=0)
    print(f"{load.ledger.summary()}; the last term is {term}")
    if programs:  # the checker needs all changes of the store, also the scheduler's
        print(f"{len(programs)} programs started {sum(len(x.runs()) for x in programs)} times")
        return wrong + [line for beats in programs for line in beats.overlaps()]
    args.history.write_text("".join(f"{line}\n" for line in load.history.to_lines()), "utf-8")
    return wrong + not_linearizable(load.history, args.history)


def hurt(cluster, shape, ledger, args):
    """Cause one or two faults at a time, until the time is up."""
    rng = random.Random(f"{args.seed}/faults")
    nemesis = Nemesis(cluster, shape, rng, has_programs=bool(args.failover))
    kinds = [kind for kind in nemesis.kinds if args.only in kind]
    assert kinds, f"no fault of this cluster has {args.only!r} in its name: {list(nemesis.kinds)}"
    gaps_s = collections.defaultdict(list)
    first = time.time()
    while time.time() < first + args.for_s:
        planned = nemesis.next_faults(kinds)
        began = time.time()
        with contextlib.ExitStack() as stack:
            for kind, host, lasts_s in planned:
                print(f"  {began - first:7.1f} s  {kind} {host} for {lasts_s:.1f} s", flush=True)
                stack.enter_context(nemesis.kinds[kind](host))
                stack.callback(sleep_until, time.time() + lasts_s)
        start_ended_services(cluster)
        time.sleep(rng.uniform(*GAP_S))
        for fault in planned:
            gaps_s[fault.kind].append(ledger.gap_s(began))
    print(f"{'seconds without an answer':26} {'times':>5} {'median':>7} {'worst':>6}")
    for kind, gaps in sorted(gaps_s.items()):
        print(f"{kind:26} {len(gaps):5} {statistics.median(gaps):7.2f} {max(gaps):6.2f}")


def sleep_until(moment):
    time.sleep(max(0.0, moment - time.time()))


def start_ended_services(cluster):
    """A full disk may end a daemon, and a lapsed lease a worker. systemd would start them."""
    for host in cluster:
        for service in host.services:
            host.start(service)


def not_recovered(cluster, shape, load, programs):
    """Wait for the recovery. Returns what is still missing after its time limit."""

    def are_seated():
        """The right number of nodes vote, and each knows whether it votes, also after a return."""
        replies = [host.node.query(lambda client: client.call("raft")) for host in cluster]
        leader = next((each for each in replies if each and each.role == "leader"), None)
        if leader is None or None in replies:
            return False
        voters = {row.id for row in leader.voters if row.role in ("leader", "voter")}
        vote = {each.node for each in replies if each.is_voter}
        return voters == vote and len(leader.voters) == shape.voters

    def are_programs_back():
        start_ended_services(cluster)
        return all_run(programs)

    try:
        until(cluster[0].node.cluster.leader, "there is no leader", RECOVERY_TIMEOUT_S)
        for host in cluster:
            until(lambda x=host: load.is_served_by(x), f"{host} is silent", RECOVERY_TIMEOUT_S)
        until(are_seated, f"not {shape.voters} nodes vote", RECOVERY_TIMEOUT_S)
        until(are_programs_back, "not all programs run", START_TIMEOUT_S)
    except Failed as error:
        return [f"all faults have ended, but {error}: {[status_of(host) for host in cluster]}"]
    return []


def not_linearizable(history, path):
    deadline = time.monotonic() + CHECK_TIMEOUT_S
    budget = Budget(is_over=lambda: time.monotonic() > deadline)
    judgement = check_history(ClientHistory("registry", history.operations()), budget=budget)
    if judgement.verdict is Verdict.LINEARIZABLE:
        return []
    if (why := judgement.explanation) is None:
        return [f"the history was not judged: {judgement.why_unknown}"]
    lines = "; ".join(line.strip() for line in timeline(why.operations))
    return [f"not linearizable: key {why.key}: {why.why} {lines}; muster check-history {path}"]


if __name__ == "__main__":
    sys.exit(main())
