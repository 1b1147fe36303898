"""Saves all that a cluster has, and checks such a backup.

The store comes first, and the volumes after it. So a restored job may find its work done already,
but no job is lost whose work the volumes lack.
"""

from __future__ import annotations

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from muster.backups.commands import blobs, databases
from muster.backups.commands.open_rollouts import predates_trial
from muster.client._durable import DurableBlobs
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.control.cli.failover import repeated
from muster.control.cli.render import Block, Styled, Table
from muster.scheduler.commands.archive_files import replacing
from muster.scheduler.commands.data_transfer import export
from muster.shared.disk import decode_replica
from muster.store.commands import manifest as m
from muster.store.commands.contents import counted, listed, outline_of, programs_of
from muster.store.commands.store import save_store
from muster.store.disaster_recovery import state_of
from muster.store.disk.backup_index import BackupIndex
from muster.store.disk.backups import Backup, read_backup
from muster.volumes.archives.symlinks import symlinks_in
from muster.volumes.archives.unpack import unpack
from muster.volumes.links import outside_archive
from muster_protocol.errors import LocalError, MusterError, StorageCorrupt, UsageError
from muster_protocol.programs.images import reference
from muster_protocol.programs.records import SECRETS, Program
from muster_protocol.programs.rules.paths import container_mounts
from muster_protocol.scheduler.secret_files import sealed_with
from muster_protocol.scheduler.stored import StoredReader, items
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import argparse

    from muster_protocol.store.registry import Registry


class BackupResult(msgspec.Struct, frozen=True, kw_only=True):
    """A backup that was written or checked. `deleted`: earlier ones, by `--keep`."""

    schema: str = "muster.backup-result/1"
    directory: str
    manifest: m.Manifest
    deleted: list[str] = []


