"""The control methods that work on all agents of a program, such as queries and exports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final

import msgspec

from muster_protocol.control.bases import (
    DEPLOY_ALL,
    DEPLOY_NAME,
    USE_NAME,
    VIEW,
    Method,
    NoParams,
    Params,
    Result,
)
from muster_protocol.control.programs import AgentsParams
from muster_protocol.programs.records import ProgramName
from muster_protocol.types import UInt

PIECE_ENTRIES_MAX: Final = 1_000
PIECE_BYTES_MAX: Final = 512 * 1024
"""With a state, so many entries fit both a control frame and a log entry."""

CONDITIONS_MAX: Final = 32
"""The fields of one query. Each costs time for each state of the class."""

PIECES_MAX: Final = 64
"""The agents of one request, which the daemon saves at the same time."""


class ProgramUsage(Result, frozen=True, kw_only=True):
    """`stored_bytes`: what the states and entries of a program take of the store. `quota_bytes`: 0
    if it has no quota. `task`: "removal", "reset", "rollback" or "import" while the cluster works
    on one. `is_declared`: False once the program is removed."""

    name: str
    stored_bytes: int
    quota_bytes: int = 0
    task: str = ""
    is_declared: bool = True


class UsageResult(Result, frozen=True, kw_only=True):
    """The programs with saved data, the largest first. `store_bytes`: the size of the whole store,
    which also has users' keys, code and the cluster's own records."""

    schema: str = "muster.state-usage/1"
    programs: list[ProgramUsage]
    store_bytes: int
    store_bytes_max: int


class ClassParams(Params, frozen=True, kw_only=True):
    """`name`: a program with keyed agents."""

    name: ProgramName


class QueryParams(ClassParams, frozen=True, kw_only=True):
    """`where`: the value that each field of a state must have; a dot leads to a nested field.
    `defaults`: the values that count for states without such a field. `is_text`: the values are
    command-line arguments, so "3" is also a number."""

    where: Annotated[dict[str, Any], msgspec.Meta(max_length=CONDITIONS_MAX)] = {}
    defaults: Annotated[dict[str, Any], msgspec.Meta(max_length=CONDITIONS_MAX)] = {}
    is_text: bool = False


class StatePage(Result, frozen=True, kw_only=True):
    """Some `matches` of a query, each with its key, the wall time of its last save, and its encoded
    state. The last page has the other fields, as in `FoundStates`."""

    schema: str = "muster.state-page/1"
    matches: list[tuple[str, float, bytes]] = []
    is_last: bool = False
    revision: int = 0
    total: int = 0
    outdated: int = 0


class FoundState(Result, frozen=True, kw_only=True):
    """The `state` of the agent with this `key`, in plain values, and its save's `wall` time."""

    key: str
    state: dict[str, Any]
    wall: float


class FoundStates(Result, frozen=True, kw_only=True):
    """The matching `states` by key, over which this also iterates. All are as the store had them at
    `revision`. `total`: how many states the class had. `outdated`: how many of those other code has
    saved last, so that they may lack a conversion."""

    schema: str = "muster.found-states/1"
    states: list[FoundState]
    revision: int
    total: int
    outdated: int

    def __iter__(self) -> Iterator[FoundState]:
        return iter(self.states)

    def __len__(self) -> int:
        return len(self.states)


class AgentPiece(Result, frozen=True, kw_only=True):
    """Some entries of an agent. Its last piece also has `saved`, the encoded `SavedState`. The
    others have the number and the bytes of all its entries, and the state's bytes among those."""

    schema: str = "muster.agent-piece/1"
    key: str
    entries: dict[str, bytes] = {}
    saved: bytes = b""
    total_entries: int = 0
    total_bytes: int = 0


class ImportParams(ClassParams, frozen=True, kw_only=True):
    """Store these pieces of different agents. `replace`: also if the agent exists. `continues`: for
    a piece that is not its agent's first, the revision of the one before."""

    pieces: Annotated[list[AgentPiece], msgspec.Meta(max_length=PIECES_MAX)]
    replace: bool = False
    continues: dict[str, UInt] = {}


class PiecesResult(Result, frozen=True, kw_only=True):
    """The revision of each stored piece, by key. An agent that was left alone has 0.
    `warning`: as in `ImportResult`."""

    schema: str = "muster.agent-pieces/1"
    revisions: dict[str, int]
    warning: str = ""


class ImportResult(Result, frozen=True, kw_only=True):
    """How many agents were `imported`, and the keys that were `skipped` because they exist.
    `warning` names the agents whose damaged pages the import has given up."""

    schema: str = "muster.state-import/1"
    imported: int
    skipped: list[str]
    warning: str = ""


class MigrationPage(Result, frozen=True, kw_only=True):
    """The outcome for some agents. `done`: so many now fit the present code. `failed`: why the
    others do not, by key. `next`: `AgentsParams.after` for the next ones; "" after the last."""

    schema: str = "muster.migration-page/1"
    done: int
    failed: dict[str, str]
    next: str


class MigrationResult(Result, frozen=True, kw_only=True):
    """`done`: the agents whose state and entries fit the present code. `remaining`: those that have
    failed, or have not had their turn yet. `failed`: the reasons, by key."""

    schema: str = "muster.state-migration/1"
    done: int
    remaining: int
    failed: dict[str, str]


def pieces_of(key: str, saved: bytes, entries: Mapping[str, bytes]) -> list[AgentPiece]:
    """Divide an agent into pieces that each fit a message."""
    parts: list[dict[str, bytes]] = [{}]
    size = 0
    total_bytes = len(saved)
    for name, value in entries.items():
        more = len(name.encode()) + len(value)
        if len(parts[-1]) == PIECE_ENTRIES_MAX or size + more > PIECE_BYTES_MAX:
            parts.append({})
            size = 0
        parts[-1][name] = value
        size += more
        total_bytes += more
    last = AgentPiece(key=key, entries=parts.pop(), saved=saved)
    first = AgentPiece(key=key, total_entries=len(entries), total_bytes=total_bytes)
    return [*(msgspec.structs.replace(first, entries=part) for part in parts), last]


STATE_METHODS: Final[Mapping[str, Method]] = {
    "states.usage": Method("read", VIEW, NoParams, UsageResult),
    "states.export": Method("items", USE_NAME, ClassParams, AgentPiece),
    "states.query": Method("items", USE_NAME, QueryParams, StatePage),
    "states.import": Method("command", DEPLOY_ALL, ImportParams, PiecesResult),
    "states.migrate": Method("idempotent", DEPLOY_NAME, AgentsParams, MigrationPage),
}
