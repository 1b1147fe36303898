"""Type checkers know the parameters and the answer of a call by a method."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]

PROGRAM = """
import msgspec
import muster
from muster.testing import AgentHarness, Cluster


class Receipt(msgspec.Struct):
    euros: float


class Cart(muster.Agent):
    state: Receipt

    @muster.action
    def add(self, item: str, count: int = 1) -> dict[str, int]:
        self.plan(60.0, Cart.add, item="milk")
        self.plan(60.0, Cart.add, item=5)  # wrong
        self.state.euros = "a lot"  # wrong
        return {item: count}

    @muster.action(retries=5)
    async def pay(self, euros: float) -> Receipt:
        stock: int = await self.cluster.agent("stock").call(Stock.take, "tea")
        text: str = await self.cluster.agent("stock").call(Stock.take, "tea")  # wrong
        return Receipt(euros * stock)

    outcomes = {"pay": add}
    schedules = (muster.Every(60.0, add),)


class Stock(muster.Agent):
    @muster.action
    def take(self, item: str) -> int:
        return 1


def blocking(cluster: muster.Client) -> None:
    cart = cluster.agent("cart", "anna", timeout_s=5.0)
    items: dict[str, int] = cart.call(Cart.add, item="tea", count=2)
    receipt: Receipt = cart.call(Cart.pay, 2.5)
    cart.call(Cart.add, itm="tea")  # wrong
    cart.call(Cart.add)  # wrong
    cart.call(Cart.add, item="tea", count="two")  # wrong
    cart.call(Cart.remove, item="tea")  # wrong
    total: int = cart.call(Cart.add, item="tea")  # wrong
    number: int = cart.call(Cart.pay, euros=2.5)  # wrong
    number = cart.call("count", item="tea", timeout_s=2.0)


async def waiting(cluster: muster.AsyncClient, test: Cluster, harness: AgentHarness) -> None:
    items: dict[str, int] = await cluster.agent("cart").call(Cart.add, "tea")
    receipt: Receipt = await cluster.agent("cart").call(Cart.pay, euros=2.5)
    receipt = await test.agent("cart").call(Cart.pay, euros=2.5)
    receipt = await harness.call(Cart.pay, euros=2.5)
    receipt = await cluster.agent("cart").call(Cart.add, "tea")  # wrong
    await cluster.agent("cart").call(Cart.pay, dollars=2.5)  # wrong
    await test.agent("cart").call(Cart.pay, dollars=2.5)  # wrong
    await harness.call(Cart.pay, dollars=2.5)  # wrong
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    "checker", [("mypy",), ("pyright", "--pythonpath", ROOT / ".venv" / "bin" / "python")]
)
def test_a_type_checker_finds_each_wrong_call(checker: tuple[str, ...], tmp_path: Path) -> None:
    if shutil.which(checker[0]) is None:
        pytest.skip(f"no {checker[0]}: .ci/install installs it")
    shop = (ROOT / "examples/webshop/shop.py").read_text()
    right, wrong = "customer=self.key, items=items)", "client=self.key, items=items)  # wrong"
    assert right in shop
    programs = {"program.py": PROGRAM, "shop.py": shop.replace(right, wrong)}
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
    done = subprocess.run(
        [*checker, *(tmp_path / name for name in programs)],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    errors = [
        line for line in done.stdout.splitlines() if "aiohttp" not in line
    ]  # if it is missing
    found = set(re.findall(r"(\w+\.py):(\d+):.* error:", "\n".join(errors)))
    assert found == {
        (name, str(number))
        for name, text in programs.items()
        for number, line in enumerate(text.splitlines(), 1)
        if line.endswith("# wrong")
    }, done.stdout
