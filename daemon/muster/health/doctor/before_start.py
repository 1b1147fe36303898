"""Checks the other nodes while no daemon runs on this host, from the node's own port.

The doctor is not a member, and never claims to be one. It generates a random id for each run, so
that the others remember nothing about it under the node's own id. It answers streams of purpose
`PROBE` and test packets, which shows the others that they can reach this host.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import trio

from muster.base.hosts import reached_at
from muster.base.net.echo_probes import NODE_ID_BYTES
from muster.base.net.network import RealNetwork
from muster.base.net.peers import PeerConnection, PeerStreams
from muster.base.net.tls import PlainSecurity, StreamSecurity, TlsSecurity
from muster.base.world import SystemEntropy, TrioClock
from muster.health.doctor.findings import Finding, fail, ok
from muster.health.doctor.peer_check import CHECKS_MAX, DoctorParts, Target, check_nodes, echoing
from muster.health.doctor.peer_findings import shared_settings
from muster_protocol.base.crypto.keyring import InsecureKeys
from muster_protocol.base.crypto.sealing import BOOT_SALT_BYTES
from muster_protocol.base.wire.hello import MAJOR_VERSION, MINOR_MAX, MINOR_MIN, Hello, Purpose
from muster_protocol.control.methods import DiagnosisResult
from muster_protocol.errors import LocalError
from muster_protocol.types import Address, ClusterId, NodeId

if TYPE_CHECKING:
    from muster.base.config.load import Loaded
    from muster.base.config.schema import Config
    from muster.base.endpoints import PacketEndpoint, StreamListener
    from muster.health.doctor.state_directory import StoredIdentity
    from muster_protocol.base.crypto.keyring import Keyring

PROBE_TIMEOUT_S: Final = 1.0
"""How long to keep a stream open by which another node tests whether it can reach this host. The
failure detector allows the same time."""


async def check_before_start(
    loaded: Loaded,
    keyring: Keyring | None,
    stored: StoredIdentity,
    targets: Sequence[Target],
    *,
    may_bind: bool,
) -> tuple[DiagnosisResult, list[Finding]]:
    """Check all `targets`. Returns the results, and whether this node's ports are free. `may_bind`:
    whether to try these, because no daemon holds them.

    Errors: LocalError if no port can be bound on this host's address.
    """
    config = loaded.config
    clock = TrioClock()
    entropy = SystemEntropy()
    network = RealNetwork(clock)
    ports = list[Finding]()
    listener, endpoint = await _bind(network, config, ports) if may_bind else (None, None)
    if endpoint is None:  # packets can still be sent from any other port
        endpoint = await network.open_packets(Address(config.bind_address.host, 0))
    own_address = None
    if listener is not None:
        others = [target.address for target in targets]
        own_address = config.advertise_address or reached_at(
            network, listener.address, config.join_addresses, others
        )
    settings = shared_settings(loaded, has_cluster=bool(stored.cluster))
    parts = DoctorParts(
        clock=clock,
        entropy=entropy,
        network=network,
        streams=_streams(config, keyring, stored, network),
        address=lambda: own_address,
        settings=lambda: settings,
        node=stored.node,
    )
    keys = keyring or InsecureKeys(label=config.cluster.label)
    async with echoing(parts, endpoint, keys) as echoes, trio.open_nursery() as serving:
        if listener is not None:
            await serving.start(parts.streams.serve, listener)
        peers = await check_nodes(parts, echoes, targets)
        serving.cancel_scope.cancel()
    if listener is not None:
        listener.close()
    result = DiagnosisResult(
        node=stored.node,
        back=str(own_address or ""),
        key_ids=[*keyring.ids] if keyring is not None else [],
        settings=settings,
        peers=peers,
        unasked=max(0, len(targets) - CHECKS_MAX),
        label=config.cluster.label,
        cluster=stored.cluster,
    )
    return result, ports


async def _bind(
    network: RealNetwork, config: Config, ports: list[Finding]
) -> tuple[StreamListener | None, PacketEndpoint | None]:
    """Bind the node's own port, and try that for HTTP. `ports` gets the findings."""
    bind = config.bind_address
    listener = None
    fix = "ss -lntup 'sport = :{}' shows which process uses it; or change {}"
    try:
        listener = await network.listen(bind)
        endpoint = await network.open_packets(Address(bind.host, listener.address.port))
        ports.append(ok("port", f"{bind} is free, UDP and TCP"))
    except LocalError as refused:
        ports.append(fail("port", str(refused), fix.format(bind.port, "node.port")))
        if listener is not None:
            listener.close()
        return None, None
    if http := config.http_address:
        try:
            (await network.listen(http)).close()
            ports.append(ok("port", f"{http} is free, for HTTP"))
        except LocalError as refused:
            ports.append(fail("port", str(refused), fix.format(http.port, "http.port")))
    return listener, endpoint


def _streams(
    config: Config, keyring: Keyring | None, stored: StoredIdentity, network: RealNetwork
) -> PeerStreams:
    """Streams of a node that exists for a few seconds, and that does not become a member."""
    clock = TrioClock()
    entropy = SystemEntropy()
    me = NodeId(entropy.token_bytes(NODE_ID_BYTES).hex())
    boot = entropy.token_bytes(BOOT_SALT_BYTES).hex()
    security: StreamSecurity = PlainSecurity()
    if keyring is not None:
        security = TlsSecurity(keyring, node_id=me, clock=clock, entropy=entropy)

    def hello(purpose: Purpose) -> Hello:
        names = config.node.name, stored.cluster, config.cluster.label
        return Hello(MAJOR_VERSION, MINOR_MIN, MINOR_MAX, me, *names, boot, purpose)

    async def probed(connection: PeerConnection) -> None:
        """The exchange of hellos is the reply already. Wait until the other node closes."""
        with clock.move_on_after(PROBE_TIMEOUT_S):
            await connection.receive()

    # The refusals become findings, not logged.
    streams = PeerStreams(
        network=network, clock=clock, security=security, hello=hello, notify=lambda _: None
    )
    streams.ancestors = tuple(map(ClusterId, stored.ancestors))
    streams.handlers[Purpose.PROBE] = probed
    return streams
