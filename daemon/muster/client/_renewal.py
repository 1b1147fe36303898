"""A thread that renews a lease.

A lease lasts as long as its process renews it. With a thread for that, a program keeps its locks
also while it computes. Otherwise it could lose them in the middle of its work without noticing.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from muster.client._extension import Extension
from muster.client._lease_clock import RENEW_TIMEOUT_S, Holding, now
from muster.client._threads import halt_if_forked, start_system_thread, start_thread
from muster.client.calls import TIDY_S
from muster.client.errors import Forbidden, NotFound
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client.blocking_base import BaseClient
    from muster_protocol.control.store import LeaseResult

RETRY_INTERVAL_S = 0.2
"""The delay before a renewal is retried."""


class Renewal:
    """Renews one lease, from `start` to `stop`."""

    def __init__(self, client: BaseClient, *, on_lost: Callable[[], None]) -> None:
        """`client`: for this thread alone. `on_lost` runs in the thread, if the lease expires
        before `stop`."""
        self.holding = Holding()
        self.extension = Extension(client._target)
        self._client = client
        self._on_lost = on_lost
        self._renew_at = self.holding.renew_at
        self._has_ended = threading.Event()
        self._pid = os.getpid()
        self.is_lost = False
        """Whether the lease expired before `stop`."""

    @property
    def is_held(self) -> bool:
        """Whether the lease lasts, by this host's clock."""
        return now() < self.holding.stop_at

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, which neither renews nor ends its parent's lease."""
        return self._pid != os.getpid()

    def start(self) -> None:
        """Begin the renewals of a lease that is open."""
        if self._client._target.is_remote:  # under gevent, its tunnels are greenlets
            start_thread(self._run)
        else:
            start_system_thread(self._run, self._has_ended.set)

    def discard(self) -> None:
        """End a lease whose opening was interrupted. It holds nothing, so nobody waits for that."""
        start_thread(self._end)

    def _end(self) -> None:
        with self._client, contextlib.closing(self.extension), contextlib.suppress(MusterError):
            self._client.call("leases.end", lease=self.holding.lease, timeout_s=TIDY_S)

    def stop(self) -> None:
        """End the renewals. This does not wait for the thread, which may be in a request."""
        self.is_lost = not self.is_held
        self._has_ended.set()

    def _run(self) -> None:
        try:
            self._renew_while_held()
        except Exception:  # nobody renews the lease now, so its holder must stop
            self.holding.ended()
            raise
        finally:
            if not self._has_ended.is_set():
                self.is_lost = True
                self._on_lost()

    def _renew_while_held(self) -> None:
        with self._client, contextlib.closing(self.extension):
            while self.is_held and not self._has_ended.wait(self._delay_s()):
                halt_if_forked(self._pid)
                self._renew()
                if self.is_held:
                    self.extension.prolong(self.holding)

    def _delay_s(self) -> float:
        if self.extension.unused:
            return RETRY_INTERVAL_S
        return max(RETRY_INTERVAL_S, min(self._renew_at, self.holding.stop_at) - now())

    def _renew(self) -> None:
        sent_at = now()
        try:
            result = self._client.call(
                "leases.renew",
                lease=self.holding.lease,
                restart_check=self.extension.check,
                unused_extension=self.extension.unused,
                timeout_s=RENEW_TIMEOUT_S,
            )
        except NotFound:
            self.holding.ended()
        except Forbidden as refusal:  # no retry can succeed, but the lease lasts until it expires
            self.holding.refusal = str(refusal)
            self._has_ended.wait(self.holding.stop_at - now())
        except MusterError:
            pass  # retry, until the lease expires
        else:
            self.confirmed(result, sent_at)

    def confirmed(self, result: LeaseResult, sent_at: float) -> None:
        """A request that was sent at `sent_at` has opened or renewed the lease."""
        self.holding.renewed(sent_at)
        self._renew_at = self.holding.renew_at  # an extension does not postpone it
        self.extension.update(result.extension, sent_at)
