"""The record of what an image holds, and the rules for which snapshots stay.

The catalog is a file beside the image, so it can be written when the image is full. A snapshot is
recorded only after a sync. One that is not recorded is deleted: after a power cut, it can look
complete, and have wrong data.

An increment needs a parent that both hosts have. So the sender notes for each replica which
snapshots it has (`Pin`), and gives these pins and their snapshots to all replicas. After a
failover, any two hosts then share one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from muster.volumes.metadata import VolumeState
from muster_protocol.errors import LocalError

HOUR_S: Final = 3600
DAY_S: Final = 86_400

PIN_EXPIRY_S: Final = 7 * DAY_S
"""A host that is so far behind another replica gets a full copy. Its pin holds space."""

OUTDATED_AFTER_S: Final = 600.0
"""The lag after which a host gets a full copy, when the image is nearly full."""

PIN_RENEWAL_INTERVAL_S: Final = 60.0
"""An idle volume's catalog is written only so often."""

OCCASIONAL_SNAPSHOTS_MAX: Final = 10
"""So many stay for each occasion. A busy day of deployments must not fill the image."""

OCCASIONAL_KEEP_S_MIN: Final = 7 * DAY_S
"""They stay so long, or as long as `--data-keep` reaches back. An old one holds much space."""

Occasion = Literal["manual", "deployment"]

Stamp = tuple[str, int]
"""The uuid and the ctransid of the live subvolume. Each change of a file changes it."""


