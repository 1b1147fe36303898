"""HAProxy's errors in the log of the ingress."""

from muster.ingress.haproxy_log import ErrorLog


def test_an_error_is_explained_once_and_its_repeats_are_counted():
    notes = []
    log = ErrorLog({"3": "shop.test"}.get, notes.append)
    for ending in ("500 state=--", "404 state=LR", "-1 state=CC", *["502 state=PH"] * 50):
        log.read(f"slot=3 status={ending}")
    (first,) = notes
    assert first.startswith("status 502 for shop.test: the backend's response is not valid HTTP")
    log.flush()
    log.read("slot=3 status=502 state=PH")
    log.flush()
    assert notes == [first, f"50 times in all: {first}", first]
