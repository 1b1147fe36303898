"""The requests of the outside clients, and the verdict on their ledger. No code is muster's."""

import hashlib
import itertools
import uuid

from hostkit.ledger import repeated

CALLS = {"front": "stock"}


def tokens(site):
    """Each is a method, and a unique path."""
    methods = itertools.cycle(("GET", "POST", "POST"))
    return ((method, f"/{site}/{uuid.uuid4().hex}") for method in methods)


def body_of(path):
    return path.encode() * 600


def line_of(path):
    return f"{path} {hashlib.sha256(body_of(path)).hexdigest()}"


def send(website, token):
    method, path = token
    response = website.request(method, path, body_of(path) if method == "POST" else None)
    return response.json() | {"certificate": response.certificate}


def violations(ledger, arrivals, excuses):
    """All broken promises. `arrivals`: the lines that each site has written. `excuses`: the periods
    in which requests may fail."""
    for site, lines in arrivals.items():
        paths = [line.split()[0] for line in lines]
        yield from (f"POST {path} arrived twice" for path in repeated(paths))
        yield from (f"POST {x} arrived at {site}" for x in paths if not x.startswith(f"/{site}/"))
    yield from (f"this has failed: {each}" for each in ledger.failed(excuses))
    arrived = {line for lines in arrivals.values() for line in lines}
    certificates = {}
    for each in ledger.acknowledged():
        (method, path), answer = each.token, each.answer
        called = answer.get("called", {})
        if (answer["site"], called.get("site")) != (each.service, CALLS.get(each.service)):
            yield f"this got another site's answer: {each}"
        if "sick" in (answer["release"], called.get("release")):
            yield f"this reached a version that was rolled back: {each}"
        if method == "POST" and line_of(path) not in arrived:
            yield f"this was answered, but its body has not arrived intact: {each}"
        if certificates.setdefault(each.service, answer["certificate"]) != answer["certificate"]:
            yield f"this got another certificate: {each}"
