"""Reads a size on a command line."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from typing import Final

UNITS: Final = {"K": 2**10, "M": 2**20, "G": 2**30, "T": 2**40}


def size(text: str) -> int:
    """Bytes: `512K`, `200M`, `1.5 GiB`. Without a unit, `200` would be 200 bytes. 0 would mean that
    there is no limit."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([KMGT])(?:I?B)?", text.upper())
    if match is None or not float(match[1]):
        raise ArgumentTypeError(f"{text!r} is no size such as 200M or 1.5G")
    return int(float(match[1]) * UNITS[match[2]])
