"""Control methods that declare a program, list its declarations, and return to an earlier one."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.agents.handlers import rollback as agents
from muster.agents.handlers.restarts import records_for_restart
from muster.base.config.schema import AlertsSection
from muster.scheduler.handlers import images
from muster.scheduler.handlers.deploy_rights import check_code, check_fallbacks, permitted
from muster.scheduler.handlers.given_secrets import with_given_secrets
from muster.scheduler.handlers.leader import LeaderHandlers
from muster.scheduler.handlers.name_claims import name_note, with_name_rank
from muster.scheduler.handlers.removed_volumes import (
    check_removed,
    check_removed_image,
    newer_data,
    removed_folders,
)
from muster.scheduler.handlers.route_claims import claimed
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import (
    StoredRecords,
    consistency_of,
    require_feature,
    until_cluster_version,
)
from muster_protocol.base import features
from muster_protocol.control import programs as p
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.declarations import DeclarationItem, DeclarationsParams
from muster_protocol.control.rollouts import (
    DeclarationRow,
    HistoryResult,
    RemovedFoldersResult,
    RollbackParams,
)
from muster_protocol.control.visibility import HIDDEN, has_hidden_values
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs import (
    declare,
    fronts,
    history,
    ingress,
    members,
    pools,
    rollouts,
    routes,
)
from muster_protocol.programs.addresses import check_address
from muster_protocol.programs.artifacts import blobs_of
from muster_protocol.programs.dependencies import stored_files, with_digests
from muster_protocol.programs.host_ports import published_ports
from muster_protocol.programs.hostnames import with_hostnames
from muster_protocol.programs.images import containers
from muster_protocol.programs.notices import notice_of
from muster_protocol.programs.plans import check_basis
from muster_protocol.programs.records import (
    CLUSTER,
    CODE,
    DECODERS,
    PROGRAMS,
    PROGRAMS_MAX,
    Program,
    record_bytes,
)
from muster_protocol.programs.requirements import ACCEPTED_EARLY, required_features
from muster_protocol.programs.rules.storage import size_note
from muster_protocol.programs.secret_variables import check_secret_variables
from muster_protocol.scheduler.instances import may_move
from muster_protocol.scheduler.route_problems import TOO_OLD, UPGRADE_INGRESS, has_old_ingress
from muster_protocol.scheduler.stored import no_program
from muster_protocol.store.commands import Done, Get

if TYPE_CHECKING:
    from muster.control.requests import Caller
    from muster_protocol.control.backups import RestoreBeginParams

NOT_SHARED: Final = (
    "the container finds other files in {0} on each host: --data {0} takes them along; if all "
    "hosts share them, name their --needs-mount"
)
NO_SMTP: Final = "smtp in [alerts] is not set: the leader's host needs a mail server of its own"

NO_FENCING: Final = (
    "command in [fencing] is not set on the leader's host: if the host of this program stops "
    "responding, it waits for an operator"
)


class DeclarationHandlers(LeaderHandlers):
    """Answers requests that declare programs, on one node."""

    # --- muster run ---------------------------------------------------------------------------

    async def programs_put(self, params: p.PutParams, caller: Caller) -> p.PutResult:
        records = StoredRecords(self._node)
        return await self.put(params, caller, records, Versions(self._node, records, params.name))

    async def put(
        self, params: p.PutParams, caller: Caller, records: StoredRecords, versions: Versions
    ) -> p.PutResult:
        """Complete and check a declaration, and let `versions` store it."""
        name = params.name
        wanted = await self._completed(params)
        while True:  # again if somebody else was faster
            before = await versions.read_to_declare()
            params, wanted = _with_blobs(versions, params, wanted)
            check_code(caller, before, params)
            await _check_kept(records, before, params)
            params, wanted = await self._with_kept_secrets(records, versions, params, wanted)
            check_secret_variables(wanted.task, params.secrets, self._node.cluster_version())
            await images.check_architectures(self._node, wanted, before)
            resolved, note = self._with_failure_action(
                images.with_known_digests(wanted, versions), before
            )
            resolved = routes.with_host_ports(name, resolved, before)
            may_add = features.STABLE_HOSTNAMES.in_cluster(self._node.cluster_version())
            resolved = with_hostnames(name, resolved, before, may_add=may_add)
            same_secrets = await versions.same_secrets(params.secrets)
            has_new_files = len(same_secrets) < len(params.secrets)
            resolved = await permitted(
                self._node, caller, before, resolved, has_new_files=has_new_files
            )
            await self._check_others(records, name, resolved, takes_address=params.takes_address)
            resolved = await claimed(records, versions, name, resolved, takes=params.takes_routes)
            resolved = await with_name_rank(self._node, name, resolved, before)
            await check_removed_image(records, resolved, before)
            if before is not None and not params.replace:
                raise Refused("conflict", f"there is a program {name!r} already")
            updated = await self._with_new_images(params, caller, before, resolved)
            if updated is None:
                return p.PutResult(name=name, outcome="pulling")
            after = self._next_record(versions, updated, records, params, same_secrets)
            after = _stopped(before, after, has_new_files) if params.stays_stopped else after
            self._check_hosts(after, before)
            result = _put_result(name, versions, after, has_new_files=has_new_files)
            # An empty change is never stale: several hosts may apply one file at once.
            check_basis(name, params.expected if after != before else None, before)
            declaration = None
            if before is None or result.changes:
                check_fallbacks(caller, after, await versions.fallbacks(after))
                after = replace(after, number=versions.next_number)
                after = images.to_be_pinned(self._node, after, versions)
                declaration = await versions.declared(after, caller, result.changes)
            if not params.dry_run:
                await _store_files(records, versions, after, params)
            if params.dry_run or after == before:  # there is nothing to store
                break
            self._audit.command(caller, "run", {"program": name})
            retained = await versions.retained() if before is not None else []
            if before is None:
                await self._prepare_store(records)
            elif before.task.agent != after.task.agent:
                await agents.retain(records, name, before)
            if has_new_files:
                await versions.store_secrets(after.secrets_id, params.secrets)
            if await versions.store(after, declaration):
                await versions.delete_unused(retained)
                break
        if params.dry_run and result.changes:
            result = replace(result, before=before, after=after)
        note = note or size_note(before, after)
        note = note or _why_unprotected(versions, after) or await self._note(params, after)
        notes = note, _why_unchecked(name, after), await name_note(records, name, after)
        newer = await newer_data(self._node, records, after, before)
        note = "; ".join(filter(None, (*notes, newer)))
        return replace(result, number=after.number, note=note, skips_newer_data=bool(newer))

    async def _with_kept_secrets(
        self, records: StoredRecords, versions: Versions, params: p.PutParams, wanted: Program
    ) -> tuple[p.PutParams, Program]:
        """The request and its declaration, as if the caller had sent the stored secrets again."""
        sent = params.secrets
        stored = versions.program.task.secrets if versions.program else ()
        params = await with_given_secrets(self._node, records, params, stored)
        kept = {file: await versions.kept_secret(file) for file in params.kept_secrets}
        params = replace(params, secrets=params.secrets | kept)
        return params, await self._completed(params) if kept or params.secrets != sent else wanted

    async def _with_new_images(
        self, params: p.PutParams, caller: Caller, before: Program | None, wanted: Program
    ) -> Program | None:
        """With the images that a pull or a restart brings; None while the hosts pull. Errors:
        UsageError, Refused."""
        updated: Program | None = wanted
        if params.pull:
            updated = await images.pulled(self._node, params.name, wanted, params.pull)
        elif params.restart:
            updated = await images.with_moved_tags(self._node, params.name, wanted)
        if updated is None or updated == wanted:
            return updated
        return await permitted(self._node, caller, before, updated, has_new_files=False)

    async def _completed(self, params: p.PutParams) -> Program:
        """The declaration of a request. Errors: UsageError or Refused if it cannot be stored."""
        name = params.name
        if has_hidden_values(params.program.task):
            reason = f"all its variables and files have the placeholder {HIDDEN}"
            raise UsageError(f"{reason}: muster export {name} prints their values")
        await self._check_requirements(params.program)
        if self._node.config.cluster.on_failure == "rollback":
            with contextlib.suppress(Refused):  # with an older member, the setting cannot apply
                await until_cluster_version(self._node, features.ROLLOUTS)
        if containers(params.program.task) or params.program.task.members:
            with contextlib.suppress(Refused):  # with an older member, images run by their tags
                await until_cluster_version(self._node, features.DIGESTS)
        wanted: Program = DECODERS[PROGRAMS].decode(record_bytes(params.program))
        return declare.completed(
            replace(wanted, task=with_digests(wanted.task, code=params.code, lock=params.lock)),
            name=name,
            files=tuple(sorted(params.secrets)),
            size=sum(map(len, params.secrets.values())),
        )

    def _with_failure_action(self, wanted: Program, before: Program | None) -> tuple[Program, str]:
        """With `on_failure` as it is stored, and a note if the cluster's default cannot apply.
        Errors: UsageError if the user wants a rollback for which no snapshot can be kept."""
        version = self._node.cluster_version()
        has_default = wanted.has_trial and features.ROLLOUTS.in_cluster(version)
        action = wanted.on_failure or (self._node.config.cluster.on_failure if has_default else "")
        if action != "rollback":
            return replace(wanted, on_failure=""), ""
        reason = rollouts.why_no_snapshot(wanted, before, hosts=len(self._node.names()))
        if reason and wanted.on_failure:
            raise UsageError(f"`on-failure rollback` cannot protect its data: {reason}")
        if reason:
            return wanted, f"it gets no automatic rollback: {reason}"
        return replace(wanted, on_failure="rollback"), ""

    def _next_record(
        self,
        versions: Versions,
        wanted: Program,
        records: StoredRecords,
        params: p.PutParams,
        same_secrets: list[str],
    ) -> Program:
        """The record for a declaration, still with the number of the present one."""
        has_new_files = len(same_secrets) < len(params.secrets)
        before = versions.program
        secrets_id = before.secrets_id if before is not None and params.secrets else ""
        wanted = replace(
            wanted,
            number=before.number if before is not None else 1,
            secrets_id=versions.new_secrets_id() if has_new_files else secrets_id,
        )
        if before is not None:
            if wanted.task.members and self._knows_members(before):
                origins = members.secret_origins(before, wanted, same_secrets)
                wanted = replace(wanted, secret_origins=origins)
            return self._changed(versions, before, wanted, has_new_files, restart=params.restart)
        wall = self._clock.wall()
        wanted = declare.with_choice(wanted, None, has_data=False, wall=wall)
        return declare.created(wanted, revision=records.revision, wall=wall)

    def _changed(
        self,
        versions: Versions,
        before: Program,
        wanted: Program,
        has_new_files: bool,
        *,
        restart: bool = False,
    ) -> Program:
        """The record that replaces `before`. Errors: UsageError."""
        wall = self._clock.wall()
        return declare.changed(
            before,
            declare.with_choice(wanted, before, has_data=versions.has_data, wall=wall),
            has_new_files=has_new_files,
            restart=restart,
            may_go_on=features.SCHEDULING.in_cluster(self._node.cluster_version()),
            by_member=self._knows_members(before),
            wall=wall,
        )

    def _knows_members(self, program: Program) -> bool:
        """Just after its start, this node may not know the cluster version yet."""
        is_in_use = bool(program.in_place_since or program.secret_origins)
        return is_in_use or features.MEMBERS.in_cluster(self._node.cluster_version())

    async def _note(self, params: p.PutParams, after: Program) -> str:
        """What the user should know about a declaration."""
        chosen = params.program.data.use if params.program.data is not None else ""
        if after.data is not None and chosen not in ("", after.data.use):
            return (
                f"{params.name} keeps its data, because `data-from` counts only for the first start"
            )
        members = self._node.names().values()
        if retired := [node for node in (*after.on, *after.prefer) if node not in members]:
            return f"{params.name} names {retired[0]}, which is no member any more"
        if any(
            declare.starts_container(task.command) for task in (after.task, *after.task.members)
        ):
            return f"{params.name} may run twice after a move: {declare.LEAVES_CONTAINER}"
        if after.is_paused:
            return f"the schedule of {params.name} is still held: muster resume {params.name}"
        # The program is stored. If no leader answers now, only this note is missing.
        with contextlib.suppress(Refused):
            if after.fence and not (await self._overview()).can_fence:
                return NO_FENCING
            is_routed = after.routes or (after.redirects and params.name != ingress.NAME)
            if is_routed and not await StoredRecords(self._node).read(PROGRAMS + ingress.NAME):
                return (
                    "no route is served yet: muster ingress enable --address A/P, or --everywhere"
                )
        volumes = after.task.container.volumes if after.task.container is not None else ()
        local = [volume.partition(":")[0] for volume in volumes if volume.startswith("/")]
        if local and may_move(after) and not (after.task.data or after.task.mounts):
            return NOT_SHARED.format(local[0])
        has_smtp = self._node.config.alerts.smtp != AlertsSection().smtp
        return NO_SMTP if after.email_to and not has_smtp else ""

    def _check_hosts(self, after: Program, before: Program | None) -> None:
        """Errors: Refused if a newly named host is no member. One that was retired since an earlier
        release must not block this one."""
        known = _named_hosts(before) if before is not None else ()
        for node in _named_hosts(after):
            if node not in known:
                self._check_member(node)

    async def _check_requirements(self, wanted: Program) -> None:
        """Errors: Refused if the cluster lacks a version that this program needs."""
        for feature, use in required_features(wanted).items():
            if feature in ACCEPTED_EARLY:
                await until_cluster_version(self._node, feature)
            else:  # a downgrade would lose it
                await require_feature(self._node, feature, use)
        needs_rules = routes.has_rules(wanted) and not ingress.is_issuer(wanted.task)
        if needs_rules and has_old_ingress(await self._overview()):
            raise Refused("unsupported", f"{TOO_OLD}: {UPGRADE_INGRESS}")

    async def _check_others(
        self, records: StoredRecords, name: str, wanted: Program, *, takes_address: bool = False
    ) -> None:
        """Errors: UsageError or Refused if another program has its address, unit or volume."""
        task = wanted.task
        if not (task.address or task.data or task.units or published_ports(task)):
            return
        overview = await self._overview()
        before = overview.programs.get(name)
        programs = {**overview.programs, name: wanted}
        if not takes_address:
            check_address(name, programs, before)
            if before is not None and ingress.is_issuer(before.task) and ingress.FRONT in programs:
                fronts.check_no_conversion(before, wanted)
        declare.check_no_overlap(name, programs, before)
        await check_removed(self._node, records, overview, name, wanted)

    async def _prepare_store(self, records: StoredRecords) -> None:
        """Prepare the store for one more program. Errors: Refused if there are too many."""
        replica = consistency_of(self._node).applied
        if replica is not None:
            # This node's replica may be behind, but each revision adds at most one program.
            behind = max(0, records.revision - replica.revision)
            has_capacity = replica.count(PROGRAMS.removesuffix("/")) + behind < PROGRAMS_MAX
            if has_capacity and isinstance(replica.read(Get(CLUSTER)), Done):
                return
        if len(await records.list_prefix(PROGRAMS)) >= PROGRAMS_MAX:
            raise Refused(
                "full", f"a cluster has at most {PROGRAMS_MAX} programs: remove some first"
            )
        cluster = self._node.cluster_identity.cluster
        await records.write_if_absent(CLUSTER, cluster.encode())

    async def prepare_restored(
        self,
        records: StoredRecords,
        versions: Versions,
        saved: Program,
        params: RestoreBeginParams,
        secrets: dict[str, bytes],
    ) -> Program:
        """Check a program from a backup like a new one, and store its files and a new token.
        Returns its record, which keeps the digests of its images. Errors: UsageError, Refused."""
        self._check_hosts(saved, None)
        await self._check_requirements(saved)
        size = sum(map(len, secrets.values()))
        # The saved record is complete already, so only the checks matter.
        declare.completed(saved, name=params.name, files=saved.task.secrets, size=size)
        code = {hashlib.sha256(content).hexdigest(): content for content in params.code}
        if code.keys() != stored_files(saved.task).keys():
            raise UsageError(f"the code does not match the declaration of {params.name}")
        await self._check_others(records, params.name, saved)
        saved = await claimed(records, versions, params.name, saved)
        saved = await with_name_rank(self._node, params.name, saved, versions.program)
        await versions.require_blobs(saved)
        await self._prepare_store(records)
        for digest, content in code.items():
            await records.write_if_absent(CODE + digest, content)
        secrets_id = versions.new_secrets_id() if secrets else ""
        await versions.store_secrets(secrets_id, secrets)
        if saved.task.may:
            await versions.store_token()
        return replace(
            saved,
            version=records.revision + 1,
            number=1,
            alike_since=0,
            in_place_since=0,
            is_wanted=False,
            declared_wall=self._clock.wall(),
            asked_wall=0.0,
            secrets_id=secrets_id,
        )

    # --- muster export, muster history, muster rollback ---------------------------------------

    async def programs_export(
        self, params: DeclarationsParams, caller: Caller
    ) -> AsyncGenerator[DeclarationItem]:
        listed = await StoredRecords(self._node).list_prefix(PROGRAMS + params.name)
        records = {each.key.removeprefix(PROGRAMS): each.value for each in listed}
        if only := params.name:
            if only not in records:
                raise no_program(only)
            has_queue = pools.is_pool(DECODERS[PROGRAMS].decode(records[only]).task)
            others = (pools.queue_name(only),) if has_queue else fronts.companions(only)
            names = (only, *others)
            records = {name: records[name] for name in names if name in records}
        for name, record in records.items():
            if caller.rights.covers("deploy", name):
                yield DeclarationItem(name=name, record=record)
            elif caller.rights.covers("view", name):
                yield DeclarationItem(name=name)

    async def programs_history(self, params: p.ProgramParams, _caller: Caller) -> HistoryResult:
        versions = Versions(self._node, StoredRecords(self._node), params.name)
        program = await versions.read()
        if program is None:
            raise no_program(params.name)
        previous = history.previous(versions.history, program, versions.rollout)
        good = versions.rollout.good if versions.rollout is not None else None
        return HistoryResult(
            name=params.name,
            declarations=[_row(each, versions.rollout) for each in versions.history.values()],
            current=program.number,
            previous=previous,
            restores_data=versions.is_gated and good is not None and good.number == previous,
        )

    async def programs_removed_folders(
        self, params: p.ProgramParams, _caller: Caller
    ) -> RemovedFoldersResult:
        return await removed_folders(StoredRecords(self._node), params.name)

    async def programs_rollback(self, params: RollbackParams, caller: Caller) -> DoneResult:
        name = params.name
        records = await records_for_restart(self._node, name)
        versions = Versions(self._node, records, name)
        while True:  # again if somebody else was faster
            program = await versions.read()
            if program is None:
                raise no_program(name)
            check_basis(name, params.expected, program)
            retained = await versions.retained()
            target = _target(versions, program, params)
            earlier = await agents.with_state(
                records, name, program, target, chosen=bool(params.to)
            )
            if earlier is not None:
                if earlier is not target:
                    _refuse_unproven(versions, name, earlier)
                earlier = await self._permitted_rollback(caller, program, earlier)
                self._audit.command(caller, "rollback", {"agent": name})
                message = await agents.roll_back(
                    self._node, records, name, earlier, params.expected
                )
                await self._note_rollback(versions, caller)
                break
            if target is None:
                raise Refused("not-found", _no_earlier_version(versions, name))
            added = program.task.volume[len(target.task.volume) :] if versions.has_data else ()
            if versions.has_data:
                target = history.with_volume_of(program, target)
            target = await self._permitted_rollback(caller, program, target)
            if ingress.is_issuer(target.task):
                fronts.check_no_conversion(program, target)
            await self._check_others(records, name, target)
            target = await claimed(records, versions, name, target)
            target = await with_name_rank(self._node, name, target, program)
            has_new_files = target.secrets_id != program.secrets_id
            is_job = target.task.once and not target.has_schedule
            after = self._changed(versions, program, target, has_new_files, restart=is_job)
            has_migrated = history.is_good(versions.history[target.number], versions.rollout)
            if has_migrated and target.number < program.number:
                after = members.returning(program, after)
            self._audit.command(caller, "rollback", {"program": name, "to": target.number})
            if program.task.agent != after.task.agent:
                await agents.retain(records, name, program, is_withdrawn=True)
            if await versions.store(after, await versions.restored(target.number, caller)):
                message = f"{name} returns to version {target.number}"
                message += f", and its volume keeps {', '.join(added)}" if added else ""
                if opened := routes.lost_lists([program], [after]):
                    message += f"; that version allows more networks for {', '.join(opened)}"
                break
        await versions.delete_unused(retained)
        return DoneResult(message=message)

    async def _permitted_rollback(
        self, caller: Caller, program: Program, target: Program
    ) -> Program:
        has_new_files = target.secrets_id != program.secrets_id
        return await permitted(self._node, caller, program, target, has_new_files=has_new_files)

    async def _note_rollback(self, versions: Versions, caller: Caller) -> None:
        """Add to the history who has returned an agent to its present declaration."""
        program = await versions.read()
        if program is not None and versions.has_history:
            await versions.store(program, await versions.restored(program.number, caller))


def _with_blobs(
    versions: Versions, params: p.PutParams, wanted: Program
) -> tuple[p.PutParams, Program]:
    """The request and its declaration, with their `Task.blobs`. Errors: UsageError."""
    blobs = blobs_of(wanted.task, (each.program for each in versions.history.values()))
    sent = replace(params.program, task=replace(params.program.task, blobs=blobs))
    return replace(params, program=sent), replace(wanted, task=replace(wanted.task, blobs=blobs))


async def _check_kept(records: StoredRecords, before: Program | None, params: p.PutParams) -> None:
    """Errors: UsageError if the stop or the code that a request wants to keep does not exist."""
    if params.stays_stopped and before is not None and before.is_wanted:
        raise UsageError(f"it is not stopped: leave out `stopped`, or muster stop {params.name}")
    for digest in stored_files(params.program.task) if params.keeps_code else ():
        if await records.read(CODE + digest) is None:
            raise UsageError(f"there is no stored code {digest[:12]}: deploy it from its source")


def _stopped(before: Program | None, after: Program, has_new_files: bool) -> Program:
    """The record of a program that stays stopped."""
    if before is None or has_new_files or declare.changes(before, after):
        return replace(after, is_wanted=False)
    return before


async def _store_files(
    records: StoredRecords, versions: Versions, program: Program, params: p.PutParams
) -> None:
    """Store the program's token, and the code and the lock that came with a request."""
    await versions.require_blobs(program)
    if program.task.may:
        await versions.store_token()
    for digest, content in stored_files(program.task, code=params.code, lock=params.lock).items():
        if content:
            await records.write_if_absent(CODE + digest, content)


