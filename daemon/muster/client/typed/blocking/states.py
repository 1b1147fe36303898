# Generated from states.py: edit that, and run `make update-client`.
"""The saved data of all agents of a program: `cluster.states`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.client.errors import TimedOut
from muster_protocol.control.programs import AgentRow
from muster_protocol.control.states import (
    FoundState,
    FoundStates,
    ImportResult,
    MigrationResult,
    UsageResult,
)

if TYPE_CHECKING:
    from muster.client.typed.blocking.transport import Transport

_STEP_TIMEOUT_S: Final = 600.0
"""One request may convert 16 agents with 250,000 entries each."""


class States:
    """`cluster.states`: what `muster state list`, `export`, `import` and `migrate` do.

    Each `name` is that of a program with keyed agents. A method raises `NotFound` if there is no
    such program, and `Conflict` if it has no keys.
    """

    def __init__(self, client: Transport) -> None:
        self._client = client

    def __call__(
        self,
        name: str,
        *,
        where: Mapping[str, Any] | None = None,
        defaults: Mapping[str, Any] | None = None,
    ) -> FoundStates:
        """Return the saved states whose fields equal the values in `where`, from one snapshot.

            for ticket in cluster.states("support", where={"status": "open"}):
                print(ticket.key, ticket.state["subject"])

        A dot leads to a nested field, as in "address.city". No agent wakes, so `migrate` does not
        run: `defaults` has the values that count for states without a field. An agent that has
        saved nothing never matches. Each query reads all states of the class, but no entries.

        Errors: Conflict if a state lacks a field that has no default.
        """
        return self._query(name, where or {}, defaults or {}, is_text=False)

    def _query(
        self, name: str, where: Mapping[str, Any], defaults: Mapping[str, Any], *, is_text: bool
    ) -> FoundStates:
        from muster_protocol.agents import offsets, values

        given = values.as_sent({"where": where, "defaults": defaults}, "the query")
        found = []
        last = None
        for page in self._client._items("states.query", name=name, is_text=is_text, **given):
            last = page
            for key, wall, data in page.matches:
                state = offsets.as_datetimes(msgspec.msgpack.decode(data))
                found.append(FoundState(key=key, state=state, wall=wall))
        if last is None or not last.is_last:
            raise TimedOut("the query has ended early, because the daemon has stopped", "try again")
        found.sort(key=lambda each: each.key)
        return FoundStates(
            states=found, revision=last.revision, total=last.total, outdated=last.outdated
        )

    def usage(self) -> UsageResult:
        """Return the `programs` with their `stored_bytes` and `quota_bytes`, the largest first, and
        the size of the whole store."""
        return self._client.call("states.usage")

    def sizes(self, name: str) -> list[AgentRow]:
        """Return all agents of a class, the largest first. Each has its `key`, the number of its
        `entries`, and the `stored_bytes` that it takes with them."""
        page = self._client.call("programs.agents", name=name, after="")
        rows: list[AgentRow] = list(page.agents)
        while page.next:
            page = self._client.call("programs.agents", name=name, after=page.next)
            rows += page.agents
        return sorted(rows, key=lambda row: (-(row.stored_bytes or row.size), row.key))

    def export_lines(self, name: str) -> Iterator[str]:
        """Iterate over one line of JSON for each agent, with its state, entries and planned
        actions. The class may run meanwhile: each line shows its agent as one save has left it."""
        from muster_protocol.agents.export_lines import ExportedAgent, to_line

        entries: dict[str, bytes] = {}
        for piece in self._client._items("states.export", name=name):
            entries |= piece.entries
            if piece.saved:
                yield to_line(ExportedAgent(piece.key, piece.saved, entries))
                entries = {}

    def import_lines(
        self, name: str, lines: Iterable[str | bytes], *, replace: bool = False
    ) -> ImportResult:
        """Restore the agents in the `lines` of an export, such as an open file, into a class.
        An agent that exists is `skipped`, unless you pass `replace=True`. With that, the class may
        run meanwhile.

        Errors: Conflict if the class has to be stopped; UsageError for a bad line. Earlier lines
        may have been imported by then, and it is safe to repeat the import.
        """
        from muster.client._import_batches import import_batches

        revisions: dict[str, int] = {}
        warnings = []
        for batch in import_batches(lines):
            pieces = [piece for piece in batch if revisions.get(piece.key) != 0]
            stored = self._client.call(
                "states.import",
                timeout_s=_STEP_TIMEOUT_S,
                name=name,
                pieces=pieces,
                replace=replace,
                continues={
                    each.key: revisions[each.key] for each in pieces if each.key in revisions
                },
            )
            revisions |= stored.revisions
            warnings.append(stored.warning)
        skipped = [key for key, revision in revisions.items() if not revision]
        warning = "; ".join(filter(None, warnings))
        return ImportResult(
            imported=len(revisions) - len(skipped), skipped=skipped, warning=warning
        )

    def migrate(
        self, name: str, *, on_progress: Callable[[MigrationResult], object] | None = None
    ) -> MigrationResult:
        """Have each agent run `migrate` and `migrate_entry` where needed, and save the results. The
        class serves calls meanwhile. `on_progress` gets the counts so far, after each few agents.

        If `remaining` is 0 in the result, the next version can drop both methods. Otherwise,
        `failed` has the reason for each key.

        Errors: Conflict if the class is stopped.
        """
        total = len(self.sizes(name))
        done = 0
        failed: dict[str, str] = {}
        after = ""
        while True:
            page = self._client.call(
                "states.migrate", timeout_s=_STEP_TIMEOUT_S, name=name, after=after
            )
            done += page.done
            failed |= page.failed
            after = page.next
            remaining = max(total - done, len(failed) + 1) if after else len(failed)
            result = MigrationResult(done=done, remaining=remaining, failed=dict(failed))
            if on_progress is not None:
                on_progress(result)
            if not after:
                return result
