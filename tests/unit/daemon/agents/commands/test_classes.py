"""`muster state export`, against a daemon that answers what the test says."""

import pytest

from muster.control.cli.render import Terminal
from muster_protocol.agents.export_lines import agents_in
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.states import pieces_of
from muster_protocol.errors import UsageError
from testkit.commandline import muster
from testkit.fake_daemon import HANG_UP, Stream


def test_an_export_whose_daemon_dies_ends_with_a_line_that_no_import_accepts(daemon, tmp_path):
    environ = {"MUSTER_SOCKET": str(daemon.path)}
    pieces = pieces_of("anna", encode(SavedState(1, "one", encode({}))), {})
    daemon.answers("states.export", Stream([*pieces, HANG_UP]))
    export = muster("state", "export", "chat", environ=environ)
    assert export.code != 0
    _, last = export.out.splitlines()
    assert last == "this export is incomplete: it ends after 1 agent"
    assert last in export.stderr

    path = tmp_path / "chat.jsonl"
    path.write_text(export.out)
    refused = muster("state", "import", "chat", str(path), environ=environ)
    assert refused.code != 0
    assert "line 2: this export is incomplete" in refused.stderr
    assert "states.import" not in [request.method for request in daemon.requests]


def test_an_export_that_is_killed_after_any_write_is_refused(daemon, monkeypatch):
    writes = []
    monkeypatch.setattr(Terminal, "write_bytes", lambda _, data: writes.append(data))
    saved = encode(SavedState(1, "one", encode({})))
    daemon.answers("states.export", Stream([pieces_of(key, saved, {})[0] for key in "abc"]))
    assert muster("state", "export", "chat", environ={"MUSTER_SOCKET": str(daemon.path)}).code == 0
    assert [agent.key for agent in agents_in(b"".join(writes).splitlines())] == ["a", "b", "c"]
    for count in range(1, len(writes)):
        with pytest.raises(UsageError, match="truncated"):
            list(agents_in(b"".join(writes[:count]).splitlines()))
