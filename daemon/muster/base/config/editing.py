"""Changes single keys of a TOML file. All other lines, and all comments, stay as they are."""

from __future__ import annotations

import contextlib
import os
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from muster.base.atomic_files import replacing
from muster.base.config.text_files import comments_of, header_of, statements_of
from muster_protocol.errors import UsageError
from muster_protocol.text import toml_key, toml_value

KeyPath = tuple[str, ...]


class _Statement(NamedTuple):
    """`path`: that of its key, or of the table that it begins; empty for a line without either."""

    text: str
    table: KeyPath
    path: KeyPath

    @property
    def is_header(self) -> bool:
        return bool(self.path) and self.path == self.table


def with_key(text: str, path: KeyPath, value: Any) -> str:
    """`text`, which is valid TOML, with this value. None removes the key or the table.

    Errors: UsageError if the file has a table above that key in another form than a section.
    """
    is_crlf = "\r\n" in text
    text = text.replace("\r\n", "\n")
    statements = list(_parsed(text if text.endswith("\n") or not text else f"{text}\n"))
    old = [at for at, each in enumerate(statements) if each.path[: len(path)] == path]
    lines = [each.text for each in statements]
    for at in old:
        lines[at] = "".join(f"{comment}\n" for comment in comments_of(lines[at]))
    if value is not None:
        _insert(lines, statements, old, path, value)
    new = "".join(lines)
    with contextlib.suppress(tomllib.TOMLDecodeError):
        if _pruned(tomllib.loads(new)) == _pruned(_changed(tomllib.loads(text), path, value)):
            return new.replace("\n", "\r\n") if is_crlf else new
    raise UsageError(f"cannot change {'.'.join(path)}: write [{'.'.join(path[:-1])}] as a section")


def _insert(
    lines: list[str], statements: list[_Statement], old: list[int], path: KeyPath, value: Any
) -> None:
    """In the place of the old value, or else after the last key of its table."""
    parent = path[:-1]
    own = [at for at in old if len(statements[at].table) < len(path)]
    beside = [at for at, each in enumerate(statements) if _is_beside(each, parent)]
    if own or beside:
        at = own[0] if own else beside[-1]
        line = _line(path[len(statements[at].table) :], value)
        if own and statements[at].text.count("\n") == 1 and lines[at]:
            lines[at] = f"{line[:-1]}  {lines[at]}"  # its comment stays at the end
        else:
            lines[at] += line
    elif not parent:
        first = next((at for at, each in enumerate(statements) if each.is_header), len(lines))
        lines.insert(first, f"{_line(path, value)}\n")
    else:
        gap = "\n" if "".join(lines).strip() and not "".join(lines).endswith("\n\n") else ""
        lines.append(f"{gap}[{'.'.join(map(toml_key, parent))}]\n{_line(path[-1:], value)}")


def _is_beside(statement: _Statement, parent: KeyPath) -> bool:
    is_below = bool(statement.path) and statement.path[: len(parent)] == parent
    return is_below and len(statement.table) <= len(parent)


def _line(path: KeyPath, value: Any) -> str:
    return f"{'.'.join(map(toml_key, path))} = {inline(value)}\n"


def inline(value: Any) -> str:
    """Any value as one line of TOML."""
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{toml_key(key)} = {inline(each)}" for key, each in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(inline, value))}]"
    return toml_value(value) if isinstance(value, str | bool) else str(value)


def _parsed(text: str) -> Iterator[_Statement]:
    table: KeyPath = ()
    for statement in statements_of(text):
        parsed = tomllib.loads(statement)
        if statement.lstrip().startswith("["):
            table = header_of(parsed)
            yield _Statement(statement, table, table)
        else:
            yield _Statement(statement, table, (*table, *_key_of(statement)) if parsed else ())


def _key_of(statement: str) -> KeyPath:
    """A quoted key may contain `=`, so tomllib judges each place where it may end."""
    for end in (at for at, character in enumerate(statement) if character == "="):
        with contextlib.suppress(tomllib.TOMLDecodeError):
            return header_of(tomllib.loads(f"[{statement[:end]}]"))
    raise AssertionError("each statement has a key")


def _changed(tables: dict[str, Any], path: KeyPath, value: Any) -> dict[str, Any]:
    name, *rest = path
    if not rest:
        parsed = {} if value is None else tomllib.loads(_line(path, value))
        return {key: each for key, each in tables.items() if key != name} | parsed
    below = tables.get(name)
    return tables | {name: _changed(below if isinstance(below, dict) else {}, path[1:], value)}


def _pruned(tables: dict[str, Any]) -> dict[str, Any]:
    """Without its empty tables, which a removal may leave or not."""
    inner = {key: _pruned(each) if isinstance(each, dict) else each for key, each in tables.items()}
    return {key: each for key, each in inner.items() if each != {}}


def replacing_config(file: Path) -> contextlib.AbstractContextManager[BinaryIO]:
    """Replace a configuration file, so that those who could read it still can."""
    if not file.exists():
        return replacing(file, mode=0o644)
    status = file.stat()
    owner = None if os.geteuid() else (status.st_uid, status.st_gid)
    return replacing(file, mode=status.st_mode, owner=owner)
