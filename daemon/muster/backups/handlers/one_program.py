"""Control methods that restore one program from a backup into a running cluster.

`restore.begin` declares the program as stopped. It cannot start until `restore.finish`, and each
step before that can be repeated. No request takes a key of the store, so a restore cannot bring
back tokens, leases or the records of other programs.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from muster.control.requests import Caller, Handlers
from muster.scheduler.handlers.declarations import DeclarationHandlers
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.unfinished_restores import RESTORING, marker
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import StoredRecords, as_error, until_cluster_version
from muster_protocol.agents.journal import has_turns
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import backups as b
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import LocalError, Refused, RemoteError, UsageError
from muster_protocol.programs.records import (
    DECODERS,
    ENTRIES,
    PROGRAMS,
    STATES,
    Program,
    secret_key,
)
from muster_protocol.programs.removal import removal_warning
from muster_protocol.scheduler.secret_files import sealed_with, unseal
from muster_protocol.store.commands import (
    BulkTransaction,
    Condition,
    Delete,
    Operation,
    Put,
    Transacted,
    Transaction,
)


class RestoreHandlers(Handlers[ProgramHandlerContext]):
    """Answers `muster restore --only`, on one node."""

    async def restore_begin(self, params: b.RestoreBeginParams, caller: Caller) -> DoneResult:
        name = params.name
        await until_cluster_version(self._node, features.SMALL_RESTORES)
        records = StoredRecords(self._node)
        versions = Versions(self._node, records, name)
        while await versions.read_to_declare() is None:  # again if somebody else was faster
            try:
                saved: Program = DECODERS[PROGRAMS].decode(params.record)
            except RemoteError as error:
                raise UsageError(f"the declaration of {name} is damaged: {error}") from error
            secrets = {file: self._secret(params, saved, file) for file in saved.task.secrets}
            program = await DeclarationHandlers(self._node, self._audit).prepare_restored(
                records, versions, saved, params, secrets
            )
            self._audit.command(caller, "restore", {"program": name, "backup": params.backup})
            await records.write(RESTORING + name, marker(program, params.backup))
            is_stored = await versions.store(program, await versions.declared(program, caller, []))
            if not is_stored and await versions.read() is None:
                raise Refused("conflict", "another route was declared meanwhile: try again")
        await _while_unfinished(records, name, params.backup)
        return DoneResult(message=f"{name} is declared")

    def _secret(self, params: b.RestoreBeginParams, saved: Program, file: str) -> bytes:
        """The content of a secret file. Errors: Refused."""
        if file in params.secrets:
            return params.secrets[file]
        sealed = params.sealed.get(file, b"")
        try:
            key = secret_key(params.name, file, saved.secrets_id)
            return unseal(self._node.keys(), key, sealed)
        except LocalError as error:
            needs = f"the cluster secret with the id {sealed_with(sealed)}"
            reason = f"the secret file {params.name}/{file} needs {needs}"
            raise Refused("conflict", f"{reason}: name it with --secret-file") from error

    async def restore_states(self, params: b.RestoreStatesParams, _caller: Caller) -> DoneResult:
        name = params.name
        own = (f"{name}/", f"{name}\0")
        for key in (*params.states, *params.entries):
            if not (key.startswith(own) or key == name):
                raise UsageError(f"{key!r} belongs to no agent of {name}")
        states = {key: _without_revisions(key, value) for key, value in params.states.items()}
        await self._check_turns(params)
        for prefix, values in ((STATES, states), (ENTRIES, params.entries)):
            if values:
                await self._commit([name], params.backup, partial(_stored, prefix, values))
        return DoneResult(message=f"the states of {params.name} are stored")

    async def _check_turns(self, params: b.RestoreStatesParams) -> None:
        """Errors: Refused if these data have durable turns, which the cluster does not know."""
        feature = features.DURABLE_TURNS
        if feature.in_cluster(self._node.cluster_version()):
            return
        states = map(SAVED_STATES.decode, params.states.values())
        if has_turns(states, (key.partition("\0")[2] for key in params.entries)):
            await until_cluster_version(self._node, feature)
            if not feature.in_cluster(version := self._node.cluster_version()):
                use = f"{params.name} has saved turns or receipts: their restore"
                raise Refused("unsupported", feature.refusal(version, use))

    async def restore_finish(self, params: b.RestoreFinishParams, caller: Caller) -> DoneResult:
        self._audit.command(caller, "restore finish", {"program": ", ".join(params.names)})
        deletes = tuple(Delete(RESTORING + name) for name in params.names)
        await self._commit(params.names, params.backup, lambda ifs: Transaction(ifs, deletes))
        return DoneResult(message="the restore is complete")

    async def _commit(
        self, names: list[str], backup: str, change: Callable[[tuple[Condition, ...]], Operation]
    ) -> None:
        """Commit the change with the conditions that it gets. Errors: Refused unless these programs
        are being restored from this backup."""
        records = StoredRecords(self._node)
        while True:  # again if somebody else was faster
            pairs = [await _while_unfinished(records, name, backup) for name in names]
            result = await records.execute(change(tuple(itertools.chain(*pairs))))
            if not isinstance(result, Transacted):
                raise as_error(result, RESTORING)
            if result.succeeded:
                return


def _stored(prefix: str, values: dict[str, bytes], conditions: tuple[Condition, ...]) -> Operation:
    """A bulk transaction has to write one key apart from its prefix, so it rewrites the marker."""
    _, has_marker = conditions
    assert isinstance(has_marker.operand, bytes)
    return BulkTransaction(conditions, Put(has_marker.key, has_marker.operand), prefix, (), values)


async def _while_unfinished(
    records: StoredRecords, name: str, backup: str
) -> tuple[Condition, Condition]:
    """The conditions that the program is unchanged, and has its marker. Errors: Refused unless it
    is being restored from this backup."""
    entry = await records.read(PROGRAMS + name)
    if entry is None:
        raise Refused("not-found", f"no restore of {name} is under way")
    stored = await records.read(RESTORING + name)
    program = DECODERS[PROGRAMS].decode(entry.value)
    if stored is None or stored.value != marker(program, backup):
        fix = f"to replace it with the backup, run muster rm {name} first{removal_warning(program)}"
        raise Refused("conflict", f"there is a program {name!r} already: {fix}")
    is_unchanged = Condition(entry.key, "revision", "=", entry.revision)
    return is_unchanged, Condition(stored.key, "value", "=", stored.value)


def _without_revisions(agent: str, value: bytes) -> bytes:
    """A saved state for this cluster, whose revisions may be lower than those of the backup. An
    agent refuses a state from a later epoch than its own. Errors: UsageError."""
    try:
        return encode(replace(SAVED_STATES.decode(value), epoch=0, forgotten=0))
    except RemoteError as error:
        raise UsageError(f"the saved state of {agent} is damaged: {error}") from error
