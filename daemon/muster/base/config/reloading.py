"""Decides which changed settings a running daemon applies, and which need a restart."""

from __future__ import annotations

from typing import Final

import msgspec

from muster.base.config.load import Loaded
from muster.base.config.schema import AlertsSection, ApiSection

LIVE: Final = (
    "cluster.join",
    "cluster.auto_upgrade",
    "cluster.auto_rebalance",
    "cluster.failover",
    "cluster.on_failure",
    "cluster.replace_voter_after_s",
    *(f"alerts.{name}" for name in AlertsSection.__struct_fields__),
    "fencing.command",
    "fencing.within_s",
    "health.recovery",
    "health.limits",
    "health.checks",
    "log.level",
    "votes.commands",
)
"""Settings that a running daemon can apply. Each of the others was used to make something that
lasts as long as the process, such as a socket or a component. (The content of `cluster.secret_file`
is read again too, but a new file name needs a restart.)"""

RELOADED_BY_WORKER: Final = (
    "worker.users",
    "worker.units",
    "worker.images",
    "worker.pushed_images",
    "worker.privileges",
    "worker.data",
    "worker.addresses",
    "worker.route_sources",
    "worker.open_ports",
    "worker.labels",
    "worker.gpus",
    "worker.package_indexes",
    "worker.wheel_dirs",
)
"""Settings that only `muster-worker` uses, and applies when it is reloaded. The daemon says so
once."""

READ_BY_API: Final = tuple(f"api.{name}" for name in ApiSection.__struct_fields__)
"""Settings that only `muster-api` uses."""

RELOADED_BY_OTHERS: Final = (*RELOADED_BY_WORKER, *READ_BY_API)


class ReloadedSettings(msgspec.Struct, frozen=True):
    """The keys of the settings that a node has applied, and of those that wait for its restart.
    `secrets`: the ids of the secrets that are valid from now on, the one in use first. Empty if the
    cluster has no secret."""

    applied: tuple[str, ...]
    waiting: tuple[str, ...]
    secrets: tuple[str, ...]


class SettingsInForce(msgspec.Struct, frozen=True):
    """`loaded`: the configuration in force from now on."""

    loaded: Loaded
    applied: tuple[str, ...]
    waiting: tuple[str, ...]
    """Keys that need a restart."""


def apply_reload(running: Loaded, new: Loaded) -> SettingsInForce:
    """Combine the running configuration with those changes of `new` that need no restart."""
    old_values = {item.key: item.value for item in running.items}
    changed = [item.key for item in new.items if old_values.get(item.key) != item.value]
    applied = tuple(key for key in changed if key in LIVE)
    waiting = tuple(key for key in changed if key not in LIVE)
    config = running.config
    reloadable = (*LIVE, *RELOADED_BY_OTHERS)
    for key in filter(reloadable.__contains__, changed):
        section, _, name = key.partition(".")
        value = getattr(getattr(new.config, section), name)
        updated = msgspec.structs.replace(getattr(config, section), **{name: value})
        config = msgspec.structs.replace(config, **{section: updated})
    new_items = {item.key: item for item in new.items}
    items = tuple(new_items[item.key] if item.key in reloadable else item for item in running.items)
    loaded = msgspec.structs.replace(running, config=config, items=items)
    return SettingsInForce(loaded, applied, waiting)
