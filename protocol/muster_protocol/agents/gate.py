"""Holds back what an agent sends, until the state that it may reveal is saved.

The agent goes on meanwhile. One save is in flight at a time. All events that the agent handles
until it ends share the next save, which takes the newest state:

    call 1 ─▶ save A begins      call 2, call 3 ─▶ wait      save A is done ─▶ answer 1 leaves,
                                                             save B begins, for both

If nothing is waiting and the state has not changed, an output leaves at once. A reply that only
read something waits, too, if what it has read is not saved yet.

The first save is due as soon as the agent starts. It locks out an earlier holder
(`agents.state`). An agent with a key needs none.

While the agent is alone (`agents.ownership`), nothing waits.
"""

from __future__ import annotations

import collections
import operator
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from muster_protocol.agents.entries import Entries
from muster_protocol.agents.expiry import SHORT_EXPIRY_S
from muster_protocol.agents.state import (
    REPLIES_BYTES_MAX,
    REPLIES_MAX,
    REPLY_RETENTION_S,
    SavedReply,
    SavedState,
    SavedTimer,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect

_RESULT: Final = operator.attrgetter("result")
_WALL: Final = operator.attrgetter("wall")


class CallId(msgspec.Struct, frozen=True):
    """A call, by its session and number. `since`: if it was sent before, a revision of the store
    that is older than its first attempt."""

    session: str
    request: int
    since: int | None = None


class Output(msgspec.Struct, frozen=True):
    """One effect of the agent, which the gate does not inspect. `call`: the call that it answers,
    or for which it begins something. `result`: the reply, encoded; None if there is none yet."""

    effect: Any
    call: CallId | None = None
    result: bytes | None = None


class Save(Effect, msgspec.Struct, frozen=True):
    """Write this value if the agent's key still has the revision `expected`, and with it these
    entries; b"" deletes one. `wall`: as in `link.SaveState`. `releases`: the effects that leave
    when it is done, as far as they are known when it begins. `ranges`: as in `link.SaveState`."""

    expected: int
    value: bytes
    entries: dict[str, bytes] = {}
    wall: float = 0.0
    releases: tuple[Any, ...] = ()
    ranges: tuple[tuple[str, str], ...] = ()


class _HeldOutput(msgspec.Struct, frozen=True):
    output: Output
    save: int
    """It leaves when this save is done."""


class Gate:
    """Holds back the outputs of one agent."""

    def __init__(
        self,
        saved: SavedState,
        *,
        revision: int,
        entries: Entries | None = None,
        answers_max: int = REPLIES_MAX,
        must_save: bool = True,
    ) -> None:
        """`saved`: with the new holder's epoch and version. `revision`: that of the agent's key; 0
        if there is none. `must_save`: no earlier holder is locked out yet. Only simulations change
        `answers_max`."""
        self._answers_max = answers_max
        self._saved = saved
        self._newest = saved
        self._revision = revision
        self._entries = Entries() if entries is None else entries
        self._entry_commits = 0
        """`Entries.commits` after the last event."""
        self._is_deleted = False
        self._replies = dict(saved.answers)
        """The session that was active last comes last."""
        self._unsaved_sessions: dict[str, None] = {}
        """Sessions with answers that are in no finished save."""
        self._forgotten = saved.forgotten
        self._held: collections.deque[_HeldOutput] = collections.deque()
        self._number = 0
        """The number of the newest save."""
        self._is_saving = False
        self._is_dirty = must_save
        self.has_saved_code = not must_save
        """The store has the state as the present code has converted it."""
        self.is_alone = False
        self.is_paused = False
        """No save begins meanwhile (`agents.linger`)."""
        self._being_saved: SavedState | None = None
        self._wall = 0.0
        """The wall time of the last event: the newest timers are set by that clock."""

    @property
    def is_settled(self) -> bool:
        """Whether all is saved, and nothing waits."""
        return not (self._held or self._is_saving or self._must_save)

    @property
    def is_awaited(self) -> bool:
        """Whether an output waits for a save."""
        return bool(self._held)

    @property
    def _must_save(self) -> bool:
        return self._is_dirty or self._entries.must_save

    @property
    def newest_and_saved(self) -> tuple[SavedState, SavedState]:
        """The newest state, and the one that was saved last."""
        return self._newest, self._saved

    def clock_was_set(
        self, change: Callable[[tuple[SavedTimer, ...]], tuple[SavedTimer, ...]]
    ) -> None:
        """Change the timers to which the agent may have to go back."""
        replace = msgspec.structs.replace
        self._saved = replace(self._saved, timers=change(self._saved.timers))
        if self._being_saved is not None:
            self._being_saved = replace(self._being_saved, timers=change(self._being_saved.timers))

    def continue_alone(self) -> tuple[Any, ...]:
        """The agent goes on alone. Returns the effects that have waited."""
        self.is_alone = True
        released = tuple(held.output.effect for held in self._held)
        self._held.clear()
        return released

    def look_up(self, call: CallId) -> SavedReply | str | None:
        """Return a call's reply, the reason why its outcome is unknown, or None if it is new.

        The reply may still wait in the gate. So a repeated answer must go through the gate, too.
        """
        reply = self._replies.get(call.session)
        if reply is None:  # a new caller, or one whose reply was dropped
            is_old = call.since is not None and call.since < self._forgotten
            return "the agent has forgotten whether it did this" if is_old else None
        if call.request == reply.request:
            return reply
        return "the caller has made a newer call since" if call.request < reply.request else None

    def is_changed_by(self, state: bytes, timers: tuple[SavedTimer, ...]) -> bool:
        """Whether the event that `handled` gets next has changed the agent."""
        has_new_entries = self._entries.commits != self._entry_commits
        return has_new_entries or (state, timers) != (self._newest.state, self._newest.timers)

    def handled(
        self,
        state: bytes,
        timers: tuple[SavedTimer, ...],
        outputs: Sequence[Output],
        *,
        wall: float,
    ) -> tuple[Any, ...]:
        """The agent has handled an event. `state`, `timers`: as they are now. Returns what may
        leave at once, and perhaps a `Save`."""
        newest = self._newest
        self._wall = wall
        has_changed = state != newest.state or timers != newest.timers
        has_changed |= self._entries.commits != self._entry_commits
        self._entry_commits = self._entries.commits
        # A reply is saved with the state that its call has changed. One that only reads needs no
        # save, unless its call may come again.
        for output in outputs:
            if output.call is not None and (has_changed or self._must_record(output)):
                self._record(output.call, output.result, wall)
                has_changed = True
        if has_changed:
            self._newest = msgspec.structs.replace(newest, state=state, timers=timers)
            self._is_dirty = True
        if self.is_settled or self.is_alone:
            return tuple(output.effect for output in outputs)
        # The outputs wait for the save that is in flight. If the state has changed since that save
        # began, they wait for the next one.
        number = self._number + 1 if self._must_save else self._number
        self._held.extend(_HeldOutput(output, number) for output in outputs)
        return self.save(wall=wall)

    def save(self, *, wall: float) -> tuple[Any, ...]:
        """Begin the next save, if one is due and none is in flight."""
        if self._is_saving or self.is_paused or not self._must_save:
            return ()
        self._evict(wall)
        self._being_saved = msgspec.structs.replace(
            self._newest, answers=dict(self._replies), forgotten=self._forgotten
        )
        self._number += 1
        self._is_saving = True
        self._is_dirty = False
        self._unsaved_sessions = {}
        value = encode(self._being_saved)
        releases = tuple(held.output.effect for held in self._held)
        entries = self._entries.begin_save()
        ranges = self._entries.sent_ranges
        return (Save(self._revision, value, entries, self._wall, releases, ranges),)

    @property
    def is_blank(self) -> bool:
        """An agent with a key is as each one begins. Only its replies are left in the store."""
        has_more = self._newest.state or self._newest.timers or self._is_deleted
        return self._revision > 0 and not has_more

    def save_anew(self, *, wall: float) -> tuple[Any, ...]:
        """Save the agent although nothing has changed. All outputs wait for that."""
        self._is_dirty = True
        return self.save(wall=wall)

    def rest(self, *, wall: float, is_over: bool, expiry_s: float = 0.0) -> tuple[Any, ...]:
        """An agent with a key goes to sleep, and all is saved. If its old answers take more space
        than its state, save it once more without them. `is_over`: nobody retries a call to it any
        more. Then a blank one is deleted. `expiry_s`: the idle time of its class, or 0."""
        self.is_paused = False
        if self.is_blank and is_over:
            self._being_saved = self._newest
            self._is_saving = True
            self._is_deleted = True
            return (Save(self._revision, b""),)
        if 0 < expiry_s < SHORT_EXPIRY_S:
            return self.save(wall=wall)
        size = sum(len(reply.result or b"") for reply in self._replies.values())
        are_old = all(wall - reply.wall > REPLY_RETENTION_S for reply in self._replies.values())
        self._is_dirty = are_old and size > len(self._newest.state) and not self.is_blank
        return self.save(wall=wall)

    def done(self, revision: int, *, wall: float, is_alone: bool = False) -> tuple[Any, ...]:
        """The save is committed, at this revision. Returns what may leave now. `is_alone`: the
        agent went on alone after this save was sent. So only the next save shows whether another
        holder has replaced it."""
        assert self._being_saved is not None
        self.is_alone = is_alone
        self._is_dirty |= is_alone
        self._saved = self._being_saved
        self._revision = revision
        self._is_saving = False
        self.has_saved_code = True
        self._entries.saved()
        released = []
        while self._held and self._held[0].save <= self._number:
            released.append(self._held.popleft().output.effect)
        return (*released, *self.save(wall=wall))

    def refused(self) -> tuple[SavedState, tuple[Output, ...]]:
        """The store has refused the save, and is unchanged. Returns the last saved state, from
        which the agent goes on, and the outputs that will never leave."""
        dropped = tuple(held.output for held in self._held)
        self._entries.refused()
        self._held.clear()
        self._newest = self._saved
        self._is_saving = False
        self._is_dirty = False
        self._replies = dict(self._saved.answers)
        self._unsaved_sessions = {}
        self._forgotten = self._saved.forgotten
        self._wall = 0.0  # these timers have followed the clock, so the daemon's time fits them
        return self._saved, dropped

    # --- answers ------------------------------------------------------------------------------

    def _must_record(self, output: Output) -> bool:
        """Whether the reply to a call must be saved, although the state has not changed: the call
        has begun something that must not begin twice, or it was repeated. Then its first attempt
        may still arrive, and must find the same answer."""
        assert output.call is not None
        previous = self._replies.get(output.call.session)
        has_begun = previous is not None and previous.request == output.call.request
        return output.result is None or has_begun or output.call.since is not None

    def _record(self, call: CallId, result: bytes | None, wall: float) -> None:
        """Record this answer, unless the caller has made another call since."""
        previous = self._replies.get(call.session)
        if previous is not None and previous.request > call.request:
            return
        self._replies.pop(call.session, None)
        self._replies[call.session] = SavedReply(call.request, wall, result)
        self._unsaved_sessions[call.session] = None
        if self.is_alone and len(self._replies) > self._answers_max:
            # Usually a save drops old answers, but a lone agent cannot save.
            oldest = next(iter(self._replies))
            del self._replies[oldest]
            self._unsaved_sessions.pop(oldest, None)

    def _evict(self, wall: float) -> None:
        """Drop answers that nobody asks for any more, and the contents of those for which there is
        no space. A reply that is in no finished save stays, because no revision could show
        whether a repeated call is older."""
        surplus = len(self._replies) - self._answers_max
        oldest_wall = min(map(_WALL, self._replies.values()), default=wall)
        has_old = surplus > 0 or wall - oldest_wall > REPLY_RETENTION_S  # faster than the loop
        old = [
            session
            for number, (session, reply) in enumerate(self._replies.items() if has_old else ())
            if (number < surplus or wall - reply.wall > REPLY_RETENTION_S)
            and session not in self._unsaved_sessions
        ]
        for session in old:
            del self._replies[session]
        if old:
            self._forgotten = self._revision
        free_bytes = REPLIES_BYTES_MAX
        if sum(map(len, filter(None, map(_RESULT, self._replies.values())))) <= free_bytes:
            return  # each save comes here, with up to `REPLIES_MAX` replies
        for session, reply in reversed(self._replies.items()):
            if (size := len(reply.result or b"")) <= free_bytes:
                free_bytes -= size
            else:  # older, smaller answers may still fit
                self._replies[session] = msgspec.structs.replace(reply, result=None)
