"""Seeded spellings of a path, which some web server may take for that path."""

import random

SLASHES = (
    *("//", "///", "/./", "/%2e/", "/x/../", "/x/%2e%2E/", "/x/.%2e/", "/x/y/../../", "/x/..;/"),
    *("%2f", "%2F", "/%2f", "%2f%2e%2f", "/x%2f..%2f", "\\", "%5c", "/x\\..\\", "%252f", "/;a=b/"),
    *("/x/%252e%252e/", "%c0%af", "/x/%c0%ae%c0%ae/", "/%00/../", "/%23/../", "/%3f/../"),
)
ENDINGS = (";x=1", ".", "%20", "%09", "%00", "%0a", "%3b", "..")
FOLDED = {"i": "%c4%b0", "s": "%c5%bf", "k": "%e2%84%aa"}


def spellings(path, count, seed=0):
    """So many different ones, each with one to three changes."""
    rng = random.Random(seed)
    found = {}
    while len(found) < count:
        parts = list(path)
        for at in rng.sample(range(len(path)), rng.randint(1, 3)):
            parts[at] = _slash(rng, at) if path[at] == "/" else _letter(rng, path[at])
        if (text := "".join(parts)).startswith("/"):
            found[text + rng.choice(("", "", "", "?/public", "?x=/../.."))] = None
    return list(found)


def _slash(rng, at):
    return rng.choice(ENDINGS) + "/" if at and rng.random() < 0.3 else rng.choice(SLASHES)


def _letter(rng, letter):
    code = ord(letter)
    escaped = f"%{code:02x}", f"%{code:02X}"
    odd = letter.upper(), f"%25{code:02x}", f"%u{code:04x}", FOLDED.get(letter, letter)
    return rng.choice(escaped if rng.random() < 0.7 else odd)