def _target(versions: Versions, program: Program, params: RollbackParams) -> Program | None:
    """The declaration to which a rollback returns. Errors: Refused if the user names a wrong
    one."""
    declarations = versions.history
    if params.to == program.number:
        raise Refused("conflict", f"{params.name} has version {params.to} already")
    if params.to and params.to not in declarations:
        numbers = ", ".join(map(str, declarations))
        raise Refused("not-found", f"{params.name} has no version {params.to}, only {numbers}")
    number = params.to or history.previous(declarations, program, versions.rollout)
    return declarations[number].program if number else None


def _refuse_unproven(versions: Versions, name: str, earlier: Program) -> None:
    """Errors: Refused if the version whose state an agent has kept was never healthy."""
    declaration = versions.history.get(earlier.number)
    if declaration is not None and not history.is_good(declaration, versions.rollout):
        reason = (
            f"{name} has kept only the state of version {earlier.number}, which was never healthy"
        )
        raise Refused("not-found", f"{reason}: muster history {name} lists the versions for --to")


def _no_earlier_version(versions: Versions, name: str) -> str:
    reason = f"there is no earlier version of {name}"
    if not versions.has_history:
        needed = features.ROLLOUTS.cluster_version
        return f"{reason}: a history needs cluster version {needed}; use muster run --replace"
    if len(versions.history) > 1:
        return f"{reason} that has worked: muster history {name} lists others for --to"
    return reason


