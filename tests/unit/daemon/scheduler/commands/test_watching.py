"""What `muster run --watch` takes for a change, and what it refuses."""

from argparse import Namespace

import pytest

from muster.scheduler.commands.watching import CodeFiles, watch
from muster_protocol.errors import UsageError


def test_only_new_contents_of_code_are_a_change(tmp_path):
    (tmp_path / ".musterignore").write_text("notes.txt")
    (tmp_path / "agent.py").write_text("a")
    files = CodeFiles(str(tmp_path), [str(tmp_path.resolve() / "weights")])
    before = files.digests()
    for name in ("agent.py", ".agent.py.swp", "agent.py~", "run.log", "notes.txt", "weights"):
        (tmp_path / name).write_text("a")
    assert files.digests() == before
    (tmp_path / "agent.py").write_text("ab")
    assert files.digests()["agent.py"] != before["agent.py"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"command": ["--", "sleep", "9"]}, "needs code that muster sends"),
        ({"image": "shop"}, "needs code that muster sends"),
        ({"command": ["missing.py"]}, "no such file"),
        ({"secret": ["password"]}, "NAME=FILE"),
    ],
)
def test_what_cannot_be_watched_is_refused(tmp_path, options, reason):
    (tmp_path / "agent.py").touch()
    unset = dict.fromkeys(("pool", "project", "image", "deps", "module"), "")
    args = Namespace(**{**unset, "command": [str(tmp_path)], **options})
    with pytest.raises(UsageError, match=reason):
        watch(args, Namespace(as_json=False), pytest.fail)
