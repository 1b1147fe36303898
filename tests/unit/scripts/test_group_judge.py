"""The judge of `make acceptance NAME=group` must find what is wrong."""

import pytest

from acceptance.group_judge import doubled, forgetful
from hostkit.ledger import Ledger, Request

ONCE = [("nginx", "n2"), ("mount", "n2")]
TWICE = [*ONCE, ("nginx", "n3")]


@pytest.mark.parametrize(
    ("looks", "expected"), [([ONCE], []), ([TWICE, TWICE], ["nginx"]), ([TWICE, TWICE[1:]], [])]
)
def test_the_judge_finds_two_instances(looks, expected):
    assert doubled(iter(looks).__next__) == expected


@pytest.mark.parametrize(("answers", "count"), [([1, 2, 4], 0), ([2, 2], 1), ([1, 2, 1], 1)])
def test_the_judge_finds_a_lost_write(answers, count):
    assert len(forgetful(Ledger(Request("", "", 0, 0, each) for each in answers))) == count
