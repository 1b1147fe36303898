"""`muster state`. It is here because `export --backup` reads a backup, which agents do not know."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.agents.commands import agents
from muster.control.cli.context import Command, Context

if TYPE_CHECKING:
    import argparse


def _run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "export" and args.backup is not None:
        from muster.backups.commands.saved_agents import export

        return export(args, context)
    return agents.run_state(args, context)


STATE = Command(_run, agents.STATE_EXAMPLES, agents.state_arguments)
