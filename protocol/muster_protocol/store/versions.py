"""The cluster version: which features every member knows, so that the cluster may use them.

During a rolling upgrade, two releases run side by side. Each node announces by gossip which minor
versions it speaks (`NodeMeta`). The cluster uses log entries that a version added only once the
cluster version has reached it. The cluster version is part of the replicated state. An entry of its
own (`Raise`) raises it, and it never falls. So an older release never meets an entry that it does
not know:

* The leader raises the version when all members are known to speak the next one: each seat, because
  it receives the log, and each other member that has not left, because it forwards its clients'
  requests. Failed and stopped members count too, since they may return unchanged; `muster forget`
  removes them.
* From then on, nodes with a seat, and nodes that learn the voters by gossip, speak no older version
  on their streams. So a release that is too old is refused with that reason (`base.wire.hello`),
  and gets no entries that it would skip.
* A release that finds a higher version than it knows, in the log or in a snapshot, ends at once.

Until the version is raised, every node can return to the previous release. So the operator may hold
it back. `base.features` lists what each version has added.

etcd and CockroachDB also use the minimum of all versions, but etcd cannot hold it back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from muster_protocol.base import features
from muster_protocol.base.wire.hello import MINOR_MAX
from muster_protocol.errors import LocalError
from muster_protocol.store import commands

NEWEST: Final = MINOR_MAX
"""The newest version that this release knows."""

REQUIRED: Final[Mapping[type, features.Feature]] = {
    commands.Raise: features.UPGRADES,
    commands.DeletePrefix: features.UPGRADES,
    commands.Transaction: features.TRANSACTIONS,
    commands.Renew: features.TRANSACTIONS,
    commands.EndLease: features.TRANSACTIONS,
    commands.BulkTransaction: features.BULK_SAVES,
    commands.Purge: features.LIFE_CYCLE,
    commands.Summarize: features.LIFE_CYCLE,
    commands.ListPlans: features.PAGES,
    commands.Abandon: features.SALVAGE,
    commands.Measure: features.LIFE_CYCLE,
}
"""The feature that added each operation, without those of version 0. The leader checks separately,
before it proposes `Raise`, that all members know it."""


class ReleaseTooOld(LocalError):
    """The cluster uses features that this release does not know."""


class MemberVersion(msgspec.Struct, frozen=True):
    """A node that must know a version before the cluster uses it. `newest`: the highest version
    that it speaks; None if it was not seen since this node started."""

    name: str
    newest: int | None


def why_not_yet(operation: commands.Operation, version: int) -> str:
    """Why a cluster of this version refuses the operation; "" if it accepts it."""
    required = REQUIRED.get(type(operation))
    if required is None or required.in_cluster(version) or isinstance(operation, commands.Raise):
        return ""
    return required.refusal(version)


def upgrade_blockers(wanted: int, speakers: Iterable[MemberVersion]) -> tuple[str, ...]:
    """The reasons why the cluster cannot be raised to `wanted`, one line each, sorted by name. If a
    name appears twice, its older release counts."""
    reasons = []
    for speaker in sorted(speakers, key=lambda speaker: speaker.name):
        if speaker.newest is None:
            reasons.append(
                f"the release of {speaker.name} is unknown, because it has not been seen"
            )
        elif speaker.newest < wanted:
            reasons.append(
                f"{speaker.name} runs an older release, which supports version {speaker.newest}"
            )
    return tuple(dict.fromkeys(reasons))


def next_version(current: int, speakers: Iterable[MemberVersion]) -> int:
    """The highest version that this release and all speakers know, and at least `current`."""
    known = [speaker.newest if speaker.newest is not None else current for speaker in speakers]
    return max(current, min([NEWEST, *known]))


def check_release(version: int) -> None:
    """Check that this release knows this cluster version. Errors: ReleaseTooOld."""
    if version > NEWEST:
        raise ReleaseTooOld(
            f"the cluster uses version {version}, but this release supports only "
            f"{NEWEST}: install a newer release of muster on this node"
        )
