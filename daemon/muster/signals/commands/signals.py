"""`muster signals`: follows the signals on this node's message bus, or sends one."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit, typed
from muster.control.cli.parser import Misused, Parser, Verbs, pair
from muster.control.cli.render import Block
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.signals import SignalItem

EXAMPLES = """
muster signals tail
muster signals tail 'cluster.node.*'
muster signals send backup.run.finished host=web1 files=3
muster signals tail --json | jq -c '{type, subject}'
"""

INTEGERS: Final = range(-(2**63), 2**64)
"""MessagePack has no others."""

WORD_CHARS_MAX: Final = 4_096
"""A word travels beside its value, and a signal's size is limited. Longer values go alone."""


def arguments(parser: Parser) -> None:
    verbs = Verbs(parser)
    send = verbs.add("send", "publish a signal to all hosts and to subscribed agents")
    send.add_argument("type", metavar="TYPE", help="such as backup.run.finished")
    send.add_argument(
        "data", nargs="*", default=[], metavar="KEY=VALUE", type=pair, help="what it says"
    )
    tail = verbs.add("tail", "subscribe to signals, and print them until Ctrl-C")
    tail.add_argument(
        "pattern",
        nargs="?",
        default="**",
        metavar="PATTERN",
        help="only these signal types; * is one segment, ** any number",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "tail":
        return _tail(args.pattern, context)
    texts = dict(args.data)
    data = {name: _value(name, text) for name, text in texts.items()}
    words = {
        name: data[name] if isinstance(data[name], str) else text
        for name, text in texts.items()
        if len(text) <= WORD_CHARS_MAX
    }
    try:
        result = context.requests.signals_send(type=args.type, data=data, words=words)
    except UsageError:  # an earlier daemon knows no `words`; any other reason is raised again
        result = context.requests.signals_send(type=args.type, data=data)
    context.show(result, render.done)
    return Exit.OK


def _value(name: str, text: str) -> Any:
    value = typed(name, text)
    return text if isinstance(value, int) and value not in INTEGERS else value


def _tail(pattern: str, context: Context) -> int:
    from muster.control.cli.failover import resumed
    from muster.control.cli.follow import follow

    if "." not in pattern and pattern != "**":
        raise Misused(
            f"no signal matches {pattern!r}: each type has two words or more",
            f"did you mean '{pattern}.**'?",
        )
    gap = "signals in between are missing"
    items = resumed(context, lambda _: context.requests.signals_tail(pattern=pattern), gap)
    follow(context, items, _signal_view)


# --- output ---------------------------------------------------------------------------------------


def _signal_view(item: SignalItem) -> list[Block]:
    """One line per signal."""
    when = time.strftime("%H:%M:%S", time.localtime(item.wall))
    data = " ".join(f"{name}={value}" for name, value in item.data.items())
    return [f"{when} {item.priority:6} {item.type}  {item.subject}  {data}".rstrip()]


SIGNALS = Command(run, EXAMPLES, arguments)
