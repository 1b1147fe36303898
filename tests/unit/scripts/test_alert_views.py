"""The judge of `make acceptance NAME=alerts` must find views that disagree."""

import pytest

from acceptance import alert_views
from acceptance.alert_views import Row, mistakes_in, without_known_limits

FAILED = Row("n5 has failed")
LINK = Row("n1 and n5 do not reach each other directly")
LATE = {"alerts": [], "mail": [Row("n5 is back, after 2 min")]}


@pytest.mark.parametrize(
    ("status", "late", "passes"),
    [
        ([Row(FAILED.text, "error")], LATE, True),
        ([Row("n5 is gone", "error")], LATE, False),
        ([Row(FAILED.text, "warning")], LATE, False),
        ([], LATE, False),
        ([Row(FAILED.text, "error")], {**LATE, "alerts": [FAILED]}, False),
        ([Row(FAILED.text, "error")], {**LATE, "mail": [FAILED]}, False),
    ],
)
def test_views_must_agree_on_a_fault_and_on_its_end(status, late, passes):
    found = {"alerts": [Row(FAILED.text, "error")], "status": status, "mail": [FAILED]}
    assert (mistakes_in(found, late) == []) == passes


@pytest.mark.parametrize(
    ("broken_link_in", "status", "mail", "may_lack_mail", "passes"),
    [
        (["mail"], [FAILED], [LINK, FAILED], False, True),
        (["mail"], [FAILED], [], False, False),
        (["mail"], [FAILED], [FAILED, FAILED], False, False),
        (["mail"], [LINK, FAILED], [FAILED], False, False),
        ([], [FAILED], [LINK, FAILED], False, False),
        ([], [FAILED], [], True, True),
        ([], [FAILED], [], False, False),
        ([], [FAILED], [FAILED, FAILED], True, False),
        ([], [], [], True, False),
    ],
)
def test_only_the_known_limits_are_accepted(broken_link_in, status, mail, may_lack_mail, passes):
    found = {"alerts": [FAILED], "status": status, "mail": mail}
    judged = without_known_limits(found, broken_link_in, may_lack_mail=may_lack_mail)
    assert (mistakes_in(judged, LATE) == []) == passes


def test_the_views_are_read_again_only_if_a_problem_has_changed(monkeypatch):
    worse = FAILED._replace(severity="error")
    lasting = iter([[FAILED], [worse]])  # it is worse only while the status is read
    statuses = iter([[worse], []])
    monkeypatch.setattr(alert_views, "lasting_alerts", lambda _: next(lasting, [FAILED]))
    monkeypatch.setattr(alert_views, "status_rows", lambda _: next(statuses))
    for name in ("doctor_rows", "page_rows", "mailed_rows"):
        monkeypatch.setattr(alert_views, name, lambda _: [FAILED])
    found = alert_views.views(None, None)
    assert (found["alerts"], found["status"]) == ([FAILED], [])
