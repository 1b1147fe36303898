"""`muster access`, `muster token` and `muster whoami`."""

from __future__ import annotations

import argparse
import re
import time
from typing import TYPE_CHECKING, Final, Literal

from msgspec.structs import replace

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs, seconds
from muster.control.cli.render import Block, Styled, Table
from muster_protocol.access.rights import GRANTS_MAX, ROLES
from muster_protocol.errors import UsageError
from muster_protocol.limits import TOKEN_LIFETIME_S, TOKEN_LIFETIME_S_MAX

if TYPE_CHECKING:
    from muster_protocol.control.access import AccessResult, WhoamiResult

ROLES_HELP: Final = """
Each role includes those before it. view: status, programs and events. use: keys, locks, shared
data, agents and queues. deploy: programs and their output. admin: everything. The pattern 'shop'
covers that name and all below it, such as shop/anna; 'shop*' covers all names that begin so.
docs/operating/roles-and-tokens.md shows more.
"""


def _lifetime_s(text: str) -> float:
    """Elsewhere a bare number means seconds, but here users mean days."""
    if text[-1:].isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} needs a unit, as in 90d or 12h")
    return seconds(text, longest_s=TOKEN_LIFETIME_S_MAX)


def _add_only(parser: Parser, text: str = "only for these names; repeatable") -> None:
    parser.add_argument("--only", action="append", default=[], metavar="PATTERN", help=text)


def _only(args: argparse.Namespace) -> list[str]:
    """The patterns of `--only`. Errors: UsageError if there are too many."""
    patterns = list(dict.fromkeys(args.only))
    if len(patterns) > GRANTS_MAX:
        fix = "join some, as in 'shop*'"
        raise UsageError(f"--only takes at most {GRANTS_MAX} patterns, not {len(patterns)}: {fix}")
    return patterns


def _day(wall: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(wall))


def _end(expires: float | None) -> str:
    if expires is None:
        return "-"
    return _day(expires) if expires > time.time() else Styled(f"{_day(expires)} (expired)", "bad")


# --- muster access --------------------------------------------------------------------------------

ACCESS_EXAMPLES = """
muster access grant view --group staff
muster access grant use --user postgres --only 'pg*'
muster access revoke --user postgres      # all of its grants
muster access list                        # users, groups, tokens and programs
"""


def _access_arguments(parser: Parser) -> None:
    verbs = Verbs(parser, required=False)
    grant = verbs.add("grant", "grant a role to a user or group on all hosts")
    grant.add_argument("role", choices=ROLES, metavar="ROLE", help=", ".join(ROLES))
    _add_account(grant)
    _add_only(grant)
    grant.epilog = ROLES_HELP
    revoke = verbs.add("revoke", "revoke roles from a user or group")
    revoke.add_argument(
        "role", nargs="?", choices=ROLES, metavar="ROLE", help="only grants of this role"
    )
    _add_account(revoke)
    _add_only(revoke, "only grants with this pattern; repeatable")
    verbs.add("list", "list all granted roles (permissions)")
    parser.epilog = ROLES_HELP


def _add_account(parser: Parser) -> None:
    account = parser.add_mutually_exclusive_group(required=True)
    account.add_argument("--user", metavar="NAME", help="a user of the hosts")
    account.add_argument("--group", metavar="NAME", help="a group of the hosts")


def _access(args: argparse.Namespace, context: Context) -> int:
    if args.verb not in ("grant", "revoke"):
        context.show(context.client.admin.list_access(), _access_view)
        return Exit.OK
    change = context.client.admin.grant if args.verb == "grant" else context.client.admin.revoke
    name = args.group if args.user is None else args.user
    kind: Literal["user", "group"] = "group" if args.user is None else "user"
    context.show(change(name, role=args.role, kind=kind, only=_only(args)), render.done)
    return Exit.OK


def _access_view(result: AccessResult) -> list[Block]:
    rows = [
        [row.kind, row.name, ", ".join(row.grants), _end(row.expires), row.by or "-"]
        for row in result.entries
    ]
    table = Table(["KIND", "NAME", "GRANTS", "EXPIRES", "BY"], rows)
    note = f"Root is admin. The role of the socket's group on this host is {result.control_role}."
    return [table, "", note] if rows else ["There are no grants.", note]


