# Generated from requests.py: edit that, and run `make update-client`.
# Generated from muster_protocol/control/methods.py: edit that, and run `make update-client`.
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
    from muster_protocol.control.backups import (
        OriginResult,
        SnapshotFilesItem,
        SnapshotRestoreItem,
        SnapshotRetainedResult,
        SnapshotsResult,
        StreamItem,
        VolumeHostsResult,
    )
    from muster_protocol.control.bases import DoneResult
    from muster_protocol.control.declarations import DeclarationItem
    from muster_protocol.control.durable import BlobsResult
    from muster_protocol.control.failover import FailoverResult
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
    from muster_protocol.control.queues import QueuesResult
    from muster_protocol.control.requests import RequestsItem
    from muster_protocol.control.routes import RoutesResult
    from muster_protocol.control.sites import SitesResult
    from muster_protocol.control.store import (
        BackupItem,
        LimitResult,
        PartitionResult,
        RaftResult,
        VotesResult,
    )
    from muster_protocol.control.topology import TopologyResult
    from muster_protocol.control.variables import VariablesResult


class Requests:
    """The methods of `cluster.admin` that each send one request."""

    def __init__(self, client: Transport) -> None:
        self._client = client

    def join(self, addresses: Sequence[str]) -> JoinResult:
        """Give this node the addresses of members of its cluster to contact."""
        return self._client.call("join", addresses=list(addresses))

    def leave(self, *, force: bool = False) -> DoneResult:
        """Take this node out of the cluster permanently, and stop its daemon. With `force`, it
        leaves even if it cannot hand over its Raft seat or its shared data."""
        return self._client.call("leave", force=force)

    def forget(self, node: str, *, force: bool = False) -> DoneResult:
        """Remove a failed or stopped member that will not come back. `force` does so even if it has
        the last copy of an artifact."""
        return self._client.call("forget", node=node, force=force)

    def safe_to_stop(self, *, will_stop: bool = False, vote: bool = True) -> SafeToStopResult:
        """Check whether the cluster can do without this node now. `will_stop` reserves the stop for
        30 s, so that no other node stops too. `vote` lets other hosts veto it."""
        return self._client.call("safe-to-stop", will_stop=will_stop, vote=vote)

    def keys(self) -> KeyStatusResult:
        """List the ids of the cluster's secrets."""
        return self._client.call("keys")

    def upgrade(self) -> UpgradeResult:
        """Return the members' releases, and the cluster version."""
        return self._client.call("upgrade")

    def finish_upgrade(self) -> DoneResult:
        """Raise the cluster version. Older releases can no longer join afterwards."""
        return self._client.call("upgrade.finish")

    def diagnose(self, peers: Sequence[str] = ()) -> DiagnosisResult:
        """Return this daemon's findings for `muster doctor`. `peers` are further addresses to
        check."""
        return self._client.call("doctor", peers=list(peers))

    def components(self) -> AgentsResult:
        """List the daemon's own components. Your agents are in `cluster.programs`."""
        return self._client.call("agents")

    agents = components

    def unpark_component(self, name: str) -> DoneResult:
        """Restart a component of the daemon that has failed too often."""
        return self._client.call("agents.unpark", name=name)

    unpark_agent = unpark_component

    def call_component(self, name: str, action: str) -> DoneResult:
        """Run an action without parameters on a component of the daemon."""
        return self._client.call("agents.call", name=name, action=action)

    call_agent = call_component

    def discovery(self) -> DiscoveryResult:
        """Report how this node discovers others."""
        return self._client.call("discovery")

    def topology(self) -> TopologyResult:
        """List the connections between the nodes, with their latencies."""
        return self._client.call("topology")

    def reset_bootstrap(self) -> DoneResult:
        """Withdraw from a cluster creation that cannot complete."""
        return self._client.call("bootstrap.reset")

    def config(self) -> ConfigResult:
        """Return the settings of this daemon."""
        return self._client.call("config")

    def reload_config(self, secrets: Sequence[bytes] = ()) -> ReloadResult:
        """Reload the settings. If the daemon may not read the secret file, root can pass its
        contents as `secrets`."""
        return self._client.call("config.reload", secrets=list(secrets))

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
        return self._client.call("whoami")

    def list_access(self) -> AccessResult:
        """List the grants of all users, groups, tokens and programs."""
        return self._client.call("access.list")

    def grant(
        self,
        name: str,
        role: Literal["view", "use", "deploy", "admin"],
        *,
        kind: Literal["user", "group"] = "user",
        only: Sequence[str] = (),
    ) -> DoneResult:
        """Give a user or a group a role on all hosts. `only` limits it to name patterns."""
        return self._client.call(
            "access.grant", name=name, role=role, kind=kind, only=list(only)
        )

    def revoke(
        self,
        name: str,
        *,
        kind: Literal["user", "group"] = "user",
        role: Literal["view", "use", "deploy", "admin"] | None = None,
        only: Sequence[str] = (),
    ) -> DoneResult:
        """Revoke the grants of a user or a group: all, or those with `role` or a pattern of
        `only`."""
        return self._client.call(
            "access.revoke", name=name, kind=kind, role=role, only=list(only)
        )

    def create_token(
        self,
        name: str,
        role: Literal["view", "use", "deploy", "admin"],
        *,
        only: Sequence[str] = (),
        expires_in_s: float = 7776000.0,
    ) -> TokenResult:
        """Create a token with a role. The cluster stores only its hash."""
        return self._client.call(
            "tokens.create", name=name, role=role, only=list(only), expires_in_s=expires_in_s
        )

    def revoke_token(self, name: str) -> DoneResult:
        """Revoke a token. Its open connections end within 5 s."""
        return self._client.call("tokens.revoke", name=name)

    def reset_tokens(self) -> DoneResult:
        """Revoke all tokens, and replace the API's CA and the tokens of programs."""
        return self._client.call("tokens.reset")

    def issue_certificate(self, names: Sequence[str] = ()) -> CertificateResult:
        """Issue a TLS certificate for this host's `muster-api`, from the cluster's CA. A token
        cannot ask for one."""
        return self._client.call("access.certificate", names=list(names))

    def alerts(self) -> AlertsResult:
        """List the current problems, the alerts that were sent, and the silences."""
        return self._client.call("alerts")

    def test_alerts(self) -> AlertsTestResult:
        """Send a test alert through each channel that is set up on this host."""
        return self._client.call("alerts.test")

    def silence(self, what: str, for_s: float, *, reason: str = "") -> DoneResult:
        """Silence the alerts of a node, a program or a kind of problem for `for_s` seconds. 0 ends
        the silence."""
        return self._client.call("alerts.silence", what=what, for_s=for_s, reason=reason)

    def dump_store(self, *, salvage: bool = False) -> Iterator[BackupItem]:
        """Iterate over the parts of a backup of the store. A node without a vote asks a voter."""
        return self._client._items("backup.store", salvage=salvage)

    def dump_shared(self) -> Iterator[StreamItem]:
        """Iterate over the parts of a file with this host's replica of the shared data."""
        return self._client._items("backup.shared")

    def backup_origin(self) -> OriginResult:
        """Return the id of the backup from which `muster restore` has made this cluster."""
        return self._client.call("backup.origin")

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

    def send_piece(self, transfer: str, at: int, data: bytes) -> DoneResult:
        """Send up to 256 KiB of the tar archive for `import_volume`, after its first `at` bytes.
        Empty `data` ends the archive."""
        return self._client.call("volumes.piece", transfer=transfer, at=at, data=data)

    def volume_hosts(self, name: str) -> VolumeHostsResult:
        """Ask each member whether it could run a program, and how much space it has for its
        volume."""
        return self._client.call("volumes.hosts", name=name)

    def volume_snapshots(self, name: str) -> SnapshotsResult:
        """List the retained snapshots of a program's volume."""
        return self._client.call("volumes.snapshots", name=name)

    def retain_snapshot(self, name: str) -> SnapshotRetainedResult:
        """Retain a snapshot of a program's btrfs volume as it is now."""
        return self._client.call("volumes.retain", name=name)

    def snapshot_files(
        self, name: str, snapshot: str, path: str
    ) -> Iterator[SnapshotFilesItem]:
        """Iterate over the entries of a directory in a retained snapshot. No link is followed."""
        return self._client._items("volumes.files", name=name, snapshot=snapshot, path=path)

    def read_snapshot_file(self, name: str, snapshot: str, path: str) -> Iterator[StreamItem]:
        """Iterate over the parts of a regular file in a retained snapshot. It is complete only
        after an item with `is_last`. No link is followed."""
        return self._client._items("volumes.read", name=name, snapshot=snapshot, path=path)

    def restore_volume(
        self, name: str, snapshot: str, *, path: str = ""
    ) -> Iterator[SnapshotRestoreItem]:
        """Restore the volume of a stopped program, or one path of it, from a retained snapshot. The
        files are in place after an item with `is_last`."""
        return self._client._items("volumes.restore", name=name, snapshot=snapshot, path=path)

    def restore_begin(
        self,
        name: str,
        backup: str,
        record: bytes,
        code: Sequence[bytes],
        sealed: dict[str, bytes],
        secrets: dict[str, bytes],
    ) -> DoneResult:
        """Declare a program from a backup. It cannot start before `restore_finish`. An existing
        name is refused, unless its restore from the same backup is unfinished."""
        return self._client.call(
            "restore.begin",
            name=name,
            backup=backup,
            record=record,
            code=list(code),
            sealed=sealed,
            secrets=secrets,
        )

    def restore_states(
        self, name: str, backup: str, states: dict[str, bytes], entries: dict[str, bytes]
    ) -> DoneResult:
        """Store saved states and entries of a program that is being restored, in one
        transaction."""
        return self._client.call(
            "restore.states", name=name, backup=backup, states=states, entries=entries
        )

    def restore_finish(self, names: Sequence[str], backup: str) -> DoneResult:
        """Finish the restore of these programs. They stay stopped."""
        return self._client.call("restore.finish", names=list(names), backup=backup)

    def rehome(
        self, name: str, on: Sequence[str], prefer: Sequence[str], is_wanted: bool, *, use: str = ""
    ) -> DoneResult:
        """Give a restored program other hosts, and choose the host that has its volume. No job runs
        again because of this."""
        return self._client.call(
            "programs.rehome",
            name=name,
            on=list(on),
            prefer=list(prefer),
            is_wanted=is_wanted,
            use=use,
        )

    def blobs(self, name: str = "") -> BlobsResult:
        """List the artifacts and large code of one program or of all, with sizes and hosts."""
        return self._client.call("blobs.list", name=name)

    def failover(self) -> FailoverResult:
        """List the hosts' leases, and a pause of failover."""
        return self._client.call("failover")

    def pause_failover(self, for_s: float) -> DoneResult:
        """Pause failover, so that no program stops for a lost network or quorum. The pause protects
        a host only once `failover()` shows that it has confirmed it."""
        return self._client.call("failover.pause", for_s=for_s)

    def resume_failover(self) -> DoneResult:
        """End a pause of failover. `failover()` shows which hosts have confirmed that."""
        return self._client.call("failover.resume")

    def health(self) -> HealthResult:
        """List all members with their newest vital signs."""
        return self._client.call("health")

    def history(
        self, signs: Sequence[str], *, last_s: float = 3600.0, points: int = 120
    ) -> HistoryResult:
        """Return up to `points` values of each of these vital signs on each host, over the past
        `last_s` seconds."""
        return self._client.call(
            "health.history", signs=list(signs), last_s=last_s, points=points
        )

    def performance(self) -> PerformanceResult:
        """Report how fast the cluster is, and what would make it faster."""
        return self._client.call("health.performance")

    def fences(self) -> FencesResult:
        """List the newest attempts to fence unresponsive hosts."""
        return self._client.call("hosts.fences")

    def confirm_off(self, node: str) -> DoneResult:
        """Confirm that an unresponsive host is powered off, so that its programs start elsewhere,
        also during a pause of failover. If it is not, they may run twice."""
        return self._client.call("hosts.confirm", node=node)

    def routes(self) -> RoutesResult:
        """List the routes, with their backends and the expiry of their certificates."""
        return self._client.call("routes.list")

    def requests(
        self,
        site: str = "",
        *,
        path: str = "",
        statuses: tuple[str, ...] = (),
        since: float = 0.0,
        until: float = 0.0,
        follow: bool = False,
    ) -> Iterator[RequestsItem]:
        """Iterate over the access logs of all hosts in batches, as `muster requests` does."""
        return self._client._items(
            "routes.requests",
            site=site,
            path=path,
            statuses=statuses,
            since=since,
            until=until,
            follow=follow,
        )

    def sites(
        self, program: str = "", *, last_s: float = 86400.0, points: int = 0
    ) -> SitesResult:
        """Return the requests, errors and response times of routes, and the figures of
        databases."""
        return self._client.call(
            "health.sites", program=program, last_s=last_s, points=points
        )

    def variables(self, name: str = "") -> VariablesResult:
        """List the variables, with their results over time and their best values."""
        return self._client.call("variables.list", name=name)

    def export_programs(self, name: str = "") -> Iterator[DeclarationItem]:
        """Read the stored declarations of programs, without the contents of their secrets."""
        return self._client._items("programs.export", name=name)

    def queues(self) -> QueuesResult:
        """List the queues, with their numbers of jobs in each state."""
        return self._client.call("queues.list")

    def raft(self) -> RaftResult:
        """Return the state of Raft: the voters, and the progress of each."""
        return self._client.call("raft")

    def transfer_leadership(self) -> DoneResult:
        """Hand the Raft leadership to another voter."""
        return self._client.call("raft.transfer")

    def set_voters(self, size: int) -> DoneResult:
        """Set the desired number of voters: 1, 3, 5 or 7."""
        return self._client.call("raft.voters", size=size)

    def add_seat(self, node: str) -> DoneResult:
        """Add a member to the Raft configuration, so that it votes."""
        return self._client.call("raft.add", node=node)

    def remove_seat(self, node: str) -> DoneResult:
        """Remove a member from the Raft configuration, until `add_seat`."""
        return self._client.call("raft.remove", node=node)

    def votes(self) -> VotesResult:
        """List the newest vote on each question."""
        return self._client.call("votes")

    def end_vote(self, question: str, *, subject: str = "") -> DoneResult:
        """Release a question that a vote with `hold` keeps busy. With a `subject`, only that
        subject's hold ends."""
        return self._client.call("votes.end", question=question, subject=subject)

    def partition(self) -> PartitionResult:
        """Report which voters this node reaches, and whether they form a quorum."""
        return self._client.call("partition")

    def store_limit(self, limit_bytes: int | None = None) -> LimitResult:
        """Return the size and the limit of the store. `limit_bytes` sets the limit first, to
        between 256 MiB and 8 GiB."""
        return self._client.call("store.limit", limit_bytes=limit_bytes)

    def backup(self, *, salvage: bool = False, stale: bool = False) -> Iterator[BackupItem]:
        """Iterate over a backup of the store: a header, slices, and their number. `muster store
        backup` turns these into the file that `muster store restore` reads. `stale` reads this
        host's replica, without a quorum."""
        return self._client._items("store.backup", salvage=salvage, stale=stale)
