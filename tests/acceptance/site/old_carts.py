"""The agents that fill the store. Their entries follow from their keys, which count in hex."""

import hashlib
import json
from pathlib import Path

ENTRIES = 8
ENTRY_BYTES = 2048
PER_MIB = 2**20 // (ENTRIES * ENTRY_BYTES)


def _keys(count: int) -> list[str]:
    return [f"{number:04x}" for number in range(count)]


def _entries(key: str) -> dict[str, str]:
    return {
        str(number): hashlib.shake_128(f"{key} {number}".encode()).hexdigest(ENTRY_BYTES // 2)
        for number in range(ENTRIES)
    }


def digest(key: str, count: int) -> str:
    """The answer of this agent's action `digest`, after `count` agents were imported."""
    entries = _entries(key) if int(key, 16) < count else {}
    return hashlib.sha256("".join(entries.values()).encode()).hexdigest()


def write(path: Path, count: int) -> None:
    """Write a file for `muster state import`."""
    with path.open("w") as file:
        for key in _keys(count):
            print(json.dumps({"key": key, "state": {}, "entries": _entries(key)}), file=file)


def differing(export: Path, count: int) -> list[str]:
    """The keys that this export lacks, or has with other entries."""
    with export.open() as file:
        right = {x["key"] for x in map(json.loads, file) if x.get("entries") == _entries(x["key"])}
    return [key for key in _keys(count) if key not in right]