ACCESS = Command(_access, ACCESS_EXAMPLES, _access_arguments)


# --- muster token ---------------------------------------------------------------------------------

TOKEN_EXAMPLES = """
muster token create ci --role deploy --only 'shop*' --expires 90d   # prints the token, once
muster token list
muster token revoke ci      # its open connections end within 5 s
"""  # noqa: S105 (no secret)


def _token_arguments(parser: Parser) -> None:
    verbs = Verbs(parser, required=False)
    create = verbs.add("create", "create an API token, and print it")
    create.add_argument("name", metavar="NAME", help="the log and the history show it")
    create.add_argument(
        "--role",
        default="view",
        choices=ROLES,
        metavar="ROLE",
        help=f"{', '.join(ROLES)} (default: view)",
    )
    _add_only(create)
    create.add_argument(
        "--expires",
        type=_lifetime_s,
        default=TOKEN_LIFETIME_S,
        metavar="TIME",
        help="its lifetime, such as 12h (default: 90d)",
    )
    create.epilog = ROLES_HELP
    verbs.add("list", "list the tokens, without their secrets")
    revoke = verbs.add("revoke", "revoke a token")
    revoke.add_argument("name", metavar="NAME", help="its name in muster token list")
    reset = verbs.add("reset", "revoke all tokens and rotate the API's CA, after a compromise")
    reset.add_argument("--yes", action="store_true", help="do not ask")


def _token(args: argparse.Namespace, context: Context) -> int:
    from muster_protocol.programs.records import NAME

    if args.verb in ("create", "revoke") and re.match(NAME, args.name) is None:
        rule = "use up to 63 letters, digits, and . _ @ -, with a letter or a digit first"
        raise UsageError(f"{args.name!r} is no name for a token: {rule}")
    if args.verb == "create":
        created = context.client.admin.create_token(
            args.name, args.role, only=_only(args), expires_in_s=args.expires
        )
        if context.as_json:
            context.show(created, lambda _: [])
        else:
            context.terminal.write_bytes(f"{created.token}\n".encode())  # never wrapped
            has = f"has {', '.join(created.grants)} until {_day(created.expires)}"
            context.terminal.note(f"the token {args.name} {has}. It is not shown again")
    elif args.verb == "revoke":
        context.show(context.client.admin.revoke_token(args.name), render.done)
    elif args.verb == "reset":
        question = "All tokens end, and programs with --may need a restart. Go on?"
        if not (args.yes or context.is_confirmed(question)):
            return Exit.FAILED
        context.show(context.client.admin.reset_tokens(), render.done)
    else:
        result = context.client.admin.list_access()
        tokens = [row for row in result.entries if row.kind == "token"]
        context.show(replace(result, entries=tokens), _tokens_view)
    return Exit.OK


def _tokens_view(result: AccessResult) -> list[Block]:
    rows = [
        [row.name, ", ".join(row.grants), _end(row.expires), _day(row.wall), row.by]
        for row in result.entries
    ]
    headings = ["NAME", "GRANTS", "EXPIRES", "CREATED", "BY"]
    return [Table(headings, rows)] if rows else ["There are no tokens: muster token create --help"]


TOKEN = Command(_token, TOKEN_EXAMPLES, _token_arguments)


# --- muster whoami --------------------------------------------------------------------------------

WHOAMI_EXAMPLES = """
muster whoami
MUSTER_TOKEN_FILE=ci.token muster whoami
"""


def _whoami(_args: argparse.Namespace, context: Context) -> int:
    context.show(context.client.admin.whoami(), _whoami_view)
    return Exit.OK


def _whoami_view(result: WhoamiResult) -> list[Block]:
    until = "" if result.expires is None else f", until {_day(result.expires)}"
    return [f"{result.kind} {result.name} on {result.node}: {', '.join(result.grants)}{until}"]


WHOAMI = Command(_whoami, WHOAMI_EXAMPLES)
