"""Rules that turn notices and signals into events for the operator.

A state machine reports to the operator by a notice (`effects.Notify`) and to other components by a
signal. Most of these only go to the log. This table lists those that answer "what happened last
night?", with rules for each; the first rule whose `where` matches is used.

Texts and causes are templates over the fields. A node's id is shown as its name, if that is known,
and a missing field as nothing. Only fields that a rule names go into an event, so a field that is
added to a notice later does not reach the disk by itself. Changes of the store make no events:
their keys belong to the users, and there may be many.

`IGNORED` lists all other notices, with the reason. A test finds notices that are in neither table.
"""

from __future__ import annotations

import itertools
import operator
import string
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from muster_protocol.health.events import Draft

Names = Callable[[str], str]
"""Maps a node's id to its name, and any other text to itself."""


class Rule(msgspec.Struct, frozen=True):
    """The rule for one kind of event. `source`: the notice or signal. `where`: required values of
    fields. `subject`: the field with the name of the member or component. `data`: fields to store
    for programs."""

    source: str
    kind: str
    words: str
    severity: str = "info"
    cause: str = ""
    subject: str = ""
    data: tuple[str, ...] = ()
    where: Mapping[str, object] = msgspec.field(default_factory=dict)


_ROLE: Final = ("term",)
_MEMBER: Final = ("node", "address", "incarnation")
_PROGRAM: Final = ("name", "slot", "node")
_FENCED: Final = ("node", "programs")
_REJOINED: Final = ("name", "node", "since", "seconds", "is_merged")
_DATA_CHANGES: Final = (
    "put", "delete", "delete-prefix", "shared put", "shared remove", "shared count"
)  # fmt: skip


def _by_source(*rules: Rule) -> Mapping[str, tuple[Rule, ...]]:
    groups = itertools.groupby(rules, key=operator.attrgetter("source"))
    return {source: tuple(group) for source, group in groups}


