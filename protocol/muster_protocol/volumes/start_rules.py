"""Which host may start a program with a volume, and with which data.

While a program runs, its host sends snapshots of its volume to other hosts. Each volume has its
version, a `VolumeVersion`, beside it on disk: (term, number). A term is one start of the program,
named by its epoch, and the number counts its snapshots. The volume of a program that runs, or ran,
has the number `LIVE`. So has the snapshot that is taken after the program has ended: nothing is
newer. **So "who has the newest data?" is one comparison.**

The rules, each with the failure that comes without it. The simulator takes each away once, and sees
that failure:

    sync      a receiver answers when the snapshot is on its disk     a write is on no disk any more
    fence     only snapshots of the instance that the leader has      starts without the newest data
              assigned count as the newest
    live      a volume that is in use, or has a later mark, takes     the same
              no older snapshot (`arrival`)
    aside     data that are no part of a new snapshot are set aside   a write is on no disk any more
              before it is applied (`arrival`)
    newest    no start with older data than the newest replica        starts without the newest data
    mark      (epoch, LIVE) is on disk before the program starts      loses more than it says
    began     a start whose host comes back without that mark never   waits for ever for data that
              took place                                              never were
    dark      after an outage of the site, the last host gets time    after a power cut, it starts
              to boot before a replica is used                        where a host boots first
    steady    there was no outage if some lease has held              waits after a daemon's restart
    return    no replica is used while the last host is returning     a killed worker loses data
    disk      a volume that cannot leave a failed disk does not       waits for ever for that disk
              count
    stop      the last snapshot of a planned move is taken after      a planned move loses data
              the program has ended
    until     the announced loss lasts until the end of the lease     loses more than it says
    maxloss   a greater loss than allowed waits for the old host      loses more than allowed
    stamps    the time without power is no loss for that rule         a power cut needs an operator
    reports   after a restored backup, all hosts are heard first,     starts with old data, or never
              and the highest mark counts

A gated start (`programs.rollouts`) counts only once its version is healthy. If it ends before, its
data are lost, and the next start waits for the snapshot with which it began.

Two more rules concern what happens outside of a run:

- Among equal marks, a volume that somebody has edited since is newer (`HostData.edits`).
- A program that was stopped gracefully waits for its host if its final snapshot has not arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from muster_protocol.programs.exchange import HostData
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S
from muster_protocol.programs.reasons import Code, Plain, Reason, code_of
from muster_protocol.programs.records import (
    LIVE,
    NO_MARK,
    Allocation,
    DataRules,
    InstanceEnd,
    NewestReplica,
    Origin,
    VolumeVersion,
)
from muster_protocol.programs.wording import say
from muster_protocol.types import NodeId
from muster_protocol.units import rounded_duration

BOOT_S: Final = 600.0
"""The default of `KnownData.boot_s`."""

SEEN_INTERVAL_S: Final = 60.0
"""How often the leader stores that a program with data runs, if no new snapshot says so."""

LOST_MAX: Final = 20
"""Entries of `Origin.lost`: one for each start with a loss. All older volumes count as lost."""

FORMER: Final = "a former host"
"""A node whose name the cluster does not know any more, such as after a restore."""

_FAILOVERS: Final = Code.HOST_LOST, Code.LEASE_EXPIRED, Code.SESSION_CLOSED, Code.EVICTED


Lost = tuple[tuple[VolumeVersion, VolumeVersion], ...]


class DataChoice(msgspec.Struct, frozen=True):
    """The nodes that may start a program now, and the data with which it would begin. `why_not`:
    why none may yet."""

    nodes: tuple[NodeId, ...] = ()
    origin: Origin = Origin()
    why_not: Reason = ""


class KnownData(msgspec.Struct, frozen=True):
    """All that decides about the data of one program.

    `found`: the replies of the hosts that are there; None for one without such a volume.
    `members`: all nodes of the cluster. `quorate_since`: when this side last got the quorum.
    `boot_s`: how long a host may take to boot. `cluster`: the id of this cluster. `revision`: of
    the store, so no mark has a later term. `home`: the node where the program ran, or its unit
    runs, before it had data. `is_gated`: the newest start was, and its version has not passed.
    `was_steady`: some host has held its lease since the program was last seen. `returning`: the
    hosts that are away, but about to return. `notes_imports`: the cluster has `features.IMPORTS`.
    `is_new_leader`: hosts that are there may not have reported to this leader yet.
    """

    found: Mapping[NodeId, HostData | None] = {}
    newest: NewestReplica = NewestReplica()
    members: Collection[NodeId] = ()
    name: Callable[[str], str] = str
    quorate_since: float = 0.0
    boot_s: float = BOOT_S
    cluster: str = ""
    wall: float = 0.0
    revision: int = 0
    home: str = ""
    is_gated: bool = False
    was_steady: bool = False
    returning: Collection[str] = ()
    notes_imports: bool = False
    is_new_leader: bool = False

    def names(self, nodes: Collection[str]) -> str:
        return ", ".join(sorted(map(self.label, nodes)))

    def is_former(self, node: str) -> bool:
        """Whether this node will not return: it has left, or its host has an empty disk now."""
        return node not in self.members or self.is_replaced(node)

    def is_replaced(self, node: str) -> bool:
        """Whether this node is away, and another one has answered under its name."""
        return node not in self.found and self.name(node) in map(self.name, self.found)

    def disk_error(self, node: str) -> str:
        """Why the disk with this host's volume has failed; "" if it has not."""
        data = self.found.get(NodeId(node))
        return data.disk_error if data is not None else ""

    def are_unreadable(self, nodes: Collection[str]) -> bool:
        """Whether the volume cannot leave the failed disk of any of these hosts."""
        volumes = [self.found.get(NodeId(node)) for node in nodes]
        return bool(volumes) and all(each is not None and each.is_unreadable for each in volumes)

    def label(self, node: str) -> str:
        """The name of a node, for users."""
        if not self.is_former(node):
            return self.name(node)
        return f"the former {self.name(node)}" if node in self.members else FORMER


