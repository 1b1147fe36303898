"""Control methods that send signals, and follow them."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from muster.context import HostContext
from muster.control.requests import Caller, Handlers
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.signals import SendParams, SignalItem, TailParams
from muster_protocol.effects import Emit
from muster_protocol.errors import UsageError
from muster_protocol.signals.words import WORDS, data_as_typed
from muster_protocol.types import Scope


class SignalHandlers(Handlers[HostContext]):
    """Answers requests about signals, on one node."""

    async def signals_send(self, params: SendParams, caller: Caller) -> DoneResult:
        if params.type.startswith("shared."):  # agents react to it
            raise UsageError(f"{params.type}: only muster itself sends signals of this name")
        metadata = {WORDS: params.words} if params.words else {}
        emit = Emit(params.type, params.data, params.subject, Scope.CLUSTER, metadata=metadata)
        self._node.emit(emit, by="user")
        self._audit.command(caller, "signals send", {"type": params.type})
        return DoneResult(message=f"{params.type} is sent")

    async def signals_tail(self, params: TailParams, _caller: Caller) -> AsyncGenerator[SignalItem]:
        subscription = self._node.bus.subscribe([params.pattern], name="tail")
        try:
            while True:
                signal = await subscription.next()
                yield SignalItem(
                    id=signal.id,
                    type=signal.type,
                    source=signal.source,
                    subject=signal.subject,
                    wall=signal.time,
                    priority=signal.priority.name.lower(),
                    scope=signal.scope.value,
                    data=data_as_typed(signal),
                )
        finally:
            subscription.close()
