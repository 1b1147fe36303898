"""The secrets that the cluster gives to a program, such as the URL of its database.

They may be stored before the program is. Each declaration gets them, until `muster rm`.
"""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from muster.context import HostContext
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.control.programs import PutParams
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.urls import GIVEN
from muster_protocol.programs.records import secret_key
from muster_protocol.programs.workloads import has_own_process
from muster_protocol.scheduler.secret_files import unseal


def given_key(program: str, secret: str) -> str:
    return secret_key(program, secret, GIVEN)


async def with_given_secrets(
    node: HostContext, records: StoredRecords, params: PutParams
) -> PutParams:
    """The request, as if it had brought these secrets. It may override one. If it keeps one of that
    name for some members, only those get it. Errors: as `StoredRecords`."""
    prefix = given_key(params.name, "")
    task = params.program.task
    given: dict[str, bytes] = {}
    for item in await records.list_again(prefix) if has_own_process(task) else ():
        secret = item.key.removeprefix(prefix)
        named = (*params.kept_secrets, *params.secrets)
        paths = [each for each in named if each.rpartition("/")[2] == secret] or [secret]
        with contextlib.suppress(LocalError):  # it was sealed with another cluster's secret
            given |= dict.fromkeys(paths, unseal(node.keys(), item.key, item.value))
    kept = tuple(each for each in params.kept_secrets if each not in given)
    return replace(params, secrets=given | params.secrets, kept_secrets=kept) if given else params
