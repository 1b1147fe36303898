"""Changes the engine of a volume on this host. Errors: MusterError, OSError."""

from __future__ import annotations

from muster.volumes.btrfs import mounting, tools
from muster.volumes.btrfs.engine import BtrfsEngine
from muster.volumes.channel import Offer
from muster.volumes.engine import Engine
from muster.volumes.manifest import Manifest, difference
from muster.volumes.messages import printable
from muster.volumes.metadata import VolumeState
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import NO_MARK
from muster_protocol.volumes.start_rules import arrival


def convert(former: Engine, engine: Engine) -> None:
    """Copy the volume of a program that does not run, verify it, and set the old one aside."""
    report = former.inspect()
    former.check_start(report)
    if not report.exists:
        return
    with (
        former.reading(NO_MARK, None) as (sources, _),
        engine.replacing(VolumeState(report.mark)) as stages,
    ):
        for source, stage in zip(sources, (each.resolve() for each in stages), strict=True):
            if not source.exists():
                continue
            tools.run("cp", "--archive", "--no-target-directory", "--", source, stage)
            tools.run("sync", "--file-system", stage)
            old, new = (Manifest([each], is_numeric=True).read() for each in (source, stage))
            if paths := difference(old.entries, new.entries).data:
                raise LocalError(f"the copy of {printable(paths[0])} differs from the original")
        if isinstance(former, BtrfsEngine):
            mounting.unbind(former.store.top)
    if isinstance(former, BtrfsEngine):  # `bind` sets directories aside
        former.retire()


def make_way(former: Engine, offer: Offer) -> None:
    """Set the volume aside, because snapshots of another engine arrive."""
    report = former.inspect()
    if arrival(report.mark if report.exists else None, offer.term, offer.lost) == "refuse":
        raise LocalError(f"{former.metadata.directory} has the data of a later start")
    if report.exists or isinstance(former, BtrfsEngine):
        former.retire()
