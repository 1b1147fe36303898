"""`muster shared`: data that every host can always read and write, also during a partition."""

from __future__ import annotations

import argparse
import shlex
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from muster.control.cli.context import Command, Context, read_value
from muster.control.cli.parser import Parser, Verbs
from muster.control.cli.render import Block, Table, beginning, local_time, with_fix
from muster_protocol.errors import UsageError
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    from collections.abc import Callable

    from muster.client.typed.blocking.shared import SharedWatch
    from muster_protocol.control.shared import (
        SharedConflictsResult,
        SharedListResult,
        SharedRow,
        SharedWrittenResult,
    )

EXAMPLES = """
muster shared                          # all keys, and hosts that lag
muster shared add bans 192.0.2.7       # a set; - reads elements from standard input, one a line
muster shared get bans
muster shared watch bans -- ./firewall # run it now and after each change, with all elements
muster shared count visits             # add 1 to a counter
muster shared put door closed          # a value
muster shared put prices milk 119      # a field of a map
muster shared del prices milk
muster shared conflicts                # values that hosts wrote concurrently
muster shared keep door shop1          # keep the value of this host
"""

USE: Final = """
For what must never contradict itself, such as money, stock or who leads, use `muster kv`. It needs
a majority of the voters.
"""

WATCH_HELP: Final = """
With a COMMAND, it runs now, and once after each change. The whole value is its standard input, as
`get` writes it, and it gets MUSTER_KEY, and MUSTER_CHANGE, which is put or delete. If it fails, it
runs again after 5 s. The watch survives a restart of the daemon.
"""

RETRY_INTERVAL_S: Final = 5.0
"""The delay after a command has failed. It then gets the newest value."""

LAG_S: Final = 1.0
"""Changes that are in flight for a shorter time are no news."""


def arguments(parser: Parser) -> None:
    parser.epilog = USE
    verbs = Verbs(parser, required=False)

    def add(name: str, summary: str, *, field: bool = False) -> Parser:
        verb = verbs.add(name, summary)
        verb.add_argument("key", metavar="KEY")
        if field:
            verb.add_argument("field", nargs="?", metavar="FIELD", help="a field of a map")
        return verb

    add("get", "show a value, the elements of a set, or the fields of a map", field=True)
    put = add("put", "set a value, or a field of a map", field=True)
    put.add_argument(
        "value", nargs="?", metavar="VALUE", help="the value; - reads it from standard input"
    )
    put.add_argument("--file", metavar="FILE", help="read the value from a file")
    add("del", "delete a key, or a field of a map", field=True)
    listing = verbs.add("ls", "list keys")
    listing.add_argument("prefix", nargs="?", default="", metavar="PREFIX")
    listing.add_argument("-q", "--quiet", action="store_true", help="show only the keys")
    watching = add("watch", "show a key, and watch it for changes")
    watching.add_command(
        late_options=("--",), help="run this each time, instead of showing changes"
    )
    watching.epilog = WATCH_HELP
    for name, place in (("add", "to"), ("remove", "from")):
        add(name, f"{name} elements {place} a set").add_argument(
            "elements", nargs="+", metavar="ELEMENT", help="- reads one from each line of the input"
        )
    add("count", "increment a counter").add_argument(
        "amount", nargs="?", type=int, default=1, metavar="AMOUNT", help="(default: 1)"
    )
    conflicts = verbs.add(
        "conflicts", "list conflicts between concurrent writes", old_name="rivals"
    )
    conflicts.add_argument("key", nargs="?", default="", metavar="KEY")
    keep = add("keep", "resolve a conflict by keeping one host's value", field=True)
    keep.add_argument("host", metavar="HOST")


def run(args: argparse.Namespace, context: Context) -> int:
    handlers: dict[str | None, Callable[[argparse.Namespace, Context], None]] = {
        None: _list,
        "ls": _list,
        "get": _get,
        "put": _put,
        "del": _delete,
        "watch": _watch,
        "add": _elements,
        "remove": _elements,
        "count": _count,
        "conflicts": _conflicts,
        "rivals": _conflicts,
        "keep": _keep,
    }
    handlers[args.verb](args, context)
    return 0


# --- read -----------------------------------------------------------------------------------------


