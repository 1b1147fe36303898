"""`muster state export --backup`: reads agents from a backup, without a cluster."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from muster.agents.commands.classes import print_export
from muster.backups.commands.saving import verified_store
from muster.client.errors import Conflict, NotFound
from muster.control.cli import render
from muster.control.cli.context import Context
from muster.store.commands import manifest as m
from muster.store.commands.contents import listed, programs_of
from muster.store.disaster_recovery import state_of
from muster.store.disk.backup_index import BackupIndex
from muster.store.disk.backups import Backup, read_backup
from muster_protocol.agents.export_lines import to_line
from muster_protocol.agents.stored_agents import StoredAgent, described, stored_agents
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.agent_names import full_name
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import LAST_LOSS, LOSSES, Loss

if TYPE_CHECKING:
    import argparse


def export(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code. Errors: MusterError, OSError."""
    name, has_key, key = args.name.partition("/")
    if has_key:
        raise UsageError(f"give the class and the key apart: {_command(args, name, key)}")
    path, store, lacks = _opened(Path(args.backup), context)
    index = BackupIndex(store)
    records = state_of(index.records())
    programs = programs_of(records)
    older = "name an older backup's directory"
    if name not in programs:
        hint = f"it has {listed(list(programs)) or 'none'}; {older}"
        raise NotFound(f"{path} has no program {name!r}", hint)
    if not programs[name].keyed:
        raise Conflict(f"{name} has no keys", f"muster restore {path} --only {name}")
    task = records.entry(TASKS + name)
    agents: Iterable[StoredAgent] = stored_agents(index.scan, f"{name}/", task)
    others = {}
    if args.key:
        agents = []
        for key in dict.fromkeys(args.key):
            found = [
                *stored_agents(index.scan, full_name(programs[name], f"{name}/{key}", {}), task)
            ]
            if not any(each.is_incomplete or each.exported() for each in found):
                hint = older
                if key.startswith(f"{name}/"):  # a key may have slashes, so it is looked up first
                    hint = f"--key takes no class: {_command(args, name, key[len(name) + 1 :])}"
                raise NotFound(f"{path} has no agent {name}/{key}", hint)
            agents += found
    elif task is not None and STORED_TASKS.decode(task.value).kind != "import":
        raise Conflict(f"{path} was taken during a reset or rollback of {name}", older)
    elif (loss := records.entry(LAST_LOSS)) is not None and loss.revision == records.revision:
        others = {each: n for each, n in LOSSES.decode(loss.value).others.items() if each == name}
    context.terminal.note(f"reading {path}, as of {render.local_time(store.header.wall)}")
    if lacks:
        context.terminal.note(f"this backup lacks agents: {lacks}")
    return print_export(_lines(agents, others), context)


def _command(args: argparse.Namespace, name: str, key: str) -> str:
    """The command that exports this agent."""
    argv = ("muster", "state", "export", name, "--backup", args.backup, "--key", key or "KEY")
    return shlex.join(argv)


def _opened(path: Path, context: Context) -> tuple[Path, Backup, str]:
    """The backup that a path means, its verified store, and the agents that it lacks."""
    if path.is_file():
        return path, read_backup(path), ""
    backup = m.newest_in(path, prefers_complete=True)
    manifest = m.read_manifest(backup)
    for warning in m.other_clusters(path, backup):
        context.terminal.note(warning)
    return backup, verified_store(backup, manifest), manifest.missing.get(m.AGENTS, "")


def _lines(agents: Iterable[StoredAgent], others: dict[str, int]) -> Iterator[str]:
    """Errors: LocalError after the last line, if agents were damaged when they were saved.
    `others`: as in `Loss`."""
    incomplete = []
    for agent in agents:
        if agent.is_incomplete:
            incomplete.append(agent.name)
        elif exported := agent.exported():
            yield to_line(exported)
    if loss := Loss(incomplete, others):
        raise LocalError(f"the export lacks agents, because {described(loss)}")
