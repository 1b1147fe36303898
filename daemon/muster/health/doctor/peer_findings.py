"""Evaluates the results of checking other nodes. Pure.

Only one check reports each fault. For example, if a node has another secret, there is no finding
about its failed stream. If a node does not listen, there is none about lost packets.

Nodes exchange some settings as text (`SHARED`). None of them is secret. Settings that belong to a
single host (names, paths, addresses) are not exchanged.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from muster.base.config.reloading import LIVE
from muster.health.doctor import fast_failover
from muster.health.doctor.findings import CHECKS, Finding, fail, ok, skip, warn
from muster.health.doctor.peer_check import LEFT_BEHIND, REFUSED, TIMED_OUT, UNREACHABLE
from muster.membership.member_problems import check_host, start_on
from muster_protocol.base.wire.diagnosis import BUSY, FINE, FRAGMENTED, NONE, UNTRIED
from muster_protocol.health.evaluation import problems_if_lasting
from muster_protocol.limits import PACKET_BYTES_MAX
from muster_protocol.units import format_duration

if TYPE_CHECKING:
    from muster.base.config.load import Loaded
    from muster_protocol.control.methods import DiagnosisResult, PeerSeen

MTU_MIN: Final = PACKET_BYTES_MAX + 48
"""With the headers of IPv6 (40) and UDP (8)."""

OF_PEERS: Final = CHECKS[CHECKS.index("tcp") :]
"""The checks of other nodes."""

NEED_REPLY: Final = ("way-back", "clock-skew", "settings")
"""The checks that need the other node's own answer."""

_TIMING_EFFECT: Final = "the two nodes suspect or forget unresponsive members after different times"

SHARED: Final[Mapping[str, str]] = {
    "cluster.bootstrap_expect": "the two nodes cannot create a cluster together",
    "cluster.voters": "the first leader decides how many voters the cluster gets",
    "cluster.replace_voter_after_s": "how soon a missing voter is replaced depends on who leads",
    "cluster.hosts_boot_within_s": "how long programs wait for their data depends on who leads",
    "cluster.auto_upgrade": "whether the cluster's version rises by itself depends on who leads",
    "cluster.auto_rebalance": "whether programs move because of the load depends on who leads",
    "cluster.on_failure": "whether a failed version is rolled back depends on where it is declared",
    "cluster.placement": "which host gets a new program depends on who leads",
    "partition.quorum_size": "the two nodes need different numbers of voters before they act",
    **dict.fromkeys((
        "gossip.profile", "gossip.probe_interval_s", "gossip.probe_timeout_s",
        "gossip.suspicion_mult", "gossip.gossip_interval_s", "gossip.sync_interval_s",
        "gossip.reconnect_interval_s", "gossip.forget_failed_s", "gossip.forget_left_s",
        "gossip.forget_stopped_s",
    ), _TIMING_EFFECT),
}  # fmt: skip
"""Settings that all members should share, each with the effect of a difference."""

FOUNDING: Final = ("cluster.bootstrap_expect", "cluster.voters")
"""Settings that only matter before there is a cluster. Only then are they compared."""


def shared_settings(loaded: Loaded, *, has_cluster: bool) -> dict[str, str]:
    """Key -> effective value. Settings for the start of a cluster are left out if they are 0, as on
    a node that only joins one."""
    settings = {}
    for item in loaded.items:
        if item.key not in SHARED or (has_cluster and item.key in FOUNDING):
            continue
        if item.key in FOUNDING and not item.value:
            continue
        settings[item.key] = str(item.value)
    return settings


def evaluate_peers(diagnosis: DiagnosisResult) -> list[Finding]:
    """The findings about all nodes that were checked."""
    findings = [finding for peer in diagnosis.peers for finding in evaluate_peer(peer, diagnosis)]
    if not diagnosis.peers:
        findings += [skip(check, "there are no other nodes to check") for check in OF_PEERS]
    else:
        findings.append(fast_failover.evaluate(diagnosis))
    if diagnosis.unasked:
        findings.append(skip("tcp", f"{diagnosis.unasked} more nodes were not checked"))
    return findings


def evaluate_peer(peer: PeerSeen, here: DiagnosisResult) -> list[Finding]:
    """The findings about one node."""
    who = f"{peer.name} ({peer.address})" if peer.name else peer.address
    if peer.stream != FINE:
        return [_unreached_finding(peer, here, who)]
    took = "" if peer.connect_ms is None else f" in {peer.connect_ms:.0f} ms"
    return [
        ok("tcp", f"connected{took}", who),
        ok("secret", "it has the same secret", who),
        *_identity_findings(peer, here, who),
        *_packet_findings(peer, here, who),
        *_reply_findings(peer, here, who),
    ]


# --- nodes that were not reached ----------------------------------------------------------------


