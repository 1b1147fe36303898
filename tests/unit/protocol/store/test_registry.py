"""The replicated key-value store."""

from __future__ import annotations

import sys

import pytest

from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError
from muster_protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from muster_protocol.store.commands import (
    Command,
    Condition,
    Conflict,
    Delete,
    Deleted,
    DeletePrefix,
    Done,
    Expired,
    Get,
    List,
    NotFound,
    Operation,
    Put,
    Raise,
    Rejected,
    StoreResult,
    Transacted,
    Transaction,
    check_operation,
    checked_command,
    is_read,
)
from muster_protocol.store.registry import SESSIONS_MAX, Registry
from muster_protocol.store.slices import SLICE_BYTES
from muster_protocol.store.tables import PAGE_BYTES_MAX
from muster_protocol.store.usage import ENTRY_BYTES


class Client:
    """One session."""

    def __init__(self, registry: Registry, name: str = "1") -> None:
        self.registry = registry
        self.session = name * 32
        self.request = self.since = 0

    def do(self, operation: Operation) -> StoreResult:
        if is_read(operation):
            return self.registry.read(operation)
        self.request += 1
        self.since = self.registry.revision
        return self.again(operation)

    def again(self, operation: Operation) -> StoreResult:
        return self.registry.apply(Command(self.session, self.request, self.since, 1.0, operation))


def value(result: StoreResult) -> bytes:
    assert isinstance(result, Done)
    assert result.entry is not None
    return result.entry.value


def test_reads_do_not_go_through_the_log() -> None:
    client = Client(Registry())
    assert isinstance(client.again(Get("a")), Rejected)
    assert client.registry.sessions == 0


def test_a_put_value_is_got_with_its_revisions() -> None:
    client = Client(Registry())
    client.do(Put("a", b"1"))
    client.do(Put("b", b"1"))
    client.do(Put("a", b"2"))
    result = client.do(Get("a"))
    assert isinstance(result, Done)
    assert result.entry is not None
    entry = result.entry
    assert (entry.value, entry.revision, entry.created, entry.version) == (b"2", 3, 1, 2)


def test_compare_and_set_changes_only_the_expected_revision() -> None:
    client = Client(Registry())
    assert isinstance(client.do(Put("a", b"1", expected=0)), Done)
    refused = client.do(Put("a", b"2", expected=0))
    assert isinstance(refused, Conflict)
    assert refused.entry is not None
    assert refused.entry.revision == 1
    assert isinstance(client.do(Put("a", b"2", expected=1)), Done)
    assert value(client.do(Get("a"))) == b"2"


def test_delete_removes_and_may_compare() -> None:
    client = Client(Registry())
    client.do(Put("a", b"1"))
    assert isinstance(client.do(Delete("a", expected=7)), Conflict)
    assert isinstance(client.do(Delete("a", expected=1)), Done)
    assert isinstance(client.do(Delete("a")), NotFound)
    assert isinstance(client.do(Get("a")), NotFound)


def test_listing_is_ordered_by_prefix_and_paged() -> None:
    client = Client(Registry())
    for key in ("b/2", "a/1", "b/1", "c", "b/3"):
        client.do(Put(key, b"v"))
    page = client.do(List("b/", limit=2))
    assert isinstance(page, Done)
    assert ([entry.key for entry in page.entries], page.more) == (["b/1", "b/2"], True)
    rest = client.do(List("b/", after="b/2", limit=2))
    assert isinstance(rest, Done)
    assert ([entry.key for entry in rest.entries], rest.more) == (["b/3"], False)


def test_a_page_of_large_values_stays_within_a_frame() -> None:
    client = Client(Registry())
    for number in range(8):
        client.do(Put(f"k{number}", b"v" * 200_000))
    page = client.do(List("k"))
    assert isinstance(page, Done)
    assert 1 <= len(page.entries) < 4
    assert page.more


def test_a_page_of_long_keys_in_another_alphabet_stays_within_a_frame() -> None:
    client = Client(Registry())
    for number in range(1_000):
        client.do(Put(f"{number:04}" + "\N{GREEK SMALL LETTER OMEGA}" * 500, b""))
    page = client.do(List())
    assert isinstance(page, Done)
    assert page.more
    assert sum(len(entry.key.encode()) for entry in page.entries) <= PAGE_BYTES_MAX


