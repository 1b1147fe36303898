"""Finds out who a client of the control server is, and keeps its rights up to date.

A token decides if there is one. Otherwise the kernel names the user and its groups.

**Without a quorum,** a node cannot learn of a revocation. So a user's token is then only good for
`view`, which operators need most at that time. Local users and programs keep their rights: shared
data has to work during a partition, and they can act only on this host.
"""

from __future__ import annotations

import contextlib
import functools
import hmac
import itertools
import os
import pwd
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, TypeVar

import trio
from msgspec.structs import replace

from muster.access.stored_keys import StoredKey
from muster.access.users import group_name
from muster.base.polling import until_poll
from muster.control.logins import Credentials, Login, unauthenticated
from muster.control.requests import Caller
from muster.store.access import StoreAccess
from muster_protocol.access.expiry import expiring
from muster_protocol.access.rights import NO_RIGHTS, Grant, Rights, rights_of
from muster_protocol.access.table import ACCESS, TABLES, AccessTable, Entry
from muster_protocol.access.tokens import PROGRAM_TOKEN_FILE, Token, parse_token
from muster_protocol.agents.process_rights import ProcessRights
from muster_protocol.control.blobs import OPEN
from muster_protocol.errors import Refused
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    Allocation,
    allocation_key,
    secret_key,
)
from muster_protocol.scheduler.secret_files import unseal
from muster_protocol.store.commands import Get, List

T = TypeVar("T")

CONFIRM_INTERVAL_S: Final = 1.0
IDLE_CONFIRM_INTERVAL_S: Final = 60.0
"""How often the grants are read with and without clients that depend on them."""

IN_USE_S: Final = 3.0
"""The control server asks for the rights of each open connection once a second."""

UNCONFIRMED_AFTER_S: Final = 3.5
"""With the second until the server's next check, a token loses its rights within 5 s."""

INVALID: Final = "this token is not valid: it is wrong, revoked, or of another cluster"


class AuthenticatorContext(StoreAccess, Protocol):
    """The authenticator sets `expiring_tokens`, and the node reports them as problems."""

    expiring_tokens: Sequence[Entry]
    process_tokens: dict[str, Callable[[], ProcessRights]]


