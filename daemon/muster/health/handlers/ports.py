"""The ports that the handlers of health need beyond `HealthContext`. `muster.context` explains
ports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from muster.health.ports import HealthContext

if TYPE_CHECKING:
    from muster.base.flight.recorder import FlightRecorder
    from muster.health.doctor.peer_check import MemberDoctor
    from muster.health.events.event_store import EventStore
    from muster.health.monitor.component import HealthMonitor


class HealthHandlerContext(HealthContext, Protocol):
    """For the status, metrics, events, the doctor and the page."""

    event_store: EventStore
    recorder: FlightRecorder

    @property
    def doctor(self) -> MemberDoctor: ...

    @property
    def is_stopping(self) -> bool: ...

    def health_monitor(self) -> HealthMonitor | None: ...

    def shared_settings(self) -> dict[str, str]:
        """Settings that should be the same on all members."""
