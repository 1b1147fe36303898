"""HAProxy's errors in the log of the ingress."""

from muster.ingress.haproxy_log import ErrorLog


def line(status, state):
    return (
        f'{{"at":1,"path":"/secret","status":{status},"size":0,"ms":1,"program":"-",'
        f'"via":"reads3/10.0.0.1-80","end":"{state}"}}'
    )


def test_a_line_that_was_cut_does_not_show_its_path():
    notes = []
    ErrorLog(str, notes.append).read(line(502, "PH")[:40])
    (note,) = notes
    assert "secret" not in note


def test_an_error_is_explained_once_and_its_repeats_are_counted():
    notes = []
    log = ErrorLog({"3": "shop.test"}.get, notes.append)
    for ending in ((500, "--"), (404, "LR"), (-1, "CC"), *[(502, "PH")] * 50):
        log.read(line(*ending))
    (first,) = notes
    assert first.startswith("status 502 for shop.test: the backend's response is not valid HTTP")
    log.flush()
    log.read(line(502, "PH"))
    log.flush()
    assert notes == [first, f"50 times in all: {first}", first]
