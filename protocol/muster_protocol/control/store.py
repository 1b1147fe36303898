"""The requests about the store: locks, transactions, partitions, keys, voters and backups."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.control.bases import (
    ADMIN,
    USE,
    USE_KEY,
    USE_NAME,
    USE_RANGE,
    VIEW,
    VIEW_ALL,
    ChangeParams,
    DoneResult,
    Method,
    NoParams,
    Params,
    Result,
    Right,
)
from muster_protocol.limits import LIST_KEYS_MAX, TRANSACTION_MAX
from muster_protocol.store.commands import Condition, Delete, Put
from muster_protocol.store.leases import LOCK_BYTES_MAX
from muster_protocol.store.votes import Answer, Line
from muster_protocol.types import HexId, UInt

# --- locks ----------------------------------------------------------------------------------------
# The control methods about leases and locks. See `methods`.
#
# A client opens a lease, renews it, and takes locks with it. All of these methods are idempotent.

PLACES_MAX = 10_000

LockName = Annotated[
    str, msgspec.Meta(min_length=1, max_length=LOCK_BYTES_MAX, pattern=r"^[^\0]*\Z")
]


class LeaseParams(Params, frozen=True, kw_only=True):
    """`lease`: a random id that the client has generated. `who`: its process, for users.

    `restart_check` asks for an extension if the daemon stops, and says how the client notices the
    restart's end: by a "marker", or only by a "renewal". `unused_extension`: the id of an
    extension on which the client will never rely again."""

    lease: HexId
    who: str = ""
    restart_check: Literal["", "marker", "renewal"] = ""
    unused_extension: str = ""


class LeaseExtension(msgspec.Struct, frozen=True, kw_only=True):
    """The lease outlasts a restart of the daemon. `marker`: the path of a file that holds the `id`
    until the daemon is back."""

    id: str
    marker: str


class LeaseResult(DoneResult, frozen=True, kw_only=True):
    """The lease lasts. It has an `extension` if the daemon is about to stop."""

    extension: LeaseExtension | None = None


class TakeParams(Params, frozen=True, kw_only=True):
    """Take a lock, or wait for it. `places`: how many clients may have it at a time. `value`: what
    others see of the holder. After `within_s`, the claim is withdrawn. `ends_with_request`: also
    as soon as the request is cancelled. Otherwise, a client that asks again keeps its position."""

    lease: HexId
    name: LockName
    places: Annotated[int, msgspec.Meta(ge=1, le=PLACES_MAX)] = 1
    who: str = ""
    value: str = ""
    within_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 1e9
    ends_with_request: bool = False


class GiveParams(Params, frozen=True, kw_only=True):
    """Release a lock, or stop waiting for it."""

    lease: HexId
    name: LockName


class LocksParams(Params, frozen=True, kw_only=True):
    """`name`: only this lock; "" for all."""

    name: str = ""


class LockResult(Result, frozen=True, kw_only=True):
    """The client has the lock. `token`, the fencing token, is higher than that of every earlier
    holder. `revision`: the store then has all that these wrote. `other_places`: another claim has
    this number of places instead, which is a mistake; 0 if none was seen."""

    schema: str = "muster.lock/1"
    name: str
    token: int
    revision: int = 0
    other_places: int = 0


class ClaimRow(Result, frozen=True, kw_only=True):
    """A client that has a lock, or waits for it. `token`: 0 while it waits. `age_s`: since it has
    asked. `places`: the number with which it has asked."""

    node: str
    who: str
    value: str
    token: int
    age_s: float
    places: int = 1


class LockRow(Result, frozen=True, kw_only=True):
    """`claims`: in the order in which they are served."""

    name: str
    claims: list[ClaimRow]


class LocksResult(Result, frozen=True, kw_only=True):
    """All locks that somebody has, by name."""

    schema: str = "muster.locks/1"
    locks: list[LockRow]


LOCK_METHODS: Final[Mapping[str, Method]] = {
    "leases.open": Method("idempotent", USE, LeaseParams, LeaseResult),
    "leases.renew": Method("idempotent", USE, LeaseParams, LeaseResult),
    "leases.end": Method("idempotent", USE, LeaseParams, DoneResult),
    "locks.take": Method("wait", USE_NAME, TakeParams, LockResult),
    "locks.give": Method("idempotent", USE_NAME, GiveParams, DoneResult),
    "locks.list": Method("read", Right("use", "filter"), LocksParams, LocksResult),
}


# --- votes ----------------------------------------------------------------------------------------


class VoteEndParams(Params, frozen=True, kw_only=True):
    """`subject`: only if this one holds the question; "" for any."""

    question: Line
    subject: Line = ""


class VoteParams(VoteEndParams, frozen=True, kw_only=True):
    """`need`: how many have to accept; None: more than half. `by`: an agent whose instances vote in
    place of the hosts. `hold`: others get the reply that the question is busy until somebody ends
    that."""

    within_s: Annotated[float, msgspec.Meta(gt=0, le=86_400)] = 30.0
    need: UInt | None = None
    by: str = ""
    hold: bool = False


class VoteResult(Result, frozen=True, kw_only=True):
    """A vote, also as it is stored. `asker`: the host that asked. `wall`: when. `until`: the
    result comes before, or not at all. `accepted`: None while it is under way. `reason`: why, for
    users. `is_held`: the question is busy until somebody ends that."""

    schema: str = "muster.vote/1"
    question: str
    subject: str
    asker: str
    wall: float
    until: float
    accepted: bool | None = None
    reason: str = ""
    answers: list[Answer] = []
    is_held: bool = False

    def is_busy(self, params: VoteParams, wall: float) -> bool:
        """True if the same question may not be asked now. Its holder may ask to hold it again."""
        if self.accepted is None:
            return wall < self.until
        return self.is_held and not (params.hold and params.subject == self.subject != "")


class VotesResult(Result, frozen=True, kw_only=True):
    """The newest vote about each question."""

    schema: str = "muster.votes/1"
    votes: list[VoteResult]


# --- transactions ---------------------------------------------------------------------------------
# The control methods that change several keys in one revision. See `methods`.


class KvDeletePrefixParams(ChangeParams, frozen=True, kw_only=True):
    """Deletes the first `limit` keys that start with `prefix`, which must not be empty."""

    prefix: str
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX


class KvTransactParams(ChangeParams, frozen=True, kw_only=True):
    """If all conditions hold, make the changes of `then`, or else those of `otherwise`. The changes
    have no `expected`: that is a condition."""

    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=TRANSACTION_MAX)] = ()
    then: Annotated[tuple[Put | Delete, ...], msgspec.Meta(max_length=TRANSACTION_MAX)] = ()
    otherwise: Annotated[tuple[Put | Delete, ...], msgspec.Meta(max_length=TRANSACTION_MAX)] = ()


class LeasePutParams(ChangeParams, frozen=True, kw_only=True):
    """Set a key that is deleted when `lease` ends, unless somebody has changed it since."""

    lease: HexId
    key: str
    value: bytes


class KvDeletedResult(Result, frozen=True, kw_only=True):
    """`keys`: the number of deleted keys. `more`: more keys are left, for another request."""

    schema: str = "muster.kv-deleted/1"
    outcome: str
    revision: int
    keys: int
    more: bool
    repeated: bool = False
    session: str = ""
    request: int = 0


class KvTransactedResult(Result, frozen=True, kw_only=True):
    """`succeeded`: whether all conditions held, so that `then` was done. `revision`: that of the
    changes."""

    schema: str = "muster.kv-transacted/1"
    revision: int
    succeeded: bool
    repeated: bool = False
    session: str = ""
    request: int = 0


TRANSACTION_METHODS: Final[Mapping[str, Method]] = {
    "kv.delete-prefix": Method(
        "change", Right("use", "prefix", "prefix"), KvDeletePrefixParams, KvDeletedResult
    ),
    "kv.transact": Method("change", Right("use", "keys"), KvTransactParams, KvTransactedResult),
    "leases.put": Method("change", USE_KEY, LeasePutParams, KvTransactedResult),
}


# --- partition ------------------------------------------------------------------------------------
# What the control method `partition` says about a network partition; see `methods`.


class SplitLink(Result, frozen=True, kw_only=True):
    """Two members that do not answer each other directly. `is_one_way`: only packets from `one` to
    `other` get lost."""

    one: str
    other: str
    is_one_way: bool = False


class SplitResult(Result, frozen=True, kw_only=True):
    """A partition as this side sees it, by the names of the members. `kind`, `strategy`: see
    `muster_protocol.store.quorum`; `strategy` is "" if there is nothing to do. `groups`: this
    side first, then the members of which nobody here hears anything. `down`: hosts without a
    running daemon. `unsteady`: members that are flapping. `why`: the reason for the strategy.
    `advice`: what an operator should do, or ""."""

    kind: str
    groups: list[list[str]]
    broken: list[SplitLink] = []
    down: list[str] = []
    unsteady: list[str] = []
    strategy: str = ""
    why: str = ""
    advice: str = ""


# --- keys, voters and backups ---------------------------------------------------------------------


class VotersParams(Params, frozen=True, kw_only=True):
    """`size`: the wanted number of voters: 1, 3, 5 or 7."""

    size: int


class SeatParams(Params, frozen=True, kw_only=True):
    """`node`: id or unambiguous name of a member."""

    node: str


class KvGetParams(Params, frozen=True, kw_only=True):
    """`stale`: read this node's own replica as it is. `seen`: read it once it has this revision. If
    that takes too long, or the node has no replica, the leader answers."""

    key: str
    stale: bool = False
    seen: UInt | None = None


class KvListParams(Params, frozen=True, kw_only=True):
    """`stale`, `seen`: as in `KvGetParams`."""

    prefix: str = ""
    after: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX
    stale: bool = False
    seen: UInt | None = None


class KvChangeParams(ChangeParams, frozen=True, kw_only=True):
    """`expected`: the revision that the key must have (0: the key must not exist)."""

    key: str
    expected: UInt | None = None


class KvPutParams(KvChangeParams, frozen=True, kw_only=True):
    value: bytes


class KvWatchParams(Params, frozen=True, kw_only=True):
    """Changes of the keys that begin with `prefix`, after revision `after`; None: from now on."""

    prefix: str = ""
    after: UInt | None = None


class SalvageParams(Params, frozen=True, kw_only=True, omit_defaults=True):
    """`salvage`: verify all pages first, and go on without those that cannot be repaired."""

    salvage: bool = False


class BackupParams(SalvageParams, frozen=True, kw_only=True):
    """`stale`: back up this node's replica, without asking the quorum."""

    stale: bool = False


