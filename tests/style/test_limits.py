"""Every number in docs/reference/limits.md is the one in the code."""

from __future__ import annotations

import importlib
import operator
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from muster.base.config.schema import Config, WorkerSection
from muster.control.cli.parser import Parser
from muster.runtime.queue import Queue
from muster_protocol import limits
from muster_protocol.base import features
from muster_protocol.membership.config import MembershipConfig
from muster_protocol.programs import artifacts, failover
from muster_protocol.programs.records import DIRECTORIES_MAX, DataRules, Health, frozen_fraction_max
from muster_protocol.scheduler import drains, returning_hosts
from muster_protocol.store import leases, reserve

PAGE = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text(encoding="utf-8")
UNITS = {
    "ms": 0.001, "s": 1, "min": 60, "h": 3_600, "day": 86_400, "days": 86_400,
    "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "KB": 10**3, "MB": 10**6, "GB": 10**9,
}  # fmt: skip
NUMBER = re.compile(rf"(?<![\w.])(\d+(?:,\d{{3}})*(?:\.\d+)?)(?: ({'|'.join(UNITS)})\b)?")


def numbers(text: str) -> list[float]:
    """The numbers of a text, in seconds and bytes. Code and the targets of links have none."""
    plain = re.sub(r"`[^`]*`|\]\([^)]*\)", "", text)
    return [float(n.replace(",", "")) * UNITS.get(unit, 1) for n, unit in NUMBER.findall(plain)]


def rows() -> dict[tuple[str, str], str]:
    """The rows of all tables, by heading and first cell."""
    found = {}
    for section in PAGE.split("\n## ")[1:]:
        heading, *lines = section.split("\n")
        for line in [line for line in lines if line.startswith("| ")][1:]:
            found[heading, line.split(" | ")[0].removeprefix("| ")] = line
    return found


def daemon(name: str) -> Any:
    """A constant of the daemon, named `module:NAME`."""
    module, constant = name.split(":")
    return operator.attrgetter(constant)(importlib.import_module(f"muster.{module}"))


def reserved(prefix):
    """The capacity beyond the store's limit for records of this kind."""
    limit = limits.STORE_BYTES_MAX
    change = {"exists": True, "growth": 1, "is_upkeep": False}
    version = features.QUOTAS.cluster_version
    return reserve.limit_for(prefix, **change, limit=limit, version=version) - limit


def protocol(name: str) -> Any:
    """The same for the protocol."""
    module, constant = name.split(":")
    return getattr(importlib.import_module(f"muster_protocol.{module}"), constant)


def field(struct: type[msgspec.Struct], name: str) -> Any:
    """The type of a field, with its bounds."""
    info: Any = msgspec.inspect.type_info(struct)
    return next(each.type for each in info.fields if each.name == name)


def option(command: str, name: str) -> Any:
    """The default of a command's option."""
    parser = Parser()
    daemon(command).arguments(parser)
    return parser.get_default(name)


CONFIG = Config()
GOSSIP = MembershipConfig.lan()
FULL_PERCENT = protocol("health.signs:FULL_PERCENT")
TWO_FILES = 2
"""Logs and events are written to one file, and the one before it is kept."""

