"""Keeps the state of an awake agent equal to the one that a reload would give it.

Encoding forgets whatever the annotations do not say: a `Decimal` in `Any` comes back as a string,
and a list that stands in two places as two lists. So after each event, such parts are replaced by
their saved form, and one warning names the field.

All other objects stay, because an agent may keep references to them, as in an index. Rejected:
giving the agent the decoded state, which would silently drop its writes through such references.
A change that a `__post_init__` makes while decoding is only reported: it may repeat at each save.

A walk in Python would cost several times the encoding. So `_Shape` first compares whole levels with
built-in iterators, and `_Merge` walks only the parts that differ.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import logging
import math
import operator
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Set, Sized
from datetime import UTC, datetime, time
from itertools import chain, compress, repeat
from types import ModuleType
from typing import Any, Final

import msgspec

from muster.runtime import _model_states
from muster.runtime._arguments import copied
from muster_protocol.agents import offsets, values
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.agents.type_hints import is_model
from muster_protocol.base.wire.framing import ENCODING_ERRORS, check_depth, encode, encoded
from muster_protocol.errors import UsageError
from muster_protocol.limits import DEPTH_MAX

_FLAT: Final = frozenset((str, int, float, bool, bytes, type(None)))

CHUNK_ITEMS: Final = 128
"""`_Merge` skips equal runs of so many items. Their shapes cost as much as a walk of a few."""


@functools.cache
def _field_names(kind: Any) -> tuple[str, ...]:
    """The fields of a struct, a dataclass or a class of attrs; () for any other type."""
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    if hasattr(kind, "__attrs_attrs__"):
        names = (field.name for field in kind.__attrs_attrs__)
        return tuple(name for name in names if not name.startswith("_"))  # as the encoder does
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    return tuple(field.name for field in fields)


@functools.cache
def _reader(kind: Any) -> Callable[[Any], Iterable[Any]] | None:
    """The function that returns the parts of such a value, without keys; None if it has none."""
    names = _field_names(kind)
    if issubclass(kind, dict):
        return dict.values
    if issubclass(kind, list | tuple | set | frozenset):
        return iter
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple
    return (lambda value: [getattr(value, name, None) for name in names]) if names else None


@functools.cache
def _is_frozen(kind: Any) -> bool:
    """Whether such a container is replaced, and never changed."""
    if issubclass(kind, tuple | frozenset):
        return True
    if hasattr(kind, "__attrs_attrs__"):
        return kind.__hash__ not in (None, object.__hash__)
    options = getattr(kind, "__struct_config__", getattr(kind, "__dataclass_params__", None))
    return getattr(options, "frozen", False)


def _has_hook(kind: Any) -> bool:
    """Whether decoding such a record runs the program's code."""
    return hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")


def _are_equal(old: Any, new: Any) -> bool:
    try:
        return bool(old == new)
    except ArithmeticError:  # Decimal("sNaN")
        return False


def _are_saved_alike(old: Any, new: Any) -> bool:
    if _are_equal(old, new):
        return True
    for order in (None, "deterministic"):  # a set may have another order after decoding
        with contextlib.suppress(*ENCODING_ERRORS):
            first, second = (msgspec.msgpack.encode(each, order=order) for each in (old, new))
            if first == second or msgspec.msgpack.decode(first) == msgspec.msgpack.decode(second):
                return True
    return False


def _untyped_repr(value: Any) -> tuple[str, str]:
    """A sort key that the conversion keeps. Only a tie tells 1 from 1.0."""
    text = repr(msgspec.msgpack.decode(encode(value)))
    return re.sub(r"\.0\b", "", text), text


def _with_changes(value: Any, changes: Mapping[int, Any], *, in_place: bool) -> Any:
    """The container or record with these parts, by position. This runs none of its own code."""
    kind: Any = type(value)
    if isinstance(value, tuple):
        return tuple.__new__(kind, (changes.get(*each) for each in enumerate(value)))
    result = value if in_place else copy.copy(value)
    names = _field_names(kind)
    places = [*value] if isinstance(value, dict) else names
    assign: Callable[..., None] = object.__setattr__ if names else operator.setitem
    if isinstance(value, msgspec.Struct):
        assign = msgspec.structs.force_setattr
    for at, part in changes.items():
        assign(result, places[at] if places else at, part)
    return result


