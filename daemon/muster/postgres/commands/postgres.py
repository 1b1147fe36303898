"""`muster postgres`: its arguments. The modules beside this one do the work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from muster.control.cli.context import Command, Context
from muster.control.cli.parser import Parser, Verbs, count, seconds
from muster.health.commands.moments import moment
from muster.scheduler.commands.option_values import names, port_number
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

EXAMPLES = """
muster postgres create db --proxy        # three servers under Patroni, behind one URL
muster postgres add db shop --for web    # web gets the secret database-url
muster postgres load db shop shop.dump   # all of a dump, or nothing
muster postgres archive db --to s3://backups/muster
muster postgres restore db shop --at 14:02 --as shop_then
muster postgres status
muster postgres psql db -- shop
muster postgres ctl db -- edit-config --pg work_mem=16MB --force
"""

HELP = """
A database is a program: muster logs, restart, stop, rm and export work with its name, and muster
backup contains it. For a guide, see docs/programs/postgresql.md.
"""

PERIOD_MAX_S = 3_650 * 86_400
"""This is `archives.KEEP_DAYS_MAX`, whose module the help need not load."""

KEYS = "The keys of a bucket come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    verbs = Verbs(parser)

    def verb(word: str, summary: str) -> Parser:
        added = verbs.add(word, summary)
        added.add_argument("name", metavar="NAME", help="the name of the database's program")
        return added

    _create_arguments(verb("create", "run PostgreSQL on three hosts, or change its options"))
    _add_arguments(verb("add", "create a database and its user, and give programs the URL"))
    load = verb("load", "load a dump of pg_dump into a database, in one transaction")
    load.add_argument("database", metavar="DATABASE", help="one that muster postgres add has made")
    load.add_argument(
        "file", metavar="FILE", help="plain, custom or tar, also compressed; -: stdin"
    )
    _archive_arguments(
        verb("archive", "keep base backups and WAL in a repository, with pgBackRest")
    )
    _restore_arguments(verb("restore", "bring one database back as of a time, or all of them"))
    status = verbs.add("status", "show the servers; exit with 1 if a database cannot commit")
    status.add_argument("name", metavar="NAME", nargs="?", help="only this one")
    psql = verb("psql", "run psql on the primary, as the superuser")
    psql.add_command(late_options=(), help="the arguments of psql")
    verb("ctl", "run patronictl").add_command(late_options=(), help="the arguments of patronictl")
    verb("switchover", "make the synchronous standby the primary")
    replace = verb("replace", "move a server to another host, also from a dead one")
    replace.add_argument("old", metavar="OLD", help="the host that gives up its server")
    replace.add_argument("new", metavar="NEW", help="the host that gets a clone")
    recover = verb("recover", "choose the data to go on with, at the risk of losing commits")
    source = recover.add_mutually_exclusive_group(required=True)
    source.add_argument("--from", dest="node", metavar="NODE", help="the data of this host")
    source.add_argument("--empty", action="store_true", help="start again without any data")
    recover.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _create_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--proxy",
        action="store_true",
        help="run HAProxy on all hosts, so that one plain URL follows the primary",
    )
    several = {"type": names, "action": "extend"}
    options: dict[str, tuple[str, str, dict[str, Any]]] = {
        "address": ("A/P", "floating IP that follows the primary", {}),
        "on": ("NODE,...", "its hosts (default: three that have all it needs)", several),
        "allow": ("NETWORK", "also accept clients from here (repeatable)", {"action": "append"}),
        "port": ("PORT", "port of PostgreSQL (default: 5432)", {"type": port_number}),
        "patroni-port": ("PORT", "port of Patroni's API (default: 8008)", {"type": port_number}),
        "proxy-port": (
            "PORT",
            "port of the proxies (default: 1000 above that of PostgreSQL)",
            {"type": port_number},
        ),
        "pg-version": (
            "N",
            "major version (default: the newest in a host's /usr/lib/postgresql)",
            {"type": count},
        ),
        "data": ("DIR", "its directory (default: /var/lib/postgresql/muster/NAME)", {}),
        "user": ("U", "run as this user (default: postgres)", {}),
    }
    for key, (metavar, text, more) in options.items():
        parser.add_argument(f"--{key}", metavar=metavar, help=text, **more)
    parser.add_argument(
        "--replace", action="store_true", help="change these options, and keep the others"
    )


def _add_arguments(parser: Parser) -> None:
    parser.add_argument("database", metavar="DATABASE", help="the name of it and of its owner")
    parser.add_argument(
        "--for",
        dest="programs",
        metavar="PROGRAM",
        action="append",
        default=[],
        help="a program or a compose project, which need not exist yet (repeatable)",
    )
    parser.add_argument("--secret", help="name of the secret (default: database-url)")
    parser.add_argument(
        "--replace", action="store_true", help="also if that secret has another database's URL"
    )
    parser.add_argument(
        "--direct", action="store_true", help="give the URL of the servers, and not of the proxies"
    )
    parser.add_argument(
        "--locale", metavar="TAG", help="sort text as in this ICU locale (default: by code point)"
    )
    parser.add_argument(
        "--new-password",
        action="store_true",
        help="replace the password, and restart all programs that have this database",
    )


def _archive_arguments(parser: Parser) -> None:
    parser.epilog = f"{KEYS} Repeat the command to change options, or to take a base backup now."
    parser.add_argument(
        "--to", metavar="REPOSITORY", help="s3://BUCKET/PATH, or a directory that all hosts mount"
    )
    parser.add_argument(
        "--keep", metavar="AGE", type=_period, help="how far back it can restore (default: 7d)"
    )
    parser.add_argument(
        "--every", metavar="TIME", type=_period, help="interval of base backups (default: 1d)"
    )
    _repository_arguments(parser, "it is written if it does not exist (default: NAME.passphrase)")
    parser.add_argument(
        "--replace",
        action="store_true",
        help="replace another repository, archive or archive_command",
    )
    parser.add_argument("--off", action="store_true", help="stop archiving, and delete nothing")


def _period(text: str) -> float:
    return seconds(text, longest_s=PERIOD_MAX_S)


def _restore_arguments(parser: Parser) -> None:
    parser.epilog = KEYS
    parser.add_argument(
        "database", metavar="DATABASE", nargs="?", help="without it, all databases are replaced"
    )
    parser.add_argument(
        "--at", metavar="TIME", type=moment, help="such as 10m, 14:02 or '2026-11-29 03:00 +0100'"
    )
    parser.add_argument(
        "--as", dest="copy", metavar="NEW", help="the name of the restored database"
    )
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "--backup", metavar="DIR", help="from the newest muster backup there, up to --at"
    )
    source.add_argument(
        "--from", dest="source", metavar="REPOSITORY", help="another archive than its own"
    )
    _repository_arguments(parser, "for --from")
    parser.add_argument("--stanza", help="for --from, if it has several archives of this name")
    parser.add_argument("--yes", action="store_true", help="replace all without a confirmation")


def _repository_arguments(parser: Parser, passphrase: str) -> None:
    parser.add_argument(
        "--passphrase-file", metavar="FILE", help=f"the repository's passphrase; {passphrase}"
    )
    parser.add_argument("--endpoint", metavar="URL", help="the S3 server (default: Amazon's)")
    parser.add_argument("--region", help="the bucket's region (default: us-east-1)")
    parser.add_argument("--ca-file", metavar="FILE", help="the CA of a private S3 server")


def _run(args: argparse.Namespace, context: Context) -> int:
    from muster.postgres.commands import (
        applications,
        archiving,
        creating,
        loading,
        operating,
        restoring,
        switching,
    )

    if args.name == "":
        raise UsageError("the name of the database is empty")
    verbs = {
        "create": creating.create,
        "replace": creating.replace_host,
        "add": applications.add,
        "load": loading.load,
        "archive": archiving.archive,
        "restore": restoring.restore,
        "status": operating.status,
        "psql": operating.attach,
        "ctl": operating.attach,
        "switchover": switching.switchover,
        "recover": operating.recover,
    }
    return verbs[args.verb](args, context)


POSTGRES = Command(_run, EXAMPLES, _arguments)
