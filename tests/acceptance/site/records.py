"""The records of the clients, the operator and the programs. All times are wall-clock times."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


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
    """The verdict of one host."""

    host: str
    at: float
    verdict: str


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
