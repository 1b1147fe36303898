"""What must always hold for voters, whatever their clients do.

**Raft.** Check Raft's safety properties from outside (Ongaro's dissertation, figure 3.2).

* **Election safety**: at most one leader in each term. Only the actual leader counts, not what
  others believe. A deposed leader that does not know it yet leads in an older term.
* **Committed prefixes**: if one voter has committed an entry at an index, no voter ever commits
  another one there (state machine safety). This also holds after crashes, whatever was in a log
  before. One table of all committed entries suffices: index to term and digest.
* **On a majority**: when the first voter considers an entry committed, a majority has it on disk.
  The other two properties follow from this rule. So this check finds a voter that breaks it
  before any harm is done, which would take two more failures.
* **The commit index** never falls within one run of a voter's process. The next run may begin
  lower, because the index is not stored.
* **Electorate**: the electorate in force is in the voter's log. One that has outlived its entry
  would rarely lead to two leaders, so this check does not wait for that.

**Durability.** Check that a voter's messages only claim what is on its disk, and that this stays
there.

An ack requires that its entries and its term are on disk; a vote or a vote request requires its
term. (A vote of an older term was durable before the present term began.) If a voter has
acknowledged entries to a leader, it must hold them as long as it is in that leader's term, also
after restarts and snapshots. Only another leader may replace them, and that has another term.

**The fence.** Check that a minority does not act.

A voter that cannot reach a majority of all voters must refuse writes and linearizable reads,
because they could only time out. It may take some time to notice. There is also a grace period: a
member that gossip reports alive (which a one-way cut lets through) counts as reachable until there
was time to connect to it. The other checkers find any damage if a minority acts; this one checks
the promise itself.

**Reads.** Check that a linearizable read sees everything that was acknowledged or read before it
began.

This is for bare voters without clients. A state may answer a read if it has reached a certain
index, so no search is needed. Reads of whole nodes are checked with their clients' histories.
"""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Iterable
from typing import Final

from muster_protocol.store.raft.events import Claim, ClaimKind, LogView
from muster_protocol.store.raft.translation import configuration_of
from muster_simulator.checkers.violated import Violated

DIGEST_BYTES = 8


class ElectionSafety:
    """At most one leader in each term."""

    def __init__(self) -> None:
        self._leaders: dict[int, str] = {}

    def leads(self, node: str, term: int) -> None:
        """`node` leads in `term`. Errors: Violated."""
        leader = self._leaders.setdefault(term, node)
        if leader != node:
            raise Violated("election safety", f"{leader} and {node} both lead in term {term}")

    @property
    def terms(self) -> int:
        """The number of terms that had a leader."""
        return len(self._leaders)


class CommittedPrefixes:
    """A committed entry stays committed, and is the same everywhere."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[int, bytes]] = {}
        self._first_seen: dict[int, str] = {}
        self._commit_index: dict[Hashable, int] = {}

    def next_index(self, run_id: Hashable) -> int:
        """The first index that this run of a node's process has not reported."""
        return self._commit_index.get(run_id, 0) + 1

    def commit_index(self, node: str, run_id: Hashable, index: int) -> None:
        """`node` considers everything up to `index` committed. Errors: Violated."""
        before = self._commit_index.get(run_id, 0)
        if index < before:
            raise Violated(
                "committed prefixes", f"{node} went back from commit index {before} to {index}"
            )
        self._commit_index[run_id] = index

    def committed(self, node: str, index: int, term: int, command: bytes) -> None:
        """`node` has this entry at a committed index. Errors: Violated."""
        digest = hashlib.blake2b(command, digest_size=DIGEST_BYTES).digest()
        known = self._entries.setdefault(index, (term, digest))
        if known != (term, digest):
            first = self._first_seen[index]
            raise Violated(
                "committed prefixes",
                f"at index {index}, {first} committed an entry of term {known[0]} and {node} "
                f"another one of term {term}",
            )
        self._first_seen.setdefault(index, node)

    @property
    def entries(self) -> int:
        """The number of committed indexes."""
        return len(self._entries)


