"""A program runs only beside the entry of its database, which comes first and leaves last."""

from __future__ import annotations

from collections.abc import Callable

from muster_protocol.programs.postgres.proxies import is_proxy, proxy_name
from muster_protocol.programs.reasons import Plain, Reason
from muster_protocol.programs.records import Program
from muster_protocol.scheduler.placement import is_refusal
from muster_protocol.scheduler.stored import StoredPrograms


class Entries:
    """The entries of all databases with proxies, as one decision sees them."""

    def __init__(self, stored: StoredPrograms) -> None:
        self._stored = stored
        self._needed: dict[str, list[str]] = {}
        """The names of the proxies that each program needs."""
        for name, database in stored.databases.items():
            entry = stored.programs.get(proxy_name(name))
            if entry is not None and is_proxy(entry.record) and entry.record.is_wanted:
                for program in database.proxied:
                    self._needed.setdefault(program, []).append(proxy_name(name))

    def fit(
        self, name: str, node: str, fit_of: Callable[[str, Program], Reason | None]
    ) -> Reason | None:
        """Like `CandidateHost.fit`: None while an entry has yet to start on this node. `fit_of`:
        the node's answer for a program."""
        for proxy in self._needed.get(name, ()):
            entry = self._stored.allocations.get((proxy, node))
            if entry is None or not entry.record.session:
                reason = fit_of(proxy, self._stored.programs[proxy].record) or ""
                return Plain(f"it needs {proxy} there: {reason}") if is_refusal(reason) else None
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