def test_a_repeated_request_gives_the_first_answer_and_changes_nothing() -> None:
    registry = Registry()
    client = Client(registry)
    first = client.do(Put("a", b"1", expected=0))
    second = client.again(Put("a", b"1", expected=0))
    assert isinstance(first, Done)
    assert isinstance(second, Done)
    assert (second.revision, second.repeated) == (first.revision, True)
    assert registry.revision == 1


def test_an_older_request_of_a_session_is_rejected() -> None:
    registry = Registry()
    client = Client(registry)
    client.do(Put("a", b"1"))
    client.do(Put("a", b"2"))
    late = registry.apply(Command(client.session, 1, 0, 1.0, Put("a", b"1")))
    assert isinstance(late, Rejected)
    assert value(registry.read(Get("a"))) == b"2"


def test_a_request_number_used_again_for_something_else_is_rejected() -> None:
    registry = Registry()
    registry.apply(Command("0" * 32, 1, 0, 1.0, Put("a", b"1")))
    other = registry.apply(Command("0" * 32, 1, 0, 1.0, Put("b", b"2")))
    assert isinstance(other, Rejected)
    assert other.reason == "this request was made for something else"
    assert value(registry.read(Get("a"))) == b"1"


def other_sessions(registry: Registry, count: int, *, key: str = "other") -> None:
    """So many sessions of one change each."""
    for number in range(count):
        session = f"{registry.applied:x}".zfill(32)
        registry.apply(Command(session, 1, registry.revision, 1.0, Put(key, b"%d" % number)))


def test_the_session_unused_for_longest_is_forgotten_first() -> None:
    registry = Registry()
    used = Client(registry, "a")
    unused = Client(registry, "b")
    used.do(Put("a", b"1"))
    unused.do(Put("b", b"1"))
    other_sessions(registry, SESSIONS_MAX - 2)
    used.again(Put("a", b"1"))
    other_sessions(registry, 1)
    kept = used.again(Put("a", b"1"))
    assert isinstance(kept, Done)
    assert kept.repeated
    assert isinstance(unused.again(Put("b", b"1")), Expired)


def test_a_repetition_of_a_forgotten_request_changes_nothing() -> None:
    registry = Registry()
    client = Client(registry)
    client.do(Put("a", b"mine"))
    other_sessions(registry, SESSIONS_MAX, key="a")
    revision = registry.revision
    assert isinstance(client.again(Put("a", b"mine")), Expired)
    assert registry.revision == revision
    assert value(registry.read(Get("a"))) != b"mine"


def test_a_new_request_of_a_forgotten_session_is_applied() -> None:
    registry = Registry()
    client = Client(registry)
    client.do(Put("a", b"1"))
    other_sessions(registry, SESSIONS_MAX)
    assert isinstance(client.do(Put("a", b"2")), Done)
    assert isinstance(client.again(Put("a", b"2")), Done)


@pytest.mark.slow
def test_what_was_forgotten_survives_a_snapshot() -> None:
    registry = Registry()
    client = Client(registry)
    client.do(Put("a", b"1"))
    other_sessions(registry, SESSIONS_MAX)
    restored = Registry.restore(registry.capture().slices())
    assert restored.digest() == registry.digest()
    client.registry = restored
    assert isinstance(client.again(Put("a", b"1")), Expired)


def test_a_restored_registry_is_the_same_down_to_its_sessions() -> None:
    registry = Registry()
    client = Client(registry)
    for number in range(1_200):
        client.do(Put(f"k{number:04}", b"v%d" % number))
    last = Put("k0000", b"last")
    client.do(last)
    digest = registry.digest()
    captured = registry.capture()
    client.do(Put("after", b"x"))  # what is captured does not move
    restored = Registry.restore(captured.slices())
    assert restored.revision == 1_201
    assert restored.digest() == digest
    repeated = restored.apply(Command(client.session, 1_201, 0, 1.0, last))
    assert isinstance(repeated, Done)
    assert repeated.repeated
    assert restored.revision == 1_201


def test_a_capture_frees_an_overwritten_value_once_it_is_encoded() -> None:
    registry = Registry()
    client = Client(registry)
    value = bytes(VALUE_BYTES_MAX)
    references = sys.getrefcount(value)
    client.do(Put("\0a", value))  # the history does not retain such a key
    client.do(Put("\0b", b"x"))
    slices = registry.capture().slices()
    client.do(Put("\0a", b"new"))
    assert sys.getrefcount(value) > references
    assert any(b"\0b" in part for part in slices)
    assert sys.getrefcount(value) == references


