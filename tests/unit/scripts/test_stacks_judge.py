"""The judge of `make acceptance NAME=stacks` must find what is wrong."""

from __future__ import annotations

import pytest

from acceptance.stacks_judge import Excuse, Request, ledger_line, violations

ANSWER = {"site": "front", "release": "1", "called": {"site": "stock", "release": "1"}}
POST = Request("front", "POST", "/front/1", 1.0, 2.0, ANSWER, "01")
LINE = ledger_line(POST.path)
EXCUSES = [Excuse(["front"], 5.0, 6.0), Excuse(["shop"], 0.0, 9.0)]


@pytest.mark.parametrize(
    ("changes", "ledgers", "expected"),
    [
        ({}, {}, ""),
        ({"error": "reset", "ended": 5.5}, {}, ""),
        ({"error": "reset"}, {}, "failed"),
        ({"error": "reset", "began": 6.5, "ended": 7.0}, {}, "failed"),
        ({"answer": ANSWER | {"site": "shop"}}, {}, "another site's answer"),
        ({"answer": ANSWER | {"called": {"site": "blog"}}}, {}, "another site's answer"),
        ({"answer": ANSWER | {"release": "sick"}}, {}, "rolled back"),
        ({"serial": "02"}, {}, "another certificate"),
        ({"path": "/front/2"}, {"front": [LINE, "/front/2 00"]}, "not arrived intact"),
        ({}, {"front": [LINE, LINE]}, "arrived 2 times"),
        ({}, {"shop": [LINE]}, "arrived at shop"),
    ],
)
def test_the_judge_finds_each_broken_promise(changes, ledgers, expected):
    found = violations([POST, POST._replace(**changes)], {"front": [LINE]} | ledgers, EXCUSES)
    assert [expected in each for each in found] == ([True] if expected else [])
