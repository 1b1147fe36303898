"""An agent sees the same state, entries and planned arguments awake and after a reload."""

import collections
import dataclasses
import enum
import random
import uuid
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict

import attrs
import msgspec
import pytest

import muster
from muster.runtime import _saved_form
from muster.testing import AgentHarness, Cluster
from muster_protocol.agents.state import STATE_BYTES_MAX

TOKYO = timezone(timedelta(hours=9))
MARCH = datetime(2027, 3, 1, 8, tzinfo=TOKYO)


class Summer(tzinfo):
    """A zone with rules, like `ZoneInfo`."""

    def utcoffset(self, at):
        return at and timedelta(hours=2 if 3 < at.month < 11 else 1)

    def dst(self, at):
        return None

    def tzname(self, at):
        return "Summer"


ZONES = (
    *(None, UTC, TOKYO, Summer()),
    timezone(timedelta(hours=-3, minutes=-30), "NST"),
    timezone(timedelta(minutes=53, seconds=28)),
)


class Size(enum.IntEnum):
    SMALL = 1


class Colour(enum.StrEnum):
    RED = "red"


class Mood(enum.Enum):
    CALM = "calm"


class Line(msgspec.Struct, rename="camel"):
    due_at: datetime | None = None
    price: float = 0
    extra: Any = None
    parts: "list[Line]" = []


@dataclasses.dataclass(frozen=True)
class Stamp:
    at: datetime
    extra: Any


class Span(NamedTuple):
    start: datetime
    weight: float


class Note(TypedDict):
    at: datetime


class Everything(msgspec.Struct):
    lines: list[Line] = []
    loose: dict[str, Any] = {}
    anything: Any = None
    total: float = 0
    price: Decimal = Decimal(0)
    days: set[datetime] = set()
    by_time: dict[datetime, tuple[datetime, Size]] = {}
    stamp: Stamp | None = None
    span: Span | None = None
    note: Note | None = None
    colours: tuple[Colour, ...] = ()


def any_time(rng):
    return datetime(2027, rng.randint(1, 12), 1, rng.randrange(24), tzinfo=rng.choice(ZONES))


def any_value(rng, depth=2):
    flat = [
        *(any_time(rng), date(2027, 3, 1), time(8, tzinfo=TOKYO), timedelta(days=1)),
        *(Decimal("9.50"), "9.50", uuid.UUID(int=7), Size.SMALL, 1, 1.0, True, None, b"x"),
        *(Colour.RED, "red", Mood.CALM, bytearray(b"x"), float("nan")),
    ]
    if not depth or rng.random() < 0.4:
        return rng.choice(flat)
    parts = [any_value(rng, depth - 1) for _ in range(rng.randrange(3))]
    return rng.choice([
        parts, tuple(parts), [parts, parts], {Size.SMALL}, frozenset("a"), {Decimal(1): parts},
        collections.Counter("aab"), collections.defaultdict(list, a=parts), Line(extra=parts),
    ])  # fmt: skip


def any_line(rng):
    return Line(any_time(rng), rng.choice([3, 2.5]), any_value(rng), [Line(any_time(rng))])


def change(state, rng):
    """Change one field, in place or by assignment."""
    assigned = {
        "anything": rng.choice([any_value(rng), state.lines, state.loose]),
        "total": rng.choice([1, 1.0, 2]),
        "price": rng.choice([Decimal("9.50"), "9.50", 3]),
        "stamp": Stamp(any_time(rng), any_value(rng)),
        "span": rng.choice([Span(any_time(rng), 1), (any_time(rng), 1.5)]),
        "note": {"at": any_time(rng)},
        "colours": rng.choice([[Colour.RED], ("red",)]),
    }
    rng.choice([
        lambda: state.lines.append(any_line(rng)),
        lambda: state.lines.extend([Line(price=0.5) for _ in range(130)] + state.lines[:1]),
        lambda: state.loose.update({rng.choice("ab"): any_value(rng)}),
        lambda: state.days.add(any_time(rng)),
        lambda: state.by_time.update({any_time(rng): [any_time(rng), 1]}),
        *[lambda: setattr(state, *rng.choice([*assigned.items()]))] * 5,
    ])()  # fmt: skip


