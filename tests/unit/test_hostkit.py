"""The kit's ledger and visitor object to what is wrong, and to nothing else."""

import http.server
import threading

import pytest

from hostkit.ledger import Ledger, Period, Request, overlapping
from hostkit.visitor import Visitor, Website
from hostkit.waiting import Failed, until

LEDGER = Ledger(
    [
        Request("shop", "a", 1, 2),
        Request("shop", "b", 3, 4, error="refused"),
        Request("shop", "c", 7, 8),
    ]
)


def tokens(requests):
    return "".join(each.token for each in requests)


@pytest.mark.parametrize(
    ("kept", "announced", "lost"),
    [
        ("ac", [], ""),
        ("b", [], "ac"),
        ("", [Period("shop", 7.5, 9)], "a"),
        ("", [Period("shop", 2.5, 6.5), Period("wiki", 0, 9)], "ac"),
    ],
)
def test_an_acknowledged_write_is_lost_unless_it_is_kept_or_announced(kept, announced, lost):
    assert tokens(LEDGER.lost(kept, announced)) == lost


def test_only_a_period_of_its_service_excuses_a_failure():
    assert tokens(LEDGER.failed([Period("wiki", 0, 9), Period("shop", 5, 9)])) == "b"
    assert not LEDGER.failed([Period("shop", 4, 9)])


def test_a_gap_includes_failures_and_both_ends():
    assert [LEDGER.gap_s(0, 9), LEDGER.gap_s(-9, 9), LEDGER.gap_s(0, 20)] == [6, 11, 12]


def test_a_long_run_overlaps_all_that_lie_within_it():
    runs = [Period("a", 0, 9), Period("a", 1, 2), Period("b", 0, 9), Period("a", 3, 10)]
    assert list(overlapping(runs)) == [Period("a", 1, 2), Period("a", 3, 9)]


def test_a_visitor_records_each_status_but_200_as_a_failure():
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response_only(int(self.path[1:]))
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        site = Website(*server.server_address, timeout_s=60)
        statuses = iter([200, 502, *[200] * 10**5])
        with Visitor(lambda x: site.get(f"/{x}"), tokens=statuses, interval_s=0.001) as ledger:
            until(lambda: len(ledger) > 2, "it sends nothing")
        server.shutdown()
    assert [each.token for each in ledger.failed()] == [502]


def test_a_bug_in_a_visitor_fails_the_test():
    called = threading.Event()
    visitor = Visitor(lambda _: called.set() or 1 / 0)
    called.wait()
    with pytest.raises(ZeroDivisionError):
        visitor.close()


def test_a_wait_fails_with_its_reason():
    with pytest.raises(Failed, match="after 0 s, it never comes"):
        until(lambda: False, "it never comes", within_s=0)
