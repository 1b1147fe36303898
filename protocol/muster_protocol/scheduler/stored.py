"""Read the records about programs from the replicated store, and find those that have changed.

The leader does this several times a second. So a record is decoded once for each of its revisions,
and nothing is read while the store's revision is the same. A record that has not changed is the
same object as in the last result.

**Pending programs.** The programs about which the leader has something to decide.

It decides several times a second, and nearly all programs just run. So it decides again only
about those of which something has changed, or where the last decision left something to do. The
others would get the same result. The decision about one program depends on other programs only
through the instances and ports on each host, and these matter only to an instance that waits for a
host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import Refused, RemoteError
from muster_protocol.programs import ingress
from muster_protocol.programs.conversions import CONVERSION_RECORDS, CONVERSIONS, PARTS, Conversion
from muster_protocol.programs.listings import LISTED, LISTED_RECORDS, ListedPorts
from muster_protocol.programs.member_jobs import MEMBER_JOBS, RUNS, MemberJob
from muster_protocol.programs.postgres.generations import DATABASE_RECORDS, DATABASES, Database
from muster_protocol.programs.postgres.proxies import is_proxy
from muster_protocol.programs.records import (
    ALLOCATIONS,
    CLUSTER,
    DATA,
    DECODERS,
    DRAINS,
    FENCES,
    FORMER_HOSTS,
    FORMER_SESSIONS,
    MOVES,
    PAUSE,
    PAUSES,
    PROGRAMS,
    RESUME,
    ROLLOUTS,
    SESSIONS,
    UNDO,
    UNDONE_DRAINS,
    UPDATES,
    Allocation,
    Drain,
    Fence,
    NewestReplica,
    Pause,
    Program,
    StoredRecord,
    Update,
    WorkerSession,
)
from muster_protocol.programs.rollouts import ROLLOUT_RECORDS, Rollout, is_gated
from muster_protocol.store.commands import Done, Get, KeyValue, Operation, StoreResult
from muster_protocol.store.listing import items as items

InstanceKey = tuple[str, str]
"""An instance of a program: the program's name, and its slot."""

_DECODERS: Final = {
    **DECODERS,
    ROLLOUTS: ROLLOUT_RECORDS,
    LISTED: LISTED_RECORDS,
    RUNS: MEMBER_JOBS,
    DATABASES: DATABASE_RECORDS,
    CONVERSIONS: CONVERSION_RECORDS,
}


class StoredPrograms(msgspec.Struct, frozen=True):
    """The store's records about programs, at one revision."""

    revision: int = 0
    cluster: str = ""
    """The id of this cluster."""
    home: str = ""
    """The id of the cluster in which the programs run; "" if there was no program yet."""
    may_resume: bool = False
    """An operator lets the programs run in this cluster."""
    programs: Mapping[str, StoredRecord[Program]] = {}
    allocations: Mapping[InstanceKey, StoredRecord[Allocation]] = {}
    sessions: Mapping[str, StoredRecord[WorkerSession]] = {}
    drains: Mapping[str, StoredRecord[Drain]] = {}
    undone_drains: Mapping[str, StoredRecord[Drain]] = {}
    moves: Mapping[InstanceKey, StoredRecord[str]] = {}
    """The name of the node to which an operator moves an instance."""
    earlier: Mapping[str, StoredRecord[Program]] = {}
    """The newest version of each agent that ran before its code was changed."""
    data: Mapping[str, StoredRecord[NewestReplica]] = {}
    """The newest replica of each program's volume."""
    fences: Mapping[str, StoredRecord[Fence]] = {}
    """By node."""
    rollouts: Mapping[str, StoredRecord[Rollout]] = {}
    updates: Mapping[InstanceKey, StoredRecord[Update]] = {}
    """They are applied to `allocations` already."""
    listed: Mapping[str, StoredRecord[ListedPorts]] = {}
    former_sessions: Mapping[str, StoredRecord[WorkerSession]] = {}
    former_hosts: Mapping[str, StoredRecord[str]] = {}
    """By node: those that may still run a worker of a former cluster, with the `home` of then."""
    pause: StoredRecord[Pause] | None = None
    jobs: Mapping[tuple[str, str], StoredRecord[MemberJob]] = {}
    """By group and member."""
    databases: Mapping[str, Database] = {}
    restoring: tuple[str, ...] = ()
    """The databases for whose restore the other programs wait."""
    conversion: StoredRecord[Conversion] | None = None

    @property
    def is_held(self) -> bool:
        """Whether these programs come from a backup or a recovered cluster, and may not start
        yet."""
        return self.home not in ("", self.cluster)

    def rollout(self, name: str) -> Rollout | None:
        """The stored rollout of a program. It may be that of an earlier version."""
        entry = self.rollouts.get(name)
        return entry.record if entry is not None else None

    def is_evicted(self, entry: StoredRecord[Allocation]) -> bool:
        """Whether this instance has to leave a host in trouble (`evictions`)."""
        session = self.sessions.get(entry.record.session)
        return session is not None and entry.revision in session.record.eviction.epochs

    def is_gated(self, instance: InstanceKey) -> bool:
        """Whether the newest start of an instance is provisional (`programs.rollouts`)."""
        entry = self.allocations.get(instance)
        return entry is not None and is_gated(self.rollout(instance[0]), entry.record, self.cluster)