# The numbers of each row, from left to right.
# fmt: off
EXPECTED: dict[str, dict[str, list[float]]] = {
    "Failover times": {
        "lease renewal": [protocol("programs.exchange:RENEW_INTERVAL_S"),
                          protocol("programs.exchange:IDLE_RENEW_INTERVAL_S")],
        "stop": [leases.ASK_TO_STOP_S],
        "kill": [leases.KILL_S],
        "lease expiry": [leases.LEASE_S],
        "restart": [leases.EXPIRY_TIMEOUT_S],
        "restart time in `cluster.failover`": [leases.EXPIRY_TIMEOUT_S, failover.TIMEOUT_MAX_S,
                                               leases.LEASE_S - leases.ASK_TO_STOP_S],
        "eviction": [protocol("scheduler.evictions:EVICT_AFTER_S"),
                     protocol("scheduler.evictions:EVICT_DEPENDENTS_AFTER_S")],
        "wait for a returning host": [returning_hosts.INSTANCE_WAIT_S],
        "pause of failover": [limits.PAUSE_MAX_S],
        "leader election": [protocol("store.raft.elections:ELECTION_MIN_S"),
                            protocol("store.raft.elections:ELECTION_MAX_S")],
        "election after a closed connection": [
            protocol("store.raft.elections:STREAM_LOST_JITTER_S")],
        "member suspected, then failed": [GOSSIP.suspicion_min_s(10), GOSSIP.suspicion_max_s(10),
                                          10, GOSSIP.suspicion_refused_min_s],
        "voter replaced": [CONFIG.cluster.replace_voter_after_s],
    },
    "Short and extended leases": {
        "heartbeat": [failover.HEARTBEAT_INTERVAL_S],
        "stop": [protocol("worker.lease:SHORT_ASK_TO_STOP_S"),
                 failover.EXTENDED_LEASE_S - leases.LEASE_S + leases.ASK_TO_STOP_S],
        "kill": [protocol("worker.lease:SHORT_KILL_S"),
                 failover.EXTENDED_LEASE_S - leases.LEASE_S + leases.KILL_S],
        "lease expiry": [failover.SHORT_LEASE_S, failover.EXTENDED_LEASE_S],
        "restart": [failover.FAST_TIMEOUT_S, failover.UNIT_TIMEOUT_S, failover.EXTENDED_TIMEOUT_S],
    },
    "Cluster": {
        "voters": [*limits.VOTER_NUMBERS],
        "addresses in `cluster.join`": [daemon("base.config.schema:JOIN_MAX")],
        "secrets in the secret file": [limits.SECRETS_MAX],
        "UDP packet": [limits.PACKET_BYTES_MAX + headers for headers in (0, 20 + 8, 40 + 8)],
        "incoming connections from other nodes": [daemon("base.net.tcp:CONNECTIONS_MAX")],
        "connections to the control socket": [daemon("control.requests:CONNECTIONS_MAX")],
        "control client that reads no replies": [daemon("control.requests:UNREAD_TIMEOUT_S")],
        "timeout of a request": [daemon("client.calls:TIMEOUT_S")],
        "requests of one kind that an async client has under way": [
            daemon("client.bursts:REQUESTS_MAX")],
        "free disk space for the state": [daemon("base.disk_space:LOW_BYTES"),
                                          daemon("base.disk_space:ENOUGH_BYTES"),
                                          daemon("base.disk_space:STABLE_S")],
        "wait for the node's address at start": [daemon("node.addressing:ADDRESS_TIMEOUT_S")],
        "failed or departed member is listed": [*{GOSSIP.forget_failed_s, GOSSIP.forget_left_s}],
        "stopped member is listed": [GOSSIP.forget_stopped_s],
        "nesting of a parameter, answer, state, entry, job, signal field, shared value or TOML "
        "value": [limits.DEPTH_MAX],
        "size of a cluster-wide signal": [limits.SIGNAL_BYTES_MAX],
        "signals kept for other members": [protocol("signals.relay:RING_SIGNALS_MAX"),
                                           protocol("signals.relay:RING_BYTES_MAX")],
        "events kept on a node": [TWO_FILES, daemon("health.events.event_store:FILE_BYTES_MAX")],
        "log lines kept in memory": [daemon("base.logs:RING_LINES_MAX"),
                                     daemon("base.logs:RING_BYTES_MAX")],
        "clients of `muster monitor`": [daemon("base.logs:READERS_MAX")],
        "reservation by `safe-to-stop`": [
            protocol("store.raft.survivors:STOP_TIMEOUT_S")],
        "wait for a vote": [option("store.commands.vote:VOTE", "wait")],
        "wait for objections to `drain` and `safe-to-stop`": [
            daemon("store.voting:OBJECTION_TIMEOUT_S")],
        "`discovery.exec` command": [daemon("membership.discovery.sources.exec:COMMAND_TIMEOUT_S"),
                                     daemon("membership.discovery.sources.exec:SEARCH_INTERVAL_S")],
        "`alerts.command`": [daemon("health.alerts.command:COMMAND_TIMEOUT_S")],
        "output of a command from the settings": [daemon("base.operator_commands:LINGER_S")],
        "alerts are grouped for": [protocol("health.alert_policy:GROUP_WAIT_S")],
        "a new leader waits to see an earlier problem again": [
            protocol("health.alert_policy:CONFIRM_TIMEOUT_S"),
            protocol("health.alert_policy:CONFIRM_MEMBER_S")],
        "retry of an undelivered alert": [protocol("health.alert_policy:BACKOFF_S"),
                                          protocol("health.alert_policy:BACKOFF_MAX_S")],
        "check in `[health.checks]`": [daemon("health.monitor.checks:CHECK_TIMEOUT_S"),
                                       daemon("health.monitor.checks:CONCURRENT_MAX")],
        "vital signs are read": [daemon("health.monitor.component:READ_INTERVAL_S")],
        "hosts with a history of vital signs": [protocol("health.cluster_health:PLOTTED_MAX"),
                                                protocol("health.day:DAY_S")],
        "nodes that `muster doctor` checks": [daemon("health.doctor.peer_check:CHECKS_MAX")],
    },
    "Access": {
        "users, groups and tokens with grants": [protocol("access.table:ENTRIES_MAX"),
                                                 limits.VALUE_BYTES_MAX],
        "grants per user, group or token": [protocol("access.rights:GRANTS_MAX")],
        "name pattern in a grant": [protocol("access.rights:PATTERN_CHARACTERS_MAX")],
        "lifetime of a token": [limits.TOKEN_LIFETIME_S, limits.TOKEN_LIFETIME_S_MAX],
        "a host without a quorum trusts a token for": [
            daemon("access.authenticator:UNCONFIRMED_AFTER_S")],
        "connections of clients with a role or a token": [
            daemon("control.requests:CONNECTIONS_MAX") * daemon(f"control.requests:{fraction}")
            for fraction in ("OPEN_SOCKETS_FRACTION", "USER_FRACTION")],
    },
    "Store": {
        "size of the store": [limits.STORE_LIMIT_BYTES, limits.STORE_LIMIT_BYTES_MAX, FULL_PERCENT,
                              100 * reserved("\0places/") // limits.STORE_BYTES_MAX],
        "keys and records in memory": [limits.STORE_BYTES_MAX, limits.STORE_KEYS_MAX],
        "agents' data that waits for the leader's disk": [
            daemon("store.paging.policy:PAGING").unwritten_bytes],
        "leader's database hangs": [daemon("store.paging.applier:STALL_S")],
        "states and entries of one program": [],
        "key": [limits.KEY_BYTES_MAX],
        "value": [limits.VALUE_BYTES_MAX],
        "transaction": [limits.TRANSACTION_MAX, limits.TRANSACTION_MAX,
                        limits.TRANSACTION_BYTES_MAX],
        "writes that wait for their commit on a node": [limits.WAITING_COMMANDS_MAX,
                                                        limits.WAITING_BYTES_MAX],
        "large writes of a host's clients in flight": [
            daemon("control.write_admission:IN_FLIGHT_BYTES_MAX"),
            protocol("control.large_writes:LARGE_BYTES")],
        "saves of a host's agents in flight": [daemon("agents.saving:SAVES_IN_FLIGHT_BYTES_MAX")],
        "history for watches": [protocol("store.history:HISTORY_BYTES_MAX")],
        "client sessions remembered": [protocol("store.registry:SESSIONS_MAX")],
        "causal read waits for the local replica": [
            daemon("store.component:CAUSAL_READ_TIMEOUT_S")],
        "follower learns of a commit": [protocol("store.raft.commit_news:NOTIFY_DELAY_S")],
        "leader's disk hangs": [protocol("store.raft.elections:DISK_STUCK_TIMEOUT_S")],
    },
    "Locks": {
        "renewal of a client's lease": [daemon("client._lease_clock:RENEW_S")],
        "holder cannot renew": [leases.ASK_TO_STOP_S, leases.KILL_S],
        "`muster lock` is stopped": [leases.LEASE_S],
        "release of an unresponsive holder's lock": [leases.EXPIRY_TIMEOUT_S],
        "planned restart of the holder's daemon": [leases.RESTART_S + leases.ASK_TO_STOP_S],
        "release if the daemon stays away after a planned stop": [leases.EXTENDED_EXPIRY_S],
        "background processes after the command ends": [
            daemon("store.commands.leased:STRAGGLERS_S")],
        "holders of a semaphore": [option("store.commands.locks:LOCK", "places"),
                                   protocol("control.store:PLACES_MAX")],
        "name of a lock": [leases.LOCK_BYTES_MAX],
    },
    "Programs": {
        "programs in a cluster": [protocol("programs.records:PROGRAMS_MAX")],
        "instances of a program": [protocol("programs.records:REPLICAS_MAX")],
        "declaration with its configuration files and secrets": [
            protocol("programs.declare:DECLARATION_BYTES_MAX")],
        "list of all programs": [protocol("limits:CONTROL_FRAME_BYTES_MAX")],
        "compose file": [daemon("compose.report:FILE_BYTES_MAX"),
                         daemon("compose.report:WORK_MAX"),
                         daemon("compose.stack:SERVICES_MAX")],
        "entries in each list of `[worker]`": [
            *{field(WorkerSection, name).max_length
              for name in ("users", "units", "images", "data", "addresses")},
            field(WorkerSection, "labels").max_length],
        "time between SIGTERM and SIGKILL": [daemon("scheduler.commands.declaring:STOP_TIMEOUT_S"),
            daemon("scheduler.commands.declaring:UNIT_STOP_TIMEOUT_S")],
        "health check": [Health().every_s, Health().within_s, Health().failures,
            daemon("worker.worker:LEADER_TIMEOUT_S")],
        "grace period for the start": [protocol("programs.records:START_GRACE_S")],
        "restart backoff": [protocol("scheduler.instances:BACKOFF_S_MAX")],
        "failures before moving": [protocol("scheduler.instances:FAILURES_PER_HOST")],
        "failures before giving up": [protocol("scheduler.instances:FAILURES_MAX")],
        "uptime that resets the failure count": [protocol("scheduler.instances:STABLE_S")],
        "a service is down until the status is DEGRADED": [
            protocol("scheduler.downtime:GRACE_S"), protocol("scheduler.downtime:PROBED_GRACE_S"),
            protocol("scheduler.downtime:BLOCKED_GRACE_S"),
            daemon("health.monitor.component:READ_INTERVAL_S"),
            leases.EXPIRY_TIMEOUT_S - failover.FAST_TIMEOUT_S,
            protocol("scheduler.downtime:GRACE_S") - leases.EXPIRY_TIMEOUT_S],
        "rollout without a health check": [protocol("scheduler.rollout:MIN_HEALTHY_S"),
                                           protocol("scheduler.instances:STABLE_S")],
        "trial of a new version": [protocol("programs.rollouts:HEALTHY_TIMEOUT_S")],
        "an instance leaves DNS before it is stopped": [
            protocol("scheduler.withdrawals:WITHDRAWAL_S")],
        "wait for a host that keeps the snapshot for a rollback": [
            protocol("scheduler.trials:NO_CUSTODIAN_TIMEOUT_S")],
        "declarations in the history": [protocol("programs.history:DECLARATIONS_MAX")],
        "unit that was stopped by hand": [daemon("worker.systemd.units:RESTART_GRACE_S")],
        "group member that restarts alone": [protocol("scheduler.instances:FAILURES_MAX")],
        "a change waits for a running migration": [
            protocol("programs.members:MIGRATION_WAIT_S_MAX")],
        "a candidate is healthy before the switch": [daemon("worker.groups.overlap:PROVEN_S")],
        "an old version runs on after the switch": [daemon("worker.groups.overlap:LINGER_S")],
        "an instance on trial waits for a host that its options allow": [
            protocol("scheduler.trials:MISPLACED_TIMEOUT_S")],
        "a program that is down waits for a second copy of its snapshot": [
            protocol("scheduler.replicas:SECOND_CUSTODIAN_TIMEOUT_S")],
        "hosts compare images that are not pinned": [
            daemon("worker.containers.image_lookups:TAG_INTERVAL_S")],
        "hosts check that they have a pinned image": [
            daemon("worker.containers.image_lookups:PINNED_INTERVAL_S")],
        "pull of an image": [daemon("worker.containers.podman:PULL_TIMEOUT_S")],
        "output kept on a host": [TWO_FILES, daemon("worker.output.logs:FILE_BYTES_MAX"),
                                  daemon("worker.output.logs:TOTAL_BYTES_MAX"),
                                  daemon("worker.output.logs:RETENTION_S")],
        "stored last lines of a failure": [
            protocol(f"programs.last_lines:{x}_MAX") for x in ("LINES", "BYTES", "LINE_BYTES")],
        "failures with stored lines": [protocol("programs.last_lines:RECORDS_MAX")],
        "a host stores the lines of failures": [protocol("programs.last_lines:REPEAT_INTERVAL_S")],
        "job waits for a lost reader of its output": [
            daemon("worker.output.job_output:READER_TIMEOUT_S")],
        "fencing command": [
            CONFIG.fencing.within_s, protocol("scheduler.fencing:RETRY_INTERVAL_S")],
        "the interface of a floating address has no link": [
            daemon("worker.host.held_addresses:LINK_TIMEOUT_S")],
        "TTL of DNS answers": [daemon("scheduler.names.server:TTL_S")],
        "DNS answers without a leader": [leases.EXPIRY_TIMEOUT_S],
        "`muster rebalance` skips a program that moved or failed": [
            protocol("scheduler.rebalancing:PLAN_GAP_S"),
            protocol("scheduler.rebalancing:COOLDOWN_S"),
            protocol("scheduler.rebalancing:PLAN_INTERVAL_S")],
        "commands of `muster exec` on one host": [daemon("worker.exec.service:SESSIONS_MAX")],
    },
    "How long commands wait": {
        "`muster run` waits for a command to stay up": [protocol("programs.rollouts:UP_S")],
        "a command waits for a leader": [daemon("scheduler.commands.waiting:LEADER_TIMEOUT_S")],
        "a command waits for hosts that are checking a program or may be dead": [
            daemon("scheduler.commands.progress:REPLY_TIMEOUT_S")],
        "a command waits for a start, a stop, or a copy that does not advance": [
            daemon("scheduler.commands.progress:WORK_TIMEOUT_S")],
        "a command waits while nothing is under way": [
            daemon("scheduler.commands.waiting:STALL_TIMEOUT_S")],
        "starting hosts delay the verdict on a version that all other hosts refuse": [
            protocol("scheduler.trials:NO_HOST_TIMEOUT_S")],
        "a command waits for a host that is starting": [
            protocol("scheduler.starting_hosts:HOST_START_TIMEOUT_S"),
            daemon("scheduler.worker_link:WORKER_MISSING_AFTER_S")],
        "the first start of an instance waits for a preferred host that is starting": [
            protocol("scheduler.starting_hosts:HOST_START_TIMEOUT_S")],
        "`muster drain` and `muster move` repeat a request after a temporary refusal": [
            daemon("scheduler.commands.progress:REPLY_TIMEOUT_S")],
        "a command waits for its own daemon": [
            daemon("scheduler.commands.waiting:DAEMON_TIMEOUT_S")],
        "a command waits for the pull of an image": [
            daemon("scheduler.commands.progress:PULL_TIMEOUT_S")],
        "`muster drain` waits for the first snapshot of a volume": [
            daemon("scheduler.commands.hosts:FIRST_SNAPSHOT_TIMEOUT_S")],
        "`muster drain` waits for a database to commit without the host": [
            drains.COMMITS_TIMEOUT_S],
        "`muster drain` waits for a copy of a blob": [
            daemon("scheduler.commands.drained_blobs:BLOB_TIMEOUT_S")],
        "`muster forget` waits until a host counts as failed": [
            daemon("membership.commands.members:FAILURE_TIMEOUT_S")],
        "`muster hosts` waits for a host and its programs": [daemon("hosts.commands.hosts:WAIT_S")],
        "`muster postgres` waits for the checks of the hosts": [
            daemon("postgres.commands.creating:CHECK_TIMEOUT_S")],
        "`muster postgres` waits for its servers": [
            daemon("postgres.commands.servers:STALL_TIMEOUT_S"),
            daemon("postgres.commands.servers:CLONE_TIMEOUT_S")],
    },
    "Routes": {
        "routes in a cluster": [protocol("programs.routes:ROUTES_MAX")],
        "wait for a backend": [protocol("programs.ingress:Settings")(listen="").wait_s],
        "open requests": [daemon("ingress.controller:CONNECTIONS_MAX")],
        "headers of a request or a response": [protocol("programs.ingress:HEADERS_MAX"),
            protocol("programs.ingress:HEADER_BYTES_MAX")],
        "access log on a host": [protocol("programs.access_log:Limits")().keep_s,
            protocol("programs.access_log:Limits")().bytes_max],
        "certificates from files": [protocol("programs.declare:DECLARATION_BYTES_MAX")],
    },
    "Volumes": {
        "files": [daemon("volumes.snapshot:FILES_MAX"),
                  100 * daemon("volumes.snapshot:FILES_WARNING_FRACTION")],
        "directories": [DIRECTORIES_MAX],
        "freeze for a snapshot": [daemon("volumes.freeze:PAUSE_MAX_S")],
        "changes read during a freeze": [daemon("volumes.snapshot:BUFFERED_BYTES_MAX")],
        "time between snapshots": [DataRules().every_s,
                                   100 * frozen_fraction_max("")],
        "time between snapshots on btrfs": [protocol("programs.records:BTRFS_INTERVAL_S"),
                                            100 * frozen_fraction_max("btrfs")],
        "smallest btrfs image": [protocol("programs.rules.storage:SIZE_BYTES_MIN")],
        "use of a btrfs image": [100 * daemon("volumes.btrfs.upkeep:WARNING_FRACTION"),
                                 100 * daemon("volumes.btrfs.upkeep:PRUNING_FRACTION"),
                                 100 * daemon("volumes.btrfs.upkeep:PRUNING_GAIN_FRACTION")],
        "manual snapshots, and those before new versions": [
            daemon("volumes.btrfs.catalog:OCCASIONAL_SNAPSHOTS_MAX"),
            daemon("volumes.btrfs.catalog:OCCASIONAL_KEEP_S_MIN")],
        "retained snapshots": [protocol("programs.rules.storage:RETAINED_MAX")],
        "time by which a btrfs replica can fall behind another one": [
            daemon("volumes.btrfs.catalog:PIN_EXPIRY_S"),
            daemon("volumes.btrfs.catalog:OUTDATED_AFTER_S")],
        "time between scrubs": [CONFIG.worker.scrub_every_s],
        "rate of a scrub": [CONFIG.worker.scrub_mb_per_s * 1e6],
        "time to read a volume when verifying a move": [daemon("volumes.scrub:REUSE_THRESHOLD_S")],
        "replicas on other hosts": [DataRules().copies, field(DataRules, "copies").le],
        "changes that a failover may lose": [DataRules().max_loss_s],
        "wait for a host whose daemon answers, or whose worker has just started": [
            returning_hosts.VOLUME_WAIT_S],
        "wait for the last host after an outage of the whole site": [
            CONFIG.cluster.hosts_boot_within_s],
    },
    "Agents": {
        "state, with all planned actions": [protocol("agents.state:STATE_BYTES_MAX"),
                                            FULL_PERCENT],
        "entries of an agent": [protocol("agents.entries:ENTRIES_MAX"),
                                protocol("agents.entries:ENTRIES_BYTES_MAX")],
        "entries that one action changes": [protocol("agents.entries:BULK_MAX"),
                                            protocol("agents.entries:BULK_BYTES_MAX"), 6,
                                            protocol("agents.entries:CHANGES_MAX"),
                                            protocol("agents.entries:CHANGES_BYTES_MAX")],
        "one entry": [protocol("limits:VALUE_BYTES_MAX")],
        "planned actions": [daemon("runtime.mailbox:TIMERS_MAX")],
        "`tracestate` of a trace": [protocol("agents.trace_context:STATE_CHARS_MAX"),
                                    protocol("agents.trace_context:STATE_MEMBERS_MAX")],
        "last export of spans, when a process stops": [
            daemon("agents.process.telemetry:FLUSH_TIMEOUT_S")],
        "tracebacks in an error": [protocol("agents.traces:TRACEBACKS_MAX"),
                                   protocol("agents.traces:TRACEBACK_BYTES_MAX"),
                                   protocol("agents.jobs:ERROR_BYTES_MAX")],
        "key of an agent or an entry": [protocol("programs.agent_names:KEY_BYTES_MAX")],
        "fields in a query": [protocol("control.states:CONDITIONS_MAX")],
        "code": [artifacts.CODE_BYTES_MAX],
        "pushed images, their different layers, and artifacts of a version": [artifacts.BLOBS_MAX],
        "artifacts of a program": [artifacts.ARTIFACTS_MAX,
                                   daemon("client._durable:BLOB_BYTES_MAX")],
        "import of the code": [protocol("programs.records:IMPORT_TIMEOUT_S")],
        "failed import is tried again": [daemon("worker.python.agent_checks:RETRY_INTERVAL_S")],
        "processes of restarted agents with the same code": [
            daemon("worker.python.agent_processes:RESTARTED_MAX")],
        "parameters of a call, or its result": [limits.BLOB_BYTES_MAX - 2**20],  # for names
        "parameters or result over HTTP or with `muster call --all`": [limits.CALL_BYTES_MAX],
        "one item of a stream": [
            limits.BLOB_BYTES_MAX - 2**20, protocol("agents.streams:ITEM_BYTES_MAX")],
        "unread items of a stream": [
            protocol("agents.streams:BUFFER_ITEMS"), protocol("agents.streams:BUFFER_BYTES")],
        "pause of a stream's reader": [
            protocol("agents.streams:IDLE_TIMEOUT_S") - protocol("agents.streams:PULL_INTERVAL_S"),
            protocol("agents.streams:IDLE_TIMEOUT_S")],
        "ended streams in one process": [
            daemon("agents.process.open_streams:ENDED_BYTES_MAX"),
            protocol("agents.streams:RETENTION_S")],
        "disk space that blobs leave free": [limits.BLOB_RESERVE_BYTES],
        "blobs in memory, on a host whose disk is full": [
            limits.BLOB_SENDER_MEMORY_BYTES_MAX, limits.BLOB_MEMORY_BYTES_MAX],
        "large values in transit in one process": [
            protocol("agents.chunk_store:HELD_BYTES_MAX") - 4 * 4096,
            protocol("agents.chunk_store:RETENTION_S")],
        "calls that wait for an agent": [daemon("agents.process.durable_mailbox:CALLS_MAX")],
        "`async` actions of an agent at a time": [daemon("runtime.host:ACTIONS_MAX"),
                                                  daemon("runtime.agent:ASYNC_ACTIONS_LIMIT")],
        "threads of an inference action": [daemon("runtime._inference:THREADS_MAX")],
        "items of a batch; wait for a batch": [daemon("runtime._inference:BATCH_SIZE_MAX"),
                                               daemon("runtime._inference:BATCH_WAIT_S_MAX")],
        "calls of one action that an async client has under way": [
            daemon("client.bursts:AGENT_CALLS_MAX"), daemon("client.bursts:CLASS_CALLS_MAX"),
            daemon("client.bursts:WAITS_MAX")],
        "timeout of a call": [protocol("agents.link:CALL_S")],
        "timeout of a call from another agent": [
            daemon("agents.process.agent_client:AGENT_CALL_TIMEOUT_S")],
        "timeout of an action": [daemon("runtime.actions:ACTION_TIMEOUT_S"),
                                 daemon("agents.process.last_step:WATCHDOG_INTERVAL_S")],
        "thread that outlasts its action is reported": [daemon("runtime._slots:STUCK_AFTER_S")],
        "blocked action is reported": [daemon("worker.python.agent_process:UNRESPONSIVE_AFTER_S")],
        "`async` actions may finish at a stop": [
            daemon("scheduler.commands.declaring:STOP_TIMEOUT_S"),
            daemon("agents.process.lifecycle:LAST_SAVE_RESERVE_S")],
        "results remembered for retried calls": [protocol("agents.state:REPLIES_MAX"),
                                                 protocol("agents.state:REPLIES_BYTES_MAX"),
                                                 protocol("agents.state:REPLY_RETENTION_S")],
        "name of a step; its result": [protocol("agents.journal:NAME_BYTES_MAX"),
                                       protocol("limits:VALUE_BYTES_MAX")],
        "items of a durable turn": [protocol("agents.streams:ITEM_BYTES_MAX"),
                                    daemon("agents.process.turn_feed:FEED_BYTES_MAX")],
        "request id": [daemon("client._requests:ID_CHARS_MAX")],
        "receipt of a request": [protocol("agents.journal:OUTCOME_BYTES_MAX"),
                                 protocol("agents.journal:RETENTION_S")],
        "receipts of one agent for the calls of steps": [
            protocol("agents.journal:STEP_CALLS_MAX"),
            protocol("agents.journal:STEP_CALL_RETENTION_S"),
            protocol("agents.journal:STEP_CALL_BYTES_MAX"),
            protocol("agents.journal:SMALL_REPLY_BYTES_MAX")],
        "backoff of a failed planned action": [protocol("agents.planned:BACKOFF_FIRST_S"),
                                               protocol("agents.planned:BACKOFF_MAX_S"),
                                               protocol("agents.planned:FAILURES_FOR_PROBLEM")],
        "shards of a keyed class": [protocol("programs.agent_names:SHARDS")],
        "backoff of a keyed agent that could not wake": [
            daemon("agents.process.shard:WAKE_BACKOFF_FIRST_S"),
            daemon("agents.process.shard:FAILED_RETRY_INTERVAL_S")],
        "idle keyed agent sleeps": [protocol("agents.shard:IDLE_TIMEOUT_S"),
                                    protocol("agents.shard:CROWDED_IDLE_TIMEOUT_S"),
                                    protocol("agents.shard:AWAKE_BYTES_MAX")],
        "restart backoff of a shard": [protocol("scheduler.instances:SHARD_BACKOFF_S_MAX")],
        "failed host gets its shards back": [protocol("scheduler.instances:FAILBACK_DELAY_S")],
        "wait for the cluster with `--when-alone keep`": [
            protocol("agents.ownership:ALONE_AFTER_S")],
        "trials for which a variable accepts a result": [
            protocol("agents.trial_ledger:PAGES_MAX"), protocol("agents.trial_ledger:PAGE_TRIALS"),
            protocol("agents.trial_ledger:STATE_PAGES_MAX")],
        "values or combinations of a `Bandit`": [protocol("agents.bandit:ARMS_MAX")],
        "results that a variable keeps for a merge": [protocol("agents.trials:RESULTS_MAX")],
    },
    "Queues": {
        "data of a job": [protocol("agents.job_parts:DATA_BYTES_MAX")],
        "result of a job": [protocol("agents.queue:JOB_BYTES_MAX")],
        "jobs in a queue": [Queue.jobs_max, daemon("runtime.queue:BYTES_MAX"), FULL_PERCENT],
        "kinds of jobs": [protocol("agents.queue:KINDS_MAX")],
        "waiting consumers": [daemon("agents.process.durable_mailbox:CALLS_MAX")],
        "lease of a job": [Queue.lease_s],
        "jobs that a consumer prefetches": [protocol("agents.jobs:PREFETCH_MAX")],
        "a prefetched job waits for its turn": [protocol("agents.jobs:PREFETCH_HOLD_S")],
        "time for an attempt": [],
        "a due job waits": [Queue.warn_waiting_s],
        "an attempt runs": [Queue.warn_running_s],
        "attempts at a job": [Queue.tries],
        "backoff between attempts": [Queue.backoff.first_s, Queue.backoff.max_s],
        "results are kept": [Queue.results_s],
        "`stop()` of an idle consumer": [daemon("client.typed.queue:TAKE_TIMEOUT_S")],
    },
    "Pools": {
        "pickled function, arguments, result or exception": [
            protocol("limits:BLOB_BYTES_MAX") - 2**20, protocol("agents.batches:PICKLE_BYTES_MAX")],
        "large inputs of a `map`'s open calls, and its unread results": [
            daemon("client.batches.flow:HELD_BYTES_MAX")],
        "losses of a call's large input or result": [daemon("client.batches.backlog:LOSSES_MAX")],
        "calls in a chunk": [daemon("client.batches.backlog:CHUNK_CALLS_MAX"),
                             daemon("client.batches.backlog:CHUNK_S")],
        "time and results of one chunk": [protocol("agents.batches:CHUNK_S_MAX"),
                                              protocol("agents.batches:RESULTS_BYTES")],
        "chunks that an executor has under way": [
            daemon("client.batches.backlog:JOBS_PER_PROCESS")],
        "process crashes during one call": [daemon("client.batches.backlog:CRASHES_MAX")],
        "depth of nested calls in a busy pool": [daemon("agents.pool.consumer:NESTING_MAX")],
        "exit of an extra process for nested calls, once its futures are done": [
            daemon("agents.pool.child:EXIT_TIMEOUT_S")
        ],
        "host failures during one chunk": [daemon("agents.pool.queue:PoolQueue.tries")],
        "lease of a chunk": [daemon("agents.pool.queue:PoolQueue.lease_s")],
        "unresponsive client": [protocol("agents.batches:ABANDONED_AFTER_S")],
        "`--processes`": [daemon("scheduler.commands.pools:PROCESSES_MAX")],
    },
    "Shared data": {
        "elements, fields and values of all keys": [protocol("shared.values:ENTRIES_MAX"),
                                                    protocol("shared.values:TOTAL_BYTES_MAX"),
            FULL_PERCENT, 100 * daemon("health.monitor.cluster_problems:SHARED_FULL")],
        "one element or value": [protocol("shared.values:VALUE_BYTES_MAX")],
        "key": [limits.KEY_BYTES_MAX],
        "write with `soon=True` reaches the disk": [daemon("shared.disk:WRITE_DELAY_S")],
        "conflict is reported": [daemon("health.monitor.cluster_problems:CONFLICT_GRACE_S")],
        "host does not acknowledge changes": [
            daemon("health.monitor.node_problems:SHARED_LAG_GRACE_S")],
    },
}
# fmt: on
ROWS = rows()


def test_every_row_is_compared_with_the_code() -> None:
    assert list(ROWS) == [(heading, row) for heading in EXPECTED for row in EXPECTED[heading]]


@pytest.mark.parametrize(("heading", "row"), ROWS)
def test_a_row_has_the_numbers_of_the_code(heading: str, row: str) -> None:
    assert numbers(ROWS[heading, row]) == pytest.approx(EXPECTED[heading][row])


def test_no_number_stands_outside_the_tables() -> None:
    """There, nothing would compare it with the code."""
    assert [line for line in PAGE.split("\n") if numbers(line) and line not in ROWS.values()] == []


def test_the_settings_that_the_page_names_exist() -> None:
    named = re.findall(r"`(\w+\.\w+)`", PAGE)
    assert len(named) > 5
    for setting in named:
        operator.attrgetter(setting)(CONFIG)
