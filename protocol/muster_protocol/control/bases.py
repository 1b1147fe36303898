"""What a request on the control socket is made of. `methods` lists all requests."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from muster_protocol.access.rights import Role
from muster_protocol.types import HexId, UInt


class Params(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base of all parameters. Unknown ones are errors."""


class NoParams(Params, frozen=True, kw_only=True):
    """For methods without parameters."""


class ChangeParams(Params, frozen=True, kw_only=True):
    """`session` and `request` make a retry idempotent: the same pair gets the first answer again. A
    retry also passes `since`, any revision that the client knew before its first attempt. This lets
    the cluster distinguish an expired request from a new one. None: this is the first attempt."""

    session: HexId | None = None
    request: UInt = 0
    since: UInt | None = None


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The base of all results."""


class DoneResult(Result, frozen=True, kw_only=True):
    """For commands without a result of their own."""

    schema: str = "muster.done/1"
    message: str


RequestKind = Literal["read", "idempotent", "wait", "change", "command", "items", "feed"]
"""The kind of a request decides what the client may do if no reply comes:

* `read`: it changes nothing. The client retries it.
* `idempotent`: it changes something, but nothing more if it comes again. The client retries it.
* `wait`: as `idempotent`, but it may wait for ever. A daemon that stops ends it, and the client
  asks again.
* `change`: it changes the store. The client retries it with the same number (`ChangeParams`), by
  which the store deduplicates it.
* `command`: it changes something else. The client sends it once: without a reply, the outcome is
  unknown.
* `items`: it gives a stream of items. With the parameter `follow`, that ends only with the daemon.
* `feed`: it gives a stream that ends only with the daemon."""


class Right(msgspec.Struct, frozen=True):
    """The role that a request needs, and for which names. `permissions.check` applies it.

    * `any`: for any name. A result with names has only those that the caller may see.
    * `all`: for all names.
    * `name`: for the name in the parameter `field`.
    * `filter`: the same, but an empty name stands for all that the caller may see.
    * `prefix`: for all names that begin with the parameter `field`.
    * `range`: for any name that begins so. The result has only those.
    * `keys`: for each key of a transaction.
    """

    role: Role | None
    """None: a caller without rights may ask, too."""
    scope: Literal["any", "all", "name", "filter", "prefix", "range", "keys"]
    field: str = "name"


ANYBODY: Final = Right(None, "any")
VIEW: Final = Right("view", "any")
VIEW_NAME: Final = Right("view", "name")
VIEW_FILTER: Final = Right("view", "filter")
VIEW_ALL: Final = Right("view", "all")
USE: Final = Right("use", "any")
USE_NAME: Final = Right("use", "name")
USE_KEY: Final = Right("use", "name", "key")
USE_RANGE: Final = Right("use", "range", "prefix")
DEPLOY_NAME: Final = Right("deploy", "name")
DEPLOY_ALL: Final = Right("deploy", "all")
ADMIN: Final = Right("admin", "all")


class Method(msgspec.Struct, frozen=True):
    """A request, declared once.

    * The daemon answers it with the function of its name, with `_` for `.` and `-`, in one of the
      classes that `node/service.py` lists.
    * The daemon refuses it to a caller without its `right`.
    * The client knows from `kind` whether to retry it.
    * `cluster.admin` has a typed method for it if `does` says what it does (`make update-client`
      writes the method). The others are written by hand, in `client/typed`.
    """

    kind: RequestKind
    right: Right
    params: type[Params]
    result: type[Result]
    """For a stream, the type of its items."""
    does: str = ""
    typed: str = ""
    """The name in `cluster.admin`; "" for the request's own."""
    for_root: tuple[str, ...] = ()
    """Parameters that only root may give."""
