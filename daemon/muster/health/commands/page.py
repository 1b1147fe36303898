"""`muster page`: the address of the status page."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from muster.control.cli.context import Command, Context
from muster_protocol.errors import LocalError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster.control.cli.render import Block

EXAMPLES = """
muster page
muster page --json | jq -r .ssh
"""


class PageResult(msgspec.Struct, frozen=True, kw_only=True):
    """`url`: on this host. `ssh`: run this on another computer, and open `url_there` there."""

    schema: str = "muster.page/1"
    url: str
    ssh: str
    url_there: str


def arguments(parser: Parser) -> None:
    parser.epilog = "The page answers only its own host. ssh brings it to your desk."


def run(_args: argparse.Namespace, context: Context) -> int:
    settings = {item.key: item.value for item in context.client.admin.config().items}
    if not settings["http.enabled"]:
        raise LocalError("the page is switched off: set http.enabled = true")
    context.show(result_of(settings, _host_name()), _view)
    return 0


def result_of(settings: dict[str, object], host: str) -> PageResult:
    """The addresses of this host's status page."""
    bind = str(settings["http.bind"])
    port = settings["http.port"]
    address = f"[{bind}]" if ":" in bind else bind
    return PageResult(
        url=f"http://{address}:{port}/",
        ssh=f"ssh -N -L {port}:{address}:{port} {host}",
        url_there=f"http://localhost:{port}/",
    )


def _host_name() -> str:
    import socket

    return socket.gethostname()


def _view(result: PageResult) -> list[Block]:
    return [
        f"on this host:       {result.url}",
        f"from another one:   {result.ssh}",
        f"  and open there:   {result.url_there}",
    ]


PAGE = Command(run, EXAMPLES, arguments)
