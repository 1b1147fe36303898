"""The control methods of `muster vote`. `muster_protocol.store.votes` explains the record."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from msgspec.structs import replace

from muster.control.requests import Caller, Handlers
from muster.store.handlers.ports import VoteHandlerContext
from muster.store.handlers.stored_records import NEW, REQUEST_TIMEOUT_S, StoredRecords
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.control import store as s
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import Refused
from muster_protocol.store.votes import VOTES, VoteQuestion

_VOTES: Final[Decoder[s.VoteResult]] = Decoder(s.VoteResult)


class VoteHandlers(Handlers[VoteHandlerContext]):
    """Answers requests about votes, on one node."""

    async def votes_ask(self, params: s.VoteParams, caller: Caller) -> s.VoteResult:
        question = params.question
        subject = params.subject
        timeout_s = params.within_s
        self._audit.command(caller, "vote", {"question": question, "subject": subject})
        voting = self._node.voting
        me = self._node.name
        wall = self._clock.wall()
        asked = VoteQuestion(question, subject, me, timeout_s)
        voters = await voting.instances(params.by, asked) if params.by else voting.hosts()
        until = wall + timeout_s + REQUEST_TIMEOUT_S
        vote = s.VoteResult(question=question, subject=subject, asker=me, wall=wall, until=until)
        key = VOTES + question
        records = StoredRecords(self._node)
        is_claimed = False
        while not is_claimed:
            expected, previous = await _read(records, question)
            if previous is not None and previous.is_busy(params, self._clock.wall()):
                since = datetime.fromtimestamp(previous.wall).strftime("%H:%M")
                busy = f"busy: {previous.subject or previous.asker}, since {since}"
                return replace(vote, accepted=False, reason=busy)
            is_claimed = await records.write(key, encode(vote), expected=expected)
        revision = records.revision
        accepted, reason, answers = await voting.ask(asked, voters, params.need)
        is_held = accepted and params.hold
        vote = replace(vote, accepted=accepted, reason=reason, answers=answers, is_held=is_held)
        if not await StoredRecords(self._node).write(key, encode(vote), expected=revision):
            raise Refused("timed-out", "this took so long that another host has asked the same")
        voting.announce(asked, reason, accepted=accepted)
        return vote

    async def votes_end(self, params: s.VoteEndParams, caller: Caller) -> DoneResult:
        question = params.question
        records = StoredRecords(self._node)
        revision, vote = await _read(records, question)
        if vote is None or not vote.is_held or params.subject not in ("", vote.subject):
            by = f" by {params.subject}" if params.subject else ""
            return DoneResult(message=f"{question} was not held{by}")
        self._audit.command(caller, "vote end", {"question": question, "subject": vote.subject})
        released = encode(replace(vote, is_held=False))
        if not await records.write(VOTES + question, released, expected=revision):
            raise Refused("conflict", f"somebody has just asked {question} again")
        return DoneResult(message=f"others may ask {question} again")

    async def votes(self, _params: NoParams, _caller: Caller) -> s.VotesResult:
        entries = await StoredRecords(self._node).list_prefix(VOTES)
        votes = [_VOTES.decode(entry.value) for entry in entries]
        return s.VotesResult(votes=sorted(votes, key=lambda vote: vote.wall))


async def _read(records: StoredRecords, question: str) -> tuple[int, s.VoteResult | None]:
    """The newest vote about a question, with its revision."""
    entry = await records.read(VOTES + question)
    return (NEW, None) if entry is None else (entry.revision, _VOTES.decode(entry.value))
