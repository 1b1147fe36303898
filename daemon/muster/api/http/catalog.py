"""The table of all routes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster.api.http.declarations import Route
from muster.api.http.routes import agents, cluster, keys, locks, programs, queues, shared

ROUTES: Final[Mapping[str, tuple[Route, ...]]] = {
    "cluster": cluster.ROUTES,
    "programs": programs.ROUTES,
    "agents": agents.ROUTES,
    "queues": queues.ROUTES,
    "keys": keys.ROUTES,
    "shared": shared.ROUTES,
    "locks": locks.ROUTES,
}
"""The routes by subject, which is their tag in the OpenAPI document."""