def _reachable(roots: Iterable[Any], ends: Set[int]) -> dict[int, Any]:
    """The containers in these values, by id, except for `ends` and what only they contain."""
    seen: dict[int, Any] = {}
    pending = [*roots]
    while pending:
        part = pending.pop()
        kind: Any = type(part)
        if not (id(part) in seen or id(part) in ends) and (read := _reader(kind)) is not None:
            seen[id(part)] = part
            if not _FLAT.issuperset(map(type, read(part))):
                pending += read(part)
    return seen


@functools.cache
def _constants_of(module: ModuleType) -> dict[int, Any]:
    """Those of an imported module. It may hold much data, so it is searched only once."""
    return _reachable(vars(module).values(), set())


class _Owner:
    """Decides whether a container may be converted in place. Then a reference to it stays valid,
    as in an index of the agent. But a constant of the program must not change."""

    def __init__(self, agent: Any, known: Set[int], attributes: Mapping[str, Any]) -> None:
        """`known`: the ids of the containers that were in the state before this event.
        `attributes`: the agent's attributes then."""
        self._agent = agent
        self._known = known
        self._before = attributes

    def may_change(self, value: Any, *, loses: bool) -> bool:
        """`loses`: the conversion does more than to turn an int into a float."""
        kind: Any = type(value)
        if _is_frozen(kind):
            return False
        is_record = bool(_field_names(kind))
        if id(value) in self._known or (is_record and not loses):
            return True
        # A dict or a list in an older attribute is more often a setting than part of an index.
        kept = self._in_new_attributes if loses and not is_record else self._in_attributes
        return id(value) in kept and not any(id(value) in each for each in self._constants)

    @functools.cached_property
    def _in_new_attributes(self) -> dict[int, Any]:
        attributes = vars(self._agent).items()
        new = [value for name, value in attributes if self._before.get(name) is not value]
        return _reachable(new, {id(self._agent.state), *self._known})

    @functools.cached_property
    def _in_attributes(self) -> dict[int, Any]:
        return _reachable(vars(self._agent).values(), {id(self._agent.state), *self._known})

    @functools.cached_property
    def _constants(self) -> list[dict[int, Any]]:
        kind = type(self._agent)
        own = [*filter(None, (sys.modules.get(each.__module__) for each in kind.__mro__))]
        named = [value for module in own for value in vars(module).values()]
        imported = {each for each in named if isinstance(each, ModuleType)}
        named += (value for each in kind.__mro__ for value in vars(each).values())
        return [_reachable(named, set()), *map(_constants_of, imported)]


class _Shape:
    """The properties of a value that `==` and the encoder overlook: exact types, time zones, and
    objects that stand in several places. The value must not contain itself."""

    def __init__(self, value: Any) -> None:
        self.levels: list[list[type]] = []
        self.zones: list[Any] = []
        """Those of its datetimes, if any is not UTC; and their `fold`, if any has one."""
        self._mutable: list[Any] = []
        """Held, so that no new object gets one of their ids."""
        level = [value]
        while level:
            level = self._below(level)
        self.ids = set(map(id, self._mutable))
        """Those of its mutable containers."""
        self.repeats = len(self._mutable) - len(self.ids)
        is_flat = len(self.levels) == 2 and _FLAT.issuperset(self.levels[1])
        self._flat_kinds = self.levels[1] if is_flat else None

    def _below(self, level: list[Any]) -> list[Any]:
        kinds = [*map(type, level)]
        self.levels.append(kinds)
        if _FLAT.issuperset(kinds):
            return []
        below: list[Any] = []
        distinct = set(kinds)
        for kind in sorted(distinct - _FLAT, key=kinds.index):
            read = _reader(kind)
            if read is None and kind not in (datetime, time):
                continue
            is_kind = map(operator.is_, kinds, repeat(kind))
            group = level if len(distinct) == 1 else [*compress(level, is_kind)]
            if read is None:
                self._note_zones(group)
                continue
            if not _is_frozen(kind):
                self._mutable += group
            if read is dict.values:
                below += chain.from_iterable(group)
            below += chain.from_iterable(map(read, group))
        return below

    def _note_zones(self, times: list[Any]) -> None:
        zones = [*map(operator.attrgetter("tzinfo"), times)]
        if zones.count(None) + zones.count(UTC) < len(zones):
            self.zones += zones
            self.zones += map(operator.methodcaller("tzname"), times)
        if any(folds := [*map(operator.attrgetter("fold"), times)]):
            self.zones += folds

    def matches(self, other: _Shape) -> bool:
        return (self.levels, self.zones, self.repeats) == (other.levels, other.zones, other.repeats)

    def is_flat_like(self, state: msgspec.Struct) -> bool:
        """Whether a state has only flat fields, of the types in this shape. Many states do."""
        return [*map(type, msgspec.structs.astuple(state))] == self._flat_kinds


