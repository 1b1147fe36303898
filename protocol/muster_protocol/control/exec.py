"""The control methods behind `muster exec`. They carry the messages of `worker.exec`.

The control protocol has no stream towards the daemon. So `exec.start` is a stream of replies, with
which the command ends, and `exec.send` brings each message of the client.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import DEPLOY_ALL, DoneResult, Method, Params, Result
from muster_protocol.types import UInt
from muster_protocol.worker.exec import FromCommand, Resize, ToCommand


class ExecParams(Params, frozen=True, kw_only=True):
    """`slot`: the instance; "" for any that runs. `user`: one of a container; "" for the program's.
    `terminal`: the command gets one of this size, and `term` as its variable TERM."""

    name: str
    argv: Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1)]
    member: str = ""
    slot: str = ""
    user: str = ""
    terminal: Resize | None = None
    term: str = ""

    def __repr__(self) -> str:
        return f"ExecParams(name={self.name!r})"


class ExecItem(Result, frozen=True, kw_only=True):
    """The first item has the `session` for `exec.send`. If the daemon has chosen among several
    instances, it also has a `note` for the user."""

    message: FromCommand
    session: str = ""
    note: str = ""


class ExecSendParams(Params, frozen=True, kw_only=True):
    """`number` counts the messages of a session from 0, so that no input arrives after a gap."""

    session: str
    number: UInt
    message: ToCommand


EXEC_METHODS: Final[Mapping[str, Method]] = {
    "exec.start": Method("items", DEPLOY_ALL, ExecParams, ExecItem),
    "exec.send": Method("command", DEPLOY_ALL, ExecSendParams, DoneResult),
}
