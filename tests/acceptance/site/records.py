"""The records of the clients, the operator and the programs. All times are wall-clock times."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

STACKS: Final = ("shop", "wiki", "orders", "front")
AGENTS: Final = ("cart", "mails", "model", "pool")
"""Visitors use these through `front`."""
SERVICES: Final = (*STACKS, *AGENTS)


def clock(wall: float) -> str:
    return time.strftime("%T", time.localtime(wall))


class Request(NamedTuple):
    """It has an `answer` or an `error`. After an error, it may have taken effect or not."""

    service: str
    token: str
    began: float
    ended: float
    answer: Mapping[str, str] = {}
    error: str = ""


class Period(NamedTuple):
    """A time in which something holds for a program."""

    program: str
    began: float
    ended: float

    def overlaps(self, began: float, ended: float) -> bool:
        return began <= self.ended and ended >= self.began


class Status(NamedTuple):
    """The verdict of one host, and whether its kernel has the floating addresses."""

    host: str
    at: float
    verdict: str
    has_address: bool = False
    """The address of the ingress."""
    has_primary: bool = False
    """The address of the database, which follows its primary."""


class Disturbance(NamedTuple):
    """An action or a fault, with the hosts that it has hit, or the program that it has changed."""

    name: str
    began: float
    ended: float
    hosts: Collection[str] = ()
    program: str = ""


@dataclass
class Release:
    """It may answer from the start of its deployment until the next one has succeeded."""

    program: str
    name: str
    began: float
    ended: float = math.inf


@dataclass
class Records:
    requests: list[Request] = field(default_factory=list)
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
    kept_at: float = 0.0
    """When the reading of `kept` began."""
    runs: list[Period] = field(default_factory=list)
    """The lives of the processes of the stacks."""
    attempts: list[tuple[str, int]] = field(default_factory=list)
    """Each job that a consumer has begun, with the number of the attempt."""
    cron_starts: list[float] = field(default_factory=list)
