"""Handle every gossip update, a *claim* about a member: apply, ignore or refute it, and spread it.

Each kind of update has one method, found by a table. `Member.supersedes` gives the order of claims.
Further rules:

* **Claims about this node** (`_on_claim_about_me`). If one supersedes our own record, we refute it
  with an incarnation above it; numbers only grow, so none is used twice. The refutation goes at
  once to the sender and to the accuser, then out by gossip. An accuser that missed an earlier
  refutation gets it again. A node that is stopping or leaving repeats *that*, not that it is alive.
* **Suspicion.** A `Suspect` that supersedes starts one. A refutation ends it; otherwise `expire`
  turns it into a failure. At a higher incarnation it is a new suspicion. We gossip up to K
  *accusers* (nodes whose own probe failed: Lifeguard's independent suspicions).
* **A `Failed` about a member that we take for alive starts a suspicion first.** Usually our own
  suspicion is old by then, and we accept the failure at once. If not, the update comes from the
  other side of a healed partition, or from a node that lost touch with all others. The accused can
  then answer within the shortest suspicion, and no live member is reported failed. The same holds
  for failures in a push-pulled table, as in memberlist.
* **A member with an outdated claim about itself gets a correction**, if we know that it failed,
  stopped, left or has a higher incarnation. So a restarted node, which begins at incarnation 0,
  learns from the first packet what it must supersede, and rejoins at once.
* **Members of another cluster** are ignored. This needs a cluster id on both sides: a node
  without one is still joining.

`Aftermath` collects the work for the other parts (probe a member, check for a duplicate node id).
`Swim` takes it after each event.
"""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.membership import (
    INCARNATION_END,
    NOBODY,
    Alive,
    Failed,
    Left,
    MemberRecord,
    MemberState,
    Stopped,
    Suspect,
    Update,
)
from muster_protocol.membership.events import Part, Shared
from muster_protocol.membership.exchange import Gossip
from muster_protocol.membership.identity import Names
from muster_protocol.membership.lifeguard import REFUSED, SILENT, Bounds, Suspicion
from muster_protocol.membership.member import Member, alive_update, member_of, update_of
from muster_protocol.membership.table import MemberEntry
from muster_protocol.types import NO_CLUSTER, Address, NodeId, Priority, Severity

_SIGNALS: Final[dict[MemberState, tuple[str, Priority]]] = {
    MemberState.SUSPECT: ("suspected", Priority.MEDIUM),
    MemberState.FAILED: ("failed", Priority.HIGH),
    MemberState.STOPPED: ("stopped", Priority.NORMAL),
    MemberState.LEFT: ("left", Priority.NORMAL),
}

FOREIGNERS_MAX: Final = 64
"""Members of other clusters that are reported. Further ones are only counted."""


class Arrival(msgspec.Struct, frozen=True):
    """How and when an update arrived.

    `via`: the node that sent it. `source`: its address, None if no reply is possible (a
    push-pull). `age_s`: how long the member has been in the claimed state, as far as known.
    """

    via: NodeId
    source: Address | None
    now: float
    age_s: float = 0.0
    should_spread: bool = True
    """Whether to gossip the update further. False if it is new to this node only."""


class Aftermath(msgspec.Struct):
    """Work that one event left for the other parts."""

    newcomers: list[NodeId] = msgspec.field(default_factory=list)
    """Present members that are not probed yet."""
    suspected: list[NodeId] = msgspec.field(default_factory=list)
    """Members that others have begun to suspect: worth a probe of our own."""
    duplicate_addresses: list[Address] = msgspec.field(default_factory=list)
    """Addresses at which another process reportedly uses our own node id."""


