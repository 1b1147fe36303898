"""Whether a caller may make a request: the one check of each `Method.right`.

`visibility` then removes from the result what the caller may not see, and `programs.releases` has
the further rules for a change of a program.
"""

from __future__ import annotations

from typing import Any

from muster_protocol.access.rights import EVERYTHING, Rights, refusal
from muster_protocol.agents.link import is_reserved_signal
from muster_protocol.agents.planned import RELOAD, RESET
from muster_protocol.control.bases import Params, Right
from muster_protocol.control.methods import METHODS
from muster_protocol.control.programs import AgentCallParams, ProgramParams
from muster_protocol.control.shared import SharedReadParams
from muster_protocol.control.signals import SendParams
from muster_protocol.control.store import KvTransactParams, VoteParams
from muster_protocol.shared.values import VARIABLES
from muster_protocol.store.leases import LEASES, LOCKS, lock_of


def check(method: str, params: Params, rights: Rights, *, who: str) -> None:
    """Errors: Refused("permission"), which names the missing right. `who`: for its text."""
    right = METHODS[method].right
    if right.role is None or rights.is_admin:
        return
    if isinstance(params, SharedReadParams) and _is_usable_variable(params.key, rights):
        return
    missing = _missing(right, params, rights)
    if missing is not None and missing.startswith("\0"):
        raise refusal(who, rights, "admin")
    if missing is not None:
        raise refusal(who, rights, right.role, missing)
    if isinstance(params, SendParams) and is_reserved_signal(params.type):
        raise refusal(who, rights, "admin")  # the daemon's components act on these
    if isinstance(params, AgentCallParams) and params.action in (RESET, RELOAD):
        check("programs.reset", ProgramParams(name=params.name), rights, who=who)
    if isinstance(params, VoteParams) and params.by and not rights.covers("use", params.by):
        raise refusal(who, rights, "use", params.by)  # the vote calls this agent


def _is_usable_variable(key: str, rights: Rights) -> bool:
    """A caller that may call a variable may also read the replica of its value."""
    return key.startswith(VARIABLES) and rights.covers("use", key.removeprefix(VARIABLES))


def _missing(right: Right, params: Any, rights: Rights) -> str | None:
    """The name for which the caller lacks the role, as `refusal` takes it; None if nothing is
    missing."""
    role = right.role
    assert role is not None
    if right.scope == "any":
        return None if rights.has(role) else ""
    if right.scope == "all":
        return None if rights.has_everywhere(role) else EVERYTHING
    if right.scope == "keys":
        lacking = (name for name in _names_in(params) if not rights.covers(role, name))
        return next(lacking, None if rights.has(role) else "")
    name: str = getattr(params, right.field)
    if right.scope == "prefix":
        return None if rights.covers_prefix(role, name) else f"{name}*"
    if right.scope == "range":
        return None if rights.ranges(role, name) else name and f"{name}*"
    if right.scope == "filter" and not name:
        return None if rights.has(role) else ""
    return None if rights.covers(role, name) else name


def _names_in(params: KvTransactParams) -> list[str]:
    """The names that a transaction uses. A condition may also ask whether a lock is still held, or
    a lease, whose id only its holder knows."""
    read = [each.key for each in params.conditions if not each.key.startswith(LEASES)]
    names = [lock_of(key) if key.startswith(LOCKS) else key for key in read]
    return names + [change.key for change in (*params.then, *params.otherwise)]
