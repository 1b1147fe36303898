"""Gives this host's worker the locks and the code that it asks for, from the store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.net.frames import FrameStream
from muster.store.access import StoreAccess
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.durable.records import blob_key
from muster_protocol.errors import MusterError
from muster_protocol.programs.exchange import CodeWanted
from muster_protocol.programs.records import CODE
from muster_protocol.store.commands import Command, Done, Get, NotFound
from muster_protocol.worker.messages import StoredCode, WorkerHello

TIMEOUT_S: Final = 10.0
"""For the read, and again for the delivery. Several elections fit into it."""


async def send_code(
    node: StoreAccess,
    greet_worker: Callable[[WorkerHello], Awaitable[FrameStream]],
    wanted: CodeWanted,
) -> None:
    """Reply on a connection of its own, so that no renewal waits for it."""
    key = blob_key(wanted.owner, wanted.digest) if wanted.owner else CODE + wanted.digest
    reply = replace(await _read(node, wanted.digest, key), owner=wanted.owner)
    try:
        with node.clock.move_on_after(TIMEOUT_S):
            stream = await greet_worker(WorkerHello("code"))
            try:
                await stream.send(encode(reply))
            finally:
                await stream.aclose()
    except (OSError, trio.BrokenResourceError):
        pass  # the worker has ended, and the next one asks again


async def _read(node: StoreAccess, digest: str, key: str) -> StoredCode:
    store = node.store()
    if store is None:
        return StoredCode(digest, error="the component `consistency` does not run")
    command = Command(
        session=node.entropy.token_bytes(16).hex(),
        request=0,
        since=store.revision(),
        wall=node.clock.wall(),
        operation=Get(key),
    )
    try:
        result = await store.submit(command, deadline=node.clock.now() + TIMEOUT_S, is_first=True)
    except MusterError as error:
        return StoredCode(digest, error=str(error))
    if not isinstance(result, Done | NotFound):
        return StoredCode(digest, error=f"the store replies {result}")
    entry = result.entry if isinstance(result, Done) else None
    return StoredCode(digest, entry.value if entry is not None else None)
