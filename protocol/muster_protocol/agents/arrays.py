"""numpy arrays and scalars, to and from plain values.

    {"type": "muster.array", "dtype": "float32", "shape": [2, 3], "data": b"..."}

`data` is little-endian, row by row. Only numbers and booleans are taken, so nothing is unpickled.
`type` tells an array from a user's own mapping, when a reply is printed as JSON.

This module never imports numpy: a process that has an array, or an annotation of one, has done so.
"""

from __future__ import annotations

import math
import struct
import sys
import typing
from types import UnionType
from typing import Annotated, Any, Final

import msgspec

from muster_protocol.base.wire.framing import Unsendable

TAG: Final = "muster.array"

FORMATS: Final = {
    "bool": "?",
    "int8": "b", "int16": "h", "int32": "i", "int64": "q",
    "uint8": "B", "uint16": "H", "uint32": "I", "uint64": "Q",
    "float16": "e", "float32": "f", "float64": "d",
    "complex64": "ff", "complex128": "dd",
}  # fmt: skip
"""The dtypes that are the same on every host, with one element's format for `struct`."""

DIMENSIONS_MAX: Final = 64
"""numpy's own limit."""

EMPTY_LISTS_MAX: Final = 65_536
"""An array of shape (10**9, 0) has no bytes, but would fill the memory as nested lists."""

IN_PLACE_BYTES_MIN: Final = 16 * 1024**2
"""A smaller array gets its own memory, so that it does not keep a large blob alive."""

_SOURCES: Final = {"b": "b", "i": "iu", "u": "iu", "f": "iuf", "c": "iuf"}
"""For each `dtype.kind`, the kinds of plain values that it takes."""


class _Packed(msgspec.Struct, frozen=True, tag=TAG, forbid_unknown_fields=True):
    dtype: str
    shape: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=DIMENSIONS_MAX)
    ]
    data: memoryview

    def __post_init__(self) -> None:
        if self.dtype not in FORMATS:
            raise ValueError(f"an array cannot have the dtype {self.dtype!r}")
        size = math.prod(self.shape) * struct.calcsize(f"<{FORMATS[self.dtype]}")
        if size != len(self.data):
            raise ValueError(f"this shape and dtype need {size} bytes, got {len(self.data)}")


# Analyse it before threads can race to do so: see `muster.client._decoding`.
msgspec.msgpack.Decoder(_Packed)


def is_array(kind: Any) -> bool:
    """Whether this class or annotation is that of an array."""
    return _inherits(kind, "ndarray")


def is_scalar(kind: Any) -> bool:
    """Whether this class or annotation is that of a numpy scalar."""
    return _inherits(kind, "generic")


def _inherits(kind: Any, name: str) -> bool:
    cls = typing.get_origin(kind) or kind
    return isinstance(cls, type) and issubclass(cls, getattr(sys.modules.get("numpy"), name, ()))


def check_annotation(kind: Any) -> None:
    """Errors: TypeError if no array or scalar of this type can be sent."""
    cls = typing.get_origin(kind) or kind
    if is_array(cls) and cls is not sys.modules["numpy"].ndarray:
        raise TypeError(f"muster cannot send a {cls.__name__}: use a plain ndarray")
    if not _dtypes(kind):
        what = "numbers" if is_array(cls) else "real numbers"
        raise TypeError(f"muster sends numpy's {what} and booleans, but not {_expected(kind)}")


def pack(array: Any) -> dict[str, Any]:
    """The plain form, which may share the array's memory. Errors: Unsendable."""
    numpy = sys.modules["numpy"]
    if type(array) not in (numpy.ndarray, numpy.memmap):  # a mask or a unit would get lost
        raise Unsendable(f"a {type(array).__name__} (only a plain ndarray can be sent)")
    if array.dtype.name not in FORMATS:
        raise Unsendable(f"an array of {array.dtype} (only numbers and booleans: use tolist)")
    ordered = numpy.ascontiguousarray(array, array.dtype.newbyteorder("<"))
    data = ordered.reshape(-1).view("uint8").data
    return {"type": TAG, "dtype": array.dtype.name, "shape": array.shape, "data": data}


def copied(data: memoryview) -> memoryview:
    """A copy of an array's bytes. numpy asks for huge pages, so it is faster than `bytes`."""
    return memoryview(sys.modules["numpy"].frombuffer(data, "uint8").copy())


def pack_scalar(scalar: Any) -> Any:
    """The Python value of a scalar. Errors: Unsendable."""
    value = scalar.item()
    if scalar.dtype.kind not in "biufUS" or is_scalar(type(value)):
        raise Unsendable(f"a numpy.{type(scalar).__name__}")
    return value


