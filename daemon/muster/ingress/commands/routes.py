"""`muster routes`: the host names that the ingress publishes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Table, local_time

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.routes import RouteRow, RoutesResult

EXAMPLES = """
muster routes          # each name, with its backends and the expiry of its certificate
muster routes --json
"""


def _run(_args: argparse.Namespace, context: Context) -> int:
    result = context.client.admin.routes()
    scope = "" if result.routes else context.within_grants()
    context.show(result, lambda _: _view(result, scope))
    return Exit.OK


def _view(result: RoutesResult, scope: str) -> list[Block]:
    from muster_protocol.control.routes import rules_in_words

    if not result.routes:
        return [f"there are no routes{scope}; add one with: muster run --route NAME:PORT ..."]
    rows = [
        [
            row.prefix,
            *_target(row),
            local_time(row.expires) if row.expires else "-",
        ]
        for row in result.routes
    ]
    problems = dict.fromkeys(row.problem for row in result.routes if row.problem)
    table = Table(["NAME", "TARGET", "BACKENDS", "CERTIFICATE EXPIRES"], rows)
    return [table, *rules_in_words(result.routes, result.proxies), *problems]


def _target(row: RouteRow) -> tuple[str, str]:
    """The columns for its target and its backends."""
    if row.redirect:
        return f"https://{row.redirect}", f"(redirect of {row.program})"
    target = f"{row.program}/{row.member}".removesuffix("/") + f":{row.port}"
    return target, ", ".join(f"{each.node}:{each.port}" for each in row.backends) or "none"


ROUTES = Command(_run, EXAMPLES)
