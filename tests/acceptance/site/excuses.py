"""The judge of outages, and the outages that each action and fault excuses.

An outage is a series of failed requests to one service. A request also fails if its visitor has
waited for too long. An event excuses only the services that depend on what it has hit, and only
for a limited time. Planned work excuses only that waiting, and never an error. The judge learns
from the answers where a service runs, and never asks muster.
"""

import collections
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from acceptance.site.records import AGENTS, SERVICES, Disturbance, Records
from hostkit.ledger import Request, clock

PATIENCE_S = 8.0
"""A request that takes longer counts as failed."""
BRIEF_S = 10.0
"""Open connections break. A visitor may need its whole timeout to notice that."""
TAKEOVER_S = 25.0
"""A host counts as dead after 10 s, and another one is ready."""
START_S = 60.0
"""Programs have to start as well, or a standby has to be promoted. All hosts share two cores."""
AFTERMATH_S = 40.0
"""An outage may begin so long after its cause has ended. Before the address leaves a failed host,
it waits up to 35 s for the running requests."""
THROUGHOUT = math.inf
"""The outage lasts as long as its cause, and then for up to `START_S`."""
DELAY_S_MAX = 90.0
"""A move or a failover may wait for the other part of its event, but no fault lasts longer."""
REFUSAL_S = 1.0
"""A request that fails sooner was refused, or its connection broke. It has not waited."""
REFUSALS_MAX = 2
"""A move of the address may break so many requests of one visitor."""
RECENT_S = 5.0
"""The records of this time before an event show where everything ran."""


class Excuse(NamedTuple):
    """For how long each kind of service may be down."""

    volume: float = 0.0
    """`shop` and `wiki`, if their host or their program was hit."""
    project: float = 0.0
    """`cms`, if its host or its program was hit. Its releases need no pause."""
    replica: float = 0.0
    """`front`, if one of its two hosts was hit."""
    primary: float = 0.0
    """`cms`, if the host with the primary of its database was hit."""
    standby: float = 0.0
    """`cms` in any case, because each other host has a standby."""
    agents: float = 0.0
    """The agents, the queue and the pool, which need the daemons and the store."""
    address: float = 0.0
    """All services, if the host with the address of the ingress was hit."""
    is_planned: bool = False
    """Requests must then wait for their stack, and not be refused."""


_MOVE = Excuse(
    volume=START_S,
    project=START_S,
    primary=TAKEOVER_S,
    standby=BRIEF_S,
    agents=TAKEOVER_S,
    address=BRIEF_S,
    is_planned=True,
)
_DEATH = _MOVE._replace(
    replica=TAKEOVER_S,
    primary=START_S,
    standby=TAKEOVER_S,
    agents=START_S,
    address=TAKEOVER_S,
    is_planned=False,
)
_NO_WRITES = Excuse(THROUGHOUT, THROUGHOUT, primary=THROUGHOUT, standby=TAKEOVER_S, agents=START_S)
_THREE_MOVES = Excuse(*(3 * seconds for seconds in _MOVE[:-1]), is_planned=True)

PLANNED = {
    "repeat": Excuse(),
    "backup": Excuse(),
    "rotate": Excuse(),
    "secret": Excuse(),
    "table": Excuse(),
    "deploy": Excuse(volume=START_S, is_planned=True),
    "sick": Excuse(volume=THROUGHOUT, is_planned=True),
    "switchover": Excuse(primary=TAKEOVER_S, standby=TAKEOVER_S),
    "drain": _MOVE,
    "replace": _MOVE,
    "reboots": _THREE_MOVES,
}
"""Unless a fault comes on top, these are only the times for which requests may wait."""
EXCUSES = PLANNED | {
    "restore": Excuse(volume=THROUGHOUT, project=THROUGHOUT, agents=THROUGHOUT),
    "reboot": _MOVE,
    "reinstall": _DEATH,
    "power": _DEATH,
    "partition": _DEATH,
    "daemon": _MOVE._replace(agents=START_S),
    "daemons": Excuse(agents=THROUGHOUT),
    "disk": _NO_WRITES._replace(agents=BRIEF_S),
    "stall": _NO_WRITES._replace(address=BRIEF_S),
    "stalls": _NO_WRITES._replace(agents=THROUGHOUT),
    "firewalls": Excuse(BRIEF_S, BRIEF_S, BRIEF_S, agents=BRIEF_S),
    "pause": Excuse(primary=THROUGHOUT, agents=THROUGHOUT),
}
AWAY = ("reboot", "reinstall", "power", "partition")
"""With two of these, one host of three is left, which has to stop its programs."""
HARMLESS = (
    *("repeat", "backup", "rotate", "secret", "table", "switchover"),
    *("daemons", "stalls", "firewalls", "pause"),
)
"""These would stop no process on a plain server, even if its requests fail."""


