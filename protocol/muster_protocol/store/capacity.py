"""Decides whether a change fits: into the store, into the voters' memory, and into its quota.

These limits decide the results of log entries. So they derive from the replicated state alone, and
never from the free space of a host.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from muster_protocol.base import features
from muster_protocol.limits import STORE_BYTES_MAX, STORE_KEYS_MAX, STORE_LIMIT_BYTES
from muster_protocol.store import reserve
from muster_protocol.store.commands import Delete, KeyValue, Put
from muster_protocol.store.usage import ENTRY_BYTES, Usage, entry_size, is_upkeep, owner_of
from muster_protocol.units import short_size

LIMIT: Final = "\0store/limit"
"""The key with the limit that an operator has set, in decimal digits."""

UNMIGRATED: Final = "\0store/unmigrated"
"""This key exists while a replica has no space to move its pages to its disk."""


class Change(NamedTuple):
    """A change of one key, the entry that it meets, and by how much it makes the store grow."""

    operation: Put | Delete
    existing: KeyValue | None
    growth: int


def growth_of(change: Put | Delete, existing: KeyValue | None) -> int:
    """By how much the store grows with this change."""
    if not isinstance(change, Put):
        return -entry_size(existing) if existing is not None else 0
    if existing is not None:
        return len(change.value) - len(existing.value)
    return len(change.key.encode()) + len(change.value) + ENTRY_BYTES


def store_limit(records: Mapping[str, KeyValue], version: int) -> int:
    """The limit of the whole store, in a cluster with these records."""
    if not features.PAGES.in_cluster(version) or UNMIGRATED in records:
        return STORE_BYTES_MAX
    chosen = records.get(LIMIT)
    return int(chosen.value) if chosen is not None else STORE_LIMIT_BYTES


def resident_use(size: int, keys: int) -> int:
    """How much of `STORE_BYTES_MAX` the resident keys use up: by their size, or their number.
    Their number never uses the reserve, because an upgraded store may have far too many."""
    return max(size, min(keys, STORE_KEYS_MAX) * STORE_BYTES_MAX // STORE_KEYS_MAX)


def why_full(changes: Sequence[Change], *, used: int, growth: int, limit: int, version: int) -> str:
    """Why these changes exceed a limit and its reserve; "" if they do not."""
    size = used + growth
    if growth <= 0 or size <= limit:
        return ""
    fits_reserve = features.RESERVE.in_cluster(version) and all(
        size
        <= reserve.limit_for(
            change.key,
            exists=existing is not None,
            growth=own_growth,
            is_upkeep=is_upkeep(existing, change.value),
            limit=limit,
            version=version,
        )
        for change, existing, own_growth in changes
        if isinstance(change, Put) and own_growth > 0
    )
    if fits_reserve:
        return ""
    if features.PAGES.in_cluster(version):
        return f"the store is full (limit {limit} bytes): delete data, or see muster store limit"
    # Sessions store the reason, so it must be that of earlier releases.
    return f"the store is full (limit {limit} bytes): delete some keys first"


def why_memory_is_full(changes: Sequence[Change], *, used: int, version: int) -> str:
    """Why these changes of resident keys exceed their own limit; "" if they do not."""
    growth = sum(change.growth for change in changes)
    is_full = why_full(changes, used=used, growth=growth, limit=STORE_BYTES_MAX, version=version)
    if not (is_full and features.PAGES.in_cluster(version)):
        return ""
    limit = f"{STORE_BYTES_MAX} bytes or {STORE_KEYS_MAX} keys, without agents' data"
    return f"the store is full (limit {limit}): delete some keys first"


def why_over_quota(changes: Sequence[Change], usage: Usage, *, freed: int) -> str:
    """Why these changes take a program beyond its quota; "" if they do not. `freed`: the size of
    the entries of one agent that are deleted with them."""
    by_program: dict[str, list[Change]] = {}
    for each in changes:
        if (name := owner_of(each.operation.key)) in usage.quotas:
            by_program.setdefault(name, []).append(each)
    for name, own in by_program.items():
        quota = usage.quotas[name]
        used = usage.programs.get(name, 0)
        size = used + sum(each.growth for each in own) - freed
        if size > max(quota, used) and not all(_fits_quota(each, size, quota) for each in own):
            reason = f"{name} has reached its quota of {short_size(quota)}"
            return f"{reason}: delete some of its data, or raise --quota"
    return ""


def _fits_quota(change: Change, size: int, quota: int) -> bool:
    """Whether this change may take its program to a size beyond its quota."""
    if not isinstance(change.operation, Put) or change.growth <= 0:
        return True
    if change.existing is not None and size <= reserve.quota_for_existing(quota):
        return True
    return is_upkeep(change.existing, change.operation.value)
