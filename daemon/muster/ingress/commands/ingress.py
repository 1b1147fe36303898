"""`muster ingress`: declares the program that serves all routes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Misused, Parser, Verbs, seconds
from muster.scheduler.commands.option_values import names, port_number
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster_protocol.programs.ingress import Settings

EXAMPLES = """
muster ingress enable --address 192.0.2.80/24 --email ops@example.org   # Let's Encrypt
muster ingress enable --address 192.0.2.80/24 --internal '*'            # its own CA
muster ingress ca > root.pem                                            # for clients to trust
"""

HELP = """
The ingress is an ordinary program: muster logs, move, stop and rm work with the name `ingress`.
By using ACME, you accept the CA's terms. For a guide, see docs/programs/routes.md.
"""


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    verbs = Verbs(parser)
    enable = verbs.add("enable", "run the ingress, or change its options")
    verbs.add("ca", "print the root certificate of the ingress's own CA")
    options: dict[str, tuple[str, str, dict[str, Any]]] = {
        "address": ("A/P", "floating IP to which the host names point", {}),
        "listen": ("IP", "without a floating IP: listen on this address of the host", {}),
        "on": ("NODE,...", "run only on these hosts", {"type": names, "action": "extend"}),
        "email": ("ADDRESS", "contact address of the ACME account", {}),
        "acme": ("URL", "directory of an ACME server (default: Let's Encrypt)", {}),
        "acme-root": ("FILE", "trust this CA for the connection to the ACME server", {}),
        "internal": (
            "PATTERN",
            "use the ingress's own CA for a name, for '*.DOMAIN', or for '*'",
            {"type": str.lower, "action": "append"},
        ),
        "certificate": (
            "CHAIN[,KEY]",
            "serve this certificate, from one or more PEM files, for the names in it",
            {"action": "append"},
        ),
        "wait": ("T", "how long a request waits for a backend (default: 2m)", {"type": seconds}),
        "http-port": ("PORT", "port for HTTP (default: 80)", {"type": port_number}),
        "https-port": ("PORT", "port for HTTPS (default: 443)", {"type": port_number}),
        "user": ("U", "run as this user (default: muster-ingress)", {}),
        "data": ("DIR", "volume for the certificates (default: /var/lib/muster-ingress)", {}),
    }
    for key, (metavar, text, more) in options.items():
        enable.add_argument(f"--{key}", metavar=metavar, help=text, **more)
    enable.add_argument(
        "--replace", action="store_true", help="restart the ingress with only these options"
    )


def _run(args: argparse.Namespace, context: Context) -> int:
    return _enable(args, context) if args.verb == "enable" else _print_root(context)


def _enable(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import Conflict
    from muster.scheduler.commands import retries
    from muster.scheduler.commands.run import await_start
    from muster_protocol.programs import ingress

    fields = _declared(args, context)
    context.require("programs.put")
    rows = context.client.programs.list().programs
    before = next((row.program for row in rows if row.name == ingress.NAME), None)
    if before is not None and not ingress.is_ingress(before.task):
        reason = "the ingress needs the name `ingress`, which another program has"
        raise Conflict(reason, "declare that program under another name")
    changes = retries.put(context, replace=True, dry_run=True, **fields).changes
    if changes and not args.replace:
        hint = "muster export ingress shows them; repeat those that you want, and add --replace"
        raise Conflict("the ingress has other options", hint)
    result = retries.put(context, replace=True, **fields)
    code = await_start(context, ingress.NAME, fields["program"].task, number=result.number)
    if before is None:
        context.terminal.note("publish a program with --route NAME:PORT, or `route` in a file")
    return code


def _declared(args: argparse.Namespace, context: Context) -> dict[str, Any]:
    """The parameters of `programs.put`. Errors: UsageError."""
    from muster.ingress.commands import pem_files
    from muster_protocol.programs import ingress

    settings = _settings(args)
    chains = pem_files.served_chains(args.certificate or (), context.terminal.note)
    secrets = {f"certificate-{number}.pem": each for number, each in enumerate(chains, start=1)}
    program = ingress.declaration(
        settings,
        address=args.address or "",
        user=args.user or ingress.USER,
        volume=args.data or ingress.VOLUME,
        acme_root=pem_files.roots(args.acme_root) if args.acme_root else b"",
        on=tuple(args.on or ()),
    )
    return {"name": ingress.NAME, "program": program, "secrets": secrets}


def _settings(args: argparse.Namespace) -> Settings:
    from muster_protocol.programs import ingress

    if bool(args.address) == bool(args.listen):
        hint = "muster ingress enable --address 192.0.2.80/24"
        raise Misused("name a floating IP with --address, or a fixed one with --listen", hint)
    if args.acme_root and not args.acme:
        raise UsageError("--acme-root is for your own ACME server: name that with --acme")
    if args.wait and not 1 <= args.wait <= 3_600:
        raise UsageError("--wait is between 1s and 1h")
    given = {key: getattr(args, key) for key in ("http_port", "https_port", "acme", "email")}
    settings = ingress.Settings(
        listen=args.listen or args.address.partition("/")[0],
        internal=tuple(args.internal or ()),
        **{key: value for key, value in {**given, "wait_s": args.wait}.items() if value},
    )
    ingress.check_settings(settings)
    return settings


def _print_root(context: Context) -> int:
    from muster.client.errors import NotFound

    result = context.client.admin.routes()
    if not result.root:
        raise NotFound("the ingress has not reported its CA yet", "muster ps ingress")
    context.show(result, lambda _: result.root.splitlines())
    return Exit.OK


INGRESS = Command(_run, EXAMPLES, _arguments)
