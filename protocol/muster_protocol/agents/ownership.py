"""Whether the holder of an agent still owns its saved state, as the replies of the store show.

The store changes the agent's key only if it still has the revision that the holder names. So each
save has one of three ends:

* It is done, at a new revision.
* The store refuses it, because it is full. Nothing has changed. But if an earlier daemon has sent
  the same save, that duplicate may still arrive, when there is space. So the holder ends, and the
  first save of the next one locks the duplicate out.
* The key has another revision. Either this very save has changed it, and the reply was lost
  because the daemon has restarted; or the agent has another holder, or an operator has changed its
  state. The holder reads the key, and compares.

**Alone.** An agent with `Task.may_overlap` goes on without the store if that has not answered a
save for `ALONE_AFTER_S`. Its replies then leave before they are saved. This ends when the store
answers a save that began meanwhile. If the save is done, nothing is lost. Otherwise another holder
has the agent, and this one hands its state over before it ends (`agents.state.Apart`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.agents.gate import Save
from muster_protocol.effects import Effect

ALONE_AFTER_S: Final = 5.0
"""An agent counts as alone when a save has waited for this time. An election or a restart of the
daemon takes less."""


class ReadState(Effect, msgspec.Struct, frozen=True):
    """Read the agent's key, and call `Ownership.seen` with the result."""


class Saved(msgspec.Struct, frozen=True):
    """An event for the agent: its newest save is committed, at this revision. `is_alone`: the agent
    went on alone after it was sent, so another holder may have replaced it."""

    revision: int
    is_alone: bool = False


class NotSaved(msgspec.Struct, frozen=True):
    """An event for the agent: the store has refused its newest save."""

    why: str


class Alone(msgspec.Struct, frozen=True):
    """An event for the agent: it goes on without the store."""


class GiveUp(msgspec.Struct, frozen=True):
    """This holder must end. `why`: for operators."""

    why: str


SUPERSEDED: Final = GiveUp("another host has taken it over, or somebody has changed its state")
UNSURE: Final = GiveUp("the store was full, and may still take what it has refused")

OwnershipStep = ReadState | Save | Saved | NotSaved | Alone | GiveUp


class _SentSave(msgspec.Struct):
    """A save without a reply yet. `began_alone`: the agent was alone when it was sent.
    `waits_since`: the first call of `Ownership.waited` after that. `is_repeated`: it was sent more
    than once. `is_refused`: the store has refused it, and gets it again."""

    save: Save
    began_alone: bool
    waits_since: float | None = None
    is_repeated: bool = False
    is_refused: bool = False


class Ownership:
    """Whether the process that runs an agent still owns the agent's state. Each method takes an
    event, and returns what to do, or None."""

    def __init__(self, revision: int, *, may_overlap: bool = False) -> None:
        """`revision`: that of the key when this holder has read it first. `may_overlap`: as in
        `programs.records.Task`."""
        self.revision = revision
        self.is_alone = False
        self._may_overlap = may_overlap
        self._sent: _SentSave | None = None

    @property
    def is_saving(self) -> bool:
        """A save has no reply yet."""
        return self._sent is not None

    def save(self, save: Save) -> Save:
        """The agent wants to save its state."""
        self._sent = _SentSave(save, began_alone=self.is_alone)
        return save

    def waited(self, *, now: float) -> OwnershipStep | None:
        """Time has passed. Call this every second if the agent may overlap."""
        sent = self._sent
        if sent is None:
            return None
        if sent.is_refused:  # the agent is alone, and its state must not get lost: try again
            sent.is_refused = False
            return sent.save
        if self.is_alone or not self._may_overlap:
            return None
        if sent.waits_since is None:
            sent.waits_since = now
        self.is_alone = now - sent.waits_since >= ALONE_AFTER_S
        return Alone() if self.is_alone else None

    def written(self, expected: int, revision: int, refusal: str) -> OwnershipStep | None:
        """The store has answered the save over `expected`. `revision`: of the saved state; 0 if it
        was not saved."""
        sent = self._sent
        if sent is None or sent.save.expected != expected:
            return None  # the second answer to a save that was sent twice
        if revision:
            return self._saved(revision, sent)
        if refusal and self.is_alone:  # callers have their replies, so nothing can be rolled back
            sent.is_refused = True
            return None
        if refusal:
            self._sent = None
            return UNSURE if sent.is_repeated else NotSaved(refusal)
        return ReadState()  # the key has another revision: find out who has changed it

    def seen(self, revision: int, value: bytes | None) -> OwnershipStep | None:
        """The agent's key was read again, after a `ReadState` or over a new connection."""
        sent = self._sent
        if 0 < revision < self.revision:
            return None  # it was read before the last save
        if revision == self.revision:  # the save in flight has not arrived: send it again
            if sent is None:
                return None
            sent.is_repeated = True
            return sent.save
        if sent is not None and value == sent.save.value:  # it is done, and its reply was lost
            return self._saved(revision, sent)
        if value is None:  # nobody wants the state of an agent that was removed
            self.is_alone = False
        return SUPERSEDED

    def _saved(self, revision: int, sent: _SentSave) -> Saved:
        """The save is done. If the agent was alone when it was sent, this shows that nobody else
        has the agent."""
        self.revision = revision
        self._sent = None
        if sent.began_alone:
            self.is_alone = False
        return Saved(revision, self.is_alone)
