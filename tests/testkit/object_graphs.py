"""Calls whose functions and arguments share objects, and whose results show which are shared."""

from __future__ import annotations

import functools
import random

import numpy as np


class Town:
    """Is equal only to itself, as the instances of most classes are."""

    def __init__(self, content):
        self.content = content

    def describe(self, *args, **kwargs):
        return describe(self, *args, **kwargs)


def describe(*args, **kwargs):
    """Each object in reach, with its value or the numbers of the objects that it refers to."""
    found = [args, kwargs]
    numbers = {}
    rows = []
    for value in found:
        inner = _referred_by(value)
        for each in inner or ():
            if id(each) not in numbers:
                numbers[id(each)] = len(found)
                found.append(each)
        if inner is None:
            rows.append(value.tobytes() if isinstance(value, np.ndarray) else value)
        else:
            rows.append((type(value).__name__, [numbers[id(each)] for each in inner]))
    return rows


def _referred_by(value):
    if isinstance(value, Town):
        return [value.content]
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.dtype.hasobject):
        return list(value)
    return None


def random_call(seed, *, with_object_arrays=False):
    """A call in joblib's form. Its collections lie around the length from which they may be a data
    set, and its texts and arrays around the sizes from which they travel as blobs. joblib's
    default backend pickles an array of objects apart, so it cannot judge those."""
    rng = random.Random(seed)
    towns = [Town(None) for _ in range(5)]
    array = np.arange(rng.choice([3, 200, 40_000]))
    objects = [*towns, "x" * rng.choice([5, 100, 70_000]), rng.randbytes(200), array, array[::2]]
    for _ in range(rng.randint(1, 10)):
        items = rng.choices(objects, k=rng.choice([2, 99, 100, 300]))
        table = {Town(None): each for each in items}
        words = [f"word {number}" for number in range(len(items))]
        cells = np.fromiter(items, object) if with_object_arrays else items
        made = rng.choice([items, tuple(items), table, cells, words])
        objects += [made, made, next(iter(made))]
    for town in towns:
        town.content = rng.choice(objects)
    outer = rng.choice(objects)

    def closure(*args, **kwargs):
        return describe(outer, *args, **kwargs)

    function = rng.choice(
        [describe, closure, towns[0].describe, functools.partial(describe, outer)]
    )
    return function, rng.choices(objects, k=rng.randint(1, 12)), {"named": rng.choice(objects)}
