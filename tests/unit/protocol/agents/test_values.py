"""Arrays, scalars and models arrive as they were sent, or are refused in one line."""

import dataclasses
import datetime
import decimal
import http
import random
from typing import Any

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

from muster_protocol.agents import arrays, values
from muster_protocol.errors import UsageError


@dataclasses.dataclass
class Batch:
    rows: list[np.ndarray]
    mask: NDArray[np.bool_] | None = None


class Page(pydantic.BaseModel, strict=True, extra="forbid"):
    url: pydantic.HttpUrl
    body: bytes = pydantic.Field(alias="Body")
    day: datetime.date
    price: decimal.Decimal
    tags: set[int]
    links: "tuple[Page, ...]" = ()

    @pydantic.computed_field
    def size(self) -> int:
        return len(self.body)


class Tag(pydantic.BaseModel, frozen=True):
    name: str = ""


class Buggy(pydantic.BaseModel):
    @pydantic.model_validator(mode="after")
    def check(self):
        raise KeyError("oops")


def model(annotation, default=...):
    config = {"arbitrary_types_allowed": True}
    return pydantic.create_model("Model", __config__=config, field=(annotation, default))


def travelled(value, kind):
    values.check_annotations(kind)
    return values.convert(values.as_sent(value), kind)


def random_array(rng, dtype):
    shape = [rng.randrange(4) for _ in range(rng.randrange(4))]
    numbers = np.random.default_rng(rng.getrandbits(32)).uniform(0, 100, shape)
    array = np.array(numbers, np.dtype(dtype).newbyteorder(rng.choice("<>")))
    return rng.choice([array, array.T, array[::-2] if shape else array])


@pytest.mark.parametrize("dtype", arrays.FORMATS)
def test_an_array_of_any_shape_and_layout_arrives_equal_and_writable(dtype):
    rng = random.Random(dtype)
    for _ in range(40):
        array = random_array(rng, dtype)
        kind = rng.choice([np.ndarray, NDArray, NDArray[Any], NDArray[np.dtype(dtype).type]])
        for got in (travelled(array, kind), travelled(Batch([array]), Batch).rows[0]):
            np.testing.assert_array_equal(got, array.astype(dtype), strict=True)
            assert got.flags.writeable
        shown = np.stack([array.real, array.imag], -1) if "complex" in dtype else array
        assert arrays.readable(values.as_sent({"a": [array]})) == {"a": [shown.tolist()]}


@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        (np.float64(0.5), float, 0.5),
        (np.int8(3), int, 3),
        (np.True_, bool, True),
        (np.str_("cat"), str, "cat"),
        (1, np.float32, np.float32(1)),
        ([[1, 2.5]], NDArray[np.float32], np.array([[1, 2.5]], "float32")),
        ([1], NDArray[np.floating[Any]], np.array([1.0])),
        ([1], NDArray[np.float16 | np.float32], np.array([1], "float32")),
        ([0, 2**64 - 1], NDArray[np.uint64], np.array([0, 2**64 - 1], "uint64")),
        ([True], np.ndarray, np.array([True])),
        ([], NDArray[np.int8], np.array([], "int8")),
    ],
)
def test_the_annotation_decides_what_is_built(value, kind, expected):
    for got in (travelled(value, kind), values.convert(value, kind)):
        assert isinstance(got, type(expected))
        np.testing.assert_array_equal(got, expected, strict=True)


def test_a_word_of_a_command_line_becomes_a_scalar():
    kind = tuple[np.int8, np.float32, np.bool_]
    assert values.convert(["1", "0.5", "true"], kind, is_text=True) == (1, 0.5, True)


def test_a_strict_model_with_aliases_bytes_and_urls_arrives_equal():
    fields = {"url": "http://a.example/", "Body": b"\xff", "day": "2026-01-02", "price": "1.10"}
    fields["tags"] = [1]
    page = Page.model_validate({**fields, "links": [fields]}, strict=False)
    assert travelled([page, None], list[Page | None]) == [page, None]


PACKED = values.as_sent(np.zeros(2, "float32"))


