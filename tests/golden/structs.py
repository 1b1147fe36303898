"""Describe how each struct and enum of the source is encoded, one on each line.

`structs.txt` holds these lines, and `test_structs.py` compares them with the code. Before a
release, and only while that test passes, write the file again to add what is new:

    .venv/bin/python tests/golden/structs.py >tests/golden/structs.txt

A line has the name of the class, its form with the tag, and the fields under their encoded names.
A field with a default ends with `=`, and with the default if that is a plain value:

    Ack array:2 | sequence | boot='' | uptime_ms=0

The list includes values that are never encoded today, because nothing in a class says whether it
is. You may edit the line of such a value. If you rename a class, rename it in the file, too.
The same goes for a field of an array, where only the position is encoded.
"""

from __future__ import annotations

import enum
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec

ROOT = Path(__file__).parents[2]
SEPARATOR = " | "


def classes() -> Iterator[type]:
    for tree in (ROOT / "daemon", ROOT / "protocol"):
        for path in tree.rglob("*.py"):
            # Some other modules start a program when they are imported.
            if re.search(r"^class \w+\(", path.read_text(), re.MULTILINE):
                name = ".".join(path.relative_to(tree).with_suffix("").parts)
                for value in vars(importlib.import_module(name)).values():
                    is_own = isinstance(value, type) and value.__module__ == name
                    if is_own and issubclass(value, msgspec.Struct | enum.Enum):
                        yield value


def describe(kind: type) -> str:
    if issubclass(kind, enum.Enum):
        members = (f"{member.name}={member.value!r}" for member in kind)
        return SEPARATOR.join([f"{kind.__name__} enum", *members])
    config = kind.__struct_config__
    form = "array" if config.array_like else "map"
    if config.tag is not None:
        form += f":{config.tag}" if config.array_like else f":{config.tag_field}={config.tag}"
    names = kind.__struct_encode_fields__
    defaults = dict(zip(names[::-1], kind.__struct_defaults__[::-1], strict=False))
    fields = (_field(name, defaults.get(name, msgspec.NODEFAULT)) for name in names)
    return SEPARATOR.join([f"{kind.__name__} {form}", *fields])


def _field(name: str, default: object) -> str:
    if default is msgspec.NODEFAULT:
        return name
    if isinstance(default, enum.Enum):
        default = default.value
    is_plain = isinstance(default, int | float | str | bytes | None)
    return f"{name}={default!r}" if is_plain else f"{name}="


def is_compatible(pinned: str, today: str) -> bool:
    """Whether the class only has new fields with defaults, which an array has at its end."""
    head, *old = pinned.split(SEPARATOR)
    present_head, *new = today.split(SEPARATOR)
    keeps_all = new[: len(old)] == old if " array" in head else set(old) <= set(new)
    return head == present_head and keeps_all and all("=" in each for each in {*new} - {*old})


if __name__ == "__main__":
    print(*sorted(set(map(describe, classes()))), sep="\n")