class _Listing(msgspec.Struct, frozen=True):
    """The entries under one prefix, as they were last read. `damaged`: see `StoredReader`."""

    items: list[KeyValue] = []
    entries: dict[Any, StoredRecord[Any]] = {}
    damaged: dict[str, str] = {}
    keys: dict[str, Any] = {}
    """The keys of `entries`, by those of the store."""


class StoredReader:
    """Reads one node's replica of the store."""

    def __init__(self) -> None:
        self._listings = dict.fromkeys(_DECODERS, _Listing())
        self._stored: StoredPrograms | None = None
        self.damaged: dict[str, str] = {}
        """Keys with a value that is no such record, each with the reason. They count as missing."""

    def read(
        self,
        read: Callable[[Operation], StoreResult],
        cluster: str,
        *,
        entries: Callable[[str], list[KeyValue]] | None = None,
    ) -> StoredPrograms:
        """All records at the present revision. `cluster`: the id of this cluster. `entries`: see
        `Registry.entries`, which lists many keys in a fifth of the time."""
        revision, home = _text(read(Get(CLUSTER)))
        if self._stored is not None and revision == self._stored.revision:
            return self._stored
        listings = {}
        for prefix, before in self._listings.items():
            listed = entries(prefix.removesuffix("/")) if entries else list(items(read, prefix))
            listings[prefix] = _listed(prefix, listed, before)
        is_same = all(listings[each] is self._listings[each] for each in (ALLOCATIONS, UPDATES))
        allocations = self._stored.allocations if self._stored and is_same else _updated(listings)
        self._listings = listings
        self.damaged = {
            key: reason for each in listings.values() for key, reason in each.damaged.items()
        }
        programs = listings[PROGRAMS].entries
        entries_by_name = listings[DATABASES].entries.items()
        databases = {name: each.record.in_cluster(cluster) for name, each in entries_by_name}
        awaited = (name for name, each in databases.items() if each.holds_programs)
        self._stored = StoredPrograms(
            revision=revision,
            databases=databases,
            restoring=tuple(x for x in awaited if x in programs and programs[x].record.is_wanted),
            cluster=cluster,
            home=home,
            may_resume=_text(read(Get(RESUME)))[1] == cluster,
            programs=programs,
            allocations=allocations,
            updates=listings[UPDATES].entries,
            sessions=listings[SESSIONS].entries,
            drains=listings[DRAINS].entries,
            undone_drains=listings[UNDONE_DRAINS].entries,
            moves=listings[MOVES].entries,
            earlier=listings[UNDO].entries,
            data=listings[DATA].entries,
            fences=listings[FENCES].entries,
            jobs=listings[RUNS].entries,
            listed=listings[LISTED].entries,
            rollouts=listings[ROLLOUTS].entries,
            former_sessions=listings[FORMER_SESSIONS].entries,
            former_hosts=listings[FORMER_HOSTS].entries,
            pause=listings[PAUSES].entries.get(PAUSE.removeprefix(PAUSES)),
            conversion=listings[CONVERSIONS].entries.get(ingress.NAME),
        )
        return self._stored


