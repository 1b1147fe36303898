"""The files that a page of the manual lets its reader write and edit.

A fenced block whose first line is `# NAME` is that file. A block of kind `diff` begins with
`--- NAME`, and `@@` separates its hunks. Each hunk has to fit exactly one place.
"""

from __future__ import annotations

import re
from pathlib import Path

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def write_block(directory: Path, kind: str, block: str) -> None:
    """Write or edit the file of this block, if it has one."""
    head, _, rest = block.partition("\n")
    if kind == "diff":
        file = directory / head.removeprefix("--- ")
        file.write_text(_patched(file.read_text(), rest))
    elif head.startswith("# "):
        (directory / head.removeprefix("# ")).write_text(block)


def _patched(text: str, diff: str) -> str:
    for hunk in diff.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        old = "".join(line[1:] for line in lines if line[0] != "+")
        new = "".join(line[1:] for line in lines if line[0] != "-")
        assert text.count(old) == 1, f"this is in the file {text.count(old)} times: {old}"
        text = text.replace(old, new)
    return text
