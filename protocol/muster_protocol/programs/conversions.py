"""The record of a conversion between the single ingress and the one on every host (`fronts`).

One request stores it, with the history and the secret files of the new declarations. It changes no
program. The leader does the rest (`scheduler.conversions`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.errors import UsageError
from muster_protocol.programs import fronts, ingress
from muster_protocol.programs.records import Program, Record
from muster_protocol.programs.rollouts import Failure
from muster_protocol.types import UInt

CONVERSIONS: Final = "\0conversions/"
CONVERSION: Final = CONVERSIONS + ingress.NAME

PARTS: Final = (ingress.NAME, ingress.FRONT, ingress.ADDRESS)
"""The names of the ingress's programs. Each can work only when those before it do."""


class Conversion(Record, frozen=True, kw_only=True):
    """The leader deletes it after a success. After a failure, it stays until a user changes the
    ingress, so that it can be shown."""

    wanted: dict[str, Program]
    """The declarations to put in force. Empty once the earlier ones are back."""
    earlier: dict[str, Program]
    """The declarations to restore after a failure."""
    numbers: dict[str, UInt]
    """The `numbers_of` the programs after the last step. If they differ, a user has intervened."""
    failed_part: str = ""
    failure: Failure | None = None


CONVERSION_RECORDS: Final[Decoder[Conversion]] = Decoder(Conversion)


def parts_of(programs: Mapping[str, Program]) -> dict[str, Program]:
    """Those of these programs that make up the ingress."""
    return {x: programs[x] for x in PARTS if x in programs and fronts.is_part(programs[x].task)}


def numbers_of(parts: Mapping[str, Program]) -> dict[str, int]:
    """The number of each declaration; 0 for a program that is stopped."""
    return {name: each.number if each.is_wanted else 0 for name, each in parts.items()}


def is_conversion(parts: Mapping[str, Program], wanted: Mapping[str, Program]) -> bool:
    """Whether these declarations add or drop `--everywhere`."""
    both = parts.get(ingress.NAME), wanted.get(ingress.NAME)
    return len({ingress.is_issuer(each.task) for each in both if each is not None}) == 2


def check_conversion(programs: Mapping[str, Program], wanted: Mapping[str, Program]) -> None:
    """Errors: UsageError unless these declarations convert the ingress among these programs."""
    parts = parts_of(programs)
    is_whole = is_conversion(parts, wanted) and parts_of(wanted).keys() == wanted.keys()
    if is_whole:
        has_issuer = ingress.is_issuer(wanted[ingress.NAME].task)
        is_whole = ingress.FRONT in wanted if has_issuer else len(wanted) == 1
    if not is_whole or any(name in programs and name not in parts for name in wanted):
        raise UsageError("these programs do not convert the ingress: use muster ingress enable")
