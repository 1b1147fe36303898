"""`muster names`: the names by which clients find programs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Table

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.programs import NamesResult

EXAMPLES = """
muster names                                        # all programs, with addresses and ports
dig -p 7414 @127.0.0.1 web.muster.internal          # the same by DNS
dig -p 7414 @127.0.0.1 _http._tcp.web.muster.internal SRV
"""


def _run(_args: argparse.Namespace, context: Context) -> int:
    context.show(context.client.programs.names(), _view)
    return Exit.OK


def _view(result: NamesResult) -> list[Block]:
    if not result.programs:
        return ["there are no programs; run one with: muster run --name web -- COMMAND"]
    rows = [
        [
            row.name,
            row.host_name or "none: it collides with another name",
            ", ".join(row.addresses) or "-",
            ", ".join(f"{name}={port}" for name, port in row.ports.items()) or "-",
        ]
        for row in result.programs
    ]
    return [Table(["PROGRAM", "NAME", "ADDRESSES", "PORTS"], rows)]


NAMES = Command(_run, EXAMPLES)
