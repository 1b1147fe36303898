"""Reads Patroni's keys. Patroni compares the names of hosts in lowercase."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from muster_protocol.programs.postgres.generations import CONFIG_KEY

TTL_MIN_S: Final = 20
SLOT_NAME_MAX: Final = 63
"""These two are Patroni's own."""


class Timing(msgspec.Struct, frozen=True):
    """Patroni's settings of these names, in seconds, with its defaults."""

    ttl: int = 30
    loop_wait: int = 10
    retry_timeout: int = 10


class Listing(msgspec.Struct, frozen=True):
    """The values of all keys at one moment."""

    values: Mapping[str, str] = {}

    def content(self, key: str) -> Any:
        """The JSON of a key; empty if it is missing."""
        return msgspec.json.decode(self.values.get(key) or "{}")

    @property
    def leader(self) -> str:
        return self.values.get("leader", "")

    @property
    def settings(self) -> str:
        """The text that `patronictl edit-config` changes."""
        return self.values.get(CONFIG_KEY, "")

    @property
    def is_paused(self) -> bool:
        return bool(self.content(CONFIG_KEY).get("pause"))

    @property
    def is_switching(self) -> bool:
        """Whether a switchover is requested for now. Patroni clears the request when it is over."""
        request = self.content("failover")
        return bool(request) and "scheduled_at" not in request

    def is_on(self, setting: str) -> bool:
        """Patroni also takes words for a Boolean."""
        return str(self.content(CONFIG_KEY).get(setting)).lower() in ("true", "on", "yes", "1")

    @property
    def is_synchronous(self) -> bool:
        is_quorum = str(self.content(CONFIG_KEY).get("synchronous_mode")).lower() == "quorum"
        return is_quorum or self.is_on("synchronous_mode")

    @property
    def requires_standby(self) -> bool:
        """Whether commits have to wait while no standby streams."""
        return self.is_synchronous and self.is_on("synchronous_mode_strict")

    def of_postgresql(self, setting: str, default: object = None) -> Any:
        """A setting in the section `postgresql`."""
        return (self.content(CONFIG_KEY).get("postgresql") or {}).get(setting, default)

    @property
    def timing(self) -> Timing:
        config = self.content(CONFIG_KEY)
        texts = {name: str(config.get(name)) for name in ("ttl", "loop_wait", "retry_timeout")}
        timing = Timing(**{name: int(text) for name, text in texts.items() if text.isdecimal()})
        return msgspec.structs.replace(timing, ttl=max(timing.ttl, TTL_MIN_S))

    @property
    def promotable(self) -> list[str]:
        """The hosts that have each confirmed commit, in lowercase."""
        sync = self.content("sync")
        names = ",".join(sync.get(each) or "" for each in ("leader", "sync_standby"))
        return [each for each in names.lower().split(",") if each]

    def _others(self, node: str) -> list[str]:
        members = (x.removeprefix("members/") for x in self.values if x.startswith("members/"))
        return [each for each in members if each != node]

    def _candidates(self, node: str) -> list[str]:
        """The other servers that run, in lowercase. One that is about to stop has `nosync`."""
        members = {host: self.content(f"members/{host}") for host in self._others(node)}
        return [
            host.lower()
            for host, member in members.items()
            if member.get("state") == "running" and not member.get("tags", {}).get("nosync")
        ]

    def needs_successor(self, node: str) -> bool:
        """Whether this server leads running standbys, which cannot be promoted unless it has chosen
        one of them."""
        return self.leader == node and bool(self._candidates(node) and self.promotable)

    def has_successor(self, node: str) -> bool:
        """Whether another server could be promoted."""
        return any(each in self.promotable for each in self._candidates(node))

    def slots(self, node: str, *, only_reachable: bool = False) -> list[str]:
        """The replication slots that Patroni keeps on this primary for its standbys.
        `only_reachable`: without that of a server whose key was ended early."""
        if not self.of_postgresql("use_slots", True):
            return []
        return [
            _slot_name(host)
            for host in self._others(node)
            if not only_reachable or "api_url" in self.content(f"members/{host}")
        ]

    def stamp(self, node: str) -> int:
        return int(self.values.get(stamp_key(node), 0))


def stamp_key(node: str) -> str:
    """This key is muster's own, and Patroni ignores it."""
    return f"stamps/{node}"


def _slot_name(host: str) -> str:
    plain = re.sub("[-.]", "_", host.lower())
    return re.sub("[^a-z0-9_]", lambda found: f"u{ord(found[0]):04d}", plain)[:SLOT_NAME_MAX]
