"""Finds the PostgreSQL that Debian's packages have installed."""

from __future__ import annotations

from pathlib import Path


def installed_versions() -> list[int]:
    """The major versions on this machine. Blocks."""
    servers = Path("/usr/lib/postgresql").glob("[0-9][0-9]/bin/postgres")
    return sorted(int(each.parents[1].name) for each in servers)
