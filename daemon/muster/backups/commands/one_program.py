"""`muster restore --only NAME`: takes one program from a backup into a running cluster."""

from __future__ import annotations

import collections
import itertools
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from muster.backups.commands import databases
from muster.backups.commands.blobs import upload_of
from muster.backups.commands.open_rollouts import open_rollouts
from muster.backups.commands.restore_programs import check_options
from muster.backups.commands.saving import verified_store
from muster.base.config.secret_file import read_secret_file
from muster.client.errors import NotFound, RequestError
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import servers
from muster.scheduler.commands.data_transfer import REPLY_TIMEOUT_S, send_archive
from muster.scheduler.commands.uploads import uploaded
from muster.scheduler.commands.volume_status import larger_images
from muster.scheduler.commands.waiting import NotDone, until_hosts_started
from muster.store.commands import manifest as m
from muster.store.commands.contents import Contents, listed, programs_of
from muster.store.disaster_recovery import state_of
from muster.store.disk.backup_index import BackupIndex
from muster_protocol.agents.stored_agents import stored_agents
from muster_protocol.base import features
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.errors import LocalError, StorageCorrupt, UsageError
from muster_protocol.limits import TRANSACTION_BYTES_MAX, TRANSACTION_MAX
from muster_protocol.programs import fronts, pools
from muster_protocol.programs.declare import renamed
from muster_protocol.programs.dependencies import stored_files
from muster_protocol.programs.postgres.declaration import (
    companion_kinds,
    is_database,
)
from muster_protocol.programs.records import (
    CODE,
    Program,
    record_bytes,
    secret_key,
)
from muster_protocol.programs.removal import removal_warning
from muster_protocol.scheduler.secret_files import contents
from muster_protocol.store.commands import BULK_CHANGES_MAX, Done, Get
from muster_protocol.store.deletions import TASKS
from muster_protocol.volumes.import_hosts import choose_host

if TYPE_CHECKING:
    import argparse

KEPT_ASIDE: Final = "any files that hosts still had are kept aside: see muster data {name}"

BATCH_BYTES_MAX: Final = TRANSACTION_BYTES_MAX * 3 // 4
BATCHES_IN_FLIGHT: Final = 4
"""Each waits for three round trips through the leader, and a gigabyte has thousands of them."""


class RestoredResult(msgspec.Struct, frozen=True, kw_only=True):
    """`programs`: the restored one, and its queue if it is a pool. `node`: the host with its
    volume. `repeats`: the work that may run again."""

    schema: str = "muster.restore-only/1"
    backup: str
    programs: list[str]
    node: str
    repeats: list[str]


def restore_one(args: argparse.Namespace, context: Context, backup: Path) -> int:
    """Returns the exit code. Errors: MusterError, OSError."""
    if args.skip or args.without_secrets or args.yes:
        raise UsageError(
            "--skip, --without-secrets and --yes have no effect with --only: leave them out"
        )
    context.require("restore.begin")
    restore = _Restore(args, context, backup)
    programs = restore.programs()
    if is_database(programs[args.only]):
        return restore.database(programs)
    for name, program in programs.items():
        restore.declare(name, program)
    try:
        for name in programs:
            restore.send_states(name)
        node = restore.send_volume(args.only, programs[args.only])
    except (RequestError, LocalError, OSError) as error:
        hint = f"fix this and repeat the command, or give up with muster rm {args.only}"
        hint += removal_warning(programs[args.only])
        raise NotDone(f"the restore of {args.only} is unfinished: {error}", hint) from error
    context.client.admin.restore_finish(list(programs), backup=restore.backup_id)
    repeats = _repeats(restore.manifest.contents, programs)
    when = render.local_time(restore.manifest.volumes.get(args.only, restore.manifest.store).wall)
    along = fronts.companions(args.only)
    lines = [
        render.Styled(f"{args.only} is restored as of {when}, and stopped", "good"),
        *([f"its volume is on {node}", KEPT_ASIDE.format(name=args.only)] if node else []),
        *repeats,
        *(f"next: muster start {name}" for name in reversed(programs) if name not in along),
    ]
    result = RestoredResult(backup=str(backup), programs=list(programs), node=node, repeats=repeats)
    context.show(result, lambda _: lines)
    return Exit.OK


