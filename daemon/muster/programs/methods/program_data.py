"""Where the data of programs are, as the leader knows it: for `muster data`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.programs import DataRow, HostDataRow
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import HostData, SentCopy
from muster_protocol.programs.overview import DataView, Overview
from muster_protocol.programs.program_data import Lost, is_lost
from muster_protocol.programs.program_records import LIVE, DataRules, Mark, NewestCopy, Place
from muster_protocol.types import NodeId

APART: Final = "it has changes that the newest data lack"

TROUBLE_S: Final = 10.0
"""A copy that meets an obstacle for so long is given up by those who wait for it."""


def place_of(overview: Overview, name: str) -> Place:
    """Where the only copy of a program is, and where it ended last."""
    places = (copy.place for copy in overview.copies if copy.name == name)
    return next(places, Place())


def data_row(overview: Overview, name: str, names: Mapping[NodeId, str]) -> DataRow:
    """Describe the data of one program, for `muster data`."""
    program, place = overview.programs[name], place_of(overview, name)
    view, node = overview.data.get(name, DataView()), NodeId(place.node if place.session else "")
    here, newest = view.hosts.get(node, HostData(name)), view.newest or NewestCopy()
    stored = [SentCopy(NodeId(each), newest.mark, newest.wall) for each in newest.nodes]
    heard = {names.get(each) for each in view.hosts}  # a restored host has another id
    sent = {copy.node: copy for copy in stored if names.get(copy.node) not in heard}
    last = NodeId(place.ended.node if place.ended is not None else place.node)
    sent |= {copy.node: copy for copy in here.copies}
    lost = place.origin.lost if place.origin is not None else ()
    hosts = [
        _host(names.get(each, each[:8]), view.hosts.get(each), sent.get(each), lost)
        for each in {**view.hosts, **sent}
    ]
    return DataRow(
        name=name,
        directory=program.task.data,
        node=names.get(node, node[:8]),
        last=names.get(last, last[:8]),
        why_not=view.why_not,
        pause_s=here.pause_s,
        rules=program.data or DataRules(),
        hosts=sorted(hosts, key=lambda host: host.mark, reverse=True),
        was_empty=place.origin is not None and not (place.origin.base.term or place.origin.wall),
        more_directories=list(program.task.more_data),
    )


def _host(node: str, data: HostData | None, sent: SentCopy | None, lost: Lost) -> HostDataRow:
    """What a host has, by its own report and by that of the host that sends it copies."""
    data, sent = data or HostData(""), sent or SentCopy(NodeId(""))
    mark, wall = max((data.mark, data.wall), (sent.mark, sent.wall))
    return HostDataRow(
        node=node,
        mark=mark,
        wall=wall,
        size_bytes=data.size_bytes,
        missing_bytes=sent.missing_bytes,
        trouble=sent.why_not or data.trouble or APART * is_lost(mark, lost),
        aside=[each.path for each in data.aside],
    )


def is_safe(overview: Overview, name: str, *, waited_s: float) -> bool:
    """Whether another host has all that the program had written when somebody last asked the leader
    for a picture. Errors: Refused if that cannot be."""
    place, view = place_of(overview, name), overview.data.get(name, DataView())
    if not place.session:
        newest, ended = view.newest or NewestCopy(), place.ended
        if ended is None or newest.mark == Mark(ended.epoch, LIVE):
            return True  # nobody has written since
        raise Refused("conflict", f"{name} does not run, and its last host alone has all its data")
    here = view.hosts.get(NodeId(place.node), HostData(name))
    troubles = [copy.why_not for copy in here.copies] or [view.why_not or "it has no copies"]
    if waited_s >= TROUBLE_S and all(troubles):
        raise Refused("conflict", f"{name} is not copied: {troubles[0]}")
    return 0 < view.asked <= here.asked
