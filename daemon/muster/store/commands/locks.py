"""Locks of the cluster: `muster lock`, `muster elect` and `muster locks`."""

from __future__ import annotations

import time
from contextlib import ExitStack
from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context
from muster.control.cli.parser import Parser, count, seconds
from muster.control.cli.render import VALUE_SHOWN, Block, Styled, Table, age
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.store import LocksResult

# --- muster lock ----------------------------------------------------------------------------------

LOCK_EXAMPLES = """
muster lock backup -- /usr/local/bin/backup             # waits until nobody else has the lock
muster lock backup --wait 0 -- /usr/local/bin/backup    # fails at once if somebody has it
muster lock workers --places 3 -- ./worker              # three at a time
muster locks                                            # who has which lock, and who waits
"""

LOCK_HELP = """
The exit code is that of the command. The lock is free when it ends, and when what it has left
running has been ended, too. If this host loses the cluster, the command gets SIGTERM after 6.5 s
and SIGKILL after 7.75 s, and others get the lock after 10 s.

The command gets MUSTER_LOCK and MUSTER_FENCING_TOKEN. This number rises with each holder: a service
that remembers the highest one can refuse a former holder. So does muster kv put --held.
docs/python/locks-and-elections.md shows more.
"""


def _lock_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--places",
        type=count,
        metavar="N",
        default=1,
        help="how many may hold it at a time: a semaphore",
    )
    _command_arguments(parser)
    parser.epilog = LOCK_HELP


def _command_arguments(parser: Parser) -> None:
    """The arguments that `muster elect` has, too."""
    parser.add_argument("name", metavar="NAME")
    parser.add_argument(
        "--wait",
        type=_wait_timeout,
        metavar="TIME",
        help="give up after this time (default: never)",
    )
    parser.add_command(late_options=("--wait", "--places", "--value", "--"))


def _wait_timeout(text: str) -> float:
    return 0.0 if text == "0" else seconds(text)


def _lock(args: argparse.Namespace, context: Context) -> int:
    return _hold(args, context, places=args.places, value="")


def _hold(args: argparse.Namespace, context: Context, *, places: int, value: str) -> int:
    """Run the command under a lock. Returns its exit code. Errors: as `Client.lock`."""
    if not hasattr(time, "CLOCK_BOOTTIME"):
        reason = "only Linux can end a command reliably when its lock is lost"
        raise UsageError(f"{reason}: use cluster.lock() of the Python library")
    from muster.base.container_init import fork_if_pid_1
    from muster.client.settings import INHERITED_TOKEN
    from muster.store.commands import leased

    if not args.command:
        raise UsageError("which command? Write it after --")
    if not args.name:
        raise UsageError("the name of the lock is empty")
    if not places:
        raise UsageError("--places 0: at least one client must be able to have the lock")
    outer = context.environ.get("MUSTER_LOCKS", "").splitlines()
    if places == 1 and args.name in (*outer, context.environ.get("MUSTER_LOCK")):
        raise UsageError(f"this runs under the lock {args.name} already, and would wait for itself")
    fork_if_pid_1()
    request = context.client.lock(args.name, places=places, value=value, timeout_s=args.wait)
    with ExitStack() as stack:
        context.terminal.progress(f"waits for the lock {args.name}: muster locks shows who has it")
        try:
            lock = stack.enter_context(request)
        finally:
            context.terminal.progress("")
        environment = {
            "MUSTER_LOCK": lock.name,
            "MUSTER_LOCKS": "\n".join([*outer, lock.name]),
            "MUSTER_LEASE": lock.holding.lease,
            "MUSTER_FENCING_TOKEN": str(lock.token),
            "MUSTER_TOKEN": str(lock.token),  # its name in earlier releases
        }
        if context.found_socket:  # the command must use the cluster that has the lock
            environment["MUSTER_SOCKET"] = context.found_socket
        token = context.target.token
        if token and token == context.environ.get("MUSTER_TOKEN", "").strip():
            environment[INHERITED_TOKEN] = token
        return leased.run(args.command, environment, lock.holding)


# --- muster elect ---------------------------------------------------------------------------------

ELECT_EXAMPLES = """
muster elect scheduler -- ./scheduler                    # on each host: it runs on one of them
muster elect db --value 10.0.0.1:5432 -- ./run-primary   # the others see the value
muster locks db                                          # who leads, and who would follow
"""

ELECT_HELP = """
An election is a lock with a value for others to see, and `muster lock --help` says what happens to
the command. The candidate who has waited longest follows the leader.
"""


def _elect_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--value", metavar="TEXT", default="", help="what others see, such as an address"
    )
    _command_arguments(parser)
    parser.epilog = ELECT_HELP


def _elect(args: argparse.Namespace, context: Context) -> int:
    return _hold(args, context, places=1, value=args.value)


# --- muster locks ---------------------------------------------------------------------------------

LOCKS_EXAMPLES = """
muster locks
muster locks db --json | jq -r '.locks[].claims[] | select(.token > 0) | .value'
"""


def _locks_arguments(parser: Parser) -> None:
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="only this lock")


def _locks(args: argparse.Namespace, context: Context) -> int:
    result = context.requests.locks_list(name=args.name)
    context.show(result, lambda result: _locks_view(result, args.name))
    return 0


def _locks_view(result: LocksResult, name: str) -> list[Block]:
    """A line for each client that has a lock or waits for it, in the order of their turns. `name`:
    the only lock to show; "" for all."""
    from muster_protocol.store.leases import places_warning

    rows = [
        [
            lock.name,
            Styled("has it", "good") if claim.token else Styled("waits", "dim"),
            claim.node,
            claim.who,
            age(claim.age_s),
            str(claim.token or "-"),
            claim.value[:VALUE_SHOWN],
        ]
        for lock in result.locks
        for claim in lock.claims
    ]
    headings = ["LOCK", "STATE", "NODE", "CLIENT", "ASKED", "TOKEN", "VALUE"]
    if not rows:
        return [f"nobody has the lock {name}" if name else "nobody has a lock"]
    places = {lock.name: {claim.places for claim in lock.claims} for lock in result.locks}
    mixed = [(lock, min(each), max(each)) for lock, each in places.items() if len(each) > 1]
    return [Table(headings, rows, right=("TOKEN",)), *(places_warning(*each) for each in mixed)]


LOCK = Command(_lock, LOCK_EXAMPLES, _lock_arguments)
ELECT = Command(_elect, ELECT_EXAMPLES, _elect_arguments)
LOCKS = Command(_locks, LOCKS_EXAMPLES, _locks_arguments)
