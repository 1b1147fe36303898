"""The effects of a server's supervisor, and its events."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.programs.postgres.generations import Database, Report
from muster_protocol.programs.postgres.listing import Listing, Timing


class Step(Effect, Struct, frozen=True):
    """Work that blocks. One step runs at a time. It ends with the event that its docstring names,
    or else with `StepDone`, or with `StepFailed`."""


class StepDone(Struct, frozen=True):
    """The step has succeeded."""


class StepFailed(Struct, frozen=True):
    """The step has ended with an error, and may have had an effect."""

    reason: str


class Observe(Step, frozen=True):
    """Ask Patroni, and look at the data directory. It ends with `Observed`."""


class Observed(Struct, frozen=True, kw_only=True):
    """`report`: Patroni's view, or that of the files while Patroni does not run."""

    report: Report
    listing: Listing = Listing()
    """The newest one that this host has read, which may be old."""
    runs_as_primary: bool = False
    """PostgreSQL accepts clients and is no standby, by its own files."""
    has_stamp: bool = False
    is_disk_full: bool = False
    patroni_version: str = ""
    """It is empty while Patroni does not answer."""


class SendReport(Step, frozen=True):
    """Report to the daemon. It ends with `Ordered`."""

    report: Report


class Ordered(Struct, frozen=True):
    """`database` has only current reports. `hosts`: the addresses of all members, by name.
    `has_gate`: the database has proxies."""

    database: Database
    hosts: dict[str, str]
    has_gate: bool = False


class Prepare(Step, frozen=True):
    """Bring the data into the database's generation, and read its keys. It ends with `Prepared`."""

    database: Database


class Prepared(Struct, frozen=True):
    """`stamp`: that of the data; None if there are no data."""

    listing: Listing
    stamp: int | None


class Configure(Step, frozen=True):
    """Write Patroni's configuration for this address, and start its adapter."""

    address: str


class AdvanceStamp(Step, frozen=True):
    """Make all earlier copies of the data directory count as old."""


class SetPasswords(Step, frozen=True):
    """Restore the roles `postgres` and `replicator` on this primary."""


class ChangePasswords(Step, frozen=True):
    """Set these hashes of applications' passwords, by user, and confirm them to the daemon."""

    verifiers: dict[str, str]


class SetLimits(Step, frozen=True):
    """Give the applications' roles their shares of the connections."""


class RenewSlot(Step, frozen=True):
    """Replace a replication slot that is lost or missing."""

    name: str


class WriteWal(Step, frozen=True):
    """Add a record to the WAL of this primary, without changing any data."""


class ForgetSuccessor(Step, frozen=True):
    """If this server leads, make its Patroni choose a synchronous standby again."""


class Reinitialize(Step, frozen=True):
    """Let Patroni delete the data, and clone them again."""


class SetAside(Step, frozen=True):
    """Rename the data directory of the stopped server, so that Patroni clones a new one."""


class Checkpoint(Step, frozen=True):
    """Write the dirty buffers."""


class WithdrawGate(Step, frozen=True):
    """Close the gate for good, and wait for the sessions that it has let in."""


class KeepSuccessor(Step, frozen=True):
    """Ask the store whether another server could be promoted. If so, this Patroni can no longer
    change that. It ends with `SuccessorKnown`."""


class SuccessorKnown(Struct, frozen=True):
    """Whether another server could be promoted."""

    is_kept: bool


class Check(Effect, Struct, frozen=True, kw_only=True):
    """Try new connections, beside the steps, because a dead host would delay those. It ends with
    `Checked`."""

    peers: dict[str, str]
    """The addresses of the other running servers, by name."""
    source: str = ""
    """The primary's address, if this server should stream from it, and is not known to."""
    has_trial: bool = False
    """Also try whether PostgreSQL starts here with intact data."""


Outcome = Literal["copying", "down", "starting", "admits", "refuses-one", "refuses-all", "hangs"]


class Admission(Struct, frozen=True, kw_only=True):
    """How this server has received a new session."""

    outcome: Outcome
    """`refuses-one`: an application has used up its share. `hangs`: the postmaster is silent."""
    error: str = ""
    """PostgreSQL's message. For a server that is down, it is the last error in the log."""
    is_login_broken: bool = False
    """The role `replicator` is not as muster has set it."""
    has_wrong_limits: bool = False
    slots: tuple[str, ...] | None = None
    """The replication slots that are not lost. None unless this is a primary that has said so."""


class Replication(Struct, frozen=True, kw_only=True):
    """A check finds these facts about a standby that is not known to stream."""

    is_active: bool = False
    """It streams after all, or a clone or a rewind is under way."""
    position: int = 0
    """How far it has replayed; 0 while it accepts no clients."""
    segment: str = ""
    """The newest WAL segment that it has open."""
    login_error: str = ""
    """Why the primary has not accepted a replication connection."""
    trial_error: str | None = None
    """Why PostgreSQL has not started with intact data; "" if it has, and None without a trial."""
    last_error: str = ""
    """The last one in PostgreSQL's log."""


class Checked(Struct, frozen=True, kw_only=True):
    """`replication` is None if the check had no `source`."""

    closed_ports: dict[str, int]
    admission: Admission
    replication: Replication | None


class StartPatroni(Effect, Struct, frozen=True):
    """Start the process. Its end comes as `PatroniExited`."""


class PatroniExited(Struct, frozen=True):
    """The process has ended."""

    code: int


class PatroniAsked(Struct, frozen=True):
    """Patroni has begun a request for its keys, whether the store answers or not."""

    timing: Timing


class PatroniAnswered(Struct, frozen=True):
    """The store has answered a request of Patroni."""


class KeyChanged(Struct, frozen=True):
    """A key that may concern this server's role has been written here. `new_slots`: it has just
    got the leader key, and its standbys need these replication slots."""

    new_slots: Sequence[str] = ()


class AskToStop(Effect, Struct, frozen=True):
    """Send SIGTERM to Patroni, which stops PostgreSQL, and then gives up the leader key."""


class KillServer(Effect, Struct, frozen=True):
    """Kill Patroni and PostgreSQL, and report `Silenced`. `yields`: then delete the leader key if
    it names this server, so that no standby has to wait for its TTL."""

    yields: bool


class EndServer(Effect, Struct, frozen=True):
    """Ask PostgreSQL itself to stop, and report `Silenced`. Kill what is left after `timeout_s`,
    close the adapter, and report `ServerEnded`."""

    timeout_s: float


class Silenced(Struct, frozen=True):
    """PostgreSQL has got its signal, and serves no more. Its processes may end much later."""


class ServerEnded(Struct, frozen=True):
    """Neither Patroni nor PostgreSQL runs."""


class SetTimer(Effect, Struct, frozen=True):
    """Let the kernel kill the supervisor at this time; None: never. The worker ends the rest."""

    at: float | None


class HoldAddress(Effect, Struct, frozen=True):
    """Take or release the lock that the floating address follows. The gate follows, too."""

    is_held: bool


class Log(Effect, Struct, frozen=True):
    """A line for `muster logs`."""

    text: str


class StopRequested(Struct, frozen=True):
    """The worker has sent SIGTERM."""


class Exit(Effect, Struct, frozen=True):
    """The server has stopped."""


StepResult = StepDone | StepFailed | Observed | Ordered | Prepared | SuccessorKnown
ProcessEvent = PatroniExited | PatroniAsked | PatroniAnswered | Silenced | ServerEnded
SupervisorEvent = StepResult | ProcessEvent | Checked | KeyChanged | StopRequested | DeadlineReached
