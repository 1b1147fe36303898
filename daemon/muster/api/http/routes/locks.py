"""The routes of leases and locks. The client renews its lease itself: the API keeps nothing."""

from __future__ import annotations

import os
from typing import Annotated, Final

import msgspec

from muster.api.http.declarations import Incoming, Route, Wait
from muster.api.http.errors import ApiError
from muster.client.calls import TIMEOUT_S
from muster.client.errors import TimedOut
from muster_protocol.base import features
from muster_protocol.control.bases import Params, Result
from muster_protocol.control.connection import BUSY
from muster_protocol.control.store import PLACES_MAX, LockName, TakeParams
from muster_protocol.store.leases import LEASE_S
from muster_protocol.types import HexId

WHO: Final = "a client of the HTTP API"


class LeasePath(Params, frozen=True, kw_only=True):
    """Names a lease."""

    lease: HexId


class LockPath(LeasePath, frozen=True, kw_only=True):
    """Names a lock, and the lease that claims it."""

    name: LockName


class Claim(Params, frozen=True, kw_only=True):
    """`wait_s`: how long to wait while others have the lock. `places`: how many may have it at a
    time. `value`: what others see of the holder."""

    wait_s: Wait = 0.0
    places: Annotated[int, msgspec.Meta(ge=1, le=PLACES_MAX)] = 1
    value: Annotated[str, msgspec.Meta(max_length=1_024)] = ""


class Lease(Result, frozen=True, kw_only=True):
    """`lease`: its id, a secret: whoever has it and the role `use` can renew or end the lease. It
    lasts for `ttl_s` seconds from the moment at which the request was sent. Afterwards, others may
    have its locks."""

    lease: str
    ttl_s: float


async def open_lease(request: Incoming[object, None]) -> Lease:
    lease = os.urandom(16).hex()
    await request.client.call("leases.open", lease=lease, who=WHO)
    return Lease(lease=lease, ttl_s=LEASE_S)


async def renew_lease(request: Incoming[LeasePath, None]) -> Lease:
    await request.client.call("leases.renew", lease=request.params.lease)
    return Lease(lease=request.params.lease, ttl_s=LEASE_S)


async def take_lock(request: Incoming[LockPath, Claim]) -> object:
    claim = request.body
    params = TakeParams(
        lease=request.params.lease,
        name=request.params.name,
        places=claim.places,
        who=WHO,
        value=claim.value,
        within_s=claim.wait_s,
        ends_with_request=features.ABANDONED_CLAIMS.in_control(request.client.minor),
    )
    try:
        return await request.client.ask("locks.take", params, timeout_s=claim.wait_s + TIMEOUT_S)
    except TimedOut as error:
        if error.details.get(BUSY):
            raise ApiError("conflict", str(error)) from error
        raise


ROUTES: Final = (
    Route(
        id="openLease",
        call="POST /v1/leases",
        summary="Open a lease, with which locks are taken",
        request="leases.open",
        handler=open_lease,
        result=Lease,
        status=201,
    ),
    Route(
        id="renewLease",
        call="POST /v1/leases/{lease}/renew",
        summary="Renew a lease",
        description="Do this every 2 s, also while you wait for a lock. 404: it has ended.",
        request="leases.renew",
        handler=renew_lease,
        params=LeasePath,
        result=Lease,
        errors=(404,),
    ),
    Route(
        id="endLease",
        call="DELETE /v1/leases/{lease}",
        summary="End a lease, and release its locks",
        request="leases.end",
        params=LeasePath,
    ),
    Route(
        id="takeLock",
        call="PUT /v1/leases/{lease}/locks/{name:path}",
        summary="Take a lock, or wait for it",
        description="409: others have it. 404: the lease has ended.",
        request="locks.take",
        handler=take_lock,
        params=LockPath,
        body=Claim,
        errors=(404, 409),
    ),
    Route(
        id="releaseLock",
        call="DELETE /v1/leases/{lease}/locks/{name:path}",
        summary="Release a lock, or stop waiting for it",
        request="locks.give",
        params=LockPath,
    ),
    Route(
        id="listLocks",
        call="GET /v1/locks",
        summary="List the locks with their holders, and those who wait",
        request="locks.list",
    ),
)
