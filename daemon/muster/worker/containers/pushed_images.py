"""The pushed images in this host's Podman. `artifacts.fetches` decides when they come and go."""

from __future__ import annotations

import os
from collections.abc import Callable

from muster.base.config.schema import WorkerSection
from muster.worker.containers.options import why_not_allowed
from muster.worker.containers.podman import Podman
from muster.worker.instances import CannotStart
from muster_protocol.programs.images import architecture_of
from muster_protocol.programs.records import Container


class PushedImages:
    """Finds and removes them by their tags."""

    def __init__(self, podman: Podman, section: Callable[[], WorkerSection]) -> None:
        self.environment = podman.environment
        self._podman = podman
        self._section = section

    def admit(self, container: Container) -> None:
        """Errors: CannotStart if this host must not even load the container's image."""
        assert container.pushed is not None
        if reason := why_not_allowed(container, self._section()) or self._podman.why_not():
            raise CannotStart(reason)
        own = architecture_of(os.uname().machine)
        if (built_for := container.pushed.architecture) != own:
            raise CannotStart(f"{container.image} is built for {built_for}, and this host is {own}")

    async def has(self, tag: str) -> bool:
        """False also if Podman fails. The attempt to load the image then reports why."""
        return await self._podman.has_image(tag)

    async def remove(self, tag: str) -> None:
        """An image that has other names only loses this one. Errors: CannotStart."""
        await self._podman.demand("rmi", "--ignore", "--no-prune", tag, what=f"remove {tag}")