NOTICES: Final = _by_source(
    # --- leadership and voters
    Rule("raft.role.changed", "election.started", "this node starts an election, after term {term}",
         "info", "{cause}", data=_ROLE, where={"role": "candidate"}),
    Rule("raft.role.changed", "leadership.won", "this node is now the leader, in term {term}",
         "info", "{cause}", data=_ROLE, where={"role": "leader"}),
    Rule("raft.role.changed", "leadership.lost", "this node handed leadership over", "info",
         "{cause}", data=_ROLE, where={"was": "leader", "cause": "handed-over"}),
    Rule("raft.role.changed", "leadership.lost", "this node is no longer the leader", "warning",
         "{cause}", data=_ROLE, where={"was": "leader"}),
    Rule("raft.electorate.changed", "voters.changed", "voters: {voters}",
         data=("index", "voters", "learners"), where={"learners": []}),
    Rule("raft.electorate.changed", "voters.changed", "voters: {voters}; learners: {learners}",
         data=("index", "voters", "learners")),
    Rule("raft.seat.lost", "seat.lost",
         "this node is no longer a voter: it was removed, or it left", "warning", data=("index",)),
    Rule("raft.voting.suspended", "voting.suspended", "this node has suspended its vote", "error",
         "{reason}"),
    Rule("raft.disk.stuck", "disk.stuck", "the disk hangs: this node hands leadership over",
         "warning", "a sync of the journal does not finish"),
    Rule("raft.state.diverged", "state.diverged", "the stored data of the voters differs: {nodes}",
         "error", "they applied the same log with different results", data=("index", "nodes")),
    Rule("store.pages.damaged", "state.damaged", "agents' data on this node's disk is damaged",
         "error", "a page in {path} is missing, or does not match its checksum"),
    Rule("store.pages.repaired", "state.repaired", "this node has all data of agents again",
         "warning", "it has repaired {path}"),
    Rule("store.pages.lost", "state.lost", "damaged data of agents was given up",
         "error", "for a change of {program}: {reason}"),
    Rule("store.pages.hands.over", "state.stalled", "this node hands leadership over",
         "warning", "its database with the agents' data is slow or damaged"),
    Rule("raft.entry.skipped", "entry.skipped", "this node could not apply an entry of the log",
         "error", "{reason}", data=("index",)),
    Rule("raft.snapshot.failed", "snapshot.failed", "this node could not install a snapshot",
         "warning", "{reason}"),
    Rule("journal.torn.tail.cut", "journal.cut",
         "removed {bytes} bytes of an unfinished write from the end of the journal", "warning",
         "the process or the host stopped during the write", data=("bytes",)),
    Rule("shared.file.unusable", "shared.damaged",
         "this host takes its shared data from others, and has moved its own file aside: {aside}",
         "warning", "{why}", data=("aside",)),
    # --- founding
    Rule("bootstrap.proposed", "founding.proposed",
         "this node proposes to create a cluster with {founders}"),
    Rule("bootstrap.decided", "cluster.founded", "the cluster was created", data=("cluster",)),
    Rule("bootstrap.aborted", "founding.aborted", "no cluster with {founders} came about",
         "warning"),
    Rule("bootstrap.refused", "founding.refused",
         "cannot create a cluster: {candidates} are ready, {expected} are expected", "error",
         "{hint}"),
    Rule("bootstrap.several.clusters", "founding.refused",
         "cannot create or join a cluster: the nodes here belong to several", "error",
         "{clusters}"),
    Rule("bootstrap.promise.stands", "founding.refused",
         "cannot join the cluster: this node has promised to help create another one", "error",
         "{hint}", data=("cluster",)),
    # --- components
    Rule("agent.failed", "agent.failed", "component {agent} failed; the daemon restarts it",
         "error", "{error}", "agent", ("restarts", "retry_in_s")),
    Rule("agent.parked", "agent.parked",
         "component {agent} failed too often; the daemon no longer restarts it", "error", "{error}",
         "agent", ("restarts",)),
    # --- programs
    Rule("programs.record.unreadable", "record.unreadable",
         "the stored data of a program cannot be read: {key}", "error", "{reason}", data=("key",)),
    Rule("programs.secret.unreadable", "secret.unreadable",
         "{program} does not get its secret files", "error", "{reason}", "program"),
    Rule("programs.task.delayed", "task.delayed",
         "the removal, reset or rollback of {program} is delayed", "warning",
         "{reason}", "program"),
    Rule("agents.expiry.delayed", "expiry.delayed",
         "idle agents of {program} expire later", "warning", "{reason}", "program"),
    Rule("signals.without.key", "signals.keyless",
         "the signal {signal} has reached no agent of {program}", "warning",
         "that class is keyed, and the signal's field `key` is no text and no whole number",
         data=("signal", "program")),
    Rule("agents.refused", "message.refused", "a message of the agent {program} was refused",
         "warning", "{reason}", "program"),
    Rule("programs.worker.refused", "worker.refused", "this node cannot use the worker of its host",
         "error", "{reason}"),
    Rule("programs.lease.lapsed", "lease.lapsed", "this host lost its lease, and ended {programs}",
         "warning", "it did not hear from the other hosts in time"),
    Rule("alert.command.failed", "alert.failed", "the command of [alerts] failed: {command}",
         "warning", "{reason}", data=("alert",)),
    Rule("alert.way.failed", "alert.unsent", "alerts cannot be sent: {way}: {reason}",
         "warning", "{hint}", "way"),
    Rule("alert.way.recovered", "alert.sent", "alerts can be sent again: {way}", "info",
         subject="way"),
    Rule("health.alarm.began", "alarm.began", "{text}", "error", "{next}", "node", ("key", "node"),
         where={"severity": "error"}),
    Rule("health.alarm.began", "alarm.began", "{text}", "warning", "{next}", "node",
         ("key", "node"), where={"severity": "warning"}),
    Rule("health.alarm.began", "alarm.began", "{text}", "info", "{next}", "node", ("key", "node")),
    Rule("health.alarm.ended", "alarm.ended", "over: {text}", "info", subject="node",
         data=("key", "node")),
    Rule("health.step.advised", "recovery.advised", "this would help: {text}", "warning",
         "{reason}", "node", ("step",)),
    Rule("health.step.taken", "recovery.begun", "the cluster helps itself: {text}", "warning",
         "{reason}", "node", ("step",)),
    Rule("health.step.ended", "recovery.ended", "{node} is well, and takes programs again", "info",
         subject="node"),
    # --- identity and the network
    Rule("identity.created", "identity.created", "this node has created its id", "info",
         "the state directory was empty", data=("node",)),
    Rule("identity.machine.changed", "identity.moved",
         "the state directory comes from another host", "warning", "{hint}"),
    Rule("membership.identity.duplicate", "identity.duplicate",
         "a node at {other_address} has the same id as this one", "error",
         "somebody copied the state directory, or started a second daemon with it",
         data=("other_address",)),
    Rule("membership.name.duplicate", "name.duplicate", "two members have the name {name}",
         "warning", subject="name", data=("nodes",)),
    Rule("membership.cluster.foreign", "cluster.foreign",
         "{name} at {address} belongs to another cluster", "warning",
         "it has this cluster's secret, but was created or recovered separately", "name",
         ("cluster", "ours")),
    Rule("membership.packets.blocked", "packets.blocked",
         "no UDP packets arrive from {name} at {address}, only TCP works", "warning",
         "a firewall or switch between the two nodes drops UDP", "name", _MEMBER[:2]),
    Rule("discovery.link.lost", "link.lost", "{node} no longer answers this node directly",
         "warning", "packets between the two get lost, and other members still reach it", "node",
         ("node",)),
    Rule("discovery.link.restored", "link.restored", "{node} answers this node directly again",
         "info", "the connection was broken for {seconds} s", "node", ("node", "seconds")),
    Rule("membership.suspicion.refuted", "suspicion.refuted",
         "other members took this node for {state}, and it refuted that", "warning",
         "reported by {told_by}; local health score {local_health}", data=("incarnation",)),
    Rule("address.awaited", "address.awaited", "this node waits until the host has its address",
         "warning", "{why}"),
    Rule("address.lost", "address.lost", "this host has lost the address {address}", "error",
         "other nodes still use that address", data=("address",)),
    Rule("address.changed", "address.changed", "other nodes now reach this one at {address}",
         "warning", "before, they used {was}", data=("address", "was")),
    Rule("address.back", "address.back", "this host has its address {address} again",
         data=("address",)),
    # --- the host
    Rule("raft.follower.lost.log", "log.lost",
         "{node} has lost log entries that it had acknowledged", "error",
         "somebody restored an older copy of its state directory: it had {held} entries, now it "
         "has {holds}", "node", ("held", "holds")),
    Rule("membership.member.refused", "member.refused",
         "{name} cannot join: there are too many members", "error", "{hint}", "name", _MEMBER),
    Rule("disk.low", "disk.low", "this node's disk is nearly full, or refuses writes", "error",
         "{free_bytes} bytes are free in {path}", data=("free_bytes",)),
    Rule("disk.recovered", "disk.recovered", "this node's disk has free space again", "info",
         "{free_bytes} bytes are free in {path}", data=("free_bytes",)),
    Rule("disk.full", "disk.full",
         "a write failed because the disk is full; the node retries until it succeeds", "error",
         "{reason}"),
    Rule("disk.reserve.used", "disk.reserve",
         "this node now uses the disk space that it kept in reserve", "warning",
         "the disk is full"),
    Rule("disk.low.hands.over", "disk.handover", "this node hands leadership over", "warning",
         "its disk is full, and another voter has free space"),
    Rule("raft.unreachable.hands.over", "leader.unreachable", "this node hands leadership over",
         "warning", "the other voters cannot open TCP connections to it"),
    Rule("host.suspended", "host.suspended", "the host was paused for {seconds} s", "warning",
         "the host or its virtual machine was suspended", data=("seconds",)),
    Rule("clock.stepped", "clock.stepped", "the wall clock jumped by {seconds} s", "warning",
         data=("seconds",)),
    Rule("cluster.version.raised", "version.raised", "the cluster now uses version {version}",
         "info", "every member supports it", data=("version",)),
    # --- what operators do
    Rule("control.command", "operator.command", "operator: {command}{_given}", "info",
         "{_by}", data=("command", "uid", "pid", "by", "program")),
    Rule("keys.replaced", "keys.replaced",
         "the daemon reloaded the cluster's secrets: {keys} in use", "info", "reload",
         data=("keys", "removed")),
    Rule("config.unchanged", "config.reloaded",
         "the daemon reloaded the configuration: nothing changed", "info", "reload"),
    Rule("config.not.reloaded", "config.refused", "the daemon could not reload the configuration",
         "warning", "{why}"),
    Rule("config.applied", "config.reloaded",
         "the daemon reloaded the configuration: it applied {keys}", "info", "reload",
         data=("keys",)),
    Rule("config.needs.restart", "config.reloaded",
         "the daemon reloaded the configuration: {keys} need a restart", "warning", "reload",
         data=("keys",)),
    Rule("daemon.reload.refused", "config.refused",
         "the daemon refused the new configuration and keeps the old one", "error", "{reason}"),
    # --- the node's own bookkeeping
    Rule("control.request.failed", "request.failed", "a request failed because of a bug: {method}",
         "error", "see the traceback in the log", data=("method",)),
    Rule("control.socket.restored", "socket.restored",
         "the control socket was deleted; the daemon created it again", "warning",
         "somebody removed {path}"),
    Rule("blobs.server.ended", "blobs.failed", "the blob server has ended, or could not start",
         "warning", "{reason}"),
    Rule("recorder.failed", "recorder.failed", "the flight recorder cannot write", "warning",
         "{why}"),
    Rule("recorder.recovered", "recorder.recovered", "the flight recorder writes again",
         data=("records_dropped",)),
    Rule("discovery.peers.unreadable", "peers.unreadable",
         "the stored addresses of other nodes cannot be read", "warning", "{reason}"),
    Rule("migration.slow", "program.delayed", "moving {programs} takes more than 30 s", "warning",
         data=("programs",)),
)  # fmt: skip
"""The rules by the notice's name."""

