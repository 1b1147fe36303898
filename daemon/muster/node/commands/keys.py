"""`muster keys`: the cluster secret.

An operator replaces a secret without an interruption in three steps: `add` a new one, `use` it, and
`remove` the old one. Each step must be complete on all hosts before the next one, or members are
isolated. `status` shows whether it is. `use` and `remove` ask the daemon the same before they
change the configured file. If the user names a file, they change it without asking.
"""

from __future__ import annotations

import os
import stat
import sys
import time
from typing import TYPE_CHECKING, Final

import msgspec

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs
from muster.control.cli.render import Block, Styled, Table
from muster_protocol.errors import ConfigError, IdentityError, UsageError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable

    from muster_protocol.base.crypto.keyring import Keyring
    from muster_protocol.control.methods import KeyStatusResult

EXAMPLES = """
muster keys generate /etc/muster/secret     # once; copy it to every host, mode 0600
muster keys generate - | ssh root@web2 'umask 077; cat > /etc/muster/secret'
muster keys list                            # ids of the secrets that the daemon uses
muster keys add                             # add a second secret; nodes accept both
muster keys use 5e0c11                      # send with this one from now on
muster keys remove 8d21aa                   # stop accepting the old one
muster keys use other                       # with two secrets: the one not in use
muster keys status                          # which members hold and use which
"""

EARLY: Final = "first finish the previous step (see muster keys status), or use --force"

GOSSIP_WAIT_S: Final = 5.0
"""The daemon hears of another member's reload by gossip, so a difference must last so long."""

RESEAL_WAIT_S: Final = 60.0
"""After a change of the secret, the leader encrypts the secret files again. It checks them every
5 s, and an election may come first."""

POLL_INTERVAL_S: Final = 0.2

OTHER: Final = "other"
"""The word for "the secret that is not in use", in place of an id. Ids are hexadecimal, so none can
be this word."""


class KeyId(msgspec.Struct, frozen=True, kw_only=True):
    """The id of one secret. `primary`: whether nodes use it for sending."""

    id: str
    primary: bool


class KeysResult(msgspec.Struct, frozen=True, kw_only=True):
    """The ids of the secrets in a file."""

    schema: str = "muster.keys/1"
    file: str
    label: str
    keys: list[KeyId]


def arguments(parser: Parser) -> None:
    verbs = Verbs(parser)
    generate = verbs.add("generate", "generate a cluster secret")
    generate.add_argument(
        "file", metavar="FILE", help="the new file, with mode 0600; - writes to standard output"
    )
    listing = verbs.add(
        "list", "list the ids of the secrets in a file, never the secrets themselves"
    )
    listing.add_argument("file", nargs="?", metavar="FILE", help="default: the configured one")
    listing.add_argument(
        "--label", metavar="LABEL", help="the cluster's label, from which the ids are derived"
    )
    add = verbs.add("add", "add a new secret to a file, to begin a rotation")
    use = verbs.add("use", "activate a secret in a file, so that nodes send with it")
    remove = verbs.add("remove", "remove a secret from a file, to finish a rotation")
    for verb in (use, remove):
        verb.add_argument(
            "id",
            metavar="ID",
            help="id from `muster keys list`; if there are two, `other` names the one not in use",
        )
    for verb in (add, use, remove):
        verb.add_argument("file", nargs="?", metavar="FILE", help="default: the configured one")
        verb.add_argument("--label", metavar="LABEL", help="the cluster's label")
    status = verbs.add("status", "show which members hold and use which secret (asks the daemon)")
    status.set_defaults(file=None, label=None)
    for verb in (use, remove):
        verb.add_argument(
            "--force", action="store_true", help="do not check first whether all members are ready"
        )
    for verb in (generate, listing, add, use, remove, status):
        verb.add_argument(
            "--config",
            metavar="FILE",
            help="configuration file that names the secret file and the label",
        )


def run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "status":
        return _status(args, context)
    {"generate": _generate, "list": _list}.get(args.verb, _change)(args, context)
    return 0


