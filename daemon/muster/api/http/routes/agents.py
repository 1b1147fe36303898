"""The routes that call agents, and read their states."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Any, Final

import msgspec

from muster.api.http.clients import DaemonClient
from muster.api.http.declarations import (
    IDEMPOTENCY_KEY,
    TRACE_ID,
    WAIT_S_MAX,
    Incoming,
    Named,
    Route,
)
from muster.api.http.errors import ApiError
from muster.api.http.streams import Duration
from muster.client import _spans
from muster.client._requests import Rewind, id_digest
from muster.client._steps import Outcome
from muster.client.agents import AsyncAgentOf, answer
from muster.client.large_calls import ChunkedCall
from muster_protocol.agents.arrays import readable
from muster_protocol.agents.chunks import is_large_reply
from muster_protocol.agents.link import CALL_S
from muster_protocol.agents.offsets import as_shown
from muster_protocol.agents.streams import YIELDS
from muster_protocol.agents.trace_context import w3c_id
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.bases import Params, Result
from muster_protocol.control.programs import StateResult
from muster_protocol.programs.agent_names import KEY_BYTES_MAX, with_key

SINGLE_TTL_S: Final = 5.0
"""How long an agent is believed to have one instance. Only the leader knows it."""

AgentKey = Annotated[
    str,
    msgspec.Meta(
        min_length=1,
        max_length=KEY_BYTES_MAX,
        description="The key of an agent, which may have slashes, or one of several instances.",
    ),
]


class CallQuery(Named, frozen=True, kw_only=True):
    """The parameters of a call."""

    action: Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
    timeout_s: Annotated[
        float,
        msgspec.Meta(ge=1, le=WAIT_S_MAX, description="Seconds for the call, with a failover."),
    ] = CALL_S


class KeyedCallQuery(CallQuery, frozen=True, kw_only=True):
    """The parameters of a call to an agent with a key."""

    key: AgentKey


class StreamQuery(CallQuery, frozen=True, kw_only=True):
    """The parameters of a stream. `timeout_s` applies to each item."""

    duration_s: Duration = msgspec.UNSET


class KeyedStreamQuery(StreamQuery, frozen=True, kw_only=True):
    """The parameters of a stream from an agent with a key."""

    key: AgentKey


class StreamLine(Result, frozen=True, kw_only=True):
    """`value`: an item. The last line has `done` instead, once the action's changes are saved.
    `restart`: discard all items so far, because the durable turn's items follow from the first."""

    value: Any = msgspec.UNSET
    restart: bool | msgspec.UnsetType = msgspec.UNSET
    done: bool | msgspec.UnsetType = msgspec.UNSET


class KeyedName(Named, frozen=True, kw_only=True):
    """Names an agent with a key."""

    key: AgentKey


class Reply(Result, frozen=True, kw_only=True):
    """`value`: what the action has returned. `w3c_trace_id`: of the call, if the request has a
    valid `traceparent`."""

    value: Any
    w3c_trace_id: str | msgspec.UnsetType = msgspec.UNSET


async def call(
    request: Incoming[Any, Any],
    agent: str,
    action: str,
    params: dict[str, Any],
    within_s: float,
    *,
    takes_chunks: bool = False,
) -> Any:
    """Call an agent, once for each `Idempotency-Key`, and return its reply. `takes_chunks`: that
    may exceed one frame. Errors: those of `AgentOf.call`; ApiError."""
    client = request.client
    session = request.idempotent_id(agent, action, params)
    fields: dict[str, Any] = {"name": agent, "action": action, "params": params}
    with _spans.of_call(agent, action) as span:
        fields.update(within_s=within_s, trace_context=span.context, takes_chunks=takes_chunks)
        if session is not None:
            await _check_single(client, agent)
            fields.update(session=session, request=1)
            if features.DURABLE_TURNS.in_control(client.minor):
                request_id = id_digest(request.headers[IDEMPOTENCY_KEY])
                fields.update(request_id=request_id, id_is_optional=True)
        result = await client.call_agent(fields)
        if result.refusal and result.value == YIELDS:
            raise ApiError("usage", result.why, f"POST /v1/streams/{agent}/{action}")
        request.reply_headers[TRACE_ID] = result.trace_id
        if takes_chunks and is_large_reply(result.refusal, result.value):
            result = await _SmallItems(client, agent, within_s).download(action, params, result)
        return answer(result)


async def _check_single(client: DaemonClient, agent: str) -> None:
    """Only the instance that did a call remembers it. Errors: ApiError if a repeated call could go
    to another one."""
    now = client.clock.now()
    if "/" in agent or now < client.single_agents.get(agent, now):
        return
    row = await client.programs.get(agent)
    if row is None or (program := row.program) is None or program.keyed:
        return  # the call itself says what is wrong
    if program.everywhere or program.replicas > 1:
        reason = f"{agent} has several instances, and each knows only its own idempotency keys"
        hint = f"name one, as in /v1/agents/{agent}/INSTANCE/ACTION, or leave the header out"
        raise ApiError("usage", reason, hint)
    client.single_agents[agent] = now + SINGLE_TTL_S


def _agent(params: Named) -> str:
    return with_key(params.name, getattr(params, "key", ""))


async def call_agent(request: Incoming[CallQuery, dict[str, Any]]) -> Reply:
    query = request.params
    value = await call(request, _agent(query), query.action, request.body, query.timeout_s)
    return Reply(value=readable(value), w3c_trace_id=w3c_id(_spans.current()) or msgspec.UNSET)


