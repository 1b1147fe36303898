"""`muster partition`: shows on which side of a network partition this node is, and past ones.

`muster partition resolve` goes on with one half of the voters, while the other half is off. It is
`muster raft recover` for the one case in which that loses nothing. Every acknowledged write is on
more than half of the voters, so one of the surviving hosts has it. The operator has to promise that
the other half is off; decision 23 says why.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import COUNT_MAX, Parser, Verbs
from muster.store.commands import recovery, recovery_views
from muster_protocol.errors import UsageError
from muster_protocol.health.outages import PATTERNS, Incident, PartitionHistory
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse
    from collections.abc import Mapping, Sequence

    from muster_protocol.control.store import PartitionResult, SplitResult
    from muster_protocol.membership.peers import Peer
    from muster_protocol.store.raft.survivors import SurvivorRanking

EXAMPLES = """
muster partition
muster partition >/dev/null && run-the-job     # exit code 4 if this side may not write
muster partition --history                     # earlier partitions, as this host saw them
muster partition resolve --help                # half of the hosts are gone, and nobody may write
"""


class HistoryResult(msgspec.Struct, frozen=True, kw_only=True):
    """The partitions that this host has seen, the oldest first."""

    schema: str = "muster.partition-history/1"
    splits: list[Incident]


def _arguments(parser: Parser) -> None:
    parser.add_argument(
        "--history",
        action="store_true",
        help="show when hosts were unreachable or down, and what this one refused meanwhile",
    )
    verbs = Verbs(parser, required=False)
    _resolve_arguments(verbs.add("resolve", RESOLVE_SUMMARY, RESOLVE_EXAMPLES))


def _run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "resolve":
        return _resolve(args, context)
    if args.history:
        context.show(HistoryResult(splits=_history(context)), history_view)
        return Exit.OK
    result = context.client.admin.partition()
    context.show(result, partition_view)
    return Exit.OK if result.may_write else Exit.NOT_QUORATE


def _history(context: Context) -> list[Incident]:
    events = [
        item
        for pattern in PATTERNS
        for item in context.requests.events(pattern=pattern, limit=COUNT_MAX)
    ]
    history = PartitionHistory()
    for item in sorted(events, key=lambda item: item.number):
        history.add(item.type, item)
    return history.incidents()


# --- output ---------------------------------------------------------------------------------------


def partition_view(result: PartitionResult) -> list[render.Block]:
    """Whether this side has the quorum, the voters on each side, and the network partition."""
    may = "may write" if result.may_write else "may not write"
    style = "warn" if result.may_write else "bad"
    if result.standing == "quorate":
        style = "good"
    summary = render.with_fix(f"{result.reason}; this side {may}", result.next)
    head = render.Styled(f"{result.standing.upper()}: {summary}", style)
    return [
        head,
        "",
        *render.aligned(
            [
                (f"{result.standing} since", render.age(result.since_age_s)),
                ("needed", f"{result.bar} voters"),
                ("in reach", ", ".join(result.reachable) or "none"),
                ("out of reach", ", ".join(result.unreachable) or "none"),
            ]
        ),
        *(_partition_lines(result.split, result.next) if result.split is not None else ()),
    ]


_KINDS = {
    "none": "none: some hosts are there without a running daemon",
    "isolated": "isolated: one host is cut off, or down",
    "clean": "clean: two groups of hosts do not reach each other, or one of them is down",
    "one-way": "one-way: packets between two hosts get lost in one direction",
    "partial": "partial: two hosts reach each other only through others",
    "flapping": "flapping: a host comes and goes",
}


def _partition_lines(partition: SplitResult, known: str) -> Iterator[render.Block]:
    """A diagram of the partition, what it is, and what this side does. `known`: advice that was
    already given."""
    if not (partition.strategy or partition.down):
        return
    yield ""
    if len(partition.groups) > 1:
        yield "  --x--  ".join(f"[ {', '.join(group)} ]" for group in partition.groups)
    for link in partition.broken:
        yield f"{link.one}  {'--x->' if link.is_one_way else '--x--'}  {link.other}"
    if len(partition.groups) > 1 or partition.broken:
        yield ""
    kind = _KINDS.get(partition.kind, partition.kind)
    rows = (
        ("partition", kind if partition.kind != "none" or partition.down else ""),
        ("down or cut off", ", ".join(name for group in partition.groups[1:] for name in group)),
        ("not running", ", ".join(partition.down)),
        ("comes and goes", ", ".join(partition.unsteady)),
        ("strategy", f"{partition.strategy}: {partition.why}" if partition.strategy else ""),
        ("next", partition.advice if partition.advice != known else ""),
    )
    yield from render.aligned([(name, value) for name, value in rows if value])


def history_view(result: HistoryResult) -> list[render.Block]:
    """A line for each partition: when, how long, who, and what it meant for this host."""
    if not result.splits:
        return ["this host has seen no partition"]
    return [
        render.Table(
            ["BEGAN", "LASTED", "MISSING", "THIS HOST"],
            [_history_row(episode) for episode in result.splits],
        )
    ]


def _history_row(partition: Incident) -> list[str]:
    kinds = (
        ("cut off", partition.cut_off),
        ("down", partition.down),
        ("down or cut off", partition.unknown),
        ("no direct connection", partition.links),
    )
    missing = "; ".join(f"{how}: {', '.join(names)}" for how, names in kinds if names)
    refused = f"; refused requests: {partition.refused}" if partition.refused else ""
    return [
        render.local_time(partition.began),
        "until now"
        if partition.ended is None
        else short_duration(partition.ended - partition.began),
        missing or "nobody",
        f"lost the quorum{refused}" if partition.lost_quorum else "went on",
    ]


# --- muster partition resolve ---------------------------------------------------------------------

RESOLVE_SUMMARY = "force quorum on one half of an evenly split cluster (offline)"

RESOLVE_EXAMPLES = """
muster partition resolve --keep web1                  # of two hosts, web2 is off
muster partition resolve --keep web1,web2 web2.json   # of four; web2.json: see below
muster partition resolve --keep web1 --off web2       # the same in a script
"""

RESOLVE_HELP = """
Use it if half of the voters cannot be brought back soon. Switch them off first: their programs may
run on without musterd. And if somebody does the same on the other half, two clusters write, and
nobody can merge them. Stop the daemon of this host, too.
Of each other host that stays, give what it has: stop its daemon there, and run
muster raft recover --inspect --json > web2.json

