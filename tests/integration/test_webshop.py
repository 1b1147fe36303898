"""The example of a web shop on three real nodes, one of which dies."""

from __future__ import annotations

import json
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytest.importorskip("aiohttp", reason="the shop needs it: pip install aiohttp")
pytestmark = pytest.mark.integration

SHOP = Path(__file__).parents[2] / "examples/webshop"


def ask(path: str, body: Any = None) -> Any:
    """Send a request to the web service. A body makes it a POST."""
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(f"http://127.0.0.1:8000{path}", data, timeout=IN_TIME_S) as answer:
        return json.loads(answer.read())


def test_the_shop_sells_although_a_host_dies(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    """Each program has only the rights that shop.toml gives it."""
    cluster = make_cluster()
    first = with_workers(cluster)
    declared = (SHOP / "shop.toml").read_text()
    for old, new in {
        "/srv/shop/venv/bin/python": sys.executable,
        "/srv/shop": str(SHOP),
        '"shop.py"': f'"{SHOP}/shop.py"',
        'env = { SHOP_SMTP = "127.0.0.1:25" }': 'on = "n1"',
        "[web]": '[web]\non = "n1"\nenv = { SHOP_BIND = "127.0.0.1" }',
    }.items():
        declared = declared.replace(old, new)
    (tmp_path / "shop.toml").write_text(declared)
    muster(first, "apply", "--yes", str(tmp_path / "shop.toml"))
    assert ask("/carts/anna/items", {"item": "tea"}) == {"tea": 1}
    cluster.nodes[2].kill()
    assert ask("/carts/anna/items", {"item": "tea", "count": 2}) == {"tea": 3}
    assert ask("/carts/anna/order", {}) == {"order": "anna-1"}
    wait_for(lambda: "Thank you" in muster(first, "logs", "mailer"), IN_TIME_S, "no mail")
    assert ask("/orders/anna-1") == {"items": {"tea": 3}, "status": "paid"}
