"""`muster vote`: ask all hosts whether something may happen."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, count, seconds
from muster.control.cli.render import Block, Styled, Table
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.store import VoteResult, VotesResult

VOTE_EXAMPLES = """
muster vote restart web2 --wait 30s                   # exit 0: accepted; 1: not, and why
muster vote restart web2 --hold && systemctl reboot   # others hear "busy" until web2 is back:
muster vote --end restart web2                        # in a job at boot
muster vote publish page7 --by editor                 # the instances of an agent vote
muster vote                                           # the last results, and who is busy
"""

VOTE_HELP = """
Each host votes with the command that [votes.commands] in its settings names for the question. A
vote is accepted if nobody rejects and more than half of all hosts accept. docs/python/votes.md
shows more.
"""


def _vote_arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("question", nargs="?", metavar="QUESTION", help="a word, such as restart")
    add("subject", nargs="?", default="", metavar="SUBJECT", help="such as the name of a host")
    add("--wait", type=seconds, default=30.0, metavar="TIME", help="for answers (default: 30s)")
    add("--need", type=count, metavar="N", help="how many have to accept (default: more than half)")
    add("--by", default="", metavar="AGENT", help="its instances vote in place of the hosts")
    add(
        "--hold", action="store_true", help='after an accepted vote, others hear "busy" until --end'
    )
    add("--end", action="store_true", help="after --hold: let others ask again")
    parser.epilog = VOTE_HELP


def _vote(args: argparse.Namespace, context: Context) -> int:
    question = args.question
    subject = args.subject
    if not question and (args.end or args.hold or args.by):
        raise UsageError("name the question")
    if not question:
        context.show(context.client.admin.votes(), _votes_view)
    elif args.end:
        context.show(context.client.admin.end_vote(question, subject=subject), render.done)
    else:
        result = context.client.vote(
            question, subject, within_s=args.wait, need=args.need, by=args.by, hold=args.hold
        )
        context.show(result, _vote_view)
        return Exit.OK if result.accepted else Exit.FAILED
    return Exit.OK


def _vote_view(vote: VoteResult) -> list[Block]:
    """The result, and one line for each answer."""
    word, style = ("accepted", "good") if vote.accepted else ("NOT accepted", "bad")
    rows = [[answer.voter, answer.vote or "-", answer.reason] for answer in vote.answers]
    outcome = Styled(f"{word}: {vote.reason}", style)
    return [outcome, "", Table(["VOTER", "VOTE", "REASON"], rows)] if rows else [outcome]


def _votes_view(result: VotesResult) -> list[Block]:
    """One line for each question."""
    rows = []
    for vote in result.votes:
        when = time.strftime("%m-%d %H:%M:%S", time.localtime(vote.wall))
        is_over = vote.until < time.time()  # its asker has died, or was interrupted
        begun = "no result" if is_over else "under way"
        word = {None: begun, True: "accepted", False: "not accepted"}[vote.accepted]
        outcome = f"{word}, busy" if vote.is_held else word
        rows.append([when, vote.question, vote.subject or "-", vote.asker, outcome, vote.reason])
    headings = ["WHEN", "QUESTION", "SUBJECT", "ASKER", "RESULT", "WHY"]
    return [Table(headings, rows)] if rows else ["nobody has asked anything yet"]


VOTE = Command(_vote, VOTE_EXAMPLES, _vote_arguments)