class LimitParams(Params, frozen=True, kw_only=True):
    """`limit_bytes`: the new limit of the store; None to leave it as it is."""

    limit_bytes: UInt | None = None


class LimitResult(Result, frozen=True, kw_only=True):
    """The size of all keys and agents in the store, and its limit."""

    schema: str = "muster.store-limit/1"
    store_bytes: int
    limit_bytes: int


class VoterRow(Result, frozen=True, kw_only=True):
    """One seat in the Raft configuration. `role`: leader, voter, learner, witness. Only the leader
    knows `lag` and `answer_age_s`; a witness has no log and so no lag."""

    id: str
    name: str
    role: str
    is_me: bool
    connected: bool
    acknowledged_index: int | None = None
    lag: int | None = None
    answer_age_s: float | None = None


class RaftResult(Result, frozen=True, kw_only=True):
    schema: str = "muster.raft/1"
    node: str
    is_voter: bool
    role: str
    leader: str
    leader_name: str
    term: int
    first_index: int
    last_index: int
    durable_index: int
    commit_index: int
    applied_index: int
    revision: int
    keys: int
    state_fingerprint: str
    snapshot_index: int
    journal_bytes: int
    voters: list[VoterRow]
    elections_won: int
    campaigns: int
    dropped: dict[str, int]
    voting_suspended: str = ""
    states_agree_up_to: int = 0
    """The newest log index at which a majority is known to have the same state."""
    states_diverged: list[str] = []
    """Names of voters that got a different state from the same log."""
    voters_wanted: int = 0
    """The wanted number of voters; 0 if no leader has reported it yet."""
    barred: list[str] = []
    """Names of members from which an operator took the seat."""
    is_changing: bool = False
    """Whether a change of the Raft configuration is in the log but not committed."""
    witness_called: bool = False
    """On the leader: whether the witness votes in place of a missing voter, so that new entries
    reach fewer disks than usual."""
    mark_index: int = 0
    """On a witness: it votes for no candidate whose log ends before this entry."""


