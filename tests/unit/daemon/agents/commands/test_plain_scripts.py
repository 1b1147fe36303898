"""A file without an agent never reaches a host, whose import would run it."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from muster.agents.commands.packing import packed
from muster.agents.commands.plain_scripts import may_have_agent
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon

SCRIPTS = [
    "print('an invoice')",
    "import muster\nmuster.Client().kv.put('a', b'')",
    "class Invoice:\n  pass\nclass Late(Invoice, Exception):\n  pass",
    "import http.server\nclass Handler(http.server.BaseHTTPRequestHandler):\n  pass",
    "from http.server import *\nclass Handler(BaseHTTPRequestHandler):\n  pass",
    "from dataclasses import dataclass as d\n@d(frozen=True)\nclass Row:\n  pass",
    "from collections import namedtuple\nclass Row(namedtuple('Row', 'a')):\n  pass",
    "from typing import Generic, TypeVar\nT = TypeVar('T')\nclass Box(Generic[T]):\n  pass",
    "from pydantic import BaseModel\nclass Row(BaseModel):\n  pass\nprint(type(Row))",
    "from pydantic_ai import Agent\nAgent('a model').run_sync('pay the refunds')",
    "import sqlmodel\nsqlmodel.Session().exec('delete from invoices')",
]

IN_DOUBT = [
    "import muster as m\nclass Jobs(m.Queue):\n  pass",
    "from muster import *\nclass Jobs(Queue):\n  pass",
    "from shop import Base\nclass Cart(Base[int]):\n  pass",
    "from .abc import Base\nclass Cart(Base):\n  pass",
    "import shop\nBase = shop.base()\nclass Cart(Base):\n  pass",
    "import shop\nclass Cart(shop.base()):\n  pass",
    "import sys\nclass Jobs(sys.modules['muster'].Queue):\n  pass",
    "import shop\n@shop.agent\nclass Cart:\n  pass",
    "import shop\nclass Cart(metaclass=shop.Meta):\n  pass",
    "import shop\nCart = type('Cart', (shop.Base,), {})",
    "import muster, shop\nCart = shop.make(muster.Agent, __name__)",
    "exec(open('cart.txt').read())",
    "from shop import Cart\nCart.__module__ = __name__",
    "def make(base):\n  class Cart(base):\n    pass\n  return Cart",
    "try:\n  from shop import Queue\nexcept OSError:\n  from queue import Queue\nclass J(Queue): 0",
]


@pytest.mark.parametrize("source", SCRIPTS + IN_DOUBT)
def test_only_a_file_that_cannot_have_an_agent_is_a_script(source: str) -> None:
    assert may_have_agent(ast.parse(source)) is (source in IN_DOUBT)


@pytest.mark.parametrize(
    "line",
    [
        "run invoice.py",
        "run invoice.py 2027",
        "run --name invoice -- invoice.py",
        "run --name invoice --once --keyed invoice.py",
        "run folder",
        "apply --yes programs.toml",
    ],
)
def test_a_script_is_refused_before_any_host_gets_it(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("folder").mkdir()
    for file in ("invoice.py", "folder/agent.py"):
        Path(file).write_text(SCRIPTS[0])
    Path("programs.toml").write_text('[invoice]\ncommand = ["invoice.py"]\n')
    outcome = muster(*line.split(), environ={"MUSTER_SOCKET": str(daemon.path)})
    assert outcome.code == 2
    assert "defines no agent" in outcome.stderr
    assert "--deps" in outcome.stderr
    assert not daemon.params("programs.put")


def test_a_named_module_and_a_directory_with_its_own_imports_are_sent(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("")
    (tmp_path / "agent.py").write_text("import shop\nCart = shop.make(__name__)\n")
    assert packed(str(tmp_path), "")[0].module == "agent"
    assert packed(str(tmp_path / "shop.py"), "", "shop")[0].module == "shop"
