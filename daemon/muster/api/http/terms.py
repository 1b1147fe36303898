"""The daemon's results call an instance a copy, for their released JSON. The API says instance."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from muster_protocol.control import programs as p

FIELDS: Final = {"copy": "instance", "copies": "instances"}

RESULTS: Final = frozenset(
    (p.ProgramsResult, p.ProgramRow, p.InstanceRow, p.RolloutRow, p.HostRow, p.ProgramLogItem)
)
"""The results that have these fields, or contain one that has."""


def renamed(value: Any) -> Any:
    """One of `RESULTS` as a dict with the API's names. Any other value stays as it is."""
    if type(value) not in RESULTS:
        return value
    return {
        FIELDS.get(name, name): [*map(renamed, item)] if isinstance(item, list) else renamed(item)
        for name, item in msgspec.structs.asdict(value).items()
    }


def renamed_schema(name: str, schema: dict[str, Any]) -> dict[str, Any]:
    """The JSON schema of the type with this name, as `renamed` returns its values."""
    if not any(name == result.__name__ for result in RESULTS):
        return schema
    description = schema["description"]
    for old, new in FIELDS.items():
        description = description.replace(f"`{old}`", f"`{new}`")
    return schema | {
        "description": description,
        "properties": {FIELDS.get(key, key): each for key, each in schema["properties"].items()},
        "required": [FIELDS.get(key, key) for key in schema["required"]],
    }
