"""The judge of `make acceptance NAME=outages` objects to planted faults, and to nothing else."""

import pytest

from acceptance.outages.judge import Aim, Evidence, Run, objections
from hostkit.ledger import Ledger, Period, Request

WRITES = Ledger(Request("wiki", str(at), at - 0.1, at, {"node": "n2"}) for at in range(101, 161))
TOKENS = [each.token for each in WRITES]
REFUSED = Request("wiki", "x", 120.0, 120.1, error="status 503")
SENTRY = Run("sentry", "n2", range(161))
WIKI = Run("wiki", "n2", range(161))
STOPPED = Run("wiki", "n2", range(130), is_graceful=True)
KILLED = Run("wiki", "n2", range(130))
ELSEWHERE = Run("wiki", "n3", range(131, 161))
CALM = Evidence(100.0, 160.0, [SENTRY, WIKI], WRITES, TOKENS)
MOVED = CALM._replace(runs=[SENTRY, ELSEWHERE, STOPPED], has_ingress_stopped=True)
LOSS = {"kept": TOKENS[:20] + TOKENS[30:], "announced": [Period("wiki", 120.5, 135.0)]}
GOOD = {
    Aim.UNNOTICED: CALM,
    Aim.RUNS_ON: CALM._replace(requests=Ledger([WRITES[0], REFUSED])),
    Aim.MOVES: MOVED,
    Aim.ANNOUNCED: MOVED._replace(runs=[KILLED, ELSEWHERE], **LOSS),
}


@pytest.mark.parametrize("aim", Aim)
def test_the_judge_accepts_what_the_aim_allows(aim):
    assert list(objections(GOOD[aim], aim)) == []


@pytest.mark.parametrize(
    ("aim", "planted", "text"),
    [
        (Aim.UNNOTICED, {"requests": Ledger([*WRITES, REFUSED])}, "1 requests have failed"),
        (Aim.UNNOTICED, {"requests": Ledger(WRITES[:10] + WRITES[16:])}, "waited for 7.0 s"),
        (
            Aim.UNNOTICED,
            {"requests": Ledger([Request("wiki", "101", 98, 99)])},
            "waited for 60.0 s",
        ),
        (Aim.UNNOTICED, {"runs": [KILLED, ELSEWHERE]}, "wiki stopped"),
        (Aim.UNNOTICED, {"runs": [SENTRY]}, "no records"),
        (Aim.UNNOTICED, {"kept": [*TOKENS, "101"]}, "a write twice"),
        (Aim.RUNS_ON, {"runs": [WIKI._replace(is_graceful=True)]}, "wiki stopped"),
        (Aim.RUNS_ON, {"runs": [WIKI, SENTRY._replace(beats=[100, 160])]}, "stood still"),
        (Aim.RUNS_ON, {"has_ingress_stopped": True}, "the ingress has stopped"),
        (Aim.MOVES, {"runs": [KILLED, ELSEWHERE]}, "was killed"),
        (Aim.MOVES, {"runs": [WIKI]}, "should move once"),
        (Aim.MOVES, {"runs": [STOPPED, ELSEWHERE._replace(host="n2")]}, "should move once"),
        (Aim.MOVES, {"runs": [STOPPED, ELSEWHERE, KILLED._replace(program="sentry")]}, "sentry"),
        (Aim.MOVES, LOSS, "10 writes are lost"),
        (Aim.ANNOUNCED, {"announced": []}, "10 writes are lost"),
        (Aim.ANNOUNCED, {"announced": [Period("wiki", 120.5, 127.5)]}, "3 writes are lost"),
        (Aim.ANNOUNCED, {"announced": [Period("wiki", 122.5, 135.0)]}, "2 writes are lost"),
        (Aim.ANNOUNCED, {"runs": [ELSEWHERE, WIKI]}, "ran twice"),
    ],
)
def test_the_judge_objects_to_a_planted_fault(aim, planted, text):
    (objection,) = objections(GOOD[aim]._replace(**planted), aim)
    assert text in objection
