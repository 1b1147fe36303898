"""Gives a declaration its digests, as far as a request can. `programs.images` has the rules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.scheduler.handlers.deploy_rights import check_fallbacks
from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S, POLL_INTERVAL_S
from muster.scheduler.handlers.program_rows import worker_link_of
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.base import features
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs import declare, images
from muster_protocol.programs.images import HostFilter, HostImage, ImageLookup
from muster_protocol.scheduler.placement import mismatch

if TYPE_CHECKING:
    from muster.control.requests import Caller
    from muster.scheduler.handlers.ports import ProgramHandlerContext
    from muster_protocol.programs.records import Program

PULL_WAIT_S: Final = 2.0
"""How long one request waits for a pull. The client then repeats it."""

TAGS_TIMEOUT_S: Final = 7.0
"""How long a restart waits for the hosts to inspect their tags. The request has 10 s in all."""


def with_known_digests(wanted: Program, versions: Versions) -> Program:
    """With the digests of the present version, or else of the good one, to which a user may return
    by declaring it again."""
    good = versions.rollout.good if versions.rollout is not None else None
    return images.inherited(wanted, filter(None, (good, versions.program)))


def to_be_pinned(node: ProgramHandlerContext, after: Program, versions: Versions) -> Program:
    """Let the leader resolve the tags of a declaration whose instances start anew."""
    before = versions.program
    good = versions.rollout.good if versions.rollout is not None else None
    is_known = any(each.task == after.task for each in filter(None, (good, before)))
    if is_known or after.alike_since or not features.DIGESTS.in_cluster(node.cluster_version()):
        return after
    return images.to_be_pinned(after, before)


async def check_architectures(
    node: ProgramHandlerContext, wanted: Program, before: Program | None
) -> None:
    """Errors: UsageError if no host that may run the program can run one of its new images."""
    known = images.pushed_images(before.task) if before is not None else {}
    pushed = images.pushed_images(wanted.task)
    if pushed.keys() <= known.keys():
        return
    overview = await worker_link_of(node).overview(deadline=node.clock.now() + OVERVIEW_TIMEOUT_S)
    names = node.names()
    hosts = (h for h in overview.hosts if not mismatch(wanted, names.get(h.node, ""), h.labels))
    offered = sorted({host.architecture for host in hosts if host.architecture})
    for image, name in pushed.items():
        if offered and image.architecture not in offered:
            reason = f"{name} is built for {image.architecture}, but the hosts are "
            reason += f"{' and '.join(offered)}: build it for the platform linux/{offered[0]}"
            raise UsageError(reason)


async def pulled(
    node: ProgramHandlerContext, name: str, wanted: Program, request: str
) -> Program | None:
    """With the digests that its tags have in their registries now. None while the hosts pull.
    Errors: UsageError, Refused."""
    tags = list(filter(images.is_pullable_tag, images.containers(wanted.task)))
    if not tags:
        reason = "--pull has no effect: the program has no tag of a registry"
        raise UsageError(f"{reason}; muster restart takes a new local build")
    if not features.DIGESTS.in_cluster(node.cluster_version()):
        reason = features.DIGESTS.refusal(node.cluster_version(), "--pull")
        raise Refused("unsupported", f"{reason}: see muster upgrade")
    hosts = HostFilter(wanted.on, tuple(sorted(wanted.labels.items())), wanted.task.gpus)
    lookups = [ImageLookup(name, tag, "pull", request=request, hosts=hosts) for tag in tags]
    found = await _look_up(node, lookups, within_s=PULL_WAIT_S)
    if found is None:
        return None
    if errors := [each.error for each in found.values() if each.error]:
        raise Refused("unsupported", f"{name} is unchanged: {errors[0]}")
    return images.pinned(wanted, {tag: each.digest for tag, each in found.items()})


async def with_moved_tags(node: ProgramHandlerContext, name: str, program: Program) -> Program:
    """For a restart: let the leader resolve the tags again that somebody has pulled by hand.
    Errors: Refused."""
    pinned = [each for each in images.containers(program.task).values() if each.digest]
    if not pinned:
        return program
    request = node.entropy.token_bytes(8).hex()
    lookups = [ImageLookup(name, each.image, "tag", each.digest, request) for each in pinned]
    found = await _look_up(node, lookups, within_s=TAGS_TIMEOUT_S)
    if found is None:
        raise Refused("timed-out", f"no host has said which images it has for {name}: try again")
    return images.resolved_from(program, [tag for tag in found if found[tag].is_moved], "host")


async def restart_with_moved_tags(
    node: ProgramHandlerContext, name: str, caller: Caller, *, wall: float
) -> bool:
    """Declare a new version if somebody has pulled a tag by hand. False if there is no such tag, so
    that an ordinary restart is due. Errors: Refused."""
    versions = Versions(node, StoredRecords(node), name)
    while (before := await versions.read()) is not None:  # again if somebody else was faster
        wanted = await with_moved_tags(node, name, before)
        if wanted == before:
            break
        wanted = replace(wanted, is_wanted=True, number=versions.next_number)
        after = declare.changed(before, wanted, has_new_files=False, restart=True, wall=wall)
        after = declare.restarted(after, is_running=True, wall=wall)
        check_fallbacks(caller, after, await versions.fallbacks(after))
        retained = await versions.retained()
        declaration = await versions.declared(after, caller, declare.changes(before, after))
        if await versions.store(after, declaration):
            await versions.delete_unused(retained)
            return True
    return False


async def _look_up(
    node: ProgramHandlerContext, lookups: list[ImageLookup], *, within_s: float
) -> dict[str, HostImage] | None:
    """The results by image; None if they do not come in time."""
    clock = node.clock
    until = clock.now() + within_s
    while clock.now() < until:
        deadline = clock.now() + OVERVIEW_TIMEOUT_S
        overview = await worker_link_of(node).overview(images=tuple(lookups), deadline=deadline)
        if overview.is_complete and not overview.hosts:
            return {each.image: HostImage(error="no host runs programs") for each in lookups}
        if len(overview.images) == len(lookups):
            return overview.images
        await clock.sleep(POLL_INTERVAL_S)
    return None
