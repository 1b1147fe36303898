"""Divides a line such as `exec web --instance 1 ls -t` between muster and the user's command.

The command begins after `--`, or with the first word after the name that is no option. From there
on, the words are the command's, as with `podman exec`.

Releases up to 0.5.0 also took their own options from the end of a command, and scripts may rely on
that. So the *late options*, which decide where or when the command runs, still count there. Each
line that those releases accepted, and that can be read in two ways, gets a warning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from muster_protocol.errors import UsageError


class Divided(NamedTuple):
    """The words for muster's parser, and those of the command."""

    ours: Sequence[str]
    command: Sequence[str]
    warning: str = ""


def divide(
    words: Sequence[str],
    takes_value: Mapping[str, bool],
    *,
    late_options: Collection[str],
) -> Divided:
    """Divide the words after the verb. `takes_value` has all options of muster. With `--` among
    the `late_options`, `ls -- -l` means `ls -l`. Errors: UsageError if the line is ambiguous."""
    index = 0
    has_name = False
    while index < len(words):
        word = words[index]
        if word == "--":
            return Divided(words[:index], words[index + 1 :])
        if _is_option(word):
            index += _option_length(words[index:], takes_value) or 1
        elif has_name:
            late, command, warning = _divide_command(words[index:], takes_value, late_options)
            return Divided([*words[:index], *late], command, warning)
        else:
            has_name = True
            index += 1
    return Divided(words, [])


def _divide_command(
    words: Sequence[str], takes_value: Mapping[str, bool], late_options: Collection[str]
) -> Divided:
    """Find the late options in a command that has no `--` before it."""
    end = words.index("--") if "--" in words else len(words)
    start = next((index for index in range(end) if _is_option(words[index])), end)
    rest = words[end + 1 :]
    options = _only_options(words[start:end], takes_value)
    if start == end and any(map(_is_option, rest)):
        options = ["--"]
    if not options:
        return Divided([], words)
    late = [each for each in options if each in late_options]
    fix = f"write muster's options first, and then -- before {words[0]}"
    if not late:
        return Divided([], words, f"{words[0]} gets the {options[0]} after it: to be clear, {fix}")
    if late != options:
        raise UsageError(f"{' and '.join(options)} may be for muster or for {words[0]}: {fix}")
    warning = f"muster takes {' and '.join(late)} for itself, and not for {words[0]}: {fix}"
    return Divided(words[start:end], [*words[:start], *rest], warning)


def _only_options(words: Sequence[str], takes_value: Mapping[str, bool]) -> list[str]:
    """The names of muster's options, if these words are nothing but those and their values."""
    names = []
    while words:
        if not (length := _option_length(words, takes_value)):
            return []
        is_long = words[0].startswith("--")
        names.append(words[0].partition("=")[0] if is_long else words[0][:2])
        words = words[length:]
    return names


def _option_length(words: Sequence[str], takes_value: Mapping[str, bool]) -> int:
    """How many of the first words are an option of muster with its value; 0 if they are none."""
    word = words[0]
    if not _is_option(word):
        return 0
    if word.startswith("--"):
        name, value, _ = word.partition("=")
    else:
        while takes_value.get(word[:2]) is False and word[2:]:  # such as -itu
            word = f"-{word[2:]}"
        name, value = word[:2], word[2:]
    if name not in takes_value:
        return 0
    if value or not takes_value[name]:
        return 1
    return 2 if words[1:] and not _is_option(words[1]) else 0


def _is_option(word: str) -> bool:
    """For argparse, a lone dash, a negative number and a text with spaces are values."""
    return word.startswith("-") and not re.fullmatch(r"-[\d.]*|[^=]* .*", word, re.DOTALL)