SIGNALS: Final = _by_source(
    Rule("cluster.node.announced", "member.joined", "{name} joined, at {address}", subject="name",
         data=_MEMBER),
    Rule("cluster.node.suspected", "member.suspected", "{name} does not answer and may have failed",
         "warning", "{_why}", "name", _MEMBER),
    Rule("cluster.node.failed", "member.failed", "{name} has failed", "error", "{_why}", "name",
         _MEMBER),
    Rule("cluster.node.recovered", "member.recovered", "{name} is back", subject="name",
         cause="it was {was}", data=_MEMBER),
    Rule("cluster.node.stopped", "member.stopped", "{name} was stopped", subject="name",
         cause="it announced that it stops", data=_MEMBER),
    Rule("cluster.node.left", "member.left", "{name} has left the cluster", subject="name",
         cause="reported by {by}", data=_MEMBER),
    Rule("cluster.partition.suspected", "quorum.lost",
         "this side of the cluster has lost the quorum and refuses writes", "error", "{reason}",
         data=("reachable", "voters")),
    Rule("cluster.partition.confirmed", "quorum.missing", "the quorum is still lost", "error",
         "{reason}", data=("reachable", "voters")),
    Rule("cluster.partition.recovered", "quorum.regained",
         "this side of the cluster has the quorum again", "info", "{reason}",
         data=("reachable", "voters", "refused")),
    Rule("cluster.health.alerted", "alert.received", "{_from} reports: {alert_type}", "warning",
         "{data}", "_from"),
    Rule("cluster.agent.started", "program.started", "{name} was started on {node}{_lost}",
         subject="name", data=(*_PROGRAM, "lost_since", "lost_until"), where={"is_planned": False}),
    Rule("cluster.agent.moved", "program.moved", "{name} moved from {previous} to {node}{_lost}",
         "warning", subject="name", data=(*_PROGRAM, "previous", "lost_since", "lost_until")),
    Rule("cluster.agent.failed", "program.failed", "{name} failed on {node}", "warning", "{_end}",
         "name", (*_PROGRAM, "code")),
    Rule("cluster.agent.parked", "program.parked",
         "{name} failed too often and is not started again", "error", "{_end}", "name",
         (*_PROGRAM, "code")),
    Rule("cluster.agent.missed", "program.missed", "a planned run of {name} was missed", "warning",
         "{why}", "name", (*_PROGRAM, "runs"), where={"runs": 1}),
    Rule("cluster.agent.missed", "program.missed", "{runs} planned runs of {name} were missed",
         "warning", "{why}", "name", (*_PROGRAM, "runs")),
    Rule("cluster.agent.reverted", "program.reverted", "{name} goes back to its earlier version",
         "warning", "{why}", "name", _PROGRAM),
    Rule("cluster.rollout.failed", "rollout.failed", "version {number} of {name} has failed",
         "error", "{why}{_note}", "name", (*_PROGRAM, "number"), where={"returns_to": 0}),
    Rule("cluster.rollout.failed", "rollout.reverted",
         "version {number} of {name} has failed, and it returns to version {returns_to}", "warning",
         "{why}{_note}", "name", (*_PROGRAM, "number", "returns_to")),
    Rule("cluster.group.degraded", "program.degraded", "{name}/{member} failed on {node}",
         "warning", "{why}", "name", (*_PROGRAM, "member")),
    Rule("cluster.group.updated", "program.updated", "{name} replaces members on {node}: {members}",
         subject="name", data=(*_PROGRAM, "members")),
    Rule("cluster.agent.pruned", "program.pruned",
         "snapshots of {name} were deleted on {node}, because its image is nearly full", "warning",
         "{why}", "name", _PROGRAM),
    Rule("cluster.agent.repaired", "program.repaired",
         "the replica of {name} on {node} differed from its source, and was repaired", "warning",
         "{why}", "name", _PROGRAM),
    Rule("cluster.agent.doubled", "program.doubled", "{name} runs on too many hosts: {nodes}",
         "error", "somebody has started its service without the cluster", "name",
         ("name", "slot", "nodes"), where={"is_unit": True}),
    Rule("cluster.agent.doubled", "program.doubled",
         "the address of {name} is on more than one host: {nodes}", "error",
         "another program has the same address", "name", ("name", "slot", "nodes")),
    Rule("cluster.agent.rejoined", "program.rejoined",
         "{name} ran on {node} without the cluster for {seconds} s, and what it did there is "
         "merged", "info", subject="name", data=_REJOINED, where={"is_merged": True}),
    Rule("cluster.agent.rejoined", "program.rejoined",
         "{name} ran on {node} without the cluster for {seconds} s, and what it did there is "
         "kept, but not merged", "warning", "{why}", "name", _REJOINED),
    Rule("cluster.host.fenced", "host.fenced", "{node} was unresponsive, and is fenced", "warning",
         "{programs} may start elsewhere", "node", _FENCED),
    Rule("cluster.host.unfenced", "host.unfenced",
         "{node} is unresponsive, and could not be fenced", "error", "{why}", "node", _FENCED),
    Rule("cluster.host.undrained", "host.undrained", "{why}", "warning", subject="node",
         data=("node", "programs")),
    Rule("cluster.vote.ended", "vote.accepted", "the hosts accept: {question}", "info", "{reason}",
         data=("question",), where={"accepted": True}),
    Rule("cluster.vote.ended", "vote.rejected", "the hosts do not accept: {question}", "info",
         "{reason}", data=("question",)),
    Rule("cluster.signals.missed", "signals.missed", "{count} signals of {origin} were lost",
         "warning", "more signals came than the sender keeps for a slow or absent node",
         data=("origin", "count")),
)  # fmt: skip
"""The rules by the signal's type."""