def _generate(args: argparse.Namespace, context: Context) -> None:
    from muster.base.config.secret_file import write_secret_file
    from muster.base.world import SystemEntropy
    from muster_protocol.base.crypto.keyring import SECRET_BYTES, format_secrets

    secret = SystemEntropy().token_bytes(SECRET_BYTES)
    text = format_secrets([secret], comment="muster cluster secret: the same file on every host")
    if args.file == "-":
        _narrow_output()
        context.terminal.write_data(text)
        return
    write_secret_file(args.file, text)
    context.terminal.note(f"created {args.file}; copy it to every host, mode 0600")


def _narrow_output() -> None:
    """If standard output is a file, close it to other users before a secret is written to it. The
    shell creates the file of `> file` with all rights that the umask allows.

    Errors: IdentityError if that fails.
    """
    try:
        descriptor = sys.stdout.fileno()
    except (OSError, ValueError):
        return  # standard output is no file: another program calls this function
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        try:
            os.fchmod(descriptor, 0o600)
        except OSError as error:
            raise IdentityError("cannot protect the output file from other users") from error


def _list(args: argparse.Namespace, context: Context) -> None:
    file, ring = _ring(args, context)
    _show(file, ring, context)


def _change(args: argparse.Namespace, context: Context) -> None:
    from muster.base.config.secret_file import lock_secret_file, replace_secret_file
    from muster.base.world import SystemEntropy
    from muster_protocol.base.crypto.keyring import SECRET_BYTES, format_secrets

    file, ring = _ring(args, context)
    if args.verb == "add":
        changed = ring.install(SystemEntropy().token_bytes(SECRET_BYTES))
    elif args.verb == "use":
        changed = ring.use(_named(args, ring))
    else:
        changed = ring.remove(_named(args, ring))
    if args.verb != "add" and args.file is None and not args.force:
        _check_not_early(args.verb, _named(args, ring), ring.ids, context)
    secrets = [key.secret for key in changed.keys]
    comment = "muster cluster secrets, the one in use first: the same file on every host"
    with lock_secret_file(file):
        if _ring(args, context)[1].ids != ring.ids:
            raise UsageError(
                f"another process changed {file} at the same time: check it, and try again"
            )
        replace_secret_file(file, format_secrets(secrets, comment=comment))
    _show(file, changed, context)
    old = _named(args, ring) if args.verb == "remove" else ring.primary.id
    when = "the other hosts lose it, too" if args.verb == "remove" else "you remove it"
    context.terminal.note(
        f"backups that were made with the secret {old} need it for their secret files and tokens: "
        f"save a copy before {when}, and keep it as long as these backups"
    )
    context.terminal.note(
        "next: copy the file to every host, reload or restart every daemon, check with "
        "muster keys status"
    )


def _named(args: argparse.Namespace, ring: Keyring) -> str:
    """The id that the user gave. Errors: UsageError for `other`, unless there are two secrets."""
    if args.id != OTHER:
        return str(args.id)
    if len(ring.keys) != 2:
        raise UsageError(
            f"`other` works only with two secrets, and this file has {len(ring.keys)}: name the id"
        )
    return ring.ids[1]


def _settled(
    context: Context, is_ready: Callable[[KeyStatusResult], bool], wait_s: float
) -> KeyStatusResult:
    """The members' secrets, as soon as they are ready, or after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while not is_ready(members := context.client.admin.keys()) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)  # the daemon has no request that waits for such a change
    return members


def _check_not_early(verb: str, key: str, local_ids: tuple[str, ...], context: Context) -> None:
    """Errors: Conflict if the change would do harm."""

    def are_members_ready(members: KeyStatusResult) -> bool:
        return not why_early(verb, key, local_ids, msgspec.structs.replace(members, files=[]))

    members = _settled(context, are_members_ready, GOSSIP_WAIT_S)
    if verb == "remove" and key in members.files and are_members_ready(members):
        members = _settled(context, lambda members: key not in members.files, RESEAL_WAIT_S)
    if reason := why_early(verb, key, local_ids, members):
        from muster.client.errors import Conflict

        raise Conflict(reason, hint=EARLY)


def why_early(verb: str, key: str, local_ids: tuple[str, ...], members: KeyStatusResult) -> str:
    """Name, in one line, a member that the change would isolate, or what it would make unreadable;
    "" if it harms nobody. `local_ids`: the ids of the secrets in this host's file."""
    for ring in members.members:
        ids = ring.ids or []
        if ring.node == members.node and tuple(ids) != local_ids:
            return (
                f"this node, {ring.name}, does not use the current file yet: reload or "
                "restart its daemon"
            )
        if verb == "use" and key not in ids:
            return f"{ring.name} ({ring.state}) does not accept {key}"
        if verb == "remove" and (not ids or ids[0] == key):
            return f"{ring.name} ({ring.state}) still sends with {key}"
        if verb == "remove" and local_ids[0] not in ids:
            return f"{ring.name} ({ring.state}) does not accept {local_ids[0]}"
    if verb == "remove" and key in members.files:
        return f"secret files of programs are still sealed with {key}"
    return ""