def run(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster backup`. Returns the exit code."""
    if args.verb == "check":
        backup = m.newest_in(Path(args.directory))
        result = BackupResult(directory=str(backup), manifest=check(backup))
    else:
        result = _create(args, context)
    context.show(result, _view)
    for file, reason in result.manifest.missing.items():
        context.terminal.error(f"the backup lacks {file}: {reason}")
    return Exit.OK if result.manifest.is_complete else Exit.FAILED


# --- creating -------------------------------------------------------------------------------------


def _create(args: argparse.Namespace, context: Context) -> BackupResult:

    if args.keep == 0:
        raise UsageError("--keep counts the new backup, too: give 1 or more")
    with m.staged(Path(args.directory)) as stage, DurableBlobs(context.client) as store:
        if blobs.in_cluster(context):
            store.pin()  # a deployment must not delete a blob that the saved store names
        manifest = _save(context, stage, args.timeout)
        written = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
        for name, data in ((m.MANIFEST, written), (m.SUMS, m.sums_text(manifest, written))):
            with replacing(stage / name) as file:
                file.write(data)
        backup = m.publish(stage, manifest)
        deleted = m.prune(backup, args.keep) if args.keep else []
    for path in m.before_losses(backup, manifest):
        context.terminal.note(f"keeping {path}: only it may have agents that a damaged page cost")
    return BackupResult(directory=str(backup), manifest=manifest, deleted=list(map(str, deleted)))


def _save(context: Context, stage: Path, timeout_s: float | None) -> m.Manifest:
    """Write all parts. Errors: MusterError if the store cannot be saved; OSError."""

    hosts = [member.name for member in context.requests.members().members if member.state != "left"]
    store = save_store(
        context,
        lambda requests, salvage: requests.backup_store(salvage=salvage),
        stage / m.STORE,
        replace=False,
    )
    header = store.backup.header
    state = store.records
    contents = store.contents
    programs = programs_of(state)
    missing = {m.AGENTS: store.lacks} if store.lacks else {}
    shared = None
    shared_keys = 0
    volumes = {}
    links = []
    try:
        shared, shared_keys = repeated(context, lambda: _save_shared(context, stage / m.SHARED))
    except MusterError as error:
        missing[m.SHARED] = str(error)
    # An application writes a file before the row that names it. In this order, no row lacks one.
    saved_databases, missing_databases = databases.save(context, state, stage)
    for name in _names_with_volumes(state):
        file = m.volume_file(name)
        try:
            part = _save_volume(context, name, stage / file, timeout_s)
            if _has_other_code(context, name, programs[name]):
                reason = "a new version was deployed meanwhile, and may have migrated it"
                missing[file] = f"{reason}: repeat the backup"
            else:
                links += _links_outside(name, programs[name], stage / file, part)
                is_earlier = predates_trial(context, state, name)
                volumes[name] = msgspec.structs.replace(part, predates_trial=is_earlier)
        except MusterError as error:
            missing[file] = str(error)
        except OSError as error:  # such as a disk that is too small for this volume
            missing[file] = f"{stage.parent}: {error.strerror or error}"
        if file in missing:
            (stage / file).unlink(missing_ok=True)
    saved_blobs, missing_blobs = blobs.save(context, state, stage)
    missing |= missing_blobs | missing_databases
    return m.Manifest(
        is_complete=not missing,
        cluster=header.cluster,
        label=header.label,
        build=header.build,
        revision=header.revision,
        hosts=sorted(set(hosts)),
        contents=contents,
        store=m.Part(
            bytes=store.backup.size_bytes,
            sha256=store.file_sha256,
            node=header.node,
            wall=header.wall,
        ),
        shared=shared,
        shared_keys=shared_keys,
        volumes=volumes,
        blobs=saved_blobs,
        databases=saved_databases,
        missing=missing,
        lacks=[_needed_secret(state, contents.sealed), *_lacks(programs), *links],
    )


def _names_with_volumes(state: Registry) -> list[str]:
    """The programs that have data: they have run, or somebody has chosen a volume for them."""

    allocations = StoredReader().read(state.read, "").allocations
    have_run = {name for (name, _), entry in allocations.items() if entry.record.origin is not None}
    return [
        name
        for name, program in programs_of(state).items()
        if program.data is not None and (name in have_run or program.data.use)
    ]


def _has_other_code(context: Context, name: str, saved: Program) -> bool:
    """Whether a program runs something else by now than the saved store says."""
    rows = context.client.programs.list(name).programs
    return any(row.program is not None and row.program.task != saved.task for row in rows)


def _part(path: Path, node: str, wall: float) -> m.Part:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return m.Part(bytes=path.stat().st_size, sha256=digest, node=node, wall=wall)


def _save_shared(context: Context, path: Path) -> tuple[m.Part, int]:
    """Returns also the number of keys."""

    wall = time.time()
    data = b"".join(item.data for item in context.requests.backup_shared())
    keys = len(decode_replica(data).keys)
    with replacing(path) as file:
        file.write(data)
    return _part(path, context.client.status().name, wall), keys


def _save_volume(context: Context, name: str, path: Path, timeout_s: float | None) -> m.VolumePart:

    (row,) = context.client.programs.volumes(name).programs
    saved = export(context, name, str(path), within_s=timeout_s)
    return m.VolumePart(
        bytes=saved.bytes,
        sha256=saved.sha256,
        node=saved.node,
        wall=saved.wall,
        directories=row.directories,
        home=row.node or row.last,
    )


def _links_outside(name: str, program: Program, archive: Path, part: m.VolumePart) -> list[str]:
    """A line if symbolic links lead out of this volume. The archive is the source, because hosts
    report such links only while they replicate a volume."""
    records = symlinks_in(archive, part.directories)
    links = outside_archive(part.directories, records, container_mounts(program.task))
    return [f"the files behind these links of {name}: {listed(links)}"] if links else []


def _needed_secret(state: Registry, sealed: list[str]) -> str:
    """Name the secret by its id, because a rotation changes which one the hosts have. `sealed`: the
    programs with secret files."""
    ids = sorted({sealed_with(item.value) for item in items(state.read, SECRETS)})
    if not ids:
        return "the cluster secret (by default in /etc/muster/secret)"
    what = f"the secret files of {listed(sealed)}" if sealed else "the API's CA"
    secret = f"the cluster secret with the id {' and '.join(ids)} (see muster keys list)"
    return f"{secret}, which alone opens {what}"


def _lacks(programs: dict[str, Program]) -> list[str]:
    """List the things that new hosts need besides the backup and the secret."""
    tasks = [
        task for program in programs.values() for task in (program.task, *program.task.members)
    ]
    pulled = [each for task in tasks if (each := task.container) and each.pushed is None]
    images = sorted({reference(each.image, each.digest) for each in pulled})
    units = sorted({task.unit for task in tasks if task.unit})
    return [
        "the settings of each host (/etc/muster/muster.toml)",
        *(["the users, packages and files of programs outside their volumes"] if tasks else []),
        *([f"the container images {listed(images)}"] if images else []),
        *([f"the systemd units {listed(units)}"] if units else []),
    ]


# --- checking -------------------------------------------------------------------------------------


def check(backup: Path) -> m.Manifest:
    """Read all files as a restore would. Errors: StorageCorrupt, OSError."""

    manifest = m.read_manifest(backup)
    state, _ = outline_of(verified_store(backup, manifest))
    secret = _needed_secret(state, manifest.contents.sealed)
    if manifest.shared is not None:
        decode_replica(b"".join(m.verified(backup / m.SHARED, manifest.shared)))
    for name, part in manifest.volumes.items():
        path = backup / m.volume_file(name)
        try:
            for _ in unpack(m.verified(path, part), part.directories):
                pass
        except StorageCorrupt:
            raise
        except LocalError as error:
            raise StorageCorrupt(f"{path} is damaged: {error}") from error
    databases.check(backup, manifest)
    for digest, blob in manifest.blobs.items():
        for _ in m.verified(backup / m.blob_file(digest), blob):
            pass
    # The first line is about the secret. Earlier releases wrote it without the id.
    return msgspec.structs.replace(manifest, lacks=[secret, *manifest.lacks[1:]])


def read_store(backup: Path, manifest: m.Manifest) -> Registry:
    """The cluster's own records in a backup. Errors: StorageCorrupt, ReleaseTooOld, OSError."""
    return state_of(BackupIndex(verified_store(backup, manifest)).records())


def verified_store(backup: Path, manifest: m.Manifest) -> Backup:
    """The store in a backup. Errors: StorageCorrupt, OSError."""
    with ThreadPoolExecutor(1) as pool:  # hashing leaves the interpreter to the other thread
        store = pool.submit(read_backup, backup / m.STORE)
        for _ in m.verified(backup / m.STORE, manifest.store):
            pass
        return store.result()


# --- output ---------------------------------------------------------------------------------------


def _view(result: BackupResult) -> list[Block]:
    manifest = result.manifest
    holds = {m.STORE: manifest.contents.summary(), m.SHARED: counted(manifest.shared_keys, "key")}
    for name, volume in manifest.volumes.items():
        holds[m.volume_file(name)] = ", ".join(volume.directories)
    holds |= {m.blob_file(digest): part.holds for digest, part in manifest.blobs.items()}
    holds |= dict.fromkeys(map(m.database_file, manifest.databases), "PostgreSQL")
    short = {m.blob_file(digest): m.blob_file(digest[:12]) for digest in manifest.blobs}
    rows = [
        [
            short.get(file, file),
            short_size(part.bytes),
            render.local_time(part.wall),
            part.node or "-",
            holds[file],
        ]
        for file, part in manifest.parts().items()
    ]
    size = short_size(sum(part.bytes for part in manifest.parts().values()))
    word, style = ("complete", "good") if manifest.is_complete else ("INCOMPLETE", "bad")
    return [
        Styled(f"{result.directory}: {word}, {size}", style),
        Table(["PART", "SIZE", "AS OF", "FROM", "HOLDS"], rows),
        *(f"not in it: {what}" for what in manifest.lacks),
        *(f"deleted: {path}" for path in result.deleted),
    ]
