"""Serve a node's own host: the control socket, and HTTP on loopback.

This layer reads the node, and the node works without it. In the simulator, nodes run that way.
"""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from muster.access.authenticator import Authenticator
from muster.access.handlers.grants import AccessHandlers
from muster.agents.handlers.calls import AgentHandlers
from muster.agents.handlers.queries import QueryHandlers
from muster.agents.handlers.queues import QueueHandlers
from muster.agents.handlers.states import StateHandlers
from muster.agents.handlers.stored_tasks import finish_tasks
from muster.agents.handlers.variables import VariableHandlers
from muster.backups.handlers.backups import BackupHandlers
from muster.backups.handlers.one_program import RestoreHandlers
from muster.backups.handlers.snapshots import SnapshotHandlers
from muster.backups.handlers.volumes import VolumeHandlers
from muster.base.logs import LEVELS
from muster.blobs.durable.disk import DiskCopies
from muster.blobs.durable.upkeep import start_durable_blobs
from muster.blobs.handlers.durable import DurableHandlers
from muster.blobs.handlers.sessions import BlobSessionHandlers
from muster.blobs.service import BlobService
from muster.control.http import HttpServer
from muster.control.requests import (
    CONNECTIONS_MAX,
    Audit,
    ControlStatistics,
    answer_agent,
    greeting,
    handlers,
)
from muster.control.server import ControlServer
from muster.health.handlers.alerts import AlertHandlers
from muster.health.handlers.doctor import DoctorHandlers
from muster.health.handlers.health import HealthHandlers
from muster.health.handlers.logs import LogHandlers
from muster.health.handlers.metrics import pages
from muster.health.handlers.sites import SiteHandlers
from muster.health.page.live_page import LivePage
from muster.ingress.handlers.conversions import ConversionHandlers
from muster.ingress.handlers.requests import RequestHandlers
from muster.ingress.handlers.routes import RouteHandlers
from muster.membership.handlers.discovery import DiscoveryHandlers
from muster.membership.handlers.topology import TopologyHandlers
from muster.node.handlers.admin import AdminHandlers, Reload
from muster.node.handlers.cluster import ClusterHandlers
from muster.postgres.handlers.databases import DatabaseHandlers
from muster.postgres.handlers.patroni import PatroniHandlers
from muster.scheduler.handlers.declarations import DeclarationHandlers
from muster.scheduler.handlers.exec import ExecHandlers, relay_execs
from muster.scheduler.handlers.failover import FailoverHandlers
from muster.scheduler.handlers.names import NameHandlers, targets
from muster.scheduler.handlers.programs import ProgramHandlers
from muster.scheduler.handlers.volumes import DataHandlers
from muster.scheduler.names.server import NameServer
from muster.shared.handlers.shared import SharedHandlers
from muster.signals.handlers.signals import SignalHandlers
from muster.store.handlers.keys import StoreHandlers, WatchHandlers
from muster.store.handlers.lease_extensions import LeaseExtensions
from muster.store.handlers.limit import LimitHandlers
from muster.store.handlers.raft import RaftHandlers
from muster.store.handlers.transactions import LockHandlers, TransactionHandlers
from muster.store.handlers.votes import VoteHandlers
from muster.version import __version__
from muster_protocol.control.connection import ServerHello
from muster_protocol.errors import LocalError

if TYPE_CHECKING:
    from muster.base.endpoints import StreamListener
    from muster.base.logs import LogFeed
    from muster.node.node import Node