def _list(args: argparse.Namespace, context: Context) -> None:
    result = context.client.shared.list(getattr(args, "prefix", ""))
    if getattr(args, "quiet", False) and not context.as_json:
        context.terminal.write_names(row.key for row in result.keys)
    else:
        context.show(result, _list_view)


def _get(args: argparse.Namespace, context: Context) -> None:
    watch = _parts_of(args, context, follow=False)
    kind = "value"
    parts = next(watch)
    if args.field is None:
        kind = watch.type
    else:
        parts = {name: text for name, text in parts.items() if name == args.field}
    if not parts:
        raise _none(args)
    if context.as_json:
        context.show(_item(watch, parts), list)
    elif context.terminal.is_terminal:
        context.terminal.draw([line.expandtabs(8) for line in _lines(kind, parts)])
    else:
        context.terminal.write_bytes(_data(kind, parts))


def _watch(args: argparse.Namespace, context: Context) -> None:
    if args.command:
        _run_each(args, context)
    old: dict[str, None] = {}
    watch = _parts_of(args, context, follow=True)
    for parts in watch:
        new = dict.fromkeys(_lines(watch.type, parts))
        if context.as_json:
            context.show_item(_item(watch, parts), list)
        else:
            context.terminal.draw([f"- {line}" for line in old if line not in new])
            context.terminal.draw([f"+ {line}" for line in new if line not in old])
        old = new


def _run_each(args: argparse.Namespace, context: Context) -> NoReturn:
    """Run the command for each value. If it fails, run it again with what is there then."""
    from muster.control.cli.follow import await_daemon, run_for

    while True:
        await_daemon(context)
        watch = _parts_of(args, context, follow=True)
        for parts in watch:
            variables = {"MUSTER_CHANGE": "put" if watch.type else "delete"}
            if run_for(args.command, args.key, _data(watch.type, parts), variables, context):
                time.sleep(RETRY_INTERVAL_S)
                break


def _conflicts(args: argparse.Namespace, context: Context) -> None:
    result = context.requests.shared_rivals(key=args.key, field=None)
    context.show(result, _conflicts_view)


def _parts_of(args: argparse.Namespace, context: Context, *, follow: bool) -> SharedWatch[Any]:
    """The parts of a key of any type."""
    from muster.client.shared_values import Values
    from muster.client.typed.blocking.shared import SharedKey, SharedWatch

    key = SharedKey[Any](context.client, Values(args.key, str))
    return SharedWatch(key, follow=follow)


def _item(watch: SharedWatch[Any], parts: Mapping[str, str]) -> dict[str, Any]:
    return {
        "schema": "muster.shared-value/1",
        "type": watch.type,
        "parts": dict(sorted(parts.items())),
    }


def _none(args: argparse.Namespace) -> Exception:
    from muster.client.errors import NotFound

    what = f"field {args.field!r} of {args.key}" if args.field is not None else f"key {args.key!r}"
    return NotFound(f"there is no {what}")


# --- write ----------------------------------------------------------------------------------------


def _put(args: argparse.Namespace, context: Context) -> None:
    if args.value is None and args.file is None:  # `put KEY VALUE`
        args.field, args.value = None, args.field
    _put_value(args, context, _text(read_value(args, context)))


def _keep(args: argparse.Namespace, context: Context) -> None:
    conflicts = context.requests.shared_rivals(key=args.key, field=args.field or "").rivals
    value = next((conflict.value for conflict in conflicts if conflict.host == args.host), None)
    if value is None:
        hosts = ", ".join(dict.fromkeys(conflict.host for conflict in conflicts)) or "nobody"
        raise UsageError(f"{args.key} has no value of {args.host}, only of {hosts}")
    _put_value(args, context, value, after=[conflict.id for conflict in conflicts])


def _put_value(
    args: argparse.Namespace, context: Context, value: str, after: list[str] | None = None
) -> None:
    kind: Literal["value", "map"] = "value" if args.field is None else "map"
    parts = {args.field or "": value}
    result = context.requests.shared_put(key=args.key, type=kind, parts=parts, after=after)
    _show(args, context, result)