Exit codes: as those of muster raft recover; 8 also if a host that must be off answers.
"""

CONNECT_TIMEOUT_S: Final = 2.0
"""A host that is on answers a connection within this time, unless a firewall drops it."""


def _resolve_arguments(parser: Parser) -> None:
    parser.epilog = RESOLVE_HELP
    parser.add_argument(
        "surveys", nargs="*", metavar="FILE", help="what the other hosts that stay have"
    )
    parser.add_argument("--keep", metavar="HOSTS", type=_listed, help="the half that goes on")
    parser.add_argument(
        "--off", metavar="HOSTS", type=_listed, help="the other half, which you have switched off"
    )
    recovery.add_state_options(parser)


def _listed(text: str) -> list[str]:
    """The names in a list with commas."""
    return sorted({name.strip() for name in text.split(",")} - {""})


def _resolve(args: argparse.Namespace, context: Context) -> int:
    from muster.store.disaster_recovery import stored_peers

    if not args.keep:
        raise UsageError("name the hosts that go on: --keep web1,web2")
    others = [recovery.read_survey(path) for path in args.surveys]
    directory, name = recovery.state_directory_and_name(args, context)
    with recovery.initialized_state(directory) as files:
        stored = recovery.stored_voter(files, context)
        mine = stored.survey(name)
        ranking = recovery.ranked(mine, others)
        peers = {peer.node: peer for peer in stored_peers(files)}
        away = _names([voter.node for voter in ranking.missing], peers)
        stay = _names([survey.node for survey in others if survey != mine], peers)
        reason = (
            _why_no_half(ranking, args.keep, stay, away, me=name)
            or recovery.why_not(ranking, mine, None)
            or _why_not_off([peers[v.node] for v in ranking.missing if v.node in peers])
        )
        if reason:
            context.terminal.error(f"{reason[0]}; nothing changed", reason[1])
            return Exit.CONFLICT
        if wrong := _why_not_all_off(away, args.off, context):
            context.terminal.error(f"{wrong}; nothing changed")
            return Exit.FAILED
        result = recovery.force_new_cluster(files, stored, ranking, mine, context)
    context.show(result, recovery_views.recovered)
    return Exit.OK


def _names(nodes: Sequence[str], peers: Mapping[str, Peer]) -> list[str]:
    """Their names, as this host remembers them; otherwise the short id."""
    known = {node: peers[node].name for node in nodes if node in peers}
    return sorted(known.get(node) or node[: recovery.ID_CHARACTERS] for node in nodes)


def _why_no_half(
    ranking: SurvivorRanking,
    keep: Sequence[str],
    stay: Sequence[str],
    away: Sequence[str],
    *,
    me: str,
) -> tuple[str, str] | None:
    """Why these hosts are not the half that can go on, and advice. `me`: this host's name, as far
    as it is known here; the others may know it by another one."""
    here = [name for name in keep if name not in (*stay, *away)]
    unnamed = [name for name in stay if name not in keep] + ([] if here else ["this host"])
    if len(here) > 1:
        unknown = ", ".join(name for name in here if name != me)
        return f"there is no other host {unknown}", f"the others are {', '.join([*stay, *away])}"
    if unnamed:
        return f"--keep does not name {', '.join(unnamed)}", "name the hosts that go on"
    lacking = [name for name in keep if name in away]
    if lacking:
        there = f"on {lacking[0]}: muster raft recover --inspect --json"
        return f"what {', '.join(lacking)} has is not known", there
    if ranking.may_lose_acknowledged:
        left = f"{ranking.surviving} of {ranking.voters} voters"
        return f"{left} may lack acknowledged writes", "muster raft recover --help"
    return None


def _why_not_off(peers: Sequence[Peer]) -> tuple[str, str] | None:
    """The first of these hosts whose daemon answers, and advice."""
    for peer in peers:
        try:
            socket.create_connection(
                (peer.address.host, peer.address.port), CONNECT_TIMEOUT_S
            ).close()
        except OSError:
            continue
        return f"{peer.name} answers at {peer.address}, so it is not off", "switch it off first"
    return None


def _why_not_all_off(away: list[str], confirmed: list[str] | None, context: Context) -> str:
    """Ask the operator which hosts are off. Returns what is wrong with the reply, or "". Errors:
    UsageError if nobody can be asked."""
    if confirmed is None:
        if context.as_json or not context.may_prompt:
            raise UsageError(f"switch off the other half, and say so: --off {','.join(away)}")
        context.terminal.note(f"{', '.join(away)} must be off until they have joined this half")
        context.terminal.ask("Type the names of the hosts that you have switched off: ")
        confirmed = _listed(context.stdin.readline(1000).decode(errors="replace").replace(" ", ","))
    if lacking := [name for name in away if name not in confirmed]:
        return f"you have not said that {', '.join(lacking)} is off"
    others = [name for name in confirmed if name not in away]
    return f"{', '.join(others)} is not in the other half" if others else ""


PARTITION = Command(_run, EXAMPLES, _arguments, exit_of=recovery.exit_of)
