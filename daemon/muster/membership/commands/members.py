"""Commands about members: list them, show one, forget one, and leave."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Table, age, aligned, short, state, with_fix
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator

    from muster.control.cli.parser import Parser
    from muster_protocol.control.methods import InfoResult, MemberRow, MembersResult

FAILURE_TIMEOUT_S: Final = 60.0
"""How long `muster forget` waits until a member that does not answer counts as failed."""
POLL_INTERVAL_S: Final = 0.5

STATES = ("alive", "suspect", "failed", "stopped", "left")
MEMBERS_EXAMPLES = """
muster members
muster members --wide                      # also the labels, cores, memory and GPUs of each host
muster members --state failed --state suspect
muster members -q --state failed | xargs -rn1 muster forget
"""


def _members_arguments(parser: Parser) -> None:
    parser.add_argument("-q", "--quiet", action="store_true", help="show only ids")
    parser.add_argument(
        "--state",
        action="append",
        choices=STATES,
        help="show only members in this state (repeatable)",
    )
    parser.add_argument(
        "--wide",
        action="store_true",
        help="add the labels, cores, memory and GPUs of hosts with a worker",
    )
    parser.add_argument("--watch", action="store_true", help="refresh every 2 s")


def _members(args: argparse.Namespace, context: Context) -> int:
    view = _ids_view if args.quiet else _members_view
    if args.watch:
        from muster.control.cli.follow import watch

        watch(context, lambda: _ask(args, context), view)
    context.show(_ask(args, context), view)
    return 0


def _ask(args: argparse.Namespace, context: Context) -> Any:
    result = context.requests.members()
    if not (args.state or args.wide):
        return result
    rows = [row for row in result.members if row.state in (args.state or STATES)]
    if args.wide:
        hosts = {host.name: host for host in context.client.programs.list().hosts}
        facts = "labels", "memory_bytes", "cores", "gpus", "gpus_in_use"
        rows = [
            replace(row, **{fact: getattr(hosts[row.name], fact) for fact in facts})
            if row.name in hosts
            else row
            for row in rows
        ]
    return replace(result, members=rows)


INFO_EXAMPLES = """
muster info                # the daemon on this host
muster info --counters     # and what it has counted since its start
muster info web2
muster info 3f9a --json
"""


def _info_arguments(parser: Parser) -> None:
    parser.add_argument(
        "node",
        nargs="?",
        default="",
        metavar="NODE",
        help="name or id of the member; the first characters of the id suffice",
    )

    parser.add_argument(
        "--counters", action="store_true", help="also show this node's counters (in --json always)"
    )


def _info(args: argparse.Namespace, context: Context) -> int:
    view = _counters_view if args.counters else _info_view
    context.show(context.client.info(args.node), view)
    return 0


FORGET_EXAMPLES = """
muster forget web3         # a failed or stopped member that will not come back
"""


def _forget_arguments(parser: Parser) -> None:
    parser.add_argument("node", metavar="NODE", help="name or id of a failed or stopped member")
    parser.add_argument(
        "--force", action="store_true", help="even if it has the last copy of an artifact"
    )


def _forget(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import Conflict
    from muster_protocol.control.connection import TEMPORARY

    deadline = time.monotonic() + FAILURE_TIMEOUT_S
    while True:
        try:
            result = context.client.admin.forget(args.node, force=args.force)
        except Conflict as error:
            if not error.details.get(TEMPORARY) or time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL_S)  # the daemon has no request that waits for a failure
        else:
            context.show(result, render.done)
            return Exit.OK


LEAVE_EXAMPLES = """
muster leave               # asks for confirmation
muster leave --yes
systemctl stop musterd     # only stops the daemon; the node stays a member
"""


def _leave_arguments(parser: Parser) -> None:
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument(
        "--force",
        action="store_true",
        help="leave even if this loses the data of volumes, or this node remains a voter",
    )


def _leave(args: argparse.Namespace, context: Context) -> int:
    question = "This node leaves the cluster for good and its daemon stops."
    if not args.yes and context.may_prompt:
        question += _programs(context)
    if not args.yes and not context.is_confirmed(f"{question} Leave?"):
        return Exit.FAILED
    context.show(context.client.admin.leave(force=args.force), render.done)
    return Exit.OK


def _programs(context: Context) -> str:
    """A sentence for the question: it names the programs of this host."""
    from muster.client.errors import RequestError

    try:
        here = context.client.info().member.name
        programs = context.client.programs.list().programs
    except RequestError as error:  # a node may also leave without a quorum
        return f" Programs may run here ({error})."
    names = [row.name for row in programs if here in [instance.node for instance in row.copies]]
    return f" These programs end here, and go to other hosts: {', '.join(names)}." if names else ""


# --- output ---------------------------------------------------------------------------------------


def _members_view(result: MembersResult) -> list[Block]:
    """One line per member; `*` is the node that answers."""
    if not result.members:
        return ["no members"]
    reasons = any(row.why for row in result.members)
    is_wide = any(row.cores or row.memory_bytes for row in result.members)
    headings = ["", "NAME", "ID", "ADDRESS", "STATE", "FOR", "ROLE", "SEEN", "BUILD"]
    headings += ["CORES", "MEMORY", "LABELS"] if is_wide else []
    has_gpus = any(row.gpus for row in result.members)
    headings += ["GPUS"] if has_gpus else []
    rows = [
        [
            "*" if row.is_me else "",
            row.name,
            short(row.id),
            row.address,
            state(row.state),
            short_duration(row.state_age_s),
            row.role,
            "-" if row.is_me else age(row.seen_age_s),
            row.build,
            *(_host(row) if is_wide else []),
            *([_gpus(row)] if has_gpus else []),
            *([row.why] if reasons else []),
        ]
        for row in result.members
    ]
    absent = [with_fix(row.name, row.next) for row in result.members if row.next]
    return [Table([*headings, *(["WHY"] if reasons else [])], rows), *absent]


def _host(row: MemberRow) -> list[str]:
    """The columns of `--wide`."""
    from muster_protocol.health.signs import format_value

    labels = " ".join(f"{name}={value}" for name, value in sorted(row.labels.items()))
    memory = format_value(row.memory_bytes, "bytes") if row.memory_bytes else "-"
    return [str(row.cores or "-"), memory, labels or "-"]


def _gpus(row: MemberRow) -> str:
    """Such as `1 of 2 free: NVIDIA L4 (22 GiB)`."""
    from muster_protocol.health.signs import format_value

    if not row.gpus:
        return "-"
    models = dict.fromkeys(
        f"{gpu.name} ({format_value(gpu.memory_bytes, 'bytes')})" if gpu.memory_bytes else gpu.name
        for gpu in row.gpus
        if gpu.name
    )
    free = f"{max(0, len(row.gpus) - row.gpus_in_use)} of {len(row.gpus)} free"
    return f"{free}: {', '.join(models)}" if models else free


def _ids_view(result: MembersResult) -> list[Block]:
    """The ids alone, for scripts and `xargs`."""
    return [row.id for row in result.members]


def _info_view(result: InfoResult) -> list[Block]:
    """One member."""
    row = result.member
    pairs = [
        ("name", row.name + (" (this node)" if row.is_me else "")),
        ("id", row.id),
        ("address", row.address),
        ("state", f"{row.state} for {short_duration(row.state_age_s)}"),
        ("seen", age(row.seen_age_s)),
        ("role", row.role or "unknown"),
        ("incarnation", str(row.incarnation)),
        ("build", f"{row.build}, protocol {row.protocol}"),
    ]
    if journal := result.statistics.get("journal"):
        pairs.append(("journal", f"synced {journal['synced']}"))
    pairs += [(name, text) for name, text in (("why", row.why), ("next", row.next)) if text]
    pairs += [(f"tag {name}", value) for name, value in sorted(row.tags.items())]
    return aligned(pairs)


def _counters_view(result: InfoResult) -> list[Block]:
    """One member, and its counters if it is this node."""
    lines = list(_flat("", result.statistics))
    return [*_info_view(result), *(["", *aligned(lines)] if lines else [])]


def _flat(prefix: str, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Nested maps as `outer.inner` names."""
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from _flat(f"{prefix}{name}.", value)
        else:
            yield f"{prefix}{name}", f"{value:.3g}" if isinstance(value, float) else str(value)


MEMBERS = Command(_members, MEMBERS_EXAMPLES, _members_arguments)
INFO = Command(_info, INFO_EXAMPLES, _info_arguments)
FORGET = Command(_forget, FORGET_EXAMPLES, _forget_arguments)
LEAVE = Command(_leave, LEAVE_EXAMPLES, _leave_arguments)
