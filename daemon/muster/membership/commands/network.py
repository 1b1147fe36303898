"""`muster discovery` and `muster topology`: where other nodes are, and who reaches whom."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context
from muster.control.cli.render import Block, Styled, Table, age
from muster_protocol.units import short_duration, short_size

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster_protocol.control.methods import DiscoveryResult
    from muster_protocol.control.topology import BrokenLink, LinkRow, OutlookRow, TopologyResult

DISCOVERY_EXAMPLES = """
muster discovery
muster discovery --now           # poll all sources first
"""


def _discovery_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--now", action="store_true", help="poll all sources first, instead of at their interval"
    )


def _discovery(args: argparse.Namespace, context: Context) -> int:
    if args.now:
        context.client.admin.call_component("discovery", "DiscoverNodes")
    context.show(context.client.admin.discovery(), _discovery_view)
    return 0


TOPOLOGY_EXAMPLES = """
muster topology
muster topology --json | jq '.broken[]'
muster events --type 'link.*'    # when connections broke, and worked again
"""

TOPOLOGY_HELP = """
Each row shows how long the others take to answer that member, in milliseconds. NONE: they do not
answer. ?: not known yet, or the member does not report, and WHY says the reason. IN and OUT are the
traffic of its network interface. Every node measures this all the time, without extra packets.
"""


def _topology_arguments(parser: Parser) -> None:
    parser.epilog = TOPOLOGY_HELP


def _topology(_args: argparse.Namespace, context: Context) -> int:
    context.show(context.client.admin.topology(), topology_view)
    return 0


MATRIX_MAX = 10
"""The most members in a matrix. With more, it is wider than most terminals."""


def topology_view(result: TopologyResult) -> list[Block]:
    """Broken connections, and the round trips between all members: as a matrix, or in a large
    cluster as one summary for each member."""
    blocks: list[Block] = [Styled(_broken_link_text(link), "bad") for link in result.broken]
    present = [row for row in result.members if row.state != "failed"]
    if failed := [row.name for row in result.members if row.state == "failed"]:
        blocks.append(Styled(f"failed: {', '.join(failed)}", "bad"))
    if not blocks:
        blocks.append(Styled("no connection is known to be broken", "good"))
    if result.unasked:
        blocks.append(f"{result.unasked} more members are not shown")
    headings, cells = _matrix(present) if len(present) <= MATRIX_MAX else _summary(present)
    numbers = [*headings[1:], "IN", "OUT"]
    reasons = any(row.why for row in present)
    rows = [
        [row.name, *row_cells, _rate(row.received_bytes_s), _rate(row.sent_bytes_s), row.why]
        for row, row_cells in zip(present, cells, strict=True)
    ]
    if not reasons:
        rows = [row[:-1] for row in rows]
    return [
        *blocks,
        "",
        Table([headings[0], *numbers, *(["WHY"] if reasons else [])], rows, numbers),
    ]


def _broken_link_text(link: BrokenLink) -> str:
    """Two members without a connection, and when each has last heard from the other. So operators
    see whether packets get lost in one direction only."""
    heard = [
        f"{one} last heard from {other} {age(heard_age_s)}"
        for one, other, heard_age_s in (
            (link.one, link.other, link.one_heard_age_s),
            (link.other, link.one, link.other_heard_age_s),
        )
        if heard_age_s is not None
    ]
    details = f" ({', '.join(heard)})" if heard else ""
    return f"packets between {link.one} and {link.other} get lost{details}"


def _matrix(rows: Sequence[OutlookRow]) -> tuple[list[str], Iterator[list[str]]]:
    def cells(row: OutlookRow) -> list[str]:
        links = {link.id: link for link in row.links}
        return ["-" if row is other else _cell(links.get(other.id)) for other in rows]

    return ["MS", *(row.name for row in rows)], map(cells, rows)


def _summary(rows: Sequence[OutlookRow]) -> tuple[list[str], Iterator[list[str]]]:
    def cells(row: OutlookRow) -> list[str]:
        times = [link.round_trip_ms for link in row.links if not link.is_lost]
        known = sorted(time for time in times if time is not None)
        lost = sum(link.is_lost for link in row.links)
        none = Styled(str(lost), "bad") if lost else "0"
        if not known:
            return ["?", "?", none if row.links else "?"]
        return [f"{known[len(known) // 2]:.1f}", f"{known[-1]:.1f}", none]

    return ["FROM", "MEDIAN MS", "SLOWEST MS", "NONE"], map(cells, rows)


def _cell(link: LinkRow | None) -> str:
    if link is not None and link.is_lost:
        return Styled("NONE", "bad")
    if link is None or link.round_trip_ms is None:
        return "?"
    return f"{link.round_trip_ms:.1f}"


def _rate(bytes_s: int | None) -> str:
    return "-" if bytes_s is None else f"{short_size(bytes_s)}/s"


# --- output ---------------------------------------------------------------------------------------


ADDRESSES_SHOWN = 3
"""Addresses in a line of a table."""


def _discovery_view(result: DiscoveryResult) -> list[Block]:
    """One line per source of addresses, with its last error."""
    errors = any(row.error for row in result.sources)
    rows = [
        [
            row.name,
            _addresses(row.found),
            "-" if row.next_s is None else age(row.looked_age_s),
            _next_poll(row.next_s),
            *([Styled(row.error, "warn")] if errors else []),
        ]
        for row in result.sources
    ]
    table = Table(["SOURCE", "FOUND", "LAST", "NEXT", *(["ERROR"] if errors else [])], rows)
    in_vain = (row for row in result.sources if not row.found and row.looked_age_s is not None)
    how = "searches only the network of this node's address: set node.advertise to choose another"
    return [table, *(f"{row.name} {how}" for row in in_vain if row.name in ("mdns", "multicast"))]


def _next_poll(next_s: float | None) -> str:
    if next_s is None:
        return "-"
    return f"in {short_duration(next_s)}" if next_s else "now"


def _addresses(addresses: Sequence[str]) -> str:
    more = (
        f" and {len(addresses) - ADDRESSES_SHOWN} more" if len(addresses) > ADDRESSES_SHOWN else ""
    )
    return ", ".join(addresses[:ADDRESSES_SHOWN]) + more or "nothing"


DISCOVERY = Command(_discovery, DISCOVERY_EXAMPLES, _discovery_arguments)
TOPOLOGY = Command(_topology, TOPOLOGY_EXAMPLES, _topology_arguments)