class _Restore:
    """The steps of one restore. Errors of all methods: MusterError, OSError."""

    def __init__(self, args: argparse.Namespace, context: Context, backup: Path) -> None:
        self._args = args
        self._context = context
        self._backup = backup
        self.manifest = m.read_manifest(backup)
        self.backup_id = self.manifest.store.sha256
        self._index = BackupIndex(verified_store(backup, self.manifest))
        self._state = state_of(self._index.records())
        self._members = [member.name for member in context.requests.members().members]

    def programs(self) -> dict[str, Program]:
        """The declarations to restore, by name."""
        name = self._args.only
        saved = programs_of(self._state)
        if name not in saved:
            hint = f"it has {listed(list(saved)) or 'none'}; name an older backup's directory"
            raise NotFound(f"{self._backup} has no program {name!r}", hint)
        if reason := self.manifest.missing.get(m.volume_file(name)):
            raise LocalError(f"{self._backup} lacks the volume of {name}: {reason}")
        if is_database(saved[name]) and name not in self.manifest.databases:
            reason = self.manifest.missing.get(m.database_file(name), "it has no such part")
            raise LocalError(f"{self._backup} lacks the database {name}: {reason}")
        check_options(self._args, self.manifest, saved, self._members)
        programs = {name: saved[name]}
        if rollout := open_rollouts(self._state, self.manifest).get(name):
            self._context.terminal.note(rollout.note)
            programs[name] = rollout.good or saved[name]
        kinds = companion_kinds(name).items()
        programs |= {each: saved[each] for each, is_ours in kinds if is_ours(saved.get(each))}
        if pools.is_pool(saved[name].task) and (queue := pools.queue_name(name)) in saved:
            programs[queue] = saved[queue]
        others = (each for each in fronts.companions(name) if each in saved)
        programs |= {each: saved[each] for each in others if fronts.is_part(saved[each].task)}
        return {each: renamed(p, dict(self._args.rename)) for each, p in programs.items()}

    def database(self, programs: dict[str, Program]) -> int:
        """A database has to run in order to take its data. Returns the exit code."""
        context = self._context
        name = self._args.only
        rows = servers.databases(context).databases
        if not any(row.name == name and row.is_restoring and not row.is_stopped for row in rows):
            databases.check(
                self._backup, self.manifest, [name]
            )  # while the present data still count
            for each, program in programs.items():
                self.declare(each, program)
            databases.await_backup(context, self._state, name, holds_programs=False)
            context.client.admin.restore_finish(list(programs), backup=self.backup_id)
        for each in programs:
            context.client.programs.start(each)
        node = databases.restore(context, self._backup, self.manifest, name)
        when = render.local_time(self.manifest.databases[name].wall)
        line = render.Styled(f"{name} is restored as of {when}, and accepts commits", "good")
        backup = str(self._backup)
        result = RestoredResult(backup=backup, programs=list(programs), node=node, repeats=[])
        context.show(result, lambda _: [line])
        return Exit.OK

    def declare(self, name: str, program: Program) -> None:
        """Store a program with its code, its blobs and its secret files."""
        for host in (*program.on, *program.prefer):
            if host not in self._members:
                fix = f"name its successor with --rename {host}=NEW"
                raise UsageError(f"{name} names the host {host}, which is no member: {fix}")
        if program.data is not None:
            # With a chosen host, the data of a removed program need not be in reach. `send_volume`
            # makes the real choice.
            use = self._members[0] if name in self.manifest.volumes else ""
            program = replace(program, data=replace(program.data, use=use, use_wall=0.0))
        secrets = self._decrypted_secrets(name, program)
        task = program.task
        blobs = [upload_of(self._backup, self.manifest, task, digest) for digest in task.blobs]
        with uploaded(self._context, name, blobs):
            self._begin(name, program, secrets)

    def _begin(self, name: str, program: Program, secrets: dict[str, bytes]) -> None:
        self._context.client.admin.restore_begin(
            name,
            backup=self.backup_id,
            record=record_bytes(program),
            code=[self._saved(CODE + digest) for digest in stored_files(program.task)],
            secrets=secrets,
            sealed={
                file: self._saved(secret_key(name, file, program.secrets_id))
                for file in program.task.secrets
                if file not in secrets
            },
        )

    def _decrypted_secrets(self, name: str, program: Program) -> dict[str, bytes]:
        """Without `--secret-file`, this is empty, and the daemon tries its own keys."""
        if (path := self._args.secret_file) is None:
            return {}
        secrets = read_secret_file(path, environ=self._context.environ, uid=os.geteuid())
        keys = Keyring(secrets, label=self.manifest.label)
        try:
            return contents(keys, name, program.task.secrets, self._state.read, program.secrets_id)
        except LocalError as error:
            raise UsageError(f"{path} does not decrypt the secret files of {name}") from error

    def _saved(self, key: str) -> bytes:
        result = self._state.read(Get(key))
        if not isinstance(result, Done) or result.entry is None:
            raise StorageCorrupt(f"{self._backup} lacks the record {key[1:]}")
        return result.entry.value

    def send_states(self, name: str) -> None:
        """Store the states and the entries of a program's agents."""
        send = partial(self._context.client.admin.restore_states, name, backup=self.backup_id)
        requests = (
            partial(send, states=states, entries=entries) for states, entries in self._batches(name)
        )
        with ThreadPoolExecutor(BATCHES_IN_FLIGHT) as pool:
            sent = collections.deque(
                map(pool.submit, itertools.islice(requests, BATCHES_IN_FLIGHT))
            )
            while sent:
                sent.popleft().result()
                if request := next(requests, None):
                    sent.append(pool.submit(request))

    def _batches(self, name: str) -> Iterator[tuple[dict[str, bytes], dict[str, bytes]]]:
        """A program's states and entries, in groups that fit one commit."""
        server = self._context.client.server
        is_bulk = server is not None and features.BULK_RESTORES.in_control(server.minor)
        count_max = BULK_CHANGES_MAX if is_bulk else TRANSACTION_MAX - 1
        states = _Batch(count_max)
        entries = _Batch(count_max)
        task = self._state.entry(TASKS + name)
        found = (stored_agents(self._index.scan, each, task) for each in (name, f"{name}/"))
        for agent in itertools.chain.from_iterable(found):
            for full in states.add({agent.name: agent.saved}):
                yield full, {}
            start = f"{agent.name}\0"
            for full in entries.add({start + key: value for key, value in agent.entries.items()}):
                yield {}, full
        if states.items:
            yield states.items, {}
        if entries.items:
            yield {}, entries.items

    def send_volume(self, name: str, program: Program) -> str:
        """Unpack the volume, on its former host if possible. Returns the host; "" without one."""
        if (part := self.manifest.volumes.get(name)) is None:
            return ""
        context = self._context
        workers = until_hosts_started(context, program.on).hosts
        drained = [host.name for host in workers if host.is_drained]
        hosts = context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_hosts(name=name).hosts
        home = dict(self._args.rename).get(part.home, part.home)
        host = choose_host(name, program, hosts, size_bytes=part.bytes, first=(home,), last=drained)
        send_archive(context, name, host.node, m.verified(self._backup / m.volume_file(name), part))
        context.client.programs.explain(name)  # so that the hosts inspect their volumes again
        context.client.admin.rehome(
            name, list(program.on), prefer=list(program.prefer), is_wanted=False, use=host.node
        )
        for line in larger_images(context.client.programs.volumes(name).programs[0]):
            context.terminal.note(f"{name}: {line}")
        return host.node