def test_what_is_captured_is_one_moment_while_writes_go_on_between_its_slices() -> None:
    registry = Registry()
    client = Client(registry)
    other = Client(registry, "2")
    for number in range(2_000):
        client.do(Put(f"k{number:04}", b"v%d" % number))
    digest = registry.digest()
    fingerprint = registry.fingerprint()
    slices = []
    for number, part in enumerate(registry.capture().slices()):
        slices.append(part)
        other.do(Put(f"k{1_999 - number:04}", b"changed"))
        other.do(Delete(f"k{1_900 - number:04}"))
        client.do(Put(f"l{number}", b"new"))
    assert len(slices) > 4
    restored = Registry.restore(slices)
    assert (restored.digest(), restored.fingerprint()) == (digest, fingerprint)
    assert registry.digest() != digest


def test_a_slice_of_large_values_is_bounded_by_their_size() -> None:
    registry = Registry()
    client = Client(registry)
    for number in range(20):
        client.do(Put(f"k{number:02}", bytes([number]) * VALUE_BYTES_MAX))
        client.do(Put(f"l{number:02}", bytes([number]) * 1_000))
    slices = list(registry.capture().slices())
    assert max(map(len, slices)) < SLICE_BYTES + VALUE_BYTES_MAX + 2 * KEY_BYTES_MAX
    assert Registry.restore(slices).digest() == registry.digest()


def test_equal_histories_give_equal_digests() -> None:
    one = Registry()
    two = Registry()
    for registry in (one, two):
        client = Client(registry)
        for number in range(50):
            client.do(Put(f"k{number % 7}", b"v%d" % number))
        client.do(Delete("k3"))
    assert one.digest() == two.digest()
    Client(two, "2").do(Put("x", b"y"))
    assert one.digest() != two.digest()


def test_a_command_that_no_replica_could_decode_is_not_proposed() -> None:
    """Skipped by all, it would take along the commands that share its log entry."""
    command = Command("0" * 32, 1, 0, 1.0, Put("a", b"1"))
    assert checked_command(command) == (command, encode(command))
    with pytest.raises(UsageError, match="does not hold"):
        checked_command(Command("not hexadecimal", 1, 0, 1.0, Put("a", b"1")))


def test_a_full_store_takes_nothing_that_makes_it_larger_and_all_that_does_not() -> None:
    registry = Registry(store_bytes_max=3 * (ENTRY_BYTES + 2))
    client = Client(registry)
    for key in "abc":
        client.do(Put(key, b"1"))
    full = client.do(Put("d", b""))
    assert isinstance(full, Rejected)
    assert "full" in full.reason
    assert (len(registry), registry.revision) == (3, 3)
    assert isinstance(client.do(Put("a", b"22")), Rejected)
    assert isinstance(client.do(Put("a", b"2")), Done)
    assert isinstance(client.do(Delete("b")), Done)
    assert isinstance(client.do(Put("d", b"1")), Done)
    assert registry.store_bytes == registry.store_bytes_max
    assert Registry.restore(list(registry.capture().slices())).store_bytes == registry.store_bytes


# --- many keys at once, and the version that brought it -------------------------------------------


def upgraded() -> Client:
    client = Client(Registry())
    client.do(Raise(2))
    return client


def keys(registry: Registry) -> list[str]:
    result = registry.read(List())
    assert isinstance(result, Done)
    return [entry.key for entry in result.entries]


def test_the_version_rises_makes_no_revision_and_never_falls() -> None:
    client = upgraded()
    assert (client.registry.version, client.registry.revision) == (2, 0)
    assert isinstance(client.do(Raise(0)), Done)
    assert client.registry.version == 2


def test_keys_with_a_prefix_are_removed_at_once_and_no_others() -> None:
    client = upgraded()
    for key in ("a", "a/1", "a/2", "a0", "b"):
        client.do(Put(key, b"1"))
    assert client.do(DeletePrefix("a/")) == Deleted(6, 2)
    assert keys(client.registry) == ["a", "a0", "b"]
    assert client.registry.store_bytes == sum(len(k) + 1 + ENTRY_BYTES for k in ("a", "a0", "b"))


