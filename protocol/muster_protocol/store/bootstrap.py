"""Bootstrap (found) a cluster: only once, and never two at the same time.

The danger is that two sets of nodes, disjoint or overlapping, each found a cluster. So:

1. A candidate is a node with `bootstrap_expect` = N that belongs to no cluster. When it sees
   exactly N candidates (itself included) and no cluster of its label, the candidate with the lowest
   id proposes this set, under a random cluster id.
2. Every candidate, the proposer included, durably promises its *one* bootstrap to one proposal, and
   only if it sees the same set itself. Overlapping sets of N share a node, which promises only
   once. Disjoint sets need 2N candidates, and a node that sees more than N refuses and names them.
   If a node should join addresses and one has not answered, the node proposes and promises nothing
   until its view has been stable for `STABLE_VIEW_S`. A live cluster may be there, and N fresh
   nodes that meet each other first would found another beside it. For the same reason, a view is
   not stable while a source of addresses (`[discovery]`) has not ended its first search.
3. When all N have promised, the proposer durably decides, which creates the first configuration
   record. Only then does a Raft engine start. It needs all N, because a majority could form twice.
4. Only the proposer's durable abort or the operator's `muster bootstrap reset` ends a promise. The
   proposer aborts if a founder does not respond for `PROPOSAL_TIMEOUT_S`. A founder that has no
   decision asks the proposer.

A node that sees a cluster of its label joins it, and ignores `bootstrap_expect` from then on.

Rejected: a founder elected by a majority of the visible nodes (two views can have two majorities);
the lowest id founds alone and the others join (if it dies, their identities are lost).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final

import msgspec

from muster_protocol.base.wire.bootstrap import (
    Aborted,
    AskOutcome,
    BootstrapMessage,
    Decide,
    Declined,
    Founded,
    Promised,
    Propose,
    Undecided,
    UnknownProposal,
)
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.raft import Configuration, Voter
from muster_protocol.effects import DeadlineReached, Effect, Notify, Persist, earliest
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.types import ClusterId, HexId, NodeId, OptionalHexId, Severity

REPLIES_MAX: Final = 64
"""Answers to a decision that wait for the disk. The oldest are dropped: the proposer asks again
soon, or no longer waits for them."""

RETRY_INTERVAL_S: Final = 0.3
"""Time between two rounds of questions. Founding takes a few rounds, while the last founders
start."""

STABLE_VIEW_S: Final = 5.0
"""How long the view must be stable while an address has not answered. Four join attempts take this
long (`join_retry_min_s`, doubled each time). The wait must end, because an address may be reserved
for a host that does not exist yet."""

RETRY_INTERVAL_FOUNDED_S: Final = 5.0
"""Replaces `RETRY_INTERVAL_S` once this node has founded the cluster. A founder that was down asks
by itself when it returns."""

PROPOSAL_TIMEOUT_S: Final = 30.0
"""The proposer aborts if a promise is still missing after this time. It is ten times what a slow
host needs to start."""

ABORTED_MAX: Final = 1_024
"""Aborted proposals that are remembered, for founders that promised but missed the abort. This
covers nine hours with a founder that is visible but never promises."""

RECORD_NAME: Final = "bootstrap"

Effects = tuple[Effect, ...]


class BootstrapRecord(msgspec.Struct, frozen=True, array_like=True):
    """A candidate's durable promise or decision. `aborted`: its own proposals that it aborted."""

    format: int = 1
    proposal: OptionalHexId = ""
    proposer: OptionalHexId = ""
    cluster: OptionalHexId = ""
    founders: tuple[HexId, ...] = ()
    generation: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{16})?\Z")] = ""
    configuration: Configuration | None = None
    aborted: tuple[HexId, ...] = ()


_RECORDS: Decoder[BootstrapRecord] = Decoder(BootstrapRecord)


def load_record(data: bytes | None, *, path: str) -> BootstrapRecord:
    """The stored record, or an empty one. Errors: StorageCorrupt."""
    if data is None:
        return BootstrapRecord()
    try:
        return _RECORDS.decode(data)
    except RemoteError as error:
        raise StorageCorrupt(f"{path}: not a bootstrap record") from error