def _row(declaration: history.Declaration, rollout: rollouts.Rollout | None) -> DeclarationRow:
    number = declaration.program.number
    verdict = rollout.verdicts.get(number) if rollout is not None else None
    state: str = verdict.state if verdict is not None else ""
    is_on_trial = rollout is not None and (rollout.number, rollout.state) == (number, "trial")
    return DeclarationRow(
        number=number,
        program=declaration.program,
        user=declaration.user,
        node=declaration.node,
        wall=declaration.wall,
        changes=list(declaration.changes),
        state="trial" if is_on_trial else state,
        why=verdict.why if verdict is not None and not is_on_trial else "",
        restored_by=declaration.restored_by,
        restored_wall=declaration.restored_wall,
    )


def _why_unprotected(versions: Versions, after: Program) -> str:
    """A note if a new version with `on_failure` has nothing to which it could return."""
    before = versions.program
    if before is None or after.on_failure != "rollback" or rollouts.has_same_code(before, after):
        return ""
    if versions.has_good_version:
        return ""
    return "this version gets no automatic rollback, because the present one was never healthy"


def _why_unchecked(name: str, after: Program) -> str:
    """A note if a version with `on_failure` could hardly fail its trial."""
    if after.on_failure != "rollback":
        return ""
    targets = routes.targets_of(after.task)
    routed = {f"{name}/{route.member}": targets[route.member] for route in after.routes}
    for target, task in {name: after.task, **routed}.items():
        if not rollouts.has_check(task):
            return f"{target} has no health check, {rollouts.UNCHECKED}"
    return ""


