"""The names of agents.

Users name an agent as in the first column. All else uses its *full* name: its state stands under
`STATES` and this name, and the messages that carry calls and states name it so.

    users         full            the instance that a host holds
    counter       counter         slot 0 of counter: a single agent, or the first instance
    counter/2     counter/2       slot 2 of counter: another instance, with a state of its own
    cart/anna     cart/17/anna    slot 17 of cart: a *shard*, with all agents whose keys fall there

A keyed class has `SHARDS` shards for ever. The hash of a key says to which one its agent
belongs. A shard moves and fails over as an instance of any program does.

An earlier release refuses a name with a slash, and with it the message. So it cannot take a shard
for a single agent, and put the states of all keys into one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, TypeGuard

import msgspec

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Program, Task
from muster_protocol.text import is_printable
from muster_protocol.types import NodeId

SHARDS: Final = 64
"""Shards of one class: twice as many as a large cluster has hosts. The keys stand in the store by
their shards, so this number never changes."""

KEY_BYTES_MAX: Final = 256
"""A key, such as an e-mail address or a path, in UTF-8."""

_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}"
AgentName = Annotated[
    str, msgspec.Meta(pattern=rf"^{_NAME}(/[A-Za-z0-9]{{1,64}}(/[^\0-\x1f\x7f]*)?)?\Z")
]
"""A full name. `cart/17` is a shard, and `cart/17/` any one of its agents."""

CalledName = Annotated[str, msgspec.Meta(pattern=rf"^{_NAME}(/[\s\S]*)?\Z")]
"""The user-facing name. `full_name` reports what is wrong after the slash."""


def is_key(key: object) -> TypeGuard[str]:
    """An agent can have this key."""
    return isinstance(key, str) and is_printable(key) and 0 < len(key.encode()) <= KEY_BYTES_MAX


def key_in(data: Mapping[str, object]) -> str:
    """The key in a signal's data; "" if there is none. A whole number counts as its text."""
    key = data.get("key")
    text = str(key) if type(key) is int else key
    return text if is_key(text) else ""


def check_key(key: str) -> None:
    """Errors: UsageError if no agent can have this key."""
    if not is_key(key):
        raise UsageError(f"{key!r}: a key has 1 to {KEY_BYTES_MAX} bytes, all of them printable")


def shard_of(key: str) -> str:
    """The slot of the shard to which the agent with this key belongs."""
    digest = hashlib.blake2b(key.encode(), digest_size=8).digest()
    return str(int.from_bytes(digest, "big") % SHARDS)


def held_name(program: Program | Task, name: str, slot: str) -> str:
    """The full name of the agent, or the shard, that a host holds with this slot."""
    return name if slot == "0" and not program.keyed else f"{name}/{slot}"


def slots_of(program: Program, nodes: Mapping[NodeId, str]) -> Iterable[tuple[str, str]]:
    """The slots that instances of an agent may have, with their user-facing names. `nodes`: the
    names of all nodes."""
    numbers = map(str, range(program.replicas))
    return nodes.items() if program.everywhere else ((each, each) for each in numbers)


def full_name(program: Program, called: str, nodes: Mapping[NodeId, str]) -> str:
    """The full name of the agent with this user-facing name. Without a slash, it is the first
    instance. `nodes`: as in `slots_of`. Errors: UsageError."""
    name, has_more, rest = called.partition("/")
    if program.keyed:
        if not has_more:
            raise UsageError(f"{name} has one agent for each key: name one, such as {name}/anna")
        check_key(rest)
        return f"{name}/{shard_of(rest)}/{rest}"
    if not has_more:
        return name
    for slot, known in slots_of(program, nodes):
        if rest in (slot, known):
            return held_name(program, name, slot)
    if program.everywhere:
        has = "one instance on each host: muster status"
    elif program.replicas > 1:
        has = f"the instances 0 to {program.replicas - 1}"
    else:
        has = "no keys"
    raise UsageError(f"there is no {called!r}: {name} has {has}")


def with_key(name: str, key: str) -> str:
    """The user-facing name of the agent with this key; "" for the only one. Errors:
    UsageError."""
    if key == "":
        return name
    if not isinstance(key, str):  # a number, or None for a customer whom nobody knows
        raise UsageError(f"{name}: the key {key!r} is no text")
    check_key(key)
    return f"{name}/{key}"


def called_name(full: str) -> str:
    """The user-facing name of the agent with this full name."""
    if full.count("/") < 2:
        return full
    name, _, key = full.split("/", 2)
    return f"{name}/{key}" if key else name


def instance_of(full: str) -> tuple[str, str]:
    """The program and the slot of the instance that has this agent."""
    name, _, rest = full.partition("/")
    return name, rest.partition("/")[0] or "0"


def holder_of(full: str) -> str:
    """The full name of what a host holds: the shard of an agent with a key, else the agent."""
    return "/".join(full.split("/", 2)[:2])


def key_of(full: str) -> str:
    """The key of this agent; "" if it has none."""
    return full.split("/", 2)[2] if full.count("/") > 1 else ""


def program_of_key(key: str) -> str:
    """The program that owns a state, an entry or a secret file. `key`: without its prefix."""
    return key.partition("\0")[0].partition("/")[0]
