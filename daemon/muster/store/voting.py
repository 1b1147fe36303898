"""Asks members, or the instances of an agent, for their votes, and answers for this host.

`muster_protocol.store.votes` has the rule. A host answers with the command that its settings name
for the question. An older release refuses the purpose of the stream, and abstains.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import trio

from muster.base.net.questions import UNKNOWN, Question
from muster.base.operator_commands import run_command
from muster.context import HostContext
from muster_protocol.agents.link import AgentCall, CallOutcome
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.membership import PRESENT, MemberState
from muster_protocol.effects import Emit
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.store import votes as v
from muster_protocol.types import Scope

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster_protocol.membership.member import MemberView

OBJECTION_TIMEOUT_S: Final = 10.0
"""How long `muster drain` and `muster safe-to-stop` wait for a rejection."""

Ask = Callable[[v.VoteQuestion], Awaitable[v.Answer]]
Voter = tuple[str, Ask]
"""The name of a host, or of an instance of an agent, and a function that asks it."""


class AgentVoters(Protocol):
    """The component `calling`, through which agents vote."""

    async def instances(self, agent: str, *, deadline: float) -> dict[str, str]: ...

    async def call(self, call: AgentCall, *, deadline: float) -> CallOutcome: ...


class VotingContext(HostContext, Protocol):
    """The ports that a vote needs."""

    def caller(self) -> AgentVoters | None: ...


class Voting:
    """Asks and answers for one node."""

    def __init__(self, node: VotingContext, streams: PeerStreams) -> None:
        self._node = node
        self._clock = node.clock
        self._question = Question(
            Purpose.VOTE, v.Answer, self._serve, streams=streams, clock=self._clock, within_s=1e9
        )
        self._objections: dict[tuple[str, str], tuple[float, str]] = {}
        """By question and subject: when the hosts were asked, and the first objection."""

    async def _serve(self, asker: PeerConnection) -> v.Answer:
        """Answer another host. The command is stopped when the asker's timeout has passed."""
        asked = v.VOTE_QUESTIONS.decode(await asker.receive())
        with self._clock.move_on_after(asked.within_s):
            return await self._answer(asked)
        return v.Answer(self._node.name, "silent")

    async def _answer(self, asked: v.VoteQuestion) -> v.Answer:
        """This host's vote."""
        me = self._node.name
        command = self._node.config.votes.commands.get(asked.question)
        if command is None:
            return v.Answer(me, "abstain", "[votes.commands] has no command for this")
        fields = {"QUESTION": asked.question, "SUBJECT": asked.subject, "ASKER": asked.asker}
        variables = {f"MUSTER_{name}": text for name, text in fields.items()}
        try:
            finished = await run_command(command, variables=variables)
        except OSError as error:
            return v.Answer(me, "abstain", f"{command[0]}: {error.strerror or error}")
        return v.answer_of(me, finished.code, finished.output, finished.errors)

    # --- asking -------------------------------------------------------------------------------

    def hosts(self, tag: str = "") -> list[Voter]:
        """All hosts of the cluster, also those that are off. `tag`: only those that have announced
        a command for this question of `BUILT_IN_QUESTIONS`."""
        return [
            (member.name, partial(self._ask_host, member))
            for member in self._node.members()
            if member.state is not MemberState.LEFT
            and (not tag or tag in member.meta.tags.get(v.VOTES_TAG, "").split(","))
        ]

    async def _ask_host(self, member: MemberView, asked: v.VoteQuestion) -> v.Answer:
        if member.id == self._node.me:
            return await self._answer(asked)
        if member.state not in PRESENT:
            return v.Answer(member.name, "silent", f"it has {member.state.name.lower()}")
        reply = await self._question.ask_one(member.id, member.address, encode(asked))
        if isinstance(reply, v.Answer):
            return reply
        return v.Answer(member.name, "abstain" if reply == UNKNOWN else "silent", reply)

    async def instances(self, agent: str, asked: v.VoteQuestion) -> list[Voter]:
        """All instances of an agent. Errors: Refused, UsageError."""
        if (calling := self._node.caller()) is None:
            raise Refused("unsupported", "the component `calling` is switched off on this node")

        async def ask(instance: str, name: str, asked: v.VoteQuestion) -> v.Answer:
            session = self._node.entropy.token_bytes(16).hex()
            params = encode({"question": asked.question, "subject": asked.subject})
            call = AgentCall(0, name, "Vote", params, session, 1)
            try:
                reply = await calling.call(call, deadline=self._clock.now() + asked.within_s)
            except (Refused, OutcomeUnknown) as error:
                return v.Answer(instance, "silent", str(error))
            return v.answer_of_agent(instance, reply.value, reply.refusal, reply.why)

        names = await calling.instances(agent, deadline=self._clock.now() + asked.within_s)
        voters = {f"{agent}/{instance}": name for instance, name in names.items()}
        return [(voter, partial(ask, voter, name)) for voter, name in voters.items()]

    async def ask(
        self, asked: v.VoteQuestion, voters: Sequence[Voter], need: int | None = None
    ) -> tuple[bool, str, list[v.Answer]]:
        """Collect answers until the result is certain. Returns whether the vote is accepted, why,
        and the answers."""
        answers = [v.Answer(name) for name, _ in voters]
        async with trio.open_nursery() as nursery:

            async def note(position: int, name: str, ask: Ask) -> None:
                answer = v.Answer(name, "silent", f"no answer within {asked.within_s:g} s")
                with self._clock.move_on_after(asked.within_s):
                    answer = await ask(asked)
                answers[position] = answer
                if v.outcome_of(answers, need):
                    nursery.cancel_scope.cancel()

            for position, voter in enumerate(voters):
                nursery.start_soon(note, position, *voter)
        result = v.outcome_of(answers, need)
        assert result, "no answer is missing any more"
        return *result, answers

    async def objection(self, question: str, subject: str, *, max_age_s: float = 0.0) -> str:
        """Why a host votes against this; "" if none does. An answer that is not older than
        `max_age_s` is reused. This costs nothing where no host has a command for the question."""
        if not (voters := self.hosts(question)):
            return ""
        asked_at, previous = self._objections.get((question, subject), (float("-inf"), ""))
        if self._clock.now() < asked_at + max_age_s:
            return previous
        asked = v.VoteQuestion(question, subject, self._node.name, OBJECTION_TIMEOUT_S)
        is_accepted, reason, _ = await self.ask(asked, voters, need=0)
        objection = "" if is_accepted else reason
        if objection != previous:
            self.announce(asked, reason, accepted=is_accepted)
        self._objections[question, subject] = self._clock.now(), objection
        return objection

    def announce(self, asked: v.VoteQuestion, reason: str, *, accepted: bool) -> None:
        """Notify all members of a result."""
        question = f"{asked.question} {asked.subject}".strip()
        data = {"question": question, "accepted": accepted, "reason": reason}
        self._node.emit(Emit("cluster.vote.ended", data, scope=Scope.CLUSTER), by="votes")