def _put_result(
    name: str, versions: Versions, after: Program, *, has_new_files: bool
) -> p.PutResult:
    before = versions.program
    if before is None:
        return p.PutResult(name=name, outcome="created")
    changes = declare.changes(before, after)
    if has_new_files and "secrets" not in changes:
        changes.append("secrets")
    outcome = "restarted"
    if changes:
        outcome = "changed"
    elif after == before:
        outcome = "unchanged"
    # A planned run ends before its program changes.
    is_new = after.version != before.version and not after.alike_since
    restarts = before.is_wanted and is_new and not before.has_schedule
    needs_snapshot = versions.needs_snapshot(after)
    running = (versions.running if before.is_wanted else None) or before
    running = replace(running, member_restarts=before.member_restarts)
    notice = notice_of(
        running, after, restarts=restarts, keeps_snapshot=needs_snapshot, is_gated=versions.is_gated
    )
    if notice and notice.course == "overlap" and not versions.has_good_version:
        notice = None  # no version serves
    result = p.PutResult(name=name, outcome=outcome, changes=changes, restarts=restarts)
    result = replace(result, notice=notice if changes else None)
    replaced = members.changed_members(running, after)
    if not restarts or needs_snapshot or versions.is_gated or replaced is None:
        return result
    return replace(result, restarts=bool(replaced), members=list(replaced))


def _named_hosts(program: Program) -> tuple[str, ...]:
    chosen = (program.data.use,) if program.data and program.data.use else ()
    return *program.on, *program.prefer, *chosen