def choose(rules: DataRules, allocation: Allocation, known: KnownData) -> DataChoice:
    """Find the hosts that may start a program with the newest data. `allocation`: of its free
    instance."""
    ended = _ended(allocation, known)
    found = known.found
    if rules.use_wall > ended.use_wall:
        return _as_chosen(rules, allocation, ended, known)
    if (
        known.is_gated
        and allocation.origin
        and allocation.ended
        and not _has_gone_on(allocation.ended, known)
    ):
        return _as_kept(allocation.origin, allocation.ended.epoch, known)
    best, nodes = _newest(found, ended)
    if best == ended.before == NO_MARK:  # its first start. Packages may have made the directory.
        nodes = (NodeId(known.home),) if known.home in nodes else nodes
        if len(nodes) > 1:
            reason = f"its volume exists on {known.names(nodes)}: muster data use NAME HOST"
            return DataChoice(why_not=Plain(reason))
        nodes = nodes or tuple(found)
    if _is_restored(best, ended, known) and (reason := _why_unreported(known)):
        return DataChoice(why_not=Plain(reason))
    origin = _begin(best, nodes, ended, known)
    if best == origin.before:
        return DataChoice(nodes, origin)
    if origin.node in known.returning:
        return DataChoice(why_not=say(Code.AWAITS_LAST_HOST, host=known.name(origin.node)))
    reason = _why_wait(rules, origin, known, nodes)
    if not reason and _was_stopped(allocation, origin) and not known.disk_error(origin.node):
        where = known.label(origin.node)
        reason = f"it was stopped gracefully, but its final snapshot has not left {where}"
    return DataChoice(why_not=Plain(reason)) if reason else DataChoice(nodes, origin)


def _why_unreported(known: KnownData) -> str:
    """After a restored backup, any host may have newer data. "" once all had their time."""
    reported = {known.name(node) for node in known.found}  # an empty disk gives a host another id
    unreported = [node for node in known.members if known.name(node) not in reported]
    may_boot = known.wall < known.quorate_since + known.boot_s
    return (
        f"it waits for {known.names(unreported)} to report their data"
        if unreported and (may_boot or known.is_new_leader)
        else ""
    )


def _was_stopped(allocation: Allocation, origin: Origin) -> bool:
    """Whether the run that has everything was stopped gracefully, as for a shutdown."""
    ended = allocation.ended
    if ended is None or ended.epoch != origin.before.term or ended.code is None:
        return False
    return ended.was_interrupted and code_of(ended.reason) not in _FAILOVERS


def _as_chosen(
    rules: DataRules, allocation: Allocation, ended: Origin, known: KnownData
) -> DataChoice:
    """An operator has chosen the volume of one host. All newer data are set aside."""
    node = next((each for each in known.found if known.name(each) == rules.use), None)
    if node is None:
        return DataChoice(why_not=say(Code.AWAITS_CHOSEN_HOST, host=rules.use))
    data = known.found[node]
    origin = _begin(data.mark if data is not None else NO_MARK, (node,), ended, known)
    # Imported files have no mark. After a failure of the last host, its loss is real.
    has_failed = allocation.ended is not None and code_of(allocation.ended.reason) in _FAILOVERS
    if data is not None and data.mark == NO_MARK and not has_failed and known.notes_imports:
        origin = replace(origin, imported_wall=rules.use_wall)
    return DataChoice((node,), replace(origin, use_wall=rules.use_wall, is_told=True))