class _Batch:
    """Collects keys and values for one commit."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._size_bytes = 0
        self.items: dict[str, bytes] = {}

    def add(self, items: dict[str, bytes]) -> Iterator[dict[str, bytes]]:
        """Add these items, and yield each batch that is full."""
        size_bytes = len("".join(items).encode()) + sum(map(len, items.values()))
        if len(items) > 1 and not self._fits(len(items), size_bytes):
            for key, value in items.items():
                yield from self.add({key: value})
            return
        if not self._fits(len(items), size_bytes):
            yield self.items
            self.items = {}
            self._size_bytes = 0
        self.items |= items
        self._size_bytes += size_bytes

    def _fits(self, count: int, size_bytes: int) -> bool:
        has_place = len(self.items) + count <= self._count_max
        return has_place and self._size_bytes + size_bytes <= BATCH_BYTES_MAX


def _repeats(saved: Contents, programs: dict[str, Program]) -> list[str]:
    """A line for each kind of work that these programs may do again once they are started."""
    own = Contents(
        keys=0,
        queued={name: count for name, count in saved.queued.items() if name in programs},
        planned={name: count for name, count in saved.planned.items() if name in programs},
    )
    jobs = [name for name, program in programs.items() if program.task.once]
    return own.repeats() + [f"may run again: the job {name}, when you start it" for name in jobs]