class UpdateHandler(Part):
    """Keeps the member table up to date from the gossip updates of other nodes."""

    def __init__(self, shared: Shared, gossip: Gossip) -> None:
        super().__init__(shared)
        self._gossip = gossip
        self._names = Names(shared)
        self._foreigners: dict[NodeId, None] = {}
        self._aftermath = Aftermath()
        self.counts: collections.Counter[str] = collections.Counter()
        self._is_muted = False
        self._bounds_at = (0, 0)
        self._bounds_now = self._bounds_of(0, 0)
        self._handlers: dict[type, Callable[[Any, Arrival], None]] = {
            Alive: self._on_alive,
            Suspect: self._on_suspect,
            Failed: self._on_failed,
            Stopped: self._on_stopped,
            Left: self._on_left,
        }

    # --- incoming --------------------------------------------------------------------------

    def handle(self, update: Update, arrival: Arrival) -> None:
        """Handle one update from gossip."""
        self._handlers[type(update)](update, arrival)

    def handle_record(self, record: MemberRecord, arrival: Arrival) -> None:
        """Handle one row of a push-pulled table: an update with the member's description."""
        claim = member_of(record)
        # The table reaps absent members by their age, so all nodes must count from the same time.
        if not claim.is_present:
            arrival = replace(arrival, age_s=record.age_s)
        if self._table.get(record.node) is None and record.node != self._table.me.id:
            self._add_member(claim, arrival, by=record.by)
        elif record.state is MemberState.ALIVE:
            self._on_alive(alive_update(claim), arrival)
        else:
            self.handle(update_of(claim, by=record.by or arrival.via, reason=SILENT), arrival)

    def accuse(self, node: NodeId, reason: str, *, now: float) -> None:
        """Our own probe failed: suspect the member, or confirm the suspicion of others."""
        entry = self._table.get(node)
        if entry is None or not entry.member.is_present:
            return
        me = self._table.me.id
        accusation = Suspect(node, entry.member.incarnation, me, reason)
        is_first = entry.suspicion is None or me not in entry.suspicion.accusers
        self._on_suspect(accusation, Arrival(me, None, now))
        if is_first:
            self.counts["suspicions raised"] += 1
            self._outbox.notify(
                "suspicion.raised",
                Severity.INFO,
                **_describe(entry.member),
                reason=reason,
                local_health=self._awareness.score,
            )
        # Lifeguard's buddy: the suspect itself gets the accusation at once, and can refute it.
        if self._config.buddy:
            self._outbox.send(entry.member.address, node, accusation)

    def expire(self, *, now: float) -> None:
        """Turn suspicions that nobody refuted in time into failures."""
        if not self._table.has_suspects:
            return
        bounds = self._bounds()
        due = [
            entry for entry in self._table.suspects() if _suspicion(entry).deadline(bounds) <= now
        ]
        for entry in due:
            self._fail(entry, now=now)

    def postpone(self, seconds: float) -> None:
        """Our loop stalled for this long. Refutations may wait unread, so give them time."""
        limit = self._bounds().min_s
        for entry in self._table.suspects():
            _suspicion(entry).postpone(seconds, at_most=limit)

    @property
    def deadline(self) -> float | None:
        """The end of the next suspicion."""
        if not self._table.has_suspects:
            return None
        bounds = self._bounds()
        return min((_suspicion(e).deadline(bounds) for e in self._table.suspects()), default=None)

    # --- outgoing --------------------------------------------------------------------------

    def announce(self, me: Member, *, now: float) -> None:
        """Replace our own record and gossip it."""
        self._table.set_me(me, now=now)
        if not self._is_muted:
            self._gossip.spread(update_of(me, by=me.id), now=now)

    def mute(self) -> None:
        """Stop all refutations and announcements, because another process owns our identity. This
        includes the leave message: others would think that the other process leaves."""
        self._is_muted = True
        self._outbox.broadcasts.drop(self._table.me.id)

    def updates_for(self, node: NodeId, *, seen_at: Address | None = None) -> tuple[Update, ...]:
        """What a member should hear about itself before anything else: one update, or none.

        A suspected member gets the suspicion (Lifeguard's buddy), and a member that we list as
        failed, stopped or left gets that claim. If a member sends from an address that we do not
        know, it may have moved, or two processes may use its id: it gets its record.
        """
        entry = self._table.get(node)
        if entry is None:
            return ()
        if entry.state is MemberState.ALIVE:
            has_moved = seen_at not in (None, entry.member.address)
            return (alive_update(entry.member),) if has_moved else ()
        if entry.state is MemberState.SUSPECT and not self._config.buddy:
            return ()
        return (self._record_as_update(entry),)

    def take_aftermath(self) -> Aftermath:
        """Take the work that the last event left for the other parts."""
        aftermath = self._aftermath
        self._aftermath = Aftermath()
        return aftermath

    # --- one method per update -------------------------------------------------------------

    def _on_alive(self, update: Alive, arrival: Arrival) -> None:
        claim = member_of(update)
        if claim.id == self._table.me.id:
            self._on_claim_about_me(claim, arrival)
            return
        entry = self._table.get(claim.id)
        if entry is None:
            self._add_member(claim, arrival)
        elif self._is_foreign(claim):
            pass
        elif claim.supersedes(entry.member):
            self._accept(entry, claim, update, arrival)
        elif arrival.via == claim.id and claim != entry.member:
            # The member describes itself by an outdated claim, as after a restart: correct it.
            self._reply(arrival, self._record_as_update(entry))

    def _on_suspect(self, update: Suspect, arrival: Arrival) -> None:
        claimed = self._claimed(update, MemberState.SUSPECT, arrival)
        if claimed is None:
            return
        entry, claim = claimed
        suspicion = entry.suspicion
        is_running = entry.state is MemberState.SUSPECT
        if suspicion is not None and is_running and suspicion.incarnation == update.incarnation:
            # One more accuser in the running suspicion.
            self._confirm(suspicion, update, arrival)
            return
        if claim.supersedes(entry.member):
            # The first accuser, of an alive member or at a higher incarnation: a new suspicion.
            entry.suspicion = Suspicion(update.incarnation, arrival.now, {update.by: update.reason})
            self._accept(entry, claim, update, arrival)
            if update.by != self._table.me.id:
                self._aftermath.suspected.append(update.node)
        elif arrival.via == update.by:
            # The accuser has missed a refutation, or the member's failure or departure.
            self._reply(arrival, self._record_as_update(entry))

    def _on_failed(self, update: Failed, arrival: Arrival) -> None:
        claimed = self._claimed(update, MemberState.FAILED, arrival)
        if claimed is None:
            return
        entry, claim = claimed
        if not claim.supersedes(entry.member):
            return
        if self._is_premature(entry, update, now=arrival.now):
            # Suspect the member first, so that it can refute.
            suspect = Suspect(update.node, update.incarnation, update.by, update.reason)
            self._on_suspect(suspect, arrival)
            return
        if entry.suspicion is None or entry.suspicion.incarnation != update.incarnation:
            entry.suspicion = Suspicion(update.incarnation, arrival.now, {update.by: update.reason})
        self._accept(entry, claim, update, arrival)

    def _on_stopped(self, update: Stopped, arrival: Arrival) -> None:
        self._on_departure(update, MemberState.STOPPED, arrival)

    def _on_left(self, update: Left, arrival: Arrival) -> None:
        self._on_departure(update, MemberState.LEFT, arrival)

    def _on_departure(self, update: Stopped | Left, state: MemberState, arrival: Arrival) -> None:
        claimed = self._claimed(update, state, arrival)
        if claimed is None:
            return
        entry, claim = claimed
        if claim.supersedes(entry.member):
            self._accept(entry, claim, update, arrival)

    def _claimed(
        self, update: Suspect | Failed | Stopped | Left, state: MemberState, arrival: Arrival
    ) -> tuple[MemberEntry, Member] | None:
        """The entry and claim for an update without name and address. Returns None if the update is
        about this node, which has then handled it, or about an unknown node."""
        me = self._table.me
        if update.node == me.id:
            by = NOBODY if isinstance(update, Stopped) else update.by
            self._on_claim_about_me(me.claimed(state, update.incarnation), arrival, by=by)
            return None
        entry = self._table.get(update.node)
        return None if entry is None else (entry, entry.member.claimed(state, update.incarnation))

    # --- applying --------------------------------------------------------------------------

    def _add_member(self, claim: Member, arrival: Arrival, *, by: NodeId = NOBODY) -> None:
        """Add a new member. A reaped one must announce itself, to prove that it is alive."""
        tombstone = self._table.tombstone(claim.id)
        if tombstone is not None and claim.incarnation <= tombstone:
            # An old claim about a reaped member. If it comes from the member itself, the reply
            # makes it announce itself under a higher incarnation.
            if arrival.via == claim.id:
                self._reply(arrival, Left(claim.id, tombstone, self._table.me.id))
            return
        if self._is_foreign(claim) or self._is_outdated(claim, arrival.age_s):
            return
        if self._table.is_full:
            if not self.counts["table full"]:
                hint = "muster forget those that do not come back"
                self._outbox.notify("member.refused", Severity.ERROR, **_describe(claim), hint=hint)
            self.counts["table full"] += 1
            return
        if not claim.is_present:
            # It was gone before this node heard of it, so there is nothing to announce.
            self._table.insert(claim, since=arrival.now - arrival.age_s)
            return
        # A suspected member is announced as alive first. Its suspicion follows below.
        member = claim.claimed(MemberState.ALIVE, claim.incarnation)
        entry = self._table.insert(member, since=arrival.now)
        self._emit(entry, "announced", was="", by=claim.id)
        self._aftermath.newcomers.append(member.id)
        self._names.check(member)
        self._spread(alive_update(member), arrival)
        if claim.state is MemberState.SUSPECT:
            self._on_suspect(
                Suspect(claim.id, claim.incarnation, by or arrival.via, SILENT), arrival
            )

    def _accept(self, entry: MemberEntry, claim: Member, update: Update, arrival: Arrival) -> None:
        """Put a superseding claim into the table, signal it on the bus, and gossip it."""
        old = entry.member
        self._table.change(entry, claim, since=arrival.now - arrival.age_s)
        by = claim.id if isinstance(update, Alive | Stopped) else update.by or claim.id
        event, priority = _SIGNALS.get(claim.state, ("recovered", Priority.NORMAL))
        if claim.state is not MemberState.ALIVE or old.state is not MemberState.ALIVE:
            self._emit(entry, event, was=_state_name(old), by=by, priority=priority)
        elif not claim.has_same_description(old):
            # Alive as before, with another name, address or metadata. A higher incarnation alone
            # is a refutation of something that this node never heard: no signal.
            self._emit(entry, "updated", was=_state_name(old), by=by)
        if claim.is_present and (claim.name != old.name or not old.is_present):
            self._names.check(claim)
        if claim.is_present and not old.is_present:
            self._aftermath.newcomers.append(claim.id)
        self._spread(update, arrival)

    def _confirm(self, suspicion: Suspicion, update: Suspect, arrival: Arrival) -> None:
        """Add an accuser. Others get the accusation too, while they need it to confirm theirs."""
        is_needed = suspicion.confirmations < self._config.suspicion_confirmations
        if suspicion.accuse(update.by, update.reason) and is_needed and self._config.lha_suspicion:
            self._spread(update, arrival)

    def _fail(self, entry: MemberEntry, *, now: float) -> None:
        """Report the member as failed, because nobody refuted the suspicion. The update names a
        node that itself failed to reach the member, and if possible this node."""
        member = entry.member
        suspicion = _suspicion(entry)
        me = self._table.me.id
        by = me if me in suspicion.accusers else next(iter(suspicion.accusers))
        update = Failed(member.id, member.incarnation, by, suspicion.reason)
        claim = member.claimed(MemberState.FAILED, member.incarnation)
        self._outbox.notify(
            "member.failed",
            Severity.WARNING,
            **_describe(member),
            reason=suspicion.reason,
            accused_by=list(suspicion.accusers),
            suspected_s=round(now - suspicion.started, 3),
        )
        self._accept(entry, claim, update, Arrival(me, None, now))

    def _is_premature(self, entry: MemberEntry, update: Failed, *, now: float) -> bool:
        """Whether this node must first suspect a member that others report as failed, to give it
        time to refute. See the module's docstring."""
        if not self._config.lha_suspicion or not entry.member.is_present:
            return False
        suspicion = entry.suspicion
        if suspicion is None or suspicion.incarnation != update.incarnation:
            return True
        # We suspect it, too. After half of the shortest suspicion, it has had its time to refute.
        bounds = self._bounds()
        shortest = bounds.refused_min_s if update.reason == REFUSED else bounds.min_s
        return now - suspicion.started < shortest / 2

    def _is_outdated(self, claim: Member, age_s: float) -> bool:
        return age_s >= self._config.forget_after_s(claim.state)

    def _is_foreign(self, claim: Member) -> bool:
        ours = self._table.me.meta.cluster_id
        theirs = claim.meta.cluster_id
        if NO_CLUSTER in (ours, theirs) or ours == theirs:
            return False
        self.counts["foreign cluster"] += 1
        if claim.id not in self._foreigners and len(self._foreigners) < FOREIGNERS_MAX:
            self._foreigners[claim.id] = None
            self._outbox.notify(
                "cluster.foreign", Severity.WARNING, **_describe(claim), cluster=theirs, ours=ours
            )
        return True

    def _bounds(self) -> Bounds:
        """The bounds of all suspicions. They are cached, because every deadline needs them, and
        they change only with the number of members that are present or alive."""
        sizes = self._table.present, self._table.count(MemberState.ALIVE)
        if sizes != self._bounds_at:
            self._bounds_now = self._bounds_of(*sizes)
            self._bounds_at = sizes
        return self._bounds_now

    def _bounds_of(self, present: int, alive: int) -> Bounds:
        config = self._config
        min_s = config.suspicion_min_s(present)
        if not config.lha_suspicion:
            return Bounds(min_s, min_s, min_s, confirmations=0)
        return Bounds(
            min_s=min_s,
            max_s=config.suspicion_max_s(present),
            refused_min_s=min(min_s, config.suspicion_refused_min_s),
            confirmations=min(config.suspicion_confirmations, alive),
        )

    # --- answering -------------------------------------------------------------------------

    def _on_claim_about_me(self, claim: Member, arrival: Arrival, *, by: NodeId = NOBODY) -> None:
        me = self._table.me
        if self._is_muted:
            return
        if not claim.supersedes(me):
            # Refuted before, or harmless. The accuser gets the refutation again if it missed it.
            has_missed = by == arrival.via and claim.incarnation < me.incarnation
            if has_missed and self._config.buddy:
                self._reply(arrival, update_of(me, by=me.id))
            return
        if claim.state is MemberState.ALIVE and claim.address != me.address:
            # Either this node had the address before, or another process there uses our id.
            # `identity` asks at that address.
            self._aftermath.duplicate_addresses.append(claim.address)
        if claim.incarnation + 1 >= INCARNATION_END:  # no honest node counts this far
            self.counts["absurd incarnation"] += 1
            return
        self.counts["refutations"] += 1
        if claim.state in (MemberState.SUSPECT, MemberState.FAILED):
            self._awareness.was_suspected()
            self._outbox.notify(
                "suspicion.refuted",
                Severity.WARNING,
                state=_state_name(claim),
                incarnation=claim.incarnation,
                told_by=arrival.via,
                local_health=self._awareness.score,
            )
        self.announce(me.claimed(me.state, claim.incarnation + 1), now=arrival.now)
        self._gossip.urge(now=arrival.now)
        # The refutation also goes directly to the sender of the claim, and to the accuser.
        if self._config.buddy:
            refutation = update_of(self._table.me, by=me.id)
            self._reply(arrival, refutation)
            accuser = self._table.get(by)
            if accuser is not None and by != arrival.via:
                self._outbox.send(accuser.member.address, by, refutation)

    def _reply(self, arrival: Arrival, update: Update) -> None:
        """Send `update` to the node that sent the last one, unless that came in a push-pull."""
        if arrival.source is not None:
            self._outbox.send(arrival.source, arrival.via, update)

    def _record_as_update(self, entry: MemberEntry) -> Update:
        by = self._table.me.id
        reason = ""
        if entry.suspicion is not None and entry.suspicion.accusers:
            by, reason = next(iter(entry.suspicion.accusers.items()))
        return update_of(entry.member, by=by, reason=reason)

    def _spread(self, update: Update, arrival: Arrival) -> None:
        if arrival.should_spread:
            self._gossip.spread(update, now=arrival.now)

    def _emit(
        self,
        entry: MemberEntry,
        event: str,
        *,
        was: str,
        by: NodeId,
        priority: Priority = Priority.NORMAL,
    ) -> None:
        suspicion = entry.suspicion
        data = {
            **_describe(entry.member),
            "state": _state_name(entry.member),
            "was": was,
            "by": by,
            "reason": suspicion.reason if suspicion is not None else "",
            "accusers": list(suspicion.accusers) if suspicion is not None else [],
        }
        self._outbox.emit(event, data, priority)


def _suspicion(entry: MemberEntry) -> Suspicion:
    assert entry.suspicion is not None, "a suspect without a suspicion"
    return entry.suspicion


def _describe(member: Member) -> dict[str, Any]:
    return {
        "node": member.id,
        "name": member.name,
        "address": str(member.address),
        "incarnation": member.incarnation,
    }


def _state_name(member: Member) -> str:
    return member.state.name.lower()
