"""`muster state export`, against a daemon that answers what the test says."""

from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.states import pieces_of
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
    assert "line 2" in refused.stderr
    assert "states.import" not in [request.method for request in daemon.requests]
