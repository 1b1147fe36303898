"""The store, for work that may take any number of requests. Each has a timeout of its own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import trio

from muster_protocol.errors import MusterError, OutcomeUnknown, Refused
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    Program,
    allocation_key,
)
from muster_protocol.scheduler.stored import no_program
from muster_protocol.store import commands

T = TypeVar("T")
R = TypeVar("R")

Submit = Callable[[commands.Operation], Awaitable[commands.StoreResult]]


class AgentStore:
    """All methods raise Refused or OutcomeUnknown if the store does not answer, or refuses."""

    def __init__(self, submit: Submit) -> None:
        self._submit = submit

    async def execute(self, operation: commands.Operation) -> commands.StoreResult:
        """Read or change keys."""
        result = await self._submit(operation)
        if isinstance(result, commands.Rejected):
            raise Refused("full" if result.is_full else "failed", result.reason)
        if isinstance(result, commands.Expired):
            raise OutcomeUnknown("the cluster no longer knows the outcome of a change")
        return result

    async def read(self, key: str) -> commands.KeyValue | None:
        """The entry of a key."""
        result = await self.execute(commands.Get(key))
        return result.entry if isinstance(result, commands.Done) else None

    async def listing(self, prefix: str) -> commands.Done:
        """All entries with this prefix, and the revision of the first page."""
        entries: list[commands.KeyValue] = []
        revision = 0
        while True:
            page = await self.execute(commands.List(prefix, entries[-1].key if entries else ""))
            assert isinstance(page, commands.Done), "a listing always succeeds"
            entries += page.entries
            revision = revision or page.revision
            if not page.more:
                return commands.Done(revision, entries=tuple(entries))

    async def summaries(self, operation: commands.Summarize) -> commands.Summarized:
        """One page of summaries."""
        page = await self.execute(operation)
        assert isinstance(page, commands.Summarized), "a listing always succeeds"
        return page

    async def commit(self, operation: commands.Transaction | commands.BulkTransaction) -> int:
        """Returns the revision of a transaction; 0 if a condition has failed."""
        result = await self.execute(operation)
        assert isinstance(result, commands.Transacted)
        return result.revision if result.succeeded else 0

    async def keyed_class(self, name: str) -> tuple[Program, commands.Condition]:
        """A program with keyed agents, and the condition that it stays as it is."""
        entry = await self.read(PROGRAMS + name)
        if entry is None:
            raise no_program(name)
        program: Program = DECODERS[PROGRAMS].decode(entry.value)
        if not program.keyed:
            raise Refused("conflict", f"{name} has no keys: muster state show {name}")
        return program, has_revision(entry.key, entry.revision)

    async def is_running(self, name: str) -> bool:
        """Whether any host may still run an instance of this program."""
        listed = await self.listing(allocation_key(name, ""))
        return any(DECODERS[ALLOCATIONS].decode(each.value).session for each in listed.entries)


def has_revision(key: str, revision: int) -> commands.Condition:
    """The condition that a key has this revision. With 0, it must not exist."""
    return commands.Condition(key, "revision", "=", revision)


async def concurrently(work: Callable[[T], Awaitable[R]], items: Sequence[T]) -> list[R]:
    """The results for all items. An error is raised only when the work on all has ended."""
    results: dict[int, R] = {}
    errors: list[MusterError] = []

    async def run(index: int) -> None:
        try:
            results[index] = await work(items[index])
        except MusterError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        for index in range(len(items)):
            nursery.start_soon(run, index)
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(items))]
