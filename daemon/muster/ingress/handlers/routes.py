"""Control methods that list routes, and that serve the ingress."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from msgspec.structs import replace

from muster.control.requests import Caller
from muster.ingress.handlers.certificates import SealedCertificates
from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S, LeaderHandlers
from muster.scheduler.handlers.program_rows import worker_link_of
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.base.wire.membership import PRESENT
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.routes import (
    BackendRow,
    BackendsParams,
    BackendsResult,
    PublishedParams,
    PublishedResult,
    PublishParams,
    ReportParams,
    RouteRow,
    RoutesResult,
)
from muster_protocol.errors import Refused
from muster_protocol.programs import ingress
from muster_protocol.programs.records import record_bytes
from muster_protocol.programs.routes import is_wildcard
from muster_protocol.scheduler.overview import RouteView
from muster_protocol.scheduler.route_problems import ingress_outage, names_with_rules, problems_of
from muster_protocol.types import Severity


class RouteHandlers(LeaderHandlers):
    """Answers requests about routes, on one node."""

    async def routes_list(self, _params: NoParams, _caller: Caller) -> RoutesResult:
        overview = await self._overview()
        wall = self._clock.wall()
        outage = ingress_outage(overview, wall)
        rows = []
        for view, row in zip(overview.routes, self._rows(overview.routes), strict=True):
            problems = [outage] if outage else problems_of(view, overview, wall)
            report = overview.ingress.names.get(row.name, ingress.NameReport())
            rows.append(
                replace(
                    row,
                    expires=report.expires or None,
                    problem="; ".join(each.text for each in problems),
                    is_down=any(each.severity is Severity.ERROR for each in problems),
                )
            )
        return RoutesResult(routes=rows, root=overview.ingress.root, proxies=overview.proxies)

    async def ingress_backends(self, params: BackendsParams, caller: Caller) -> BackendsResult:
        _require_ingress(caller)
        deadline = self._clock.now() + OVERVIEW_TIMEOUT_S
        overview = await worker_link_of(self._node).overview(
            routes=True, receipt=params.list_receipt, deadline=deadline
        )
        nodes = [name for node, name in self._node.names().items() if node in overview.leased]
        withheld = names_with_rules(overview.routes) if params.list_receipt is None else ()
        rows = [row for row in self._rows(overview.routes) if row.name not in withheld]
        return BackendsResult(
            routes=[row for row in rows if not is_wildcard(row.name)],
            wildcards=tuple(row for row in rows if is_wildcard(row.name)),
            nodes=nodes,
            source=self._node.address.host,
            stamp=overview.stamp,
            absent=tuple(each.name for each in self._node.members() if each.state not in PRESENT),
            proxies=overview.proxies,
            are_fronts_up=overview.are_fronts_up,
        )

    async def ingress_report(self, params: ReportParams, caller: Caller) -> DoneResult:
        _require_ingress(caller)
        key = ingress.REPORT + (f"/{self._node.me}" if caller.name == ingress.FRONT else "")
        await StoredRecords(self._node).write(key, record_bytes(params.report))
        return DoneResult(message="the report is stored")

    async def ingress_published(self, params: PublishedParams, caller: Caller) -> PublishedResult:
        _require_ingress(caller)
        return await SealedCertificates(self._node).read(params.names)

    async def ingress_publish(self, params: PublishParams, caller: Caller) -> DoneResult:
        _require_ingress(caller, (ingress.NAME,))
        await SealedCertificates(self._node).publish(params.certificates, params.index)
        return DoneResult(message="the certificates are stored")

    def _rows(self, views: Iterable[RouteView]) -> Iterator[RouteRow]:
        members = {member.id: member for member in self._node.members()}
        for view in views:
            hosts = (members[node] for node in view.nodes if node in members)
            backends = [
                BackendRow(node=each.name, host=view.address or each.address.host, port=view.port)
                for each in hosts
            ]
            yield RouteRow(
                name=view.route.name,
                program=view.program,
                member=view.route.member,
                port=0 if view.redirect else view.route.port,
                backends=backends,
                is_stopped=view.is_stopped and not view.is_contested,
                path=view.route.path,
                redirect="" if view.is_contested else view.redirect,
                allowed=view.allowed,
            )


def _require_ingress(caller: Caller, names: Container[str] = (ingress.NAME, ingress.FRONT)) -> None:
    """Errors: Refused. Users install the CA from its report, so nobody else may write that."""
    if caller.kind != "program" or caller.name not in names:
        raise Refused("permission", "only the ingress makes this request: see muster routes")
