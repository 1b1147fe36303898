"""Control methods about grants, tokens and the certificates of `muster-api`."""

from __future__ import annotations

import functools
import grp
import pwd
from collections.abc import Callable
from typing import Final

from muster.access.authority import Authority, new_authority
from muster.access.handlers.program_tokens import renew_program_token
from muster.access.users import actor
from muster.control.requests import Caller, Handlers
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import NEW, StoredRecords, until_cluster_version
from muster_protocol.access.rights import Rights
from muster_protocol.access.table import ACCESS, TABLES, AccessTable, Entry, grants_of
from muster_protocol.access.tokens import PROGRAM_TOKEN_FILE, SECRET_BYTES, Token
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import access as a
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.records import DECODERS, PROGRAMS, SECRETS, secret_key
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal, sealed_with, unseal

AUTHORITY: Final = secret_key(".api", "authority")
"""No program has this name. As a secret file, it is sealed again when the secret is rotated."""


class AccessHandlers(Handlers[StoreAccess]):
    """Answers requests about access, on one node."""

    async def whoami(self, _params: NoParams, caller: Caller) -> a.WhoamiResult:
        return a.WhoamiResult(
            kind=caller.kind,
            name=caller.name or await actor(self._node, caller, through_sudo=False),
            grants=list(map(str, caller.rights.grants)),
            node=self._node.name,
            expires=caller.expires,
        )

    async def access_list(self, _params: NoParams, _caller: Caller) -> a.AccessResult:
        records = StoredRecords(self._node)
        table, _ = await _read(records)
        rows = [_row(entry) for entry in table.entries]
        for name, may in (await _grants_of_programs(records)).items():
            rows.append(a.AccessRow(kind="program", name=name, grants=list(may)))
        rows.sort(key=lambda row: (row.kind, row.name))
        return a.AccessResult(entries=rows, control_role=self._node.config.control.role)

    async def access_grant(self, params: a.GrantParams, caller: Caller) -> DoneResult:
        who = f"{params.kind} {params.name}"
        entry = Entry(
            kind=params.kind,
            name=params.name,
            grants=grants_of(params.role, params.only),
            by=await actor(self._node, caller),
            wall=self._clock.wall(),
        )
        await self._require_version()
        table = await self._update(lambda table: table.granted(entry))
        self._audit.command(
            caller, "access grant", {"to": who, "grants": str(Rights(entry.grants))}
        )
        stored = table.find(params.kind, params.name) or entry
        message = f"{who} has {Rights(stored.grants)}"
        look_up = functools.partial(_exists, params.kind, params.name)
        if not await self._node.world.offload.run(look_up, kind="user"):
            message += f", but {self._node.name} knows no such {params.kind}"
        return DoneResult(message=message)

    async def access_revoke(self, params: a.RevokeParams, caller: Caller) -> DoneResult:
        table = await self._update(
            lambda table: table.revoked(
                params.kind, params.name, role=params.role, only=params.only
            )
        )
        who = f"{params.kind} {params.name}"
        entry = table.find(params.kind, params.name)
        left = str(Rights(entry.grants)) if entry is not None else "no grant"
        self._audit.command(caller, "access revoke", {"from": who, "left": left})
        return DoneResult(message=f"{who} has {left} now")

    async def tokens_create(self, params: a.CreateTokenParams, caller: Caller) -> a.TokenResult:
        grants = grants_of(params.role, params.only)
        authority = await self._authority()
        token = Token(self._node.entropy.token_bytes(SECRET_BYTES).hex(), authority.fingerprint)
        wall = self._clock.wall()
        expires = wall + params.expires_in_s
        entry = Entry(
            kind="token",
            name=params.name,
            grants=grants,
            by=await actor(self._node, caller),
            wall=wall,
            digest=token.digest,
            expires=expires,
        )
        await self._update(lambda table: table.with_token(entry))
        fields = {"name": params.name, "grants": str(Rights(grants))}
        self._audit.command(caller, "token create", fields)
        texts = list(map(str, grants))
        return a.TokenResult(name=params.name, token=token.text, grants=texts, expires=expires)

    async def tokens_revoke(self, params: a.TokenParams, caller: Caller) -> DoneResult:
        await self._update(lambda table: table.revoked("token", params.name))
        self._audit.command(caller, "token revoke", {"name": params.name})
        return DoneResult(message=f"the token {params.name} is revoked")

    async def tokens_reset(self, _params: NoParams, caller: Caller) -> DoneResult:
        self._audit.command(caller, "token reset", {})
        await self._update(AccessTable.without_tokens)
        records = StoredRecords(self._node)
        await records.write(AUTHORITY, None)
        names = list(await _grants_of_programs(records))
        # A program without grants has a token, too, if an earlier version of it had some.
        files = [item.key.removeprefix(SECRETS) for item in await records.list_prefix(SECRETS)]
        holders = [each.split("/")[0] for each in files if each.endswith(f"/{PROGRAM_TOKEN_FILE}")]
        for name in dict.fromkeys((*names, *holders)):
            await renew_program_token(self._node, StoredRecords(self._node), name)
        message = "all tokens are revoked. Now: systemctl try-restart muster-api on each host"
        restart = f"; muster restart {' '.join(names)}" if names else ""
        return DoneResult(message=message + restart)

    async def access_certificate(
        self, params: a.CertificateParams, caller: Caller
    ) -> a.CertificateResult:
        if caller.kind != "user":  # the certificate would outlast the token
            raise Refused("permission", "only a local administrator gets a certificate, no token")
        names = params.names or [self._node.address.host]
        result = (await self._authority()).issue(names, wall=self._clock.wall())
        self._audit.command(caller, "api certificate", {"names": ", ".join(names)})
        return result

    async def _require_version(self) -> None:
        await until_cluster_version(self._node, features.ACCESS)
        if (in_use := self._node.cluster_version()) and not features.ACCESS.in_cluster(in_use):
            raise Refused("unsupported", f"{features.ACCESS.refusal(in_use)}: see muster upgrade")

    async def _update(self, change: Callable[[AccessTable], AccessTable]) -> AccessTable:
        records = StoredRecords(self._node)
        while True:  # again if somebody else was faster
            before, revision = await _read(records)
            after = change(before)
            if after == before or await records.write(ACCESS, encode(after), expected=revision):
                return after

    async def _authority(self) -> Authority:
        """The cluster's CA, which is made at its first use. Errors: Refused if no secret opens
        it."""
        records = StoredRecords(self._node)
        while (entry := await records.read(AUTHORITY)) is None:
            await self._require_version()
            pem = new_authority(self._node.cluster_identity.cluster, wall=self._clock.wall())
            nonce = self._node.entropy.token_bytes(NONCE_BYTES)
            sealed = seal(self._node.keys(), AUTHORITY, pem, nonce=nonce)
            await records.write(AUTHORITY, sealed, expected=NEW)  # another node may be faster
        try:
            return Authority(unseal(self._node.keys(), AUTHORITY, entry.value))
        except LocalError as error:
            reason = f"the API's CA needs the cluster secret {sealed_with(entry.value)}: add that "
            fix = "again, or begin anew with muster token reset, which deletes all tokens"
            raise Refused("conflict", reason + fix) from error


async def _read(records: StoredRecords) -> tuple[AccessTable, int]:
    """The table, and its revision."""
    entry = await records.read(ACCESS)
    return (AccessTable(), NEW) if entry is None else (TABLES.decode(entry.value), entry.revision)


async def _grants_of_programs(records: StoredRecords) -> dict[str, tuple[str, ...]]:
    """`Task.may` of each program that has one."""
    return {
        item.key.removeprefix(PROGRAMS): may
        for item in await records.list_prefix(PROGRAMS)
        if (may := DECODERS[PROGRAMS].decode(item.value).task.may)
    }


def _row(entry: Entry) -> a.AccessRow:
    return a.AccessRow(
        kind=entry.kind,
        name=entry.name,
        grants=list(map(str, entry.grants)),
        by=entry.by,
        wall=entry.wall,
        expires=entry.expires,
    )


def _exists(kind: str, name: str) -> bool:
    """Whether this host has this user or group. Blocks."""
    try:
        (pwd.getpwnam if kind == "user" else grp.getgrnam)(name)
    except KeyError:
        return False
    return True
