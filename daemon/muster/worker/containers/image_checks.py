"""Turns the HEALTHCHECK of an image into a check that the worker runs."""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from muster.worker.containers.image_lookups import ImageLookups
from muster.worker.containers.options import image_of
from muster.worker.instances import CannotStart
from muster_protocol.programs.records import START_GRACE_S, Health, Task

TIMEOUT_S: Final = 30.0
"""Docker's default, for which the image's command was written."""


class _Healthcheck(msgspec.Struct, frozen=True, rename="pascal"):
    """Times are in nanoseconds, and 0 if the image does not set them."""

    test: tuple[str, ...] = ()
    interval: int = 0
    timeout: int = 0
    start_period: int = 0
    retries: int = 0


class _Settings(msgspec.Struct, frozen=True, rename="pascal"):
    healthcheck: _Healthcheck | None = None


class _Configuration(msgspec.Struct, frozen=True):
    config: _Settings | None = None


_HEALTHCHECKS: Final = msgspec.json.Decoder(_Healthcheck | None)
_CONFIGURATIONS: Final = msgspec.json.Decoder(_Configuration)
_T = TypeVar("_T")


async def check_of_oci_image(task: Task, lookups: ImageLookups) -> Health | None:
    """The check in an image's raw configuration; None if it has none. BuildKit puts it there also
    for an OCI manifest, for which Podman does not show it. Errors: CannotStart."""
    assert task.container is not None
    assert task.health is not None
    image = await lookups.find(image_of(task.container))
    configuration = await lookups.documents.configuration(image.id)
    settings = _decoded(configuration, _CONFIGURATIONS).config or _Settings()
    return _check(task.health, settings.healthcheck or _Healthcheck())


def check_of_image(declared: Health, healthcheck: str) -> Health | None:
    """The check for `health = "image"`; None if the image has none. `healthcheck`: its JSON.
    Errors: CannotStart."""
    return _check(declared, _decoded(healthcheck, _HEALTHCHECKS) or _Healthcheck())


def _decoded(document: bytes | str, decoder: msgspec.json.Decoder[_T]) -> _T:
    try:
        return decoder.decode(document)
    except msgspec.DecodeError as error:
        raise CannotStart(f"cannot read the HEALTHCHECK of its image: {error}") from error


def _check(declared: Health, found: _Healthcheck) -> Health | None:
    kind, *words = found.test or ("NONE",)
    if kind == "NONE":
        return None
    if kind not in ("CMD", "CMD-SHELL") or not words:
        raise CannotStart(f"the HEALTHCHECK of its image is not a command: {' '.join(found.test)}")
    command = tuple(words) if kind == "CMD" else ("/bin/sh", "-c", " ".join(words))
    of_image = {
        "every_s": found.interval / 1e9,
        "within_s": found.timeout / 1e9 or TIMEOUT_S,
        "failures": found.retries,
        # Docker never ends a container for a slow start, so images often allow too little time.
        "start_period_s": max(found.start_period / 1e9, START_GRACE_S),
    }
    times = {
        field: value
        for field, value in of_image.items()
        if value > 0 and getattr(declared, field) == getattr(Health(), field)
    }
    return replace(declared, from_image=False, command=command, **times)