def _unreached_finding(peer: PeerSeen, here: DiagnosisResult, who: str) -> Finding:
    if peer.stream == "wrong-secret":
        return _other_secret(peer, here, who)
    if peer.stream in REFUSALS:
        check, what, fix = REFUSALS[peer.stream]
        return fail(check, f"{what} ({peer.why})", fix, who)
    if peer.stream == "self":
        return ok("addresses", "this is the node's own address: skipped", who)
    if peer.stream == "version":
        how = "muster upgrade lists the release of each member; install the same on both nodes"
        return fail("release", peer.why, how, who)
    if peer.stream == REFUSED:
        return _nobody_listens(peer, here, who)
    if peer.stream in (TIMED_OUT, UNREACHABLE):
        udp_note = "" if peer.packets != FINE else "; UDP packets arrive"
        return fail(
            "tcp", f"no connection: {peer.why.lower()}{udp_note}", check_host(peer.address), who
        )
    fix = f"check that musterd listens at {peer.address} and has the same secret as this node"
    return fail("tcp", f"{peer.why} ({peer.stream})", fix, who)


def _nobody_listens(peer: PeerSeen, here: DiagnosisResult, who: str) -> Finding:
    what = "the host answers, but no musterd listens there"
    if peer.origin == "member":
        what = f"{what}: the member is {peer.state}"
        return fail("tcp", what, start_on({peer.name: peer.address}), who)
    if here.cluster:
        fix = "start musterd there, or remove the address from cluster.join"
        return warn("tcp", what, fix, who)
    return skip("tcp", f"{what} yet", who)


_FIX_OTHER_KEY: Final = (
    "copy the secret file of the cluster to both hosts, mode 0600; to compare: muster keys list "
    "FILE"
)
_FIX_FOREIGN_CLUSTER: Final = (
    "remove the address from cluster.join; to join that cluster, start with an empty state "
    "directory"
)
_FIX_DUPLICATE_ID: Final = (
    "stop the copy, move its state directory away, and start it again; restart the original if it "
    "still reports this"
)
_REJOIN: Final = "then: muster raft recover --rejoin CLUSTER (docs/operating/recovery.md)"

REFUSALS: Final[Mapping[str, tuple[str, str, str]]] = {
    "wrong-secret": ("secret", "it has another cluster secret", _FIX_OTHER_KEY),
    "foreign-key": ("secret", "it has another cluster secret or label", _FIX_OTHER_KEY),
    "foreign-label": ("cluster", "it has another label",
        "set the same cluster.label on both nodes, or remove the address from cluster.join"),
    "foreign-cluster": ("cluster", "it belongs to another cluster", _FIX_FOREIGN_CLUSTER),
    "recovered": ("cluster", "its cluster was recovered without this node",
        f"stop musterd here, {_REJOIN}"),
    LEFT_BEHIND: ("cluster",
        "it still belongs to the old cluster, from which this one was recovered",
        f"stop musterd there, {_REJOIN}"),
    "duplicate-id": ("cluster",
        "it has the same id as this node: somebody copied the state directory", _FIX_DUPLICATE_ID),
    "wrong-peer": ("cluster", "another node now uses this address",
        "do two hosts share the address, or was the node reinstalled? See: muster members"),
}  # fmt: skip
"""For each cause of a refusal: the check, the meaning, and the fix. `muster status` uses them."""


def _other_secret(peer: PeerSeen, here: DiagnosisResult, who: str) -> Finding:
    ours = ", ".join(here.key_ids) or "none"
    if peer.shown_label and here.label not in (peer.shown_label, ""):
        what = f"it has the label {peer.shown_label!r}, this node has {here.label!r}"
        return fail("cluster", what, "set the same cluster.label on both nodes", who)
    there = f", key there: {peer.shown_key}" if peer.shown_key else ""
    check, what, fix = REFUSALS["wrong-secret"]
    return fail(check, f"{what} (keys here: {ours}{there})", fix, who)


# --- nodes that were reached --------------------------------------------------------------------


def _identity_findings(peer: PeerSeen, here: DiagnosisResult, who: str) -> Iterator[Finding]:
    if peer.twin:
        where = "its own address" if peer.twin == "this node" else peer.twin
        what = f"it reports that the id in this state directory is in use at {where}"
        if here.back:
            fix = (
                "if that node runs on a copy of this directory, move this directory away: this "
                "node then starts as a new one"
            )
            yield fail("cluster", what, fix, who)
        else:  # the other process is probably this node's own daemon, which did not answer us
            what = f"{what}; a process on this host uses the directory or the node's port"
            yield skip("cluster", what, who)
    if peer.namesake:
        what = f"it knows another node with this node's name, at {peer.namesake}"
        fix = "change node.name on one of the two hosts, and restart that node"
        yield fail("name", what, fix, who)
    if not (peer.twin or peer.namesake):
        yield ok("cluster", "it is in the same cluster and has its own id", who)


