"""Answers the leader's questions about images (`programs.images`), with Podman.

**The worker leaves existing tags as they are.** Podman can resolve a tag only by pulling it, so the
worker puts the tag back afterwards. Programs that run by that tag then keep their image, and a tag
that has moved shows that somebody has pulled it by hand (`pinned_tags`).
"""

from __future__ import annotations

import collections
import re
from collections.abc import Callable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.logs import Logger
from muster.base.world import Clock
from muster.worker.containers.image_documents import ImageDocuments
from muster.worker.containers.local_images import LocalImages
from muster.worker.containers.pinned_tags import PinnedTags
from muster.worker.containers.podman import Podman
from muster.worker.instances import CannotStart, not_allowed
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import ImagesKnown
from muster_protocol.programs.images import HostImage, ImageLookup, is_pullable_tag, reference

CONFIRM_TIMEOUT_S: Final = 20.0
"""For a registry's reply about an image whose layers are here already."""

RETRY_INTERVAL_S: Final = 10.0
TAG_INTERVAL_S: Final = 30.0
PINNED_INTERVAL_S: Final = 300.0
"""How often a lookup is repeated: after a failure, for a program that runs by its tag, and for one
with a digest, whose image somebody may have pruned."""

INSPECTIONS_MAX: Final = 2
"""After a boot, all lookups begin at once, and programs have to start meanwhile."""

ERROR_CHARS_MAX: Final = 500
"""Each renewal carries all errors."""

INSPECT: Final = (
    "image={{.ID}} {{with .Created}}{{.Unix}}{{else}}0{{end}} {{.Architecture}} {{.Digest}};\n"
    "{{range .RepoDigests}}name={{.}};\n{{end}}"
    "{{range .RepoTags}}tag={{.}};\n{{end}}"
    "{{range .NamesHistory}}earlier={{.}};\n{{end}}"
)


class _Local(msgspec.Struct, frozen=True):
    """An image on this host. `digests`: those of its manifests, and of the indexes through which it
    was pulled. An image that was built here has one, too."""

    image: HostImage = HostImage()
    digests: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    tags: frozenset[str] = frozenset()
    """With their registries. `podman tag` would put localhost before a short name."""
    was_pinned: bool = False
    """It has been pulled by a digest, so it is known to come from a registry."""


