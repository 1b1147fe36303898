"""The rows of the operations that the leader finishes by itself: drains and conversions."""

from __future__ import annotations

from muster_protocol.control.programs import ConversionRow, DrainRow
from muster_protocol.programs.conversions import Conversion
from muster_protocol.scheduler.overview import DrainView


def drain_row(view: DrainView, host: str) -> DrainRow:
    state = "undone" if view.is_undone else "checking"
    return DrainRow(node=host, state=state, databases=list(view.databases))


def conversion_row(conversion: Conversion | None) -> ConversionRow | None:
    if conversion is None:
        return None
    if (failure := conversion.failure) is None:
        return ConversionRow(state="converting")
    return ConversionRow(
        state="undoing" if conversion.wanted else "undone",
        why=failure.why,
        program=conversion.failed_part,
        instance=failure.slot,
        epoch=failure.epoch,
    )
