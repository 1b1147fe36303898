"""Gives up the floating address of the fronts without breaking a request.

A connection cannot follow its address to another host, and one that is refused is a failed request.
But a client repeats a SYN that gets no reply. So:

1. A file asks the front to close its idle connections, and each other one after its response. It
   goes on accepting new ones, so slow requests cost nobody else any time.
2. Once the open connections end quickly, the firewall drops each SYN.
3. The address goes when the last connection has ended. The repeated SYNs reach the next host.
4. If a last request turns out to be slow, the firewall opens again, and step 2 is repeated. That is
   usual in a drain, which also moves the programs and databases that requests need.
"""

from __future__ import annotations

import contextlib
import ipaddress
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster.base.world import Clock
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.instances import CannotStart, OrderedInstance
from muster_protocol.programs.fronts import LAST_REQUESTS_TIMEOUT_S, REQUESTS_TIMEOUT_S

POLL_INTERVAL_S: Final = 0.05

QUICK_S: Final = 0.5
"""New connections wait about this long, which is less than a client's first retransmission."""

ATTEMPT_S: Final = 0.9
"""After this time, the firewall opens again, just before clients repeat their SYNs."""

REPLY_TIMEOUT_S: Final = 2.0
"""A front that takes longer hangs, and would finish no request."""

OPEN_STATES: Final = ("01", "03", "04", "08", "09")
"""ESTABLISHED, SYN_RECV, FIN_WAIT1, CLOSE_WAIT and LAST_ACK: the client may still get data."""

Connection = tuple[str, str]
"""Its two ends, as the kernel prints them."""


class Handover(msgspec.Struct, eq=False):
    """`flag`: the file that the front watches. `uid`: the front's user."""

    instance: OrderedInstance
    addresses: HeldAddresses
    clock: Clock
    flag: Path
    uid: int

    async def run(
        self, ask: Callable[[], Awaitable[object]], note: Callable[[str], object]
    ) -> None:
        """Returns when the instance may end. `ask` returns when the front has replied."""
        if self._connections() and await self._hangs(ask):
            return
        try:
            with self._flagged():
                if broken := await self._leave():
                    note(f"its move breaks {broken} of the front's connections")
        except (CannotStart, OSError) as error:
            note(f"its move may break requests: {error}")

    async def _hangs(self, ask: Callable[[], Awaitable[object]]) -> bool:
        with self.clock.move_on_after(REPLY_TIMEOUT_S) as waiting:
            await ask()
        return waiting.cancelled_caught

    @contextlib.contextmanager
    def _flagged(self) -> Iterator[None]:
        self.flag.touch()
        try:
            yield
        finally:
            self.flag.unlink()

    async def _leave(self) -> int:
        """Give the address up. Returns the number of connections that this breaks."""
        first = self._connections()
        deadline = self.clock.now() + REQUESTS_TIMEOUT_S - ATTEMPT_S
        while True:
            with self.clock.move_on_at(deadline):
                await self._until_quick()
            is_last = self.clock.now() >= deadline
            streams = first & self._connections()  # they have outlasted the whole wait
            async with self.addresses.deferring(self.instance):
                with self.clock.move_on_after(LAST_REQUESTS_TIMEOUT_S if is_last else ATTEMPT_S):
                    await self._until(streams.issuperset)
                broken = len(self._connections())
                if is_last or not broken:
                    self.addresses.release(self.instance)
                    return broken

    async def _until_quick(self) -> None:
        while True:
            began = self.clock.now()
            await self._until(self._connections().isdisjoint)
            if self.clock.now() - began <= QUICK_S:
                return

    async def _until(self, is_done: Callable[[set[Connection]], bool]) -> None:
        while not is_done(self._connections()):
            await self.clock.sleep(POLL_INTERVAL_S)

    def _connections(self) -> set[Connection]:
        ips = [each.partition("/")[0] for each in self.instance.run.task.addresses]
        return set(open_connections(ips, self.uid))


def open_connections(ips: Collection[str], uid: int) -> Iterator[Connection]:
    """The TCP connections of a user at these local addresses. psutil would read the descriptors of
    all processes, and miss a closed socket that still has data to send."""
    forms = [*ips, *(f"::ffff:{ip}" for ip in ips if "." in ip)]
    printed = {_printed(ipaddress.ip_address(each).packed) for each in forms}
    for table in filter(Path.exists, (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))):
        for line in table.read_text().split("\n")[1:-1]:
            _, local, remote, state, _, _, _, owner, _, inode, *_ = line.split()
            is_ours = int(owner) == uid or inode == "0"
            if is_ours and state in OPEN_STATES and local.partition(":")[0] in printed:
                yield local, remote


def _printed(ip: bytes) -> str:
    words = (int.from_bytes(ip[at : at + 4], sys.byteorder) for at in range(0, len(ip), 4))
    return "".join(f"{word:08X}" for word in words)