class _SmallItems(AsyncAgentOf):
    """The agent refuses large items. As JSON, they could exhaust the memory of this process."""

    _takes_blobs = False

    async def download(self, action: str, params: dict[str, Any], outcome: Outcome) -> Outcome:
        """Fetch the chunks of the reply that `outcome` announces."""
        chunked = ChunkedCall(self._name, action, encode(params))
        chunked.known_outcome = outcome
        return await chunked.run_async(self._sender(None))


async def stream_agent(
    request: Incoming[StreamQuery, dict[str, Any]],
) -> AsyncGenerator[StreamLine]:
    query = request.params
    if "timeout_s" in request.body:
        raise ApiError("usage", "no action has the parameter timeout_s", "put it into the query")
    agent = _SmallItems(request.client, _agent(query), query.timeout_s)
    if (key := request.headers.get(IDEMPOTENCY_KEY)) is None:
        items = agent.stream(query.action, **request.body)
    else:
        items = _restarted(agent.request(key).stream(query.action, **request.body))
    async with aclosing(items):
        async for item in items:
            is_restart = isinstance(item, Rewind)
            yield StreamLine(restart=True) if is_restart else StreamLine(value=readable(item))
    yield StreamLine(done=True)


async def _restarted(items: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
    """The items of a request, for a browser: it only has to clear its text at each `Rewind`. One
    also comes first, because the browser may have reconnected."""
    kept: list[Any] = []
    is_first = True
    async with aclosing(items):
        async for item in items:
            if is_first:
                yield Rewind(0)
                is_first = False
            if isinstance(item, Rewind):
                del kept[item.keep :]
                for each in (Rewind(0), *kept):
                    yield each
            else:
                kept.append(item)
                yield item
    if is_first:
        yield Rewind(0)


class QueryParams(Named, frozen=True, kw_only=True):
    """The parameters of a query."""

    duration_s: Duration = msgspec.UNSET


class StateQuery(Params, frozen=True, kw_only=True):
    """`where`: the value that each field must have; a dot leads to a nested one. `defaults`: the
    values that count for states without such a field."""

    where: dict[str, Any] = {}
    defaults: dict[str, Any] = {}


class QueryLine(Result, frozen=True, kw_only=True):
    """A match, with its `key`, `state` and the `wall` time of its last save. The last line has
    `done` instead, with the snapshot's `revision`, its `total` of states, and how many of them are
    `outdated`: saved by other code."""

    key: str | msgspec.UnsetType = msgspec.UNSET
    state: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    wall: float | msgspec.UnsetType = msgspec.UNSET
    done: bool | msgspec.UnsetType = msgspec.UNSET
    revision: int | msgspec.UnsetType = msgspec.UNSET
    total: int | msgspec.UnsetType = msgspec.UNSET
    outdated: int | msgspec.UnsetType = msgspec.UNSET


async def query_states(request: Incoming[QueryParams, StateQuery]) -> AsyncGenerator[QueryLine]:
    fields = msgspec.structs.asdict(request.body)
    async with request.client.stream("states.query", name=request.params.name, **fields) as pages:
        async for page in pages:
            for key, wall, state in page.matches:
                yield QueryLine(key=key, state=as_shown(msgspec.msgpack.decode(state)), wall=wall)
            if page.is_last:
                counts = {"total": page.total, "outdated": page.outdated}
                yield QueryLine(done=True, revision=page.revision, **counts)


async def get_state(request: Incoming[Named, None]) -> StateResult:
    return await request.client.programs.state(_agent(request.params))


_CALL: Final = Route(
    id="callAgent",
    call="POST /v1/agents/{name}/{action}",
    summary="Call an action of an agent",
    description="The body has the arguments by name. The reply comes once the state is saved.",
    request="programs.call",
    handler=call_agent,
    params=CallQuery,
    body=dict[str, Any],
    result=Reply,
    headers=(IDEMPOTENCY_KEY,),
    errors=(404,),
)

_STREAM: Final = Route(
    id="streamAgent",
    call="POST /v1/streams/{name}/{action}",
    summary="Call an action that yields, and get its items as they come",
    description="The body has the arguments by name. Only a last item with `done` means success.",
    request="programs.call",
    handler=stream_agent,
    params=StreamQuery,
    body=dict[str, Any],
    result=StreamLine,
    headers=(IDEMPOTENCY_KEY,),
    errors=(404,),
    is_stream=True,
)

_STATE: Final = Route(
    id="getState",
    call="GET /v1/states/{name}",
    summary="The saved state of an agent",
    request="programs.state",
    handler=get_state,
    params=Named,
    errors=(404,),
)

ROUTES: Final = (
    _CALL,
    msgspec.structs.replace(
        _CALL,
        id="callKeyedAgent",
        call="POST /v1/agents/{name}/{key:path}/{action}",
        summary="Call an action of the agent with this key",
        params=KeyedCallQuery,
    ),
    _STREAM,
    msgspec.structs.replace(
        _STREAM,
        id="streamKeyedAgent",
        call="POST /v1/streams/{name}/{key:path}/{action}",
        summary="Call an action that yields, of the agent with this key",
        params=KeyedStreamQuery,
    ),
    _STATE,
    msgspec.structs.replace(
        _STATE,
        id="getKeyedState",
        call="GET /v1/states/{name}/{key:path}",
        summary="The saved state of the agent with this key",
        params=KeyedName,
    ),
    Route(
        id="queryStates",
        call="POST /v1/queries/{name}",
        summary="The saved states of a keyed class that match, from one snapshot",
        description="Only a last item with `done` means that all matches have come.",
        request="states.query",
        handler=query_states,
        params=QueryParams,
        body=StateQuery,
        result=QueryLine,
        errors=(404, 409),
        is_stream=True,
    ),
)
