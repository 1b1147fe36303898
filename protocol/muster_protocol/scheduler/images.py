"""The leader's part in pinning images (`programs.images`): which hosts look up which tags, which of
their replies counts, and whether the hosts have the same images."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.errors import RemoteError
from muster_protocol.programs import images
from muster_protocol.programs.history import DECLARATIONS, history_key
from muster_protocol.programs.images import HostImage, ImageLookup
from muster_protocol.programs.local_images import use_of
from muster_protocol.programs.records import PROGRAMS, Program, StoredRecord, record_bytes
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.overview import ImageProblem
from muster_protocol.scheduler.placement import CandidateHost, excluded
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.store.commands import Done, Get, Operation, Put, StoreResult
from muster_protocol.types import NodeId

OTHERS_TIMEOUT_S: Final = 3.0
"""After the first useful answer, the leader waits so long for the other hosts."""

UNPINNED_TIMEOUT_S: Final = 60.0
"""The wait if the first answer has no digest. Another host may still be pulling a newer image."""

REQUEST_TIMEOUT_S: Final = 10.0
"""The hosts stop a lookup that a user's request has not repeated for so long."""


class Images:
    """The lookups of one leader. A new leader orders the same ones, so no pull begins again."""

    def __init__(self, read: Callable[[Operation], StoreResult] = lambda _: Done(0)) -> None:
        """`read`: from the leader's replica of the store, which has the histories."""
        self._read = read
        self._programs: Mapping[str, StoredRecord[Program]] = {}
        self._standing: list[ImageLookup] = []
        """The lookups that follow from `_programs`."""
        self._uses: list[ImageLookup] = []
        """Those that describe declarations without a digest, and need no reply."""
        self._sends_uses = False
        self._requested: dict[ImageLookup, float] = {}
        """Those of users' requests, with the time of the last repetition."""
        self._answered: dict[ImageLookup, float] = {}
        """When a lookup got its first useful answer."""
        self._hosts: dict[NodeId, tuple[CandidateHost, ReportedWorker]] = {}

    def update(
        self,
        stored: StoredPrograms,
        workers: Collection[ReportedWorker],
        names: Mapping[NodeId, str],
        *,
        now: float,
        cluster_version: int,
    ) -> None:
        """Follow the stored programs, and the workers with an open session."""
        self._sends_uses = features.LOCAL_IMAGES.in_cluster(cluster_version)
        if stored.programs is not self._programs:
            self._programs = stored.programs
            programs = stored.programs.items()
            self._standing = [each for name, at in programs for each in _lookups(name, at.record)]
            self._uses = [each for name in stored.programs for each in self._uses_of(name, stored)]
        self._requested = {
            lookup: at for lookup, at in self._requested.items() if now - at < REQUEST_TIMEOUT_S
        }
        self._answered = {
            lookup: at
            for lookup, at in self._answered.items()
            if lookup in self._requested or lookup in self._standing
        }
        self._hosts = {each.node: (_host(each, names), each) for each in workers}

    def _uses_of(self, name: str, stored: StoredPrograms) -> Iterator[ImageLookup]:
        program = stored.programs[name].record
        for image, each in images.containers(program.task).items() if program.is_wanted else ():
            if each.digest or each.resolve or "@" in image:
                continue
            found = self._read(Get(history_key(name, program.number)))
            if isinstance(found, Done) and found.entry is not None:
                with contextlib.suppress(RemoteError):  # no rollback could read this entry either
                    entry = DECLARATIONS.decode(found.entry.value)
                    use = use_of(image, program, entry, stored.rollout(name))
                    yield ImageLookup(name, image, "tag", use=use)

    def of(self, worker: ReportedWorker) -> tuple[ImageLookup, ...]:
        """The lookups that this worker makes."""
        if worker.node not in self._hosts or not worker.renew.knows(features.DIGESTS):
            return ()
        host, _ = self._hosts[worker.node]
        uses = self._uses if self._sends_uses and worker.renew.knows(features.LOCAL_IMAGES) else ()
        lookups = (*self._standing, *uses, *self._requested)
        return tuple(each for each in lookups if self._is_asked(host, each))

    def _is_asked(self, host: CandidateHost, lookup: ImageLookup) -> bool:
        if (wanted := lookup.hosts) is not None:
            is_named = not wanted.on or host.name in wanted.on
            has_labels = all(host.labels.get(label) == value for label, value in wanted.labels)
            return is_named and has_labels and host.gpus >= wanted.gpus
        entry = self._programs.get(lookup.program)
        return entry is not None and not excluded(entry.record, host)

    def _asked(self, lookup: ImageLookup) -> dict[str, ReportedWorker]:
        hosts = self._hosts.values()
        return {host.name: worker for host, worker in hosts if self._is_asked(host, lookup)}

    # --- resolving ----------------------------------------------------------------------------

    def request(self, lookups: Collection[ImageLookup], *, now: float) -> dict[str, HostImage]:
        """Begin or repeat the lookups of a user's request. Returns their results so far."""
        results = {}
        for lookup in lookups if self._hosts else ():
            self._requested[lookup] = now
            if lookup.source == "pull" and (older := self._older(lookup)):
                reason = f"the muster-worker of {older[0]} is older: restart it"
                results[lookup.image] = HostImage(error=reason)
            elif (found := self._result(lookup, now)) is not None:
                results[lookup.image] = found
        return results

    def pins(self, *, now: float) -> dict[str, list[PlannedChange]]:
        """By program: the changes that store the digests which the hosts have found."""
        after: dict[str, Program] = {}
        for lookup in self._standing:
            if lookup.source not in ("host", "registry"):
                continue
            name = lookup.program
            program = after.get(name, self._programs[name].record)
            found = self._result(lookup, now)
            if self._older(lookup):  # with a digest, that host could not take over
                after[name] = images.pinned(program, {lookup.image: ""})
            elif found is not None and found.id:
                after[name] = images.pinned(program, {lookup.image: found.digest})
            elif found is not None and not found.error and lookup.source == "host":
                after[name] = images.resolved_from(program, [lookup.image], "registry")
        return {name: list(map(PlannedChange, self._puts(name, after[name]))) for name in after}

    def _older(self, lookup: ImageLookup) -> list[str]:
        asked = self._asked(lookup)
        return [name for name, worker in asked.items() if not worker.renew.knows(features.DIGESTS)]

    def _result(self, lookup: ImageLookup, now: float) -> HostImage | None:
        """The reply that counts; None while a better one may come."""
        workers = [w for w in self._asked(lookup).values() if w.renew.knows(features.DIGESTS)]
        replies = [worker.images[lookup] for worker in workers if lookup in worker.images]
        best = max(replies, key=_rank, default=HostImage(error="no host can run it"))
        if len(replies) == len(workers):
            return best
        if not (best.id or (lookup.source == "tag" and not best.error)):
            return None
        is_enough = best.digest or lookup.source == "tag"
        waited_s = now - self._answered.setdefault(lookup, now)
        return best if waited_s >= (OTHERS_TIMEOUT_S if is_enough else UNPINNED_TIMEOUT_S) else None

    def _puts(self, name: str, program: Program) -> Iterator[Put]:
        """The history comes first, so that no version runs with a digest that a rollback lacks. A
        full store would refuse one transaction for both."""
        key = history_key(name, program.number)
        stored = self._read(Get(key))
        if isinstance(stored, Done) and stored.entry is not None:
            entry = DECLARATIONS.decode(stored.entry.value)
            entry = replace(entry, program=images.inherited(entry.program, [program]))
            yield Put(key, record_bytes(entry), stored.entry.revision)
        yield Put(PROGRAMS + name, record_bytes(program), self._programs[name].revision)

    # --- problems -----------------------------------------------------------------------------

    def problems(self) -> dict[str, ImageProblem]:
        """By program: why another host would not run the same image."""
        found = {}
        for lookup in self._standing:
            asked = self._asked(lookup)
            replies = {name: w.images[lookup] for name, w in asked.items() if lookup in w.images}
            program = self._programs[lookup.program].record
            problem = None
            if lookup.source == "tag" and not lookup.digest:
                problem = _difference(lookup, replies)
            elif lookup.source == "digest" and len(asked) - len(replies) <= program.replicas:
                problem = _unavailable(lookup, replies)
            if problem is not None:
                found[lookup.program] = problem
        return found