class PartitionResult(Result, frozen=True, kw_only=True):
    schema: str = "muster.partition/1"
    node: str
    standing: str
    reason: str
    reachable: list[str]
    unreachable: list[str]
    bar: int
    since_age_s: float
    may_write: bool
    next: str = ""
    """What to do if this side has no quorum."""
    split: SplitResult | None = None
    """None from an older daemon."""


class KeyRow(Result, frozen=True, kw_only=True):
    """A key of the store with its value, as `kv.get`, `kv.put` and `kv.list` return it.

    - `revision`: the store's revision at the key's last change. Pass it as `expected` for a
      compare-and-set.
    - `created`: the revision at which the key was created.
    - `version`: the number of writes since then, starting at 1.
    """

    key: str
    value: bytes
    revision: int
    created: int
    version: int


class KvResult(Result, frozen=True, kw_only=True):
    """`outcome`: committed (a change or a linearizable read), local (this node's replica, which had
    the revision `seen`) or stale (its replica as it was). For the last two, `age_s` is the time
    since this node had all committed entries, None if never since its start. `entry` is None after
    a delete."""

    schema: str = "muster.kv/1"
    outcome: str
    revision: int
    entry: KeyRow | None = None
    age_s: float | None = None
    repeated: bool = False
    session: str = ""
    request: int = 0


