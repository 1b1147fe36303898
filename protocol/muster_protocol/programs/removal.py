"""Words for the data that `muster rm` and `muster rollback` delete. Every hint that suggests one
of these commands has them."""

from __future__ import annotations

from muster_protocol.programs.pools import is_pool, is_pool_queue
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.records import Program


def deleted_with(program: Program) -> str:
    """The data that the removal of a program deletes, such as "its saved state"; "" if it has none.
    A volume stays on its hosts, and so do the passwords of a database."""
    task = program.task
    has_secrets = any(each.secrets for each in (task, *task.members)) and not is_database(program)
    return " and ".join(filter(None, (_stored(program), "its secrets" if has_secrets else "")))


def _stored(program: Program) -> str:
    task = program.task
    if task.agent is None:
        return ""
    if is_pool(task) or is_pool_queue(task):
        return "its jobs"
    # A declaration does not show whether its class is a queue.
    states = "the saved states of all its agents" if program.keyed else "its saved state"
    return f"{states} (with any jobs and planned actions)"


def removal_warning(program: Program | None) -> str:
    """The words after a hint's `muster rm NAME`; "" if the command deletes no data."""
    deleted = deleted_with(program) if program is not None else ""
    return f", which deletes {deleted}" if deleted else ""


def rollback_warning(program: Program | None) -> str:
    """The words after a hint's `muster rollback NAME`; "" if the command keeps all data."""
    if program is None:
        return ""
    has_one_state = program.task.agent is not None and not program.keyed
    restores_volume = program.data is not None and program.on_failure == "rollback"
    return ", which may discard the data saved since" if has_one_state or restores_volume else ""
