"""The control methods about routes, for users and for the ingress. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.bases import USE, VIEW, DoneResult, Method, NoParams, Params, Result
from muster_protocol.programs.ingress import IngressReport
from muster_protocol.programs.listings import Receipt, Stamp


class BackendRow(Result, frozen=True, kw_only=True):
    """An instance to which the ingress sends requests. `node`: the name of its host."""

    node: str
    host: str
    port: int


class RouteRow(Result, frozen=True, kw_only=True):
    """One host name. `port`: as declared. `expires`: the wall time at which its certificate ends;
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


class RoutesResult(Result, frozen=True, kw_only=True):
    """All routes, by name. `root`: the certificate of the ingress's own CA, in PEM."""

    schema: str = "muster.routes/1"
    routes: list[RouteRow]
    root: str = ""


class BackendsResult(Result, frozen=True, kw_only=True):
    """The routes without certificates and problems. `nodes`: the hosts that hold a lease. All
    programs of other hosts have ended. `source`: the address of this host in the cluster.
    `stamp`: None if this list expires. `absent`: the hosts whose daemons do not answer."""

    schema: str = "muster.backends/1"
    routes: list[RouteRow]
    nodes: list[str]
    source: str = ""
    stamp: Stamp | None = None
    absent: tuple[str, ...] = ()


class BackendsParams(Params, frozen=True, kw_only=True):
    """Without a `list_receipt`, the ingress gets a list that expires."""

    list_receipt: Receipt | None = None


class ReportParams(Params, frozen=True, kw_only=True):
    """This report replaces the last one."""

    report: IngressReport


ROUTE_METHODS: Final[Mapping[str, Method]] = {
    "routes.list": Method(
        "read",
        VIEW,
        NoParams,
        RoutesResult,
        "List the routes, with their backends and the expiry of their certificates.",
        typed="routes",
    ),
    # The daemon answers these only for the token of the ingress.
    "ingress.backends": Method("read", USE, BackendsParams, BackendsResult),
    "ingress.report": Method("idempotent", USE, ReportParams, DoneResult),
}
