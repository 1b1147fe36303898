"""The seeded order in which the faults meet the operator's actions."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Final

from acceptance.site.actions import Operator
from acceptance.site.faults import FAULTS

Event = tuple[str, ...]
"""One action or fault, or two that happen at once. `power:shop` hits the host of that program, and
`deploy:shop` the program itself. Without such a target, the seed chooses."""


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
    "deploy": ("shop", "wiki", "orders", "front", "cart", "model"),
    "sick": ("shop", "wiki", "orders", "front", "model"),
    "restore": ("shop", "wiki", "orders", "cart", "model"),
}
"""The actions that concern a program, with their choice."""
WITH_HOST: Final = ("shop", "wiki", "orders", "mails", "ingress", "ingress-address")
"""The targets of all others."""

PAIRS_PER_ROUND: Final = 10


def _partners(name: str) -> list[str]:
    """The faults that can meet this action or fault. The two never hit the same host."""
    if name in FAULTS and FAULTS[name].is_everywhere:
        return []
    if name == "rotate":  # it would start the daemons again
        return [each for each in FAULTS if each != "daemons"]
    hits_a_host = name in (*FAULTS, "reboot", "replace")
    return [each for each, fault in FAULTS.items() if not (hits_a_host and fault.is_everywhere)]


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
