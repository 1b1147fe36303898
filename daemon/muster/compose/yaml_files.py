"""Reads YAML into dictionaries, lists, text and None.

Scalars stay text. PyYAML's own types are those of YAML 1.1, in which `22:22` is 1342 and `no` is
false, and Compose has others. So only its parser is used, which also lets us bound the aliases.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import yaml

from muster.compose.report import Report
from muster.compose.values import Plain
from muster_protocol.errors import UsageError

DEPTH_MAX: Final = 40
"""Compose's own keys are nested eight deep."""

NODE_COST: Final = 32
"""A node counts as so many characters."""

DOCUMENT_COST: Final = 16 * 1024
"""Merging a document copies a part of all earlier ones."""

NULLS: Final = ("", "~", "null", "Null", "NULL")
CORE_TAG: Final = "tag:yaml.org,2002:"


class Tagged(NamedTuple):
    """A value with `!reset` or `!override`: it drops the value of earlier files."""

    tag: str
    value: Any


class _Node(NamedTuple):
    """`size` and `height` are those with all aliases expanded."""

    value: Any
    size: int
    height: int = 0


def documents(path: str, report: Report) -> list[Any]:
    """The documents of a file. Errors: UsageError, with the line; TooLarge."""
    text = report.read(path)
    # Compose's parser is a port of libyaml. PyYAML's own one refuses some tabs that it takes.
    events = yaml.parse(text, Loader=getattr(yaml, "CBaseLoader", yaml.BaseLoader))
    try:
        return _Builder(path, events, report).documents()
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        what = ", ".join(filter(None, (error.context, error.problem)))
        raise UsageError(f"{path}:{line}: not valid YAML: {what}") from error
    except yaml.YAMLError as error:
        raise UsageError(f"{path}: not valid YAML: {str(error).splitlines()[0]}") from error


class _Builder:
    def __init__(self, path: str, events: Iterator[Any], report: Report) -> None:
        self._path = path
        self._events = events
        self._report = report
        self._anchors: dict[str, _Node] = {}

    def documents(self) -> list[Any]:
        found = []
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                self._report.spend(DOCUMENT_COST)
                found.append(self._node(next(self._events), 0).value)
        return found

    def _error(self, event: Any, what: str) -> UsageError:
        return UsageError(f"{self._path}:{event.start_mark.line + 1}: {what}")

    def _node(self, event: Any, depth: int) -> _Node:
        is_alias = isinstance(event, yaml.AliasEvent)
        if is_alias and event.anchor not in self._anchors:
            raise self._error(event, f"no complete anchor &{event.anchor} stands before its alias")
        if depth + (self._anchors[event.anchor].height if is_alias else 0) > DEPTH_MAX:
            raise self._error(event, f"it is nested more than {DEPTH_MAX} deep")
        if is_alias:
            self._report.spend(self._anchors[event.anchor].size)
            return self._anchors[event.anchor]
        self._report.spend(NODE_COST)
        if isinstance(event, yaml.ScalarEvent):
            node = _Node(self._scalar(event), NODE_COST + len(event.value))
        else:
            node = self._collection(event, depth)
        if event.tag in ("!reset", "!override"):
            node = node._replace(value=Tagged(event.tag, node.value))
        elif event.tag and event.tag.removeprefix(CORE_TAG) not in ("str", "seq", "map"):
            tag = event.tag.replace(CORE_TAG, "!!")
            raise self._error(event, f"the tag {tag} is not supported: use quotes if it is text")
        if event.anchor:
            self._anchors[event.anchor] = node
        return node

    def _scalar(self, event: Any) -> str | None:
        if re.search("[\ud800-\udfff]", event.value):
            raise self._error(event, "an escape stands for half of a character")
        if event.style or event.tag == f"{CORE_TAG}str":
            return str(event.value)
        return None if event.value in NULLS else Plain(event.value)

    def _collection(self, start: Any, depth: int) -> _Node:
        events = []
        nodes = []
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            events.append(event)
            nodes.append(self._node(event, depth + 1))
        values = [node.value for node in nodes]
        is_list = isinstance(start, yaml.SequenceStartEvent)
        return _Node(
            values if is_list else self._mapping(events[::2], values),
            NODE_COST + sum(node.size for node in nodes),
            1 + max((node.height for node in nodes), default=0),
        )

    def _mapping(self, key_events: list[Any], values: list[Any]) -> dict[str, Any]:
        """Its own keys win over merged ones, and an earlier merged mapping over a later one."""
        own: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        for event, key, value in zip(key_events, values[::2], values[1::2], strict=True):
            if not isinstance(key, str):
                raise self._error(event, "a key must be text")
            if key in own:
                raise self._error(event, f"the key {key} is there twice")
            own[str(key)] = value
            if key == "<<":
                for other in reversed(value if isinstance(value, list) else [value]):
                    if not isinstance(other, dict):
                        raise self._error(event, "<< takes a mapping, or a list of mappings")
                    merged |= other
        own.pop("<<", None)
        return merged | own
