"""The last lines of a failure, which the store keeps in case their host dies.

There is one record for each program, and one for each member of a group. So a member that keeps
crashing does not displace last night's failed dump. Only `programs.logs` reads them.

The daemon finds failures in the renewals of its own worker, and fetches the lines from it. In the
renewals themselves, they would reach every voter each second, and every reader of the overview.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.programs.exchange import InstanceState, MemberPhase, Phase
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.records import Record

LAST_LINES: Final = "\0last-lines/"

LINES_MAX: Final = 40
BYTES_MAX: Final = 4_096
"""These limit one failure. The end of a Python traceback fits."""

LINE_BYTES_MAX: Final = 1_000
"""One long line must not displace all others."""

RECORDS_MAX: Final = 250
"""In the whole store, which makes 1 MiB. The oldest ones are deleted first."""

REPEAT_INTERVAL_S: Final = 30.0
"""A host writes one record at most so often, because a crash loop repeats itself."""

WRITE_INTERVAL_S: Final = 0.5
"""Between any two writes of a host. Hundreds of programs may fail at once."""


class Line(msgspec.Struct, frozen=True, array_like=True):
    wall: float
    text: str
    is_note: bool = False


class LastLines(Record, frozen=True, kw_only=True):
    """The end of the log of one instance or member, as it was after its newest failure."""

    node: str
    node_name: str
    slot: str
    epoch: int
    lines: tuple[Line, ...]


LAST_LINES_RECORDS: Final[Decoder[LastLines]] = Decoder(LastLines)


def lines_key(name: str, member: str = "") -> str:
    """Without a member, this is also the prefix of all keys of a program."""
    return f"{LAST_LINES}{name}/{member}"


def bounded(lines: Sequence[Line]) -> tuple[Line, ...]:
    """The newest lines that fit a record."""
    kept = []
    size = 0
    for line in reversed(lines[-LINES_MAX:]):
        text = line.text.encode()[:LINE_BYTES_MAX].decode(errors="ignore")
        short = line if text == line.text else replace(line, text=f"{text}…")
        size += len(encode(short))
        if size > BYTES_MAX:
            break
        kept.append(short)
    return tuple(reversed(kept))


class Ending(msgspec.Struct, frozen=True):
    """An end that may be a failure. `count` distinguishes those of a member in one instance.
    `is_clean`: it has exited with 0, which is a failure only for a service."""

    name: str
    slot: str
    epoch: int
    member: str = ""
    count: tuple[int, ...] = ()
    since_wall: float = 0.0
    is_clean: bool = False

    @property
    def key(self) -> str:
        return lines_key(self.name, self.member)


def endings(states: Iterable[InstanceState]) -> Iterator[Ending]:
    """The ends in a worker's report. Each one is equal in all reports that have it."""
    for state in states:
        instance = state.name, state.slot, state.epoch
        if state.phase is Phase.ENDED and not state.was_asked_to_stop:
            yield Ending(*instance, is_clean=not (state.code or state.why))
        for member in state.members:
            if member.restarts:
                yield Ending(*instance, member.name, (member.restarts,))
            if member.phase is MemberPhase.FAILED:
                yield Ending(*instance, member.name, (member.restarts, member.version))
        for each in state.candidates:
            if each.phase is MemberPhase.FAILED:
                yield Ending(*instance, Role.CANDIDATE.label(each.name), (each.version,))
        for run in state.runs:
            if (run.code or run.why) and not run.was_interrupted:
                yield Ending(*instance, run.name, (run.run,), run.began_wall)
