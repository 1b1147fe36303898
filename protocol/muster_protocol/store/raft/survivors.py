"""Which losses can the cluster tolerate? Before a node stops, and after the quorum is lost for
good.

**After a loss**, survivors are compared like candidates in an election (Raft, 5.4.1): by the term
of the last entry, then by its index. The greatest is called `best`. Each survivor's log is read
from its disk.

* **No other survivor has an acknowledged entry that `best` lacks.** Take a committed entry in the
  log of another survivor. If both logs end in the same term, one leader wrote both ends, and the
  longer log contains the shorter one. If `best` ends in a later term, the leader of that term had
  the entry (Leader Completeness), and so has `best`.
* **Nothing acknowledged is lost** if the missing voters are fewer than a majority. With an even
  number of voters this is possible although the survivors are no majority either: two of four.
* **Otherwise** entries that only the missing voters acknowledged are lost. No survivor knows how
  many these are. Entries that a survivor's snapshot covers are safe: they were committed.

A **witness** is a survivor without data. The entries up to its high-water mark are on the disk of
some other node. If the mark lies beyond the end of `best`, those entries are lost, and they may
have been acknowledged. The witness will then vote for no survivor, so there is no quorum, however
many nodes are there. Otherwise the witness counts like any voter.

All of this holds for the electorate of `best`. If the missing voters changed it among themselves,
that change is part of what is lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.base.wire.raft import Configuration, Generation, Voter
from muster_protocol.errors import UsageError
from muster_protocol.store.raft.seat_policy import (
    CAUGHT_UP_ENTRIES,
    RESPONSE_TIMEOUT_S,
    View,
    size_for,
)
from muster_protocol.types import HexId, NodeId, OptionalHexId, UInt

# --- availability ---------------------------------------------------------------------------------
# Decides whether the cluster can do without a node that is to be stopped, or whose disk is full.
#
# **Stopping a node.** The leader decides whether a node may be stopped, since only the leader knows
# which followers answer and how far each has the log. A follower that answers but lags behind does
# not help: new writes would have to wait until it has caught up. If the leader itself is to stop,
# it hands over, so another voter that has the log must be there.
#
# Two nodes that ask at the same time must not both be allowed to stop. So a node that asks because
# it will stop counts as gone as soon as it is allowed to. If all hosts are restarted in parallel,
# each as soon as it may, they restart one after the other. The stopping node also announces this to
# all members by a tag, for later leaders. Until the tag has arrived, the leader that gave the
# permission remembers it (`Departures`). The tag ends with the process: after the restart the node
# has none.
#
# Rejected: only the leader's memory, without a tag. It ends with the leader's term, and three of
# five nodes were away at once.
#
# **Full disks.** A voter with a full disk acknowledges nothing, so a majority of the voters must
# have free space. Without one the leader accepts no changes: they would wait for a disk, and their
# clients would not learn the outcome. With one, a voter that has free space should lead.

STOPS_TAG: Final = "stops"
"""The tag by which a node announces that it is about to stop."""

STOP_TIMEOUT_S: Final = 30.0
"""How long a permission to stop holds: the time that a shell, an operator or a package needs from
the reply to the end of the daemon."""

TAG_PROPAGATION_S: Final = 5.0
"""After this time a tag has reached all members, and a leader that handed over in order to stop is
gone."""


class Departures:
    """The nodes that one leader has allowed to stop, since its term `began`."""

    def __init__(self, *, began: float) -> None:
        self._began = began
        self._allowed: dict[NodeId, float] = {}

    def expect(self, node: NodeId, current: float) -> None:
        """This node was allowed to stop, and is about to do so."""
        self._allowed[node] = current

    def is_settled(self, current: float) -> bool:
        """Whether all nodes that the previous leader allowed to stop are known by their tags."""
        return current - self._began >= TAG_PROPAGATION_S

    def expected(self, view: View) -> tuple[NodeId, ...]:
        """The nodes that are about to stop, by permission or by their tag."""
        for node in [
            node for node, at in self._allowed.items() if view.now - at >= TAG_PROPAGATION_S
        ]:
            del self._allowed[node]
        tagged = [node for node, member in view.members.items() if member.will_stop]
        return tuple(dict.fromkeys((*self._allowed, *tagged)))


def why_not_stop(
    node: NodeId,
    electorate: Configuration,
    view: View,
    *,
    me: NodeId,
    connected: Collection[NodeId],
    leaving: Collection[NodeId] = (),
    is_changing: bool,
) -> str:
    """Why `node` should not be stopped now, as the leader `me` sees it; "" if it may be.

    `connected`: the nodes with a stream to the leader. A node without one may have died since its
    last answer. `leaving`: the nodes that are about to stop. `is_changing`: the electorate is not
    committed yet.
    """
    if not electorate.is_voter(node):  # nobody needs its vote
        return ""
    if len(electorate.voters) == 1:
        return "it is the only voter: without it, nothing can be written or read"
    if is_changing:
        return "the set of voters is changing right now"
    unready = {
        voter.node: obstacle
        for voter in electorate.voters
        if voter.node not in (node, me)
        and (obstacle := _why_unready(voter, electorate, view, connected))
    }
    stopping = [v.node for v in electorate.voters if v.node in leaving and v.node != node]
    unready = {**dict.fromkeys(stopping, "is about to stop"), **unready}
    ready = [v.node for v in electorate.voters if v.node != node and v.node not in unready]
    if len(ready) < electorate.majority:
        who = f" ({_listed(unready, view)})" if unready else ""
        left = f"only {len(ready)} of {len(electorate.voters)} voters would remain"
        return f"{left}, but {electorate.majority} are needed{who}"
    if node == me and all(other == electorate.witness for other in ready):
        return f"no other voter can lead in its place ({_listed(unready, view)})"
    return ""


def _why_unready(
    voter: Voter, electorate: Configuration, view: View, connected: Collection[NodeId]
) -> str:
    """Why this voter cannot replace another one, in a few words; "" if it can."""
    acknowledged, answered_at = view.answers.get(NodeId(voter.node), (0, None))
    is_unresponsive = answered_at is None or view.now - answered_at > RESPONSE_TIMEOUT_S
    if is_unresponsive or NodeId(voter.node) not in connected:
        return "does not answer"
    lag = view.last_index - acknowledged
    if voter.node != electorate.witness and lag > CAUGHT_UP_ENTRIES:
        return f"is {lag} log entries behind"
    return ""


def _listed(unready: Mapping[str, str], view: View) -> str:
    return ", ".join(
        f"{view.names.get(NodeId(node), node[:8])} {obstacle}" for node, obstacle in unready.items()
    )


def why_read_only(electorate: Configuration, full: Mapping[NodeId, str]) -> str:
    """Why the leader accepts no changes now, in a line; "" if it does. `full`: the nodes with full
    disks, by id, with their names."""
    without = sorted(full[NodeId(v.node)] for v in electorate.voters if v.node in full)
    if len(electorate.voters) - len(without) >= electorate.majority:
        return ""
    disks = "the disk of" if len(without) == 1 else "the disks of"
    are = "is" if len(without) == 1 else "are"
    return f"read-only: {disks} {', '.join(without)} {are} full; reads still work"


def should_hand_over(me: NodeId, electorate: Configuration, full: Collection[NodeId]) -> bool:
    """Whether the leader `me` should hand over, because its disk is full and another voter has free
    space."""
    with_space = [v.node for v in electorate.data_voters if v.node not in full]
    return me in full and bool(with_space)


def is_out_of_reach(
    me: NodeId, electorate: Configuration, linked: Collection[NodeId], failing: Collection[NodeId]
) -> bool:
    """Whether no majority can connect to the voter `me`. `linked`: the voters with a Raft link to
    it. `failing`: those whose connects fail. The witness connects to nobody."""
    others = [voter.node for voter in electorate.data_voters if voter.node != me]
    reaching = [node for node in others if node in linked and node not in failing]
    return any(node in failing for node in others) and 1 + len(reaching) < electorate.majority


# --- survivors ------------------------------------------------------------------------------------

NAME_CHARACTERS_MAX = 256


class Survey(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The Raft state that was found on one node's disk."""

    schema: Literal["muster.raft-survey/1"] = "muster.raft-survey/1"
    name: Annotated[str, msgspec.Meta(max_length=NAME_CHARACTERS_MAX)]
    """For messages to users: the name of the node, or the place where its disk was read."""
    node: HexId
    cluster: HexId
    generation: Generation
    term: UInt
    """The newest term that the node took part in."""
    last_term: UInt
    last_index: UInt
    """The index of the last entry in the log, committed or not."""
    committed_index: UInt
    """The node knew that the log was committed up to here: its snapshot covers it."""
    revision: UInt
    """The revision of the store if the whole log is committed."""
    keys: UInt
    voters: tuple[Voter, ...]
    learners: tuple[Voter, ...] = ()
    electorate_index: UInt
    """The index of the log entry with this electorate."""
    witness: OptionalHexId = ""
    """Which of the voters is the witness. "": none."""
    is_witness: bool = False
    """This node is a witness: it has no data and knows no electorate. `last_term` and `last_index`
    are its high-water mark: it votes only for nodes whose log reaches this entry."""

    @property
    def rank(self) -> tuple[int, int]:
        """The survivor with the greatest rank has most of the log."""
        return (self.last_term, self.last_index)

    @property
    def seat(self) -> Voter:
        return Voter(self.node, self.generation)


