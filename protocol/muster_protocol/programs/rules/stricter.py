"""Rules that earlier releases did not have.

A stored program may break one of them. It keeps running, and can still be changed and rolled back.
So these rules refuse only a fault that a declaration introduces.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Program
from muster_protocol.programs.rules.paths import CONTROL_CHARACTER
from muster_protocol.programs.rules.tasks import LEAVES_CONTAINER, starts_container

EMPTY_PART: Final = re.compile(r"[:/@]\Z|/[:@]|:[@-]|(?<![:/])//")
"""What an unset variable leaves in the name of an image, as in `shop:` or `shop:-alpine`."""


def check_no_new_fault(program: Program, *, before: Program | None = None) -> None:
    """Errors: UsageError if `program` has a fault that the stored program `before` has not."""
    tolerated = list(_faults(before)) if before is not None else []
    for fault in _faults(program):
        if fault not in tolerated:
            raise UsageError(fault)


def _faults(program: Program) -> Iterator[str]:
    for task in (program.task, *program.task.members):
        container = task.container
        if starts_container(task.command) and not (container and container.entrypoint):
            yield LEAVES_CONTAINER
        if container is not None and EMPTY_PART.search(container.image):
            yield f"a part of the `image` {container.image!r} is empty: is a variable not set?"
        for option, name in (("unit", task.unit), ("user", task.user)):
            if CONTROL_CHARACTER.search(name):
                yield f"the `{option}` {name!r} has a line break or another control character"
