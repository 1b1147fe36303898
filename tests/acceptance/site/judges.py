"""The judges of `site`. They read only the records, and share no code with muster."""

import bisect
import collections
import hashlib
import itertools
from collections.abc import Iterator

from acceptance.site import old_carts
from acceptance.site.declarations import PASSWORD, weights_digest
from acceptance.site.excuses import PATIENCE_S, unexcused_outages
from acceptance.site.records import AGENTS, SERVICES, Records
from hostkit.ledger import Request, clock, overlapping, repeated

SINGLE = ("shop", "wiki")
"""These have one instance."""

DOWN_S = 30.0
NOTICE_S = 3.0
"""A service may be back for so long before its client gets an answer."""
POOL_NOTICE_S = 20.0
"""A pool that is back first starts the blob servers, and runs the calls that its visitor has given
up. That takes up to 15 s if all hosts share two busy cores."""
RETURN_S = 5.0
"""A host that was off or without a quorum has so long to hear of an outage. Meanwhile, databases
renew their reports, and agents reconnect."""
POOL_ARGUMENT_BYTES = 1_000_000
WRITEBACK_S = 35.0
"""Linux writes a file to the disk within this time, if its program does not sync it."""


def lost(records: Records) -> Iterator[str]:
    """Nothing that was acknowledged is missing, unless muster has announced its loss."""
    for name, tokens in records.kept.items():
        for each in records.requests.of(name).lost(tokens, records.losses):
            if each.ended < records.kept_at and not _was_not_synced(each, records):
                yield f"{name} has lost {each.token}, acknowledged at {clock(each.ended)}"
    paid = [token for token, _ in records.payments]
    for name, tokens, what in (("cms", records.rows, "row"), ("cart", paid, "payment")):
        for each in records.requests.of(name).lost(tokens):
            if each.ended < records.kept_at:
                yield f"{name} has no {what} for {each.token}, acknowledged at {clock(each.ended)}"


def _was_not_synced(request: Request, records: Records) -> bool:
    """Wagtail does not sync an upload, so any server would lose the newest files in a power cut."""
    cuts = (part for event in records.events for part in event if part.name == "power")
    return request.service == "cms" and any(
        request.answer["node"] in cut.hosts and cut.began - WRITEBACK_S < request.ended < cut.ended
        for cut in cuts
    )


def twice(records: Records) -> Iterator[str]:
    """No instance, write, payment, attempt of a job or scheduled run exists twice."""
    for name, began, ended in overlapping(x for x in records.runs if x.service in SINGLE):
        yield f"{name} ran twice from {clock(began)} to {clock(ended)}"
    for name, tokens in records.kept.items():
        yield from (f"{name} has {token} twice" for token in repeated(tokens))
    yield from (f"cms has two rows for {token}" for token in repeated(records.rows))
    yield from (f"{x} was paid twice" for x in repeated(token for token, _ in records.payments))
    for token, tries in repeated(records.attempts):
        yield f"attempt {tries} of the job {token} ran twice"
    starts = collections.Counter(int(each // 60) for each in records.cron_starts)
    for minute, count in starts.items():
        is_late = minute - 1 not in starts  # that minute's run may have slipped into this one
        if count > 1 + is_late:
            yield f"the cron job started {count} times in the minute of {clock(minute * 60)}"


def wrong(records: Records) -> Iterator[str]:
    """Each answer comes from the program that was asked, in a release that it may have then."""
    for each in records.requests.acknowledged():
        what = f"the answer of {each.service} at {clock(each.ended)}"
        allowed = {
            release.name
            for release in records.releases
            if release.program == each.service
            and release.began <= each.ended
            and each.began <= release.ended
        }
        if each.answer["release"] not in allowed:
            yield f"{what} is from release {each.answer['release']}, not from {sorted(allowed)}"
        elif not (expected := _expected(each, records)).items() <= each.answer.items():
            yield f"{what} is {each.answer}, and should have {expected}"


def _expected(request: Request, records: Records) -> dict[str, str]:
    token = request.token
    fields = {"program": request.service}
    if request.service == "shop":
        fields["secret"] = PASSWORD
    elif request.service == "cms":
        fields["title"] = token
    elif request.service == "cart":
        fields["key"] = token[-1]
        fields["old"] = old_carts.digest(token[:4], records.old_carts)
    elif request.service == "model":
        data = (weights_digest(request.answer["release"]) + token).encode()
        fields["digest"] = hashlib.sha256(data).hexdigest()
    elif request.service == "pool":
        fields["digest"] = hashlib.sha256(token.encode().ljust(POOL_ARGUMENT_BYTES)).hexdigest()
    return fields


def status(records: Records) -> Iterator[str]:
    """No host says HEALTHY while a service has been down for 30 s, unless the operator wants it."""
    healthy = sorted(_informed_and_healthy(records))
    for name in SERVICES:
        requests = records.requests.of(name)
        excused = [each.ended for each in records.stops if each.service == name]
        signs = sorted([each.ended for each in requests if each.answer] + excused)
        signs += [each.ended for each in requests[-1:]]  # it may still be down
        for since, until in itertools.pairwise(signs):
            notice_s = _notice_s(name, since, until, records)
            first = bisect.bisect(healthy, (since + DOWN_S,))
            for at, host in healthy[first : bisect.bisect(healthy, (until - notice_s,))]:
                if not any(x.service == name and x.overlaps(at, at) for x in records.stops):
                    period = f"from {clock(since)} to {clock(until)}"
                    yield f"{host} said HEALTHY at {clock(at)}, but {name} was down {period}"
                    break


def _notice_s(service: str, since: float, until: float, records: Records) -> float:
    """While agents connect to a new daemon, a call waits, and has not failed yet."""
    if service == "pool":
        return POOL_NOTICE_S
    deaths = (x for event in records.events for x in event if x.name in ("daemon", "daemons"))
    has_new_daemon = any(since < each.ended < until for each in deaths)
    return PATIENCE_S if service in AGENTS and has_new_daemon else NOTICE_S


def _informed_and_healthy(records: Records) -> Iterator[tuple[float, str]]:
    away_at: dict[str, float] = {}
    for host, at, verdict, *_ in records.statuses:
        if verdict not in ("HEALTHY", "DEGRADED"):
            away_at[host] = at
        elif verdict == "HEALTHY" and at > away_at.get(host, 0.0) + RETURN_S:
            yield at, host


JUDGES = {
    "lost": lost,
    "twice": twice,
    "wrong": wrong,
    "status": status,
    "outage": unexcused_outages,
}
