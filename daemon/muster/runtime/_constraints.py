"""Applies pydantic's constraints and validators outside of models, as in `count: PositiveInt`.

msgspec builds a value from its annotation, but ignores the metadata of other libraries. So pydantic
validates the built value afterwards. An annotation without such metadata has no validator, and
does not import pydantic.

Earlier releases ignored this metadata, and their agents must keep running. So a constraint that
cannot be applied is logged, and never refused.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import logging
import sys
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Final, get_origin

import msgspec

from muster_protocol.agents import pydantic_models, values
from muster_protocol.agents.model_bytes import is_encoded_bytes
from muster_protocol.agents.type_hints import (
    cached_if_hashable,
    fields_of,
    is_field,
    is_model,
    is_pydantic_value,
    is_record,
    parts,
    takes_raw_input,
)

_DECODED: Final = "it would decode the value twice: use the plain type, or a pydantic model"
_WRONG_TYPE: Final = (TypeError, AttributeError)


class _Unconverted(msgspec.Struct, frozen=True, eq=False):
    """Marks a parameter whose validator also takes input that msgspec would refuse."""

    kind: Any
    needs_pydantic: bool = False
    """msgspec cannot build this type at all."""


def _is_constraint(part: Any) -> bool:
    if isinstance(part, type):
        return is_record(part) and hasattr(part, "__pydantic_fields__")
    if is_field(part):  # one with only a description changes nothing
        return bool(part.metadata) or not part.is_required()
    standard = sys.modules.get("annotated_types")
    return (
        type(part).__module__.startswith("pydantic.")  # its metadata has no public base class
        or isinstance(part, _Unconverted)
        or hasattr(type(part), "__get_pydantic_core_schema__")
        or bool(standard and isinstance(part, standard.BaseMetadata | standard.GroupedMetadata))
    )


def _outside_models(kind: Any) -> Iterable[Any]:
    return parts(kind, enters=lambda cls: not is_model(cls))


def _own_metadata(kind: Any) -> list[Any]:
    """The constraints in an annotation, without those in the fields of its classes."""
    own = parts(kind, enters=lambda cls: not (is_model(cls) or is_record(cls)))
    return [part for part in own if _is_constraint(part) and not isinstance(part, type)]


@functools.cache
def has_constraints(kind: Any) -> bool:
    return any(map(_is_constraint, _outside_models(kind)))


@functools.lru_cache
def _warn_once(name: str, reason: str) -> None:
    """Call this during an action, because an agent has no log while its code loads."""
    logging.getLogger("muster").warning("a constraint of %s is not checked: %s", name, reason)


def _decodes(metadata: Any) -> bool:
    """Whether it turns text into a value, as `Base64Bytes` does. That cannot be done twice."""
    pydantic = sys.modules["pydantic"]
    return isinstance(metadata, pydantic.EncodedBytes | pydantic.EncodedStr | pydantic.Json)


def _model_for(kind: Any) -> Any:
    """A pydantic model whose only field, `value`, has this annotation. Errors: TypeError."""
    try:
        import pydantic
    except ImportError:
        raise TypeError("install pydantic, or use msgspec.Meta") from None
    if not is_model(pydantic.BaseModel):
        raise TypeError("upgrade to pydantic 2, or use msgspec.Meta")
    config = pydantic.ConfigDict(arbitrary_types_allowed=True, populate_by_name=True)
    body = {"__annotations__": {"value": kind}, "model_config": config, "__module__": __name__}
    try:
        return type("Value", (pydantic.BaseModel,), body)
    except Exception as error:  # pydantic's errors have no common base class
        raise TypeError(" ".join(str(error).partition("\n\n")[0].split())) from error


def _needs_pydantic(kind: Any) -> bool:
    """Whether only pydantic can build this type, such as `list[HttpUrl]`. Errors: those of
    `values.check_annotations`, if neither library can."""
    try:
        values.check_annotations(kind)
    except (TypeError, NameError, RecursionError):
        found = [*parts(kind)]
        known = {id(part) for each in filter(is_pydantic_value, found) for part in parts(each)}
        if not known or not all(id(part) in known or _is_standard(part) for part in found):
            raise
        return True
    return False


def _is_standard(part: Any) -> bool:
    """Whether pydantic understands this part of an annotation without the help of msgspec."""
    if isinstance(part, type):
        return part.__module__ in ("builtins", "collections.abc", "typing", "datetime", "uuid")
    return not isinstance(part, msgspec.Meta)


def parameter(kind: Any, *default: Any) -> tuple[Any, Any]:
    """The annotation and the default of a parameter in the struct of its action. pydantic does not
    validate defaults, so an omitted argument with constraints stays `UNSET` until `validated` fills
    it in. Errors: TypeError if its values cannot be sent."""
    factory: Any = functools.partial(copy.deepcopy, *default) if default else msgspec.NODEFAULT
    if default and is_field(field := default[0]):
        kind = Annotated[kind, field]
        default = ()
        own_default = functools.partial(field.get_default, call_default_factory=True)
        factory = msgspec.NODEFAULT if field.is_required() else own_default
    plain = kind, msgspec.field(default_factory=factory)
    needs_pydantic = _needs_pydantic(kind)
    if not (metadata := _own_metadata(kind)) and not needs_pydantic:
        return plain
    try:
        model = _model_for(kind)
        if default:
            kind = Annotated[kind, sys.modules["pydantic"].Field(default=default[0])]
            model = _model_for(kind)
    except TypeError:
        if needs_pydantic:
            raise
        return plain  # `_Field` logs the reason
    if any(map(is_encoded_bytes, metadata)):  # msgspec decodes a text, and bytes must stay whole
        return plain
    if needs_pydantic or any(takes_raw_input(each) or _decodes(each) for each in metadata):
        kind = Annotated[Any, _Unconverted(kind, needs_pydantic)]
    return kind, msgspec.NODEFAULT if model.model_fields["value"].is_required() else msgspec.UNSET


class _Field:
    """Validates one field of a struct or a dataclass."""

    def __init__(self, name: str, kind: Any, default: Callable[[], Any]) -> None:
        marks = [each for each in _own_metadata(kind) if isinstance(each, _Unconverted)]
        self._name = name
        self._kind = marks[0].kind if marks else kind
        self._is_raw = bool(marks)
        self._needs_pydantic = any(mark.needs_pydantic for mark in marks)
        self.default = default
        self._metadata = _own_metadata(self._kind)
        self._runs_user_code = any(hasattr(each, "func") for each in self._metadata)
        inner = list(_outside_models(self._kind))
        self._has_records = any(map(has_constraints, filter(is_record, inner)))
        self._has_meta = any(isinstance(part, msgspec.Meta) for part in inner)
        self._why_unchecked = ""
        if any(is_record(get_origin(part)) and _own_metadata(part) for part in inner):
            self._why_unchecked = "it is a type argument: put it on the field, or use msgspec.Meta"
        try:
            self._model = _model_for(self._kind) if self._metadata or marks else None
        except TypeError as error:
            self._model = None
            self._why_unchecked = str(error)
        if self._model and not marks and any(map(_decodes, self._metadata)):
            self._model = None
            self._why_unchecked = _DECODED

    def validated(self, value: Any, place: str) -> Any:
        """Errors: ValidationError."""
        if self._why_unchecked:
            _warn_once(self._name, self._why_unchecked)
        if not self._is_raw or self._needs_pydantic or value is msgspec.UNSET:
            return self._apply(value, place)
        try:
            result = self._apply(value, place)
        except msgspec.ValidationError as error:
            try:  # pydantic cannot build a struct or an array from its plain form
                built = values.convert(value, self._kind)
            except msgspec.ValidationError:
                raise error from None
            return self._apply(built, place)
        if self._has_meta:
            values.convert(result, self._kind)
        return result

    def _apply(self, value: Any, place: str) -> Any:
        if self._has_records:
            value = validated(value, place)
        if self._model is None:
            return value
        given = {} if value is msgspec.UNSET or is_field(value) else {"value": value}
        if self._runs_user_code:  # it may change its input, which a plan or a retry needs again
            given = copy.deepcopy(given)
        try:
            return self._model.model_validate(given).value
        except Exception as error:  # a validator is the user's code
            if type(value) is type(default := self.default()) and value == default:
                return value
            # These errors mean a parser that has got a finished value, or a constraint that does
            # not fit its type, such as a length for a number.
            is_parsed = not self._is_raw and any(map(takes_raw_input, self._metadata))
            may_skip = (is_parsed or not self._runs_user_code) and not self._needs_pydantic
            if isinstance(error, _WRONG_TYPE) and may_skip:
                _warn_once(self._name, f"it cannot be applied to the type {type(value).__name__}")
                return value
            reason = pydantic_models.explained(error, place, skipped=1)
            raise msgspec.ValidationError(reason) from error


def _default_of(field: Any) -> Callable[[], Any]:
    return field.default_factory if callable(field.default_factory) else lambda: field.default


@functools.cache
def _fields(cls: Any) -> dict[str, _Field]:
    hints = fields_of(cls)
    is_struct = issubclass(cls, msgspec.Struct)
    declared = msgspec.structs.fields(cls) if is_struct else dataclasses.fields(cls)
    return {
        field.name: _Field(f"{cls.__name__}.{field.name}", hints[field.name], _default_of(field))
        for field in declared
        if any(map(_is_constraint, _outside_models(hints[field.name])))
    }


def defaults(params: Any) -> dict[str, Any]:
    """The defaults of an action's constrained parameters."""
    fields = _fields(params).items() if has_constraints(params) else ()
    optional = ((name, field) for name, field in fields if field.default() is msgspec.UNSET)
    filled = ((name, field.validated(msgspec.UNSET, name)) for name, field in optional)
    return {name: value for name, value in filled if value is not msgspec.UNSET}


