"""Which class of a module is the agent."""

from __future__ import annotations

from pathlib import Path

import pytest

from muster.agents.process.loading import CannotLoad, load
from muster.client._own_files import DIRECTORY_VARIABLE
from muster_protocol.programs.records import AgentCode

SHOP = """
from muster import Agent

class Cart(Agent): pass
class Stock(Agent): pass
"""


def test_a_wrong_class_is_refused_with_those_of_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop_of_two.py").write_text(SHOP)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(CannotLoad, match=r"shop_of_two has no agent Stok; it has Cart, Stock$"):
        load(AgentCode(module="shop_of_two", kind="Stok"))
    assert load(AgentCode(module="shop_of_two", kind="Stock")).__name__ == "Stock"


def test_a_file_that_ends_the_process_is_refused_with_its_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop_without.py").write_text("import sys\nsys.exit('no settings')\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(CannotLoad, match=r"SystemExit: no settings \(shop_without.py, line 2\)"):
        load(AgentCode(module="shop_without"))


def test_a_wrong_declaration_is_refused_with_the_line_of_its_class(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "import muster\nclass Cart(muster.Agent):\n  @muster.action\n  def post(self): ...\n"
    (tmp_path / "shop_hiding.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(CannotLoad, match=r"^Cart.post cannot .* \(shop_hiding.py, line 2\)$"):
        load(AgentCode(module="shop_hiding"))


def test_an_error_of_a_library_is_refused_with_the_users_line(tmp_path, monkeypatch):
    (tmp_path / "bad_settings.py").write_text("import json\njson.loads('{')\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path))
    with pytest.raises(CannotLoad, match=r"^JSONDecodeError.* \(bad_settings.py, line 2\)$"):
        load(AgentCode(module="bad_settings"))


def test_a_wrong_range_is_refused_with_the_users_line(tmp_path, monkeypatch):
    (tmp_path / "rate_of_one.py").write_text("import muster\nmuster.Number(1e-5, 1e-1, 1)\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(CannotLoad, match=r"or log=True \(rate_of_one.py, line 2\)$"):
        load(AgentCode(module="rate_of_one"))


def test_a_wrong_type_is_refused_with_its_parameter_and_the_users_line(tmp_path, monkeypatch):
    text = "import muster\nclass A(muster.Agent):\n  @muster.action\n  def f(self, x: range): ...\n"
    (tmp_path / "ranged.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(CannotLoad, match=r"^A.f, parameter x: .* \(ranged.py, line 2\)$"):
        load(AgentCode(module="ranged"))
