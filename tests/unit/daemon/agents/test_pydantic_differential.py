"""An action gets the arguments that `pydantic.validate_call` would pass to a function."""

import collections
import dataclasses
import datetime
import enum
import json
import random
import uuid
from decimal import Decimal
from typing import Annotated, Literal

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PositiveInt

import muster
from muster.api.http.values import to_json
from muster.testing import Cluster
from muster_protocol.agents import values


class Credit(BaseModel):
    amount: int


class Debit(BaseModel):
    amount: int


class Refund(Credit):
    reason: str = ""


class Text(BaseModel):
    kind: Literal["text"] = "text"
    data: str


class Image(BaseModel):
    kind: Literal["image"] = "image"
    data: bytes


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass(frozen=True)
class Line:
    count: PositiveInt
    width: int = Field(default=1, lt=9)


@pydantic.dataclasses.dataclass
class Window:
    size: int = Field(default=1, gt=0)


@pydantic.dataclasses.dataclass
class Renamed:
    size: int = Field(default=1, validation_alias="Size")


ANYWHERE = [
    (PositiveInt, [-5, 0, 1, 7]),
    (Annotated[int, annotated_types.Interval(ge=1, lt=5)], [0, 1, 4, 5]),
    (Annotated[str, Field(max_length=3, pattern="^a")], ["a", "abc", "abcd", "b"]),
    (pydantic.constr(strip_whitespace=True, to_lower=True, min_length=1), [" A ", " ", "b"]),
    (pydantic.FiniteFloat, [0.5, float("inf")]),
    (pydantic.condecimal(decimal_places=1), [Decimal("1.5"), Decimal("1.25")]),
    (pydantic.conbytes(max_length=4), [b"\x00\xff", b"AP8=", b"too long"]),
    (pydantic.UUID4, [uuid.UUID(int=1, version=4), uuid.UUID(int=1, version=1)]),
    (Annotated[datetime.date, Field(gt=datetime.date.min)], [datetime.date.min, datetime.date.max]),
    (Line, [{"count": 0}, {"count": 2}, {"count": 2, "width": 9}, Line(3, 3)]),
    (Window, [{"size": 0}, {}, Window(2)]),
    (Image, [Image(data=b"\xfb\xff")]),
]
IN_PARAMETERS = [
    (pydantic.Base64Bytes, ["AP8="]),
    (Renamed, [Renamed(Size=5)]),
    (Annotated[int, AfterValidator(lambda number: 2 * number)], [1, 2]),
    (Annotated[int, BeforeValidator(len)], ["abc", [1]]),
    (Annotated[bytes, BeforeValidator(bytes.fromhex)], ["00ff"]),
    (Annotated[datetime.date, BeforeValidator(datetime.date.fromisoformat)], ["2026-01-02"]),
    (pydantic.Json[list[int]], ["[1]", "["]),
    (float | Decimal, [0.5, Decimal("0.1")]),
]
IN_MODELS = [
    (Text | Image, [Text(data="AP8="), Image(data=b"\x00\xff")]),
    (Credit | Refund, [Credit(amount=1), Refund(amount=1)]),
    (int | str, [1, "1"]),
    (pydantic.Base64Bytes, [b"AP8="]),
]
AMBIGUOUS = [
    (Credit | Debit, [Credit(amount=5), Debit(amount=5)]),
    (float | Decimal, [0.5, Decimal("0.1")]),
    (str | uuid.UUID | Colour, ["a", uuid.UUID(int=1), Colour.RED]),
    (list[int] | tuple[int, ...], [[1], (1,)]),
    (set[str | Decimal], [{"a"}, {Decimal(1)}]),
]


def nested(rng, kind, examples):
    """A random container of this type, and values for it."""
    for _ in range(rng.randrange(3)):
        kind, examples = rng.choice(
            [
                (list[kind], [[each, rng.choice(examples)] for each in examples]),
                (pydantic.conlist(kind, min_length=1), [[], *([each] for each in examples)]),
                (dict[int, kind], [{1: each} for each in examples]),
                (tuple[str, kind], [("AP8=", each) for each in examples]),
                (list[kind | None], [[None, each] for each in examples]),
            ]
        )
    return kind, examples


def directly(kind, value):
    """What a validated function sees, or None if pydantic refuses the value."""

    @pydantic.validate_call
    def show(x: kind):
        return repr(x)

    try:
        return show(value)
    except pydantic.ValidationError:
        return None


class Seen(msgspec.Struct):
    text: str = ""


def agent_for(kind):
    class Shows(muster.Agent):
        state: Seen

        @muster.action
        def plain(self, x: kind) -> str:
            self.state.text = repr(x)
            return repr(x)

        @muster.action(exclusive=True)
        async def turn(self, x: kind) -> str:
            self.state.text = repr(x)
            return repr(x)

        @muster.action
        def later(self, x) -> None:
            self.state.text = ""
            self.plan(1.0, Shows.turn, x)

    return Shows


@pytest.mark.parametrize("seed", range(54))
async def test_a_parameter_arrives_as_in_a_validated_call(autojump_clock, seed):
    leaves = ANYWHERE + IN_PARAMETERS
    kind, examples = nested(random.Random(seed), *leaves[seed % len(leaves)])
    async with Cluster(agent_for(kind)) as cluster:
        agent = cluster.agent("shows")
        for value in examples:
            expected = directly(kind, value)
            for action in ("plain", "turn", "later"):
                if expected is None:
                    with pytest.raises(muster.Refused if action == "later" else muster.UsageError):
                        await agent.call(action, x=value)
                    continue
                await agent.call(action, x=value)
                await cluster.advance(2)
                assert cluster.state("shows").text == expected, (kind, action)


def generated_models(leaves):
    for seed in range(10 * len(leaves)):
        rng = random.Random(seed)
        kind, examples = leaves[seed % len(leaves)]
        for _ in range(rng.randint(1, 2)):
            inner, inputs = nested(rng, kind, examples)
            kind = pydantic.create_model("Model", field=(inner, Field(alias="Field")))
            examples = [kind(Field=each) for each in inputs if directly(inner, each)]
            if not examples:
                break
        yield from examples


@pytest.mark.slow
def test_a_model_arrives_as_in_a_validated_call_also_through_json():
    for model in generated_models(ANYWHERE + IN_MODELS):
        sent = values.as_sent(model)
        for form in (sent, json.loads(to_json(sent))):
            built = values.convert(form, type(model), is_json=form is not sent)
            assert repr(built) == directly(type(model), model)


def test_a_union_is_refused_exactly_if_its_value_would_change():
    counts = collections.Counter()
    for model in generated_models(AMBIGUOUS):
        kind = type(model)
        plain = json.loads(model.model_dump_json(by_alias=True))
        is_intact = directly(kind, plain) == repr(model)
        counts[is_intact] += 1
        if is_intact:
            assert repr(values.convert(values.as_sent(model), kind)) == repr(model)
        else:
            with pytest.raises(muster.UsageError, match=r"Model\.field.* would change from"):
                values.as_sent(model)
    assert min(counts[True], counts[False]) > 20