def _packet_findings(peer: PeerSeen, here: DiagnosisResult, who: str) -> list[Finding]:
    """Check whether the packets of this node arrived, and their replies came back."""
    if peer.packets == UNTRIED:
        return [skip("udp", "not checked", who)]
    if peer.packets == NONE:
        there = _port(peer.address)
        here_too = _port(here.back or peer.address)
        what = "TCP streams work, but UDP packets or their answers are lost"
        fix = f"open UDP {there} on that host and UDP {here_too} on this one, in both directions"
        return [fail("udp", what, fix, who)]
    arrive = ok("udp", "packets arrive, and so do the answers", who)
    return [arrive, _mtu_finding(peer.packets, who, "there")]


def _port(address: str) -> str:
    return address.rpartition(":")[2]


def _mtu_finding(outcome: str, who: str, direction: str) -> Finding:
    what = f"packets of {PACKET_BYTES_MAX} bytes"
    if outcome == FINE:
        return ok("mtu", f"{what} get {direction} whole", who)
    fix = (
        f"set an MTU of at least {MTU_MIN} on all hosts and switches in between; ip link show "
        "lists it"
    )
    if outcome == FRAGMENTED:
        what = f"{what} get {direction} in fragments: the MTU is below {MTU_MIN}"
        return warn("mtu", what, fix, who)
    return fail("mtu", f"{what} do not get {direction}, but small ones do", fix, who)


def _reply_findings(peer: PeerSeen, here: DiagnosisResult, who: str) -> list[Finding]:
    """The findings that depend on the other node's own answer."""
    if peer.told == BUSY:
        return [skip(check, "it is busy with other checks: try again", who) for check in NEED_REPLY]
    if peer.told != FINE:
        what = f"it did not answer ({peer.told or 'no time was left'})"
        fix = "try again; if this lasts, read its log: journalctl -u musterd"
        return [warn("way-back", what, fix, who)]
    back = _return_path_findings(peer, here, who)
    settings = _settings_findings(peer, here, who)
    return [*back, _skew_finding(peer, who), *settings]


def _return_path_findings(peer: PeerSeen, here: DiagnosisResult, who: str) -> list[Finding]:
    if not here.back:
        return [skip("way-back", "not checked: this node's daemon is not running", who)]
    if peer.back_stream == UNTRIED:
        reason = f"it sees this node at {peer.seen_host} and does not know {here.back} yet"
        return [skip("way-back", reason, who)]
    findings = []
    how = f"{_port(here.back)} in this host's firewall; check node.advertise"
    if peer.back_stream != FINE:
        what = f"it cannot connect to this node at {here.back} ({peer.back_stream})"
        findings.append(fail("way-back", what, f"open TCP {how}", who))
    if peer.back_packets == NONE:
        what = f"its UDP packets do not reach this node at {here.back}, or the answers are lost"
        findings.append(fail("way-back", what, f"open UDP {how}", who))
    elif peer.back_packets == UNTRIED:
        findings.append(skip("way-back", "not checked: no time was left to try its packets", who))
    elif peer.back_packets != FINE:
        findings.append(_mtu_finding(peer.back_packets, who, "back"))
    return findings or [ok("way-back", f"it reaches this node at {here.back}, by TCP and UDP", who)]


def _skew_finding(peer: PeerSeen, who: str) -> Finding:
    """Evaluate the clock skew, as far as it is certain, by the health monitor's rule."""
    if peer.skew_ms is None:
        return skip("clock-skew", "it did not report its time", who)
    certain_s = (abs(peer.skew_ms) - peer.uncertainty_ms) / 1000
    if not problems_if_lasting(who, {"clock": certain_s}, {}):
        return ok("clock-skew", f"within {max(abs(peer.skew_ms), peer.uncertainty_ms)} ms", who)
    direction = "ahead of" if peer.skew_ms > 0 else "behind"
    what = f"its clock is {format_duration(abs(peer.skew_ms) / 1000)} {direction} this one"
    how = "synchronise both clocks by NTP; timedatectl shows their state"
    return warn("clock-skew", what, how, who)


def _settings_findings(peer: PeerSeen, here: DiagnosisResult, who: str) -> list[Finding]:
    findings = []
    for key, effect in SHARED.items():
        theirs = peer.settings.get(key)
        ours = here.settings.get(key)
        if theirs is None or ours is None or theirs == ours:
            continue
        what = f"{key} is {theirs} there and {ours} here: {effect}"
        fix = f"set the same {key} on both nodes, then {'reload' if key in LIVE else 'restart'}"
        make_finding = fail if key == "cluster.bootstrap_expect" else warn
        findings.append(make_finding("settings", what, fix, who))
    return findings or [ok("settings", "it has the same settings", who)]
