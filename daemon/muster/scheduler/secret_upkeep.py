"""The leader's work on stored secret files: their seals, and the URLs of databases in them."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from muster_protocol.base import features
from muster_protocol.programs.postgres.urls import member_addresses
from muster_protocol.scheduler.database_urls import UrlUpdates
from muster_protocol.scheduler.secret_files import NONCE_BYTES, Read, resealed

if TYPE_CHECKING:
    from muster.scheduler.ports import LeaderContext
    from muster_protocol.programs.postgres.generations import Database
    from muster_protocol.scheduler.stored import StoredPrograms
    from muster_protocol.store.commands import Operation

CHECK_INTERVAL_S: Final = 5.0
"""How often the leader checks all secret files. News of a database do not wait for this."""


class SecretUpkeep:
    """The API's CA is a secret file, so a cluster without programs needs this, too."""

    def __init__(self, node: LeaderContext) -> None:
        self._node = node
        self._check_at = -math.inf
        self._databases: Mapping[str, Database] = {}

    def due(self, stored: StoredPrograms, read: Read) -> list[Operation]:
        """The changes to commit now."""
        node = self._node
        now = node.clock.now()
        if now < self._check_at and stored.databases == self._databases:
            return []
        self._check_at = now + CHECK_INTERVAL_S
        self._databases = stored.databases
        fresh_nonce = functools.partial(node.entropy.token_bytes, NONCE_BYTES)
        changes: list[Operation] = []
        may_update = features.CURRENT_URLS.in_cluster(node.cluster_version()) and not stored.is_held
        if stored.databases and may_update:
            updates = UrlUpdates(stored, read, node.keys(), member_addresses(node.members()))
            changes += updates.changes(fresh_nonce=fresh_nonce, wall=node.clock.wall())
        if changes:
            self._check_at = now  # further ones may follow
        return changes + resealed(node.keys(), read, fresh_nonce=fresh_nonce)