class CommittedOnMajority:
    """No entry is committed before a majority has it on disk. This needs a view of all disks."""

    def __init__(self) -> None:
        self._up_to = 1  # each founder makes the first entry itself

    def committed(
        self, node: str, index: int, holders: Iterable[str], electorates: Iterable[Iterable[str]]
    ) -> None:
        """Check that a majority has this entry on disk, because `node` considers it committed.

        `holders` are the nodes that have it on disk. `electorates` are all electorates since the
        entry was made; a majority of any one is enough. Entries committed before are not checked
        again, because voters may have compacted them.

        Errors: Violated.
        """
        if index <= self._up_to:
            return
        self._up_to = index
        names = list(holders)
        if not any(_is_majority(names, list(voters)) for voters in electorates):
            raise Violated(
                "on a majority",
                f"{node} commits entry {index}, which is on the disks of {', '.join(names)} only",
            )


def _is_majority(names: list[str], voters: list[str]) -> bool:
    return 2 * sum(voter in names for voter in voters) > len(voters)


def electorate_is_in_log(node: str, index: int, command: bytes | None) -> None:
    """`node` uses the electorate of the entry at `index`. `command`: what its log has there, or
    None if the log is shorter. Errors: Violated."""
    if command is None or configuration_of(command) is None:
        raise Violated("electorate", f"{node} uses the electorate of entry {index}, which is gone")


class Claims:
    """Everything that voters have claimed to each other."""

    def __init__(self) -> None:
        self._acknowledged: dict[str, tuple[int, int]] = {}

    def claims(self, node: str, log: LogView, claim: Claim) -> None:
        """Check a claim that `node` sends to others now. Errors: Violated."""
        is_durable = log.term_is_durable or claim.term < log.current_term
        if claim.kind is ClaimKind.ACK:
            is_durable = log.term_is_durable and claim.index <= log.durable_index
            self._acknowledged[node] = max(
                self._acknowledged.get(node, (0, 0)), (claim.term, claim.index)
            )
        if not is_durable and claim.kind is not ClaimKind.REPLY:
            raise Violated("durability", f"{node} claims {claim.kind} {claim.index}, not durable")

    def holds(self, node: str, log: LogView) -> None:
        """Check that the present log of `node` has all entries that `node` acknowledged in this
        term. Errors: Violated."""
        term, index = self._acknowledged.get(node, (0, 0))
        if term == log.current_term and log.last_index < index:
            raise Violated(
                "durability",
                f"{node} has acknowledged entry {index} in term {term}, and its log ends at "
                f"{log.last_index}",
            )


ACTS_S: Final = 8.0
"""How long a minority may act without interruption: 3 s of silence until a link counts as lost, 3 s
of grace, and the time of requests that were in flight at the cut."""


class MinorityFence:
    """How long each voter on the minority side has acted there without interruption."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def sees(self, name: str, now: float, *, is_minority: bool, may_act: bool) -> None:
        """Check one voter. Call this several times per second. `is_minority`: whether the voter and
        the voters that it can reach are no majority. Errors: Violated."""
        if not (is_minority and may_act):
            self._since.pop(name, None)
            return
        acts_s = now - self._since.setdefault(name, now)
        if acts_s > ACTS_S:
            raise Violated("minority", f"{name} acts for {acts_s:.1f} s without a majority")

    def pauses(self, name: str) -> None:
        """The voter is not running now, so it must notice the minority again."""
        self._since.pop(name, None)


class FreshReads:
    """The index that each waiting read must at least see."""

    def __init__(self) -> None:
        self._seen = 0
        self._waiting: dict[str, dict[int, int]] = {}
        self.confirmed = 0

    def acknowledged(self, index: int) -> None:
        """A client knows that the entry at `index` is committed."""
        self._seen = max(self._seen, index)

    def asked(self, reader: str, ticket: int) -> None:
        """`reader` asks to confirm the read with this ticket."""
        self._waiting.setdefault(reader, {})[ticket] = self._seen

    def is_confirmed(self, reader: str, ticket: int, index: int) -> None:
        """`reader` may answer its reads up to `ticket` from a state that has reached `index`.
        Errors: Violated."""
        for read, seen in self._end(reader, ticket):
            self.confirmed += 1
            if index < seen:
                raise Violated(
                    "fresh reads",
                    f"{reader} answers read {read} as of index {index}; "
                    f"index {seen} was known when it came",
                )
        self.acknowledged(index)

    def is_refused(self, reader: str, ticket: int) -> None:
        """`reader` does not answer its reads up to `ticket`."""
        self._end(reader, ticket)

    def _end(self, reader: str, ticket: int) -> list[tuple[int, int]]:
        waiting = self._waiting.setdefault(reader, {})
        ended = [(read, seen) for read, seen in waiting.items() if read <= ticket]
        for read, _ in ended:
            del waiting[read]
        return ended
