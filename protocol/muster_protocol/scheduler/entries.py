"""A program runs only beside the entry of its database, which comes first and leaves last."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from muster_protocol.programs.postgres.declaration import belongs_to_database
from muster_protocol.programs.postgres.generations import Database
from muster_protocol.programs.postgres.proxies import is_proxy, proxy_name
from muster_protocol.programs.reasons import Plain, Reason
from muster_protocol.programs.records import Program
from muster_protocol.scheduler.placement import is_awaited
from muster_protocol.scheduler.stored import StoredPrograms


def clients_of(database: Database, programs: Mapping[str, Program]) -> list[str]:
    """Those of these programs that need the proxies of a database. A name may have been reused."""
    present = (name for name in database.proxied if name in programs)
    return [x for x in present if programs[x].task.secrets and not belongs_to_database(programs[x])]


class Entries:
    """The entries of all databases with proxies, as one decision sees them."""

    def __init__(self, stored: StoredPrograms) -> None:
        self._stored = stored
        self._needed: dict[str, list[str]] = {}
        """The names of the proxies that each program needs."""
        for name, database in stored.databases.items():
            programs = {
                x: stored.programs[x].record for x in database.proxied if x in stored.programs
            }
            entry = stored.programs.get(proxy_name(name))
            if entry is not None and is_proxy(entry.record) and entry.record.is_wanted:
                for program in clients_of(database, programs):
                    self._needed.setdefault(program, []).append(proxy_name(name))

    def fit(self, name: str, node: str, refusal: Callable[[str, Program], Reason]) -> Reason | None:
        """Like `CandidateHost.fit`. A program with a volume waits for each host that gives None, so
        that is only for an entry that is about to start. `refusal`: why the node cannot get a
        program."""
        for proxy in self._needed.get(name, ()):
            entry = self._stored.allocations.get((proxy, node))
            if entry is not None and entry.record.session:
                continue
            reason = refusal(proxy, self._stored.programs[proxy].record)
            if entry is not None and (entry.record.failures or entry.record.has_given_up):
                reason = Plain("that has failed")
            is_due = not reason or is_awaited(reason)
            return None if is_due else Plain(f"it needs {proxy} there: {reason}")
        return ""

    def has_clients(self, node: str) -> bool:
        """Whether anything but entries runs on this node."""
        programs = self._stored.programs
        return any(
            entry.record.session
            and entry.record.node == node
            and not (name in programs and is_proxy(programs[name].record))
            for (name, _), entry in self._stored.allocations.items()
        )
