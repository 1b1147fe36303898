"""Changes and reads that wait at a voter: their limits, deadlines and answers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from muster.base.world import TrioClock
from muster.store.proposals import (
    BATCH_COMMANDS_ENOUGH,
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MAX,
    THROTTLED_BYTES_S,
    PendingChange,
    Proposals,
    Reads,
    ResultOrError,
    attempt,
)
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.limits import VALUE_BYTES_MAX, WAITING_BYTES_MAX
from muster_protocol.store.commands import Batch, Command, Done, Put, StoreResult, decode_batch


class Engine:
    """Takes every batch, and commits none by itself."""

    def __init__(self) -> None:
        self.batches: list[bytes] = []

    def propose(self, batch: bytes) -> bool:
        self.batches.append(batch)
        return True


@asynccontextmanager
async def proposing(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Proposals, Engine]]:
    """Nothing waits for the outcome of what was proposed before."""
    monkeypatch.setattr("muster.store.proposals.IN_FLIGHT_MAX", 1_000)
    monkeypatch.setattr("muster.store.proposals.IN_FLIGHT_BYTES_MAX", WAITING_BYTES_MAX)
    engine = Engine()
    proposals = Proposals(clock=TrioClock(), origin="o", propose=engine.propose)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(proposals.run)
        yield proposals, engine
        nursery.cancel_scope.cancel()


async def gives_up(proposals: Proposals, number: int, value: bytes = b"v") -> None:
    """A client whose time is up before anything is committed."""
    command = Command(f"{number:032x}", 1, 0, 0.0, Put("k", value))
    with pytest.raises(OutcomeUnknown):
        await attempt(proposals.add, command, deadline=trio.current_time() + 1.0)


async def test_what_was_proposed_counts_until_its_outcome_is_known(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a majority's disks hang, clients come and give up, and the log keeps all of it."""
    monkeypatch.setattr("muster.store.proposals.WAITING_COMMANDS_MAX", 3)
    async with proposing(monkeypatch) as (proposals, engine):
        for number in range(3):
            await gives_up(proposals, number)
        with pytest.raises(Refused, match="too many requests"):
            await gives_up(proposals, 3)
        batch = decode_batch(engine.batches[0])
        assert proposals.awaits(batch.origin, batch.number)
        proposals.applied(batch.number, [Done(1)])
        assert proposals.pending == 2
        await gives_up(proposals, 4)
        proposals.leadership_lost()
        assert (proposals.pending, proposals.pending_bytes) == (0, 0)


