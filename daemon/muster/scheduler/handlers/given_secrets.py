"""The secrets that the cluster gives to a program, such as the URL of its database.

They may be stored before the program is. Each declaration gets them, until `muster rm`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from msgspec.structs import replace

from muster.context import HostContext
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.control.programs import PutParams
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.postgres.proxies import SUFFIX, entry_of, is_proxy
from muster_protocol.programs.postgres.urls import GIVEN, PARTS, parse_url, part_name
from muster_protocol.programs.records import DECODERS, PROGRAMS, SECRETS, secret_key
from muster_protocol.programs.workloads import has_own_process
from muster_protocol.scheduler.secret_files import unseal


def given_key(program: str, secret: str) -> str:
    return secret_key(program, secret, GIVEN)


async def with_given_secrets(
    node: HostContext, records: StoredRecords, params: PutParams, stored: Collection[str]
) -> PutParams:
    """The request, as if it had brought these secrets. It may override one. If it keeps one of that
    name for some members, only those get it. Keeping a part of a URL means keeping that URL, unless
    the program has `stored` a secret of that name. Errors: as `StoredRecords`."""
    prefix = given_key(params.name, "")
    task = params.program.task
    given: dict[str, bytes] = {}
    kept = list(params.kept_secrets)
    for item in await records.list_again(prefix) if has_own_process(task) else ():
        secret = item.key.removeprefix(prefix)
        kept = [each if each in stored else _url_path(each, secret) for each in kept]
        named = (*kept, *params.secrets)
        paths = [each for each in named if each.rpartition("/")[2] == secret] or [secret]
        with contextlib.suppress(LocalError):  # it was sealed with another cluster's secret
            given |= dict.fromkeys(paths, unseal(node.keys(), item.key, item.value))
    rest = tuple(each for each in kept if each not in given)
    return replace(params, secrets=given | params.secrets, kept_secrets=rest) if given else params


async def refuse_used_proxy(node: HostContext, records: StoredRecords, name: str) -> None:
    """`muster apply --prune` of an earlier release does not know the proxies of a database. Errors:
    Refused if this program is those, and runs for other programs."""
    entry = await records.read(PROGRAMS + name) if name.endswith(SUFFIX) else None
    program = DECODERS[PROGRAMS].decode(entry.value) if entry else None
    if program is None or not (is_proxy(program) and program.is_wanted):
        return
    for item in await records.list_again(SECRETS):
        holder, *_, secret = item.key.removeprefix(SECRETS).split("/")
        if item.key != given_key(holder, secret):
            continue
        with contextlib.suppress(LocalError):  # it was sealed with another cluster's secret
            url = parse_url(unseal(node.keys(), item.key, item.value))
            if url is not None and url.servers == (str(entry_of(program.task)),):
                fix = f"repeat its muster postgres add with --direct, or first muster stop {name}"
                raise Refused("conflict", f"{holder} reaches its database through {name}: {fix}")


def _url_path(path: str, secret: str) -> str:
    """The path of this URL, if `path` is that of one of its parts; otherwise `path`."""
    name = path.rpartition("/")[2]
    is_part = name in (part_name(secret, each) for each in PARTS)
    return path.removesuffix(name) + secret if is_part else path
