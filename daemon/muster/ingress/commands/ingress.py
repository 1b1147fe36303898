"""`muster ingress`: declares the program that serves all routes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Misused, Parser, Verbs, seconds, size
from muster.scheduler.commands.option_values import (
    names,
    networks,
    port_number,
    redirect,
    redirects,
)
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from muster_protocol.programs.access_log import Limits
    from muster_protocol.programs.ingress import Settings
    from muster_protocol.programs.records import Program

EXAMPLES = """
muster ingress enable --address 192.0.2.80/24 --email ops@example.org   # Let's Encrypt
muster ingress enable --address 192.0.2.80/24 --internal '*'            # its own CA
muster ingress enable --everywhere --email ops@example.org              # on every host
muster ingress ca > root.pem                                            # for clients to trust
"""

HELP = """
The ingress is an ordinary program: muster logs, move, stop and rm work with the name `ingress`.
With --everywhere, it only orders the certificates, and the program `ingress-front` serves.
By using ACME, you accept the CA's terms. For a guide, see docs/programs/routes.md.
"""


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    verbs = Verbs(parser)
    enable = verbs.add("enable", "run the ingress, or change its options")
    verbs.add("ca", "print the root certificate of the ingress's own CA")
    verbs.add("retry", "with --everywhere: order the missing certificates now")
    enable.add_argument(
        "--everywhere",
        action="store_true",
        help="serve on each host, behind several DNS records, a load balancer or --address",
    )
    enable.add_argument(
        "--access-log", action="store_true", help="log each request, for muster requests"
    )
    options: dict[str, tuple[str, str, dict[str, Any]]] = {
        "address": (
            "A/P",
            "floating IP to which the host names point; repeat it for IPv4 and IPv6 together",
            {"action": "append"},
        ),
        "listen": (
            "IP",
            (
                "without a floating IP: listen on this address of the host. With --everywhere, the "
                "default is all addresses, and `cluster` is the one that a host has in the cluster"
            ),
            {},
        ),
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
        "trusted-proxy": (
            "NET,...",
            "believe the X-Forwarded-For of these HTTP proxies, such as a CDN",
            {"type": networks, "action": "extend"},
        ),
        "tcp-balancer": (
            "NET,...",
            "these load balancers hide their clients' addresses, so no --allow-from admits them",
            {"type": networks, "action": "extend"},
        ),
        "redirect": (
            "NAME=TARGET",
            "redirect a host name that belongs to no program",
            {"type": redirect, "action": "append"},
        ),
        "drain": (
            "T",
            (
                "with --everywhere: how long a host fails its health path before it stops "
                "(default: 10s)"
            ),
            {"type": seconds},
        ),
        "wait": ("T", "how long a request waits for a backend (default: 2m)", {"type": seconds}),
        "access-log-keep": ("AGE", "how long requests are kept (default: 7d)", {"type": _age}),
        "access-log-size": ("SIZE", "the most that a host keeps (default: 2G)", {"type": size}),
        "http-port": ("PORT", "port for HTTP (default: 80)", {"type": port_number}),
        "https-port": ("PORT", "port for HTTPS (default: 443)", {"type": port_number}),
        "user": ("U", "run as this user (default: muster-ingress)", {}),
        "data": ("DIR", "volume for the certificates (default: /var/lib/muster-ingress)", {}),
    }
    for key, (metavar, text, more) in options.items():
        enable.add_argument(f"--{key}", metavar=metavar, help=text, **more)
    enable.add_argument(
        "--replace", action="store_true", help="change the ingress to only these options"
    )


def _age(text: str) -> float:
    from muster_protocol.programs.access_log import KEEP_MAX_S

    return seconds(text, longest_s=KEEP_MAX_S)


def _run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "enable":
        from muster.ingress.commands.enabling import enable

        return enable(context, *_declared(args, context), may_replace=args.replace)
    return _retry(context) if args.verb == "retry" else _print_root(context)


def _declared(
    args: argparse.Namespace, context: Context
) -> tuple[dict[str, Program], dict[str, bytes]]:
    """The programs, and their secret files. Errors: UsageError."""
    from msgspec.structs import replace

    from muster.ingress.commands import pem_files
    from muster_protocol.programs import fronts, ingress

    address, second_address = _addresses(args.address or (), context)
    settings = _settings(args, address)
    chains = pem_files.served_chains(args.certificate or (), context.terminal.note)
    secrets = {f"certificate-{number}.pem": each for number, each in enumerate(chains, start=1)}
    program = ingress.declaration(
        settings,
        address=address,
        second_address=second_address,
        user=args.user or ingress.USER,
        volume=args.data or ingress.VOLUME,
        acme_root=pem_files.roots(args.acme_root) if args.acme_root else b"",
        on=tuple(args.on or ()),
    )
    program = replace(
        program,
        redirects=redirects(args.redirect or []),
        trusted_proxies=tuple(args.trusted_proxy or ()),
        tcp_balancers=tuple(args.tcp_balancer or ()),
    )
    return fronts.declarations(program) if args.everywhere else {ingress.NAME: program}, secrets


def _addresses(given: Sequence[str], context: Context) -> tuple[str, str]:
    """`Task.address` and `Task.second_address`. The last one of each IP version counts."""
    by_version = {6 if ":" in each else 4: each for each in given}
    if len(set(given)) > len(by_version):
        context.terminal.note("--address is repeated for one IP version: the last value counts")
    first, second, *_ = *(by_version[each] for each in sorted(by_version)), "", ""
    return first, second


def _settings(args: argparse.Namespace, address: str) -> Settings:
    from muster_protocol.programs import ingress

    if args.drain is not None and not (args.everywhere and 1 <= args.drain <= 300):
        raise UsageError("--drain needs --everywhere, and is between 1s and 5m")
    if args.acme_root and not args.acme:
        raise UsageError("--acme-root is for your own ACME server: name that with --acme")
    if args.wait and not 1 <= args.wait <= 3_600:
        raise UsageError("--wait is between 1s and 1h")
    given = {key: getattr(args, key) for key in ("http_port", "https_port", "acme", "email")}
    given |= {"wait_s": args.wait, "drain_s": args.drain}
    settings = ingress.Settings(
        listen=_listen(args, address),
        internal=tuple(args.internal or ()),
        access_log=_log_limits(args),
        **{key: value for key, value in given.items() if value},
    )
    ingress.check_settings(settings)
    return settings


def _log_limits(args: argparse.Namespace) -> Limits | None:
    from muster_protocol.programs.access_log import BYTES_MIN, KEEP_MIN_S, Limits

    options = {"keep_s": args.access_log_keep, "bytes_max": args.access_log_size}
    given = {key: value for key, value in options.items() if value is not None}
    if given and not args.access_log:
        raise UsageError("--access-log-keep and --access-log-size need --access-log")
    limits = Limits(**given)
    if limits.keep_s < KEEP_MIN_S or limits.bytes_max < BYTES_MIN:
        raise UsageError("--access-log-keep is at least 1h, and --access-log-size at least 1M")
    return limits if args.access_log else None


def _listen(args: argparse.Namespace, address: str) -> str:
    if args.everywhere and not args.listen:
        return "0.0.0.0"  # noqa: S104 (visitors come to any address; Caddy adds IPv6)
    if bool(address) == bool(args.listen):
        hint = "muster ingress enable --address 192.0.2.80/24, or --everywhere"
        raise Misused("name a floating IP with --address, or a fixed one with --listen", hint)
    return str(args.listen or address.partition("/")[0])


def _retry(context: Context) -> int:
    """A new issuer begins with all missing orders, and no visitor notices its restart."""
    from muster.scheduler.commands.run import await_start
    from muster_protocol.programs import ingress

    program = context.client.programs.list(ingress.NAME).programs[0].program
    if program is None or not ingress.is_issuer(program.task):
        raise UsageError("without --everywhere, each visit of a site retries its order")
    if not program.is_wanted:
        raise Misused("the ingress is stopped", "muster start ingress")
    context.client.programs.restart(ingress.NAME)
    code = await_start(context, ingress.NAME, program.task, number=program.number)
    context.terminal.note("it orders the missing certificates now: see muster routes")
    return code


def _print_root(context: Context) -> int:
    from muster.client.errors import NotFound

    result = context.client.admin.routes()
    if not result.root:
        raise NotFound("the ingress has not reported its CA yet", "muster ps ingress")
    context.show(result, lambda _: result.root.splitlines())
    return Exit.OK


INGRESS = Command(_run, EXAMPLES, _arguments)