# --- events -----------------------------------------------------------------------------------


class CandidatesSeen(msgspec.Struct, frozen=True):
    """The gossip view changed: the names of the other candidates by id, and the clusters of our
    label. `awaits_others`: an address that we should join has not answered yet. `is_searching`: a
    source of such addresses has not ended its first search."""

    names: Mapping[NodeId, str]
    clusters: tuple[ClusterId, ...]
    awaits_others: bool = False
    is_searching: bool = False


class PeerAsked(msgspec.Struct, frozen=True):
    """A question from a peer. The `AnswerPeer` to it must carry `token`."""

    peer: NodeId
    message: BootstrapMessage
    token: int


class PeerAnswered(msgspec.Struct, frozen=True):
    """A peer's reply to our question."""

    peer: NodeId
    message: BootstrapMessage


class FoundingDone(msgspec.Struct, frozen=True):
    """Journal and superblock are durable."""


class ResetRequested(msgspec.Struct, frozen=True):
    """The operator ends this node's promise."""


# --- effects ----------------------------------------------------------------------------------


class AskPeer(Effect, msgspec.Struct, frozen=True):
    peer: NodeId
    message: BootstrapMessage


class AnswerPeer(Effect, msgspec.Struct, frozen=True):
    token: int
    message: BootstrapMessage


class FoundCluster(Effect, msgspec.Struct, frozen=True):
    """Create journal and superblock, then post `FoundingDone`."""

    cluster: ClusterId
    generation: str
    configuration: Configuration


class JoinCluster(Effect, msgspec.Struct, frozen=True):
    """Join a cluster of our label as a member without a seat."""

    cluster: ClusterId


