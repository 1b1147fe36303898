"""`muster kv`: the strongly consistent store.

A change carries a session and a request number, so the store makes it only once, even if a client
repeats the request. If the outcome stays unknown, `--again SESSION:REQUEST:SINCE` repeats it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

from msgspec.structs import replace

from muster.control.cli import render
from muster.control.cli.context import Command, Context, key_text, read_value
from muster.control.cli.parser import COUNT_MAX, Parser, Verbs, count
from muster.control.cli.render import Block, Table, again, preview, stale
from muster_protocol.errors import UsageError
from muster_protocol.limits import LIST_KEYS_MAX
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterable

    from muster_protocol.control.store import (
        KeyChange,
        KeyRow,
        KvDeletedResult,
        KvListResult,
        KvResult,
    )


P = ParamSpec("P")
R = TypeVar("R")

_AGAIN: Final = re.compile("([0-9a-f]{32}):([0-9]{1,18}):([0-9]{1,18})")

EXAMPLES = """
muster kv put app/colour blue
muster kv put app/logo --file logo.png
openssl rand 32 | muster kv put app/seed -
muster kv get app/colour
muster kv cas app/colour 17 green      # only if it is still at revision 17
muster kv put app/lock me --create     # only if it does not exist
muster kv ls app/
muster kv watch app/                   # show each change; -- COMMAND runs a command instead
muster kv del app/colour
muster kv del --prefix app/            # all keys with this prefix
"""

WATCH_HELP = """
With a COMMAND, it runs once for each change, one after the other. The new value is its standard
input, and it gets MUSTER_KEY, MUSTER_REVISION, and MUSTER_CHANGE, which is put or delete. If it
fails, the watch goes on.