def _delete(args: argparse.Namespace, context: Context) -> None:
    parts = [] if args.field is None else [args.field]
    result = context.requests.shared_remove(key=args.key, parts=parts)
    if not result.changes:
        raise _none(args)
    _show(args, context, result)


def _elements(args: argparse.Namespace, context: Context) -> None:
    """Add or remove elements."""
    from muster.client.shared_values import after_batches, batches

    elements = dict[str, str]()
    for word in args.elements:
        lines = [word] if word != "-" else _lines_in(context.stdin.read())
        elements.update(dict.fromkeys(filter(None, lines), ""))
    if not elements:
        context.terminal.note("there are no elements, so nothing changes")
    changes = written = 0
    for batch in batches(elements):
        with after_batches(written, len(elements)):
            if args.verb == "add":
                result = context.requests.shared_put(key=args.key, type="set", parts=batch)
            else:
                result = context.requests.shared_remove(key=args.key, type="set", parts=list(batch))
        changes += result.changes
        written += len(batch)
    if elements:
        _show(args, context, result)
        if not changes:
            context.terminal.note(f"{args.key} had none of these elements")


def _lines_in(data: bytes) -> list[str]:
    """The elements in a file. Some editors begin it with a byte order mark."""
    return [line.strip() for line in _text(data).removeprefix("\ufeff").splitlines()]


def _count(args: argparse.Namespace, context: Context) -> None:
    _show(args, context, context.requests.shared_count(key=args.key, amount=args.amount))


def _text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise UsageError("shared data is text: for other bytes, use muster kv") from None


# --- output ---------------------------------------------------------------------------------------


def _show(args: argparse.Namespace, context: Context, result: SharedWrittenResult) -> None:
    absent = "empty" if args.verb == "remove" else "deleted"
    now = absent if result.now is None else _shown(result.now)
    context.show(result, lambda _: [f"{args.key}: {now}"])


def _shown(row: SharedRow) -> str:
    """A value, or how much a set or a map has."""
    if row.type in ("set", "map"):
        what = "element" if row.type == "set" else "field"
        return f"{row.elements} {what}{'s' if row.elements != 1 else ''}"
    return beginning(row.text)


def _lines(kind: str, parts: Mapping[str, str]) -> list[str]:
    """A whole value in the same order on all hosts."""
    if kind in ("set", "map"):
        return [name if kind == "set" else f"{name}={parts[name]}" for name in sorted(parts)]
    return [line for text in parts.values() for line in text.split("\n")]


def _data(kind: str, parts: Mapping[str, str]) -> bytes:
    """A value for programs, which get it unchanged."""
    end = "\n" if kind in ("set", "map") else ""
    return ("\n".join(_lines(kind, parts)) + end).encode()


def _list_view(result: SharedListResult) -> list[Block]:
    rows = [[row.key, row.type, _shown(row)] for row in result.keys]
    return [
        Table(["KEY", "TYPE", "VALUE"], rows) if rows else "no keys",
        *(
            with_fix(f"{key} has conflicts", f"muster shared conflicts {key}")
            for key in dict.fromkeys(row.key for row in result.keys if row.rivals)
        ),
        *(
            f"{lag.name} has lacked changes of this host for {short_duration(lag.for_s)}"
            for lag in result.lags
            if lag.for_s >= LAG_S
        ),
    ]


def _conflicts_view(result: SharedConflictsResult) -> list[Block]:
    mixed: list[Block] = [
        f"{key} is a {' and a '.join(types)}: muster shared del {shlex.quote(key)} deletes the "
        "data of each type, and you can then write it anew"
        for key, types in result.types.items()
    ]
    if not result.rivals:
        return mixed or ["no conflicts"]
    rows = [
        [
            conflict.key,
            conflict.field or "-",
            beginning(conflict.value),
            conflict.host,
            local_time(conflict.wall),
        ]
        for conflict in result.rivals
    ]
    more = ["... there are more: keep some of these, and ask again"] if result.more else []
    return [
        Table(["KEY", "FIELD", "VALUE", "HOST", "WRITTEN"], rows),
        *more,
        "to keep one: muster shared keep KEY [FIELD] HOST",
        *mixed,
    ]


SHARED = Command(run, EXAMPLES, arguments)
