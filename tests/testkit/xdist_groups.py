"""A pytest plugin that makes `xdist_group` work with pytest 9.2.

pytest-xdist 3.8 appends the group to a test's `_nodeid`, but pytest now reads `_id`. Without this
plugin, `--dist loadgroup` silently ignores all groups, and each worker builds their fixtures again.
"""

from __future__ import annotations

import pytest


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        with_group = getattr(item, "_nodeid", item.nodeid)
        if with_group != item.nodeid:
            item._id = item._id.parse(with_group)
