"""Makes a pydantic-ai agent durable: each model request and each tool call is a saved step.

    bot = pydantic_ai.Agent("openai:gpt-5", name="bot", capabilities=[SavedSteps()])

    class Support(muster.Agent):
        @muster.action(durable=True, timeout_s=300)
        async def say(self, text: str) -> AsyncIterator[str]:
            async for token in LiveText(bot.run(text)):
                yield token

Install it with the extra `musterd[pydantic-ai]`. docs/python/language-models.md has the guide.
"""

from __future__ import annotations

import asyncio
import contextvars
import hashlib
import itertools
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Any, Generic, TypeVar

from pydantic_ai import (
    AgentRunResult,
    AgentStreamEvent,
    PartDeltaEvent,
    PartStartEvent,
    RunContext,
    TextPart,
    TextPartDelta,
)
from pydantic_ai import durable_exec as durable

from muster.runtime._saved_steps import ATTEMPT, STEP_KEY, Attempt
from muster_protocol.agents.call_failures import BrokenTurn
from muster_protocol.agents.journal import NAME_BYTES_MAX
from muster_protocol.errors import UsageError
from muster_protocol.text import is_printable

__all__ = ["LiveText", "SavedSteps"]

T = TypeVar("T")

_TOOL_CALL = contextvars.ContextVar("_TOOL_CALL", default="")
"""The ids of the tool calls to which the present task belongs."""

_SHOW = contextvars.ContextVar[Callable[[str], None] | None]("_SHOW", default=None)
"""Takes the model's text, while a `LiveText` runs."""


class _Steps(durable.JournalCallableOperationBackend[None]):
    """Runs each operation of pydantic-ai as a step. Neither prompts nor arguments are compared:
    they follow from the results of earlier steps.

    The name of a request leaves its model out. So the request to a fallback model completes the
    step that has failed, and new code may choose another model.
    """

    def __init__(self, agent_name: str) -> None:
        config = durable.RoleBasedOperationConfig(
            model=None, event=None, capability=None, tool=None
        )
        super().__init__(agent_name=agent_name, config=config)
        self._agent_name = agent_name

    async def execute(
        self,
        *,
        operation_id: durable.DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],  # noqa: ARG002 (the library passes it by name)
        config: None,  # noqa: ARG002 (as above)
    ) -> object:
        attempt = ATTEMPT.get()
        is_part_of_step = STEP_KEY.get() or isinstance(operation_id, durable.EventStreamHandlerId)
        if attempt is None or is_part_of_step:
            return await body()
        is_model = isinstance(operation_id, durable.ModelRequestId)
        if isinstance(operation_id, durable.ModelRequestId):
            name = f"{self._agent_name}__model.{'stream' if operation_id.streaming else 'request'}"
        show = _SHOW.get()
        shown: list[str] = []

        def show_and_keep(text: str) -> None:
            shown.append(text)
            if show is not None:
                show(text)

        async def work() -> tuple[Any, list[str]]:
            _SHOW.set(show_and_keep if is_model else None)  # a tool's own agent is not shown
            return await body(), shown

        name = _free_name(name, attempt)
        result, texts = await attempt.step(name, work, (), {}, is_retriable=is_model)
        for text in texts[len(shown) :] if show is not None else ():  # the step was replayed
            show_and_keep(text)
        return result


def _free_name(operation: str, attempt: Attempt) -> str:
    """The operation with its tool call and its number. The model chooses parts of that."""
    name = operation + _TOOL_CALL.get()
    if not is_printable(name) or len(name.encode()) > NAME_BYTES_MAX - 10:
        digest = hashlib.blake2b(ascii(name).encode(), digest_size=16).hexdigest()
        name = f"{ascii(name)[1:120]}~{digest}"
    names = (f"{name}#{number}" for number in itertools.count(1))
    return next(each for each in names if each not in attempt.names)


async def _shown(events: AsyncIterable[AgentStreamEvent]) -> AsyncIterator[AgentStreamEvent]:
    async for event in events:
        text = ""
        if isinstance(event, PartStartEvent) and isinstance(event.part, TextPart):
            text = event.part.content
        elif isinstance(event, PartDeltaEvent) and isinstance(event.delta, TextPartDelta):
            text = event.delta.content_delta
        if text and (show := _SHOW.get()) is not None:
            show(text)
        yield event


class SavedSteps(durable.BaseDurabilityCapability[Any]):
    """The capability that makes an agent's runs part of the durable turn in which they happen:
    `pydantic_ai.Agent(model, name="bot", capabilities=[SavedSteps()])`.

    A tool gets its idempotency key from `muster.step_key()`. Outside a durable turn, the agent runs
    as usual. Runs that overlap within one turn need agents with different names.

    The options, such as `models` and `event_stream_handler`, are those of pydantic-ai's other
    durability capabilities.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="muster",
        durable_unit_noun="step",
        durable_container_noun="turn",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: BrokenTurn("gave-up", f"a step is not saved: {error}"),
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        nondeterminism_error_types=(BrokenTurn,),
    )

    def __init__(
        self, *, event_stream_handler: Callable[..., Awaitable[None]] | None = None, **options: Any
    ) -> None:
        async def handle(context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
            shown = _shown(events)
            if event_stream_handler is not None:
                await event_stream_handler(context, shown)
            async for _ in shown:  # a handler may return early
                pass

        super().__init__(event_stream_handler=handle, **options)
        self._has_own_handler = event_stream_handler is not None

    @property
    def has_wrap_run_event_stream(self) -> bool:
        """The model is asked for a stream only if somebody reads that."""
        return self._has_own_handler or _SHOW.get() is not None

    @property
    def in_durable_context(self) -> bool:
        return ATTEMPT.get() is not None

    def get_durable_operation_backend(self) -> _Steps:
        return _Steps(self.name)

    async def wrap_tool_execute(self, ctx: RunContext[Any], **call: Any) -> Any:
        """Parallel calls of one tool may start in any order, so their names need the call's id."""
        token = _TOOL_CALL.set(f"{_TOOL_CALL.get()}/{call['call'].tool_call_id}")
        try:
            return await super().wrap_tool_execute(ctx, **call)
        finally:
            _TOOL_CALL.reset(token)


class LiveText(Generic[T]):
    """Iterates over the text of `agent.run(...)` as the model writes it. A replayed step gives its
    text again, in the same pieces. After the loop, `result` is that of the run.

        run = LiveText(bot.run(text, message_history=history))
        async for token in run:
            yield token
        history = run.result.all_messages()
    """

    def __init__(self, run: Awaitable[AgentRunResult[T]]) -> None:
        self._run = run
        self._result: AgentRunResult[T] | None = None

    @property
    def result(self) -> AgentRunResult[T]:
        """The result of the run. Errors: UsageError before its end."""
        if self._result is None:
            raise UsageError("LiveText has its result only after the loop over its text")
        return self._result

    async def __aiter__(self) -> AsyncIterator[str]:
        texts = asyncio.Queue[str | None]()

        async def run() -> AgentRunResult[T]:
            _SHOW.set(texts.put_nowait)
            return await self._run

        task = asyncio.create_task(run())
        task.add_done_callback(lambda _: texts.put_nowait(None))
        try:
            while (text := await texts.get()) is not None:
                yield text
            self._result = await task
        finally:
            task.cancel()