_START: Final = ("build", "cluster", "last_wall")

CHANGES: Final = _by_source(
    Rule("node.started", "node.started",
         "the daemon started for the first time with this state directory", data=_START,
         where={"last": "none"}),
    Rule("node.started", "node.started", "the daemon started", data=_START,
         where={"last": "unknown"}),
    Rule("node.started", "node.started", "the daemon started; its last run ended normally", "info",
         "{why}", data=_START, where={"last": "ended"}),
    Rule("node.started", "node.started", "the daemon started; its last run ended abnormally",
         "warning", "the daemon was killed or crashed, or the host lost power", data=_START),
    Rule("node.stopped", "node.stopped", "the daemon stops", "info", "{why}"),
    Rule("cluster.recovered", "cluster.recovered", "the cluster was recovered from a lost quorum",
         "warning", "an operator ran `muster raft recover`", data=("cluster", "was")),
    Rule("cluster.joined", "cluster.joined", "this node now belongs to a cluster",
         data=("cluster",)),
    Rule("cluster.foreign", "cluster.foreign",
         "the node at {address} belongs to another cluster", "warning",
         "it has this cluster's secret, but was created, restored or recovered separately",
         data=("address",)),
    Rule("member.separated", "member.separated", "{name} was cut off", "warning",
         "its daemon was not restarted meanwhile", "name", ("seconds",)),
    Rule("member.restarted", "member.restarted", "{name} was down", "info",
         "its daemon has been started anew, or its host was paused", "name", ("seconds",)),
    Rule("leader.lost", "leader.lost",
         "{name} is no longer the leader, and there is no new one yet", "warning", "{why}", "name",
         ("was", "term")),
    Rule("leader.changed", "leader.changed", "{name} is now the leader", "info", "{why}", "name",
         ("leader", "was", "term"), where={"term": 0}),
    Rule("leader.changed", "leader.changed", "{name} is now the leader, in term {term}", "info",
         "{why}", "name", ("leader", "was", "term")),
    Rule("witness.called", "witness.called", "the witness now votes in place of a missing voter",
         "warning", "too few voters answer in time"),
    Rule("witness.released", "witness.released", "the witness is no longer needed", "info",
         "{why}"),
    Rule("snapshot.installed", "snapshot.installed",
         "this node installed a snapshot from the leader", "info",
         "the leader no longer has the log entries that this node missed", data=("count",)),
    Rule("events.lost", "events.lost",
         "{count} events are missing here, because they could not be written", "warning",
         "the disk was full, hung or failed", data=("count",)),
    Rule("events.damaged", "events.damaged",
         "a file of events was damaged; it is now called {aside}", "warning", "{why}"),
)  # fmt: skip
"""The rules for what a node finds by itself (`observed_changes`), by the kind of event."""

