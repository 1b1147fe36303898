"""The modules that one release starts by name in the files of another. None of them may ever move.

Two releases meet in this way for two reasons:

- An upgrade replaces the files, but does not restart `muster-worker`, because that would stop every
  program. The old worker goes on starting its children by the names that it knows. Hand-copied
  systemd units keep their names, too.
- `muster run --python` names an environment of the user, which may hold an earlier muster. So the
  worker starts agents by a name that both releases have.

Each name in `FORWARDED` is a stub that runs the present module. What was a package stays one:
setuptools packs the stale files of an earlier build, and a stale package would hide a module.
`tests/compat/test_entry_points.py` finds the names in the sources of the releases, and
upgrades a cluster below running workers.

Pickles of `muster.Program`, `Task` and `Number` name their modules, too. So
`muster_protocol.programs.program_records` and `muster_protocol.user_agents.search` stay.
"""

from __future__ import annotations

from typing import Final

AGENT_PROCESS: Final = "muster.user_agents.process"
"""Runs agents, in release 0.3.0 and in all later ones."""

WORKER: Final = "muster.programs.worker"
"""Runs `muster-worker`, in release 0.3.0 and in all later ones."""

ENVIRONMENT_BUILD: Final = "muster.worker.environment_build"
"""Builds the environment of a program with `--deps`."""

BLOB_FETCH: Final = "muster.worker.artifacts"
"""Fetches and unpacks an artifact, or large code."""

INGRESS: Final = "muster.ingress"
"""Runs Caddy and HAProxy for the routes."""

POSTGRES: Final = "muster.postgres"
"""Runs Patroni for a database, checks a host for it, and copies its data."""

POSTGRES_ENTRY: Final = "muster.postgres.entry"
"""Runs the HAProxy through which a host's programs reach a database."""

BLOB_SERVER: Final = "muster.blobs"
"""Stores and moves large values for musterd."""

KEEPER: Final = "muster.keeper"
"""Grants the leases of workers. Its systemd unit and `muster dev` start it."""

UNMOVED: Final = (
    "muster.agents.pool",
    "muster.api",
    BLOB_SERVER,
    KEEPER,
    "muster.volumes.archives",
    "muster.volumes.fill",
)
"""Releases since 0.4.0 also start these, which still do the work themselves."""

FORWARDED: Final = {
    # A worker of 0.3.0-early starts these. It starts the subreaper by its path.
    "muster.worker.agents": "muster.agents.process",
    "muster.worker.keeper": "muster.base.subreaper",
    # A worker of 0.3.0 starts these, again the subreaper by its path.
    AGENT_PROCESS: "muster.agents.process",
    "muster.programs.data": "muster.volumes",
    "muster.ground.keeper": "muster.base.subreaper",
    # The systemd units of 0.3.0 start these.
    "muster.ground.command_service": "muster.base.command_service",
    "muster.programs.worker.leftovers": "muster.worker.leftovers",
    # Its script `muster-worker` imports the first of these, and its `muster dev` starts the second.
    "muster.programs.worker.entry": "muster.worker.entry",
    WORKER: "muster.worker",
}
"""The name that an earlier release uses -> the module that does the work today."""
