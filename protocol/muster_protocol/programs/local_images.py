"""Which image a host runs for a tag without a digest, such as one that was built on the host.

Normally that is the image under the tag. But the next build takes the tag, so a rollback would run
the very image that has failed. Therefore each host notes the image of each declaration, also while
it is only a spare. After a rollback, it *holds* that image: until the next deployment, or until a
restart finds a further build under the tag.

A host cannot tell a rollback from its orders. The leader describes the declaration in a lookup.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.programs.exchange import digest_of
from muster_protocol.programs.history import Declaration
from muster_protocol.programs.images import HostImage, TagUse, containers
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.records import Program
from muster_protocol.programs.rollouts import Rollout

NOTED_MAX: Final = 50
"""Declarations for each tag. The history keeps its good one through a long series of failures."""


def use_of(image: str, program: Program, entry: Declaration, rollout: Rollout | None) -> TagUse:
    """Describe a program's record. `entry`: its declaration in the history."""
    task = program.task
    start: list[object] = [program.in_place_since or program.alike_since or program.version]
    if task.members:
        digests = digests_of(program)
        members = zip(task.member_names, task.members, strict=True)
        start.append(digests.group)
        start += [digests.members[name] for name, each in members if image in containers(each)]
    tried = rollout.verdicts if rollout is not None else {}
    later = max((number for number in tried if number > program.number), default=0)
    rollback = f"{later} {entry.restored_wall}" if later or entry.restored_wall else ""
    return TagUse(entry.wall, program.version, digest_of(start), rollback)


class TagHistory(msgspec.Struct, frozen=True):
    """One host's record of the images that a program's tag has named."""

    use: TagUse
    images: tuple[tuple[float, str], ...] = ()
    """The id of each declaration's image, by `declared_wall`, the most recently used one last."""
    rejected: str | None = None
    """Set while the host holds an image: the id that the tag named at the rollback."""

    @property
    def image(self) -> str:
        """The id of the current declaration's image; "" if this host has had none."""
        return dict(self.images).get(self.use.declared_wall, "")

    def noted(self, image: str) -> TagHistory:
        """With this id for the current declaration."""
        others = (each for each in self.images if each[0] != self.use.declared_wall)
        return replace(self, images=(*others, (self.use.declared_wall, image))[-NOTED_MAX:])


def followed(before: TagHistory | None, use: TagUse, tagged: HostImage) -> TagHistory:
    """The history once a host has learnt of `use`. `tagged`: what the tag names there now."""
    if before is None:
        return TagHistory(use).noted(tagged.id)
    after = replace(before, use=use)
    is_same = use.declared_wall == before.use.declared_wall
    if is_same:  # this host may have missed the version in between
        is_rollback = use.rollback != before.use.rollback and use.version != before.use.version
    else:
        is_rollback = bool(use.rollback) or use.declared_wall in dict(before.images)
    if is_rollback:
        image = after.image or (tagged.id if tagged.created <= use.declared_wall else "")
        return replace(after.noted(image), rejected=None if image == tagged.id else tagged.id)
    if use.start == before.use.start or (is_same and tagged.id == before.rejected):
        return after.noted(before.image)
    return replace(after.noted(tagged.id), rejected=None)
