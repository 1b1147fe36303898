"""The control methods about routes, for users and for the ingress. See `methods`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from muster_protocol.control.bases import (
    DEPLOY_ALL,
    USE,
    VIEW,
    DoneResult,
    Method,
    NoParams,
    Params,
    Result,
)
from muster_protocol.control.programs import PutParams
from muster_protocol.programs.fronts import Certificate, FileName, Index
from muster_protocol.programs.ingress import IngressReport
from muster_protocol.programs.listings import Receipt, Stamp
from muster_protocol.programs.routes import AllowList, Proxies


class BackendRow(Result, frozen=True, kw_only=True):
    """An instance to which the ingress sends requests. `node`: the name of its host."""

    node: str
    host: str
    port: int


class RouteRow(Result, frozen=True, kw_only=True):
    """One host name, or one `path` of it. `port`: as declared; 0 for a `redirect`. `allowed`: the
    lists that concern any of its paths. `expires`: the wall time at which its certificate ends;
    None without one. `problem`: what is wrong with it; "" if nothing is. `is_down`: that problem
    keeps users from the site."""

    name: str
    program: str
    member: str
    port: int
    backends: list[BackendRow]
    is_stopped: bool = False
    expires: float | None = None
    problem: str = ""
    is_down: bool = False
    path: str = ""
    redirect: str = ""
    allowed: tuple[AllowList, ...] = ()

    @property
    def prefix(self) -> str:
        """The name with the path, such as shop.example.org/api."""
        return self.name + self.path


def rules_in_words(rows: Iterable[RouteRow], proxies: Proxies) -> Iterator[str]:
    """The allowed networks of these routes, and the proxies before the ingress."""
    for each in dict.fromkeys(each for row in rows for each in row.allowed):
        yield f"{each.prefix} is allowed only from {', '.join(each.networks)}"
    if proxies.trusted:
        yield f"trusted proxies: {', '.join(proxies.trusted)}"
    if proxies.balancers:
        yield f"TCP balancers, whose clients satisfy no list: {', '.join(proxies.balancers)}"


class RoutesResult(Result, frozen=True, kw_only=True):
    """All routes, by name. `root`: the certificate of the ingress's own CA, in PEM."""

    schema: str = "muster.routes/1"
    routes: list[RouteRow]
    root: str = ""
    proxies: Proxies = Proxies()


class BackendsResult(Result, frozen=True, kw_only=True):
    """The routes without certificates and problems. `nodes`: the hosts that hold a lease. All
    programs of other hosts have ended. `source`: the address of this host in the cluster.
    `stamp`: None if this list expires. `absent`: the hosts whose daemons do not answer.
    `wildcards`: further routes, for which an ingress before 0.7 would order certificates."""

    schema: str = "muster.backends/1"
    routes: list[RouteRow]
    nodes: list[str]
    source: str = ""
    stamp: Stamp | None = None
    absent: tuple[str, ...] = ()
    proxies: Proxies = Proxies()
    are_fronts_up: bool = False
    wildcards: tuple[RouteRow, ...] = ()

    @property
    def all_routes(self) -> list[RouteRow]:
        return [*self.routes, *self.wildcards]


class BackendsParams(Params, frozen=True, kw_only=True):
    """Without a `list_receipt`, the ingress is that of release 0.5.0. Its list expires, and lacks
    all names that have paths, redirects or allowed networks."""

    list_receipt: Receipt | None = None


class ReportParams(Params, frozen=True, kw_only=True):
    """This report replaces the last one."""

    report: IngressReport


class PublishedParams(Params, frozen=True, kw_only=True):
    """Read the index, and the certificates of these `names`."""

    names: tuple[FileName, ...] = ()


class PublishedResult(Result, frozen=True, kw_only=True):
    """`index`: None until the issuer has published the certificates that it had."""

    schema: str = "muster.published/1"
    index: Index | None
    certificates: dict[FileName, Certificate]


class PublishParams(Params, frozen=True, kw_only=True):
    """Store these certificates. An `index` shows them to the fronts, and drops all others."""

    certificates: dict[FileName, Certificate]
    index: Index | None = None


class ConvertParams(Params, frozen=True, kw_only=True):
    """Add `--everywhere` to the ingress, or drop it. `declarations`: all its programs then."""

    declarations: list[PutParams]


class ConvertResult(Result, frozen=True, kw_only=True):
    """The leader has yet to put the declarations with these `numbers` in force."""

    schema: str = "muster.conversion/1"
    numbers: dict[str, int]


ROUTE_METHODS: Final[Mapping[str, Method]] = {
    "routes.list": Method(
        "read",
        VIEW,
        NoParams,
        RoutesResult,
        "List the routes, with their backends and the expiry of their certificates.",
        typed="routes",
    ),
    "ingress.convert": Method("command", DEPLOY_ALL, ConvertParams, ConvertResult),
    # The daemon answers these only for the token of the ingress.
    "ingress.backends": Method("read", USE, BackendsParams, BackendsResult),
    "ingress.report": Method("idempotent", USE, ReportParams, DoneResult),
    "ingress.published": Method("read", USE, PublishedParams, PublishedResult),
    "ingress.publish": Method("idempotent", USE, PublishParams, DoneResult),
}