class _Merge:
    """Makes a value equal to its saved form, and keeps as many of its objects as possible."""

    def __init__(self, owner: _Owner | None = None, *, may_skip: bool = False) -> None:
        """Without an `owner`, nothing is changed in place. `may_skip`: all parts support `==`, and
        none stands in two places."""
        self.losses: list[tuple[str, str]] = []
        """Each field that has lost something, with a description."""
        self._owner = owner
        self._may_skip = may_skip
        self._saved_as: dict[int, Any] = {}

    def merged(self, old: Any, new: Any, field: str) -> Any:
        """Returns `old`, perhaps changed, or its saved form `new`."""
        kind: Any = type(old)
        if type(old) is not type(new):
            if (kind, type(new)) != (int, float):
                self._lose(field, f"the type {kind.__name__} is saved as {type(new).__name__}")
            return self._refilled(old, new, field)
        if kind in (datetime, time):
            return self._merged_time(old, new, field)
        if _reader(kind) is None:
            return old
        if not _is_frozen(kind) and self._saved_as.setdefault(id(old), new) is not new:
            self._lose(field, f"one {kind.__name__} in two places is saved as two copies")
            return new
        return self._merged_container(old, new, field)

    def _merged_time(self, old: Any, new: Any, field: str) -> Any:
        if (old.tzinfo, old.tzname(), old.fold) == (new.tzinfo, new.tzname(), new.fold):
            return old
        has_rules = old.tzinfo is not None and old.tzinfo.utcoffset(None) is None
        if old.utcoffset() != new.utcoffset() or has_rules:
            self._lose(field, f"the time zone {old.tzinfo} is saved as {new.tzinfo}")
        return new

    def _merged_container(self, old: Any, new: Any, field: str) -> Any:
        kind: Any = type(old)
        names = _field_names(kind)
        if isinstance(old, Sized) and not names and len(old) != len(new):
            self._lose(field, f"{len(old)} items are saved as {len(new)}")
            return new
        if isinstance(old, dict | set | frozenset):
            keys = [*old], [*new]
            if not isinstance(old, dict):
                keys = sorted(old, key=repr), sorted(new, key=repr)
                if _Shape(keys[0]).ids - {id(keys[0])}:  # a wrong pair would change an item
                    keys = sorted(old, key=_untyped_repr), sorted(new, key=_untyped_repr)
                    if not all(map(_are_saved_alike, *keys)):
                        self._lose(field, "the items of a set are saved as copies")
                        return new
            losses = len(self.losses)
            if self._changes(*keys, field):
                new = self._refilled(old, new, field)
                if isinstance(old, dict) and self._may_change(old, losses):
                    old.clear()
                    old.update(new)
                    return old
                return new
        if isinstance(old, set | frozenset):
            return old
        read = _reader(kind)
        assert read is not None, "it is a container"
        olds, news = [*read(old)], [*read(new)]
        for at, name in enumerate(names if _has_hook(kind) else ()):
            if not _are_saved_alike(olds[at], news[at]):
                self._lose(f"{field}.{name}", "a `__post_init__` changes the value at each reload")
                olds[at] = news[at] = None
        losses = len(self.losses)
        if not (changes := self._changes(olds, news, field, names)):
            return old
        return _with_changes(old, changes, in_place=self._may_change(old, losses))

    def _may_change(self, old: Any, losses_before: int) -> bool:
        loses = len(self.losses) > losses_before
        return self._owner is not None and self._owner.may_change(old, loses=loses)

    def _refilled(self, old: Any, new: Any, field: str) -> Any:
        """`new`, with the objects of `old` as its items if both are dicts, or both sequences."""
        if isinstance(old, dict) and type(new) is dict:
            # A subclass may iterate in another order than the encoder does.
            if old.keys() == new.keys():
                olds = [old[key] for key in new]
            elif [*old] == [*dict.keys(old)]:
                olds = [*old.values()]
            else:
                return new
            news = [*new.values()]
        elif isinstance(old, list | tuple) and type(new) in (list, tuple):
            olds, news = [*old], [*new]
        else:
            return new
        if len(olds) != len(news):
            return new
        items = dict(enumerate(olds)) | self._changes(olds, news, field)
        return _with_changes(new, items, in_place=True)

    def _changes(
        self, olds: list[Any], news: list[Any], field: str, names: tuple[str, ...] = ()
    ) -> dict[int, Any]:
        """The parts that must be replaced, by position. `names`: those of a record's fields."""
        changes = {}
        may_skip = len(olds) > CHUNK_ITEMS and self._may_skip
        for start in range(0, len(olds), CHUNK_ITEMS):
            old, new = olds[start : start + CHUNK_ITEMS], news[start : start + CHUNK_ITEMS]
            if may_skip and _Shape(old).matches(_Shape(new)) and _are_equal(old, new):
                continue
            for at, pair in enumerate(zip(old, new, strict=True), start):
                part = self.merged(*pair, f"{field}.{names[at]}" if names else field)
                if part is not pair[0]:
                    changes[at] = part
        return changes

    def _lose(self, field: str, loss: str) -> None:
        self.losses.append((field, loss))


