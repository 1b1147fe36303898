"""How many copies a durable blob needs, and which hosts get them.

A blob needs as many copies as a majority has voters, so it survives the same failures as the store.
While a witness votes in place of a missing host, the store accepts a write with one replica fewer,
and so does an upload. The status then reports the missing copy.

Decisions rest on a *survey*: what the hosts have just reported about their disks. The holders in a
record only tell where to download, and what an absent host had. So a restored store, a replaced
disk and a host with a new identity need no rules of their own.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.base.wire.raft import Configuration
from muster_protocol.blobs.durable.records import BlobFile, BlobRecord, file_named
from muster_protocol.errors import Refused
from muster_protocol.types import NodeId
from muster_protocol.units import format_size

GRACE_S: Final = 15.0
GRACE_S_BY_STATE: Final[Mapping[MemberState | None, float]] = {
    MemberState.STOPPED: 300.0,
    MemberState.LEFT: 0.0,
}
"""How long the copies of an absent host are not replaced: for a restart of its daemon, or after a
clean stop, for a reboot."""

SCRUB_INTERVAL_S: Final = 7 * 86_400.0
"""Each copy is hashed this often, as is usual for the scrubs of disk arrays."""

HEADROOM_BYTES_MAX: Final = 4 * 2**30
"""Enough for the ordinary deployment of another program, and for its largest argument."""


def headroom(owner: str, names: Iterable[str]) -> int:
    """The space that a new blob must leave for other programs, on a host with these files: as much
    as its owner has there already, up to a limit."""
    files = (file_named(name) for name in names if name.endswith(owner))
    return min(HEADROOM_BYTES_MAX, sum(file.size for file in files if file and file.owner == owner))


class Fetch(msgspec.Struct, frozen=True):
    """Make a copy of a file from any of these hosts."""

    file: BlobFile
    sources: tuple[NodeId, ...]


class HostRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """Asks a host for its report, and to begin some work. `sweep`: look for files without a record.
    `verify`: hash the copies of this owner, or with "" those of all."""

    fetch: tuple[Fetch, ...] = ()
    sweep: bool = False
    verify: str | None = None


class HostReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A host reports its copies, by the names of their files."""

    free_bytes: int
    """The space that further blobs may take."""
    stored: dict[str, None] = {}
    """The copies that are synced, and not known to be damaged."""
    fetching: dict[str, int] = {}
    """The bytes that have arrived."""
    failures: dict[str, str] = {}
    """The reason for each failed fetch, until the host would try it again."""
    verifying: int = 0
    """The number of copies that wait to be hashed."""
    unsound: tuple[str, ...] = ()
    """The files that have failed their last scrub, even if they were replaced since."""
    damaged: tuple[str, ...] = ()
    """The programs with an unpacked file that is damaged, and could not be replaced."""
    exposed: tuple[str, ...] = ()
    """The programs with a running instance that may have read a damaged file."""


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """The reports of the hosts that have replied. `drained`: hosts that should become empty."""

    reports: Mapping[NodeId, HostReport]
    electorate: Configuration
    names: Mapping[NodeId, str]
    drained: Collection[str] = ()

    @property
    def wanted(self) -> int:
        """The number of copies that each blob should have."""
        return min(len(self.electorate.voters) // 2 + 1, len(self.electorate.data_voters))

    @property
    def required(self) -> int:
        """The number of copies with which an upload is complete."""
        witness = self.electorate.witness
        hosts = sum(node != witness for node in self.reports)
        return max(1, self.wanted - 1) if witness and hosts < self.wanted else self.wanted

    def named(self, nodes: Iterable[NodeId]) -> list[str]:
        """The sorted names of these hosts."""
        return sorted(self.names.get(node, node[:8]) for node in nodes)

    def copies(self, file: BlobFile) -> list[NodeId]:
        """The hosts that have reported a copy."""
        name = file.name
        return sorted(node for node, report in self.reports.items() if name in report.stored)

    def unsound(self, file: BlobFile) -> list[NodeId]:
        """The hosts whose copy has failed its last scrub."""
        return [node for node, report in self.reports.items() if file.name in report.unsound]

    def absent(self, record: BlobRecord) -> list[NodeId]:
        """The holders that have not replied."""
        return [node for node in record.holders if node not in self.reports]

    def holders(self, record: BlobRecord) -> tuple[NodeId, ...]:
        """The holders to record. Absent ones are dropped once their copies are replaced."""
        copies = self.copies(record.file)
        return tuple(copies if len(copies) >= self.wanted else sorted(copies + self.absent(record)))

    def targets(self, file: BlobFile, *, awaited: int = 0) -> list[NodeId]:
        """The hosts that should fetch a copy now. `awaited`: copies that will be back soon.

        A copy on a drained host or a witness is replaced if another host can take it. A drained
        host gets one only if there would be too few otherwise.
        """
        copies = self.copies(file)
        staying = sum(
            node not in self.drained and node != self.electorate.witness for node in copies
        )
        if not copies or staying >= self.wanted:
            return []
        if any(node in self.drained for node in copies):
            awaited = 0  # an operator waits for the drain
        targets: list[NodeId] = []
        for node in self.candidates(file):
            counted = len(copies) if node in self.drained else staying
            if counted + awaited + len(targets) < self.wanted:
                targets.append(node)
        return targets

    def check_capacity(self, file: BlobFile) -> None:
        """Errors: Refused if too few hosts can store this blob."""
        possible = len(self.copies(file)) + len(self.candidates(file))
        if possible >= self.required:
            return
        free = min((self._free(node, file) for node in self._lacking(file)), default=None)
        details = {"free": free} if free is not None and free < file.size else {}
        hosts = "1 host" if self.required == 1 else f"{self.required} hosts"
        reason = f"{file} needs {format_size(file.size)} on {hosts}, but {self.obstacles(file)}"
        raise Refused("full" if details else "timed-out", reason, details)

    def obstacles(self, file: BlobFile) -> str:
        """Why no further host can take a copy."""
        reasons = sorted(filter(None, (self._obstacle(node, file) for node in self._lacking(file))))
        return "; ".join(reasons[:3]) or "no further host replies"

    def _lacking(self, file: BlobFile) -> list[NodeId]:
        excluded = (*self.copies(file), self.electorate.witness)
        return [node for node in self.reports if node not in excluded]

    def candidates(self, file: BlobFile) -> list[NodeId]:
        """The hosts that can take a copy, the best first. Voters are preferred, because
        maintenance stops only a minority of them. Rendezvous hashing spreads the blobs, and lets
        two nodes choose alike."""

        def rank(node: NodeId) -> tuple[bool, bool, bool, bytes]:
            is_idle = file.name not in self.reports[node].fetching
            spread = hashlib.sha256(f"{file.id}{node}".encode()).digest()
            return node in self.drained, is_idle, not self.electorate.is_voter(node), spread

        able = (node for node in self._lacking(file) if not self._obstacle(node, file))
        return sorted(able, key=rank)

    def _free(self, node: NodeId, file: BlobFile) -> int:
        report = self.reports[node]
        return max(0, report.free_bytes - headroom(file.owner, report.stored))

    def _obstacle(self, node: NodeId, file: BlobFile) -> str:
        report = self.reports[node]
        [host] = self.named([node])
        if (free := self._free(node, file)) < file.size and file.name not in report.fetching:
            return f"{host} has {format_size(free)} left for it"
        if file.name in report.failures:
            return f"{host} could not fetch it: {report.failures[file.name]}"
        return ""

    def dependent_on(self, node: NodeId, records: Iterable[BlobRecord]) -> list[str]:
        """The programs with a blob that this host has, and no other one that has replied."""
        owners = {
            record.file.owner
            for record in records
            if node in self.holders(record) and self.copies(record.file) in ([], [node])
        }
        return sorted(owners)


class Absences:
    """Delays the replacement of copies whose host may be back in a moment."""

    def __init__(self) -> None:
        self._since: dict[NodeId, float] = {}

    def repairs(
        self,
        records: Collection[BlobRecord],
        survey: Survey,
        states: Mapping[NodeId, MemberState],
        *,
        now: float,
    ) -> dict[BlobFile, list[NodeId]]:
        """The hosts that should fetch each blob now. Call this with each survey."""
        absent = (node for record in records for node in survey.absent(record))
        self._since = {node: self._since.get(node, now) for node in absent}
        awaited = {
            node
            for node, since in self._since.items()
            if now - since < GRACE_S_BY_STATE.get(states.get(node), GRACE_S)
        }
        return {
            each.file: survey.targets(each.file, awaited=len(awaited.intersection(each.holders)))
            for each in records
        }