def _has_gone_on(gated: InstanceEnd, known: KnownData) -> bool:
    """Whether hosts have data from after this gated start, which a restored store does not know."""
    terms = {node: data.mark.term for node, data in known.found.items() if data is not None}
    is_replicated = any(term == gated.epoch for node, term in terms.items() if node != gated.node)
    return is_replicated or any(term > gated.epoch for term in terms.values())


def _as_kept(gated: Origin, epoch: int, known: KnownData) -> DataChoice:
    """The data with which a gated start began. `epoch`: of that start. If these were no final
    snapshot, a later one of the same run may have replaced them since."""
    if gated.cluster != known.cluster and (reason := _why_unreported(known)):
        return DataChoice(why_not=Plain(reason))
    final = VolumeVersion(gated.base.term, LIVE)
    ranks = {
        node: data.rank
        for node, data in known.found.items()
        if data is not None and not data.is_unreadable and gated.base <= data.mark <= final
    }
    if not ranks:
        return DataChoice(why_not=say(Code.AWAITS_SNAPSHOT, hosts=known.names(gated.kept_on)))
    best = max(ranks.values())
    base, _ = best
    nodes = tuple(node for node, rank in ranks.items() if rank == best)
    # Repeated trials share one pair. With one for each, `base` itself would soon count as lost.
    earlier = tuple(pair for pair in gated.lost if pair[0] != gated.base)
    ended = replace(gated, before=base, lost=_with(earlier, base, VolumeVersion(epoch, LIVE)))
    return DataChoice(nodes, _begin(base, nodes, ended, known))


def _is_restored(base: VolumeVersion, ended: Origin, known: KnownData) -> bool:
    """Whether the store comes from a backup, and may know less than the hosts."""
    return base > ended.before or ended.cluster not in ("", known.cluster)


def _begin(
    base: VolumeVersion, nodes: Collection[NodeId], ended: Origin, known: KnownData
) -> Origin:
    """A start with these data, which these nodes have. `ended`: the state before."""
    wall = max((data.wall for node in nodes if (data := known.found[node])), default=0.0)
    lost = ended.lost
    before = max(base, ended.before)
    until = max(ended.until, wall)
    if base > ended.before and base.number not in (0, LIVE):
        # The store forgot the program that sent this snapshot, so nobody knows when it ended.
        before = VolumeVersion(base.term, LIVE)
        until = known.wall
        ended = replace(ended, node="", likely_until=0.0)
    is_newest = base == before
    if is_lost(base, lost) and not is_newest:  # it has gone on beside the data that it replaces
        wall = min(wall, _parted_wall(base, ended) or wall)
    if base > ended.before:  # nobody knows which older data are a part of these
        lost = _with(lost, NO_MARK, VolumeVersion(base.term))
    # A host that comes later may have newer data, or those of a program that was removed.
    if not is_newest or base == NO_MARK or _is_restored(base, ended, known):
        lost = _with(lost, base, VolumeVersion(known.revision, LIVE))
    walls = dict(ended.parted)
    walls[base] = min(wall, walls.get(base, wall))
    parted = {low: walls[low] for low, _ in lost if walls.get(low) and known.notes_imports}
    return Origin(
        base=base,
        wall=wall,
        before=before,
        node=next(iter(nodes), "") if is_newest else ended.node,
        until=until,
        lost=lost,
        use_wall=ended.use_wall,
        imported_wall=ended.imported_wall,
        cluster=known.cluster,
        likely_until=0.0 if is_newest else ended.likely_until,
        parted=tuple(parted.items()),
    )


def _parted_wall(mark: VolumeVersion, ended: Origin) -> float:
    """Until when a volume with this lost mark was the same as the newest data; 0 if unknown."""
    lows = {low for low, high in ended.lost if low < mark <= high}
    return min((wall for low, wall in ended.parted if low in lows), default=ended.wall)


