"""`muster new`: writes a small agent with its test, to begin with."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from muster.agents.commands import packing
from muster.control.cli.context import Command, Context, Exit
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser

EXAMPLES = """
muster new counter          # writes counter.py and test_counter.py
python -m pytest test_counter.py
muster run counter.py
muster call counter add amount=3
muster new cart --keyed     # one agent for each customer
"""

AGENT: Final = '''"""An agent that counts. Its state survives the death of its host."""

import msgspec
import muster


class State(msgspec.Struct):
    total: int = 0


class {kind}(muster.Agent):
    state: State

    @muster.action
    def add(self, amount: int = 1) -> int:
        self.state.total += amount
        return self.state.total
'''

TEST: Final = '''"""Runs the agent without a cluster, in simulated time."""

from muster.testing import AgentHarness, simulate

from {module} import {kind}


def test_it_counts():
    async def scenario():
        async with AgentHarness({kind}()) as agent:
            assert await agent.call({kind}.add, amount=2) == 2
            assert await agent.call({kind}.add) == 3

    simulate(scenario)
'''


KEYED_AGENT: Final = '''"""A cart for each customer. Its state survives the death of its host."""

import msgspec
import muster


class State(msgspec.Struct):
    items: dict[str, int] = {{}}


class {kind}(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def add(self, item: str, count: int = 1) -> dict[str, int]:
        self.state.items[item] = self.state.items.get(item, 0) + count
        return self.state.items

    @muster.action
    def empty(self) -> dict[str, int]:
        self.forget()
        return self.state.items
'''

KEYED_TEST: Final = '''"""Runs the agents on a cluster in simulated time."""

from muster.testing import Cluster, simulate

from {module} import {kind}


def test_a_cart_survives_its_host():
    async def scenario():
        async with Cluster({module}={kind}) as cluster:
            anna = cluster.agent("{module}", "anna")
            await anna.call({kind}.add, item="tea")
            await cluster.kill_host()
            assert await anna.call({kind}.empty) == {{"tea": 1}}
            assert await anna.call({kind}.add, item="milk", count=2) == {{"milk": 2}}

    simulate(scenario)
'''


def arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="such as counter")
    parser.add_argument("--keyed", action="store_true", help="with one agent for each key")


def run(args: argparse.Namespace, context: Context) -> int:
    module = args.name
    if re.fullmatch("[a-z][a-z0-9_]*", module) is None:
        raise UsageError(f"{module!r}: use small letters, digits and _, as for a Python module")
    packing.check_name(module)
    kind = "".join(word.capitalize() for word in module.split("_"))
    agent, test = (KEYED_AGENT, KEYED_TEST) if args.keyed else (AGENT, TEST)
    files = {f"{module}.py": agent, f"test_{module}.py": test}
    for file in files:
        if os.path.lexists(file):
            raise UsageError(f"{file} exists already")
    for file, text in files.items():
        with open(file, "x", encoding="utf-8") as output:
            output.write(text.format(module=module, kind=kind))
    written = f"{module}.py and test_{module}.py are written"
    context.terminal.draw([written, f"next: muster run {module}.py"])
    return Exit.OK


NEW = Command(run, EXAMPLES, arguments, asks_daemon=False)
