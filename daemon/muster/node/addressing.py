"""The address at which a node listens, and the one at which the members reach it.

After a power cut a host may get its address only when the switches run again. So a start waits for
the address. If it failed instead, systemd would soon stop restarting the daemon, and the whole site
would stay down.

If no setting names the address for the members, the node finds it out (`base.addresses`) and
checks it again while it runs: another network of the host may come up, or DHCP may assign another
address.
"""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from muster.base.endpoints import AddressMissing
from muster.base.hosts import reached_at
from muster_protocol.effects import Notify
from muster_protocol.errors import LocalError
from muster_protocol.types import Address, Severity

if TYPE_CHECKING:
    from muster.base.config.schema import Config
    from muster.base.endpoints import StreamListener
    from muster.base.world import World
    from muster_protocol.membership.member import MemberView

ADDRESS_TIMEOUT_S: Final = 300.0
"""How long a start waits for the node's address: long enough for switches to boot. Then the start
fails, and the next one waits again."""

RETRY_INTERVAL_S: Final = 1.0

CHECK_INTERVAL_S: Final = 2.0
"""Time between two checks of the node's own address. It is shorter than the time in which members
declare an unresponsive node failed, so most of them learn a new address before that. A check takes
less than a millisecond."""

REFUTATIONS_MAX: Final = 4
REFUTATIONS_WINDOW_S: Final = 30.0
"""A node that refutes so many suspicions within this time is not suspected by accident."""


class StoppedEarly(LocalError):
    """Somebody stopped the daemon while it waited for its address."""


class Addressing:
    """The addresses of one node."""

    def __init__(
        self,
        config: Config,
        world: World,
        *,
        notify: Callable[[Notify], None],
        joins: Callable[[], tuple[Address, ...]],
        others: Callable[[], list[MemberView]],
        discovered: Callable[[], tuple[Address, ...]] = tuple,
    ) -> None:
        self._config = config
        self._notify = notify
        self._joins = joins
        self._others = others
        self._discovered = discovered
        self._network = world.network
        self._clock = world.clock
        self._check_at = self._clock.now()
        self._refuted_at = collections.deque[float](maxlen=REFUTATIONS_MAX)
        self.is_lost = False
        """Whether the host has lost the address that the members know, and has no other one."""

    async def listen(self, is_stopping: Callable[[], bool]) -> tuple[StreamListener, Address]:
        """A listener, and the address at which the members reach it. Waits for an address that the
        host does not have yet.

        Errors: AddressMissing after `ADDRESS_TIMEOUT_S`; StoppedEarly; LocalError if waiting cannot
        help.
        """
        deadline = self._clock.now() + ADDRESS_TIMEOUT_S
        is_logged = False
        while True:
            try:
                return await self._listening()
            except AddressMissing as missing:
                if self._clock.now() >= deadline:
                    raise
                if not is_logged:
                    is_logged = True
                    fields = {
                        "why": str(missing),
                        "for_s": ADDRESS_TIMEOUT_S,
                        "hint": "check node.bind",
                    }
                    self._notify(Notify("address.awaited", Severity.WARNING, fields))
            if is_stopping():
                raise StoppedEarly("stopped while waiting for the node's address")
            await self._clock.sleep(RETRY_INTERVAL_S)

    def check(self, advertised: Address) -> Address:
        """The address at which the members reach this node from now on; `advertised` is the one
        that they have. Checks that every `CHECK_INTERVAL_S`, and reports changes. An address from
        `node.advertise` is not checked, since it may belong to a gateway."""
        now = self._clock.now()
        if self._config.advertise_address is not None or now < self._check_at:
            return advertised
        self._check_at = now + CHECK_INTERVAL_S
        bound = Address(self._config.bind_address.host, advertised.port)
        try:
            address = self._reached_at(bound, advertised) or advertised
            is_lost = not self._network.has_host(address.host)
        except OSError:  # too many open files: try again at the next check
            return advertised
        if address != advertised:
            fields = {"address": str(address), "was": str(advertised)}
            self._notify(Notify("address.changed", Severity.WARNING, fields))
            self._refuted_at.clear()
        elif is_lost != self.is_lost:
            event = "address.lost" if is_lost else "address.back"
            severity = Severity.ERROR if is_lost else Severity.INFO
            self._notify(Notify(event, severity, {"address": str(advertised)}))
        self.is_lost = is_lost
        return address

    def refuted(self) -> None:
        """Note that the members suspected this node, and that it answered."""
        self._refuted_at.append(self._clock.now())

    @property
    def is_doubted(self) -> bool:
        """Whether the members suspect this node again and again. They get its refutations, so the
        fault must be in the other direction: what they send to its address does not arrive."""
        times = self._refuted_at
        return len(times) == REFUTATIONS_MAX and self._clock.now() - times[0] < REFUTATIONS_WINDOW_S

    async def _listening(self) -> tuple[StreamListener, Address]:
        """Errors: AddressMissing, LocalError."""
        listener = await self._network.listen(self._config.bind_address)
        try:
            return listener, self._advertised(listener.address.port)
        except LocalError:
            listener.close()
            raise

    def _advertised(self, port: int) -> Address:
        """The address at which the members reach this node. Errors: AddressMissing, LocalError."""
        if self._config.advertise_address is not None:
            return self._config.advertise_address
        bound = Address(self._config.bind_address.host, port)
        try:
            address = self._reached_at(bound)
        except OSError as error:
            raise LocalError(f"cannot find out this host's address: {error.strerror}") from error
        if address is None:
            raise AddressMissing(
                f"this host has no {bound.family} address yet at which other nodes could reach it"
            )
        return address

    def _reached_at(self, bound: Address, advertised: Address | None = None) -> Address | None:
        """Errors: OSError."""
        members = [member.address for member in self._others()]
        joins = self._joins()
        return reached_at(self._network, bound, joins, members, advertised, self._discovered())