def validated(value: Any, place: str = "") -> Any:
    """The value with all structs and dataclasses in it validated. The original stays unchanged.
    Errors: ValidationError."""
    cls: Any = type(value)
    if cls in (list, tuple, set, frozenset):
        return cls(validated(item, f"{place}.{at}") for at, item in enumerate(value))
    if isinstance(value, tuple) and hasattr(cls, "_make"):
        return cls._make(validated(tuple(value), place))
    if cls is dict:
        return {key: validated(item, f"{place}.{key}") for key, item in value.items()}
    if not (is_record(cls) and has_constraints(cls)):
        return value
    if _is_constraint(cls):
        return _validated_dataclass(value, place)
    result = copy.copy(value)
    is_struct = isinstance(value, msgspec.Struct)
    assign: Callable[..., None] = msgspec.structs.force_setattr if is_struct else object.__setattr__
    for name, field in _fields(cls).items():
        assign(result, name, field.validated(getattr(value, name), f"{place}.{name}".lstrip(".")))
    return result


@functools.cache
def _has_decoded_fields(cls: Any) -> bool:
    return any(map(_decodes, _outside_models(cls)))


def _validated_dataclass(value: Any, place: str) -> Any:
    """A pydantic dataclass validates in `__init__`, which msgspec does not call. A sender in Python
    has called it already, so the values are only checked, and omitted ones get their defaults."""
    if _has_decoded_fields(value.__class__):
        _warn_once(type(value).__name__, _DECODED)
        return value
    fields = value.__pydantic_fields__.items()
    given = {
        name: getattr(value, name)
        for name, field in fields
        if getattr(field, "init", None) is not False  # pydantic has it from 2.6 on
        and not is_field(getattr(value, name, field))
    }
    has_aliases = any(field.validation_alias for _, field in fields)
    by_name = {"by_name": True, "by_alias": False} if has_aliases else {}  # from pydantic 2.11 on
    validator = value.__pydantic_validator__
    try:
        result = validator.validate_python(copy.deepcopy(given), strict=False, **by_name)
    except _WRONG_TYPE:
        _warn_once(type(value).__name__, "pydantic cannot validate an instance of it again")
        return value
    except Exception as error:  # a validator is the user's code
        raise msgspec.ValidationError(pydantic_models.explained(error, place)) from error
    for name, item in given.items():
        object.__setattr__(result, name, validated(item, f"{place}.{name}"))
    return result


@cached_if_hashable
def _stored_field(kind: Any) -> _Field | None:
    if not any(map(_is_constraint, _outside_models(kind))):
        return None
    return _Field("the saved data", kind, lambda: msgspec.NODEFAULT)


def check_change(kind: Any, new: Any, stored: bytes | None, place: str) -> None:
    """Check a state or an entry before it is saved. If the stored one already violates a
    constraint, any change passes, so that the agent keeps working. Errors: ValidationError."""
    if (field := _stored_field(kind)) is None:
        return
    try:
        field.validated(new, place)
    except msgspec.ValidationError:
        if stored is not None:
            try:
                field.validated(msgspec.msgpack.decode(stored, type=kind), place)
            except msgspec.ValidationError:
                return
        raise