IGNORED: Final[Mapping[str, str]] = {
    "agent.action.failed": "the caller gets the error",
    "agent.alone": "in the agent's own output",
    "variable.pin.released": "the agent's problem says it",
    "variable.results.discarded": "in the agent's own output",
    "variable.result.dropped": "the caller gets False, and the agent's own output",
    "variable.step.kept": "in the agent's own output",
    "agent.action.refused": "the caller gets the error",
    "agent.not-saved": "the callers get the error, and the agent's own output",
    "agent.spawn.refused": "the caller gets the error",
    "agent.stop.refused": "the caller gets the error",
    "job.failed": "in the queue's own output",
    "locks.places.differ": "the client gets a warning, and muster locks shows it",
    "api.client.refused": "in the log of muster-api, which has no events",
    "api.internal-error": "in the log of muster-api, which has no events",
    "blob.repair.postponed": "retried: too few copies are a problem in the status",
    "blob.report.failed": "repeated: too few copies are a problem in the status",
    "bootstrap.declined": "the proposer reports the outcome",
    "bootstrap.promise.void": "follows from an operator's command, which is reported",
    "cluster.version.not.raised": "retried",
    "control.client.closed": "a client's own matter",
    "control.client.refused": "a client's own matter",
    "control.client.unread": "a client's own matter",
    "control.login.refused": "a client's own matter",
    "control.request.refused": "a client's own matter",
    "leases.marker.failed": "the clients report the locks that they lose",
    "control.socket.lost": "repeated until the socket is bound again, which is reported",
    "discovery.source.failed": "retried: shown by `muster discovery`",
    "events.failed": "events cannot be written then",
    "events.recovered": "reported by an event of its own",
    "events.damaged": "reported by an event of its own",
    "lease.evicted": "in the worker's own log: the programs move, which is reported",
    "programs.lines.unstored": "the failure is reported, and its host still has the lines",
    "programs.keeper.unconfigured": "the missing keeper is reported as a problem",
    "lease.lapsing": "in the worker's own log: the programs move, which is reported",
    "membership.forget.refused": "the caller gets the error",
    "membership.member.failed": "reported by the signal, which others' verdicts cause too",
    "membership.meta.oversized": "a bug, and repeated",
    "membership.suspicion.raised": "reported by the signal",
    "packets.refused": "repeated: counted by muster_refused_total",
    "partition.minority": "reported by the signal",
    "partition.standing.changed": "reported by the signal, where it matters",
    "raft.electorate.refused": "repeated until it is taken",
    "relay.signal.refused": "the publisher's matter",
    "relay.signal.unsendable": "the publisher's matter",
    "snapshot.postponed": "retried",
    "store.pages.postponed": "retried",
    "streams.refused": "repeated: counted by muster_refused_total",
}
"""Notices that make no event, with the reason."""


