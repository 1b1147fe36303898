"""An empty file is often the rest of an export that has failed."""

import argparse
from unittest.mock import Mock

from muster.agents.commands.classes import VERBS
from muster_protocol.control.states import ImportResult


def test_an_empty_file_gets_a_warning_and_no_advice_to_start_the_class(tmp_path):
    file = tmp_path / "chat.jsonl"
    file.touch()
    context = Mock()
    context.client.states.import_lines.return_value = ImportResult(imported=0, skipped=[])
    context.client.programs.list.return_value.programs = []
    args = argparse.Namespace(name="chat", file=str(file), replace=True)
    assert VERBS["import"](args, context) == 0
    (note,) = context.terminal.note.call_args_list
    assert note.args[0].startswith(f"warning: {file} has no agents")
