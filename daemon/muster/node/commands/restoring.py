"""`muster restore`: brings a backup of `muster backup` to new hosts, in two steps.

1. On a host without a running cluster, it takes the place of `muster init`: the host becomes the
   first member of a new cluster, with the store and the shared data. Others then join it.
2. In that cluster, the same command brings back volumes and programs (`backups.commands`).

The store has the id of its backup (`RESTORED`). So each run knows which step is due, and neither
step overwrites what it has restored before.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

import msgspec

from muster.backups.commands.founding import found_cluster, read_shared, restored_cluster
from muster.backups.commands.one_program import restore_one
from muster.backups.commands.restore_programs import restore_programs
from muster.backups.commands.saving import check, read_store
from muster.base.config.load import ConfigHost, load_paths_only
from muster.base.config.schema import NODE_PORT, Config, WorkerSection
from muster.base.config.secret_file import read_secret_file
from muster.base.identity import read_machine_id
from muster.base.world import SystemEntropy
from muster.client.errors import Conflict, SocketForbidden, Unreachable
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.control.cli.parser import Misused
from muster.node.commands.setting_up import NewNode
from muster.node.commands.worker_options import Allowed, allowed_by, as_options
from muster.scheduler.commands.table_text import entries
from muster.store.commands import manifest as m
from muster.store.commands.contents import counted, listed, programs_of
from muster.store.commands.recovery import opened_state
from muster.store.commands.store import present_cluster
from muster.store.disk.backups import opened_backup
from muster.store.disk.superblock import SUPERBLOCK_NAME
from muster_protocol.base.crypto.keyring import SECRET_BYTES, InsecureKeys, Keyring
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.records import SECRETS
from muster_protocol.programs.worker_settings import is_covered, needed_settings
from muster_protocol.scheduler.secret_files import display_name, sealed_with, unseal
from muster_protocol.scheduler.stored import items

if TYPE_CHECKING:
    import argparse


class FoundedResult(msgspec.Struct, frozen=True, kw_only=True):
    """The first step is done. `next`: the steps that are left. `worker`: the settings of that
    section with which a host can run all programs."""

    schema: str = "muster.restore/1"
    backup: str
    cluster: str
    next: list[str]
    worker: dict[str, list[str]] = {}


def run(args: argparse.Namespace, context: Context) -> int:
    """Carry out the step that is due. Returns the exit code."""

    allowed = allowed_by(args)
    directory = Path(args.directory)
    backup = m.newest_in(directory, prefers_complete=True)
    if not context.names_socket or (args.config is not None and context.socket is None):
        context.socket = _settings(args, context).control.socket
    if args.only is not None:
        if allowed is not None:
            raise UsageError("--worker sets a new host up, and --only needs a running cluster")
        cluster = context.client.status().cluster
        backup = m.newest_in(directory, prefers_complete=True, cluster=cluster)
        for warning in m.other_clusters(directory, backup):
            context.terminal.note(warning)
        return restore_one(args, context, backup)
    origin = _origin(context)
    if origin is None:
        if (newest := m.newest_in(directory)) != backup:
            context.terminal.note(f"{newest} is newer, but incomplete: name it to restore it")
        for warning in m.other_clusters(directory, backup):
            context.terminal.note(warning)
        return _found_cluster_here(args, context, backup, allowed)
    # A nightly job may have added backups since the first run.
    for candidate in reversed(m.backups_in(directory)):
        if m.read_manifest(candidate).store.sha256 == origin:
            if allowed is not None:
                raise Misused(
                    "--worker belongs to the first run, which is done",
                    f"for volumes and programs: muster restore {quote(args.directory)}",
                )
            return restore_programs(args, context, candidate)
    raise Conflict(
        f"this host runs a cluster that was not restored from {backup}; nothing changed",
        "--only NAME restores one program; "
        "to replace that cluster, stop musterd on all its hosts, and repeat this command",
    )


def _origin(context: Context) -> str | None:
    """The backup that this host's cluster comes from; "" if from none. None if the host has no
    daemon, or one that belongs to no cluster yet."""
    try:
        if not context.client.status().cluster:
            return None
    except SocketForbidden:
        raise
    except Unreachable:
        return None
    return str(context.client.admin.backup_origin().backup)


def _settings(args: argparse.Namespace, context: Context) -> Config:

    host = ConfigHost(context.environ, os.geteuid(), os.uname().nodename)
    is_missing = args.config is not None and not Path(args.config).exists()
    return load_paths_only(os.devnull if is_missing else args.config, host=host).config


# --- the first step -------------------------------------------------------------------------------


def _found_cluster_here(
    args: argparse.Namespace, context: Context, backup: Path, allowed: Allowed | None
) -> int:
    """Make this host the first member of the restored cluster."""

    if args.rename or args.skip:
        raise UsageError(
            "--rename and --skip belong to the second run, after the hosts have joined"
        )
    settings = _settings(args, context)
    if context.client.path != settings.control.socket:  # this node may well be running
        raise Unreachable(f"no cluster answers at {context.client.path}: name its node by --config")
    manifest = check(backup)
    is_new = not (settings.cluster.secret_file or settings.cluster.insecure)
    is_new &= not (Path(settings.node.state_dir) / SUPERBLOCK_NAME).exists()
    node = NewNode(args.config, context, is_new=is_new, worker=allowed)
    secrets = _secrets(args, context, settings, is_new=is_new)
    if is_new and not secrets:
        secrets = (SystemEntropy().token_bytes(SECRET_BYTES),)
    _check_sealed(args, context, backup, manifest, secrets, settings.cluster.label)
    if is_new:
        node.check(secrets)
        node.write(secrets, creates_cluster=False)
    cluster = _restore_state(args, context, backup, manifest, node)
    if not cluster:
        return Exit.FAILED
    if allowed is not None and not is_new:
        node.write_worker()
    programs = programs_of(read_store(backup, manifest)).values()
    needed = needed_settings(programs, default_user=node.default_user)
    status = node.start(is_restored=True)
    steps = [] if status is not None else [f"start it: {node.start_command}"]
    address = status.address.removesuffix(f":{NODE_PORT}") if status is not None else "THIS_HOST"
    secret = settings.cluster.secret_file or node.secret
    words = ["muster join", address, *map(quote, as_options(allowed))]
    steps.append(f"on each other host: {' '.join(words)}, with the secret in {secret}")
    if lacking := _lacking(needed, node.worker_section):
        step = f"on each host that runs programs: add {lacking} to [worker] in {node.config}"
        steps.append(step if allowed is None else f"{step}, and systemctl reload muster-worker")
    if manifest.contents.programs:
        if allowed is None:
            steps.append("on each host that runs programs: systemctl enable --now muster-worker")
        steps.append(f"then, for volumes and programs: muster restore {quote(args.directory)}")
    shared = counted(manifest.shared_keys, "shared key")
    lines = [
        render.Styled(f"new cluster {cluster[:8]}: {manifest.contents.summary(shared)}", "good"),
        f"from {backup}, as of {render.local_time(manifest.store.wall)}",
        *(f"the backup lacks {file}: {reason}" for file, reason in manifest.missing.items()),
        *(node.worker_lines() if allowed is not None else ()),
        *_settings_lines(needed),
        *(f"next: {step}" for step in steps),
    ]
    result = FoundedResult(backup=str(backup), cluster=cluster, next=steps, worker=needed)
    context.show(result, lambda _: lines)
    return Exit.OK


def _lacking(needed: Allowed, section: WorkerSection) -> str:
    """Name the entries that this host lacks, by setting; "" if it has all."""
    lacking = {
        key: [f'"{each}"' for each in values if not is_covered(key, each, getattr(section, key))]
        for key, values in needed.items()
    }
    return " and ".join(f"the {key} {', '.join(x)}" for key, x in lacking.items() if x)


def _settings_lines(needed: Allowed) -> list[str]:
    if not needed:
        return []
    lines = "\n".join(["[worker]", *entries(needed)]).split("\n")
    return ["its programs need these settings:", *(f"  {line}" for line in lines)]


def _secrets(
    args: argparse.Namespace, context: Context, settings: Config, *, is_new: bool
) -> Sequence[bytes]:
    """Those of this host, else those of `--secret-file`. Errors: UsageError if they differ."""

    if (file := settings.cluster.secret_file) and not Path(file).exists():
        fix = f"copy the old secret there, or create a new one: muster keys generate {file}"
        if args.secret_file:
            fix = f"copy {args.secret_file} there"
        raise UsageError(f"the settings of this host name {file}, which is missing: {fix}")

    def read(path: str | None) -> Sequence[bytes]:
        return read_secret_file(path, environ=context.environ, uid=os.geteuid()) if path else ()

    own = read(settings.cluster.secret_file)
    given = read(args.secret_file)
    if given and not is_new and own != given:
        file = settings.cluster.secret_file or "the cluster.secret_file of its settings"
        raise UsageError(f"this host is set up without this secret: to use it, copy it to {file}")
    return own or given


def _check_sealed(
    args: argparse.Namespace,
    context: Context,
    backup: Path,
    manifest: m.Manifest,
    secrets: Sequence[bytes],
    label: str,
) -> None:
    """Errors: Conflict if the new cluster could not open the secret files of programs."""

    keys = Keyring(secrets, label=label) if secrets else InsecureKeys(label=label)
    unreadable = []
    key_ids = set()
    for item in items(read_store(backup, manifest).read, SECRETS):
        try:
            unseal(keys, item.key, item.value)
        except LocalError:
            unreadable.append(display_name(item.key))
            key_ids.add(sealed_with(item.value))
    if not unreadable:
        return
    needs = f"the old cluster's secret with the id {' and '.join(sorted(key_ids))}"
    if label != manifest.label:
        needs += f', and label = "{manifest.label}" under [cluster] in the settings'
    if not args.without_secrets:
        raise Conflict(
            f"the secret files {listed(unreadable)} need {needs}; nothing changed",
            "name it by --secret-file, or go on --without-secrets and declare these programs again",
        )
    files = [name for name in unreadable if "/." not in f"/{name}"]  # the others are muster's own
    if files:
        context.terminal.note(f"declare these secret files again: {listed(files)}")
    if files != unreadable:
        fix = "run muster token reset, which deletes all tokens"
        context.terminal.note(f"the API's CA or programs' tokens are lost: {fix}")


def _restore_state(
    args: argparse.Namespace, context: Context, backup: Path, manifest: m.Manifest, node: NewNode
) -> str:
    """Write the state directory. Returns the id of the new cluster; "" if the user declines."""

    # Read all as this user: the owner of the state directory may see less.
    machine = read_machine_id()
    shared = read_shared(backup, manifest)
    node.stop()
    node.state.mkdir(mode=0o700, parents=True, exist_ok=True)
    with opened_backup(backup / m.STORE) as store, opened_state(node.state) as files:
        former = present_cluster(files, node.state)
        if cluster := restored_cluster(files, manifest.store.sha256, context):
            return cluster
        question = f"This node leaves its cluster {former[:8]}, and sets its state aside. Go on?"
        if former and not args.yes and not context.is_confirmed(question):
            return ""
        return found_cluster(
            files, store, shared, context, backup_id=manifest.store.sha256, machine=machine
        )
