"""The routes about programs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Annotated, Any, Final

import msgspec

from muster.api.http.declarations import Incoming, Named, Route
from muster.api.http.errors import ApiError
from muster.api.http.routes.cluster import Last, Since
from muster.api.http.streams import Duration, following
from muster.api.http.terms import renamed
from muster_protocol.control.bases import Params, Result
from muster_protocol.control.programs import Declared, ProgramLogItem, ProgramRow, SecretPath
from muster_protocol.types import UInt


class Declaration(Params, frozen=True, kw_only=True):
    """`secrets`: the contents of the program's secret files, by name. `code`: a zip file with the
    code of an agent. `replace`: false to refuse a change of an existing program. `restart`: start
    its instances again even if nothing has changed. `dry_run`: only say what would change.
    `kept_secrets`: the secrets that keep their stored contents."""

    program: Declared
    secrets: dict[SecretPath, bytes] = {}
    code: bytes = b""
    replace: bool = True
    restart: bool = False
    dry_run: bool = False
    kept_secrets: tuple[SecretPath, ...] = ()

    def __repr__(self) -> str:
        return "Declaration()"


class Rollback(Params, frozen=True, kw_only=True):
    """`to`: the number of a declaration in the history; 0 for the last good one."""

    to: UInt = 0


class Restart(Params, frozen=True, kw_only=True):
    """`member`: restart only this member of a group."""

    member: str = ""


class LogsQuery(Named, frozen=True, kw_only=True):
    """Selects lines of a program's output."""

    instance: Annotated[str, msgspec.Meta(description="Only this instance.")] = ""
    since: Since = 0.0
    last: Last = 100
    member: Annotated[str, msgspec.Meta(description="Only this member of a group.")] = ""
    until: Annotated[float, msgspec.Meta(ge=0, description="Only up to this Unix time.")] = 0.0
    grep: Annotated[str, msgspec.Meta(description="Only lines with this text.")] = ""


class LogsStreamQuery(LogsQuery, frozen=True, kw_only=True):
    """Selects the output to follow."""

    duration_s: Duration = msgspec.UNSET


class Logs(Result, frozen=True, kw_only=True):
    """The output of a program on all hosts, the oldest line first."""

    lines: list[ProgramLogItem]


async def get_program(request: Incoming[Named, None]) -> ProgramRow:
    row = await request.client.programs.get(request.params.name)
    if row is None:
        raise ApiError("not-found", f"there is no program {request.params.name!r}")
    return row


def _fields(query: LogsQuery) -> dict[str, Any]:
    fields = {"name": query.name, "copy": query.instance, "since": query.since, "last": query.last}
    return fields | {"member": query.member, "until": query.until, "grep": query.grep}


async def get_logs(request: Incoming[LogsQuery, None]) -> Logs:
    async with request.client.stream("programs.logs", **_fields(request.params)) as items:
        return Logs(lines=[renamed(item) async for item in items])


def stream_logs(request: Incoming[LogsStreamQuery, None]) -> AsyncGenerator[ProgramLogItem]:
    return following(request.client, "programs.logs", follow=True, **_fields(request.params))


def _command(verb: str, summary: str, body: type[Params] | None = None) -> Route:
    return Route(
        id=f"{verb}Program",
        call=f"POST /v1/programs/{{name}}/{verb}",
        summary=summary,
        request=f"programs.{verb}",
        params=Named,
        body=body,
        errors=(404, 409),
    )


ROUTES: Final = (
    Route(
        id="listPrograms",
        call="GET /v1/programs",
        summary="List the programs with their instances",
        request="programs.list",
    ),
    Route(
        id="getProgram",
        call="GET /v1/programs/{name}",
        summary="A program with its state, its instances and its rollout",
        request="programs.list",
        handler=get_program,
        params=Named,
        result=ProgramRow,
        errors=(404,),
    ),
    Route(
        id="declareProgram",
        call="PUT /v1/programs/{name}",
        summary="Create or change a program",
        description="It returns once the declaration is stored. `getProgram` shows the verdict.",
        request="programs.put",
        params=Named,
        body=Declaration,
        errors=(404, 409),
    ),
    Route(
        id="removeProgram",
        call="DELETE /v1/programs/{name}",
        summary="Stop a program, and delete its declaration and the states of its agents",
        request="programs.remove",
        params=Named,
        errors=(404, 409),
    ),
    _command("restart", "Restart all instances of a program, or one member", Restart),
    _command("stop", "Stop a program until it is started"),
    _command("start", "Start a stopped program, or run a job once more"),
    _command("rollback", "Return a program to an earlier declaration", Rollback),
    Route(
        id="getProgramHistory",
        call="GET /v1/programs/{name}/history",
        summary="The last declarations of a program, and who made them",
        request="programs.history",
        params=Named,
        errors=(404,),
    ),
    Route(
        id="listRoutes",
        call="GET /v1/routes",
        summary="List the host names of the ingress, with their backends and certificates",
        request="routes.list",
    ),
    Route(
        id="getLogs",
        call="GET /v1/programs/{name}/logs",
        summary="The newest output of a program",
        request="programs.logs",
        handler=get_logs,
        params=LogsQuery,
        result=Logs,
        errors=(404,),
    ),
    Route(
        id="streamLogs",
        call="GET /v1/programs/{name}/logs/stream",
        summary="Follow the output of a program",
        description="To resume, pass the `wall` of the last line as `since`, and a large `last`.",
        request="programs.logs",
        handler=stream_logs,
        params=LogsStreamQuery,
        errors=(404,),
        is_stream=True,
    ),
)
