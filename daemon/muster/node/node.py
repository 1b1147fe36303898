"""A node's lifecycle: builds its parts, runs them in one nursery, reloads and stops.

A start binds the node's address and then starts the components, in the order of their list
(`config.schema.AgentsSection`). A stop extends the leases of the clients and the worker, hands the
leadership over, notifies the members, answers its clients, and ends the components in reverse
order.

Nothing here decides. Components never get the node itself, only its `Ports`. `muster.node.view` has
the node's view of itself and the cluster. `muster.node.service` has what a node offers to its own
host: the control socket and HTTP.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from muster.base.config.reloading import RELOADED_BY_OTHERS, ReloadedSettings, apply_reload
from muster.base.identity import load_or_create
from muster.base.net.mesh import Mesh
from muster.base.net.packets import PacketChannel
from muster.base.net.peers import PeerStreams
from muster.base.net.tls import PlainSecurity, StreamSecurity, TlsSecurity
from muster.context import ClusterIdentity
from muster.health.doctor.peer_check import DoctorParts, MemberDoctor
from muster.membership.other_clusters import probe_joins
from muster.node.builder import component_specs
from muster.node.full_disks import FullDisks
from muster.node.periodic import check_regularly
from muster.node.ports import Ports
from muster.node.view import NodeView, Parts
from muster.runtime.bus import Bus
from muster.runtime.executor import RecordFiles, Services
from muster.runtime.host import HostState
from muster.runtime.supervisor import Supervisor
from muster.store.component import ConsistencyManager
from muster.store.disk.state_replacement import finish_replacement, read_ancestors, read_cluster
from muster.store.seat import check_witness
from muster.store.voting import Voting
from muster.version import __version__
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.crypto.sealing import BOOT_SALT_BYTES, PacketSealer
from muster_protocol.base.wire import membership as messages
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.effects import Notify
from muster_protocol.errors import ConfigError, SafetyViolation, StorageCorrupt, StorageError
from muster_protocol.health.event_rules import SIGNALS
from muster_protocol.membership.events import LeaveRequested, StopRequested
from muster_protocol.membership.peers import RECORD_NAME as PEERS_RECORD
from muster_protocol.store.versions import ReleaseTooOld
from muster_protocol.types import Address, NodeId, Severity

if TYPE_CHECKING:
    from muster.base.config.load import Loaded
    from muster.base.world import World

DEPARTURE_TIMEOUT_S: Final = 2.0
"""How long a node that stops waits until the members know of its stop. This usually takes one
second."""

HANDOVER_TIMEOUT_S: Final = 1.0
"""How long a stop waits for another leader. Without one the others need an election."""

FATAL: Final = (StorageCorrupt, StorageError, SafetyViolation, ReleaseTooOld)
"""If a component fails with one of these errors, no restart helps, and the node ends."""


class Node(NodeView):
    """One node. `run` it in a nursery; `request_stop` ends it gracefully."""

    ports: Ports
    """What components and handlers get of this node, once it runs."""

    def __init__(
        self,
        *,
        loaded: Loaded,
        world: World,
        keyring: Keyring | None,
        machine_id: str,
        log: Callable[[str, Notify], None],
        streams_are_plain: bool = False,
    ) -> None:
        """`streams_are_plain` switches TLS off for the simulator, where it would only cost time."""
        super().__init__(loaded=loaded, world=world, keyring=keyring, log=log)
        self._machine_id = machine_id
        self._streams_are_plain = streams_are_plain
        self._stop_hooks: list[Callable[[], Awaitable[None]]] = []
        self.before_restart: Callable[[], Awaitable[None]] | None = None
        """Awaited first in a stop, unless the node leaves the cluster."""
        self._is_leaving = False
        self._nursery: trio.Nursery | None = None

    @property
    def has_recovered(self) -> bool:
        """Whether this node has read all data of earlier runs. Also true if the component that
        reads the data failed too often and is parked, because an operator needs a running daemon to
        start that component again."""
        if self.parts is None:
            return False
        consistency = self.parts.components.consistency
        if not self.config.agents.consistency or (consistency and consistency.has_resumed):
            return True
        children = self.parts.supervisor.statistics()
        return any(
            child.name == ConsistencyManager.name and child.state is HostState.PARKED
            for child in children
        )

    # --- lifecycle ----------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until `request_stop`. Reports to `task_status` when all sockets are bound and each
        component has started, or failed to.

        Errors: LocalError, StorageCorrupt, StorageError: one clear line each, in groups.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await self.event_store.open()
                await self.disk_space.check()
                parts = await self._build()
                nursery.start_soon(self.disk_space.run)
                if self.keeps_records:
                    nursery.start_soon(self.recorder.run)
                nursery.start_soon(self.event_store.run)
                nursery.start_soon(parts.mesh.run)
                nursery.start_soon(parts.streams.reachability.run)
                await nursery.start(parts.streams.serve, parts.listener)
                await nursery.start(parts.supervisor.run)
                nursery.start_soon(check_regularly, self, self._detector)
                nursery.start_soon(probe_joins, self.ports)
                task_status.started()
                await self._stop_requested.wait()
                await self._shut_down(parts)
                nursery.cancel_scope.cancel()
        finally:
            if self.parts is not None:
                self.parts.channel.close()
                self.parts.listener.close()
            self.durability_trace.close()

    def before_components_stop(self, hook: Callable[[], Awaitable[None]]) -> None:
        """During a stop, await `hook` before the components end."""
        self._stop_hooks.append(hook)

    def request_stop(self, *, leave: bool = False) -> None:
        """Ask the node to end gracefully. With `leave`, it also leaves the cluster."""
        self._is_leaving = self._is_leaving or leave
        self._stop_requested.set()

    async def wait_stopping(self) -> None:
        """Wait until this node is asked to end."""
        await self._stop_requested.wait()

    def reload(self, loaded: Loaded, keyring: Keyring | None) -> ReloadedSettings:
        """Apply new secrets, and the settings that can change in a running node
        (`base.config.reloading`).

        Errors: ConfigError if the secrets have none in common with the present ones, or cannot be
        used. Nothing has changed then.
        """
        secrets: tuple[str, ...] = ()
        # A node that runs without a secret needs a restart to use one.
        if keyring is not None and self._keyring is not None:
            if not set(keyring.ids) & set(self._keyring.ids):
                raise ConfigError(
                    "the secret file holds none of the secrets in use, so the other "
                    "members would no longer accept this node: keep the old secret in "
                    "the file, and add the new one with muster keys add"
                )
            secrets = tuple(keyring.ids)
            removed = [key for key in self._keyring.ids if key not in secrets]
            self._replace_keys(keyring)
            self.notify(Notify("keys.replaced", fields={"keys": [*secrets], "removed": removed}))
        self.reload_refused = ""
        taken = apply_reload(self.loaded, loaded)
        self.loaded = taken.loaded
        self.config = taken.loaded.config
        discovery = self.parts.components.discovery if self.parts is not None else None
        if "cluster.join" in taken.applied and discovery is not None:
            discovery.rejoin(self.config.join_addresses, self.config.join_names)
        if taken.applied:
            self.notify(Notify("config.applied", fields={"keys": list(taken.applied)}))
        if restart := [key for key in taken.waiting if key not in RELOADED_BY_OTHERS]:
            fields = {"keys": restart, "hint": "restart this node to apply them"}
            self.notify(Notify("config.needs.restart", Severity.WARNING, fields))
        if not (secrets or taken.applied or restart):
            self.notify(Notify("config.unchanged"))
        return ReloadedSettings(taken.applied, taken.waiting, secrets)

    def refuse_reload(self, reason: str) -> None:
        """Report that a new configuration is wrong, and keep the present one."""
        self.reload_refused = reason
        self.notify(Notify("daemon.reload.refused", Severity.ERROR, {"reason": reason}))

    def _replace_keys(self, keyring: Keyring) -> None:
        assert self.parts is not None
        assert self._nursery is not None
        security = self.parts.streams.security
        if isinstance(security, TlsSecurity):
            try:
                security.replace_keyring(keyring)
            except OSError as error:  # TLS needs a file descriptor for the new secrets
                raise ConfigError(f"cannot use the new secrets: {error}") from error
        self._keyring = keyring
        self.announce()
        self.parts.channel.sealer.replace_keys(keyring)
        self._nursery.start_soon(self.parts.streams.close_distrusted)

    async def _shut_down(self, parts: Parts) -> None:
        components = parts.components
        # These need a leader and the members' packets, so they come first.
        if self.before_restart is not None and not self._is_leaving:
            await self.before_restart()
        if components.hosting is not None:
            await components.hosting.prepare_stop(is_restart=not self._is_leaving)
        # A leader hands over before it stops, so that the cluster need not wait for an election.
        if components.consistency is not None and components.consistency.leads():
            components.consistency.transfer_leadership()
            with self.world.clock.move_on_after(HANDOVER_TIMEOUT_S):
                while components.consistency.leads():
                    await self.world.clock.sleep(0.02)
        # Without this announcement, the members would report a failure.
        if components.failure is not None:
            components.failure.post(LeaveRequested() if self._is_leaving else StopRequested())
            with self.world.clock.move_on_after(DEPARTURE_TIMEOUT_S):
                while not components.failure.swim.has_departed:
                    await self.world.clock.sleep(0.05)
        # The clients get the replies that they still wait for.
        for hook in self._stop_hooks:
            await hook()
        if components.shared is not None:
            await components.shared.flush()
        await parts.supervisor.stop()
        self._detector.ended(is_leaving=self._is_leaving)
        await self.event_store.flush()
        await self.recorder.flush()

    # --- building ---------------------------------------------------------------------------

    async def _build(self) -> Parts:
        world = self.world
        files = self.world.files
        identity, notices = await world.offload.run(
            lambda: load_or_create(files, world.entropy, machine=self._machine_id), kind="read"
        )
        self.cluster_identity = await world.offload.run(self._recorded_identity, kind="read")
        me = identity.node_id
        cluster = self.cluster_identity
        self._detector.began(
            me=me, build=__version__, cluster=cluster.cluster, ancestors=cluster.ancestors
        )
        for notice in notices:
            self.notify(notice)
        boot = world.entropy.token_bytes(BOOT_SALT_BYTES)
        listener, address = await self.addressing.listen(self._stop_requested.is_set)
        bind = self.config.bind_address
        endpoint = await world.network.open_packets(Address(bind.host, listener.address.port))
        channel: PacketChannel[messages.MembershipMessage] = PacketChannel(
            endpoint,
            PacketSealer(self.keys(), node_id=me, boot_salt=boot),
            clock=world.clock,
            entropy=world.entropy,
            cluster=lambda: self.cluster_identity.cluster,
            decode_message=messages.decode_message,
            notify=lambda notice: self.log("packets", notice),
        )
        streams = self._streams(me, boot)
        channel.ancestors = cluster.ancestors
        bus = Bus()
        bus.attach(tuple(SIGNALS), name="events", sink=self._detector.signal)
        records = RecordFiles(files=files, room=self.disk_space)
        services = Services(
            node=me,
            clock=world.clock,
            entropy=world.entropy,
            bus=bus,
            log=self.log,
            persist=records.persist,
            recorder=self.flight_log,
        )
        stored_peers = await world.offload.run(lambda: _stored_peers(records), kind="read")
        mesh = Mesh(me, streams, world, self.others)
        parts = Parts(
            me, boot, address, channel, listener, streams, mesh, bus, records, stored_peers
        )
        self.ports = Ports(self, parts)
        self.full_disks = FullDisks(self.ports)
        parts.doctor = self._doctor(channel, streams)
        parts.voting = Voting(self.ports, streams)
        parts.supervisor = Supervisor(
            services, component_specs(self.ports, parts.components), fatal=FATAL
        )
        self.parts = parts
        return parts

    def _streams(self, me: NodeId, boot: bytes) -> PeerStreams:
        return PeerStreams(
            network=self.world.network,
            clock=self.world.clock,
            security=self._stream_security(me),
            hello=lambda purpose: self._hello(me, boot, purpose),
            notify=lambda notice: self.log("streams", notice),
            members=lambda: {member.id: member.address for member in self.others()},
        )

    def _recorded_identity(self) -> ClusterIdentity:
        """Read from the disk to which cluster this node belongs. Blocks."""
        files = self.world.files
        block = finish_replacement(files)
        has_journal = block is not None and not block.is_retired
        check_witness(files, wanted=self.config.cluster.witness, has_journal=has_journal)
        ancestors = read_ancestors(files)
        if block is not None:
            generation = "" if block.is_retired else block.generation
            return ClusterIdentity(block.cluster_id, generation, ancestors)
        return ClusterIdentity(read_cluster(files), ancestors=ancestors)

    def _doctor(
        self, channel: PacketChannel[messages.MembershipMessage], streams: PeerStreams
    ) -> MemberDoctor:
        parts = DoctorParts(
            clock=self.world.clock,
            entropy=self.world.entropy,
            network=self.world.network,
            streams=streams,
            address=lambda: self.running.address,
            settings=self.shared_settings,
            version=self.cluster_version,
            channel=channel,
        )
        doctor = MemberDoctor(parts, self.ports)
        streams.handlers[Purpose.DIAGNOSE] = doctor.answer
        return doctor

    def _stream_security(self, me: NodeId) -> StreamSecurity:
        if self._keyring is None or self._streams_are_plain:
            return PlainSecurity()
        return TlsSecurity(
            self._keyring, node_id=me, clock=self.world.clock, entropy=self.world.entropy
        )


def _stored_peers(records: RecordFiles) -> bytes | None:
    """Read the record of the peers that an earlier run knew. They are only hints, so a damaged file
    counts as an empty one, and discovery reports it. Blocks."""
    try:
        return records.load("discovery", PEERS_RECORD)
    except StorageCorrupt:
        return b""
