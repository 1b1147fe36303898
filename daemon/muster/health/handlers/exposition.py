"""Prometheus's text format, version 0.0.4.

The package `prometheus_client` writes it too, but importing it loads an HTTP server and an e-mail
parser, which took a tenth of the daemon's start. A test reads our text with that package.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

Sample = tuple[tuple[str, ...], float]
"""The values of a family's labels, and its own."""

Labels = Iterable[tuple[str, str]]
Line = tuple[str, Labels, float]
"""The suffix of the family's name ("" or "_bucket"), the labels, and the value."""


def exposed(name: str, kind: str, meaning: str, samples: Iterable[Line]) -> Iterator[str]:
    """The lines of one family."""
    yield f"# HELP {name} {_escaped(meaning)}\n# TYPE {name} {kind}\n"
    for suffix, labels, value in samples:
        pairs = ",".join(f'{label}="{_escaped(text, quotes=True)}"' for label, text in labels)
        yield f"{name}{suffix}{f'{{{pairs}}}' if pairs else ''} {number(value)}\n"


def number(value: float) -> str:
    """`value` as Prometheus reads it."""
    if math.isinf(value):
        return "+Inf" if value > 0 else "-Inf"
    return "NaN" if math.isnan(value) else repr(float(value))


def _escaped(text: str, *, quotes: bool = False) -> str:
    text = text.replace("\\", r"\\").replace("\n", r"\n")
    return text.replace('"', r"\"") if quotes else text
