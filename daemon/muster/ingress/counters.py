"""Reads HAProxy's counters, and passes what is new to the daemon (`health.traffic`).

The classes of status come from the statistics of each slot's two backends. Those have only a mean
of the last 1,024 times, which hides a change for hours on a small site. So a stick table counts the
responses of each slot by the bucket of their time. It also counts the backends' own 4xx, because
HAProxy's statistics add a 400 for each client that has left.
"""

from __future__ import annotations

import collections
import re
import secrets
from typing import Final

import trio

from muster.ingress import haproxy
from muster.ingress.haproxy_config import TIMES_TABLE
from muster.ingress.instance import Instance
from muster_protocol.health.traffic import CLASSES, Traffic

READ_INTERVAL_S: Final = 5.0

STATISTICS: Final = re.compile(r"^(?:reads|writes)(\d+),BACKEND,.*", re.MULTILINE)
TIMES: Final = re.compile(r"key=(\d+|4xx):(\d+) .*http_req_cnt=(\d+)")
TABLE_MODULUS: Final = 2**32

COUNTED: Final = CLASSES[:-1]
OWN_4XX: Final = "own 4xx"

Counts = collections.Counter[tuple[int, str | int]]
"""By slot, and by class of status or bucket of time."""


class Counters:
    """Those of one HAProxy process."""

    def __init__(self, instance: Instance, slots: haproxy.Slots) -> None:
        self._instance = instance
        self._slots = slots
        self._lock = trio.Lock()
        self._passed: Counts = collections.Counter()
        self._batch: tuple[str, dict[str, Traffic]] | None = None
        """It is repeated until the daemon has confirmed it."""

    async def run(self) -> None:
        while True:
            await self._instance.clock.sleep(READ_INTERVAL_S)
            await self.report()

    async def report(self) -> None:
        async with self._lock:
            self._batch = batch = self._batch or (secrets.token_hex(8), await self._read_new())
            with self._instance.trying("report its numbers of requests"):
                await self._instance.client.call("ingress.traffic", batch=batch[0], routes=batch[1])
                self._batch = None

    async def _read_new(self) -> dict[str, Traffic]:
        """What a slot has counted after its route's removal goes to no other route, because the
        slot stays unused for minutes."""
        owners = self._slots.owners
        counts = counts_in(await haproxy.ask(f"show stat -1 2 -1;show table {TIMES_TABLE}"))
        self._count_abandoned(counts)
        new = collections.defaultdict[int, dict[str | int, int]](dict)
        for (slot, kind), count in counts.items():
            if more := (count - self._passed[slot, kind]) % TABLE_MODULUS:
                new[slot][kind] = more
        self._passed = counts
        return {
            route: Traffic(
                program,
                tuple(new[slot].get(each, 0) for each in CLASSES),
                {bound: count for bound, count in new[slot].items() if isinstance(bound, int)},
            )
            for slot, (route, program) in owners.items()
        }

    def _count_abandoned(self, counts: Counts) -> None:
        """A response enters the table when it begins, and the statistics when it ends. So their
        difference may be too small for a while, but never too large."""
        for slot in [slot for slot, kind in counts if kind == "4xx"]:
            difference = counts[slot, "4xx"] - counts[slot, OWN_4XX]
            counts[slot, "none"] = max(difference, self._passed[slot, "none"])
            counts[slot, "4xx"] -= counts[slot, "none"]


def counts_in(reply: str) -> Counts:
    """Errors: ConnectionError if HAProxy has ended during its reply."""
    counts: Counts = collections.Counter()
    columns = reply.partition("\n")[0].split(",")
    if f"hrsp_{CLASSES[0]}" not in columns or not reply.endswith("\n\n"):
        raise ConnectionResetError("HAProxy has not sent all of its counters")
    first = columns.index(f"hrsp_{CLASSES[0]}")
    for found in STATISTICS.finditer(reply):
        fields = found[0].split(",", first + len(COUNTED))[first:-1]
        for status, field in zip(COUNTED, fields, strict=True):
            if field != "0":
                counts[int(found[1]), status] += int(field)
    for bound, slot, count in TIMES.findall(reply):
        counts[int(slot), OWN_4XX if bound == "4xx" else int(bound)] = int(count)
    return counts