The watch survives a restart of the daemon. If it was away for too long, it ends with exit code 1:
read the keys then, and watch on from there with --after.
"""


def arguments(parser: Parser) -> None:
    parser.epilog = "For data that a host must write also during a partition, use `muster shared`."
    verbs = Verbs(parser)
    get = verbs.add("get", "print the raw value of a key")
    get.add_argument("key", metavar="KEY")
    _add_local(get)
    put = verbs.add("put", "set a key")
    put.add_argument("key", metavar="KEY")
    _add_value(put)
    only_if = put.add_mutually_exclusive_group()
    only_if.add_argument("--create", action="store_true", help="fail if the key exists already")
    only_if.add_argument(
        "--held",
        action="store_true",
        help="fail if the `muster lock` that runs this command has lost its lock",
    )
    cas = verbs.add(
        "cas", "compare and swap: set a key only if it has this revision (0 for a new key)"
    )
    cas.add_argument("key", metavar="KEY")
    cas.add_argument("revision", metavar="REVISION", type=count)
    _add_value(cas)
    delete = verbs.add("del", "delete a key")
    delete.add_argument("key", nargs="?", metavar="KEY")
    delete.add_argument("--prefix", metavar="PREFIX", help="delete all keys that begin with this")
    delete.add_argument(
        "--revision",
        type=count,
        metavar="REVISION",
        help="delete the key only if it is at this revision",
    )
    for change in (put, cas, delete):
        change.add_argument(
            "--again",
            metavar="SESSION:REQUEST:SINCE",
            help="retry a change with unknown outcome; the store deduplicates it",
        )
    listing = verbs.add("ls", "list keys")
    listing.add_argument("prefix", nargs="?", default="", metavar="PREFIX")
    listing.add_argument("-q", "--quiet", action="store_true", help="show only the keys")
    listing.add_argument("--limit", type=count, metavar="N", help="maximum number of keys (0: all)")
    _add_local(listing)
    watching = verbs.add("watch", "watch the keys with a prefix for changes")
    watching.add_argument("prefix", metavar="PREFIX")
    watching.add_argument(
        "--after", type=count, metavar="REVISION", help="begin after this revision (default: now)"
    )
    watching.add_command(
        late_options=("--after", "--"), help="run this each time, instead of showing changes"
    )
    watching.epilog = WATCH_HELP


def run(args: argparse.Namespace, context: Context) -> int:
    handlers = {"get": _get, "put": _put, "cas": _put, "del": _delete, "ls": _list, "watch": _watch}
    handlers[args.verb](args, context)
    return 0


def _add_local(parser: argparse.ArgumentParser) -> None:
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--stale",
        action="store_true",
        help="read this node's own replica, which may be old, without asking the quorum",
    )
    which.add_argument(
        "--local", action="store_true", help="read this node's own replica of what is committed"
    )
    parser.add_argument(
        "--seen",
        type=count,
        metavar="REVISION",
        help="as --local, but at least as new as this revision, which a change has shown",
    )


def _min_revision(args: argparse.Namespace, context: Context) -> int | None:
    """The revision that a local read must have, also after earlier pages. None: no local read."""
    is_local = args.local or args.seen is not None
    return max(args.seen or 0, context.client.kv.seen) if is_local else None


def _add_value(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "value", nargs="?", metavar="VALUE", help="the value; - reads it from standard input"
    )
    parser.add_argument("--file", metavar="FILE", help="read the value from a file")


def _get(args: argparse.Namespace, context: Context) -> None:
    result = context.requests.kv_get(
        key=key_text(args.key), stale=args.stale, seen=_min_revision(args, context)
    )
    terminal = context.terminal
    if context.as_json:
        context.show(result, _change_view)
        return
    if result.outcome == "stale":
        terminal.note(render.stale(result.age_s))
    assert result.entry is not None  # a missing key raises NotFound
    if terminal.is_terminal:
        terminal.draw(_value_view(result.entry))
    else:
        terminal.write_bytes(result.entry.value)


def _put(args: argparse.Namespace, context: Context) -> None:
    expected = None
    if args.verb == "cas":
        expected = args.revision
    elif args.create:
        expected = 0
    value = read_value(args, context)
    if args.verb == "put" and args.held:
        _put_held(args, context, value)
    else:
        key = key_text(args.key)
        result = _change(args, context.requests.kv_put, key=key, value=value, expected=expected)
        context.show(result, lambda _: _change_view(result, key))


def _put_held(args: argparse.Namespace, context: Context, value: bytes) -> None:
    """Set a key under a lock. Errors: Conflict if the lock is lost."""
    from muster.client.errors import Conflict
    from muster_protocol.store.commands import Put
    from muster_protocol.store.leases import is_live

    lease = context.environ.get("MUSTER_LEASE")
    key = key_text(args.key)
    if not lease:
        raise UsageError("--held works in a command that `muster lock` or `muster elect` runs")
    changes = (Put(key, value),)
    result = _change(args, context.requests.kv_transact, conditions=(is_live(lease),), then=changes)
    if not result.succeeded:
        raise Conflict(f"key {key!r} was not changed: the lock is lost")
    done = f"committed: {args.key} at revision {result.revision}{render.again(result.repeated)}"
    context.show(result, lambda _: [done])


def _delete(args: argparse.Namespace, context: Context) -> None:
    if (args.key is None) == (args.prefix is None):
        raise UsageError("muster kv del: give either KEY or --prefix PREFIX")
    if args.prefix is None:
        key = key_text(args.key)
        result = _change(args, context.requests.kv_delete, key=key, expected=args.revision)
        context.show(result, lambda _: _change_view(result, f"{key} removed"))
        return
    if args.revision is not None:
        raise UsageError("muster kv del: --revision works with a single key, not with --prefix")
    _delete_all(args, context)


def _delete_all(args: argparse.Namespace, context: Context) -> None:
    """Delete page by page. Each page is a change of its own, so if one fails, the keys of earlier
    pages stay deleted."""
    prefix = key_text(args.prefix)
    keys = 0
    repeated = False
    while True:
        result = _change(args, context.requests.kv_delete_prefix, prefix=prefix)
        keys += result.keys
        repeated = repeated or result.repeated
        args.again = None
        if not result.more:
            break
    context.show(replace(result, keys=keys, repeated=repeated), _deleted_view)


def _change(
    args: argparse.Namespace, send: Callable[P, R], *given: P.args, **fields: P.kwargs
) -> R:
    """Send a change. If the outcome is unknown, the hint says how to find it out."""
    from muster.client.errors import Unknown

    if args.again is not None:
        fields.update(_same_change(args.again))
    try:
        return send(*given, **fields)
    except Unknown as error:
        if not error.session:
            raise
        again = f"{error.session}:{error.request}:{error.since}"
        error.hint = f"to find out safely, repeat the command with --again {again}"
        raise


def _same_change(text: str) -> dict[str, Any]:
    match = _AGAIN.fullmatch(text)
    if match is None:
        raise UsageError(
            f"--again {text!r}: expected SESSION:REQUEST:SINCE, as `muster` printed it"
        )
    session, request, since = match.groups()
    return {"session": session, "request": int(request), "since": int(since)}


def _list(args: argparse.Namespace, context: Context) -> None:
    pages = _pages(args, context)
    if context.as_json:
        context.show(_joined(pages), lambda joined: _list_view([joined]))
    elif args.quiet:
        for number, page in enumerate(pages):
            if page.outcome == "stale" and not number:
                context.terminal.note(render.stale(page.age_s))
            context.terminal.write_names(row.key for row in page.entries)
    else:
        context.terminal.draw(_list_view(pages))


def _watch(args: argparse.Namespace, context: Context) -> None:

    watch(key_text(args.prefix), args.after, args.command, context)


def _pages(args: argparse.Namespace, context: Context) -> Iterator[KvListResult]:
    """The pages, one by one. Each page is a read of its own. `--limit 0` is no limit."""
    after = ""
    left = args.limit or COUNT_MAX
    while True:
        page = context.requests.kv_list(
            prefix=key_text(args.prefix),
            after=after,
            limit=min(left, LIST_KEYS_MAX),
            stale=args.stale,
            seen=_min_revision(args, context),
        )
        yield replace(page, entries=page.entries[:left])
        left -= len(page.entries)
        if left <= 0 or not page.more or not page.entries:
            return
        after = page.entries[-1].key


def _joined(pages: Iterator[KvListResult]) -> KvListResult:
    """One result with all keys. `revision` is that of the first page; the result may or may not
    contain later changes."""
    first = last = next(pages)
    entries = list(first.entries)
    for last in pages:
        entries += last.entries
    return replace(first, entries=entries, more=last.more)


# --- output ---------------------------------------------------------------------------------------


def _deleted_view(result: KvDeletedResult) -> list[Block]:
    """The number of keys that were removed."""
    keys = "key" if result.keys == 1 else "keys"
    done = f"{result.keys} {keys} removed at revision {result.revision}"
    return [f"{result.outcome}: {done}{again(result.repeated)}"]


def _change_view(result: KvResult, what: str = "") -> list[Block]:
    """The result of a change. `what` names the key, because the reply to a deletion does not."""
    return [f"{result.outcome}: {what} at revision {result.revision}{again(result.repeated)}"]


def _value_view(entry: KeyRow) -> list[Block]:
    """A value as text for a terminal. Elsewhere, `kv get` writes the bytes."""
    try:
        text = entry.value.decode()
    except UnicodeDecodeError:
        return [
            f"(binary value, {short_size(len(entry.value))}: redirect it to a file, or use --json)"
        ]
    return [line.expandtabs(8) for line in text.split("\n")] if text else [""]


def _list_view(pages: Iterable[KvListResult]) -> list[Block]:
    """Keys in order, with the beginning of each value. Each page is dropped after it was read,
    because all values may be too much to hold."""
    head: list[Block] = []
    rows: list[list[str]] = []
    has_more = False
    for page in pages:
        if page.outcome == "stale" and not head:
            head = [stale(page.age_s)]
        rows += (
            [row.key, str(row.revision), short_size(len(row.value)), preview(row.value)]
            for row in page.entries
        )
        has_more = page.more
    if not rows:
        return [*head, "no keys"]
    table = Table(["KEY", "REVISION", "SIZE", "VALUE"], rows, right=("REVISION", "SIZE"))
    return [*head, table, *(["... there are more keys: raise --limit"] if has_more else [])]


KV = Command(run, EXAMPLES, arguments)


# --- key watch ------------------------------------------------------------------------------------
# `muster kv watch`: shows changes of keys as they happen, or runs a command for each.


def watch(prefix: str, after: int | None, command: list[str], context: Context) -> None:
    """Watch until Ctrl-C. Errors: ChangesForgotten; LocalError if the command cannot start."""
    from muster.control.cli.follow import await_daemon, run_for

    if command:
        await_daemon(context)
    for change in context.client.kv.watch(prefix, after=after):
        if command and "\0" in change.key:
            context.terminal.note(f"{change.key!r} is skipped: MUSTER_KEY cannot hold a zero byte")
        elif command:
            value = change.entry.value if change.entry is not None else b""
            variables = {
                "MUSTER_REVISION": str(change.revision),
                "MUSTER_CHANGE": "delete" if change.entry is None else "put",
            }
            run_for(command, change.key, value, variables, context)
        else:
            context.show_item(change, _view)


def _view(change: KeyChange) -> list[Block]:
    if change.entry is None:
        return [f"{change.revision}  {change.key} is deleted"]
    return [f"{change.revision}  {change.key} = {preview(change.entry.value)}"]