def _lookups(name: str, program: Program) -> Iterator[ImageLookup]:
    runs_once = program.task.once and not program.has_schedule
    for image, each in images.containers(program.task).items() if program.is_wanted else ():
        if each.resolve:
            yield ImageLookup(name, image, each.resolve, each.digest, str(program.version))
        elif each.digest:
            yield ImageLookup(name, image, "tag" if runs_once else "digest", each.digest)
        elif "@" not in image and not runs_once:
            yield ImageLookup(name, image, "tag")


def _host(worker: ReportedWorker, names: Mapping[NodeId, str]) -> CandidateHost:
    """A drained host counts like any other, because it will take programs again."""
    facts = worker.renew.facts
    name = names.get(worker.node, worker.node[:8])
    return CandidateHost(worker.node, name, worker.renew.load, facts.labels, gpus=len(facts.gpus))


def _rank(image: HostImage) -> tuple[int, ...]:
    """An image that somebody has pulled by hand wins. Otherwise the newest one does, so that a host
    with a stale tag causes no downgrade."""
    return bool(image.id), image.is_moved, image.created, bool(image.digest), image.is_allowed


def _difference(lookup: ImageLookup, replies: Mapping[str, HostImage]) -> ImageProblem | None:
    """Hosts with the same architecture have different images under one tag."""
    present = {name: each for name, each in sorted(replies.items()) if each.id}
    ids = dict.fromkeys(each.id for each in present.values())
    if len(ids) == len({each.architecture for each in present.values()}):
        return None
    hosts = "; ".join(
        f"{each[:12]} on {', '.join(name for name in present if present[name].id == each)}"
        for each in ids
    )
    fix = "copy one image to all hosts: podman save, podman load"
    if images.is_pullable_tag(lookup.image):
        fix = f"deploy it again with --pull; or {fix}"
    return ImageProblem(f"its image {lookup.image} differs between hosts: {hosts}", fix)


def _unavailable(lookup: ImageLookup, failures: Mapping[str, HostImage]) -> ImageProblem | None:
    """No spare host has a pinned image, for example because the registry has deleted it."""
    for name, failure in sorted(failures.items()):
        if failure.is_allowed:
            text = f"no spare host has its image {lookup.image}: {name} {failure.error}"
            return ImageProblem(text, "check the registry and the login; or deploy with --pull")
    return None