def unpack(kind: Any, value: Any) -> Any:
    """An array of the annotated type, from its plain form or from nested lists. It is writable.
    Errors: ValueError."""
    numpy = sys.modules["numpy"]
    if isinstance(value, dict):
        try:
            packed = msgspec.convert(value, _Packed)
        except msgspec.ValidationError as error:
            raise ValueError(f"Malformed array: {str(error).replace(' - at ', ' at ')}") from None
        flat = numpy.frombuffer(packed.data, numpy.dtype(packed.dtype).newbyteorder("<"))
        is_copied = packed.data.readonly or flat.nbytes < IN_PLACE_BYTES_MIN
        value = flat.reshape(packed.shape).astype(packed.dtype, copy=is_copied)
    elif not isinstance(value, numpy.ndarray):
        return _from_numbers(kind, value)
    if value.dtype.name not in _dtypes(kind):
        got = f"got one of {value.dtype.name} (its sender needs astype)"
        raise ValueError(f"Expected an array of {_expected(kind)}, {got}")
    return value


def unpack_scalar(kind: Any, value: Any) -> Any:
    """A scalar of the annotated type. Errors: ValueError."""
    if not (isinstance(value, int | float) or is_scalar(type(value))):
        raise ValueError(f"Expected `{_expected(kind)}`, got `{type(value).__name__}`")
    return _from_numbers(kind, value)[()]


def _from_numbers(kind: Any, value: Any) -> Any:
    """Floats are rounded to the dtype. Any other change of a number is an error."""
    numpy = sys.modules["numpy"]
    try:
        cells = numpy.array(value, dtype=object)
    except ValueError:
        cells = numpy.array(None)
    kinds = {numpy.dtype(cls).kind for cls in dict.fromkeys(map(type, cells.reshape(-1)))}
    if not kinds <= set("biuf"):
        raise ValueError("Expected an array, or nested lists of numbers with rows of equal length")
    allowed = _dtypes(kind)
    for name in ("int64", "float64", *reversed(allowed)):
        if name in allowed and kinds <= set(_SOURCES[numpy.dtype(name).kind]):
            return _cast(cells, name)
    given = "booleans" if "b" in kinds else "floats" if "f" in kinds else "integers"
    raise ValueError(f"Expected values of {_expected(kind)}, got {given}")


def _cast(cells: Any, dtype: str) -> Any:
    numpy = sys.modules["numpy"]
    out_of_range = ValueError(f"A number is out of range for {dtype}")
    if cells.size and numpy.dtype(dtype).kind in "iu":  # numpy 1 would wrap it around
        bounds = numpy.iinfo(dtype)
        if cells.min() < bounds.min or cells.max() > bounds.max:
            raise out_of_range
    try:
        with numpy.errstate(over="raise"):
            return cells.astype(dtype)
    except ArithmeticError:
        raise out_of_range from None


def _elements(kind: Any) -> tuple[type, ...]:
    """The scalar classes that an annotation allows, such as `numpy.floating`."""
    element = kind
    if is_array(kind):  # ndarray[shape, dtype[element]]
        dtype = next(iter(typing.get_args(kind)[1:]), Any)
        element = next(iter(typing.get_args(dtype)), Any)
    is_union = typing.get_origin(element) in (typing.Union, UnionType)
    members = typing.get_args(element) if is_union else (element,)
    classes = tuple(typing.get_origin(member) or member for member in members)
    is_open = any(cls is Any or not isinstance(cls, type) for cls in classes)
    return (sys.modules["numpy"].generic,) if is_open else classes


def _dtypes(kind: Any) -> list[str]:
    """The dtypes that an annotation allows. MessagePack has no complex scalar."""
    numpy = sys.modules["numpy"]
    classes = tuple(cls if is_scalar(cls) else numpy.dtype(cls).type for cls in _elements(kind))
    names = [name for name in FORMATS if issubclass(numpy.dtype(name).type, classes)]
    return names if is_array(kind) else [name for name in names if "complex" not in name]


def _expected(kind: Any) -> str:
    return " or ".join(cls.__name__ for cls in _elements(kind))


def readable(value: Any) -> Any:
    """A decoded value with nested lists in place of its arrays, for JSON. A complex number becomes
    a pair. This needs no numpy."""
    if isinstance(value, list):
        return [readable(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.get("type") != TAG:
        return {key: readable(item) for key, item in value.items()}
    try:
        packed = msgspec.convert(value, _Packed)
    except msgspec.ValidationError:  # it is no array, so it is shown as it is
        return value
    is_vast = not packed.data and math.prod(filter(None, packed.shape)) > EMPTY_LISTS_MAX
    return value if is_vast else _nested(packed)


def _nested(packed: _Packed) -> Any:
    code = FORMATS[packed.dtype]
    shape = packed.shape if len(code) == 1 else [*packed.shape, len(code)]
    items = list(struct.unpack(f"<{math.prod(shape)}{code[0]}", packed.data))
    for axis, length in reversed(list(enumerate(shape))):
        rows = range(math.prod(shape[:axis]))
        items = [items[row * length : (row + 1) * length] for row in rows]
    return items[0]