@pytest.mark.parametrize(
    ("value", "kind", "why"),
    [
        (PACKED, NDArray[np.int64], "Expected an array of int64, got one of float32"),
        (PACKED | {"dtype": "object"}, np.ndarray, "cannot have the dtype 'object'"),
        (PACKED | {"shape": [3]}, np.ndarray, "need 12 bytes, got 8"),
        (PACKED | {"shape": [-1]}, np.ndarray, "Malformed array"),
        ([PACKED], list[list[float]], "a numpy array needs the annotation NDArray"),
        ({}, list[float], "got `object`$"),
        ({}, np.ndarray, "Malformed array"),
        ([[1], [1, 2]], np.ndarray, "rows of equal length"),
        (["1"], NDArray[np.float32], "lists of numbers"),
        (None, np.ndarray, "lists of numbers"),
        ([1.5], NDArray[np.int64], "Expected values of int64, got floats"),
        ([256], NDArray[np.uint8], "out of range for uint8"),
        (1e300, np.float32, "out of range for float32"),
        ([1], np.float32, "Expected `float32`, got `list`"),
        ({}, Page, r"Page.url: Field required; .* \(and 2 more\)"),
        ({}, Buggy, "A validator of Buggy raised KeyError"),
    ],
)
def test_a_value_that_does_not_fit_is_refused_in_one_line(value, kind, why):
    with pytest.raises(msgspec.ValidationError, match=why) as raised:
        values.convert(value, kind)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("value", "what"),
    [
        (np.ma.array([1], mask=[True]), "a MaskedArray"),
        (np.array([object()]), "an array of object"),
        (np.datetime64(1, "ns"), "a numpy.datetime64"),
        (model(Any)(field=pydantic.SecretStr("s")), "a SecretStr"),
        (model(Any)(field=np.zeros(1)), "an array inside a pydantic model"),
        (model(set[Tag])(field={Tag()}), "a Model whose model_dump.. fails .*unhashable"),
        (model(Any)(field=object()), "a model with a value of type object"),
    ],
)
def test_a_value_that_would_arrive_changed_is_not_sent(value, what):
    with pytest.raises(UsageError, match=rf"the answer has {what}.* at rows\[1\]"):
        values.encoded(Batch([np.zeros(1), value]), "the answer")


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        (np.ndarray | list[float], "only None beside it"),
        (Page | Buggy, "only None beside it"),
        (np.ma.MaskedArray, "use a plain ndarray"),
        (np.complex64, "real numbers and booleans, but not complex64"),
        (list[model(list[np.ndarray] | None)], "Model.field is an array inside"),
        (model(model(pydantic.SecretStr)), "Model.field is a SecretStr"),
        (model(int, pydantic.Field(0, serialization_alias="f")), "use one alias for both"),
    ],
)
def test_an_annotation_that_cannot_work_is_refused(kind, why):
    with pytest.raises(TypeError, match=why):
        values.check_annotations(kind)


@pytest.mark.parametrize(
    "change", [{"type": "mine"}, {"shape": [3]}, {"shape": [10**9, 0], "data": b""}]
)
def test_a_mapping_that_is_no_printable_array_is_shown_as_it_is(change):
    assert arrays.readable(PACKED | change) == PACKED | change


def test_the_keys_of_json_become_numbers_only_where_text_does_not_fit():
    assert values.convert({"1": "a"}, dict[int, str]) == {1: "a"}
    assert values.convert({"1": "a"}, dict[int | str, str]) == {"1": "a"}
    for wrong in ({"x": 1}, {"1": "1"}):
        with pytest.raises(msgspec.ValidationError):
            values.convert(wrong, dict[int, int])


class Hex(pydantic.BaseModel):
    field: bytes

    @pydantic.field_validator("field", mode="before")
    @classmethod
    def parse(cls, text):
        return bytes.fromhex(text)


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (model(bytes | None), "AP8=", b"\x00\xff"),
        (model(pydantic.RootModel[bytes]), "AP8=", pydantic.RootModel[bytes](b"\x00\xff")),
        (model(pydantic.Base64Bytes), "AP8=", b"\x00\xff"),
        (model(bytes | str), "AP8=", "AP8="),
        (Hex, "00ff", b"\x00\xff"),
    ],
)
def test_text_for_bytes_is_base64_unless_the_field_has_its_own_form(kind, text, expected):
    assert values.convert({"field": text}, kind, is_json=True).field == expected


def test_text_that_is_not_base64_is_refused_with_its_field():
    with pytest.raises(msgspec.ValidationError, match=r"Model\.field: Invalid base64"):
        values.convert({"field": "hello"}, model(bytes), is_json=True)


@pytest.mark.parametrize("text", ["test", "hello"])
def test_text_for_bytes_from_python_or_a_stored_plan_is_not_base64(text):
    assert values.convert({"field": text}, model(bytes)).field == text.encode()


class LongTag(Tag):
    length: int = 0


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (datetime.date | str, datetime.date(2026, 1, 2), "2026-01-02"),
        (Tag | int, LongTag(), Tag()),
        (str | http.HTTPMethod, http.HTTPMethod.GET, "GET"),
        (dict[str, Any] | decimal.Decimal, {"a": (Tag(),)}, {"a": [{"name": ""}]}),
    ],
)
def test_the_documented_conversions_are_not_refused_in_unions(annotation, value, expected):
    kind = model(annotation)
    assert travelled(kind(field=value), kind).field == expected
