"""Removes from a result what its caller may not see.

A caller sees the hosts, and the programs, keys, locks and signals that its grants cover. The values
of a program's variables and files need `deploy`. Lists with pages are filtered by their handlers,
so that no page is empty.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.access.rights import Rights, rights_of
from muster_protocol.agents.link import is_reserved_signal
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import programs as p
from muster_protocol.control.alerts import AlertsResult
from muster_protocol.control.bases import Result
from muster_protocol.control.methods import EventItem, StatusResult
from muster_protocol.control.requests import RequestsItem
from muster_protocol.control.rollouts import HistoryResult
from muster_protocol.control.routes import RoutesResult
from muster_protocol.control.signals import SignalItem
from muster_protocol.control.states import UsageResult
from muster_protocol.control.store import KvWatchItem, LocksResult
from muster_protocol.control.variables import VariablesResult
from muster_protocol.limits import CALL_BYTES_MAX
from muster_protocol.programs import ingress
from muster_protocol.programs.records import Program, Task

HIDDEN: Final = "(hidden)"
OUTSIDE: Final = "a problem outside your grants"

PROGRAM_PROBLEMS: Final = (
    *("program", "data", "rollout", "moved", "target", "image", "quota"),
    *("route", "route-errors", "certificate", "blobs", "database", "standby", "patroni"),
    *("database-port", "database-disk", "database-archive", "database-clients"),
    *("database-password", "database-proxy", "database-gap", "database-backup"),
)
"""The keys of these problems name a program after their colon."""

HOST_PROBLEMS: Final = (
    *("quorum", "discovery", "refused", "voter", "voters", "witness", "data", "read-only"),
    *("member", "stopped", "name", "identity", "stranger", "address", "packets", "tcp", "stream"),
    *("link", "worker", "dns", "programs", "ingress", "paused", "keeper", "keeper-port"),
)
HOST_EVENTS: Final = (
    *("node", "identity", "name", "cluster", "founding", "member", "address", "packets", "link"),
    *("suspicion", "leader", "election", "leadership", "quorum", "voters", "seat", "voting"),
    *("witness", "snapshot", "journal", "disk", "clock", "version"),
)
"""These problems and events name only hosts. Others may name any program or key, so they need
`view` for all names."""


def visible(result: Result, rights: Rights) -> Result | None:
    """The result for a caller with these rights. None for an item of a stream that it may not
    see."""
    restrict = _FILTERS.get(type(result))
    return result if restrict is None or rights.is_admin else restrict(result, rights)


# --- programs -------------------------------------------------------------------------------------


def within_one_reply(result: p.ProgramsResult, rights: Rights) -> p.ProgramsResult:
    """Hide the values of all variables and files if this caller's list is too large with them.
    Most commands need the list, including the one that removes programs."""
    if len(encode(visible(result, rights))) <= CALL_BYTES_MAX:
        return result
    rows = [_program_row(row, rights_of(())) for row in result.programs]
    return replace(result, programs=rows)


def has_hidden_values(task: Task) -> bool:
    """Whether this task comes from a result that has hidden its variables and files."""
    has_values = any(each.environment or each.files for each in (task, *task.members))
    return has_values and task == _without_values(task)


def _without_values(task: Task) -> Task:
    return replace(
        task,
        environment=dict.fromkeys(task.environment, HIDDEN),
        files=tuple(replace(file, content=HIDDEN.encode()) for file in task.files),
        members=tuple(map(_without_values, task.members)),
    )


def _program(program: Program, name: str, rights: Rights) -> Program:
    if rights.covers("deploy", name):
        return program
    return replace(program, task=_without_values(program.task))


def _program_row(row: p.ProgramRow, rights: Rights) -> p.ProgramRow:
    def shown(each: p.ProgramRow) -> p.ProgramRow:
        return replace(each, program=each.program and _program(each.program, row.name, rights))

    return replace(shown(row), jobs=list(map(shown, row.jobs)))


def _covered(rows: list[Any], rights: Rights) -> list[Any]:
    return [row for row in rows if rights.covers("view", row.name)]


def _programs(result: p.ProgramsResult, rights: Rights) -> p.ProgramsResult:
    hosts = [
        replace(host, homeless=[name for name in host.homeless if rights.covers("view", name)])
        for host in result.hosts
    ]
    rows = [_program_row(row, rights) for row in _covered(result.programs, rights)]
    drains = [
        replace(each, databases=[name for name in each.databases if rights.covers("view", name)])
        for each in result.drains
    ]
    return replace(result, programs=rows, hosts=hosts, drains=drains)


def _explained(result: p.ExplainResult, rights: Rights) -> p.ExplainResult:
    return replace(result, program=_program_row(result.program, rights))


def _history(result: HistoryResult, rights: Rights) -> HistoryResult:
    rows = [
        replace(row, program=_program(row.program, result.name, rights))
        for row in result.declarations
    ]
    return replace(result, declarations=rows)


def _moves(result: p.MovesResult, rights: Rights) -> p.MovesResult:
    names = [name for name in result.waiting if rights.covers("view", name)]
    return replace(
        result,
        moves=_covered(result.moves, rights),
        waiting={name: result.waiting[name] for name in names},
        waiting_causes={name: result.waiting_causes.get(name) for name in names},
    )


def _balance(result: p.BalanceResult, rights: Rights) -> p.BalanceResult:
    return replace(result, moves=_covered(result.moves, rights))


def _listed_programs(result: p.DataResult | p.NamesResult, rights: Rights) -> Result:
    return replace(result, programs=_covered(result.programs, rights))


def _routes(result: RoutesResult, rights: Rights) -> RoutesResult:
    rows = [row for row in result.routes if rights.covers("view", row.program)]
    return replace(result, routes=rows)


def _requests(item: RequestsItem, rights: Rights) -> RequestsItem:
    """A request belongs to the log of its backend's program, or without one to the ingress's."""
    programs = {each.program: None for each in item.requests}
    allowed = [name for name in programs if rights.covers("deploy", name or ingress.NAME)]
    return replace(item, requests=[each for each in item.requests if each.program in allowed])


def _variables(result: VariablesResult, rights: Rights) -> VariablesResult:
    """The results are figures, like those of calls. The values are stored data, such as prompts."""
    rows = [
        row
        if rights.covers("use", row.name)
        else replace(row, values=[replace(value, label=HIDDEN) for value in row.values])
        for row in _covered(result.variables, rights)
    ]
    return replace(result, variables=rows)


# --- problems and events --------------------------------------------------------------------------


def _sees_problem(key: str, rights: Rights) -> bool:
    kind, _, name = key.partition(":")
    if name and kind in PROGRAM_PROBLEMS:
        return rights.covers("view", name)
    return kind in HOST_PROBLEMS or rights.has_everywhere("view")


def _status(result: StatusResult, rights: Rights) -> StatusResult:
    """The verdict is that of the whole cluster, also if its reason is hidden."""
    hidden = [each for each in result.problems if not _sees_problem(each.key, rights)]
    is_reason_hidden = any(each.what == result.reason for each in hidden)
    return replace(
        result,
        problems=[each for each in result.problems if each not in hidden],
        reason=OUTSIDE if is_reason_hidden else result.reason,
    )


def _alerts(result: AlertsResult, rights: Rights) -> AlertsResult:
    silences = [each for each in result.silences if rights.covers("view", each.what)]
    problems = [each for each in result.alarms if _sees_problem(each.key, rights)]
    return replace(result, alarms=problems, silences=silences)


def _event(item: EventItem, rights: Rights) -> EventItem | None:
    family = item.type.partition(".")[0]
    if family == "operator" and "program" in item.data:
        is_visible = rights.covers("view", str(item.data["program"]))
    elif family in ("operator", "request"):  # these quote requests, such as elements of shared data
        is_visible = rights.has_everywhere("use")
    elif family in ("program", "rollout") and item.subject:
        is_visible = rights.covers("view", item.subject)
    elif family == "alarm":
        is_visible = _sees_problem(str(item.data.get("key")), rights)
    else:
        is_visible = family in HOST_EVENTS or rights.has_everywhere("view")
    return item if is_visible else None


# --- keys, locks and signals ----------------------------------------------------------------------


def _changes(item: KvWatchItem, rights: Rights) -> KvWatchItem:
    return replace(item, changes=[each for each in item.changes if rights.covers("use", each.key)])


def _locks(result: LocksResult, rights: Rights) -> LocksResult:
    return replace(result, locks=[row for row in result.locks if rights.covers("use", row.name)])


def _signal(item: SignalItem, rights: Rights) -> SignalItem | None:
    """muster's own signals may name any program or key."""
    is_named = not is_reserved_signal(item.type) and rights.covers("use", item.type)
    return item if is_named or rights.has_everywhere("use") else None


_FILTERS: Final[Mapping[type[Result], Callable[[Any, Rights], Result | None]]] = {
    p.ProgramsResult: _programs,
    p.ExplainResult: _explained,
    HistoryResult: _history,
    p.MovesResult: _moves,
    p.BalanceResult: _balance,
    p.DataResult: _listed_programs,
    p.NamesResult: _listed_programs,
    UsageResult: _listed_programs,
    RoutesResult: _routes,
    RequestsItem: _requests,
    VariablesResult: _variables,
    StatusResult: _status,
    AlertsResult: _alerts,
    EventItem: _event,
    KvWatchItem: _changes,
    LocksResult: _locks,
    SignalItem: _signal,
}
