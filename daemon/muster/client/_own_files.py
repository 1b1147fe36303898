"""Tracebacks name a program's files by their paths in the user's project, and not in the temporary
copy that a host runs.

Only the text changes. Rejected: compiling modules under those paths, because libraries such as
numba open the file of a function.
"""

from __future__ import annotations

import os
from typing import Final

DIRECTORY_VARIABLE: Final = "_MUSTER_CODE_DIRECTORY"
"""The copy of the code. It is in the environment, so that a pool's processes inherit it."""


def with_own_files(text: str) -> str:
    """This text, with the directory of the copy taken out of all tracebacks in it."""
    if 'File "' in text and (directory := os.environ.get(DIRECTORY_VARIABLE)):
        return text.replace(f'File "{directory}/', 'File "')
    return text