class Authenticator:
    """Implements `control.logins.Logins` with the store. `run` it beside the control server."""

    def __init__(self, node: AuthenticatorContext) -> None:
        self._node = node
        self._clock = node.clock
        self._table = StoredKey(node, Get(ACCESS), TABLES.decode)
        self._keys: dict[Get | List, StoredKey[Any]] = {}
        """The tokens and the records of programs."""
        self._lookups = trio.Lock()
        self._used: dict[bytes, float] = {}
        """The wall time at which a client last presented each token, by its digest."""

    async def run(self) -> None:
        """Confirm the keys that connections depend on, until cancelled."""
        tried_at = self._clock.now() - IDLE_CONFIRM_INTERVAL_S
        while True:
            await until_poll(self._clock, CONFIRM_INTERVAL_S)
            now = self._clock.now()
            if not self._table.is_known or now - tried_at >= IDLE_CONFIRM_INTERVAL_S:
                tried_at = now
                await self._table.confirm()
            async with trio.open_nursery() as nursery:
                if now - self._table.used_at < IN_USE_S:
                    nursery.start_soon(self._table.confirm)
                for stored in self._keys.values():
                    if now - stored.used_at < IN_USE_S:
                        nursery.start_soon(stored.refresh)
            if self._used:
                self._report_expiring()

    def is_admin(self, credentials: Credentials) -> bool:
        if credentials.door != "control" or credentials.token:
            return False
        is_owner = credentials.caller.uid in (0, os.geteuid())
        return is_owner or self._node.config.control.role == "admin"

    async def login(self, credentials: Credentials) -> Login:
        caller = replace(credentials.caller, rights=NO_RIGHTS, peer=credentials.peer)
        if not credentials.token:
            if credentials.door == "tokens":
                raise unauthenticated("this needs a token: muster token create makes one")
            return await self._of_user(caller, credentials)
        if credentials.token in self._node.process_tokens and not credentials.peer:
            return functools.partial(self._process_now, caller, credentials.token)
        token = parse_token(credentials.token)
        if token is None:
            raise unauthenticated("this is not a token of muster, or only a part of one")
        if token.program:
            return await self._of_program(caller, token)
        await self._table.confirm()
        return functools.partial(self._token_now, caller, token.digest)

    def _process_now(self, caller: Caller, token: str) -> Caller:
        """A process of agents may use the blobs of all agents that it may call."""
        if token not in self._node.process_tokens:
            raise unauthenticated(INVALID)
        process = self._node.process_tokens[token]()
        rights = process.rights.at_most("use")
        return replace(
            caller, kind="program", name=process.program, rights=rights, only_method=OPEN
        )

    # --- users' tokens ------------------------------------------------------------------------

    def _token_now(self, caller: Caller, digest: bytes) -> Caller:
        entry = self._entries().token(digest)
        is_unconfirmed = self._clock.now() - self._table.confirmed_at > UNCONFIRMED_AFTER_S
        if entry is None:
            raise _no_quorum() if is_unconfirmed else unauthenticated(INVALID)
        self._used[digest] = self._clock.wall()
        if entry.has_expired(self._clock.wall()):
            raise unauthenticated(f"the token {entry.name} has expired")
        return replace(
            caller,
            kind="token",
            name=entry.name,
            rights=Rights(entry.grants),
            expires=entry.expires,
            is_unconfirmed=is_unconfirmed,
        )

    def _report_expiring(self) -> None:
        table = self._table.value or AccessTable()
        digests = {entry.digest for entry in table.entries}
        self._used = {digest: wall for digest, wall in self._used.items() if digest in digests}
        self._node.expiring_tokens = expiring(table, self._used, wall=self._clock.wall())
        if self._node.expiring_tokens:  # keep reading, so that a revocation ends the warning soon
            self._table.used_at = self._clock.now()

    def _entries(self) -> AccessTable:
        self._table.used_at = self._clock.now()
        return self._table.value or AccessTable()

    # --- local users --------------------------------------------------------------------------

    async def _of_user(self, caller: Caller, credentials: Credentials) -> Login:
        look_up = functools.partial(_names, caller.uid, credentials.gids)
        async with self._lookups:  # any user may connect, and must not take all threads
            user, groups = await self._node.world.offload.run(look_up, kind="user")
        await self._table.confirm()
        named = replace(caller, name=user)
        return functools.partial(self._user_now, named, groups, credentials.door == "control")

    def _user_now(self, caller: Caller, groups: Sequence[str], is_in_socket_group: bool) -> Caller:
        grants = self._entries().rights_of(caller.name, groups).grants
        role = self._node.config.control.role
        if is_in_socket_group and role != "none":
            grants = tuple(dict.fromkeys((Grant(role), *grants)))
        if not (grants or self._table.is_known):
            raise _no_quorum()
        if not grants:
            fix = f"an administrator gives some with: muster access grant view --user {caller.name}"
            raise unauthenticated(f"{caller.who} has no rights in this cluster; {fix}")
        return replace(caller, rights=Rights(grants))

    # --- programs -----------------------------------------------------------------------------

    async def _of_program(self, caller: Caller, token: Token) -> Login:
        if caller.peer:
            raise unauthenticated("a program's token is valid only on the cluster's hosts")
        name = token.program
        key = secret_key(name, PROGRAM_TOKEN_FILE)

        def token_in(value: bytes) -> Token | None:
            return parse_token(unseal(self._node.keys(), key, value).decode())

        secret = await self._confirmed(Get(key), token_in)
        program = await self._confirmed(Get(PROGRAMS + name), DECODERS[PROGRAMS].decode)
        allocations = await self._confirmed(
            List(allocation_key(name, "")), DECODERS[ALLOCATIONS].decode
        )

        def now() -> Caller:
            for stored in (secret, program, allocations):
                stored.used_at = self._clock.now()
            if not (secret.is_known and program.is_known):
                raise _no_quorum()
            present = program.value.task.may if program.value is not None else ()
            may = _grants_of(token, secret.value, present, allocations.values)
            if not may:
                raise unauthenticated(f"the program {name} has no rights: give it --may")
            return replace(caller, kind="program", name=name, rights=rights_of(may))

        return now

    async def _confirmed(self, read: Get | List, decode: Callable[[bytes], T]) -> StoredKey[T]:
        """Only keys that exist are kept, because a wrong token can name any program."""
        stored = self._keys.get(read) or StoredKey(self._node, read, decode)
        await stored.confirm()
        return stored if stored.value is None else self._keys.setdefault(read, stored)


def _grants_of(
    token: Token, stored: Token | None, present: tuple[str, ...], allocations: list[Allocation]
) -> tuple[str, ...]:
    """The grants for which a program's token was derived, while they are declared or an instance
    runs with them. Errors: Refused."""
    if stored is None:
        raise unauthenticated(INVALID)
    if hmac.compare_digest(stored.secret, token.secret):
        return present  # its instance started before `features.OWN_GRANTS`
    for may in itertools.chain(
        [present], (allocation.may for allocation in allocations if allocation.session)
    ):
        if hmac.compare_digest(stored.with_grants(may).secret, token.secret):
            return may
    raise unauthenticated(INVALID)


def _no_quorum() -> Refused:
    return Refused("not-quorate", "this host has no quorum, so it cannot check who you are")


def _names(uid: int, gids: Sequence[int] | None) -> tuple[str, list[str]]:
    """The name of a user, and those of its groups. A number stands for an id without a name.
    `gids`: as in `Credentials`. Blocks."""
    user = str(uid)
    with contextlib.suppress(KeyError):
        account = pwd.getpwuid(uid)
        user = account.pw_name
        gids = os.getgrouplist(user, account.pw_gid) if gids is None else gids
    return user, [group_name(gid) for gid in gids or ()]
