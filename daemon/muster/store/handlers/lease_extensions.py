"""Extends the leases of this daemon's clients over a planned restart, and ends those extensions.

`muster_protocol.store.leases` has the rules, and `client._extension` the client's side.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
from collections.abc import Awaitable, Callable, Set
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.base.config.paths import shutdown_file, tokens_socket
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.store import LeaseExtension, LeaseParams
from muster_protocol.effects import Notify
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.store import commands
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LEASE_RECORDS, LEASE_S, LEASES
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.store.access import StoreAccess

RENEWAL_TIMEOUT_S: Final = 4.0
"""A stop waits so long after a client's last renewal for its next one: two of its intervals."""

POLL_INTERVAL_S: Final = 0.1

MARKER_PREFIX: Final = "restart-"
MARKER_MODE: Final = 0o644

REMOVED_PREFIX: Final = "removed-"
"""An empty file of this name stands for a removed marker until its extension has ended, because
this run of the daemon may be too short for that. The rest of the name is the extension's id."""


class LeaseExtensions:
    """Start `end_earlier` with the daemon, and await `prepare_restart` before it stops."""

    def __init__(self, node: StoreAccess) -> None:
        self._node = node
        self._clock = node.clock
        socket = node.config.control.socket
        self._directory = Path(tokens_socket(socket)).parent.absolute()
        """It outlasts the daemon, and containers have it too."""
        self._shutdown_file = Path(shutdown_file(socket))
        self._is_stopping = False
        self._renewed_at: dict[str, float] = {}
        """The leases that a stop would wait for, oldest first."""
        self._granted: dict[str, LeaseExtension] = {}

    # --- before the restart -------------------------------------------------------------------

    async def prepare_restart(self) -> None:
        """Wait until each living client has renewed its lease, and so has got an extension."""
        self._is_stopping = not self._shutdown_file.exists()
        while self._extends and self._awaited():
            await self._clock.sleep(POLL_INTERVAL_S)

    @property
    def _extends(self) -> bool:
        """Just after its start, a daemon may learn the cluster version only while it stops."""
        return self._is_stopping and features.KEPT_LOCKS.in_cluster(self._node.cluster_version())

    def _awaited(self) -> int:
        """Forget the clients that are silent, and count the others."""
        too_old = self._clock.now() - RENEWAL_TIMEOUT_S
        while next(iter(self._renewed_at.values()), too_old) < too_old:
            del self._renewed_at[next(iter(self._renewed_at))]
        return len(self._renewed_at)

    def forget(self, lease: str) -> None:
        """A stop need not wait for this lease."""
        self._renewed_at.pop(lease, None)

    async def renewed(self, params: LeaseParams, entry: commands.KeyValue) -> LeaseExtension | None:
        """A lease was opened or renewed, and has this entry. Returns its extension if this daemon
        stops. Errors: as `StoredRecords`."""
        lease = params.lease
        stored = LEASE_RECORDS.decode(entry.value).extension
        if self._extends and params.restart_check:
            if lease not in self._granted or self._granted[lease].id != stored:
                await self._extend(params, entry)
            self.forget(lease)
            return self._granted.get(lease)
        if params.restart_check:
            self._awaited()
            self.forget(lease)
            self._renewed_at[lease] = self._clock.now()
        if stored and stored == params.unused_extension:
            await self._store(entry, "")
        return None

    async def _extend(self, params: LeaseParams, entry: commands.KeyValue) -> None:
        self._granted.pop(params.lease, None)
        id_ = self._node.entropy.token_bytes(16).hex()
        marker = self._marker(params.lease) if params.restart_check == "marker" else None
        try:
            if marker is not None:
                marker.write_text(id_)
                marker.chmod(MARKER_MODE)
        except OSError as error:
            self._report(error)
            return
        if await self._store(entry, id_):
            # The leader may have decided to end the lease before it saw the extension.
            result = await StoredRecords(self._node).execute(commands.Renew(params.lease))
            if isinstance(result, commands.Done):
                self._granted[params.lease] = LeaseExtension(id=id_, marker=str(marker or ""))

    async def _store(self, entry: commands.KeyValue, extension: str) -> bool:
        """Change a lease's extension. False if its entry has changed, or the store is full."""
        value = encode(replace(LEASE_RECORDS.decode(entry.value), extension=extension))
        put = commands.Put(entry.key, value, entry.revision)
        return isinstance(await StoredRecords(self._node).execute(put), commands.Done)

    def _marker(self, lease: str) -> Path:
        """Every user can list it, and who knows a lease's id can end that lease."""
        return self._directory / (MARKER_PREFIX + hashlib.sha256(lease.encode()).hexdigest()[:32])

    def _report(self, error: OSError) -> None:
        notice = Notify("leases.marker.failed", Severity.WARNING, {"reason": str(error)})
        self._node.log("control", notice)

    # --- after the restart --------------------------------------------------------------------

    async def end_earlier(self) -> None:
        """End the extensions that the last run has granted, so that dead holders lose their locks.
        The markers stay until the cluster answers, because no client could renew before."""
        markers = sorted(self._directory.glob(f"{MARKER_PREFIX}*"))
        removed = sorted(self._directory.glob(f"{REMOVED_PREFIX}*"))
        if not (markers or removed):
            return
        await self._until_answered(lambda: StoredRecords(self._node).revision_of_quorum())
        if self._is_stopping:  # the markers count for the next restart
            return
        unused: set[str] = set()
        in_use = {each.name.removeprefix(REMOVED_PREFIX) for each in removed}
        for marker in markers:
            try:
                id_, is_locked = _remove(marker)
            except OSError as error:
                self._report(error)
            else:
                (in_use if is_locked else unused).add(id_)
        if in_use:  # a stop has to wait for their holders, although they have not renewed here yet
            self._renewed_at[""] = self._clock.now()
        # The command of a holder that has just died or given up needs a moment to end.
        for delay_s, ids in ((EXPIRY_TIMEOUT_S - LEASE_S, unused), (LEASE_S, in_use)):
            await self._clock.sleep(delay_s)
            await self._until_answered(functools.partial(self._end, ids - {""}))
            for id_ in sorted(ids):
                with contextlib.suppress(OSError):  # the next run then ends it again, to no effect
                    (self._directory / f"{REMOVED_PREFIX}{id_}").unlink()

    async def _end(self, ids: Set[str]) -> None:
        for entry in await StoredRecords(self._node).list_prefix(LEASES):
            if LEASE_RECORDS.decode(entry.value).extension in ids:
                await self._store(entry, "")

    async def _until_answered(self, request: Callable[[], Awaitable[object]]) -> None:
        while True:
            with contextlib.suppress(Refused, OutcomeUnknown):  # there is no leader yet
                await request()
                return
            await self._clock.sleep(POLL_INTERVAL_S)


def _remove(marker: Path) -> tuple[str, bool]:
    """Returns the id of its extension, and whether a client still relies on it. Errors: OSError."""
    with marker.open(errors="replace") as file:
        text = file.read()
        id_ = text if text.isalnum() else ""  # a power cut can leave zeros
        marker.with_name(f"{REMOVED_PREFIX}{id_}").touch()
        marker.unlink()
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return id_, True
        return id_, False
