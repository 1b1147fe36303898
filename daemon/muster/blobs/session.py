"""One connection of the blob server, in a thread of its own."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import operator
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from muster.client._blob_channel import Channel, ChannelBroken, failure_of
from muster.client.errors import Forbidden
from muster_protocol.access.rights import NO_RIGHTS, Rights, Role, refusal
from muster_protocol.blobs.messages import Failed, Message
from muster_protocol.errors import MusterError

POLL_S_MAX: Final = 86_400.0

Requests = Mapping[type[Message], Callable[["Session", Any], None]]
"""The function that answers each kind of request. Its error becomes a `Failed`."""


class Session:
    """A client, a peer or the daemon. Only a client has rights and holds."""

    def __init__(self, channel: Channel, rights: Rights = NO_RIGHTS, who: str = "") -> None:
        self.channel = channel
        self._rights = rights
        self.who = who
        self._numbers = itertools.count()
        self._holds: dict[int, contextlib.ExitStack] = {}

    def check(self, role: Role, name: str) -> None:
        """Errors: Forbidden unless the client has this role for this name."""
        if not self._rights.covers(role, name):
            raise Forbidden(str(refusal(self.who, self._rights, role, name)))

    def hold(self, stack: contextlib.ExitStack) -> int:
        """Put off the exit of this stack until `release`, or the end of the connection."""
        number = next(self._numbers)
        self._holds[number] = stack.pop_all()
        return number

    def release(self, number: int) -> None:
        """End a hold, if it exists."""
        if (stack := self._holds.pop(number, None)) is not None:
            stack.close()

    def serve(self, requests: Requests, host: str, lifetime_s: float = math.inf) -> None:
        """Answer requests until the connection ends. `host`: the name of this one."""
        kinds = functools.reduce(operator.or_, list[Any](requests))
        deadline = time.monotonic() + lifetime_s
        try:
            while (left_s := deadline - time.monotonic()) > 0:
                if not self.channel.is_readable(min(left_s, POLL_S_MAX)):
                    continue
                request = self.channel.receive(kinds)
                try:
                    requests[type(request)](self, request)
                except ChannelBroken:
                    raise
                except MusterError as error:
                    self.channel.send(failure_of(error))
                except OSError as error:
                    self.channel.send(Failed("failed", f"{host}: {error}"))
        except ChannelBroken:
            pass  # the other end has left, or sees the end of the connection
        finally:
            self.channel.close()
            for number in list(self._holds):
                self.release(number)
