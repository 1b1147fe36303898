"""A user's script that maps ordinary functions over some numbers, and prints the outcomes as JSON.

With a socket and a pool's name as arguments, it uses that pool. Otherwise it uses the standard
library's executor. Both have one process, so the calls run in a fixed order.
"""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import functools
import json
import math
import multiprocessing
import operator
import random
import re
import subprocess
import sys
import uuid
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from random import gauss
from random import random as uniform
from secrets import randbits

import numpy as np
from numpy.random import normal

SEEDED = random.Random(1)
MODERN = np.random.default_rng(2)
LEGACY = np.random.RandomState(3)
NESTED = {"generators": [random.Random(4), random.Random(4)]}
UNSEEDED = np.random.default_rng()
bound = random.Random(5).random

Pair = collections.namedtuple("Pair", "left right")
Parity = enum.Enum("Parity", "EVEN ODD")


class Invalid(ValueError):
    pass


@dataclasses.dataclass(frozen=True)
class Scale:
    factor: int
    noise = random.Random(6)

    def __call__(self, number):
        return self.factor * number

    def noisy(self, number):
        return number + self.noise.random()

    @classmethod
    def doubled(cls, number):
        return cls(2 * number)


def containers(number):
    return Pair({number}, (b"x", None, math.nan)), collections.Counter("ab" * number)


def parity(number):
    return Parity(1 + number % 2)


def fibonacci(number):
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)


def matches(number):
    return re.findall(r"\d", str(7**number))


def array(number):
    return np.arange(number, dtype=np.float32)[::2]


def event_loop(number):
    return asyncio.run(asyncio.sleep(0, number))


def divides(number):
    return 1 / (number % 2)


def missing_file(number):
    return Path(f"/no/such/file/{number}").read_text()


def bad_json(number):
    return json.loads("[" * number)


def bad_text(number):
    return bytes([200 + number]).decode()


def command(number):
    return subprocess.run(["sh", "-c", f"exit {number}"], check=True)


def own_error(number):
    error = Invalid(number)
    error.add_note("a note")
    raise error


def group(number):
    raise ExceptionGroup("outer", [Invalid(number), ExceptionGroup("inner", [OSError(2, "gone")])])


def yields(number):
    yield number


def seeded_global(_):
    return SEEDED.random()


def same_global_again(_):
    return -seeded_global(_)


def numpy_globals(_):
    return MODERN.random(), LEGACY.rand()


def nested_globals(_):
    return [each.random() for each in NESTED["generators"]]


def bound_method(_):
    return bound()


def draws_from(generator, _):
    return generator.random()


def seeds_the_libraries(number):
    random.seed(number)
    np.random.seed(number)
    return uniform(), gauss(), normal()


def seeds_its_own(number):
    return np.random.default_rng(number).random()


def unseeded(_):
    return uniform(), gauss(), normal(), random.random(), UNSEEDED.random(), uuid.uuid4()


def secret(_):
    return (randbits(99),)


REPEATABLE = (
    *(str, math.factorial, decimal.Decimal, fractions.Fraction, datetime.timedelta, np.sqrt),
    *(functools.partial(pow, exp=99), operator.methodcaller("bit_length"), sys.exit),
    *(Scale, Scale(3), Scale(3).noisy, Scale.doubled, {1: "one"}.__getitem__),
    *(containers, parity, fibonacci, matches, array, event_loop),
    *(divides, missing_file, bad_json, bad_text, command, own_error, group, yields),
    *(seeded_global, same_global_again, numpy_globals, nested_globals, bound_method),
    *(seeds_the_libraries, seeds_its_own, functools.partial(draws_from, random.Random(7))),
)


def outcome(future):
    if (error := future.exception()) is None:
        return repr(future.result())
    attributes = {} if isinstance(error, TypeError) else vars(error)  # pickle adds its own notes
    return repr((error, str(error), getattr(error, "errno", None), sorted(attributes.items())))


def outcomes(pool):
    found = {}
    for function in (unseeded, secret):
        columns = zip(*pool.map(function, range(200)), strict=True)
        found[function.__name__] = [f"{len(set(column))} different" for column in columns]
    for index, function in enumerate(REPEATABLE):
        name = f"{index} {getattr(function, '__name__', type(function).__name__)}"
        found[name] = [outcome(pool.submit(function, number)) for number in range(3)]
    found["map of a global"] = sorted(pool.map(seeded_global, range(2_000)))
    found["map of an argument"] = [*pool.map(draws_from, [MODERN] * 9, range(9))]
    return found


def executor():
    if not sys.argv[1:]:
        return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
    import muster

    return muster.Client(sys.argv[1]).executor(sys.argv[2])


if __name__ == "__main__":
    with executor() as chosen:
        print(json.dumps(outcomes(chosen)))