class SurvivorRanking(msgspec.Struct, frozen=True):
    """The conclusions from comparing the survivors. `surveys`: of the nodes with data, the best one
    first."""

    surveys: tuple[Survey, ...]
    missing: tuple[Voter, ...]
    """Voters in the electorate of the best survivor without a survey. They are taken for dead."""
    voters: int
    witness: Survey | None = None
    """The witness of that electorate, if there is a survey of it."""

    @property
    def best(self) -> Survey:
        return self.surveys[0]

    @property
    def surviving(self) -> int:
        """The number of voters that have a survey."""
        return self.voters - len(self.missing)

    @property
    def majority(self) -> int:
        return self.voters // 2 + 1

    @property
    def has_quorum(self) -> bool:
        """Whether the survivors are a majority that can continue. If so, no recovery is needed."""
        return self.surviving >= self.majority and not self.lacks_marked

    @property
    def may_lose_acknowledged(self) -> bool:
        """Whether the missing voters could have acknowledged entries that no survivor has."""
        return len(self.missing) >= self.majority or self.lacks_marked

    @property
    def lacks_marked(self) -> bool:
        """Whether the log of the best survivor ends before the mark of the witness."""
        return self.witness is not None and self.witness.rank > self.best.rank

    @property
    def certain_index(self) -> int:
        """Nothing up to this index can be lost, because a survivor knew that it was committed."""
        return max(survey.committed_index for survey in self.surveys)


