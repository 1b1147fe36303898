# Generated from requests.py: edit that, and run `make twin`.
# Generated from muster_protocol/control/methods.py: edit that, and run `make twin`.
"""A method for each request that has a description in `METHODS`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Literal

    from muster.client.typed.blocking.transport import Transport
    from muster_protocol.control.access import (
        AccessResult,
        CertificateResult,
        TokenResult,
        WhoamiResult,
    )
    from muster_protocol.control.alerts import AlertsResult, AlertsTestResult
    from muster_protocol.control.backups import OriginResult, StreamItem, VolumeHostsResult
    from muster_protocol.control.health import HealthResult, HistoryResult, PerformanceResult
    from muster_protocol.control.methods import (
        AgentsResult,
        ConfigResult,
        DiagnosisResult,
        DiscoveryResult,
        FileSlice,
        JoinResult,
        KeyStatusResult,
        LogItem,
        ReloadResult,
        SafeToStopResult,
        UpgradeResult,
    )
    from muster_protocol.control.programs import FencesResult
    from muster_protocol.control.store import BackupItem, PartitionResult, RaftResult, VotesResult
    from muster_protocol.control.topology import TopologyResult


class Requests:
    """The methods of `cluster.admin` that each send one request."""

    def __init__(self, client: Transport) -> None:
        self._client = client

    def join(self, addresses: Sequence[str]) -> JoinResult:
        """Give this node the addresses of members of its cluster to contact."""
        result: JoinResult = self._client.call("join", addresses=list(addresses))
        return result

    def leave(self, *, force: bool = False) -> None:
        """Take this node out of the cluster permanently, and stop its daemon. With `force`, it
        leaves even if it cannot hand over its Raft seat or its shared data."""
        self._client.call("leave", force=force)

    def forget(self, node: str) -> None:
        """Remove a failed or stopped member that will not come back."""
        self._client.call("forget", node=node)

    def safe_to_stop(self, *, will_stop: bool = False, vote: bool = True) -> SafeToStopResult:
        """Check whether the cluster can do without this node now. `will_stop` reserves the stop for
        30 s, so that no other node stops too. `vote` lets other hosts veto it."""
        result: SafeToStopResult = self._client.call(
            "safe-to-stop", will_stop=will_stop, vote=vote
        )
        return result

    def keys(self) -> KeyStatusResult:
        """List the ids of the cluster's secrets."""
        result: KeyStatusResult = self._client.call("keys")
        return result

    def upgrade(self) -> UpgradeResult:
        """Return the members' releases, and the cluster version."""
        result: UpgradeResult = self._client.call("upgrade")
        return result

    def finish_upgrade(self) -> None:
        """Raise the cluster version. Older releases can no longer join afterwards."""
        self._client.call("upgrade.finish")

    def diagnose(self, peers: Sequence[str] = ()) -> DiagnosisResult:
        """Return this daemon's findings for `muster doctor`. `peers` are further addresses to
        check."""
        result: DiagnosisResult = self._client.call("doctor", peers=list(peers))
        return result

    def components(self) -> AgentsResult:
        """List the daemon's own components. Your agents are in `cluster.programs`."""
        result: AgentsResult = self._client.call("agents")
        return result

    agents = components

    def unpark_component(self, name: str) -> None:
        """Restart a component of the daemon that has failed too often."""
        self._client.call("agents.unpark", name=name)

    unpark_agent = unpark_component

    def call_component(self, name: str, action: str) -> None:
        """Run an action without parameters on a component of the daemon."""
        self._client.call("agents.call", name=name, action=action)

    call_agent = call_component

    def discovery(self) -> DiscoveryResult:
        """Report how this node discovers others."""
        result: DiscoveryResult = self._client.call("discovery")
        return result

    def topology(self) -> TopologyResult:
        """List the connections between the nodes, with their latencies."""
        result: TopologyResult = self._client.call("topology")
        return result

    def reset_bootstrap(self) -> None:
        """Withdraw from a cluster creation that cannot complete."""
        self._client.call("bootstrap.reset")

    def config(self) -> ConfigResult:
        """Return the settings of this daemon."""
        result: ConfigResult = self._client.call("config")
        return result

    def reload_config(self, secrets: Sequence[bytes] = ()) -> ReloadResult:
        """Reload the settings. If the daemon may not read the secret file, root can pass its
        contents as `secrets`."""
        result: ReloadResult = self._client.call("config.reload", secrets=list(secrets))
        return result

    def log(
        self,
        level: Literal["debug", "info", "warning", "error"] = "info",
        *,
        part: str = "",
        last: int = 0,
        follow: bool = True,
    ) -> Iterator[LogItem]:
        """Iterate over this daemon's log from `level` up. `part` selects a component, `last` starts
        with that many past lines, and `follow` waits for new ones."""
        return self._client._items("monitor", level=level, part=part, last=last, follow=follow)

    def flight_record(self) -> Iterator[FileSlice]:
        """Iterate over slices of the flight recorder's files, for `muster replay`."""
        return self._client._items("debug.flight")

    def whoami(self) -> WhoamiResult:
        """Return who this client is, and its grants."""
        result: WhoamiResult = self._client.call("whoami")
        return result

    def list_access(self) -> AccessResult:
        """List the grants of all users, groups, tokens and programs."""
        result: AccessResult = self._client.call("access.list")
        return result

    def grant(
        self,
        name: str,
        role: Literal["view", "use", "deploy", "admin"],
        *,
        kind: Literal["user", "group"] = "user",
        only: Sequence[str] = (),
    ) -> None:
        """Give a user or a group a role on all hosts. `only` limits it to name patterns."""
        self._client.call("access.grant", name=name, role=role, kind=kind, only=list(only))

    def revoke(
        self,
        name: str,
        *,
        kind: Literal["user", "group"] = "user",
        role: Literal["view", "use", "deploy", "admin"] | None = None,
        only: Sequence[str] = (),
    ) -> None:
        """Revoke the grants of a user or a group: all, or those with `role` or a pattern of
        `only`."""
        self._client.call("access.revoke", name=name, kind=kind, role=role, only=list(only))

    def create_token(
        self,
        name: str,
        role: Literal["view", "use", "deploy", "admin"],
        *,
        only: Sequence[str] = (),
        expires_in_s: float = 7776000.0,
    ) -> TokenResult:
        """Create a token with a role. The cluster stores only its hash."""
        result: TokenResult = self._client.call(
            "tokens.create", name=name, role=role, only=list(only), expires_in_s=expires_in_s
        )
        return result

    def revoke_token(self, name: str) -> None:
        """Revoke a token. Its open connections end within 5 s."""
        self._client.call("tokens.revoke", name=name)

    def reset_tokens(self) -> None:
        """Revoke all tokens, and replace the API's CA and the tokens of programs."""
        self._client.call("tokens.reset")

    def issue_certificate(self, names: Sequence[str] = ()) -> CertificateResult:
        """Issue a TLS certificate for this host's `muster-api`, from the cluster's CA. A token
        cannot ask for one."""
        result: CertificateResult = self._client.call("access.certificate", names=list(names))
        return result

    def alerts(self) -> AlertsResult:
        """List the current problems, the alerts that were sent, and the silences."""
        result: AlertsResult = self._client.call("alerts")
        return result

    def test_alerts(self) -> AlertsTestResult:
        """Send a test alert through each channel that is set up on this host."""
        result: AlertsTestResult = self._client.call("alerts.test")
        return result

    def silence(self, what: str, for_s: float, *, reason: str = "") -> None:
        """Silence the alerts of a node, a program or a kind of problem for `for_s` seconds. 0 ends
        the silence."""
        self._client.call("alerts.silence", what=what, for_s=for_s, reason=reason)

    def dump_store(self) -> Iterator[BackupItem]:
        """Iterate over the parts of a backup of the store. A node without a vote asks a voter."""
        return self._client._items("backup.store")

    def dump_shared(self) -> Iterator[StreamItem]:
        """Iterate over the parts of a file with this host's replica of the shared data."""
        return self._client._items("backup.shared")

    def backup_origin(self) -> OriginResult:
        """Return the id of the backup from which `muster restore` has made this cluster."""
        result: OriginResult = self._client.call("backup.origin")
        return result

    def export_volume(
        self, name: str, *, within_s: float = 300.0, stale: bool = False
    ) -> Iterator[StreamItem]:
        """Iterate over the parts of a tar archive of a program's volume, from any host. It is
        complete only after an item with `is_last`."""
        return self._client._items("volumes.export", name=name, within_s=within_s, stale=stale)

    def import_volume(self, name: str, node: str) -> Iterator[StreamItem]:
        """Replace the volume of a stopped program on one host. The first item names the `transfer`
        for `send_piece`. The files are in place after an item with `is_last`."""
        return self._client._items("volumes.import", name=name, node=node)

    def send_piece(self, transfer: str, at: int, data: bytes) -> None:
        """Send up to 256 KiB of the tar archive for `import_volume`, after its first `at` bytes.
        Empty `data` ends the archive."""
        self._client.call("volumes.piece", transfer=transfer, at=at, data=data)

    def volume_hosts(self, name: str) -> VolumeHostsResult:
        """Ask each member whether it could run a program, and how much space it has for its
        volume."""
        result: VolumeHostsResult = self._client.call("volumes.hosts", name=name)
        return result

    def rehome(
        self, name: str, on: Sequence[str], prefer: Sequence[str], is_wanted: bool, *, use: str = ""
    ) -> None:
        """Give a restored program other hosts, and choose the host that has its volume. No job runs
        again because of this."""
        self._client.call(
            "programs.rehome",
            name=name,
            on=list(on),
            prefer=list(prefer),
            is_wanted=is_wanted,
            use=use,
        )

    def health(self) -> HealthResult:
        """List all members with their newest vital signs."""
        result: HealthResult = self._client.call("health")
        return result

    def history(
        self, signs: Sequence[str], *, last_s: float = 3600.0, points: int = 120
    ) -> HistoryResult:
        """Return up to `points` values of each of these vital signs on each host, over the past
        `last_s` seconds."""
        result: HistoryResult = self._client.call(
            "health.history", signs=list(signs), last_s=last_s, points=points
        )
        return result

    def performance(self) -> PerformanceResult:
        """Report how fast the cluster is, and what would make it faster."""
        result: PerformanceResult = self._client.call("health.performance")
        return result

    def fences(self) -> FencesResult:
        """List the newest attempts to fence unresponsive hosts."""
        result: FencesResult = self._client.call("hosts.fences")
        return result

    def confirm_off(self, node: str) -> None:
        """Confirm that an unresponsive host is powered off, so that its fenced programs start
        elsewhere. If it is not, they may run twice."""
        self._client.call("hosts.confirm", node=node)

    def raft(self) -> RaftResult:
        """Return the state of Raft: the voters, and the progress of each."""
        result: RaftResult = self._client.call("raft")
        return result

    def transfer_leadership(self) -> None:
        """Hand the Raft leadership to another voter."""
        self._client.call("raft.transfer")

    def set_voters(self, size: int) -> None:
        """Set the desired number of voters: 1, 3, 5 or 7."""
        self._client.call("raft.voters", size=size)

    def add_seat(self, node: str) -> None:
        """Add a member to the Raft configuration, so that it votes."""
        self._client.call("raft.add", node=node)

    def remove_seat(self, node: str) -> None:
        """Remove a member from the Raft configuration, until `add_seat`."""
        self._client.call("raft.remove", node=node)

    def votes(self) -> VotesResult:
        """List the newest vote on each question."""
        result: VotesResult = self._client.call("votes")
        return result

    def end_vote(self, question: str, *, subject: str = "") -> None:
        """Release a question that a vote with `hold` keeps busy. With a `subject`, only that
        subject's hold ends."""
        self._client.call("votes.end", question=question, subject=subject)

    def partition(self) -> PartitionResult:
        """Report which voters this node reaches, and whether they form a quorum."""
        result: PartitionResult = self._client.call("partition")
        return result

    def backup(self, *, stale: bool = False) -> Iterator[BackupItem]:
        """Iterate over a backup of the store: a header, slices, and their number. `muster store
        backup` turns these into the file that `muster store restore` reads. `stale` reads this
        host's replica, without a quorum."""
        return self._client._items("store.backup", stale=stale)