async def serve_host(
    node: Node,
    feed: LogFeed | None = None,
    reload: Reload | None = None,
    *,
    connections_max: int = CONNECTIONS_MAX,
    task_status: trio.TaskStatus[ControlStatistics] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve a running node until cancelled. When both sockets are bound, `task_status` gets the
    control server's statistics. `feed`: the log of this process. `reload`: reloads its
    configuration. `connections_max`: the limit of the control socket.

    Errors: LocalError, one line, if a socket cannot be bound.
    """
    listener = await _http_listener(node)
    try:
        async with trio.open_nursery() as nursery:
            audit = Audit(
                clock=node.world.clock,
                notify=node.notify,
                every_change=functools.partial(_is_debug_wanted, node, feed),
            )
            nursery.start_soon(audit.run)
            nursery.start_soon(node.loop_lag.run)
            nursery.start_soon(BackupHandlers(node.ports, audit).serve_members)
            nursery.start_soon(QueryHandlers(node.ports, audit).serve_members)
            nursery.start_soon(relay_execs, node.ports)
            nursery.start_soon(finish_tasks, node.ports)
            control = _control_server(node, audit, nursery, feed, reload, connections_max)
            if listener is not None:
                pages_server = HttpServer(
                    clock=node.world.clock,
                    pages=pages(node.ports),
                    slow_pages={
                        "/": LivePage(node.ports, control.handlers).get,
                        "/targets": lambda _query: targets(node.ports),
                    },
                    notify=lambda notice: node.log("control", notice),
                )
                nursery.start_soon(pages_server.run, listener)
            if (dns_address := node.config.names_address) is not None:
                nursery.start_soon(NameServer(node.ports).run, dns_address)
            await nursery.start(control.run)
            node.before_components_stop(control.drain)
            node.clients_refused = lambda: control.statistics.not_quorate
            task_status.started(control.statistics)
    finally:
        if listener is not None:
            listener.close()


async def _http_listener(node: Node) -> StreamListener | None:
    address = node.config.http_address
    if address is None:
        return None
    try:
        return await node.world.network.listen(address)
    except LocalError as error:
        raise LocalError(f"{error} (http.port, for metrics and health checks)") from error


def _is_debug_wanted(node: Node, feed: LogFeed | None) -> bool:
    is_monitored = feed is not None and feed.level <= LEVELS["debug"]
    return is_monitored or node.config.log.level == "debug"


def _control_server(
    node: Node,
    audit: Audit,
    nursery: trio.Nursery,
    feed: LogFeed | None,
    reload: Reload | None,
    connections_max: int,
) -> ControlServer:
    blobs = BlobService(node.ports, nursery)
    nursery.start_soon(blobs.run)
    copies = DiskCopies(blobs, node.world.offload)
    node.ports.blob_surveys = start_durable_blobs(node.ports, copies, nursery)
    extensions = LeaseExtensions(node.ports)
    nursery.start_soon(extensions.end_earlier)
    node.before_restart = extensions.prepare_restart
    table = handlers(*answering_objects(node, audit, nursery, feed, reload, blobs, extensions))
    node.ask_shared = functools.partial(answer_agent, table)
    authenticator = Authenticator(node.ports)
    nursery.start_soon(authenticator.run)
    return ControlServer(
        path=Path(node.config.control.socket),
        group=node.config.control.group,
        clock=node.world.clock,
        handlers=table.single,
        stream_handlers=table.streams,
        turn_handlers=table.turns,
        greeting=lambda: greeting_of(node),
        notify=lambda notice: node.log("control", notice),
        connections_max=connections_max,
        logins=authenticator,
    )


def greeting_of(node: Node) -> ServerHello:
    """The first message to a new client."""
    parts = node.running
    consistency = node.running.components.consistency
    revision = consistency.revision() if consistency is not None else 0
    return greeting(node=parts.me, name=node.name, build=__version__, revision=revision)


def answering_objects(
    node: Node,
    audit: Audit,
    nursery: trio.Nursery,
    feed: LogFeed | None = None,
    reload: Reload | None = None,
    blobs: BlobService | None = None,
    extensions: LeaseExtensions | None = None,
) -> tuple[object, ...]:
    """The objects whose functions answer the requests (`control.requests.handler_of`)."""
    programs = ProgramHandlers(node.ports, audit, nursery)
    blobs = blobs or BlobService(node.ports, nursery)
    return (
        AccessHandlers(node.ports, audit),
        AdminHandlers(node, audit, reload),
        AgentHandlers(node.ports, audit),
        AlertHandlers(node.ports, audit),
        BackupHandlers(node.ports, audit),
        BlobSessionHandlers(node.ports, audit, blobs),
        ClusterHandlers(node, audit),
        DatabaseHandlers(node.ports, audit),
        DeclarationHandlers(node.ports, audit),
        DiscoveryHandlers(node.ports, audit),
        DoctorHandlers(node.ports),
        DurableHandlers(node.ports, audit),
        ConversionHandlers(node.ports, audit),
        ExecHandlers(node.ports, audit, nursery),
        FailoverHandlers(node.ports, audit),
        HealthHandlers(node.ports, audit),
        LockHandlers(node.ports, audit, nursery, extensions),
        LogHandlers(node.ports, feed),
        NameHandlers(node.ports, audit),
        RouteHandlers(node.ports, audit),
        PatroniHandlers(node.ports, audit),
        programs,
        QueryHandlers(node.ports, audit),
        QueueHandlers(node.ports, audit),
        RaftHandlers(node.ports, audit),
        RequestHandlers(node.ports, audit),
        SharedHandlers(node.ports, audit),
        SiteHandlers(node.ports, audit),
        SignalHandlers(node.ports, audit),
        StateHandlers(node.ports, audit),
        VariableHandlers(node.ports, audit),
        RestoreHandlers(node.ports, audit),
        SnapshotHandlers(node.ports, audit),
        StoreHandlers(node.ports, audit),
        LimitHandlers(node.ports, audit),
        TopologyHandlers(node.ports, audit),
        TransactionHandlers(node.ports, audit),
        VolumeHandlers(node.ports, audit, programs),
        DataHandlers(node.ports, audit),
        VoteHandlers(node.ports, audit),
        WatchHandlers(node.ports, nursery),
    )