class KvListResult(Result, frozen=True, kw_only=True):
    """`more`: there are more keys; ask again with `after` = the last key."""

    schema: str = "muster.kv-list/1"
    outcome: str
    revision: int
    entries: list[KeyRow]
    more: bool
    age_s: float | None = None


class BackupHeader(Result, frozen=True, kw_only=True):
    """The header of a backup; see `muster.store.disk.backups`. `revision`: the revision of the
    whole content. Unless the backup is stale, it includes all changes acknowledged before the
    request."""

    cluster: str
    label: str
    node: str
    build: str
    wall: float
    revision: int
    version: int
    voters: int


class BackupItem(Result, frozen=True, kw_only=True):
    """The stream sends the header, then slices of the state, then their number. Without that number
    the backup is incomplete. With it, `lacks` names the agents whose data are damaged."""

    header: BackupHeader | None = None
    slice: bytes = b""
    slices: int | None = None
    lacks: str = ""


class KeyChange(Result, frozen=True, kw_only=True):
    """One change that `kv.watch` yields.

    `entry` is the new `KeyRow`, or None if the key was deleted. `revision` is that of the change;
    the changes of one transaction share it.
    """

    schema: str = "muster.kv-change/1"
    key: str
    revision: int
    entry: KeyRow | None = None


class KvWatchItem(Result, frozen=True, kw_only=True):
    """All changes of one or more revisions, in order. `revision`: the client has seen everything up
    to here, and can resume from it. The first item has no changes. If `forgotten` is set, the
    changes that follow were compacted: read the keys again."""

    revision: int
    changes: list[KeyChange] = []
    forgotten: bool = False


STORE_METHODS: Final[Mapping[str, Method]] = {
    "kv.get": Method("read", USE_KEY, KvGetParams, KvResult),
    "kv.put": Method("change", USE_KEY, KvPutParams, KvResult),
    "kv.delete": Method("change", USE_KEY, KvChangeParams, KvResult),
    "kv.list": Method("read", USE_RANGE, KvListParams, KvListResult),
    "kv.watch": Method("feed", USE_RANGE, KvWatchParams, KvWatchItem),
    "raft": Method(
        "read",
        VIEW,
        NoParams,
        RaftResult,
        "Return the state of Raft: the voters, and the progress of each.",
    ),
    "raft.transfer": Method(
        "command",
        ADMIN,
        NoParams,
        DoneResult,
        "Hand the Raft leadership to another voter.",
        typed="transfer_leadership",
    ),
    "raft.voters": Method(
        "command",
        ADMIN,
        VotersParams,
        DoneResult,
        "Set the desired number of voters: 1, 3, 5 or 7.",
        typed="set_voters",
    ),
    "raft.add": Method(
        "command",
        ADMIN,
        SeatParams,
        DoneResult,
        "Add a member to the Raft configuration, so that it votes.",
        typed="add_seat",
    ),
    "raft.remove": Method(
        "command",
        ADMIN,
        SeatParams,
        DoneResult,
        "Remove a member from the Raft configuration, until `add_seat`.",
        typed="remove_seat",
    ),
    "votes": Method(
        "read", VIEW_ALL, NoParams, VotesResult, "List the newest vote on each question."
    ),
    "votes.ask": Method("command", Right("use", "name", "question"), VoteParams, VoteResult),
    "votes.end": Method(
        "command",
        Right("use", "name", "question"),
        VoteEndParams,
        DoneResult,
        "Release a question that a vote with `hold` keeps busy. With a `subject`, only that "
        "subject's hold ends.",
        typed="end_vote",
    ),
    "partition": Method(
        "read",
        VIEW,
        NoParams,
        PartitionResult,
        "Report which voters this node reaches, and whether they form a quorum.",
    ),
    "store.limit": Method(
        "idempotent",
        ADMIN,
        LimitParams,
        LimitResult,
        "Return the size and the limit of the store. `limit_bytes` sets the limit first, to "
        "between 256 MiB and 8 GiB.",
        typed="store_limit",
    ),
    "store.backup": Method(
        "items",
        ADMIN,
        BackupParams,
        BackupItem,
        "Iterate over a backup of the store: a header, slices, and their number. `muster store "
        "backup` turns these into the file that `muster store restore` reads. `stale` reads this "
        "host's replica, without a quorum.",
        typed="backup",
    ),
}
