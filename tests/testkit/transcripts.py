"""Read the transcripts in the documentation, and compare their output.

A fenced block of kind `console` shows commands on several hosts, with their output:

    web1# muster kv put colour blue
    committed: colour at revision 1
    web2# cat > /etc/muster/muster.toml <<'END'
    > [cluster]
    > END
    (web3 loses its power)

`NAME# ` begins a command that root runs on this host, `laptop$ ` one of the operator, and `> `
continues it. The next lines are its output.
 There, `…` stands for any text on a line, and alone on a line for any number of lines. If no
output is shown, any output is correct. The command must succeed, unless the output ends with
`[exit N]`. A line in brackets is an event on a host: it loses its power, or its disk.

If the first line of the output ends with `(paste it)`, the command asks for the cluster's secret.

A command that only reads is repeated until it prints the documented output, for as long as a reader
would wait.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

RETRY_TIMEOUT_S = 60.0
READ_ONLY_COMMANDS = re.compile(
    r"muster (status|members|raft|partition|upgrade|safe-to-stop|events|doctor|agents|info"
    r"|discovery|topology)( --?\w[^|;&]*)?|muster kv (get|ls) .*|muster keys status"
)
PASTE = "(paste it)"
_PROMPT = re.compile(r"(\w+)[#$] (.*)")
_EVENT = re.compile(r"\((\w+) loses its (power|disk)\)")
_EXIT = re.compile(r"\[exit (\d+)\]")


@dataclass
class Step:
    """A command with its documented output; or, without a command, an event on a host."""

    line: int
    host: str
    command: str
    shown: list[str] = field(default_factory=list)
    exit_code: int = 0
    loses: str = ""


def steps_of(text: str) -> Iterator[Step]:
    """All steps of a page, in their order."""
    for line, block in _blocks(text):
        step: Step | None = None
        for number, content in enumerate(block, start=line):
            if event := _EVENT.fullmatch(content):
                if step is not None:
                    yield step
                step = None
                yield Step(number, event[1], "", loses=event[2])
            elif prompt := _PROMPT.fullmatch(content):
                if step is not None:
                    yield step
                step = Step(number, prompt[1], prompt[2])
            elif step is None:
                raise AssertionError(f"line {number}: before any command: {content}")
            elif content == ">" or content.startswith("> "):
                step.command += "\n" + content[2:]
            elif code := _EXIT.fullmatch(content):
                step.exit_code = int(code[1])
            else:
                step.shown.append(content)
        if step is not None:
            yield step


def _blocks(text: str) -> Iterator[tuple[int, list[str]]]:
    """The `console` blocks: the number of their first line, and their lines."""
    block: list[str] | None = None
    began = 0
    for number, line in enumerate(text.splitlines(), start=1):
        if block is None and line.strip() == "```console":
            block = []
            began = number + 1
        elif block is not None and line.strip() == "```":
            yield began, block
            block = None
        elif block is not None:
            block.append(line.rstrip())


def matches(shown: list[str], output: str) -> bool:
    """Whether the `output` fits the documented lines. If there are none, any output fits."""
    if not shown:
        return True
    parts = []
    for line in shown:
        if line.strip() == "…":
            parts.append(r"(?:[^\n]*\n)*?")
        else:
            words = [r"\s+".join(map(re.escape, re.split(" +", part))) for part in line.split("…")]
            parts.append(".*?".join(words) + r"[ ]*\n")
    return (
        re.fullmatch("".join(parts), output if output.endswith("\n") else output + "\n") is not None
    )
