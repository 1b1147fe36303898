"""The judge of `make acceptance NAME=stacks` must find what is wrong."""

import pytest

from acceptance.stacks.judge import line_of, violations
from hostkit.ledger import Ledger, Period, Request

CALLED = {"site": "stock", "release": "1"}
ANSWER = {"site": "front", "release": "1", "called": CALLED, "certificate": "01"}
POST = Request("front", ("POST", "/front/1"), 1.0, 2.0, ANSWER)
LINE = line_of("/front/1")
EXCUSES = [Period("front", 5.0, 6.0), Period("shop", 0.0, 9.0)]


@pytest.mark.parametrize(
    ("changes", "arrivals", "expected"),
    [
        ({}, {}, ""),
        ({"error": "reset", "ended": 5.5}, {}, ""),
        ({"error": "reset"}, {}, "failed"),
        ({"error": "reset", "began": 6.5, "ended": 7.0}, {}, "failed"),
        ({"answer": ANSWER | {"site": "shop"}}, {}, "another site's answer"),
        ({"answer": ANSWER | {"called": {"site": "blog"}}}, {}, "another site's answer"),
        ({"answer": ANSWER | {"release": "sick"}}, {}, "rolled back"),
        ({"answer": ANSWER | {"certificate": "02"}}, {}, "another certificate"),
        ({"token": ("POST", "/front/2")}, {"front": [LINE, "/front/2 00"]}, "not arrived intact"),
        ({}, {"front": [LINE, LINE]}, "arrived twice"),
        ({}, {"shop": [LINE]}, "arrived at shop"),
    ],
)
def test_the_judge_finds_each_broken_promise(changes, arrivals, expected):
    ledger = Ledger([POST, POST._replace(**changes)])
    found = violations(ledger, {"front": [LINE]} | arrivals, EXCUSES)
    assert [expected in each for each in found] == ([True] if expected else [])
