"""The supervisor of one PostgreSQL server: reports to its daemon, and runs Patroni.

Patroni alone promotes, demotes and rewinds. The supervisor works in rounds: it observes the server,
reports, and takes the steps that the reply calls for. It adds what Patroni lacks:

1. Patroni runs only on data of the present generation (`generations`), and on an old copy of them
   only once no failover depends on this host.
2. No primary outlives its Patroni (`watchdog`), and none stops without a successor (`handover`).
3. A primary restores the login and the slots of its standbys, writes the WAL that a rewound one
   waits for, and limits each application's connections. These repairs lose nothing, so they need
   no daemon.
4. A server whose postmaster hangs is killed (`health`), and a standby that cannot catch up is
   cloned again (`standstill`). Both happen only right after a reply of the daemon, because they
   rest on what the other servers report, and never while Patroni is paused.
5. Patroni applies no settings to a server that it cannot enter, so that one is restarted for them.
6. Patroni would start a primary again and again on a full disk, so that one gives up its lead.
7. Every other fault goes into the report, in PostgreSQL's words.
"""

from __future__ import annotations

import math
from typing import Final, assert_never

from msgspec.structs import replace

from muster_protocol.effects import DeadlineReached, Effect, earliest
from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.servers import passwords_to_set, primary_of, standbys_of
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.programs.postgres.supervision.handover import Handover
from muster_protocol.programs.postgres.supervision.health import KILLED, Health
from muster_protocol.programs.postgres.supervision.rounds import Rounds
from muster_protocol.programs.postgres.supervision.watchdog import MARGIN_S, State, Watchdog

STOP_TIMEOUT_S: Final = 110.0
"""For the whole stop of a server. This is less than the worker waits."""

STAMP_INTERVAL_S: Final = 5.0
"""A copy from after the last stamp before a crash passes for current. A stamp costs two syncs."""

FORGETFUL_PATRONIS: Final = ("3.0.", "3.1.")
"""If one of these starts beside a running primary, it lets any standby confirm commits, but would
still promote the one that it had chosen before."""

OLD_COPY: Final = "its data are an old copy, so it waits for another primary"

DISK_FULL: Final = "this primary has stopped on a full disk, so its standby takes over"