class Outage(NamedTuple):
    """`noticed`: when its first request has failed. `error`: "" if requests have only waited."""

    service: str
    began: float
    noticed: float
    ended: float
    error: str
    refusals: int


def unexcused_outages(records: Records) -> Iterator[str]:
    """No request fails and no stack stops, unless an action or a fault excuses that."""
    yield from _needless_stops(records)
    used_s: dict[tuple[str, int], float] = collections.defaultdict(float)
    for outage in _outages(records):
        earlier = [x for x in records.events if _span(x)[0] <= outage.noticed]
        if outage.error and earlier and all(part.name in PLANNED for part in earlier[-1]):
            yield (
                f"{outage.service} failed at {clock(outage.noticed)}, "
                f"during planned work ({earlier[-1][0]}): {outage.error}"
            )
            continue
        key = outage.service, len(earlier)
        allowed_s = max((_allowed_s(outage, x, records) for x in earlier), default=0.0)
        used_s[key] += outage.ended - outage.began  # so many short outages count as a long one
        if used_s[key] > allowed_s:
            yield (
                f"{outage.service} was down from {clock(outage.began)} to {clock(outage.ended)}. "
                f"That makes {used_s[key]:.1f} s, and {allowed_s:.0f} s are excused: "
                f"{outage.error or 'requests have waited'}"
            )


def _needless_stops(records: Records) -> Iterator[str]:
    for event in records.events:
        if all(part.name in HARMLESS for part in event):
            began, ended = _span(event)
            for run in records.runs:
                if began < run.ended < ended:
                    yield f"{run.service} was stopped at {clock(run.ended)}"


def _span(event: Sequence[Disturbance]) -> tuple[float, float]:
    return min(part.began for part in event), max(part.ended for part in event)


def _outages(records: Records) -> Iterator[Outage]:
    """Those after each service's first answer. Until then, it may still be starting."""
    for name in SERVICES:
        served = itertools.dropwhile(lambda x: x.error, records.requests.of(name))
        next(served, None)
        for has_failed, series in itertools.groupby(served, _has_failed):
            if has_failed:
                first, *_ = failed = list(series)
                noticed = min(first.ended, first.began + PATIENCE_S)
                ended = max(each.ended for each in failed)
                error = next((each.error for each in failed if each.error), "")
                refusals = sum(each.ended - each.began < REFUSAL_S for each in failed)
                yield Outage(name, first.began, noticed, ended, error, refusals)


def _has_failed(request: Request) -> bool:
    return bool(request.error) or request.ended - request.began > PATIENCE_S


def _allowed_s(outage: Outage, event: Sequence[Disturbance], records: Records) -> float:
    """The time for which an event excuses the service of this outage."""
    began, ended = _span(event)
    if outage.began > ended + AFTERMATH_S:
        return 0.0
    event_s = ended - began
    if sum(part.name in AWAY for part in event) > 1:
        return event_s + START_S
    longest_s = max(_longest_s(outage, part, began - RECENT_S, records) for part in event)
    if any(part.name == "pause" for part in event):  # no visitor reaches any host
        return event_s + (START_S if longest_s else BRIEF_S)
    if longest_s == THROUGHOUT:
        return event_s + START_S
    is_delayed = longest_s and sum(any(EXCUSES[part.name]) for part in event) > 1
    return longest_s + (min(event_s, DELAY_S_MAX) if is_delayed else 0.0)


def _longest_s(outage: Outage, part: Disturbance, since: float, records: Records) -> float:
    excuse, service = EXCUSES[part.name], outage.service
    if part.program not in ("", service):
        return 0.0
    answers = records.requests.of(service).acknowledged()
    hosts = {x.answer["node"] for x in answers if since < x.ended < outage.noticed}
    hit = [x for x in records.statuses if x.host in part.hosts and since < x.at < outage.noticed]
    lengths = [excuse.address if any(x.has_address for x in hit) else 0.0]
    if service == "cms":
        lengths.append(excuse.primary if any(x.has_primary for x in hit) else excuse.standby)
    is_refused = excuse.is_planned and outage.refusals > REFUSALS_MAX
    if service in AGENTS:
        lengths.append(excuse.agents)
    elif not is_refused and (part.program or hosts.intersection(part.hosts)):
        lengths.append({"cms": excuse.project, "front": excuse.replica}.get(service, excuse.volume))
    return max(lengths)
