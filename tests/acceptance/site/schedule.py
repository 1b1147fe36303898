"""The operator's actions, the faults, and the seeded order in which they meet."""

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import NamedTuple

from acceptance.site.actions import Operator
from acceptance.site.hosts import reload_firewall
from hostkit import faults
from hostkit.host import Service
from hostkit.waiting import until

Event = tuple[str, ...]
"""One action or fault, or two that happen at once. `power:shop` hits the host of that program, and
`deploy:shop` the program itself. Without such a target, the seed chooses."""

PAIRS_PER_ROUND = 10
QUORUM_TIMEOUT_S = 60.0

ACTIONS = {
    "deploy": Operator.deploy,
    "sick": Operator.deploy_sick,
    "secret": Operator.change_secret,
    "repeat": Operator.repeat,
    "drain": Operator.drain,
    "switchover": Operator.switch_over,
    "reboots": Operator.reboot_all,
    "replace": Operator.replace,
    "backup": Operator.back_up,
    "table": Operator.restore_table,
    "rotate": Operator.rotate,
    # The others are not planned.
    "reboot": Operator.reboot,
    "restore": Operator.restore,
    "reinstall": Operator.reinstall,
}
ALONE = ("reboots", "replace", "table")
"""No fault meets these. The first two choose the hosts that they stop."""
TARGETS = {
    "deploy": ("shop", "wiki", "cms", "front", "cart", "model"),
    "sick": ("shop", "wiki", "cms", "front", "model"),
    "secret": ("cms",),
    "restore": ("shop", "wiki", "cms", "cart", "model"),
}
"""The actions that concern a program, with their choice."""
WITH_HOST = ("shop", "wiki", "cms", "mails", "ingress", "ingress-address")
"""The targets of all others."""


class Hit(NamedTuple):
    """How the site suffers a fault."""

    fault: Callable[..., contextlib.AbstractContextManager[None]]
    is_everywhere: bool = False
    """It hits all hosts, and not only one."""
    causes_failover: bool = False
    """If it comes alone, it lasts until all services answer without its host."""
    seconds: tuple[float, float] = (20.0, 60.0)
    """Otherwise, the seed chooses its length from this range. The short form takes the least."""


@contextlib.contextmanager
def _paused(first, *others):
    """The operator pauses failover, and reboots the switch. The fault ends with a quorum."""
    first.run("muster failover pause --for 30m")
    with faults.PARTITION(first, *others):
        yield
    until(lambda: first.succeeds("muster failover resume"), "there is no quorum", QUORUM_TIMEOUT_S)


_RELOAD = faults.Fault("firewall-reload", reload_firewall, lambda _: None)
FAULTS = {
    "power": Hit(faults.POWER_CUT, causes_failover=True),
    "partition": Hit(faults.PARTITION, causes_failover=True),
    "disk": Hit(faults.FULL_DISK),
    "daemon": Hit(faults.dead(Service.DAEMON)),
    "daemons": Hit(faults.dead(Service.DAEMON), is_everywhere=True),
    "stall": Hit(faults.STALLED_DISK),
    "stalls": Hit(faults.STALLED_DISK, is_everywhere=True),
    "firewalls": Hit(_RELOAD, is_everywhere=True, seconds=(10.0, 15.0)),
    "pause": Hit(_paused, is_everywhere=True),
}


def _partners(name: str) -> list[str]:
    """The faults that can meet this action or fault. The two never hit the same host."""
    if name in ALONE or (name in FAULTS and FAULTS[name].is_everywhere):
        return []
    hits_a_host = name in (*FAULTS, "reboot", "reinstall")
    return [each for each, hit in FAULTS.items() if not (hits_a_host and hit.is_everywhere)]


def events(chance: random.Random) -> Iterator[Event]:
    """Endless shuffled rounds. Each has every action and fault alone, and some pairs."""
    names = [*ACTIONS, *FAULTS]
    while True:
        firsts = chance.sample(list(filter(_partners, names)), PAIRS_PER_ROUND)
        pairs = [(name, chance.choice(_partners(name))) for name in firsts]
        batch = [*((name,) for name in names), *pairs]
        yield from chance.sample(batch, len(batch))


def parse(text: str) -> list[Event]:
    """Read a list such as `deploy,drain+power:shop`. The second of a pair is a fault.

    Errors: ValueError.
    """
    found = [tuple(each.split("+")) for each in text.split(",")]
    for event in found:
        for index, (name, _, target) in enumerate(each.partition(":") for each in event):
            names = ({*ACTIONS, *FAULTS}, _partners(event[0].partition(":")[0]), ())[min(index, 2)]
            if name not in names or target not in ("", *TARGETS.get(name, WITH_HOST)):
                raise ValueError(f"there is no such event: {event}")
    return found