class ImageLookups:
    """The lookups that the leader has ordered, and this host's replies."""

    def __init__(
        self,
        podman: Podman,
        state_dir: Path,
        *,
        section: Callable[[], WorkerSection],
        report: Callable[[ImagesKnown], object],
        clock: Clock,
        logger: Logger,
    ) -> None:
        self.local = LocalImages(state_dir / "local-images", self.find, logger)
        self.documents = ImageDocuments(podman)
        self._podman = podman
        self._tags = PinnedTags(state_dir / "tags", logger)
        self._section = section
        self._report = report
        self._clock = clock
        self._running: dict[ImageLookup, trio.Event] = {}
        self._replies: dict[ImageLookup, HostImage] = {}
        self._inspections = trio.Semaphore(INSPECTIONS_MAX)
        self._pulling: dict[str, trio.Lock] = collections.defaultdict(trio.Lock)
        self._before_pull: dict[str, _Local] = {}
        """What each tag named before the pull that is under way."""

    def follow(self, lookups: tuple[ImageLookup, ...]) -> None:
        """Make these lookups, and end all others."""
        self.local.follow(lookups)
        for lookup in self._running.keys() - lookups:
            self._running.pop(lookup).set()
            self._answer(lookup, None)
        for lookup in lookups:
            if lookup not in self._running:
                self._running[lookup] = trio.Event()
                self._podman.nursery.start_soon(self._repeat, lookup, self._running[lookup])

    async def find(self, name: str) -> HostImage:
        """The image with this name or id, without an id if there is none. Errors: CannotStart."""
        return (self._before_pull.get(name) or await self._inspect(name)).image

    def why_unresolved(self, image: str) -> str:
        """Why this host has failed to resolve a tag; "" if it has not."""
        for lookup, reply in self._replies.items():
            if lookup.image == image and lookup.source in ("host", "registry"):
                return reply.error
        return ""

    async def _repeat(self, lookup: ImageLookup, ended: trio.Event) -> None:
        """The end of a lookup cancels no attempt: a pull has to put its tag back, and the host
        needs the layers anyway."""
        retry_s = RETRY_INTERVAL_S
        while True:
            reply = await self._attempt(lookup)
            if ended.is_set():
                return
            self._answer(lookup, reply)
            if reply is not None and reply.error:
                await self._clock.sleep(retry_s)
                if lookup.source == "digest":  # nobody waits, and registries limit requests
                    retry_s = ExponentialBackoff(RETRY_INTERVAL_S, PINNED_INTERVAL_S).after(retry_s)
            elif lookup.request:
                return
            else:
                await self._clock.sleep(PINNED_INTERVAL_S if lookup.digest else TAG_INTERVAL_S)
            if ended.is_set():
                return

    def _answer(self, lookup: ImageLookup, reply: HostImage | None) -> None:
        before = self._replies.pop(lookup, None)
        if reply is not None:
            self._replies[lookup] = reply
        if reply != before:
            self._report(ImagesKnown(tuple(self._replies.items())))

    async def _attempt(self, lookup: ImageLookup) -> HostImage | None:
        allowed = self._section().images
        reason = self._podman.why_not()
        is_hopeless = reason and self._section().data_below  # a test cluster runs no containers
        if not (is_hopeless or any(fnmatchcase(lookup.image, pattern) for pattern in allowed)):
            reason = not_allowed(lookup.image, "images", allowed)
        try:
            return (
                HostImage(error=reason, is_allowed=False) if reason else await self._look_up(lookup)
            )
        except CannotStart as error:
            return HostImage(error=str(error)[:ERROR_CHARS_MAX])

    async def _look_up(self, lookup: ImageLookup) -> HostImage | None:
        """Errors: CannotStart."""
        image = lookup.image
        tagged = self._before_pull.get(image) or await self._inspect(image)
        has_moved = await self._tags.has_moved(lookup, tagged.image.id)
        here = replace(tagged.image, is_moved=has_moved and lookup.digest not in tagged.digests)
        if lookup.source == "tag" and not lookup.digest:
            here = await self.local.of_tag(lookup.program, image, here)
            return None if lookup.use else here
        if lookup.source == "digest":
            if not (await self._inspect(reference(image, lookup.digest))).image.id:
                await self._podman.pull(reference(image, lookup.digest))
            return None
        # A short name may stand for localhost/NAME, and a registry may have a namesake.
        is_built = here.id and not any(map(is_pullable_tag, tagged.names))
        if lookup.source == "tag" or is_built:
            return here
        if lookup.source != "pull":
            here = replace(here, digest=await self._digest(image, tagged))
        is_unconfirmed = lookup.source == "registry" and here.id and not here.digest
        if lookup.source == "host" or (is_unconfirmed and not tagged.was_pinned):
            return here
        try:
            pulled = await self._pull(image)
        except CannotStart:
            if lookup.source == "registry" and here.id:  # it is down, or does not have this tag
                return replace(here, digest="")
            raise
        if pulled == tagged and here.digest:
            return here
        if digest := await self._digest(image, pulled):
            return replace(pulled.image, digest=digest)
        raise CannotStart(f"cannot pull {image} by its digest")

    async def _pull(self, image: str) -> _Local:
        """Pull a tag, and put it back if it existed. Errors: CannotStart."""
        async with self._pulling[image]:
            before = await self._inspect(image)
            self._before_pull[image] = before
            try:
                await self._podman.pull(image)
                pulled = await self._inspect(image)
                if not before.image.id:
                    await self._tags.created(image, pulled.image.id)
                elif before.image.id != pulled.image.id:
                    for tag in before.tags & pulled.tags:
                        await self._podman.demand("tag", before.image.id, tag, what=f"keep {image}")
                return pulled
            finally:
                del self._before_pull[image]

    async def _digest(self, image: str, local: _Local) -> str:
        """The digest under which the registry has this image; "" if it confirms none. The pull also
        gives the image that name, so `podman image prune` leaves it."""
        for digest in await self._candidates(image, local):
            pull = ("pull", "--quiet", reference(image, digest))
            code, _ = await self._podman.ask(*pull, timeout_s=CONFIRM_TIMEOUT_S)
            if not code:
                return digest
        return ""

    async def _candidates(self, image: str, local: _Local) -> list[str]:
        """The digests of an image's indexes, or all of its digests if it has no index.

        Podman does not say which digest is that of an index. An index lists one of the others. Of
        several indexes, the one that the tag names now comes first.
        """
        digests = local.digests
        if len(digests) < 2:
            return list(digests)
        current = await self._listed(image) if len(digests) > 2 else None
        indexes: list[str] = []
        for digest in digests:
            # Registries limit the requests for manifests.
            if stored := await self.documents.manifest(local.image.id, digest):
                listed = _digests_in(stored.decode(errors="replace"))
            else:
                listed = await self._listed(reference(image, digest))
            if listed.intersection(digests):
                indexes.insert(0, digest)
                if current in (None, listed):
                    break
        return indexes or list(digests)

    async def _listed(self, name: str) -> set[str]:
        """The digests in a registry's index. Podman fails for most manifests of a single image."""
        inspect = ("manifest", "inspect", name)
        code, output = await self._podman.ask(*inspect, timeout_s=CONFIRM_TIMEOUT_S)
        return set() if code else _digests_in(output)

    async def _inspect(self, name: str) -> _Local:
        """Errors: CannotStart."""
        async with self._inspections:
            output = await self._podman.inspect_image(name, INSPECT) or ""
        facts = re.search(r"^image=(\w+) (-?\d+) (\S*) (\S*);$", output, re.MULTILINE)
        if facts is None:
            return _Local()
        names = re.findall(r"^name=(\S+)@(\S+);$", output, re.MULTILINE)
        return _Local(
            HostImage(id=facts[1], created=int(facts[2]), architecture=facts[3]),
            digests=tuple(dict.fromkeys((facts[4], *(digest for _, digest in names)))),
            names=tuple(name for name, _ in names),
            tags=frozenset(re.findall(r"^tag=(\S+);$", output, re.MULTILINE)),
            was_pinned=bool(re.search(r"^earlier=\S+@", output, re.MULTILINE)),
        )


def _digests_in(manifest: str) -> set[str]:
    return set(re.findall(r'"digest"\s*:\s*"(\w+:\w+)"', manifest))
