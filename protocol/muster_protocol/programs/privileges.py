"""A container's privileges beyond Podman's defaults. Each host has to allow them."""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.records import Container

DEFAULT_CAPABILITIES: Final = (
    *("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE"),
    *("SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT"),
)
"""Podman gives these to each container. To add one after `--cap-drop ALL` gives no privilege."""

RESTRICTING_OPTIONS: Final = ("no-new-privileges", "mask")
"""The security options that lift no limit."""

PRIVILEGED_ULIMITS: Final = ("memlock", "nice", "rtprio")
"""With these, a container can take memory or processor time that the host cannot take back."""


def privileges(container: Container) -> list[str]:
    """The entries of `[worker] privileges` that a container needs."""
    options = container.security_options
    limits = [each.partition("=")[0] for each in container.ulimits]
    return [
        *(name for name in container.cap_add if name not in DEFAULT_CAPABILITIES),
        *(each for each in options if each.partition("=")[0] not in RESTRICTING_OPTIONS),
        *(f"ulimit={name}" for name in limits if name in PRIVILEGED_ULIMITS),
    ]