def described(value, seen):
    """All that a program can find out about a value, including which of its objects are one."""
    if isinstance(value, list | dict | Line):
        seen.append(id(value))
    if isinstance(value, set | frozenset):
        return type(value).__name__, sorted(map(repr, value))
    if isinstance(value, msgspec.Struct | Stamp):
        names = getattr(value, "__struct_fields__", ("at", "extra"))
        parts = [getattr(value, name) for name in names]
    elif isinstance(value, list | tuple | dict):
        parts = [*value.items()] if isinstance(value, dict) else value
    else:
        return repr(value)
    return type(value).__name__, [described(part, seen) for part in parts]


def description(value):
    seen = []
    return repr((described(value, seen), len(seen) - len(set(seen))))


class Keeper(muster.Agent):
    keyed = True
    state: Everything
    entry_schema = Line

    @muster.action
    def change(self, seed: int) -> None:
        change(self.state, random.Random(seed))
        self.entries["line"] = any_line(random.Random(seed))

    @muster.action(exclusive=True)
    async def change_in_turn(self, seed: int) -> None:
        change(self.state, random.Random(seed))

    @muster.action
    def describe(self) -> str:
        return description((self.state, dict(self.entries)))

    @muster.action(read_only=True)
    async def describe_copy(self) -> str:
        return description((self.state, dict(self.entries)))


@pytest.fixture(autouse=True)
def nothing_was_logged_yet():
    _saved_form._warned_fields.cache_clear()


@pytest.mark.parametrize("seed", range(12))
async def test_a_random_state_is_the_same_awake_and_reloaded(seed, autojump_clock):
    rng = random.Random(seed)
    async with Cluster(Keeper) as cluster:
        keeper = cluster.agent("keeper", "a")
        for _ in range(4):
            for _ in range(5):
                action = rng.choice(["change", "change", "change_in_turn"])
                await keeper.call(action, seed=rng.getrandbits(32))
            awake = await keeper.call(Keeper.describe)
            assert await keeper.call(Keeper.describe_copy) == awake
            await cluster.advance(120.0)  # it sleeps
            assert await keeper.call(Keeper.describe) == awake


PRICES = {"tea": Decimal("9.50")}


class Orders(muster.Agent):
    state: Everything
    entry_schema = Line

    @muster.action
    def price(self) -> None:
        self.state.loose["price"] = Decimal("9.50")

    @muster.action
    def take_prices(self) -> None:
        self.state.anything = PRICES

    @muster.action
    def date(self, count: int = 1) -> None:
        self.state.lines = [Line(MARCH) for _ in range(count)]
        self.entries["a"] = Line(MARCH)

    @muster.action
    def dates(self) -> list[str]:
        return [str(self.state.lines[0].due_at), str(self.entries["a"].due_at)]

    @muster.action
    def add(self) -> None:
        if not hasattr(self, "kept"):
            self.kept = self.state.lines
        self.kept.append(Line(price=3))

    @muster.action
    def begin(self) -> None:
        self.plan(10.0, Orders.note, MARCH, self.state.loose, Decimal("9.50"))
        self.plan(5.0, Orders.price)

    @muster.action
    def begin_wrongly(self) -> None:
        self.plan(0.0, Orders.take, Line(price="free"))

    @muster.action
    def take(self, line: Line) -> None:
        self.state.anything = line.price

    @muster.action
    def note(self, at: datetime, loose: dict[str, Any], price: Any) -> None:
        self.state.anything = f"{at} {loose} {price!r}"


async def test_a_lost_type_is_logged_once_with_its_field(autojump_clock, caplog):
    async with Cluster(Orders) as cluster:
        for action in ("add", "date", "price", "price"):
            await cluster.agent("orders").call(action)
    (warning,) = caplog.messages
    assert warning.startswith("in state.loose, the type Decimal is saved as str")


async def test_a_value_that_is_encoded_like_the_saved_one_is_converted_too(autojump_clock):
    async with AgentHarness(Orders()) as harness:
        for _ in range(2):
            await harness.call(Orders.price)
            assert harness.agent.state.loose == {"price": "9.50"}


async def test_a_constant_of_the_program_is_not_converted(autojump_clock):
    async with AgentHarness(Orders()) as harness:
        await harness.call(Orders.take_prices)
        assert harness.agent.state.anything == {"tea": "9.50"}
    assert isinstance(PRICES["tea"], Decimal)


async def test_writes_through_a_kept_reference_are_saved(autojump_clock):
    async with Cluster(Orders) as cluster:
        for action in ("add", "price", "add", "add"):
            await cluster.agent("orders").call(action)
        assert len(cluster.state("orders").lines) == 3


async def test_a_declared_datetime_keeps_its_offset(autojump_clock):
    async with Cluster(Orders) as cluster:
        await cluster.agent("orders").call(Orders.date)
        await cluster.kill_host()
        assert await cluster.agent("orders").call(Orders.dates) == [str(MARCH)] * 2


