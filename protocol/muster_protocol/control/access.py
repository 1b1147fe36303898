"""The control methods about grants and tokens. See `methods`, and `access.rights`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.access.rights import GRANTS_MAX, Role
from muster_protocol.control.bases import (
    ADMIN,
    ANYBODY,
    DoneResult,
    Method,
    NoParams,
    Params,
    Result,
)
from muster_protocol.limits import TOKEN_LIFETIME_S, TOKEN_LIFETIME_S_MAX
from muster_protocol.programs.records import ProgramName

AccountName = Annotated[str, msgspec.Meta(pattern=r"^[^\0-\x1f\x7f:/]{1,128}\Z")]
"""A user or a group of the hosts. Those of a directory service may have spaces and backslashes."""

Patterns = Annotated[list[str], msgspec.Meta(max_length=GRANTS_MAX)]


class GrantParams(Params, frozen=True, kw_only=True):
    """`name`: of a user, or of a group. `only`: patterns; none for all names."""

    name: AccountName
    role: Role
    kind: Literal["user", "group"] = "user"
    only: Patterns = []


class RevokeParams(Params, frozen=True, kw_only=True):
    """`role`, `only`: only the grants with this role, or with these patterns."""

    name: AccountName
    kind: Literal["user", "group"] = "user"
    role: Role | None = None
    only: Patterns = []


class TokenParams(Params, frozen=True, kw_only=True):
    """`name`: of a token."""

    name: ProgramName


class CreateTokenParams(TokenParams, frozen=True, kw_only=True):
    """`only`: as in `GrantParams`. `expires_in_s`: at most ten years."""

    role: Role
    only: Patterns = []
    expires_in_s: Annotated[float, msgspec.Meta(gt=0, le=TOKEN_LIFETIME_S_MAX)] = TOKEN_LIFETIME_S


class CertificateParams(Params, frozen=True, kw_only=True):
    """`names`: the host names and IP addresses under which clients reach this host's API."""

    names: Annotated[list[str], msgspec.Meta(max_length=64)] = []


class WhoamiResult(Result, frozen=True, kw_only=True):
    """`kind`: user, token or program. `grants`: such as "deploy:shop*". `expires`: the wall time at
    which a token ends; else None. `node`: the host that answers."""

    schema: str = "muster.whoami/1"
    kind: str
    name: str
    grants: list[str]
    node: str
    expires: float | None = None


class AccessRow(Result, frozen=True, kw_only=True):
    """The grants of a user, a group, a token or a program. `by`, `wall`: who changed them last, and
    when. `expires`: as in `WhoamiResult`."""

    kind: str
    name: str
    grants: list[str]
    by: str = ""
    wall: float = 0.0
    expires: float | None = None


class AccessResult(Result, frozen=True, kw_only=True):
    """`control_role`: the role of the control socket's group on the host that answers."""

    schema: str = "muster.access/1"
    entries: list[AccessRow]
    control_role: str = "admin"


class TokenResult(Result, frozen=True, kw_only=True):
    """A new token. It is never shown again."""

    schema: str = "muster.token/1"
    name: str
    token: str
    grants: list[str]
    expires: float

    def __repr__(self) -> str:
        return f"TokenResult(name={self.name!r})"


class CertificateResult(Result, frozen=True, kw_only=True):
    """A server certificate with its private key, and the cluster's CA certificate. All in PEM."""

    schema: str = "muster.certificate/1"
    certificate: str
    key: str
    authority: str

    def __repr__(self) -> str:
        return "CertificateResult()"


ACCESS_METHODS: Final[Mapping[str, Method]] = {
    "whoami": Method(
        "read", ANYBODY, NoParams, WhoamiResult, "Return who this client is, and its grants."
    ),
    "access.list": Method(
        "read",
        ADMIN,
        NoParams,
        AccessResult,
        "List the grants of all users, groups, tokens and programs.",
        typed="list_access",
    ),
    "access.grant": Method(
        "idempotent",
        ADMIN,
        GrantParams,
        DoneResult,
        "Give a user or a group a role on all hosts. `only` limits it to name patterns.",
        typed="grant",
    ),
    "access.revoke": Method(
        "command",
        ADMIN,
        RevokeParams,
        DoneResult,
        "Revoke the grants of a user or a group: all, or those with `role` or a pattern of `only`.",
        typed="revoke",
    ),
    "tokens.create": Method(
        "command",
        ADMIN,
        CreateTokenParams,
        TokenResult,
        "Create a token with a role. The cluster stores only its hash.",
        typed="create_token",
    ),
    "tokens.revoke": Method(
        "command",
        ADMIN,
        TokenParams,
        DoneResult,
        "Revoke a token. Its open connections end within 5 s.",
        typed="revoke_token",
    ),
    "tokens.reset": Method(
        "command",
        ADMIN,
        NoParams,
        DoneResult,
        "Revoke all tokens, and replace the API's CA and the tokens of programs.",
        typed="reset_tokens",
    ),
    "access.certificate": Method(
        "idempotent",
        ADMIN,
        CertificateParams,
        CertificateResult,
        "Issue a TLS certificate for this host's `muster-api`, from the cluster's CA. "
        "A token cannot ask for one.",
        typed="issue_certificate",
    ),
}