class Bootstrap:
    """The machine of one candidate. After the founding it runs until all founders know the
    decision."""

    def __init__(
        self,
        *,
        me: NodeId,
        expect: int,
        record: BootstrapRecord,
        founded: bool,
        fresh_id: Callable[[], str],
        now: float,
    ) -> None:
        """`fresh_id` returns 32 random hexadecimal digits. `founded`: whether this node has a
        superblock already."""
        self.me = me
        self.expect = expect
        self.record = record
        self.is_founded = founded
        self.is_member = founded
        self._fresh_id = fresh_id
        self._view = CandidatesSeen({}, ())
        self._stable_since = now
        self._recheck_at: float | None = None
        """When the view may have become stable."""
        self._promised: dict[str, str] = {me: record.generation} if record.proposer == me else {}
        self._informed: set[str] = {me}
        self._waiting_replies: list[tuple[int, str]] = []
        self._started_at = now
        is_waiting = bool(record.proposal) and (not founded or record.proposer == me)
        self._retry_at: float | None = now if is_waiting else None
        self._reported: tuple[str, ...] = ()
        self.refusal = ""
        """Why no cluster can be founded now, in a few words."""
        self._is_founding = False
        self._handlers: dict[type[Any], Callable[[Any, float], Effects]] = {
            CandidatesSeen: self._on_candidates,
            PeerAsked: self._on_asked,
            PeerAnswered: self._on_answered,
            FoundingDone: self._on_founding_done,
            ResetRequested: self._on_reset,
            DeadlineReached: self._on_deadline,
        }

    @property
    def deadline(self) -> float | None:
        return earliest(self._retry_at, self._recheck_at)

    def handle(self, event: Any, *, now: float) -> Effects:
        return self._handlers[type(event)](event, now)

    @property
    def has_open_promise(self) -> bool:
        """Whether there is an undecided promise or proposal. Only that can be reset."""
        return bool(self.record.proposal) and self.record.configuration is None

    @property
    def _is_proposer(self) -> bool:
        return bool(self.record.proposal) and self.record.proposer == self.me

    # --- the view of the others -------------------------------------------------------------

    def _on_candidates(self, event: CandidatesSeen, now: float) -> Effects:
        before = self._view
        if (event.names, event.clusters) != (before.names, before.clusters) or (
            event.is_searching or before.is_searching
        ):
            self._stable_since = now
        self._view = event
        self._recheck_at = None
        self.refusal = ""
        if self.is_member:
            return ()
        if event.clusters and self.record.cluster not in event.clusters:
            return self._join(event.clusters)
        if self.record.proposal or not self.expect:  # it has promised already, or only ever joins
            return ()
        candidates = tuple(sorted((*event.names, self.me)))
        if len(candidates) > self.expect:
            return self._refuse_too_many(candidates)
        if len(candidates) < self.expect or candidates[0] != self.me:
            return ()  # some are missing, or another one has to propose
        if not self._is_view_stable(now):
            self._recheck_at = self._stable_since + STABLE_VIEW_S
            return ()
        return self._propose(candidates, now)

    def _is_view_stable(self, now: float) -> bool:
        is_open = self._view.awaits_others or self._view.is_searching
        return not is_open or now >= self._stable_since + STABLE_VIEW_S

    def _join(self, clusters: tuple[ClusterId, ...]) -> Effects:
        if self.record.configuration is not None:
            hint = (
                "this node is committed to creating another cluster with the same label; "
                "to join the existing one instead, move this node's state directory away"
            )
            return self._refuse_other_promise(clusters, hint)
        if self.record.proposal and not self._is_proposer:
            hint = (
                "this node has promised to help create another cluster; `muster bootstrap "
                "reset` withdraws the promise"
            )
            return self._refuse_other_promise(clusters, hint)
        if len(clusters) > 1:
            ids = ", ".join(cluster[:8] for cluster in clusters)
            self.refusal = (
                f"the nodes here belong to several clusters ({ids}); give each cluster its "
                "own label"
            )
            return self._report_once(
                "bootstrap.several.clusters", clusters, {"clusters": list(clusters)}
            )
        # Abort our own undecided proposal first, durably, or a late promise would complete it.
        abort_effects = self._abort() if self.record.proposal else ()
        self.is_member = True
        self._retry_at = None
        return (*abort_effects, JoinCluster(clusters[0]))

    def _refuse_other_promise(self, clusters: tuple[ClusterId, ...], hint: str) -> Effects:
        self.refusal = hint
        fields = {"cluster": clusters[0], "hint": hint}
        return self._report_once("bootstrap.promise.stands", clusters, fields)

    def _refuse_too_many(self, candidates: tuple[str, ...]) -> Effects:
        descriptions = [
            f"{self._view.names.get(NodeId(c), 'this node')} ({c[:8]})" for c in candidates
        ]
        self.refusal = (
            f"{len(candidates)} nodes want to create a cluster, but bootstrap_expect is "
            f"{self.expect}: set it to 0 on the nodes that should join later, and restart "
            "them"
        )
        return self._report_once(
            "bootstrap.refused",
            candidates,
            {
                "expected": self.expect,
                "candidates": descriptions,
                "hint": "set bootstrap_expect to 0 on the nodes that should join later",
            },
        )

    def _report_once(
        self,
        event: str,
        about: tuple[str, ...],
        fields: Mapping[str, Any],
        severity: Severity = Severity.ERROR,
    ) -> Effects:
        if self._reported == (event, *about):
            return ()
        self._reported = (event, *about)
        return (Notify(event, severity, fields),)

    # --- proposing --------------------------------------------------------------------------

    def _propose(self, founders: tuple[str, ...], now: float) -> Effects:
        generation = self._fresh_id()[:16]
        self.record = msgspec.structs.replace(
            self.record,
            proposal=self._fresh_id(),
            proposer=self.me,
            cluster=self._fresh_id(),
            founders=founders,
            generation=generation,
        )
        self._promised = {self.me: generation}
        self._started_at = now
        self._retry_at = now + RETRY_INTERVAL_S
        return (
            self._persist(),
            Notify("bootstrap.proposed", fields={"founders": list(founders)}),
            *self._decide_if_all(),
            *self._ask_missing(),
        )

    def _ask_missing(self) -> Effects:
        """As proposer: ask for missing promises, or send the decision to founders without it."""
        if self.record.configuration is not None:
            message: BootstrapMessage = Decide(
                self.record.proposal, self.record.cluster, self.record.configuration
            )
            missing = [f for f in self.record.founders if f not in self._informed]
        else:
            message = Propose(self.record.proposal, self.record.cluster, self.record.founders)
            missing = [f for f in self.record.founders if f not in self._promised]
        return tuple(AskPeer(NodeId(founder), message) for founder in missing)

    def _decide_if_all(self) -> Effects:
        is_decided = self.record.configuration is not None
        if is_decided or self.is_member or len(self._promised) < len(self.record.founders):
            return ()
        voters = tuple(Voter(f, self._promised[f]) for f in self.record.founders)
        self.record = msgspec.structs.replace(self.record, configuration=Configuration(voters))
        return (self._persist(), *self._found_cluster())

    def _found_cluster(self) -> Effects:
        assert self.record.configuration is not None
        if self.is_founded or self.is_member or self._is_founding:
            return ()
        self._is_founding = True  # do not found it again while the disk is still writing
        return (
            Notify("bootstrap.decided", fields={"cluster": self.record.cluster}),
            FoundCluster(
                ClusterId(self.record.cluster), self.record.generation, self.record.configuration
            ),
        )

    def _on_founding_done(self, _event: FoundingDone, now: float) -> Effects:
        self.is_founded = True
        self.is_member = True
        replies = [
            AnswerPeer(token, Founded(proposal)) for token, proposal in self._waiting_replies
        ]
        self._waiting_replies = []
        if not self._is_proposer:
            self._retry_at = None
            return tuple(replies)
        self._retry_at = now + RETRY_INTERVAL_S
        return (*replies, *self._ask_missing())

    # --- questions --------------------------------------------------------------------------

    def _on_asked(self, event: PeerAsked, now: float) -> Effects:
        message = event.message
        if isinstance(message, Propose):
            return self._on_propose(event, message, now)
        if isinstance(message, Decide):
            return self._on_decide(event, message)
        if isinstance(message, AskOutcome):
            return (AnswerPeer(event.token, self._outcome(message.proposal)),)
        if isinstance(message, Aborted):
            return (*self._on_aborted(message), AnswerPeer(event.token, message))
        return (AnswerPeer(event.token, Declined(message.proposal, "not a question")),)

    def _on_propose(self, event: PeerAsked, message: Propose, now: float) -> Effects:
        reason = self._reason_to_decline(event.peer, message, now)
        if reason:
            return (AnswerPeer(event.token, Declined(message.proposal, reason)),)
        if self.record.proposal == message.proposal:  # the proposer asks again
            return (AnswerPeer(event.token, Promised(message.proposal, self.record.generation)),)
        self.record = msgspec.structs.replace(
            self.record,
            proposal=message.proposal,
            proposer=event.peer,
            cluster=message.cluster,
            founders=message.founders,
            generation=self._fresh_id()[:16],
        )
        self._retry_at = now + 2 * RETRY_INTERVAL_S
        return (
            self._persist(),
            AnswerPeer(event.token, Promised(message.proposal, self.record.generation)),
        )

    def _reason_to_decline(self, peer: NodeId, message: Propose, now: float) -> str:
        """The reason to refuse this proposal a promise; "" to grant it."""
        if self.is_member:
            return "in a cluster already"
        if self.record.proposal == message.proposal:
            return ""
        if self.record.proposal:
            return f"promised to the proposal of {self.record.proposer[:8]}"
        seen = tuple(sorted((*self._view.names, self.me)))
        if seen != message.founders or peer not in seen:
            return "sees other candidates: " + ", ".join(s[:8] for s in seen)
        if not self._is_view_stable(now):
            return "waits for an answer from every address that it is to join"
        return ""

    def _on_decide(self, event: PeerAsked, message: Decide) -> Effects:
        if self.record.proposal != message.proposal or not self._has_our_promise(message):
            return (AnswerPeer(event.token, UnknownProposal(message.proposal)),)
        if self.is_founded:
            return (AnswerPeer(event.token, Founded(message.proposal)),)
        self._waiting_replies.append((event.token, message.proposal))
        del self._waiting_replies[:-REPLIES_MAX]
        return self._accept(message)

    def _has_our_promise(self, decision: Decide) -> bool:
        """Whether our seat in the decision has the journal generation that we promised."""
        seat = decision.configuration.seat(self.me)
        return seat is not None and seat.generation == self.record.generation

    def _accept(self, decision: Decide) -> Effects:
        if self.record.configuration is not None:
            return ()  # this node is already founding
        self.record = msgspec.structs.replace(self.record, configuration=decision.configuration)
        return (self._persist(), *self._found_cluster())

    def _outcome(self, proposal: str) -> BootstrapMessage:
        if proposal in self.record.aborted:
            return Aborted(proposal)
        if not self._is_proposer or proposal != self.record.proposal:
            return UnknownProposal(proposal)
        if self.record.configuration is None:
            return Undecided(proposal)
        return Decide(proposal, self.record.cluster, self.record.configuration)

    # --- answers ----------------------------------------------------------------------------

    def _on_answered(self, event: PeerAnswered, _now: float) -> Effects:
        message = event.message
        if message.proposal != self.record.proposal:
            return ()
        if isinstance(message, Promised) and self._is_proposer:
            self._promised[event.peer] = message.generation
            return (*self._decide_if_all(),)
        if isinstance(message, Founded):
            self._informed.add(event.peer)
            if self.is_founded and len(self._informed) == len(self.record.founders):
                self._retry_at = None  # every founder knows the decision
            return ()
        if isinstance(message, Decide) and event.peer == self.record.proposer:
            return self._accept(message) if self._has_our_promise(message) else ()
        if isinstance(message, Aborted) and event.peer == self.record.proposer:
            return self._on_aborted(message)
        if isinstance(message, Declined | UnknownProposal):
            reason = message.reason if isinstance(message, Declined) else "unknown there"
            fields = {"by": event.peer, "reason": reason}
            # This is ordinary while the last founders start. If it lasts, the proposer aborts.
            return self._report_once(
                "bootstrap.declined", (event.peer, reason), fields, severity=Severity.INFO
            )
        return ()

    def _on_aborted(self, message: Aborted) -> Effects:
        if message.proposal != self.record.proposal or self.record.configuration is not None:
            return ()
        return self._forget_promise()

    # --- time and operators -----------------------------------------------------------------

    def _on_deadline(self, _event: DeadlineReached, now: float) -> Effects:
        # The members may have been the same for long enough to found the cluster.
        if self._recheck_at is not None and now >= self._recheck_at:
            return self._on_candidates(self._view, now)
        if self._retry_at is None or now < self._retry_at:
            return ()
        if not self.record.proposal:  # the promise has ended
            self._retry_at = None
            return ()
        if self.is_member and not self.is_founded:
            return self._abort_as_member()
        self._retry_at = now + (RETRY_INTERVAL_FOUNDED_S if self.is_founded else RETRY_INTERVAL_S)
        if self.record.configuration is not None and not self.is_founded:
            return self._found_cluster()  # decided before a restart
        if not self._is_proposer:  # a founder that waits for the decision asks the proposer
            question = AskOutcome(self.record.proposal)
            return (AskPeer(NodeId(self.record.proposer), question),)
        if self.record.configuration is None and now - self._started_at > PROPOSAL_TIMEOUT_S:
            return self._abort()
        return self._ask_missing()

    def _abort_as_member(self) -> Effects:
        """This node has joined another cluster, so it ends its own founding."""
        self._retry_at = None
        is_open = self._is_proposer and self.record.configuration is None
        return self._abort() if is_open else ()

    def _abort(self) -> Effects:
        proposal = self.record.proposal
        founders = self.record.founders
        aborted = (*self.record.aborted, proposal)[-ABORTED_MAX:]
        self.record = BootstrapRecord(aborted=aborted)
        self._retry_at = None
        return (
            self._persist(),
            Notify("bootstrap.aborted", Severity.WARNING, {"founders": list(founders)}),
            *(AskPeer(NodeId(f), Aborted(proposal)) for f in founders if f != self.me),
        )

    def _on_reset(self, _event: ResetRequested, _now: float) -> Effects:
        if not self.has_open_promise:
            return ()
        return self._abort() if self._is_proposer else self._forget_promise()

    def _forget_promise(self) -> Effects:
        self.record = BootstrapRecord(aborted=self.record.aborted)
        self._retry_at = None
        self._reported = ()
        return (self._persist(), Notify("bootstrap.promise.void"))

    def _persist(self) -> Persist:
        return Persist(RECORD_NAME, encode(self.record))
