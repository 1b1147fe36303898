"""Agents: `muster call` and `muster state`."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from muster.agents.commands.classes import VERBS, add_verbs, date
from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit, parse_json
from muster.control.cli.parser import Parser, Verbs, pair
from muster.control.cli.render import Block, Table
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.programs import CallResult, PlannedRow, StateResult

AN_AGENT: Final = "an agent: counter, counter/2 for one of its instances, cart/anna for a key"

# --- muster call ----------------------------------------------------------------------------------

CALL_EXAMPLES = """
muster call counter add amount=3
muster call cart/anna add item=tea   # one of the agents of a class with keys
muster call support/anna refund order=17 --request-id refund-17   # once for each id
muster call limits Get --all         # each instance of an agent that has several
muster call jobs Add 'work={"path": "/srv/in/7.csv"}'
"""

CALL_HELP = """
A value that begins with [ or { is JSON. The call waits while the agent moves or starts again: here,
--timeout is 30 by default. It changes the state only once, also if this command retries it.
If the action yields, its items are printed as they come, and --timeout applies to each.
"""

REFUSED: Final = {"usage": Exit.USAGE, "unknown-outcome": Exit.UNKNOWN}
"""The exit codes of refusals that have one."""


def _call_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help=AN_AGENT)
    parser.add_argument("action", metavar="ACTION", help="one of its actions")
    parser.add_argument(
        "params", nargs="*", default=[], metavar="KEY=VALUE", type=pair, help="its parameters"
    )
    parser.add_argument("--all", action="store_true", help="call all instances of the agent")
    parser.add_argument(
        "--request-id",
        metavar="ID",
        help="run a durable turn once for this id; a repetition joins it, or prints its outcome",
    )
    parser.epilog = CALL_HELP


def _call(args: argparse.Namespace, context: Context) -> int:
    params = {name: _value(name, text) for name, text in args.params}
    options: dict[str, Any] = {"is_text": True, "to_all": args.all}
    if args.request_id is not None:
        from muster.client._requests import id_digest

        options["request_id"] = id_digest(args.request_id)
    return _call_agent(args, context, args.action, params, **options)


def _call_agent(
    args: argparse.Namespace, context: Context, action: str, params: dict[str, Any], **options: Any
) -> int:
    """Call the agent `args.name`, and print its reply, or those of all instances. `options`: more
    parameters of the request."""
    from muster.client.agents import call_blocking, request
    from muster.client.errors import Unknown
    from muster_protocol.agents import traces
    from muster_protocol.agents.link import CALL_S
    from muster_protocol.agents.payloads import decoded
    from muster_protocol.agents.streams import YIELDS
    from muster_protocol.control.programs import CallResult, InstanceAnswer

    wait_s = args.timeout or CALL_S
    try:
        if options.get("to_all"):
            fields = request(args.name, action, params, wait_s) | options
            result = context.requests.with_timeout(fields.pop("timeout_s")).programs_call(**fields)
        else:
            outcome = call_blocking(context.client, args.name, action, params, wait_s, **options)
            if outcome.refusal and outcome.value == YIELDS:
                return _stream(args, context, params, wait_s)
            result = CallResult(
                value=decoded(outcome.value),
                refusal=outcome.refusal,
                why=outcome.why,
                trace_id=outcome.trace_id,
                tracebacks=outcome.tracebacks,
            )
    except Unknown as error:
        name = shlex.quote(args.name)
        error.hint = f"muster state show {name}; muster logs {args.name.partition('/')[0]}"
        raise
    context.show(_readable(result), _answer)
    refused: dict[str, CallResult | InstanceAnswer]
    refused = {f"{args.name}/{reply.copy}": reply for reply in result.answers if reply.refusal}
    if result.refusal and not refused:
        refused = {args.name: result}
    for name, reply in refused.items():
        text = reply.why if reply.why.startswith(f"{name} ") else f"{name}: {reply.why}"
        hint = f"muster logs {shlex.quote(name)}" if reply.refusal == "failed" else ""
        if reply.trace_id and (reply.tracebacks or reply.refusal in ("failed", "unknown-outcome")):
            hint = f"muster logs --call {reply.trace_id}"
        for line in traces.as_text(reply.tracebacks).splitlines():
            context.terminal.note(line)
        context.terminal.error(text, hint)
    return REFUSED.get(result.refusal, Exit.FAILED) if result.refusal else Exit.OK


def _stream(
    args: argparse.Namespace, context: Context, params: dict[str, Any], wait_s: float
) -> int:
    """Print the items of an action: texts one after the other, anything else as lines of JSON."""
    from muster.client._requests import Rewind
    from muster.client.agents import CallRefused, TextAgentOf
    from muster_protocol.agents.arrays import readable

    if "timeout_s" in params:
        raise UsageError("no action has the parameter timeout_s: use --timeout")
    agent = TextAgentOf(context.client, args.name, wait_s)
    handle = agent if args.request_id is None else agent.request(args.request_id)
    items = handle.stream(args.action, **params)
    terminal = context.terminal
    line_end = ""
    try:
        for item in map(readable, items):
            if context.as_json:
                fields = {"rewind": item.keep} if isinstance(item, Rewind) else {"value": item}
                terminal.write_bytes(render.to_json(fields, one_line=True).encode())
            elif isinstance(item, Rewind):
                terminal.write_data(line_end)
                line_end = ""
                terminal.note(f"the turn was retried: only its first {item.keep} items still count")
            elif text := item if isinstance(item, str) else f"{line_end}{_text(item)}\n":
                if terminal.is_terminal:
                    text = "\n".join(map(render.clean, text.expandtabs().split("\n")))
                terminal.write_data(text)
                line_end = "" if text.endswith("\n") else "\n"
    except CallRefused as error:
        if error.remote_traceback or error.reason == "failed":
            error.hint = f"muster logs --call {error.trace_id}"
        terminal.write_data(line_end)
        line_end = ""
        for line in error.remote_traceback.splitlines():
            terminal.note(line)
        raise
    finally:
        items.close()
        terminal.write_data(line_end)
    return Exit.OK


def _value(name: str, text: str) -> Any:
    """The agent's parameters decide whether a word is a number. Errors: UsageError."""
    if text[:1] not in ("[", "{"):
        return text
    try:
        return parse_json(name, text)
    except ValueError as error:
        raise UsageError(f"{name}: this is no JSON: {error}") from error


def _readable(result: CallResult) -> CallResult:
    """The result with nested lists in place of arrays."""

    from muster_protocol.agents.arrays import readable

    replies = [replace(reply, value=readable(reply.value)) for reply in result.answers]
    return replace(result, value=readable(result.value), answers=replies)


def _answer(result: CallResult) -> list[Block]:
    """The reply as text, or a line for each instance that has answered."""
    if answered := [reply for reply in result.answers if not reply.refusal]:
        answered.sort(key=lambda reply: (reply.copy.isdecimal() and int(reply.copy), reply.copy))
        return render.aligned([(reply.copy, _text(reply.value)) for reply in answered])
    return [] if result.refusal or result.value is None else [_text(result.value)]


def _text(value: Any) -> str:
    """A text as it is, anything else as JSON."""
    return value if isinstance(value, str) else render.value_text(value)


# --- muster state ---------------------------------------------------------------------------------

STATE_EXAMPLES = """
muster state show counter
muster state show counter --json | jq .state
muster state show counter --apart   # what a host did while it was isolated
muster state show orders --steps    # what is planned, and what has failed
muster state retry orders           # retries all that has failed, also of all keys
muster state forget orders ID       # ... or gives it up
muster state entries cart/anna 2026/ # its entries whose keys begin so
muster state list                   # what each program takes of the store
muster state list cart              # the agents of a class with keys
muster state list orders --failed   # ... of which something has failed
muster state list support --where status=open
muster state reset cart/anna        # deletes the state of one of them
muster state export cart > carts.jsonl
muster state import cart carts.jsonl
muster state export cart --backup /var/backups/muster --key anna > anna.jsonl
muster state import cart anna.jsonl --replace   # while the others keep serving
muster state migrate cart           # converts all keys for the present code
"""

RESET_TIMEOUT_S = 30.0
"""Besides the time in which the agent stops. The cluster needs 12 s if its host is dead."""


def state_arguments(parser: Parser) -> None:
    verbs = Verbs(parser)
    show = verbs.add("show", "show the saved state of an agent")
    show.add_argument("name", metavar="NAME", help=AN_AGENT)
    show.add_argument("--steps", action="store_true", help="show all that is planned or under way")
    show.add_argument(
        "--apart",
        action="store_true",
        help="show the last state on a host that ran it without the cluster (--when-alone keep)",
    )
    for verb, summary in (
        ("retry", "retry planned actions now, even if they may already have run"),
        ("forget", "cancel planned actions"),
    ):
        decide = verbs.add(verb, summary)
        decide.add_argument("name", metavar="NAME", help=AN_AGENT)
        default = "; default: all that have failed" if verb == "retry" else ""
        decide.add_argument(
            "ids",
            metavar="ID",
            nargs="*" if default else "+",
            help=f"of a planned action: muster state show NAME{default}",
        )
    entries = verbs.add("entries", "list the entries of an agent with their values")
    entries.add_argument("name", metavar="NAME", help=AN_AGENT)
    entries.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="of their keys")
    add_verbs(verbs)
    reset = verbs.add("reset", "delete the saved state of an agent, so that it starts afresh")
    reset.add_argument("name", metavar="NAME", help=f"{AN_AGENT}; cart for those of all keys")
    reset.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def run_state(args: argparse.Namespace, context: Context) -> int:
    from muster.agents.commands.stopping import stop_after_s

    if args.verb == "show":
        view = _steps_view if args.steps else _state_view
        if args.apart:
            view = _apart_view
        context.show(context.client.programs.state(args.name), view)
        return Exit.OK
    if args.verb == "retry" and not args.ids and _is_keyed_class(args.name, context):
        return _retry_class(args.name, context)
    if args.verb in ("retry", "forget"):
        return _decide(args, context)
    if args.verb in VERBS:
        return VERBS[args.verb](args, context)
    if args.verb == "entries":
        return _entries(args, context)
    context.require("programs.reset")
    if not args.yes and not context.is_confirmed(_reset_question(args, context)):
        return Exit.FAILED
    timeout_s = RESET_TIMEOUT_S + stop_after_s(context, args.name)
    result = context.requests.with_timeout(timeout_s).programs_reset(name=args.name)
    context.show(result, render.done)
    return Exit.OK


def _decide(args: argparse.Namespace, context: Context) -> int:
    """Retry or forget planned actions of one agent."""
    from muster_protocol.agents.planned import FORGET, RETRY

    decision, done = {"retry": (RETRY, "retried"), "forget": (FORGET, "deleted")}[args.verb]
    ids = args.ids or _failed_ids(context.client.programs.state(args.name))
    code = _call_agent(args, context, decision, {"ids": ids})
    if code == Exit.OK and not context.as_json:
        context.terminal.draw([f"planned actions {done}: {len(set(ids))}"])
    return code


def _is_keyed_class(name: str, context: Context) -> bool:
    rows = () if "/" in name else context.client.programs.list(name).programs
    return any(row.program is not None and row.program.keyed for row in rows)


def _retry_class(name: str, context: Context) -> int:
    """An action that may have taken effect is left out: somebody has to decide about each."""
    from muster_protocol.agents.planned import RETRY
    from muster_protocol.control.bases import DoneResult

    client = context.client
    retried = unknown = 0
    for key in [x.key for x in client.states.sizes(name) if x.trouble and not x.is_incomplete]:
        failed = [row for row in client.programs.state(f"{name}/{key}").planned if row.why]
        unknown += sum(row.state == "unknown" for row in failed)
        if ids := [row.id for row in failed if row.state not in ("begun", "unknown")]:
            client.agent(name, key).call(RETRY, ids=ids)
            retried += len(ids)
    if unknown:
        hint = f"muster state list {name} --failed shows their keys: retry each as {name}/KEY"
        context.terminal.note(f"left out {unknown} that may already have run; {hint}")
    if not retried:
        raise LocalError(f"the agents of {name} have no failed action to retry")
    context.show(DoneResult(message=f"planned actions retried: {retried}"), render.done)
    return Exit.OK


def _failed_ids(result: StateResult) -> list[str]:
    """The ids of its planned actions that have failed, or wait for a decision."""
    if ids := [row.id for row in result.planned if row.why and row.state != "begun"]:
        return ids
    raise LocalError(f"nothing that {result.name} has planned has failed")


def _reset_question(args: argparse.Namespace, context: Context) -> str:
    """It says how many states would be lost."""
    if "/" not in args.name:
        for row in context.client.programs.list(args.name).programs:
            if row.program is not None and row.program.has_many_agents:
                count = len(row.copies) if row.agents is None else row.agents
                return f"Delete the states of all {count} agents of {args.name}?"
    return f"Delete the state of {args.name}?"


def _entries(args: argparse.Namespace, context: Context) -> int:
    """Each page is shown before the next one is read: all may be too much to hold."""
    after = ""
    is_last = False
    while not is_last:
        page = context.client.programs.entries(args.name, prefix=args.prefix, after=after)
        for row in page.entries:
            context.show_item(row, lambda row: [f"{row.key}  {render.value_text(row.value)}"])
        after = page.next
        is_last = not page.next
    return Exit.OK


def _state_view(result: StateResult) -> list[Block]:
    """One line for each field, then what is planned."""
    size = f"{short_size(result.size)} of {short_size(result.size_max)}"
    lines: list[Block] = [f"saved {date(result.wall)}, {size}", _fields(result.state)]
    if result.entries:
        lines.append(f"entries: {result.entries}, {short_size(result.entries_size)}")
    for wall, action, params in result.timers:
        lines.append(f"planned: {_call_text(action, params)} at {date(wall)}")
    begun = [row for row in result.planned if row.state == "begun"]
    lines += [f"begun: {_call_text(row.action, row.params)}" for row in begun]
    for row in result.planned:
        if row.why:
            lines += _failure_lines(shlex.quote(result.name), row)
    return lines + _isolation_lines(result)


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _call_text(action: str, params: dict[str, Any]) -> str:
    values = (f"{name}={render.beginning(str(value))}" for name, value in params.items())
    return " ".join([action, *values])


def _failure_lines(agent: str, row: PlannedRow) -> list[Block]:
    """The state of a planned action, and the commands that help."""
    called = _call_text(row.action, row.params)
    times = f" {row.failures} times" if row.failures > 1 else ""
    what = f"{called} has failed{times}"
    if row.is_parked:
        what = f"the turn {called} is parked"
    elif row.state == "failed":
        what += ", and has no retries left"
    elif row.state == "unknown":
        what = f"nobody knows whether {called} was done"
    commands = f"muster state retry {agent} {row.id}, or muster state forget {agent} {row.id}"
    return [f"{what}: {_one_line(row.why)}", f"  {commands}, which deletes it"]


STEPS: Final = {"begun": "under way", "unknown": "waits for you", "failed": "failed"}


def _steps_view(result: StateResult) -> list[Block]:
    """A line for each planned action, then the commands that help."""
    if not result.planned:
        return [f"{result.name} has nothing planned"]
    rows = [
        [
            row.id,
            _call_text(row.action, row.params),
            "parked" if row.is_parked else STEPS.get(row.state, "planned"),
            f"{row.failures} of {row.tries}" if row.tries else str(row.failures or ""),
            date(row.due) if row.state == "waiting" else "",
            _one_line(row.why),
        ]
        for row in result.planned
    ]
    table = Table(["ID", "ACTION", "STATE", "FAILED", "NEXT", "ERROR"], rows, ["FAILED"])
    name = shlex.quote(result.name)
    retry, forget = (f"muster state {verb} {name} ID" for verb in ("retry", "forget"))
    help_ = f"{retry} tries it again now, and {forget} deletes it"
    blocks: list[Block] = [table]
    for row in result.planned:
        if row.steps:
            newest = f", the newest {len(row.steps)} of {row.step_count}"
            blocks.append(f"steps of {row.id}{newest if row.step_count > len(row.steps) else ''}:")
            steps = [[step.name, step.state, step.key] for step in row.steps]
            blocks.append(Table(["STEP", "STATE", "KEY"], steps))
    return [*blocks, help_] if any(row.why for row in result.planned) else blocks


def _apart_view(result: StateResult) -> list[Block]:
    """The last state of a host without the cluster."""
    if result.apart is None:
        return [f"no host has run {result.name} without the cluster, while another one did, too"]
    return [*_isolation_lines(result), _fields(result.apart.state)]


def _fields(state: dict[str, Any]) -> Table:
    rows = [[name, render.value_text(value)] for name, value in state.items()]
    return Table(["FIELD", "VALUE"], rows)


def _isolation_lines(result: StateResult) -> list[Block]:
    other = result.apart
    if other is None:
        return []
    merged = "merged" if other.is_merged else f"not merged: {other.why_not or 'it was interrupted'}"
    times = f"from {date(other.since)} to {date(other.until)}"
    return [f"{other.node} ran it without the cluster {times}; what it did there is {merged}"]


CALL = Command(_call, CALL_EXAMPLES, _call_arguments)
