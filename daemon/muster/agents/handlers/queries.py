"""The control method that queries the states of a keyed class. Only voters have them, so any other
node asks the leader."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.agents.handlers.ports import AgentHandlerContext
from muster.agents.handlers.stored_tasks import agent_store
from muster.agents.stored.query import code_of_whole_class
from muster.base.net.peers import CONNECTION_ERRORS, serving
from muster.control.requests import Caller, Handlers
from muster.store.handlers.stored_records import (
    REQUEST_TIMEOUT_S,
    StoredRecords,
    consistency_of,
    require_feature,
)
from muster_protocol.agents.link import CallOutcome, failure
from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.control.queries import Scan
from muster_protocol.control.states import QueryParams, StatePage
from muster_protocol.errors import MusterError, Refused, UsageError

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection

CATCH_UP_POLL_INTERVAL_S: Final = 0.005

PAGE_TIMEOUT_S: Final = 60.0
"""How long a node waits for the leader's next page, which may queue behind a backup."""


class _Reply(msgspec.Struct, frozen=True):
    """One frame from the leader: a page, or the error that ends the query."""

    page: StatePage | None = None
    error: CallOutcome = CallOutcome()


_QUERIES: Final[Decoder[QueryParams]] = Decoder(QueryParams)
_REPLIES: Final[Decoder[_Reply]] = Decoder(_Reply)


class QueryHandlers(Handlers[AgentHandlerContext]):
    """Answers queries over states, on one node."""

    async def states_query(self, params: QueryParams, _caller: Caller) -> AsyncGenerator[StatePage]:
        await require_feature(self._node, features.STATE_QUERIES, "a query over states")
        is_voter = consistency_of(self._node).voter is not None
        pages = self._scan(params) if is_voter else self._ask_leader(params)
        async with contextlib.aclosing(pages):
            async for page in pages:
                yield page

    async def _scan(self, query: QueryParams) -> AsyncGenerator[StatePage]:
        """Scan a snapshot that has every save which was acknowledged before the query."""
        code = await code_of_whole_class(agent_store(self._node), query.name)
        revision = await StoredRecords(self._node).revision_of_quorum()
        consistency = consistency_of(self._node)
        deadline = self._clock.now() + REQUEST_TIMEOUT_S
        while (voter := consistency.voter) is None or voter.replica.registry.revision < revision:
            if self._clock.now() > deadline:
                raise Refused("timed-out", "this node is behind the others: try again")
            await self._clock.sleep(CATCH_UP_POLL_INTERVAL_S)
        registry = voter.replica.loaded()
        scan = Scan(query, registry.paged.capture(), revision=registry.revision, code=code)
        del registry  # a slow client must not keep one in memory that a snapshot has replaced
        pages = scan.pages()
        with voter.pager.stored.pinned(scan.table.names):
            while page := await voter.pager.stored.run_for_client(lambda: next(pages, None)):
                yield page

    async def _ask_leader(self, query: QueryParams) -> AsyncGenerator[StatePage]:
        await StoredRecords(self._node).revision_of_quorum()  # this node then knows the leader
        leader = consistency_of(self._node).leader()
        peer = next((each for each in self._node.others() if each.id == leader), None)
        if peer is None:
            raise Refused("timed-out", "the cluster has no leader at the moment: try again")
        connection = None
        try:
            with self._clock.move_on_after(REQUEST_TIMEOUT_S):
                connection = await self._node.streams.dial(peer.id, peer.address, Purpose.STATES)
            if connection is None:
                raise ConnectionError("it does not answer")
            await connection.send(encode(query))
            while not (page := await self._next_page(connection)).is_last:
                yield page
            yield page
        except CONNECTION_ERRORS as error:
            reason = f"the connection to the leader has failed: {error or type(error).__name__}"
            raise Refused("timed-out", f"{reason}: try again") from error
        finally:
            if connection is not None:
                with trio.CancelScope(shield=True):
                    await connection.aclose()

    async def _next_page(self, connection: PeerConnection) -> StatePage:
        """Errors: those of the query; `CONNECTION_ERRORS`."""
        frame = b""
        with self._clock.move_on_after(PAGE_TIMEOUT_S):
            frame = await connection.receive()
        if not frame:
            raise ConnectionError("it has sent no further page")
        reply = _REPLIES.decode(frame)
        if reply.page is not None:
            return reply.page
        if reply.error.refusal == "usage":
            raise UsageError(reply.error.why)
        raise Refused(reply.error.refusal, reply.error.why)

    async def serve_members(self) -> None:
        """Answer the nodes that do not vote, until cancelled."""
        async with trio.open_nursery() as nursery:
            with serving(self._node.streams, {Purpose.STATES: self._serve}, nursery):
                await trio.sleep_forever()

    async def _serve(self, member: PeerConnection) -> None:
        """Errors: `CONNECTION_ERRORS`."""
        pages = self._scan(_QUERIES.decode(await member.receive()))
        try:
            async with contextlib.aclosing(pages):
                async for page in pages:
                    await member.send(encode(_Reply(page)))
        except MusterError as error:
            await member.send(encode(_Reply(error=failure(error))))
