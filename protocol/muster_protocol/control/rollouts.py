"""The control methods about the versions of a program. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.bases import DEPLOY_NAME, VIEW_NAME, DoneResult, Method, Params, Result
from muster_protocol.control.programs import ProgramParams
from muster_protocol.programs.records import PlanBasis, Program
from muster_protocol.types import UInt


class RollbackParams(Params, frozen=True, kw_only=True):
    """`to`: the number of a declaration in the history; 0 for `HistoryResult.previous`.
    `expected`: as in `PutParams`."""

    name: str
    to: UInt = 0
    expected: PlanBasis | None = None


class DeclarationRow(Result, frozen=True, kw_only=True):
    """One declaration of a program. `user`, `node`, `wall`: who declared it, where and when; `user`
    is "" for one from before cluster version 5. `changes`: the fields in which it differs from the
    declaration that it replaced. `state`: as in `RolloutRow`; "" if it had no trial, or was
    replaced before its verdict. `why`: it has failed. `restored_by`, `restored_wall`: who last
    returned to it with `muster rollback`, and when."""

    number: int
    program: Program
    user: str
    node: str
    wall: float
    changes: list[str] = []
    state: str = ""
    why: str = ""
    restored_by: str = ""
    restored_wall: float = 0.0


class HistoryResult(Result, frozen=True, kw_only=True):
    """The last declarations of a program, the oldest first. `current`: the number of the one that
    is in force. `previous`: that to which a rollback returns; 0 if there is none. `restores_data`:
    the present version has never been healthy, so the next one starts with the snapshot that
    `previous` has left. Otherwise a rollback may meet data that a newer version has written."""

    schema: str = "muster.history/1"
    name: str
    declarations: list[DeclarationRow]
    current: int
    previous: int = 0
    restores_data: bool = False


class RemovedFoldersResult(Result, frozen=True, kw_only=True):
    """The data of a removed program on its hosts. `folders`: each with a member, the path in its
    container, and the folder of the volume that it has mounted there. None: it has left a volume,
    but an earlier release has not noted its folders."""

    schema: str = "muster.removed-folders/1"
    folders: tuple[tuple[str, str, str], ...] | None = ()


ROLLOUT_METHODS: Final[Mapping[str, Method]] = {
    "programs.history": Method("read", VIEW_NAME, ProgramParams, HistoryResult),
    "programs.removed-folders": Method("read", VIEW_NAME, ProgramParams, RemovedFoldersResult),
    "programs.rollback": Method("command", DEPLOY_NAME, RollbackParams, DoneResult),
}