def rank(surveys: Sequence[Survey]) -> SurvivorRanking:
    """Compare survivors. Errors: UsageError if they belong to several clusters, or two surveys to
    one node."""
    if not surveys:
        raise UsageError("there is no survivor to inspect")
    clusters = sorted({survey.cluster for survey in surveys})
    if len(clusters) > 1:
        named = ", ".join(f"{each.name} is of {each.cluster[:8]}" for each in surveys)
        raise UsageError(f"these are nodes of {len(clusters)} clusters: {named}")
    for number, survey in enumerate(surveys):
        if any(survey.node == other.node for other in surveys[:number]):
            raise UsageError(f"node {survey.node[:8]} ({survey.name}) was given twice")
    replicas = [survey for survey in surveys if not survey.is_witness]
    if not replicas:
        raise UsageError("a witness has no data: inspect a node that has")
    replicas.sort(key=lambda each: (*each.rank, each.node), reverse=True)
    voters = replicas[0].voters
    seats = [survey.seat for survey in surveys]
    missing = tuple(voter for voter in voters if voter not in seats)
    witness = next((each for each in surveys if each.is_witness and each.seat in voters), None)
    return SurvivorRanking(tuple(replicas), missing, len(voters), witness)


def sole_voter(current: Configuration, me: Voter, index: int) -> Configuration:
    """The electorate of a recovered cluster, with `me` as its only voter. The wanted number of
    voters stays the same, and barred nodes stay barred."""
    return msgspec.structs.replace(
        current,
        voters=(me,),
        learners=(),
        index=index,
        size=current.size or size_for(len(current.voters)),
        barred=tuple(node for node in current.barred if node != me.node),
        witness="",
    )