class SupervisorMachine:
    """The state machine of one server."""

    def __init__(self, node: str, *, now: float) -> None:
        self._node = node
        self._effects: list[Effect] = []
        """The effects of the event that is being handled. Empty between events."""
        self._watchdog = Watchdog(self._effects)
        self._timer_at: float | None = None
        self._health = Health()
        self._check_at: float | None = now
        """It is None while a check is under way."""
        self._rounds = Rounds(self._effects, now)
        self._seen = m.Observed(report=Report(role="waiting"))
        self._orders: m.Ordered | None = None
        self._started_with = "", ""
        """The generation and the host's address."""
        self._is_old_copy = False
        self._settings = ""
        """Patroni's configuration, as of the last moment at which it could apply it."""
        self._stamp_at = -math.inf
        self._has_set_passwords = False
        """Since the last promotion. A dump may have changed a password that `pg_rewind` needs."""
        self._repaired_restarts = 0
        self._handover: Handover | None = None
        """From the request to stop on."""
        self._stop_by = math.inf
        self._needs_last_stamp = False
        self._has_gate = False
        """New connections wait at their entries once it is withdrawn, so that comes first."""
        self._has_exited = False

    @property
    def deadline(self) -> float | None:
        state = self._watchdog.state
        if self._has_exited or state in (State.STOPPING, State.ENDING):
            return self._watchdog.deadline
        check_at = self._check_at if state is State.RUNNING else None
        return earliest(self._watchdog.deadline, self._rounds.deadline, check_at)

    def handle(self, event: m.SupervisorEvent, *, now: float) -> tuple[Effect, ...]:
        if isinstance(event, m.StepResult):
            self._on_result(self._rounds.finish(now), event, now)
        elif isinstance(event, m.ProcessEvent):
            self._on_process(event, now)
        elif isinstance(event, m.Checked):
            self._on_check(event, now)
        elif isinstance(event, m.KeyChanged):
            if self._watchdog.state is State.RUNNING and self._handover is None:
                # Patroni makes them a second after the promotion, and commits would wait for that.
                self._rounds.add(*map(m.RenewSlot, event.new_slots))
            self._rounds.wake(now)
        elif isinstance(event, m.StopRequested):
            self._on_stop_request(now)
        elif isinstance(event, DeadlineReached):
            self._watchdog.on_deadline(now)
        else:
            assert_never(event)
        self._proceed(now)
        if self._watchdog.timer_at != self._timer_at:  # first, because other effects may block
            self._timer_at = self._watchdog.timer_at
            self._effects.insert(0, m.SetTimer(self._timer_at))
        effects = tuple(self._effects)
        self._effects.clear()
        return effects

    def _proceed(self, now: float) -> None:
        """Begin the next check and the next step. None begins while the server stops."""
        state = self._watchdog.state
        if self._has_exited or state in (State.STOPPING, State.ENDING):
            return
        if state is State.RUNNING and self._check_at is not None and now >= self._check_at:
            self._check_at = None
            self._effects.append(self._check(now))
        if self._handover is None or not self._rounds.is_idle:
            self._rounds.proceed(now)
        elif state is State.OFF:
            self._has_exited = True
            self._effects.append(m.Exit())
        elif self._handover.is_over and self._has_gate:
            self._has_gate = False
            self._rounds.add(m.WithdrawGate())
            self._rounds.proceed(now)
        elif self._handover.is_over:
            # A silent postmaster would ignore the request, and keep its sessions to the end.
            self._stop_server(now, by=now if self._health.is_silent else self._stop_by)
            if self._needs_last_stamp:
                self._rounds.add(m.AdvanceStamp())
        else:
            self._rounds.proceed(now)

    def _on_stop_request(self, now: float) -> None:
        if self._handover is not None:
            return
        self._handover = Handover(self._node, self._effects)
        self._stop_by = now + STOP_TIMEOUT_S
        self._rounds.hurry(now)
        self._needs_last_stamp = self._seen.report.is_serving

    def _stop_server(self, now: float, *, by: float) -> None:
        """Steps that are added afterwards wait for its end."""
        self._rounds.cancel()
        self._effects.append(m.HoldAddress(False))
        self._watchdog.stop(by=by, now=now)

    def _on_process(self, event: m.ProcessEvent, now: float) -> None:
        self._watchdog.handle(event, now)
        if isinstance(event, m.Silenced):
            self._health.on_end()
            self._effects.append(m.HoldAddress(False))
        elif isinstance(event, m.ServerEnded):
            self._rounds.wake(now)

    def _on_result(self, step: m.Step, result: m.StepResult, now: float) -> None:
        if isinstance(result, m.StepFailed):
            self._on_failure(step, result.reason, now)
        elif isinstance(result, m.StepDone):
            self._on_done(step, now)
        elif isinstance(result, m.Observed):
            self._on_observed(result, now)
        elif self._handover is not None:
            if isinstance(result, m.SuccessorKnown):
                self._handover.on_reply(result)
        elif isinstance(result, m.Ordered):
            self._on_orders(result, now)
        elif isinstance(result, m.Prepared):
            self._on_prepared(result)

    def _on_failure(self, step: m.Step, reason: str, now: float) -> None:
        """The next round tries again."""
        if isinstance(step, m.SendReport):  # without its keys, Patroni starts no server
            self._health.standstill.reset()
        if isinstance(step, (m.KeepSuccessor, m.Observe)) and self._handover is not None:
            self._handover.on_failure(reason, now)
        else:
            self._rounds.log_once(reason)

    def _on_done(self, step: m.Step, now: float) -> None:
        match step:
            case m.Configure():
                self._watchdog.start()
                self._rounds.wake(now)
            case m.Reinitialize() | m.SetAside():
                self._health.standstill.on_clone(now)
            case m.AdvanceStamp():
                self._stamp_at = now + STAMP_INTERVAL_S
            case m.SetPasswords():
                self._has_set_passwords = True
            case m.ForgetSuccessor():
                self._repaired_restarts = self._watchdog.restarts

    def _on_observed(self, seen: m.Observed, now: float) -> None:
        self._seen = seen
        if seen.report.is_serving:
            self._settings = seen.listing.settings
        is_primary = seen.report.role == "primary" and self._watchdog.may_serve
        if is_primary:
            self._effects.append(m.HoldAddress(True))
        elif not seen.runs_as_primary:  # a slow or restarting Patroni must not cost the address
            self._has_set_passwords = False
            self._effects.append(m.HoldAddress(False))
        if self._handover is not None:
            self._rounds.add(*self._handover.steps(seen, now))
            return
        report = replace(self._health.added_to(seen.report), sets_passwords=True)
        self._rounds.report(replace(report, note=OLD_COPY) if self._is_old_copy else report, now)
        if is_primary and not self._has_set_passwords:
            self._rounds.add(m.SetPasswords())

    def _on_orders(self, orders: m.Ordered, now: float) -> None:
        self._rounds.on_delivered()
        database = orders.database
        if self._node not in orders.hosts:
            self._rounds.log_once("this host has left the cluster")
            return
        self._orders = orders
        self._has_gate = orders.has_gate
        wanted = database.generation, orders.hosts[self._node]
        if self._watchdog.state is State.OFF:
            self._started_with = wanted
            if database.generation:
                self._rounds.add(m.Prepare(database))
            if database.source:
                self._rounds.expect_change(now)
        elif wanted != self._started_with:
            text = "Patroni stops, because of a restore, a recovery or a new address of this host"
            self._effects.append(m.Log(text))
            self._stop_server(now, by=now + STOP_TIMEOUT_S)
        elif self._is_locked_out() and self._seen.listing.settings != self._settings:
            self._effects.append(m.Log("the server admits nobody, so it restarts for new settings"))
            self._stop_server(now, by=now + STOP_TIMEOUT_S)
        else:
            if self._seen.report.role == "primary" and (verifiers := passwords_to_set(database)):
                self._rounds.add(m.ChangePasswords(verifiers))
            self._supervise(orders, now)

    def _is_locked_out(self) -> bool:
        """Whether a setting such as `session_preload_libraries` keeps Patroni out, too."""
        seen = self._seen
        is_trying = bool(seen.patroni_version) and not seen.listing.is_paused
        return is_trying and self._health.refuses_all and not seen.report.is_serving

    def _on_prepared(self, prepared: m.Prepared) -> None:
        """Old data may only catch up, so they wait until Patroni has ceased to rely on them."""
        assert self._orders is not None
        listing = prepared.listing
        is_old = prepared.stamp is not None and prepared.stamp < listing.stamp(self._node)
        has_other_leader = listing.leader not in ("", self._node)
        is_dispensable = has_other_leader and self._node.lower() not in listing.promotable
        self._is_old_copy = is_old and not is_dispensable
        self._settings = listing.settings
        if self._is_old_copy:
            self._rounds.log_once(OLD_COPY)
        elif not self._orders.database.source:  # the store knows that the founder has its data
            self._rounds.add(m.Configure(self._started_with[1]))

    def _supervise(self, orders: m.Ordered, now: float) -> None:
        seen = self._seen
        standstill = self._health.standstill
        standbys = standbys_of(orders.database.reports)
        has_source = primary_of(orders.database.reports) not in ("", self._node)
        if seen.patroni_version and self._repaired_restarts != self._watchdog.restarts:
            if seen.patroni_version.startswith(FORGETFUL_PATRONIS):
                self._rounds.add(m.ForgetSuccessor())
            else:
                self._repaired_restarts = self._watchdog.restarts
        if standbys.get(self._node, "behind") != "behind":
            standstill.on_streaming()
        is_in_control = bool(seen.patroni_version) and not seen.listing.is_paused
        if not (is_in_control and has_source) or self._node.lower() in seen.listing.promotable:
            standstill.reset()
        if self._health.hangs and not seen.listing.is_paused:
            self._end_hung_server(now)
        elif self._needs_relief(orders):
            self._watchdog.kill(DISK_FULL, yields_until=now + seen.listing.timing.ttl + MARGIN_S)
        elif standstill.needs_clone:
            self._clone(now, has_two_copies="synchronous" in standbys.values())
        # A clone or a rewind brings the stamp of another host, which is replaced at once.
        elif seen.report.is_serving and (now >= self._stamp_at or not seen.has_stamp):
            self._rounds.add(m.AdvanceStamp())

    def _needs_relief(self, orders: m.Ordered) -> bool:
        """Whether this leader is down on a full disk, and its successor has free space. This cannot
        wait for a second look, because Patroni forgets the successor at its next promotion."""
        seen = self._seen
        listing = seen.listing
        is_down = seen.is_disk_full and not seen.runs_as_primary and self._watchdog.may_serve
        if not is_down or listing.is_paused or listing.leader != self._node:
            return False
        return listing.has_successor(self._node) and any(
            host != self._node and host.lower() in listing.promotable and not report.is_disk_low
            for host, report in orders.database.reports.items()
        )

    def _end_hung_server(self, now: float) -> None:
        """A leader stays away until its key would have expired. Otherwise it could take up its role
        again, on a host whose disk or kernel may be the cause."""
        listing = self._seen.listing
        yields = listing.leader == self._node and listing.has_successor(self._node)
        self._health.on_end()
        self._health.was_killed = True
        expiry = now + listing.timing.ttl + MARGIN_S
        self._watchdog.kill(KILLED, yields_until=expiry if yields else None)

    def _clone(self, now: float, *, has_two_copies: bool) -> None:
        """Unless two other servers have each commit, the data are kept, but only once, or they
        would fill the disk."""
        self._health.standstill.reset()
        if not has_two_copies and self._health.standstill.clones:
            return
        self._effects.append(m.Log("this standby cannot catch up, so it needs a new clone"))
        if has_two_copies:
            self._rounds.add(m.Reinitialize())
        else:
            self._stop_server(now, by=now + STOP_TIMEOUT_S)
            self._rounds.add(m.SetAside())

    def _check(self, now: float) -> m.Check:
        assert self._orders is not None
        reports = self._orders.database.reports
        peers = {
            host: address
            for host, address in self._orders.hosts.items()
            if host != self._node and host in reports and reports[host].is_serving
        }
        is_streaming = standbys_of(reports).get(self._node, "behind") != "behind"
        is_primary = self._seen.report.role == "primary"
        source = "" if is_streaming or is_primary else peers.get(primary_of(reports), "")
        has_trial = bool(source) and self._health.standstill.wants_trial(now)
        return m.Check(peers=peers, source=source, has_trial=has_trial)

    def _on_check(self, checked: m.Checked, now: float) -> None:
        self._health.on_check(checked, now)
        self._check_at = now + self._health.interval_s
        if self._watchdog.state is not State.RUNNING or self._handover is not None:
            return
        if self._health.hangs or self._health.standstill.needs_clone:
            self._rounds.wake(now)
        found = checked.admission
        if found.slots is None or self._seen.report.role != "primary":
            return
        if found.is_login_broken and self._has_set_passwords:
            self._effects.append(m.Log("the role replicator was changed, so it is restored"))
            self._has_set_passwords = False
            self._rounds.wake(now)
        if found.has_wrong_limits:
            self._rounds.add(m.SetLimits())
        # From PostgreSQL 18 on, a lost slot stays useless, and Patroni before 4.1.4 keeps it.
        wanted = self._seen.listing.slots(self._node)
        self._rounds.add(*(m.RenewSlot(name) for name in wanted if name not in found.slots))
        # A rewind ends at the position of the primary's next record, if that begins a page. So the
        # standby streams, but is not consistent until an idle primary writes one.
        assert self._orders is not None
        starting = (x for x, y in self._orders.database.reports.items() if y.role == "starting")
        if any(host in self._seen.report.standbys for host in starting):
            self._rounds.add(m.WriteWal())