async def test_large_commands_are_refused_long_before_they_are_many(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with proposing(monkeypatch) as (proposals, _):
        fitting = WAITING_BYTES_MAX // VALUE_BYTES_MAX - 1  # what stands around a value takes some
        async with trio.open_nursery() as nursery:
            for number in range(fitting):
                nursery.start_soon(gives_up, proposals, number, bytes(VALUE_BYTES_MAX))
        assert proposals.pending == fitting
        with pytest.raises(Refused, match="too many requests"):
            await gives_up(proposals, fitting, bytes(VALUE_BYTES_MAX))
        assert proposals.pending_bytes <= WAITING_BYTES_MAX


async def test_what_was_refused_counts_no_more(autojump_clock: object) -> None:
    proposals = Proposals(clock=TrioClock(), origin="o", propose=lambda _: False)
    command = Command("1" * 32, 1, 0, 0.0, Put("k", b"v"))
    with pytest.raises(Refused):
        await attempt(proposals.add, command, deadline=trio.current_time() + 1.0)
    assert (proposals.pending, proposals.pending_bytes) == (0, 0)


class Waiting:
    """Changes that have begun, and their outcomes, by the number of their session."""

    def __init__(self) -> None:
        self.engine = Engine()
        self.proposals = Proposals(clock=TrioClock(), origin="o", propose=self.engine.propose)
        self.outcomes: dict[int, ResultOrError | None] = {}

    def begin(self, *numbers: int, within_s: float = 10.0, value=b"v", **fields) -> None:
        deadline = trio.current_time() + within_s
        commands = [Command(f"{number:032x}", 1, 0, 0.0, Put("k", value)) for number in numbers]
        changes = [PendingChange(each, deadline, self._complete, **fields) for each in commands]
        self.proposals.add(changes, self._told)

    def _told(self, change: PendingChange, outcome: ResultOrError | None) -> None:
        number = int(change.command.session, 16)
        assert number not in self.outcomes
        self.outcomes[number] = outcome

    def _complete(self, change: PendingChange, outcome: object) -> None:
        raise AssertionError("the attempt is reported first")

    def sessions(self, batch: bytes) -> list[int]:
        return [int(command.session, 16) for command in decode_batch(batch).commands]

    def commit(self, batch: bytes) -> None:
        decoded: Batch = decode_batch(batch)
        assert self.proposals.commands(decoded.origin, decoded.number) == list(decoded.commands)
        results: list[StoreResult] = [Done(1) for _ in decoded.commands]
        self.proposals.applied(decoded.number, results)


async def busy(nursery: trio.Nursery, *, first_within_s: float = 10.0) -> Waiting:
    """As many batches are in flight as may be, each with one change."""
    waiting = Waiting()
    nursery.start_soon(waiting.proposals.run)
    for number in range(IN_FLIGHT_MAX):
        waiting.begin(number, within_s=10.0 if number else first_within_s)
        await trio.testing.wait_all_tasks_blocked()
    assert len(waiting.engine.batches) == IN_FLIGHT_MAX
    return waiting


async def test_the_changes_of_one_turn_share_a_batch_while_another_is_in_flight(
    autojump_clock: object, nursery: trio.Nursery
) -> None:
    waiting = Waiting()
    nursery.start_soon(waiting.proposals.run)
    for number in range(3):
        waiting.begin(number)
    batches = waiting.engine.batches
    assert [waiting.sessions(batch) for batch in batches] == [[0]]
    await trio.testing.wait_all_tasks_blocked()
    assert [waiting.sessions(batch) for batch in batches] == [[0], [1, 2]]


async def test_changes_gather_while_earlier_ones_are_under_way(
    autojump_clock: object, nursery: trio.Nursery
) -> None:
    waiting = await busy(nursery)
    for number in (50, 51, 52):
        waiting.begin(number)
        await trio.testing.wait_all_tasks_blocked()
    batches = waiting.engine.batches
    assert len(batches) == IN_FLIGHT_MAX
    waiting.commit(batches[0])
    await trio.testing.wait_all_tasks_blocked()
    assert waiting.sessions(batches[-1]) == [50, 51, 52]
    assert waiting.outcomes == {0: Done(1)}


async def test_many_changes_do_not_wait_for_earlier_ones(
    autojump_clock: object, nursery: trio.Nursery
) -> None:
    waiting = await busy(nursery)
    waiting.begin(*range(100, 100 + BATCH_COMMANDS_ENOUGH))
    assert len(waiting.engine.batches) == IN_FLIGHT_MAX + 1


async def test_large_changes_wait_outside_the_log_and_behind_the_leaders_own(
    autojump_clock: object,
) -> None:
    async with trio.open_nursery() as nursery:
        waiting = Waiting()
        batches = waiting.engine.batches
        nursery.start_soon(waiting.proposals.run)
        waiting.begin(*range(40), value=bytes(VALUE_BYTES_MAX))
        assert sum(map(len, batches[:-1])) < IN_FLIGHT_BYTES_MAX < sum(map(len, batches))
        waiting.begin(100, 101, is_urgent=True)
        assert waiting.sessions(batches[-1])[:2] == [100, 101]
        for batch in batches:  # each commit lets another batch follow
            waiting.commit(batch)
            await trio.testing.wait_all_tasks_blocked()
        assert [number for number in waiting.outcomes if number < 100] == list(range(40))
        nursery.cancel_scope.cancel()


async def test_each_change_is_notified_at_its_own_deadline(autojump_clock: object) -> None:
    """Proposed: unknown. Not proposed yet: refused, it will never be."""
    async with trio.open_nursery() as nursery:
        waiting = await busy(nursery, first_within_s=3.0)
        waiting.begin(50, within_s=2.0)
        await trio.sleep(2.5)
        assert isinstance(waiting.outcomes[50], Refused)
        assert list(waiting.outcomes) == [50]
        await trio.sleep(1.0)
        assert isinstance(waiting.outcomes[0], OutcomeUnknown)
        assert list(waiting.outcomes) == [50, 0]
        waiting.commit(waiting.engine.batches[0])
        nursery.cancel_scope.cancel()
    assert waiting.proposals.pending == IN_FLIGHT_MAX - 1


async def test_what_nobody_waits_for_any_more_is_never_proposed(autojump_clock: object) -> None:
    """A host was stopped for a while, and has read the request only now."""
    waiting = Waiting()
    waiting.begin(0, within_s=-5.0)
    assert isinstance(waiting.outcomes[0], Refused)
    waiting.begin(1)
    assert [waiting.sessions(batch) for batch in waiting.engine.batches] == [[1]]
    assert waiting.proposals.pending == 1


@pytest.mark.parametrize("in_flight", [1, IN_FLIGHT_MAX])
async def test_what_waits_when_the_leadership_is_lost_is_never_proposed(
    autojump_clock: object, in_flight: int
) -> None:
    """Its caller decided as leader of this term. This node may lead again in the next one."""
    waiting = Waiting()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(waiting.proposals.run)
        for number in range(in_flight + 1):
            await trio.testing.wait_all_tasks_blocked()
            waiting.begin(number)
        waiting.proposals.leadership_lost()
        assert isinstance(waiting.outcomes[in_flight], Refused)
        await trio.sleep(1.0)
        assert len(waiting.engine.batches) == in_flight
        nursery.cancel_scope.cancel()


async def test_the_end_notifies_everybody_once(
    autojump_clock: object, nursery: trio.Nursery
) -> None:
    waiting = await busy(nursery)
    waiting.begin(IN_FLIGHT_MAX)
    waiting.proposals.close()
    assert isinstance(waiting.outcomes.pop(IN_FLIGHT_MAX), Refused)
    assert all(isinstance(outcome, OutcomeUnknown) for outcome in waiting.outcomes.values())
    assert len(waiting.outcomes) == IN_FLIGHT_MAX
    assert (waiting.proposals.pending, waiting.proposals.pending_bytes) == (0, 0)


class Guard:
    """Notes what is wanted."""

    def __init__(self, *, takes: bool = True) -> None:
        self.tickets: list[int] = []
        self.takes = takes

    def want(self, ticket: int) -> bool:
        self.tickets.append(ticket)
        return self.takes


def asking(reads: Reads, answers: list[int | str]) -> Callable[[], Awaitable[None]]:
    async def ask() -> None:
        try:
            answers.append(await reads.confirm(deadline=trio.current_time() + 1.0))
        except Refused as refused:
            answers.append(refused.reason)

    return ask


async def test_all_up_to_a_ticket_are_answered(
    nursery: trio.Nursery, autojump_clock: object
) -> None:
    guard, answers = Guard(), list[int | str]()
    reads = Reads(clock=TrioClock(), request_confirmation=guard.want)
    for _ in range(3):
        nursery.start_soon(asking(reads, answers))
        await trio.testing.wait_all_tasks_blocked()
    assert guard.tickets == [1, 2, 3]
    reads.resolve(2, 7)
    await trio.testing.wait_all_tasks_blocked()
    assert (answers, reads.waiting) == ([7, 7], 1)
    reads.resolve(3, None)
    await trio.testing.wait_all_tasks_blocked()
    assert (answers, reads.waiting) == ([7, 7, "not-leader"], 0)
    assert (reads.confirmed, reads.refused) == (2, 1)


async def test_time_runs_out(autojump_clock: object) -> None:
    reads = Reads(clock=TrioClock(), request_confirmation=Guard().want)
    with pytest.raises(Refused, match="cannot confirm that it leads"):
        await reads.confirm(deadline=trio.current_time() + 1.0)


async def test_a_voter_that_has_ended_answers_nothing(autojump_clock: object) -> None:
    closed, gone = (
        Reads(clock=TrioClock(), request_confirmation=Guard(takes=False).want) for _ in range(2)
    )
    closed.close()
    for reads in (closed, gone):
        began = trio.current_time()
        with pytest.raises(Refused):
            await reads.confirm(deadline=began + 1.0)
        assert (trio.current_time(), reads.waiting) == (began, 0)


async def test_too_many_are_refused(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.store.proposals.WAITING_COMMANDS_MAX", 2)
    reads = Reads(clock=TrioClock(), request_confirmation=Guard().want)
    for _ in range(2):
        with pytest.raises(Refused, match="cannot confirm that it leads"):
            await reads.confirm(deadline=trio.current_time() + 1.0)
    with pytest.raises(Refused, match="too many reads"):
        await reads.confirm(deadline=trio.current_time() + 1.0)
    reads.resolve(2, None)
    with pytest.raises(Refused, match="cannot confirm that it leads"):
        await reads.confirm(deadline=trio.current_time() + 1.0)


async def test_the_leaders_own_changes_get_in_when_clients_have_filled_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("muster.store.proposals.WAITING_COMMANDS_MAX", 3)
    monkeypatch.setattr("muster.store.proposals.URGENT_COMMANDS", 2)
    waiting = Waiting()
    waiting.begin(0, 1, 2, 3)
    waiting.begin(100, 101, 102, is_urgent=True)
    assert list(waiting.outcomes) == [3, 102]
    assert all(isinstance(outcome, Refused) for outcome in waiting.outcomes.values())


async def test_throttled_changes_keep_their_rate_and_the_leaders_own_pass(
    autojump_clock: object, nursery: trio.Nursery
) -> None:
    waiting = Waiting()
    batches = waiting.engine.batches
    nursery.start_soon(waiting.proposals.run)
    waiting.proposals.bytes_s_max = THROTTLED_BYTES_S
    waiting.begin(*range(20), value=bytes(VALUE_BYTES_MAX))
    await trio.sleep(0.45)
    assert sum(map(len, batches[:-1])) < 0.45 * THROTTLED_BYTES_S < sum(map(len, batches))
    waiting.begin(100, is_urgent=True)
    assert waiting.sessions(batches[-1])[0] == 100
