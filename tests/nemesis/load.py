"""Send requests to real daemons, and record the history."""

import contextlib
import itertools
import random
import threading
import time
from typing import Any

from hostkit.ledger import Ledger
from hostkit.visitor import Visitor
from muster.client.blocking import Client
from muster.client.errors import BadRequest, Conflict, NotFound, Unknown
from muster_protocol.control.store import KvChangeParams, KvGetParams, KvPutParams
from muster_protocol.errors import MusterError
from muster_simulator.checkers.history import (
    HistoryRecorder,
    HistoryReply,
    HistoryRequest,
    ReplyOutcome,
)

KEYS = 12
CALL_TIMEOUT_S = 5.0
STAY = 0.9
"""The probability that a client stays with its node."""

WEIGHTS = {"put": 4.0, "get": 4.0, "cas": 1.5, "delete": 0.5}


class Load(contextlib.ExitStack):
    """Clients that together do `rate_per_s` operations while there is no fault."""

    def __init__(self, cluster, *, clients, rate_per_s, seed):
        super().__init__()
        self.history = HistoryRecorder()
        self.ledger = Ledger()
        self._cluster = cluster
        self._lock = threading.Lock()
        self._revisions = {}
        for name in (f"c{number}" for number in range(clients)):
            send = self._client(name, random.Random(f"{seed}/{name}"), rate_per_s / clients)
            options = {"interval_s": 0, "tokens": itertools.count(), "errors": (MusterError,)}
            self.enter_context(Visitor(send, name, self.ledger, **options))

    def _client(self, name, rng, rate_per_s):
        connections = [self.enter_context(x.client(CALL_TIMEOUT_S)) for x in self._cluster]
        current = None

        def send(number):
            nonlocal current
            time.sleep(rng.expovariate(rate_per_s))  # requests come at random moments
            client = current if current and rng.random() < STAY else rng.choice(connections)
            current = None  # after an error, it chooses again
            self._ask(name, client, self._random_request(rng, f"{name}.{number}"))
            current = client

        return send

    def is_served_by(self, host):
        """Whether a write and a read at this host succeed. They are part of the history."""
        with contextlib.suppress(MusterError), host.client(CALL_TIMEOUT_S) as client:
            self._ask("the last", client, HistoryRequest("put", f"proof {host.name}", "last"))
            self._ask("the last", client, HistoryRequest("get", f"proof {host.name}"))
            return True
        return False

    def _random_request(self, rng, value):
        key = f"key {rng.randrange(KEYS)}"
        (action,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        if action == "cas":
            return HistoryRequest("put", key, value, self._revisions.get(key, 0))
        return HistoryRequest(action, key, value if action == "put" else None)

    def _ask(self, name, client, request):
        """Do one operation, and record its call and its end. Errors: MusterError."""
        with self._lock:
            number = self.history.invoke(name, request, time.monotonic())
        try:
            reply = _call(client, request)
        except BadRequest as error:
            raise AssertionError(f"{request} is called a bad request") from error
        except MusterError as error:
            record = self.history.unknown if isinstance(error, Unknown) else self.history.fail
            with self._lock:
                record(number, time.monotonic())
            raise
        with self._lock:
            self.history.ok(number, reply, time.monotonic())
            if reply.entry is not None:
                self._revisions[request.key] = reply.entry


def _call(client: Client, request: HistoryRequest) -> HistoryReply:
    """Send the request, and convert the answer for the history. Errors: those of the client, but a
    conflict and a missing key are answers."""
    try:
        result = client.call(*_params(request))
    except Conflict as error:
        return HistoryReply(ReplyOutcome.CONFLICT, None, error.details["revision"], _entry(error))
    except NotFound as error:
        return HistoryReply(ReplyOutcome.NOT_FOUND, None, error.details["revision"])
    entry = result.entry
    if request.action == "get":
        return HistoryReply(
            ReplyOutcome.DONE, entry.value.decode(), result.revision, entry.revision
        )
    return HistoryReply(
        ReplyOutcome.DONE,
        None,
        result.revision,
        entry.revision if request.action == "put" else None,
    )


def _entry(error: Conflict) -> int | None:
    return int(error.details["entry"]) or None


def _params(request: HistoryRequest) -> tuple[str, Any]:
    expected = request.expected
    assert not isinstance(expected, str)
    if request.action == "put":
        value = (request.value or "").encode()
        return "kv.put", KvPutParams(key=request.key, value=value, expected=expected)
    if request.action == "delete":
        return "kv.delete", KvChangeParams(key=request.key, expected=expected)
    return "kv.get", KvGetParams(key=request.key)
