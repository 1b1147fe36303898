"""An executor's blobs: it uploads the parts of inputs, and downloads those of results.

A part stays on the client's host until nothing refers to it. Meanwhile, a thread renews a lease at
the queue, so that the pool's hosts keep their copies, too.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Collection
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from muster.client._blob_channel import BlobMissing, ChannelBroken, NoSpace
from muster.client._blobs import Hold
from muster.client._threads import start_thread
from muster.client.batches.link import Link, is_passing
from muster.client.batches.parts import Part
from muster_protocol.agents.batches import BLOB_LEASE_S, check_owner
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import MusterError

T = TypeVar("T")

POLL_INTERVAL_S: Final = 0.25
"""Between two checks for dropped parts, and between two attempts of a transfer."""

RENEW_INTERVAL_S: Final = BLOB_LEASE_S / 4

RECONNECT_TIMEOUT_S: Final = 30.0
"""Longer than the restart of a daemon, or the failover of a remote client."""

SPACE_TIMEOUT_S: Final = 5.0
"""Longer than the hosts need to delete the blobs of finished calls."""


class Retries:
    """Retries transfers while the daemon is away, or while earlier blobs may take the space."""

    def __init__(self) -> None:
        self._largest = 0
        """The largest blob that has fitted. A much larger one is refused at once."""

    def run(self, transfer: Callable[[], T], size: int) -> T:
        """Errors: those of `Blobs`."""
        failed_at = None
        while True:
            try:
                result = transfer()
            except MusterError as error:
                failed_at = failed_at or time.monotonic()
                if time.monotonic() >= failed_at + self._timeout_s(error, size):
                    self._largest = 0
                    raise
                time.sleep(POLL_INTERVAL_S)
            else:
                self._largest = max(self._largest, size)
                return result

    def _timeout_s(self, error: MusterError, size: int) -> float:
        if isinstance(error, NoSpace) and size < 2 * self._largest:
            return SPACE_TIMEOUT_S
        return RECONNECT_TIMEOUT_S if isinstance(error, ChannelBroken) or is_passing(error) else 0.0


def is_lost(error: MusterError) -> bool:
    """Whether a transfer may succeed if its call is sent again."""
    return isinstance(error, BlobMissing) or is_passing(error)


class Transfers:
    """One thread may upload while another one downloads. `queue` owns the blobs."""

    def __init__(self, link: Link, queue: str, executor: str) -> None:
        self._link = link
        self._queue = queue
        self._executor = executor
        self._retries = Retries()
        self._changed = threading.Condition()
        """Guards all below."""
        self._holds = WeakKeyDictionary[Part, Hold]()
        self._is_downloading = False
        self._is_renewing = False

    def upload(self, part: Part) -> BlobRef:
        """Put a part on the client's host, unless it is there. Errors: those of `Blobs`."""
        if (hold := self._holds.get(part)) is None:
            hold = self._retries.run(lambda: self._link.blobs.put(self._queue, [part]), len(part))
            with self._changed:
                self._holds[part] = hold
                self._wake()
        return hold.ref

    def download(self, ref: BlobRef) -> Buffer:
        """The content in memory: a mapping would occupy the host's disk and a descriptor for as
        long as the user keeps the result. Errors: UsageError, and those of `Blobs`."""
        check_owner(ref, self._queue)
        with self._changed:
            self._is_downloading = True
            self._wake()
        try:
            view = self._retries.run(lambda: self._link.blobs.get(ref), ref.size)
        finally:
            self._is_downloading = False
        return view if isinstance(view.obj, bytearray) else bytearray(view)

    def release(self, ids: Collection[str] | None = None) -> None:
        """Release these blobs, or all. A later call uploads their parts again."""
        with self._changed:
            for part, hold in [*self._holds.items()]:
                if ids is None or hold.ref.id in ids:
                    self._holds.pop(part).release()

    def _wake(self) -> None:
        self._changed.notify()
        if not self._is_renewing:
            start_thread(self._renew)
            self._is_renewing = True

    def _ids(self) -> list[str]:
        return [hold.ref.id for hold in self._holds.values()]

    def _renew(self) -> None:
        """This also shows the queue that the executor lives, however long a download takes."""
        sent = list[str]()
        sent_at = time.monotonic()
        pid = os.getpid()
        while os.getpid() == pid:
            with self._changed:
                if self._ids() == sent:
                    self._changed.wait(POLL_INTERVAL_S)
                ids = self._ids()
                if not (ids or sent or self._is_downloading):
                    self._is_renewing = False
                    self._link.close()
                    return
            if ids != sent or time.monotonic() >= sent_at + RENEW_INTERVAL_S:
                sent, sent_at = ids, time.monotonic()
                with contextlib.suppress(MusterError):  # at worst, a host fetches a blob again
                    self._link.call(
                        self._queue, "retain", RENEW_INTERVAL_S, executor=self._executor, blobs=ids
                    )
