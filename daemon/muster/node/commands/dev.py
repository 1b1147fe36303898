"""`muster dev`: a cluster on this machine, for trying things out.

`dev_cluster` runs it. The verbs `kill`, `revive` and `stop` reach it through `dev_control`.
"""

from __future__ import annotations

import argparse
import os
import re
from typing import Final

import msgspec

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs, count
from muster.control.cli.render import Table
from muster.node.commands.dev_control import NETWORK, REPLY_TIMEOUT_S, Request, is_claimed, send
from muster_protocol.errors import LocalError, UsageError

NODES_MAX: Final = 30
"""The largest cluster for which muster is made. Each node takes about 100 MB."""

_OCTET: Final = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"

EXAMPLES = """
muster dev                                # three hosts on loopback, until Ctrl-C
muster dev --dir /tmp/demo --detach       # the same in the background; the state stays in DIR
export MUSTER_SOCKET=/tmp/demo/n2/muster.sock
muster dev kill n1                        # n1 dies, with all that it runs
muster dev revive n1
muster dev status
muster dev stop
muster dev --api                          # also serve HTTP and remote clients, on port 7415
muster dev --failover fast                # programs start elsewhere after 2.5 s, not 10 s
muster dev --demo                         # watch a service and an agent survive their host
muster dev --tour                         # watch a cluster lose its leader, and then its quorum
"""

HELP = """
Without a verb, the command starts the cluster. Your other commands use it without MUSTER_SOCKET, if
it is your only one, and this machine has no login, daemon or configuration of another cluster.
"""

VERBS: Final = {
    "kill": "crash hosts of the test cluster, with their programs",
    "revive": "restart killed hosts with their data",
    "stop": "shut down the test cluster, and wait for its programs to end",
}


def arguments(parser: Parser) -> None:
    parser.add_argument(
        "-n",
        type=count,
        metavar="N",
        help=f"number of nodes, at most {NODES_MAX} (default: those of DIR, or 3)",
    )
    parser.add_argument("--dir", metavar="DIR", help="keep the nodes' state in this directory")
    parser.add_argument(
        "--network",
        metavar="A.B.C",
        help=f"first three parts of the nodes' addresses (default: those of DIR, or {NETWORK}); "
        "lets two clusters run at once",
    )
    parser.add_argument(
        "--api", action="store_true", help="this time, also start muster-api on each node"
    )
    parser.add_argument(
        "--failover",
        metavar="TIME",
        help="set cluster.failover: default, fast, or a time such as 90s (default: that of DIR)",
    )
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument(
        "-d",
        "--detach",
        action="store_true",
        help="return when the cluster is up, and leave it running",
    )
    modes.add_argument(
        "--demo", action="store_true", help="show the failover of a service and an agent, then stop"
    )
    modes.add_argument(
        "--tour", action="store_true", help="show elections, failure detection and loss of quorum"
    )
    parser.add_argument("--sabotage", metavar="STEP", help=argparse.SUPPRESS)  # for the tour's test
    parser.epilog = HELP
    verbs = Verbs(parser, required=False)
    for name, summary in VERBS.items():
        verb = verbs.add(name, summary)
        if name != "stop":
            verb.add_argument("hosts", nargs="+", metavar="HOST", help="such as n1")
        verb.add_argument(
            "--dir",
            metavar="DIR",
            default=argparse.SUPPRESS,
            help="the cluster's directory (default: the one with $MUSTER_SOCKET in it, "
            "or your only one)",
        )
    verbs.add("status", "list your running test clusters")


def run(args: argparse.Namespace, context: Context) -> int:
    if args.verb:
        return _control(args, context)
    if args.n is not None and not 1 <= args.n <= NODES_MAX:
        raise UsageError(f"-n {args.n}: the number of nodes must be between 1 and {NODES_MAX}")
    if args.network and not re.fullmatch(rf"127\.{_OCTET}\.{_OCTET}", args.network):
        raise UsageError(f"--network {args.network}: expected a loopback network such as 127.0.1")
    if args.demo and (args.n is not None or args.dir):
        raise UsageError("--demo starts three new nodes of its own: leave out -n and --dir")
    if args.api and (args.demo or args.tour):
        raise UsageError("--demo and --tour do not use the API: leave out --api")
    if args.failover and args.tour:
        raise UsageError("--tour runs no programs: leave out --failover")
    from muster.node.commands import dev_cluster  # the verbs and --help do without it
    from muster_protocol.programs.failover import timeout_of

    if args.failover is not None and timeout_of(args.failover) is None:
        expected = "default, fast, or a time from 10s to 1h"
        raise UsageError(f"--failover {args.failover}: expected {expected}")
    if args.demo and args.failover not in (None, "default", "fast"):
        raise UsageError("--demo does not wait for a slow failover: use default or fast")
    return dev_cluster.run(args)


def _control(args: argparse.Namespace, context: Context) -> int:
    """Send a verb to the `muster dev` that runs the cluster."""
    from muster.node.commands.local_cluster import wait_for
    from muster_protocol.control.bases import DoneResult

    options = args.network, args.detach, args.demo, args.tour, args.api, args.failover
    if args.n is not None or any(options):
        raise UsageError(f"muster dev {args.verb} starts no cluster: its only option is --dir")
    socket = context.socket or context.environ.get("MUSTER_SOCKET", "")
    if args.verb == "status":
        return _status(context)
    if socket:
        socket = os.path.abspath(socket)
    named = args.dir or os.path.dirname(os.path.dirname(socket))
    directory = os.path.abspath(named or _only_cluster(context))
    hosts = tuple(dict.fromkeys(getattr(args, "hosts", ())))
    message = send(directory, Request(args.verb, hosts), timeout_s=args.timeout or REPLY_TIMEOUT_S)
    if args.verb == "stop":  # the next command may start the cluster again
        wait_for(lambda: not is_claimed(directory), REPLY_TIMEOUT_S, "`muster dev` does not end")
    context.show(DoneResult(message=message), lambda done: done.message.splitlines())
    if args.verb == "kill" and os.path.dirname(socket) in (f"{directory}/{h}" for h in hosts):
        context.terminal.note(
            "your socket is that of a killed host: set MUSTER_SOCKET to another one"
        )
    return Exit.OK


def _only_cluster(context: Context) -> str:
    """The directory of the user's test cluster. Errors: UsageError unless exactly one runs."""
    from muster.base import dev_clusters

    found = dev_clusters.running_clusters(context.environ)
    if len(found) != 1:
        running = f"Yours run in {' and '.join(found)}" if found else "None of yours was found"
        raise UsageError(f"which cluster? {running}: give its --dir, or export MUSTER_SOCKET")
    context.terminal.note(f"using your test cluster in {found[0]}")
    return found[0]


class Running(msgspec.Struct, frozen=True, kw_only=True):
    """`sockets`: that of one host of each test cluster, by the cluster's directory."""

    schema: str = "muster.dev-status/1"
    sockets: dict[str, str]


def _status(context: Context) -> int:
    from muster.base import dev_clusters

    found = dev_clusters.running_clusters(context.environ)
    if not found:
        raise LocalError("none of your test clusters runs: muster dev starts one")
    sockets = {directory: dev_clusters.socket_of(directory) for directory in found}
    table = Table(["DIRECTORY", "SOCKET"], [list(row) for row in sockets.items()])
    context.show(Running(sockets=sockets), lambda _: [table])
    return Exit.OK


DEV = Command(run, EXAMPLES, arguments, asks_daemon=False)
