"""The judges of the acceptance tests `noise`, `orders` and `jobs` object to a faulty cluster."""

from types import SimpleNamespace

import pytest

from acceptance.jobs_consumer import SHORT
from acceptance.test_jobs import violations
from acceptance.test_noise import DAY, FAULTS, Month, objections
from acceptance.test_orders import wrongly_paid


@pytest.mark.parametrize(
    ("left_out", "more", "count"), [(0, [], 0), (1, [], 1), (0, [(1.0, "the laptop is off")], 1)]
)
def test_noise_objects_to_a_missing_or_needless_alert(left_out, more, count):
    lines = [(day + 0.1, words[0]) for day, _, words in FAULTS.values()][left_out:] + more
    messages = [(day * DAY, SimpleNamespace(text=text)) for day, text in lines]
    assert len(list(objections(messages))) == count


def test_the_fake_leader_of_noise_has_all_that_the_product_reads():
    """Not every change runs the whole month."""
    assert list(Month().tell()) == []


@pytest.mark.parametrize(
    ("status", "charged", "refunded", "count"),
    [
        ("shipped", "a", "", 0),
        ("cancelled", "a", "a", 0),
        ("shipped", "", "", 1),
        ("shipped", "ab", "", 1),
        ("shipped", "ab", "a", 1),
        ("cancelled", "a", "", 1),
    ],
)
def test_orders_objects_unless_a_shipped_order_alone_is_paid_once(status, charged, refunded, count):
    assert len(list(wrongly_paid({1: status}, dict.fromkeys(charged, 1), set(refunded)))) == count


@pytest.mark.parametrize(
    ("lines", "count"),
    [
        ("began 0 1,began 0 2,finished 0 2,done 0 2,finished 0 1,lost 0 1", 0),
        ("began 0 1", 1),
        ("began 0 1,finished 0 1,done 0 1,began 0 2", 1),
        ("began 0 1,began 0 1,finished 0 1", 1),
        ("began 0 1,began 0 2,finished 0 1,done 0 1,done 0 2", 1),
    ],
)
def test_jobs_objects_to_a_job_that_is_lost_or_wrongly_repeated(lines, count):
    ledger = f"{lines},began {SHORT} 2,finished {SHORT} 2".replace(",", "\n")
    assert len(list(violations(ledger, [0, SHORT], set()))) == count
