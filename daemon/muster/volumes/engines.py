"""The operations on a volume, each with the right `Engine`. All functions block.

The disk says which engine has a volume on this host: btrfs if its image has one, and otherwise the
default engine. During a conversion, that is not the declared engine yet. A start converts the
volume to the declared engine, and a receiver takes that of its sender.

Errors of all functions: MusterError, OSError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.volumes import conversion
from muster.volumes.btrfs.engine import BtrfsEngine
from muster.volumes.btrfs.store import read_catalog
from muster.volumes.channel import Channel
from muster.volumes.engine import Engine, OnReport
from muster.volumes.files_engine import FilesEngine
from muster.volumes.messages import Begin, Report
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.progress import reporting_traffic
from muster_protocol.errors import LocalError, MusterError, Refused
from muster_protocol.programs.reasons import Code, TaggedError
from muster_protocol.programs.wording import say

ENGINES: Final[dict[str, type[Engine]]] = {"": FilesEngine, "btrfs": BtrfsEngine}


@contextlib.contextmanager
def stored(metadata: VolumeMetadata, begin: Begin) -> Iterator[Engine]:
    """The engine that has the volume on this host. This creates nothing."""
    if metadata.has_image() and read_catalog(metadata).state is not None:
        with metadata.opened():
            yield BtrfsEngine(metadata, begin)
    else:
        yield FilesEngine(metadata, begin)


def look(directory: Path, begin: Begin, on_progress: Callable[[], None] = lambda: None) -> Report:
    with stored(VolumeMetadata.of(directory, begin), begin) as engine:
        return engine.inspect(on_progress)


def prepare(directory: Path, begin: Begin, on_report: OnReport = lambda _: None) -> Report:
    """`on_report` gets heartbeats while the files are copied for another engine."""
    metadata = VolumeMetadata.of(directory, begin)
    with metadata.locked(), stored(metadata, begin) as former:
        if former.name == begin.engine:
            conversion.discard(former)
            return former.prepare()
        with reporting_traffic(on_report):
            return conversion.convert(former, lambda: ENGINES[begin.engine](metadata, begin))


def begin_update(directory: Path, begin: Begin, source: Source) -> None:
    """Retain a snapshot of a running group, before members of a new version start."""
    with stored(VolumeMetadata.of(directory, begin), begin) as engine:
        if not isinstance(engine, BtrfsEngine):
            raise LocalError("the volume is not converted to btrfs yet")
        with engine.store.edited() as catalog:
            engine.store.begin_version(catalog, source, begin.task_digest)


def copy_ahead(directory: Path, begin: Begin, source: Source, on_report: OnReport) -> None:
    """Begin the conversion of a running program's volume, or cancel it if the engine stays."""
    metadata = VolumeMetadata.of(directory, begin)
    with metadata.opened(), stored(metadata, begin) as former:
        conversion.discard(former)
        if former.name == begin.engine:
            return
        (metadata.path / conversion.STAMPS).touch()
        try:
            conversion.copy_ahead(former, ENGINES[begin.engine](metadata, begin), source, on_report)
        except (MusterError, OSError):
            conversion.discard(former)  # the program may need the space
            raise


def tend(directory: Path, begin: Begin, on_report: OnReport, orders: int = 0) -> None:
    with stored(VolumeMetadata.of(directory, begin), begin) as engine:
        engine.tend(orders, on_report)


def send(
    directory: Path, descriptor: int, begin: Begin, on_report: OnReport, orders: int = 0
) -> None:
    metadata = VolumeMetadata.of(directory, begin)
    with (
        contextlib.closing(Channel(descriptor, begin.key, is_sender=True)) as channel,
        metadata.opened(),
        stored(metadata, begin) as engine,
    ):
        try:
            engine.send(channel, orders, on_report)
        except Refused as error:
            on_report(Report(why_not=str(error), is_lasting=error.reason != Code.OTHER_DIRECTORIES))


def receive(directory: Path, descriptor: int, begin: Begin, on_report: OnReport) -> None:
    """The sender gets the reason of an error, too."""
    metadata = VolumeMetadata.of(directory, begin)
    with (
        contextlib.closing(Channel(descriptor, begin.key, is_sender=False)) as channel,
        metadata.locked(),
    ):
        offer = channel.offer()
        try:
            if offer.directories != len(metadata.directories):
                raise TaggedError(say(Code.OTHER_DIRECTORIES))
            with stored(metadata, begin) as former:
                if offer.engine not in ("", begin.engine, former.name):
                    raise LocalError("the volume is not declared with that engine here")
                conversion.discard(former)
                engine = ENGINES[offer.engine](metadata, replace(begin, rules=offer.rules))
                if former.name != engine.name:
                    on_report = conversion.make_way(former, offer, on_report)
                engine.receive(channel, offer, on_report)
        except (LocalError, OSError) as error:
            channel.refuse(error)
            raise
