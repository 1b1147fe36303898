"""Translates between the engine's dictionaries and typed frames, in both directions.

The keys of the dictionaries are pysyncobj's. The guard makes the decisions, not this module.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any, Final

from muster_protocol.base.wire import raft as frames
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError

EngineMessage = Mapping[str, Any]
"""A message as pysyncobj has it: its `type`, and fields by their names there."""

NO_LOG: Final = -1
"""Lower than every real term of a last entry. No node votes for such a candidate."""


_NO_OP: Final = b"\x01"
_REGULAR: Final = b"\x00"
_CALL_HEAD: Final = b"\x00\x92\x00\x91"
_BYTES_START: Final = {0xC4: 6, 0xC5: 7, 0xC6: 9}
"""Where the argument of the call begins, for each of MessagePack's three encodings of bytes."""

_CALLS: Final[Decoder[tuple[int, tuple[bytes]]]] = Decoder(tuple[int, tuple[bytes]])


def check_command(command: bytes) -> None:
    """Check that muster's engines write such an entry: a no-op, or a call of the one replicated
    method with a batch of commands or a new electorate. Anything else, such as a VERSION entry
    (D18) or undecodable bytes, would stop the engine, and again after each restart.

    Errors: RemoteError("raft-append", "garbage").
    """
    if command == _NO_OP:
        return
    if command[:1] == _REGULAR and _CALLS.decode(command[1:])[0] == 0:
        configuration_of(command)
        return
    raise RemoteError("raft-append", "an entry that no engine of ours writes")


def batch_of(command: bytes) -> bytes | None:
    """The batch of commands in an entry, None if it has none. Errors: RemoteError("garbage")."""
    data = None if command == _NO_OP else _CALLS.decode(command[1:])[1][0]
    return None if data is None or frames.is_reconfiguration(data) else data


def call_of(data: bytes) -> bytes:
    """The entry that an engine writes for a call with `data`."""
    return _REGULAR + encode((0, (data,)))


def configuration_of(command: bytes) -> frames.Configuration | None:
    """The electorate in an entry, None if it has none. Errors: RemoteError("garbage")."""
    if not command.startswith(_CALL_HEAD):
        return None
    start = _BYTES_START.get(command[len(_CALL_HEAD)], 0)
    if not start or not frames.is_reconfiguration(command[start : start + 2]):
        return None  # most entries are batches, and need not be decoded to see that
    return frames.decode_reconfiguration(_CALLS.decode(command[1:])[1][0])


def append_of(message: EngineMessage) -> frames.Append:
    """The append that a leader's engine wants to send. The engine never splits an entry, because
    all are smaller than its batch size."""
    assert "transmission" not in message, "an entry reached the engine's batch size"
    return frames.Append(
        term=message["term"],
        commit_index=message["commit_index"],
        previous_index=message["prevLogIdx"],
        previous_term=message["prevLogTerm"],
        entries=tuple(itertools.starmap(frames.Entry, message["entries"])),
    )


def vote_request_of(message: EngineMessage) -> frames.VoteRequest:
    """The request that a candidate's engine wants to send."""
    return frames.VoteRequest(message["term"], message["last_log_index"], message["last_log_term"])


def engine_vote_request(frame: frames.VoteRequest) -> EngineMessage:
    """A candidate's request, for the engine of a voter."""
    return {
        "type": "request_vote",
        "term": frame.term,
        "last_log_index": frame.last_index,
        "last_log_term": frame.last_term,
    }


def engine_adopt_term(term: int) -> EngineMessage:
    """A request for a vote that the engine must refuse. The engine still adopts its term, as a
    follower."""
    return engine_vote_request(frames.VoteRequest(term, last_index=0, last_term=NO_LOG))


def engine_ack(*, next_index: int, success: bool, reset: bool) -> EngineMessage:
    """A follower's reply, for the engine of a leader."""
    return {
        "type": "next_node_idx",
        "next_node_idx": next_index,
        "reset": reset,
        "success": success,
    }