def test_a_page_of_keys_is_removed_and_the_rest_is_reported() -> None:
    client = upgraded()
    for number in range(5):
        client.do(Put(f"k{number}", b""))
    assert client.do(DeletePrefix("k", 3)) == Deleted(6, 3, more=True)
    assert client.again(DeletePrefix("k", 3)) == Deleted(6, 3, more=True, repeated=True)
    assert client.do(DeletePrefix("k", 3)) == Deleted(7, 2)
    assert client.do(DeletePrefix("k", 3)) == Deleted(7, 0), "nothing was there: no revision"


def test_a_prefix_is_not_removed_before_the_version_that_knows_it() -> None:
    client = Client(Registry())
    client.do(Put("a", b""))
    assert isinstance(client.do(DeletePrefix("a")), Rejected)
    assert keys(client.registry) == ["a"]


def test_fingerprint_and_snapshot_know_what_was_removed_and_the_version() -> None:
    client = upgraded()
    for key in ("a", "b", "c"):
        client.do(Put(key, b"1"))
    client.do(DeletePrefix("a"))
    restored = Registry.restore(list(client.registry.capture().slices()))
    assert restored.version == 2
    assert restored.digest() == client.registry.digest()
    assert restored.fingerprint() == client.registry.fingerprint()


def test_a_state_of_version_0_is_written_and_hashed_as_the_first_release_did() -> None:
    """Else replicas of two releases would seem to differ while they run side by side."""
    client = Client(Registry())
    client.do(Put("colour", b"blue"))
    header = next(iter(client.registry.capture().slices()))
    assert header == encode([0, 2, 1, 1, 0])
    assert client.registry.fingerprint().hex() == "6f1c18da4d447bd522de20b4543c8bb3"


# --- transactions -----------------------------------------------------------------------------


def test_a_transaction_makes_all_of_its_changes_in_one_revision() -> None:
    client = upgraded()
    client.do(Put("from", b"3"))
    client.do(Put("old", b""))
    moved = Transaction(
        (Condition("from", "value", "=", b"3"), Condition("to", "revision", "=", 0)),
        then=(Delete("from"), Put("to", b"3"), Delete("never-there")),
        otherwise=(Delete("old"),),
    )
    assert client.do(moved) == Transacted(3, succeeded=True)
    assert client.again(moved) == Transacted(3, succeeded=True, repeated=True)
    assert keys(client.registry) == ["old", "to"]
    assert client.do(moved) == Transacted(4, succeeded=False)
    assert keys(client.registry) == ["to"]
    assert client.do(moved) == Transacted(4, succeeded=False), "nothing changed: no revision"


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (Condition("a", "revision", ">", 1), True),
        (Condition("a", "created", "=", 1), True),
        (Condition("a", "version", "<", 2), False),
        (Condition("a", "value", "!=", b"2"), False),
        (Condition("none", "version", "=", 0), True),
        (Condition("none", "value", "!=", b"2"), False),
    ],
)
def test_a_condition_compares_the_present_entry(condition: Condition, holds: bool) -> None:
    client = upgraded()
    client.do(Put("a", b"1"))
    client.do(Put("a", b"2"))
    assert client.do(Transaction((condition,))) == Transacted(2, succeeded=holds)


def test_a_transaction_that_does_not_fit_changes_nothing() -> None:
    client = Client(Registry(store_bytes_max=1_000))
    client.do(Raise(2))
    client.do(Put("small", b""))
    both = Transaction((), (Delete("small"), Put("large", bytes(2_000))))
    assert isinstance(client.do(both), Rejected)
    assert keys(client.registry) == ["small"]


@pytest.mark.parametrize(
    ("transaction", "why"),
    [
        (Transaction((), (Put("a", b""), Delete("a"))), "only once"),
        (Transaction((), (Put("a", b"", 3),)), "in a condition"),
        (Transaction((Condition("a", "value", "=", 3),)), "compare a value"),
        (Transaction((), tuple(Put(f"{n}", bytes(200_000)) for n in range(3))), "together"),
    ],
)
def test_a_wrong_transaction_is_refused_before_it_is_proposed(
    transaction: Transaction, why: str
) -> None:
    with pytest.raises(UsageError, match=why):
        check_operation(transaction)