KINDS: Final = tuple(
    dict.fromkeys(
        rule.kind
        for table in (NOTICES, SIGNALS, CHANGES)
        for rules in table.values()
        for rule in rules
    )
)
"""All kinds of events."""

PROBLEM_NOTICES: Final = {"alarm_began": "health.alarm.began", "alarm_ended": "health.alarm.ended"}
"""Alerts of other nodes. Each makes the same event here as its notice has made on that node."""

REASONS: Final[Mapping[str, str]] = {
    "refused": "the host is up, but musterd does not run there",
    "silent": "nothing answers there",
}
"""The reasons for which members suspect another one, in words."""


def of_notice(event: str, fields: Mapping[str, Any], names: Names) -> Draft | None:
    """The event for a notice, or None."""
    if event == "control.command":
        if fields.get("command") in _DATA_CHANGES:
            return None
        fixed = ("command", "uid", "pid", "by")
        given = [f"{name}={_text(value, names)}" for name, value in fields.items()
                 if name not in fixed and value not in (False, None)]  # fmt: skip
        by = fields.get("by") or f"user {fields.get('uid')}, process {fields.get('pid')}"
        fields = {**fields, "_given": f" ({', '.join(given)})" if given else "", "_by": by}
    return _first(NOTICES.get(event, ()), fields, names)


