"""Writes the tables of `muster apply` as TOML."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from muster_protocol.text import toml_key, toml_value

LIST_WIDTH: Final = 80
"""A longer list gets a line for each item."""


def entries(table: Mapping[str, Any], path: str = "") -> Iterator[str]:
    """The statements below the header `[path]`. Lists of tables come last, as TOML requires."""
    nested = []
    for name, value in table.items():
        key = toml_key(name)
        if isinstance(value, dict):
            yield from (f"{key}.{line}" for line in entries(value))
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            for each in value:
                nested += ["", f"[[{path}.{key}]]", *entries(each, f"{path}.{key}")]
        elif isinstance(value, list) and len(value) > 1 and len(toml_value(value)) > LIST_WIDTH:
            items = "".join(f"    {toml_value(each)},\n" for each in value)
            yield f"{key} = [\n{items}]"
        elif path and name == "text":  # the content of a file keeps its lines
            lines = "\n".join(toml_value(line)[1:-1] for line in value.split("\n"))
            yield f'{key} = """\n{lines}"""'
        else:
            yield f"{key} = {toml_value(value)}"
    yield from nested
