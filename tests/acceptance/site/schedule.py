"""The faults, and the seeded order in which they meet the operator's actions."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Final

from acceptance.site.actions import Operator
from acceptance.site.hosts import Host

Event = tuple[str, ...]
"""One action or fault, or two that happen at once. `power:shop` hits the host of that program, and
`deploy:shop` the program itself. Without such a target, the seed chooses."""


@contextlib.contextmanager
def power_cut(host: Host) -> Iterator[None]:
    host.cut_power()
    yield
    host.start()


@contextlib.contextmanager
def partition(host: Host) -> Iterator[None]:
    host.isolate()
    yield
    host.reconnect()


@contextlib.contextmanager
def full_disk(host: Host) -> Iterator[None]:
    host.fill_disk()
    yield
    host.free_disk()


FAULTS: Final[dict[str, Callable[[Host], contextlib.AbstractContextManager[None]]]] = {
    "power": power_cut,
    "partition": partition,
    "disk": full_disk,
}
ACTIONS: Final = {
    "deploy": Operator.deploy,
    "sick": Operator.deploy_sick,
    "repeat": Operator.repeat,
    "drain": Operator.drain,
    "reboot": Operator.reboot,
    "backup": Operator.back_up,
    "restore": Operator.restore,
    "rotate": Operator.rotate,
    "replace": Operator.replace,
}
TARGETS: Final = {
    "deploy": ("shop", "wiki", "front", "cart", "model"),
    "sick": ("shop", "wiki", "front", "model"),
    "restore": ("shop", "wiki", "cart", "model"),
}
"""The actions that concern a program, with their choice."""
WITH_HOST: Final = ("shop", "wiki", "mails", "ingress")
"""The targets of all others."""

PAIRS_PER_ROUND: Final = 10


def events(chance: random.Random) -> Iterator[Event]:
    """Endless shuffled rounds. Each has every action and fault alone, and some pairs."""
    names = [*ACTIONS, *FAULTS]
    while True:
        pairs = [(x, chance.choice(list(FAULTS))) for x in chance.sample(names, PAIRS_PER_ROUND)]
        batch = [*((name,) for name in names), *pairs]
        yield from chance.sample(batch, len(batch))


def parse(text: str) -> list[Event]:
    """Read a list such as `deploy,drain+power:shop`. The second of a pair is a fault.

    Errors: ValueError.
    """
    found = [tuple(each.split("+")) for each in text.split(",")]
    for event in found:
        for index, (name, _, target) in enumerate(each.partition(":") for each in event):
            names = ({*ACTIONS, *FAULTS}, FAULTS, ())[min(index, 2)]
            if name not in names or target not in ("", *TARGETS.get(name, WITH_HOST)):
                raise ValueError(f"there is no such event: {event}")
    return found