class Snapshot(msgspec.Struct):
    """A read-only subvolume. Its `name` and `uuid` are equal on all hosts."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f-]{1,64}\Z")]
    uuid: str
    wall: float
    lineage: str
    """Snapshots of one lineage share their blocks on this host. Only those are parents of each
    other. An import and a full copy begin a new one."""
    is_retained: bool = False
    """It is the snapshot of its hour, for `--data-keep`."""
    is_final: bool = False
    """A program has ended with it, and it has not been verified since."""
    is_received: bool = False
    occasions: dict[str, float] = {}
    """When it was retained outside the hourly schedule, by `Occasion`."""

    @property
    def reasons(self) -> list[str]:
        """Why it is retained; empty if it only serves replication."""
        return [*(["hourly"] if self.is_retained else []), *sorted(self.occasions)]


class Pin(msgspec.Struct, frozen=True):
    """The parent and the snapshot of a host's last transfer, which began at `wall`. That host has
    at least one of them."""

    uuids: tuple[str, ...]
    wall: float


class Catalog(msgspec.Struct):
    """The volume is the live subvolume if there is one, and otherwise the snapshot `head`."""

    host: str
    """A random id of this image."""
    place: str = ""
    """Where the image was when it got that id. A copy needs its own, or both would share a pin."""
    state: VolumeState | None = None
    """None: the image has no complete volume. Its snapshots can still be parents."""
    snapshots: list[Snapshot] = []
    """The oldest comes first."""
    head: str = ""
    """The uuid of the snapshot that was taken or received last."""
    has_live: bool = False
    """The program runs here, ran here last, or was moved here while it was stopped."""
    lineage: str = ""
    """That of the live subvolume."""
    unchanged: Stamp | None = None
    """While the live subvolume has this stamp, it equals `head`."""
    sealed: Stamp | None = None
    """The stamp at the final snapshot. Another one means that somebody has edited the volume."""
    edits: int = 0
    pins: dict[str, Pin] = {}
    """By the `host` of other images."""
    verified: float = 0.0
    """When this volume or an ancestor was last found equal to that of another host."""
    retained_wall: float = 0.0
    scrubbed_wall: float = 0.0
    task_digest: str = ""
    """Identifies the version of the program that has had the volume last."""

    def named(self, name: str) -> Snapshot:
        """Errors: LocalError if there is no such snapshot."""
        for each in self.snapshots:
            if each.name == name:
                return each
        raise LocalError(f"it has no snapshot {name!r}")

    def find(self, uuid: str) -> Snapshot | None:
        return next((each for each in self.snapshots if each.uuid == uuid), None)

    def pin(self, host: str, pin: Pin) -> None:
        """Record a transfer that begins now."""
        self._clamp_pins(pin.wall)
        last = self.pins.setdefault(host, pin)
        if last.uuids != pin.uuids or pin.wall - last.wall > PIN_RENEWAL_INTERVAL_S:
            self.pins[host] = pin

    def _clamp_pins(self, wall: float) -> None:
        """After a clock was set back, a pin from the future would make all others outdated."""
        self.pins = {host: Pin(pin.uuids, min(pin.wall, wall)) for host, pin in self.pins.items()}

    def merge_pins(self, pins: Mapping[str, Pin]) -> None:
        """Take over the sender's pins."""
        self._clamp_pins(max((pin.wall for pin in pins.values()), default=0.0))
        for host, pin in pins.items():
            if host != self.host and pin.wall >= self.pins.get(host, pin).wall:
                self.pins[host] = pin

    def outdated(self, after_s: float) -> list[str]:
        """The hosts whose pins are so much older than the newest one, which is never outdated."""
        newest = max((pin.wall for pin in self.pins.values()), default=0.0)
        return [host for host, pin in self.pins.items() if newest - pin.wall > after_s]

    def needed(self) -> set[str]:
        """The snapshots that stay even if the image is full. During a trial, the snapshot for the
        rollback is the `head` of the hosts that keep it. A running program needs no `head`."""
        pinned = {uuid for pin in self.pins.values() for uuid in pin.uuids}
        return pinned if self.has_live and self.sealed is None else {self.head, *pinned}

    def is_retention_due(self, keep: tuple[int, int] | None, wall: float) -> bool:
        return any(keep or ()) and wall // HOUR_S != self.retained_wall // HOUR_S

    def retained(self, keep: tuple[int, int] | None) -> set[str]:
        """The newest hourly snapshot, so many before it, and the last one of so many days before.

        Hours and days without a change do not count. So a program that was stopped for a month
        keeps its history, and so does a host whose clock jumps.
        """
        hours, days = keep or (0, 0)
        if not hours and not days:
            return set()
        hourly = [each for each in self.snapshots if each.is_retained]
        daily = list({each.wall // DAY_S: each for each in hourly}.values())
        return {each.uuid for each in (*hourly[-hours - 1 :], *daily[-days - 1 :])}

    def occasional(self, keep: tuple[int, int] | None) -> set[str]:
        """The snapshots that stay because a user or a deployment has retained them. Their age
        counts up to the newest snapshot, so those of an unchanged volume do not expire."""
        hours, days = keep or (0, 0)
        newest = max((each.wall for each in self.snapshots), default=0.0)
        since = newest - max(hours * HOUR_S, days * DAY_S, OCCASIONAL_KEEP_S_MIN)
        kept = set[str]()
        for occasion in ("manual", "deployment") if hours or days else ("manual",):
            taken = [each for each in self.snapshots if occasion in each.occasions]
            recent = taken[-OCCASIONAL_SNAPSHOTS_MAX:]
            kept.update(each.uuid for each in recent if each.occasions[occasion] >= since)
        return kept

    def transfers(self, target: Snapshot, theirs: set[str]) -> list[Snapshot | None]:
        """The newest common parent, or None, and then the snapshots to send, up to `target`.
        `theirs`: the uuids that the other host has."""
        needed = self.needed()
        chain: list[Snapshot | None] = [None]
        for each in self.snapshots:
            if each.lineage != target.lineage:
                continue
            if each.uuid in theirs:
                chain = [each]
            elif each.reasons or each.uuid in needed or each.uuid == target.uuid:
                chain.append(each)
            if each.uuid == target.uuid:
                break
        return chain
