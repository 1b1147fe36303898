"""The default engine behind the interface of `engine`. It keeps a volume in ordinary directories,
and finds changes by scanning them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from muster.base.atomic_files import sync_directory
from muster.base.process_tree import Source
from muster.volumes import precopy, replica
from muster.volumes.channel import Channel, Offer
from muster.volumes.engine import Engine, OnReport, give_to_user
from muster.volumes.live import live_snapshot
from muster.volumes.messages import Report
from muster.volumes.metadata import VolumeState
from muster.volumes.receive import Receiver
from muster.volumes.send import Sender
from muster_protocol.errors import LocalError, Refused, RemoteError, StorageCorrupt
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion
from muster_protocol.programs.rules.storage import CONVERTED_SUFFIX


class FilesEngine(Engine):
    """It needs no privileges, and works on any file system."""

    name = ""

    def inspect(self, on_progress: Callable[[], None] = lambda: None) -> Report:
        self.metadata.remove_stale_stages()
        precopy.discard(self.metadata, on_progress)
        return self.metadata.inspect(on_progress=on_progress)

    def prepare(self) -> Report:
        metadata = self.metadata
        replica.replay_journal(metadata)
        report = metadata.inspect(self.begin)
        self.check_start(report)
        if not metadata.read().is_complete:
            metadata.set_aside()
        if not report.exists or report.mark == NO_MARK:
            metadata.write(VolumeState())  # or a former version could count for the new directories
        for each in metadata.directories:
            each.mkdir(mode=0o700, exist_ok=True)
            give_to_user(each, self.begin)
            sync_directory(each.parent)
        metadata.write(VolumeState(mark=VolumeVersion(self.begin.term, LIVE)))
        if not report.exists:
            return metadata.inspect()
        return replace(report, mark=metadata.read().mark, is_changed=False, is_original=True)

    def send(self, channel: Channel, orders: int, on_report: OnReport) -> None:
        sender = Sender(self.metadata, channel, self.begin, on_report)
        try:
            sender.run(orders)
        except Refused as error:
            sender.refused(error)

    def receive(self, channel: Channel, offer: Offer, on_report: OnReport) -> None:
        receiver = Receiver(self.metadata, channel, offer, self.begin.users, on_report)
        try:
            receiver.run()
        except (LocalError, OSError):
            (self.metadata.path / "part").unlink(missing_ok=True)  # others may need the space
            with contextlib.suppress(RemoteError):  # the first error says more
                for _ in receiver.turn:  # the sender listens after its turn
                    pass
            raise
        finally:
            precopy.discard_locked(self.metadata, lambda: None)

    def tend(self, orders: int, on_report: OnReport) -> None:  # noqa: ARG002 (it runs once)
        precopy.discard(self.metadata)
        on_report(Report())

    @contextlib.contextmanager
    def reading(
        self, at_least: VolumeVersion, source: Source | None
    ) -> Iterator[tuple[Sequence[Path], float]]:
        metadata = self.metadata
        if source is not None:
            metadata.check_not_hidden(at_least)
            with live_snapshot(metadata, source, is_numeric=self.begin.is_numeric) as snapshot:
                yield snapshot
            return
        if metadata.present() is None:
            raise LocalError(f"it has no complete replica in {metadata.directory}")
        with metadata.opened(), metadata.files_locked():
            # A journal may come at any time, so the files may be newer than this.
            state = metadata.read()
            replica.apply(metadata)
            self._check_replica(state, at_least)
            yield metadata.directories, state.wall or time.time()

    def _check_replica(self, state: VolumeState, at_least: VolumeVersion) -> None:
        metadata = self.metadata
        seal = metadata.seal()
        present = metadata.present()
        report = Report(present.mark, exists=True) if present else Report(exists=False)
        if seal:  # only a seal can show a change, so nothing else is worth a scan
            report = metadata.inspect()
        if report.is_changed:
            raise LocalError(f"somebody has changed its replica in {metadata.directory}")
        if not report.exists or min(state.mark, report.mark) < at_least:
            raise LocalError(f"its replica in {metadata.directory} is not the newest one")
        is_sealed = seal and seal.edits == report.edits and metadata.stored().more == metadata.more
        if seal and is_sealed and not seal.holds(metadata.directories):
            raise LocalError(
                f"{metadata.directory} has changed without a time stamp: check that disk"
            )

    @contextlib.contextmanager
    def replacing(self, state: VolumeState) -> Iterator[Sequence[Path]]:
        metadata = self.metadata
        with metadata.stages() as stages:
            yield stages
            self.retire()
            metadata.write(VolumeState(is_complete=False))  # until all directories are there
            for stage, directory in zip(stages, metadata.directories, strict=True):
                stage.rename(directory)
                sync_directory(directory.parent)
            metadata.write(state)

    @contextlib.contextmanager
    def scratch(self) -> Iterator[tuple[Path, Sequence[Path]]]:
        with self.metadata.stages() as stages:
            yield stages[0].resolve(), self.metadata.directories

    def retire(self, *, is_converted: bool = False) -> None:
        with contextlib.suppress(StorageCorrupt):  # a damaged replica is a reason to replace it
            replica.replay_journal(self.metadata)
        if is_converted:
            self.metadata.write(VolumeState())
            self.metadata.set_aside(CONVERTED_SUFFIX)
        self.metadata.retire()
