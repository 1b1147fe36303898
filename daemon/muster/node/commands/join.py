"""`muster join`: add this host to a cluster, or give its daemon addresses of other members.

If this host has a node with a secret, its daemon gets the addresses. Otherwise the host is set up.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

from muster.client.errors import Conflict, SocketForbidden, TurnedAway, Unreachable
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Styled
from muster.node.commands.worker_options import Allowed, add_worker_options, allowed_by
from muster_protocol.base.addresses import parse_endpoint
from muster_protocol.errors import IdentityError, UsageError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from muster.control.cli.parser import Parser
    from muster_protocol.control.methods import JoinResult

EXAMPLES = """
muster join web1                              # on a new host: asks for the cluster's secret
muster join web1 --secret-file secret
muster join web1 --worker --allow-image 'docker.io/library/*' --allow-data /srv
ssh web1 cat /etc/muster/secret | muster join web1
muster join 10.0.0.7:7411 [fd00::7]:7411      # on a member: where it finds others
"""


PEER_TIMEOUT_S: Final = 5.0
"""How long another node may take to appear. It usually takes less than a second."""

POLL_INTERVAL_S: Final = 0.3


def arguments(parser: Parser) -> None:
    parser.add_argument(
        "addresses",
        nargs="+",
        metavar="ADDRESS",
        help="IP address or host name of a member, optionally with :port",
    )
    parser.add_argument(
        "--secret-file",
        metavar="FILE",
        help="a file with the cluster's secret (default: ask, or read standard input)",
    )
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="set up a node with this configuration file, beside which the secret is written",
    )
    parser.add_argument(
        "--no-wait",
        action="store_true",
        help="do not wait until this host is a member of a healthy cluster",
    )
    add_worker_options(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    addresses = [
        parse_endpoint(text, default_port=0) for text in args.addresses
    ]  # report typos first
    allowed = allowed_by(args)
    is_remote = not all(address.is_loopback for address in addresses)
    if not (args.config or args.secret_file) and _has_node(context, is_remote=is_remote):
        # The host is a node already: its daemon only gets the addresses.
        if allowed is not None:
            raise Conflict(
                "--worker is only for root on a host that is no node yet; nothing changed",
                "on a node, edit [worker] in /etc/muster/muster.toml, then: "
                "systemctl enable --now muster-worker",
            )
        result = _add_addresses(args.addresses, context)
        if result.hinted and not args.no_wait and _stays_alone(context):
            reason = "this host is a cluster of its own, and stays one: it found no member there"
            how = "purge muster here, install it again, and repeat this command"
            raise Conflict(reason, f"to join another cluster: {how}")
        context.show(result, _join_view)
        return Exit.OK
    return _set_up(args, context, allowed)


def _has_node(context: Context, *, is_remote: bool) -> bool:
    """Whether this host has a node that can reach the others. `is_remote`: whether they are on
    other hosts, which a daemon without a secret does not reach."""
    from muster.base.config.paths import SYSTEM_SECRET, SYSTEM_STATE, may_exist

    if context.names_socket or os.geteuid() != 0 or may_exist(SYSTEM_SECRET):
        return True
    from muster.base.config.load import ONLY_LOOPBACK
    from muster.store.disk.state_replacement import CLUSTER_NAME
    from muster.store.disk.superblock import SUPERBLOCK_NAME

    try:
        running = context.client.admin.config()
    except Unreachable:  # its secret may be somewhere else
        return any(may_exist(f"{SYSTEM_STATE}/{name}") for name in (CLUSTER_NAME, SUPERBLOCK_NAME))
    origins = {item.key: item.origin for item in running.items}
    return not (is_remote and ONLY_LOOPBACK in origins["node.bind"])


def _add_addresses(addresses: Sequence[str], context: Context) -> JoinResult:
    """Give the daemon addresses of members. Errors: as `Client.call`."""
    try:
        result = context.client.admin.join(addresses)
    except (SocketForbidden, TurnedAway):
        raise
    except Unreachable as error:
        if not context.names_socket and os.geteuid() != 0:
            error.hint = f"to set up a new host, run this command as root. Else: {error.hint}"
        elif not context.names_socket:
            start = "this host has a node: systemctl start musterd"
            error.hint = f"{start}. If it has left its cluster, purge and install muster first"
        raise
    return result


def _stays_alone(context: Context) -> bool:
    """Whether this host is a healthy cluster alone, and no other node appears: perhaps somebody ran
    `muster init` on each host."""
    deadline = time.monotonic() + PEER_TIMEOUT_S
    while True:
        status = context.client.status()
        if status.verdict != "HEALTHY" or status.members_total > 1:
            return False
        if time.monotonic() > deadline:
            return True
        time.sleep(POLL_INTERVAL_S)


def _set_up(args: argparse.Namespace, context: Context, allowed: Allowed | None) -> int:
    """Make this host a member. Errors: those of `setting_up.NewNode`."""
    from muster.node.commands.setting_up import NewNode
    from muster_protocol.control.methods import JoinResult

    node = NewNode(args.config, context, args.addresses, worker=allowed)
    members = node.members()
    secrets = _secrets(args.secret_file, context)
    node.check(secrets, members)
    node.write(secrets, creates_cluster=False)
    status = node.start(waits=not args.no_wait)
    lines = [f"start it: {node.start_command}"]
    if status is not None and args.no_wait:
        lines = [f"{status.name} is joining: muster status shows when it is a member"]
    elif status is not None:
        is_healthy = status.verdict == "HEALTHY"
        state = "healthy" if is_healthy else f"{status.word} ({status.reason})"
        members_now = f"the cluster is {state}, with {status.members_alive} members"
        lines = [f"{status.name} has joined: {members_now}"]
    lines += node.worker_lines()
    context.show(JoinResult(hinted=[str(member) for member in members]), lambda _: lines)
    return Exit.OK


def _secrets(file: str | None, context: Context) -> Sequence[bytes]:
    """The cluster's secrets, from a file, the terminal or standard input. Errors: IdentityError;
    NotDone if the text is no secret; UsageError if nothing was given."""
    from muster.base.config.secret_file import FILE_BYTES_MAX, read_secret_file
    from muster.node.commands.setting_up import WHERE_TO_FIND_IT
    from muster.scheduler.commands.waiting import NotDone
    from muster_protocol.base.crypto.keyring import parse_secrets
    from muster_protocol.text import decode_text

    if file is not None:
        return read_secret_file(file, environ=context.environ, uid=os.geteuid())
    if context.may_prompt:
        import getpass

        text = getpass.getpass("Secret that `muster init` has shown: ")
    else:
        text = decode_text(context.stdin.read(FILE_BYTES_MAX), errors="replace")
    if not text.strip():
        raise UsageError("no secret was given: `muster init` has shown it; nothing changed")
    try:
        return parse_secrets(text)
    except IdentityError as error:
        raise NotDone(f"{error}; nothing changed", WHERE_TO_FIND_IT) from error


# --- output ---------------------------------------------------------------------------------------


def _join_view(result: JoinResult) -> list[Block]:
    """The addresses that the daemon now asks. Joining goes on in the background."""
    blocks: list[Block] = [
        Styled(f"no other node found at {name}: {reason}; this node retries", "warn")
        for name, reason in result.unresolved.items()
    ]
    if result.hinted:
        addresses = ", ".join(result.hinted)
        blocks.append(f"asking {addresses}; nodes that answer appear in: muster members")
    return blocks


JOIN = Command(run, EXAMPLES, arguments)
