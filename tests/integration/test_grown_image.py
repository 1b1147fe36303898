"""Users learn of an image that an import has grown, with a real daemon and worker."""

from __future__ import annotations

import os

import pytest

from testkit.daemons import muster, with_workers
from testkit.engines import needs_btrfs

pytestmark = [pytest.mark.integration, needs_btrfs]

GROWN = "more than --data-size, and cannot shrink"


def test_an_import_and_a_restore_say_that_the_image_has_grown(make_cluster, tmp_path):
    n1 = with_workers(make_cluster(1))
    volume = "--data", "/srv/app", "--data-engine", "btrfs", "--data-size", "256M"
    assert GROWN not in muster(n1, "run", "--name", "app", *volume, "--", "sleep", "600")
    (n1.directory / "data/srv/app/large").write_bytes(os.urandom(2**20) * 120)
    muster(n1, "backup", str(tmp_path / "backup"))
    muster(n1, "stop", "app")
    (archive,) = (tmp_path / "backup").rglob("app.tar")
    assert GROWN in muster(n1, "data", "import", "app", str(archive))
    assert GROWN in muster(n1, "data")
    muster(n1, "rm", "app")
    output = muster(n1, "restore", str(tmp_path / "backup"), "--only", "app")
    assert GROWN in output
    assert "kept aside: see muster data app" in output