def _warn(kind: type, losses: Iterable[tuple[str, str]]) -> None:
    """Log each field of this type once in the life of the process."""
    warned = _warned_fields(kind)
    for field, loss in losses:
        if field not in warned:
            warned.add(field)
            hint = 'see "The saved form" in docs/reference/agent-details.md'
            logging.getLogger("muster").warning("in %s, %s: %s", field, loss, hint)


@functools.cache
def _warned_fields(_kind: type) -> set[str]:
    return set()


def saved_arguments(agent: Any, action: str, params: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a planned action as a reload gives them. So they share no object with the
    state either. Errors: CannotEncode."""
    given = dict(params)
    if _FLAT.issuperset(map(type, given.values())):
        return given
    place = f"the plan of {action}"
    try:
        declared = agent.action(action)
        typed = declared.validate(given, allow_unknown=True)
    except UsageError:  # running it reports that
        return dict(values.as_sent(given, place))
    saved: dict[str, Any] = values.as_sent(offsets.as_text(given, declared.params), place)
    try:
        reloaded = declared.validate(saved, allow_unknown=True)
    except UsageError as error:  # earlier releases pass on a struct with a wrong field
        _warn(declared.params, [(place, f"an argument cannot be reloaded ({error})")])
        return dict(values.plain(given, place))
    merge = _Merge()
    merge.merged(typed, reloaded, action)
    _warn(declared.params, [(f"the plan of {field}", loss) for field, loss in merge.losses])
    return saved


def encode_state(state: Any) -> bytes:
    """Encode a state that has its saved form already."""
    if not isinstance(state, msgspec.Struct) and is_model(type(state)):
        return _model_states.encode(state)
    return encode(offsets.as_text(state, type(state)))


def decode_state(data: bytes, kind: Any) -> Any:
    """Errors: ValidationError."""
    if not issubclass(kind, msgspec.Struct) and is_model(kind):
        return _model_states.convert(msgspec.msgpack.decode(data), kind)
    return msgspec.msgpack.decode(data, type=kind)


def convert_state(raw: Any, kind: Any, *, from_attributes: bool = False) -> Any:
    """A state from its fields. Errors: ValidationError."""
    if is_model(kind):
        return _model_states.convert(raw, kind)
    state = msgspec.convert(raw, kind, from_attributes=from_attributes)
    return copied(state) if _has_shared_default(kind) else state


@functools.lru_cache
def _has_shared_default(kind: Any) -> bool:
    """msgspec gives all instances the same frozen struct or tuple, which may hold a list."""
    nodes = values.walk([msgspec.inspect.type_info(kind)])
    defaults = (node.default for node in nodes if isinstance(node, msgspec.inspect.Field))
    return any(copied(each) is not each for each in defaults if each is not msgspec.NODEFAULT)


def copy_of(state: Any) -> Any:
    """An independent copy of such a state, or of a part of it."""
    return decode_state(encode_state(state), type(state))


def with_rebuilt_sets(value: Any) -> Any:
    """The value with sets whose order follows from their elements alone. Otherwise it also depends
    on the order in which they were added, and on those that were removed. Containers may change in
    place."""
    kind: Any = type(value)
    if kind in (set, frozenset):
        return kind(sorted(value, key=hash))
    if is_model(kind):
        with_rebuilt_sets(vars(value))
        return value
    read = _reader(kind)
    if read is None or _FLAT.issuperset(map(type, read(value))):
        return value
    parts = ((at, part, with_rebuilt_sets(part)) for at, part in enumerate(read(value)))
    changes = {at: new for at, part, new in parts if new is not part}
    return _with_changes(value, changes, in_place=True) if changes else value


class SavedForm:
    """Gives the state of one agent its saved form."""

    def __init__(self, attributes: Mapping[str, Any] | None = None) -> None:
        """`attributes`: those of the agent before its next event."""
        self._plain = b""
        self._shape = _Shape(None)
        self._saved = b""
        """The last result of `settle`, for a state with this plain encoding and this shape."""
        self._attributes = dict(attributes or {})

    def settle(self, agent: Any, bytes_max: float = math.inf) -> bytes:
        """Change the agent's state into its saved form, and return that, encoded. Offsets are kept
        only within `bytes_max`. Errors: CannotEncode, ValidationError, and any of the state's own
        code."""
        state = agent.state
        if not isinstance(state, msgspec.Struct):
            return self._settle_model(agent)
        attributes = self._attributes
        self._attributes = vars(agent) | {"own_saved_form": None}  # that would be a cycle
        try:
            plain = encode(state)
        except ENCODING_ERRORS:
            plain = encoded(state, "the state")  # its error names the place
        shape = self._shape
        if not (id(state) in shape.ids and shape.is_flat_like(state)):
            shape = _Shape(state)
        if plain == self._plain and shape.matches(self._shape) and len(self._saved) <= bytes_max:
            self._shape = shape  # an equal container may have replaced an older one
            return self._saved
        if len(shape.levels) > DEPTH_MAX:
            check_depth(state, "the state")
        saved = encode_state(state) if shape.zones else plain
        if len(saved) > bytes_max:
            saved = plain
        reloaded = msgspec.msgpack.decode(saved, type=type(state))
        has_shape = shape.is_flat_like(reloaded) or shape.matches(_Shape(reloaded))
        if not (has_shape and _are_equal(state, reloaded)):
            merge = _Merge(_Owner(agent, self._shape.ids, attributes), may_skip=not shape.repeats)
            agent.state = merge.merged(state, reloaded, "state")
            _warn(type(state), merge.losses)
            shape = _Shape(agent.state)
            plain = encode(agent.state)
            merged = encode_state(agent.state) if shape.zones else plain
            saved = merged if len(merged) <= bytes_max else saved  # 0.0 is longer than 0
        self._plain, self._shape, self._saved = plain, shape, saved
        return saved

    def _settle_model(self, agent: Any) -> bytes:
        if (plain := encode_state(agent.state)) != self._saved:
            reloaded = decode_state(plain, type(agent.state))
            if not _are_equal(agent.state, reloaded):
                agent.state = reloaded
            self._saved = encode_state(agent.state)
        return self._saved

    def settle_if_valid(self, agent: Any) -> bytes:
        """As `settle`, but a state that does not fit its type stays as it is. An agent may begin
        with such defaults, and correct them in its first change."""
        try:
            return self.settle(agent, STATE_BYTES_MAX)
        except msgspec.ValidationError:
            if not isinstance(agent.state, msgspec.Struct):
                return encode_state(agent.state)
            self._saved = self._plain = encode(agent.state)
            self._shape = _Shape(agent.state)
            return self._saved