def _why_wait(rules: DataRules, origin: Origin, known: KnownData, nodes: Collection[NodeId]) -> str:
    """Why a program does not start from its best replica, which is on these nodes and lacks
    changes; "" if it does."""
    newest = known.newest
    may_come = bool(origin.node) and NodeId(origin.node) not in known.found
    may_come = may_come and not known.is_replaced(origin.node)
    if origin.node and known.is_former(origin.node):
        away = f"its newest data were on {known.label(origin.node)}"
        if not any(known.found.values()):
            return f"{away}, and no host has a replica: muster restore, or muster data import"
    elif may_come:
        away = f"it waits for {known.name(origin.node)}, which has its newest data"
    elif error := known.disk_error(origin.node):
        away = f"its newest data cannot leave the disk of {known.name(origin.node)} ({error})"
    elif origin.node:
        away = f"its newest data are no longer on {known.name(origin.node)}"
    else:
        away = "its newest data are on none of these hosts"
    if origin.base < newest.mark and not known.are_unreadable(newest.nodes):
        return f"{away}; the newest replica is on {known.names(newest.nodes)}"
    if origin.base == NO_MARK:
        return f"{away}, and there is no replica"
    boots_s = known.quorate_since + known.boot_s - known.wall
    had_outage = newest.seen < known.quorate_since and not known.was_steady
    if had_outage and boots_s > 0 and may_come:
        return f"{away}, for up to {rounded_duration(boots_s)}"
    lost_s = max(0.0, (origin.likely_until or origin.until) - origin.wall)
    if lost_s > rules.max_loss_s or not (rules.max_loss_s and rules.copies):
        return (
            f"{away}; the replica on {known.names(nodes)} lacks the last {rounded_duration(lost_s)}"
        )
    return ""


def _newest(
    found: Mapping[NodeId, HostData | None], ended: Origin
) -> tuple[VolumeVersion, tuple[NodeId, ...]]:
    """The highest usable mark, and the hosts that have it with the most edits by hand."""
    usable = {
        node: data
        for node, data in found.items()
        if data is not None and not (data.is_unreadable or is_lost(data.mark, ended.lost))
    }
    best = max((data.mark for data in usable.values()), default=NO_MARK)
    edits = {node: data.edits for node, data in usable.items() if data.mark == best}
    return best, tuple(node for node in edits if edits[node] == max(edits.values()))


def _ended(allocation: Allocation, known: KnownData) -> Origin:
    """The state after the newest start that took place. `before`: the mark that has everything.
    `node`, `until`: where the program ended with it, and when."""
    ended = allocation.ended
    origin = allocation.origin
    if ended is None or origin is None:
        return Origin()
    newest = known.newest
    terms = [data.mark.term for data in known.found.values() if data is not None]
    has_begun = ended.epoch in (newest.term, *terms)
    if NodeId(ended.node) in known.found and not has_begun:  # this start never took place
        return replace(
            origin,
            lost=tuple(pair for pair in origin.lost if not is_lost(origin.before, (pair,))),
            use_wall=0.0 if origin.is_told else origin.use_wall,  # that choice still counts
        )
    until = ended.wall
    if ended.ran_until:  # a former cluster may have run it until this one resumed
        until = ended.ran_until if origin.cluster == known.cluster else known.wall
    elif newest.term == ended.epoch:  # after a power cut, the old session is closed much later
        until = min(until, newest.seen + SEEN_INTERVAL_S + EXTENDED_TIMEOUT_S)
    # Stamps from before the program was last seen are those of disks that had stopped to work.
    is_likely = newest.seen <= ended.likely_until < until and origin.cluster == known.cluster
    return replace(
        origin,
        before=VolumeVersion(ended.epoch, LIVE),
        node=ended.node,
        until=until,
        likely_until=ended.likely_until if is_likely else 0.0,
    )


def _with(lost: Lost, low: VolumeVersion, high: VolumeVersion) -> Lost:
    """These lost marks, and those above `low` and up to `high`."""
    if len(lost) == LOST_MAX:
        lost = ((NO_MARK, lost[1][1]), *lost[2:])
    return (*lost, (low, high))


def is_lost(mark: VolumeVersion, lost: Lost) -> bool:
    """Whether a volume with this mark may have changes that the newest data lack."""
    return any(low < mark <= high for low, high in lost)


def known_losses(lost: Lost) -> Lost:
    """Without the pairs that `_begin` adds for a history that the store does not know, as after
    `muster rm`. A volume in such a pair may be only an older replica."""
    return tuple((low, high) for low, high in lost if low != NO_MARK or high.number)


def arrival(
    mine: VolumeVersion | None, term: int, lost: Lost
) -> Literal["take", "aside", "refuse"]:
    """What a host does with snapshots of this term. `mine`: the mark of its volume; None if it
    has none, or an empty one. "aside": it takes them after it has set its own volume aside."""
    if mine is None:
        return "take"
    if mine == NO_MARK or is_lost(mine, lost):  # also a later one, after a gated start
        return "aside"
    return "refuse" if mine.term > term else "take"
