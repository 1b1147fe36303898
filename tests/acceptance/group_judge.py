"""The judge of `test_group.py`. It shares no code with muster."""

import itertools

from hostkit.ledger import repeated


def doubled(look):
    """All that is on two hosts at once. `look` lists each part with its host, host after host.

    A part may move during a look. So it counts only if a second look finds it on the same hosts.
    """
    first = set(look())
    if not repeated(part for part, _ in first):
        return []
    return repeated(part for part, _ in first.intersection(look()))


def forgetful(increments):
    """The acknowledged increments of a counter that has lost an earlier one."""
    pairs = itertools.pairwise(increments.acknowledged())
    return [later for earlier, later in pairs if later.answer <= earlier.answer]