def _updated(listings: Mapping[str, _Listing]) -> dict[InstanceKey, StoredRecord[Allocation]]:
    """The allocations with their updates."""
    allocations = listings[ALLOCATIONS].entries
    return allocations | {
        instance: replace(entry, record=update.record.applied(entry.record, entry.revision))
        for instance, update in listings[UPDATES].entries.items()
        if (entry := allocations.get(instance)) is not None
    }


def _listed(prefix: str, current: list[KeyValue], before: _Listing) -> _Listing:
    """The records under a prefix, by the rest of their keys."""
    if current == before.items:  # nearly all changes of the store concern other keys
        return before
    entries = {}
    damaged = {}
    keys = {item.key: before.keys.get(item.key) or _key(prefix, item.key) for item in current}
    for item, key in zip(current, keys.values(), strict=True):
        entry = before.entries.get(key)
        if entry is None or entry.revision != item.revision:
            try:
                record = _DECODERS[prefix].decode(item.value)
                entry = StoredRecord(item.revision, record, item.created)
            except RemoteError as error:
                damaged[item.key] = str(error)
                continue
        entries[key] = entry
    return _Listing(current, entries, damaged, keys)


def no_program(name: str) -> Refused:
    """The error for a name that no program has."""
    return Refused("not-found", f"there is no program {name!r}")


def _text(result: StoreResult) -> tuple[int, str]:
    """The store's revision, and the text of a key; "" if there is none."""
    entry = result.entry if isinstance(result, Done) else None
    return result.revision, entry.value.decode(errors="replace") if entry is not None else ""


def _key(prefix: str, stored_key: str) -> str | InstanceKey:
    rest = stored_key.removeprefix(prefix)
    name, _, slot = rest.partition("/")
    return (name, slot) if prefix in (ALLOCATIONS, MOVES, UPDATES, RUNS) else rest


class PendingPrograms:
    """The programs about which one leader has something to decide, in one term."""

    def __init__(self) -> None:
        self._stored = StoredPrograms()
        self._shared: object = None
        self._names: dict[str, None] = {}

    def select(
        self, stored: StoredPrograms, reported: Iterable[str], shared: object
    ) -> StoredPrograms:
        """The records of these programs alone. `reported`: the programs about which a worker has
        reported something new. `shared`: the facts on which the decision about every program
        depends. If they have changed, this returns all records."""
        before = self._stored
        self._stored = stored
        is_same = shared == self._shared
        self._shared = shared
        if not is_same:
            return stored
        names = dict.fromkeys(reported, None) | self._names
        names.update(dict.fromkeys(_changed(before.programs, stored.programs)))
        names.update(dict.fromkeys(_changed(before.rollouts, stored.rollouts)))
        for old, new in ((before.allocations, stored.allocations), (before.moves, stored.moves)):
            names.update((instance[0], None) for instance in _changed(old, new))
        # Another program may have the same address. Replicas of volumes change all the time.
        tasks = ((name, each.record.task) for name, each in stored.programs.items())
        names.update((name, None) for name, task in tasks if task.address or task.data)
        names.update((name, None) for name, _ in stored.jobs)  # their runs come due
        if stored.drains:  # a proxy leaves its host after all other programs
            names.update((name, None) for name, x in stored.programs.items() if is_proxy(x.record))
        names.update(dict.fromkeys(PARTS if stored.conversion else ()))
        if not names:
            return replace(stored, programs={}, allocations={}, moves={})
        return replace(
            stored,
            programs={name: each for name, each in stored.programs.items() if name in names},
            allocations={
                instance: each
                for instance, each in stored.allocations.items()
                if instance[0] in names
            },
            moves={
                instance: each for instance, each in stored.moves.items() if instance[0] in names
            },
        )

    def decided(self, unsettled: Iterable[str], moving: Iterable[InstanceKey]) -> None:
        """Remember the programs for the next decision. `unsettled`: those for which this one has
        left something to do. `moving`: instances on their way to another host, or that should
        be."""
        self._names = dict.fromkeys([*unsettled, *(name for name, _ in moving)])


def _changed(before: Mapping[Any, object], after: Mapping[Any, object]) -> Iterator[Any]:
    """The keys whose entries differ. An entry that has not changed is the same object."""
    if before is after:
        return
    yield from (key for key, entry in after.items() if before.get(key) is not entry)
    yield from (key for key in before if key not in after)
