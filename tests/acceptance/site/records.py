"""The records of the clients, the operator and the programs. All times are wall-clock times."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hostkit.ledger import Ledger, Period

STACKS = ("shop", "wiki", "cms", "front")
AGENTS = ("cart", "mails", "model", "pool")
"""Visitors use these through `front`."""
SERVICES = (*STACKS, *AGENTS)


class Status(NamedTuple):
    """The verdict of one host, and what its kernel and its disk show."""

    host: str
    at: float
    verdict: str
    has_address: bool = False
    """The address of the ingress."""
    has_primary: bool = False
    """It runs the primary of the managed database."""


class Disturbance(NamedTuple):
    """An action or a fault, with the hosts that it has hit, or the program that it has changed."""

    name: str
    began: float
    ended: float
    hosts: Collection[str] = ()
    program: str = ""

    def __str__(self):
        return " ".join([self.name, *(self.hosts or [self.program])])


@dataclass
class Release:
    """It may answer from the start of its deployment until the next one has succeeded."""

    program: str
    name: str
    began: float
    ended: float = math.inf


@dataclass
class Records:
    requests: Ledger = field(default_factory=Ledger)
    statuses: list[Status] = field(default_factory=list)
    events: list[Sequence[Disturbance]] = field(default_factory=list)
    """The parts of each event."""
    old_carts: int = 0
    """So many agents were imported."""
    releases: list[Release] = field(default_factory=list)
    losses: set[Period] = field(default_factory=set)
    """muster has announced that the changes of these periods are missing."""
    stops: list[Period] = field(default_factory=list)
    """The operator has removed or stopped the program."""
    kept: dict[str, list[str]] = field(default_factory=dict)
    """The tokens that each service with data has."""
    rows: list[str] = field(default_factory=list)
    """The tokens of `cms` in the managed database, which may lose none."""
    kept_at: float = 0.0
    """When the reading of `kept` began."""
    runs: list[Period] = field(default_factory=list)
    """The lives of the processes of the stacks."""
    attempts: list[tuple[str, int]] = field(default_factory=list)
    """Each job that a consumer has begun, with the number of the attempt."""
    payments: set[tuple[str, str]] = field(default_factory=set)
    """The token and the idempotency key of each payment."""
    cron_starts: list[float] = field(default_factory=list)
