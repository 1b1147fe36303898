"""The stored versions of one program: its record, its history, and the files that they need.

A declaration and its entry in the history are stored in one transaction. Secret files and code are
stored before that, under keys of their own, and deleted when no retained version needs them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.access.handlers.program_tokens import renew_program_token
from muster.access.users import actor
from muster.agents.handlers.stored_tasks import await_removal
from muster.agents.stored.access import AgentStore
from muster.agents.stored.code import unused_code
from muster.blobs.durable.references import reference_conditions
from muster.scheduler.handlers.unfinished_restores import refuse_unfinished_restore
from muster.store.handlers.stored_records import NEW, StoredRecords, as_error
from muster_protocol.access.tokens import PROGRAM_TOKEN_FILE
from muster_protocol.base import features
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs import history, images, rollouts
from muster_protocol.programs.dependencies import stored_files
from muster_protocol.programs.history import DECLARATIONS, Declaration, History, history_key
from muster_protocol.programs.records import (
    ALLOCATIONS,
    CODE,
    DECODERS,
    PROGRAMS,
    ROLLOUTS,
    UNDO,
    UPDATES,
    Allocation,
    Program,
    allocation_key,
    record_bytes,
    secret_key,
    update_key,
)
from muster_protocol.programs.rollouts import ROLLOUT_RECORDS, Rollout
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal, unseal
from muster_protocol.store.commands import Condition, Delete, Put, Rejected, Transacted, Transaction
from muster_protocol.store.deletions import TASKS

if TYPE_CHECKING:
    from muster.control.requests import Caller
    from muster.scheduler.handlers.ports import ProgramHandlerContext

SECRETS_ID_BYTES: Final = 8


class Versions:
    """One program, as one request has read it. Errors of all methods: as `StoredRecords`."""

    def __init__(self, node: ProgramHandlerContext, records: StoredRecords, name: str) -> None:
        self._node = node
        self._records = records
        self._name = name
        self._revision = NEW
        self._stored: dict[int, Declaration] = {}
        self._guards: tuple[Condition, ...] = ()
        self._references: tuple[Condition, ...] = ()
        self.program: Program | None = None
        self.allocations: list[Allocation] = []
        self.rollout: Rollout | None = None

    async def read(self) -> Program | None:
        """Read all records, again after a lost race. Returns the program's."""
        records = self._records
        self._guards = ()
        self._references = ()
        entry = await records.read(PROGRAMS + self._name)
        self._revision = entry.revision if entry is not None else NEW
        self.program = DECODERS[PROGRAMS].decode(entry.value) if entry is not None else None
        listed = await records.list_again(history_key(self._name))
        declarations = (DECLARATIONS.decode(each.value) for each in listed)
        self._stored = {each.program.number: each for each in declarations}
        self.allocations = await self._read_allocations()
        self.rollout = None
        if self.program is not None and (entry := await records.read(ROLLOUTS + self._name)):
            stored = ROLLOUT_RECORDS.decode(entry.value)
            self.rollout = rollouts.current(stored, self.program, self.allocations, self._cluster)
        return self.program

    async def read_to_declare(self) -> Program | None:
        """Read all records, once nothing is left of a removed program with this name."""
        if await self.read() is None:
            key = TASKS + self._name
            if any(each.key == key for each in await self._records.list_again(key)):
                await await_removal(self._node, self._name)
                await self.read()
        return self.program

    async def _read_allocations(self) -> list[Allocation]:
        """The program's allocations, with their updates."""
        prefix = allocation_key(self._name, "")
        if self.program is None and not await self._records.list_again(prefix):
            return []  # this saves each new program a read
        listed = await self._records.list_prefix(update_key(self._name, ""))
        updates = [DECODERS[UPDATES].decode(each.value) for each in listed]
        allocations = []
        for item in await self._records.list_prefix(prefix):
            allocation = DECODERS[ALLOCATIONS].decode(item.value)
            for update in updates:
                allocation = update.applied(allocation, item.revision)
            allocations.append(allocation)
        return allocations

    @property
    def _cluster(self) -> str:
        return self._node.cluster_identity.cluster

    @property
    def has_history(self) -> bool:
        """Just after its start, this node may not know the cluster version yet."""
        return bool(self._stored) or features.ROLLOUTS.in_cluster(self._node.cluster_version())

    @property
    def history(self) -> History:
        """The retained declarations, the oldest first."""
        return history.with_current(self._stored, self.program) if self.program else {}

    @property
    def has_data(self) -> bool:
        """Whether the program has run with a volume."""
        return any(allocation.origin is not None for allocation in self.allocations)

    @property
    def is_gated(self) -> bool:
        """Whether the next start gets the snapshot from before the newest one."""
        return any(
            rollouts.is_gated(self.rollout, allocation, self._cluster)
            for allocation in self.allocations
        )

    @property
    def has_good_version(self) -> bool:
        """Whether a version that comes now could return to one that was healthy."""
        rollout = rollouts.before_release(self.rollout) if self.rollout else None
        if rollout is None or rollout.good is None:
            return False
        return all(
            rollouts.has_good_data(rollout, allocation, self._cluster)
            for allocation in self.allocations
        )

    @property
    def _next_good(self) -> Program | None:
        """The good version in the rollout of a declaration that comes now."""
        return rollouts.before_release(self.rollout).good if self.rollout else None

    @property
    def running(self) -> Program | None:
        """The declaration that the instances follow. The hosts may have refused the newest one, or
        it may still be a candidate."""
        rollout = self.rollout
        if rollout is None or not rollout.is_open:
            return self.program
        if rollout.awaits_switch:
            return rollout.serving or rollout.good
        in_use = {allocation.version for allocation in self.allocations if allocation.session}
        return rollout.good if in_use and in_use <= set(rollout.good_versions) else self.program

    def needs_snapshot(self, after: Program) -> bool:
        """Whether this declaration would start gated, so that a rollback can restore its volume."""
        good = self._next_good
        if good is None or not (after.data and after.on_failure == "rollback"):
            return False
        return self.has_good_version and not rollouts.would_overlap(good, after)

    @property
    def next_number(self) -> int:
        """The number of a declaration that changes something."""
        return max(self.history, default=0) + 1 if self.has_history else 1

    async def fallbacks(self, after: Program) -> list[Program]:
        """The versions to which the leader may return by itself if `after` fails: the good one, and
        that of an agent which has run last."""
        good = self._next_good
        found = [good] if good is not None and rollouts.may_return_to(good, after) else []
        has_run = after.task.agent is not None and self.allocations
        if has_run and (entry := await self._records.read(UNDO + self._name)):
            earlier: Program = DECODERS[PROGRAMS].decode(entry.value)
            if any(allocation.version <= earlier.version for allocation in self.allocations):
                found.append(earlier)
        return found

    # --- secret files -------------------------------------------------------------------------

    async def same_secrets(self, secrets: Mapping[str, bytes]) -> list[str]:
        """Those of these files that the present version has with the same contents."""
        return [file for file, content in secrets.items() if await self._secret(file) == content]

    async def kept_secret(self, file: str) -> bytes:
        """The content of a secret of the present version. Errors: UsageError if it has none."""
        is_declared = self.program is not None and file in self.program.task.secrets
        if not is_declared or (content := await self._secret(file)) is None:
            raise UsageError(
                f"there is no stored secret {file!r} to keep: name its file instead, or for a"
                f" database, first run `muster postgres add NAME DATABASE --for {self._name}`"
            )
        return content

    async def _secret(self, file: str) -> bytes | None:
        key = secret_key(self._name, file, self.program.secrets_id if self.program else "")
        entry = await self._records.read(key)
        try:
            return unseal(self._node.keys(), key, entry.value) if entry is not None else None
        except LocalError:  # it was sealed with another cluster's secret
            return None

    def new_secrets_id(self) -> str:
        """For secret files of which at least one is new."""
        return self._node.entropy.token_bytes(SECRETS_ID_BYTES).hex() if self.has_history else ""

    async def store_secrets(self, secrets_id: str, secrets: Mapping[str, bytes]) -> None:
        """Call this before `store`."""
        for file, content in secrets.items():
            key = secret_key(self._name, file, secrets_id)
            nonce = self._node.entropy.token_bytes(NONCE_BYTES)
            await self._records.write(key, seal(self._node.keys(), key, content, nonce=nonce))

    async def store_token(self) -> None:
        """Give a program with `may` its token. Call this before `store`. The tokens of its
        instances are derived from it, so it is new only if none of them has grants."""
        is_in_use = any(allocation.session and allocation.may for allocation in self.allocations)
        if self.program is not None and (self.program.task.may or is_in_use):
            key = secret_key(self._name, PROGRAM_TOKEN_FILE)
            entry = await self._records.read(key)
            with contextlib.suppress(LocalError):  # it was sealed with another cluster's secret
                if entry is not None and unseal(self._node.keys(), key, entry.value):
                    return
        await renew_program_token(self._node, self._records, self._name)

    # --- changes ------------------------------------------------------------------------------

    async def declared(self, program: Program, caller: Caller, changes: list[str]) -> Declaration:
        """The entry of a new declaration."""
        user = await actor(self._node, caller)
        node = self._node.config.node.name
        wall = self._node.clock.wall()
        replaces = self.program.number if self.program is not None else 0
        if self.program is not None and "members" in changes:
            others = [each for each in changes if each != "members"]
            changes = [*others, *(_changed_members(self.program, program) or ["members"])]
        return Declaration(
            program=replace(program, is_wanted=True),  # a rollback to it starts it
            wall=wall,
            user=user,
            node=node,
            changes=tuple(changes),
            replaces=replaces,
        )

    async def restored(self, number: int, caller: Caller) -> Declaration:
        """The entry of a declaration to which a user returns."""
        who = f"{await actor(self._node, caller)} on {self._node.config.node.name}"
        wall = self._node.clock.wall()
        return replace(self.history[number], restored_by=who, restored_wall=wall)

    async def serialize_by(self, key: str) -> None:
        """Let `store` fail if a declaration that also names this key is stored from now on."""
        entry = await self._records.read(key)
        self._guards = (Condition(key, "revision", "=", entry.revision if entry else NEW),)

    async def require_blobs(self, program: Program) -> None:
        """Let `store` fail if a blob is collected from now on. Errors: Refused if one is gone."""
        if blobs := program.task.blobs:
            self._references = await reference_conditions(self._records, self._name, blobs)

    async def store(self, program: Program, declaration: Declaration | None = None) -> bool:
        """Store the program, with its entry in the history if that changes. False if somebody else
        has changed the program since `read`."""
        others = await self.without_program(declaration)
        key = PROGRAMS + self._name
        value = record_bytes(program)
        if declaration is not None and self.has_history:
            guards = (*self._guards, *self._references)
            transaction = replace(others, then=(Put(key, value), *others.then))
            result = await self._records.execute(transaction)
            if isinstance(result, Transacted):
                return result.succeeded
            # A full store still takes a small change of a program. Its history then lacks the user.
            if guards or not (isinstance(result, Rejected) and result.is_full):
                raise as_error(result, key)
        return await self._records.write(key, value, expected=self._revision)

    async def without_program(self, declaration: Declaration | None) -> Transaction:
        """The transaction of `store`, without the program's record. Errors: Refused."""
        await refuse_unfinished_restore(self._records, self._name, self.program)
        unchanged = [Condition(PROGRAMS + self._name, "revision", "=", self._revision)]
        if self.program is None:
            unchanged.append(Condition(TASKS + self._name, "revision", "=", NEW))
        changes = self._history_changes(declaration) if declaration is not None else []
        changes += (Put(guard.key, self._name.encode()) for guard in self._guards)
        return Transaction((*unchanged, *self._guards, *self._references), tuple(changes))

    def _history_changes(self, declaration: Declaration) -> list[Put | Delete]:
        number = declaration.program.number
        entries = {**self.history, number: declaration}
        changes: list[Put | Delete] = []
        if self.program is None:  # an interrupted `muster rm` may have left these
            changes.append(Delete(ROLLOUTS + self._name))
        elif number not in self.history:
            for surplus in history.surplus(self.history, self.program, self.rollout):
                del entries[surplus]
        changes += [Delete(history_key(self._name, n)) for n in self._stored if n not in entries]
        changes += [
            Put(history_key(self._name, n), record_bytes(entry))
            for n, entry in entries.items()
            if self._stored.get(n) != entry
        ]
        return changes

    async def retained(self) -> list[Program]:
        """All versions that may run again. Call this before a change, for `delete_unused`."""
        entries = [await self._records.read(prefix + self._name) for prefix in (PROGRAMS, UNDO)]
        programs = [DECODERS[PROGRAMS].decode(each.value) for each in entries if each is not None]
        declarations = await self._records.list_prefix(history_key(self._name))
        return programs + [DECLARATIONS.decode(each.value).program for each in declarations]

    async def delete_unused(self, before: list[Program]) -> None:
        """Delete the secret files and the code that only these versions needed."""
        if not any(each.task.secrets or stored_files(each.task) for each in before):
            return
        after = await self.retained()
        for key in sorted(self._secret_keys(before) - self._secret_keys(after)):
            await self._records.write(key, None)
        store = AgentStore(self._records.execute)
        for digest in await unused_code(store, _digests(before) - _digests(after)):
            await self._records.write(CODE + digest, None)

    def _secret_keys(self, programs: list[Program]) -> set[str]:
        return {
            secret_key(self._name, file, program.secrets_id)
            for program in programs
            for file in program.task.secrets
        }


def _changed_members(before: Program, after: Program) -> list[str]:
    """Such as "member db". Empty if only their order has changed."""
    tasks = (images.without_lookups(each).task for each in (before, after))
    old, new = (dict(zip(task.member_names, task.members, strict=True)) for task in tasks)
    return [f"member {name}" for name in old | new if old.get(name) != new.get(name)]


def _digests(programs: list[Program]) -> set[str]:
    return {digest for program in programs for digest in stored_files(program.task)}
