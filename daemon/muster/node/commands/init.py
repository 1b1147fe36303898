"""`muster init`: set this host up as the first member of a new cluster."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import msgspec

from muster.control.cli.context import Command, Context, Exit
from muster.node.commands.worker_options import add_worker_options, allowed_by, as_options

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster.control.cli.render import Block

EXAMPLES = """
muster init                        # as root; prints the command for the other hosts
muster init --worker --allow-image 'docker.io/library/*' --allow-data /srv
muster init --config muster.toml   # a node of your own, which you start yourself
"""


class InitResult(msgspec.Struct, frozen=True, kw_only=True):
    """A new cluster. `join`: the command that adds another host. `start`: the command that starts
    this node; "" if it runs."""

    schema: str = "muster.init/1"
    config: str
    secret_file: str
    secret: str
    join: str
    start: str


def arguments(parser: Parser) -> None:
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="the node's configuration file, beside which the secret is written "
        "(default: /etc/muster/muster.toml)",
    )
    add_worker_options(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.base.config.schema import NODE_PORT
    from muster.base.world import SystemEntropy
    from muster.node.commands.setting_up import NewNode
    from muster_protocol.base.crypto.keyring import SECRET_BYTES, format_secrets

    allowed = allowed_by(args)
    node = NewNode(args.config, context, worker=allowed)
    secret = SystemEntropy().token_bytes(SECRET_BYTES)
    address = node.check([secret])
    node.write([secret], creates_cluster=True)
    runs = node.start() is not None
    host = address.host if address.port == NODE_PORT else address
    result = InitResult(
        config=str(node.config),
        secret_file=str(node.secret),
        secret=format_secrets([secret]).strip(),
        join=f"muster join {host} {shlex.join(as_options(allowed))}".rstrip(),
        start="" if runs else node.start_command,
    )
    context.show(result, lambda _: [*_view(result), *node.worker_lines()])
    return Exit.OK


def _view(result: InitResult) -> list[Block]:
    runs = not result.start
    return [
        "this host is the first member of a new cluster" if runs else f"start it: {result.start}",
        f"on each other host: {result.join}",
        f"the secret to paste there: {result.secret}",
    ]


INIT = Command(run, EXAMPLES, arguments, asks_daemon=False)
