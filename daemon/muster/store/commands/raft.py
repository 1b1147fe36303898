"""`muster raft` shows and changes the voters; `muster bootstrap` ends the promise of a founder."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli import render
from muster.control.cli.context import Command, Context
from muster.control.cli.parser import Parser, Verbs
from muster.control.cli.render import Block, Styled, Table, age, aligned, short
from muster.store.commands import recovery
from muster_protocol.limits import VOTER_NUMBERS
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.store import RaftResult

RAFT_EXAMPLES = """
muster raft                # also works without a leader
muster raft transfer       # let another node lead, before maintenance
muster raft voters 5       # have five voters; muster chooses them and sends them the log first
muster raft add n4         # let this member vote (again)
muster raft remove n2      # this member no longer votes, until `raft add`
muster raft recover --help # after a majority of the voters is lost for good
"""


def _raft_arguments(parser: Parser) -> None:
    verbs = Verbs(parser, required=False)
    verbs.add("transfer", "transfer leadership to another voter")
    voters = verbs.add("voters", "set the number of voters")
    voters.add_argument("size", metavar="N", type=int, choices=VOTER_NUMBERS, help="1, 3, 5 or 7")
    add = verbs.add("add", "promote a member to a voter")
    add.add_argument("node", metavar="NODE", help="name or id of the member")
    remove = verbs.add("remove", "demote a voter to a non-voting member")
    remove.add_argument("node", metavar="NODE", help="name or id of the member")
    recovery.arguments(verbs.add("recover", recovery.SUMMARY, recovery.EXAMPLES))


def _raft(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "recover":
        return recovery.run(args, context)
    if args.verb == "voters":
        context.show(context.client.admin.set_voters(args.size), render.done)
    elif args.verb == "add":
        context.show(context.client.admin.add_seat(args.node), render.done)
    elif args.verb == "remove":
        context.show(context.client.admin.remove_seat(args.node), render.done)
    elif args.verb == "transfer":
        context.show(context.client.admin.transfer_leadership(), render.done)
    else:
        context.show(context.client.admin.raft(), _raft_view)
    return 0


BOOTSTRAP_EXAMPLES = """
muster bootstrap reset     # on each node that waits for a cluster that will never complete
"""


def _bootstrap_arguments(parser: Parser) -> None:
    Verbs(parser).add("reset", "withdraw this node from a cluster creation that is stuck")


def _bootstrap(_args: argparse.Namespace, context: Context) -> int:
    context.show(context.client.admin.reset_bootstrap(), render.done)
    return 0


# --- output ---------------------------------------------------------------------------------------


def _raft_view(result: RaftResult) -> list[Block]:
    """The state of Raft as this node sees it. Only the leader knows how far the others lag."""
    leader = result.leader_name or short(result.leader)
    blocks: list[Block] = []
    if result.voting_suspended:
        blocks.append(Styled(f"vote suspended: {result.voting_suspended}", "bad"))
    if result.states_diverged:
        who = ", ".join(result.states_diverged)
        blocks.append(
            Styled(
                f"DIVERGED: the stored data differs from that of the other voters on: {who}", "bad"
            )
        )
    blocks += aligned(
        [
            ("role", "not a voter" if result.role == "member" else result.role),
            ("leader", f"{leader}, term {result.term}" if result.term else leader),
            *(_log(result) if result.last_index else []),
            ("voters", _voters(result)),
            *_witness(result),
            *(_elections(result) if result.last_index else []),
        ]
    )
    rows = [
        [
            "*" if row.is_me else "",
            row.name,
            short(row.id),
            row.role,
            "yes" if row.connected or row.is_me else Styled("no", "bad"),
            _number(row.acknowledged_index),
            _number(row.lag),
            "-" if row.answer_age_s is None else age(row.answer_age_s),
        ]
        for row in result.voters
    ]
    headings = ["", "NODE", "ID", "ROLE", "CONNECTED", "ACKNOWLEDGED", "LAG", "ANSWERED"]
    return [*blocks, "", Table(headings, rows, right=("ACKNOWLEDGED", "LAG"))] if rows else blocks


def _voters(result: RaftResult) -> str:
    voting = sum(row.role != "learner" for row in result.voters)
    text = f"{voting} of {result.voters_wanted or voting} wanted"
    if result.barred:
        text += f"; barred from voting: {', '.join(result.barred)}"
    return text + ("; the set of voters is changing" if result.is_changing else "")


def _log(result: RaftResult) -> list[tuple[str, str]]:
    keys = "key" if result.keys == 1 else "keys"
    return [
        ("log", f"{result.first_index} to {result.last_index}, {short_size(result.journal_bytes)}"),
        ("durable", str(result.durable_index)),
        ("committed", f"{result.commit_index}, applied {result.applied_index}"),
        ("snapshot", f"at {result.snapshot_index}"),
        ("state", f"revision {result.revision}, {result.keys} {keys}"),
        (
            "digest",
            (
                f"{result.state_fingerprint[:16]} (the same on every node with the same applied "
                "index)"
            ),
        ),
        ("agreement", _agreement(result.states_agree_up_to)),
    ]


def _agreement(index: int) -> str:
    return f"the same as other voters' up to index {index}" if index else "not compared yet"


def _elections(result: RaftResult) -> list[tuple[str, str]]:
    dropped = ", ".join(f"{cause} {n}" for cause, n in result.dropped.items() if n)
    return [
        ("elections", f"{result.elections_won} won of {result.campaigns} campaigns"),
        ("dropped", dropped or "nothing"),
    ]


def _witness(result: RaftResult) -> list[tuple[str, str]]:
    if result.mark_index:
        return [("promised", f"votes only for logs that reach entry {result.mark_index}")]
    if result.witness_called:
        return [("witness", "votes in place of a missing voter: new writes reach fewer disks")]
    return []


def _number(value: int | None) -> str:
    return "-" if value is None else str(value)


RAFT = Command(_raft, RAFT_EXAMPLES, _raft_arguments, exit_of=recovery.exit_of)
BOOTSTRAP = Command(_bootstrap, BOOTSTRAP_EXAMPLES, _bootstrap_arguments)
