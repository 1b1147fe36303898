"""Typed requests for the commands that need more than the client's methods offer.

Prefer `context.client`. Use `context.requests` where `--json` prints a whole reply of which the
client returns a part, where a parameter is not public, or where a request needs its own timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from muster.client.calls import is_endless
from muster_protocol.control import (
    backups,
    methods,
    programs,
    requests,
    rollouts,
    shared,
    signals,
    store,
)
from muster_protocol.control.bases import DoneResult, NoParams, Params, Result

if TYPE_CHECKING:
    from muster.client.blocking import Client

P = ParamSpec("P")
R = TypeVar("R", bound=Result)


class Requests:
    """Each attribute sends one request, and takes the fields of its parameters as keywords.

    `timeout_s` applies to a call, and to each item of a stream that ends by itself.
    """

    def __init__(self, client: Client, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = timeout_s
        call = self._call
        stream = self._stream

        self.status = call("status", NoParams, methods.StatusResult)
        self.members = call("members", NoParams, methods.MembersResult)
        self.locks_list = call("locks.list", store.LocksParams, store.LocksResult)
        self.signals_send = call("signals.send", signals.SendParams, DoneResult)
        self.kv_get = call("kv.get", store.KvGetParams, store.KvResult)
        self.kv_put = call("kv.put", store.KvPutParams, store.KvResult)
        self.kv_delete = call("kv.delete", store.KvChangeParams, store.KvResult)
        self.kv_list = call("kv.list", store.KvListParams, store.KvListResult)
        self.kv_delete_prefix = call(
            "kv.delete-prefix", store.KvDeletePrefixParams, store.KvDeletedResult
        )
        self.kv_transact = call("kv.transact", store.KvTransactParams, store.KvTransactedResult)
        self.shared_put = call("shared.put", shared.SharedPutParams, shared.SharedWrittenResult)
        self.shared_remove = call(
            "shared.remove", shared.SharedRemoveParams, shared.SharedWrittenResult
        )
        self.shared_count = call(
            "shared.count", shared.SharedCountParams, shared.SharedWrittenResult
        )
        self.shared_rivals = call(
            "shared.rivals", shared.SharedConflictsParams, shared.SharedConflictsResult
        )
        self.programs_put = call("programs.put", programs.PutParams, programs.PutResult)
        self.programs_list = call("programs.list", programs.ProgramsParams, programs.ProgramsResult)
        self.programs_call = call("programs.call", programs.AgentCallParams, programs.CallResult)
        self.programs_remove = call(
            "programs.remove", programs.RemoveParams, programs.RemovedResult
        )
        self.programs_removed_folders = call(
            "programs.removed-folders", programs.ProgramParams, rollouts.RemovedFoldersResult
        )
        self.programs_reset = call("programs.reset", programs.ProgramParams, DoneResult)
        self.programs_rollback = call("programs.rollback", rollouts.RollbackParams, DoneResult)
        self.programs_verify = call("programs.verify", programs.ProgramParams, DoneResult)
        self.volumes_hosts = call(
            "volumes.hosts", programs.ProgramParams, backups.VolumeHostsResult
        )
        self.volumes_snapshots = call(
            "volumes.snapshots", programs.ProgramParams, backups.SnapshotsResult
        )
        self.volumes_retain = call(
            "volumes.retain", programs.ProgramParams, backups.SnapshotRetainedResult
        )
        self.volumes_piece = call("volumes.piece", backups.PieceParams, DoneResult)

        self.events = stream("events", methods.EventsParams, methods.EventItem)
        self.monitor = stream("monitor", methods.MonitorParams, methods.LogItem)
        self.debug_flight = stream("debug.flight", NoParams, methods.FileSlice)
        self.signals_tail = stream("signals.tail", signals.TailParams, signals.SignalItem)
        self.programs_logs = stream(
            "programs.logs", programs.ProgramLogsParams, programs.ProgramLogItem
        )
        self.programs_trace = stream(
            "programs.trace", programs.CallLogsParams, programs.ProgramLogItem
        )
        self.routes_requests = stream(
            "routes.requests", requests.RequestsParams, requests.RequestsItem
        )
        self.store_backup = stream("store.backup", store.BackupParams, store.BackupItem)
        self.backup_store = stream("backup.store", store.SalvageParams, store.BackupItem)
        self.backup_shared = stream("backup.shared", NoParams, backups.StreamItem)
        self.volumes_export = stream("volumes.export", backups.ExportParams, backups.StreamItem)
        self.volumes_restore = stream(
            "volumes.restore", backups.SnapshotRestoreParams, backups.SnapshotRestoreItem
        )
        self.volumes_files = stream(
            "volumes.files", backups.SnapshotPathParams, backups.SnapshotFilesItem
        )
        self.volumes_read = stream("volumes.read", backups.SnapshotPathParams, backups.StreamItem)
        self.volumes_import = stream("volumes.import", backups.ImportParams, backups.StreamItem)

    def with_timeout(self, timeout_s: float) -> Requests:
        """The same requests on the same connection, with another timeout."""
        return Requests(self._client, timeout_s)

    def _call(self, method: str, params: Callable[P, Params], result: type[R]) -> Callable[P, R]:
        assert _is_declared(method, params, result)
        return partial(self._client.call, method, timeout_s=self._timeout_s)

    def _stream(
        self, method: str, params: Callable[P, Params], item: type[R]
    ) -> Callable[P, Generator[R, None, None]]:
        assert _is_declared(method, params, item)

        def items(*args: P.args, **fields: P.kwargs) -> Generator[R, None, None]:
            given = params(*args, **fields)
            timeout_s = None if is_endless(method, given) else self._timeout_s
            return self._client.stream(method, given, item_timeout_s=timeout_s)

        return items


def _is_declared(method: str, params: object, result: object) -> bool:
    row = methods.METHODS[method]
    return row.params is params and row.result is result