def _show(file: str, ring: Keyring, context: Context) -> None:
    keys = [KeyId(id=key.id, primary=key is ring.primary) for key in ring.keys]
    context.show(KeysResult(file=file, label=ring.label, keys=keys), _keys_view)


def _status(args: argparse.Namespace, context: Context) -> int:
    """Show the members' secrets. Returns 1 if a step is not complete everywhere: the members
    differ, or this node does not use its current file."""
    result = _settled(context, lambda members: members.alike, GOSSIP_WAIT_S)
    context.show(result, _status_view)
    behind = _behind_its_file(args, context, result)
    if behind:
        context.terminal.note(behind)
    return Exit.OK if result.alike and not behind else Exit.FAILED


def _behind_its_file(args: argparse.Namespace, context: Context, result: KeyStatusResult) -> str:
    """Advice if this host's daemon does not use the current secret file. "" if it does, or if this
    user may not read the file."""
    if context.names_socket and args.config is None:
        return ""  # that daemon may have another configuration than this host's
    try:
        file, ring = _ring(args, context)
    except (ConfigError, IdentityError, UsageError):
        return ""  # a user who may ask the daemon need not be allowed to read its secret
    mine = next((row for row in result.members if row.node == result.node), None)
    if mine is None or mine.ids is None or tuple(mine.ids) == ring.ids:
        return ""
    return f"{mine.name} does not use the current {file} yet: reload or restart its daemon"


def _ring(args: argparse.Namespace, context: Context) -> tuple[str, Keyring]:
    """The secret file, and its secrets. Errors: UsageError, ConfigError, IdentityError."""
    from muster.base.config.load import ConfigHost, load_config
    from muster.base.config.secret_file import read_secret_file
    from muster_protocol.base.crypto.keyring import Keyring

    file = args.file
    label = args.label
    if file is None or label is None:
        host = ConfigHost(context.environ, os.geteuid(), os.uname().nodename)
        cluster = load_config(args.config, host=host).config.cluster
        file = file or cluster.secret_file
        label = label or cluster.label
    if not file:
        raise UsageError("no secret file is configured: name the file")
    secrets = read_secret_file(file, environ=context.environ, uid=os.geteuid())
    return file, Keyring(secrets, label=label)


# --- output ---------------------------------------------------------------------------------------


def _status_view(result: KeyStatusResult) -> list[Block]:
    """Which members hold which secret; the one in use is first."""
    rows = [
        [row.name, row.state, row.ids[0] if row.ids else "?", ", ".join((row.ids or [])[1:]) or "-"]
        for row in result.members
    ]
    table = Table(["NAME", "STATE", "USES", "ACCEPTS TOO"], rows)
    if result.alike:
        return [table, Styled("all members hold and use the same secrets", "good")]
    return [table, Styled("the members differ: complete this step on every node", "warn")]


def _keys_view(result: KeysResult) -> list[Block]:
    """Key ids; the secrets themselves are never shown."""
    rows = [[key.id, "primary" if key.primary else ""] for key in result.keys]
    return [f"{result.file}, label {result.label}", Table(["KEY", "USE"], rows)]


KEYS = Command(run, EXAMPLES, arguments)