def of_signal(
    signal: str, data: Mapping[str, Any], names: Names, *, origin: str, me: str
) -> Draft | None:
    """The event for a signal, or None. `origin`: the id of the node that emitted it; `me`: our own
    id. This node's own alerts make no event, because a notice has already made one."""
    if signal == "cluster.health.alerted":
        if origin == me:
            return None
        if notice := PROBLEM_NOTICES.get(data.get("alert_type", "")):
            return of_notice(notice, data.get("data", {}), names)
    accusers = data.get("accusers")
    reported_by = f"reported by {_text(accusers, names)}" if accusers else ""
    reason = _text(data.get("reason"), names)
    why = ", ".join(filter(None, (REASONS.get(reason, reason), reported_by)))
    code = data.get("code")
    end = _text(data.get("why"), names) or ("" if code is None else f"exit code {code}")
    lost = "".join(f"; {data[key]}" for key in ("lost", "note") if key in data)
    fields = {**data, "_lost": lost, "_why": why, "_from": names(origin), "_end": end}
    fields["_note"] = f"; {data['note']}" if data.get("note") else ""
    return _first(SIGNALS.get(signal, ()), fields, names)


def of_change(kind: str, **fields: object) -> Draft:
    """The event for something that the node has found by itself."""
    draft = _first(CHANGES[kind], fields, str)
    assert draft is not None, "the last rule of each kind has no condition"
    return draft


def _first(rules: tuple[Rule, ...], fields: Mapping[str, Any], names: Names) -> Draft | None:
    for rule in rules:
        if all(fields.get(name) == value for name, value in rule.where.items()):
            return _draft(rule, fields, names)
    return None


def _draft(rule: Rule, fields: Mapping[str, Any], names: Names) -> Draft:
    texts = _Texts(fields, names)
    return Draft(
        kind=rule.kind,
        words=_filled(rule.words, texts),
        severity=rule.severity,
        cause=_filled(rule.cause, texts),
        subject=_text(fields.get(rule.subject), names) if rule.subject else "",
        data={name: fields[name] for name in rule.data if name in fields},
    )


class _Texts(Mapping[str, str]):
    """The fields as text. A missing field is empty."""

    def __init__(self, fields: Mapping[str, Any], names: Names) -> None:
        self._fields = fields
        self._names = names

    def __getitem__(self, name: str) -> str:
        return _text(self._fields.get(name), self._names)

    def __iter__(self) -> Any:
        return iter(self._fields)

    def __len__(self) -> int:
        return len(self._fields)


def _filled(template: str, texts: _Texts) -> str:
    return string.Formatter().vformat(template, (), texts)


def _text(value: Any, names: Names) -> str:
    if value is None:
        return ""
    if isinstance(value, str):
        return names(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return f"<{len(value)} bytes>"
    if isinstance(value, Mapping):
        return ", ".join(f"{name}: {_text(item, names)}" for name, item in value.items())
    if isinstance(value, list | tuple):
        return ", ".join(_text(item, names) for item in value)
    return str(value)