@pytest.mark.parametrize("size", [45, 36], ids=["with floats", "only with ints"])
async def test_a_state_that_fits_only_without_offsets_is_saved_in_utc(size, autojump_clock, caplog):
    async with Cluster(Orders) as cluster:
        await cluster.agent("orders").call(Orders.date, STATE_BYTES_MAX // size)
        in_state, _ = await cluster.agent("orders").call(Orders.dates)
    assert in_state == str(MARCH.astimezone(UTC))
    assert "in state.lines.due_at, the time zone UTC+09:00 is saved as UTC" in caplog.text


NOTED = f"{MARCH} {{}} '9.50'"


@pytest.mark.parametrize("dies", [False, True])
async def test_a_planned_action_gets_its_arguments_as_they_are_saved(dies, autojump_clock, caplog):
    async with Cluster(Orders) as cluster:
        await cluster.agent("orders").call(Orders.begin)
        if dies:
            await cluster.kill_host()
        await cluster.advance(60.0)
        assert cluster.state("orders").anything == NOTED
    assert "in the plan of note.price, the type Decimal is saved as str" in caplog.text


async def test_a_plan_that_cannot_be_reloaded_still_runs_with_a_warning(autojump_clock, caplog):
    async with Cluster(Orders) as cluster:
        await cluster.agent("orders").call(Orders.begin_wrongly)
        await cluster.advance(1.0)
        assert cluster.state("orders").anything == "free"
    assert "in the plan of take, an argument cannot be reloaded" in caplog.text


async def test_the_harness_also_gives_a_planned_action_the_saved_arguments(autojump_clock):
    async with AgentHarness(Orders()) as harness:
        await harness.call(Orders.begin)
        await harness.advance(60.0)
        assert harness.agent.state.anything == NOTED


@dataclasses.dataclass
class Price:
    cents: int
    extra: Any = None

    def __post_init__(self):
        self.cents *= 100


@attrs.define
class Part:
    weight: float = 0
    parts: "list[Part]" = attrs.Factory(list)
    _parent: Any = attrs.field(default=None, eq=False)


class Stock(msgspec.Struct):
    prices: tuple[Price, ...] = ()
    parts: list[Part] = []
    lines: list[Line] = []
    at: datetime | None = None


OPENING = Line(datetime(2027, 3, 1, tzinfo=Summer()))


class Shop(muster.Agent):
    state: Stock

    @muster.action
    def price(self) -> None:
        self.state.prices += (Price(3, Decimal(1)),)

    @muster.action
    def add(self) -> None:
        part, inner = Part(5), Line()
        part.parts.append(Part(parent=part))
        line = Line(OPENING.due_at, parts=[inner])
        self.index = {"kept": (part, line, inner)}
        self.state.parts.append(part)
        self.state.lines += [line, OPENING]

    @muster.action
    def change(self) -> None:
        part, line, inner = self.index["kept"]
        part.weight = line.price = inner.price = 7.0

    @muster.action
    def fold(self) -> None:
        self.state.at = datetime(2027, 10, 31, 2, 30, fold=1)


async def test_a_post_init_does_not_change_the_state_at_each_save(autojump_clock, caplog):
    async with AgentHarness(Shop()) as harness:
        for _ in range(3):
            await harness.call(Shop.price)
        assert [(each.cents, each.extra) for each in harness.agent.state.prices] == [(300, "1")] * 3
    assert "in state.prices.cents, a `__post_init__` changes the value" in caplog.text


async def test_writes_through_an_index_reach_objects_that_were_converted(autojump_clock):
    async with Cluster(Shop) as cluster:
        await cluster.agent("shop").call(Shop.add)
        await cluster.agent("shop").call(Shop.change)
        state = cluster.state("shop")
    line = state.lines[0]
    assert (state.parts[0].weight, line.price, line.parts[0].price) == (7.0, 7.0, 7.0)
    assert isinstance(OPENING.due_at.tzinfo, Summer)


async def test_a_datetime_loses_its_fold_with_the_action(autojump_clock):
    async with AgentHarness(Shop()) as harness:
        await harness.call(Shop.fold)
        assert harness.agent.state.at.fold == 0


LIMITS = {"slots": 3}


class Book(msgspec.Struct):
    levels: dict[float, Line] = {}
    groups: dict[str, list[Line]] = {}
    limits: dict[str, float] = {}
    loose: list[Any] = []
    lines: list[Line] = []
    odd: Decimal = Decimal(0)


class Exchange(muster.Agent):
    state: Book

    def __init__(self):
        super().__init__()
        self.rates = {"fee": Decimal(1)}

    @muster.action
    def reorder(self) -> None:
        self.state.limits = collections.OrderedDict(a=1.0, b=2.0, c=3.0)
        self.state.limits.move_to_end("a")

    @muster.action
    def add(self) -> None:
        self.limits, self.first = LIMITS, OPENING
        self.newest = {"at": (1, 2)}
        self.state.loose.append(self.newest)
        self.state.loose.append(self.rates)
        self.state.limits = LIMITS
        self.state.lines.append(OPENING)
        self.state.odd = Decimal("sNaN")
        self.kept = Line(), Line()
        self.state.levels[100] = self.kept[0]
        self.state.groups = collections.defaultdict(list, a=[self.kept[1]])

    @muster.action
    def change(self) -> str:
        self.newest["seen"] = True
        for line in self.kept:
            line.price = 7.0
        return repr((self.rates["fee"], LIMITS["slots"], OPENING.due_at.tzname()))


async def test_settings_stay_as_they_are_and_items_of_converted_dicts_stay_valid(autojump_clock):
    async with Cluster(Exchange) as cluster:
        await cluster.agent("exchange").call(Exchange.add)
        settings = await cluster.agent("exchange").call(Exchange.change)
        state = cluster.state("exchange")
    assert settings == repr((Decimal(1), 3, "Summer"))
    assert (state.levels[100].price, state.groups["a"][0].price) == (7.0, 7.0)
    assert state.loose[0] == {"at": [1, 2], "seen": True}


async def test_the_values_of_a_reordered_dict_stay_with_their_keys(autojump_clock):
    async with Cluster(Exchange) as cluster:
        await cluster.agent("exchange").call(Exchange.reorder)
        assert cluster.state("exchange").limits == {"a": 1.0, "b": 2.0, "c": 3.0}


@dataclasses.dataclass(eq=False)
class Item:
    price: Any
    name: str


class Shelf(msgspec.Struct):
    items: set[Item] = set()
    loose: dict[str, Any] = {}


class Store(muster.Agent):
    state: Shelf

    def __init__(self):
        super().__init__()
        self.settings = {"fee": Decimal(1)}

    @muster.action
    def stock(self) -> None:
        self.state.items = {Item(Decimal("9.50"), "book"), Item(3, "pen")}

    @muster.action
    def reset(self) -> None:
        self.kept = self.state.loose = {}

    @muster.action
    def note(self, name: str) -> None:
        self.kept[name] = (1, 2)

    @muster.action(exclusive=True)
    async def use_settings(self) -> None:
        self.state.loose = self.settings


async def test_the_items_of_a_set_keep_their_own_values(autojump_clock):
    async with AgentHarness(Store()) as harness:
        await harness.call(Store.stock)
        prices = {item.name: item.price for item in harness.agent.state.items}
    assert prices == {"book": "9.50", "pen": 3}


async def test_a_dict_that_has_replaced_an_equal_one_belongs_to_the_state(autojump_clock):
    async with Cluster(Store) as cluster:
        await cluster.agent("store").call(Store.reset)
        for name in "ab":
            await cluster.agent("store").call(Store.note, name)
        assert cluster.state("store").loose == {"a": [1, 2], "b": [1, 2]}


async def test_a_turn_does_not_convert_the_settings_of_its_agent(autojump_clock):
    async with AgentHarness(Store()) as harness:
        await harness.call(Store.use_settings)
        assert harness.agent.settings == {"fee": Decimal(1)}


@dataclasses.dataclass(eq=False)
class Task:
    hours: float
    name: str
    is_done: bool = False


class Tasks(msgspec.Struct):
    open: set[Task] = set()


class Planner(muster.Agent):
    state: Tasks

    @muster.action
    def add(self, name: str) -> None:
        self.index = getattr(self, "index", {}) | {name: Task(1, name)}
        self.state.open.add(self.index[name])

    @muster.action
    def finish(self, name: str) -> None:
        self.index[name].is_done = True


async def test_an_int_in_a_float_field_detaches_no_item_of_a_set(autojump_clock):
    async with Cluster(Planner) as cluster:
        for name in "abc":
            await cluster.agent("planner").call(Planner.add, name)
        await cluster.agent("planner").call(Planner.finish, "a")
        assert [task.name for task in cluster.state("planner").open if task.is_done] == ["a"]
