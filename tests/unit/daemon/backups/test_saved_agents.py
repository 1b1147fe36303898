"""`muster state export --backup` does not pass a part of a class off as all of it."""

import subprocess
import sys
from pathlib import Path

import pytest

from muster.store.disk.backups import BackupFileHeader, write_backup
from muster.store.handlers.copies import _without
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs import records as r
from muster_protocol.programs.stored_tasks import StoredTask
from muster_protocol.store.commands import Command, Put
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.registry import Registry

pytestmark = pytest.mark.slow


def store_with(*puts):
    program = r.Program(task=r.Task(agent=r.AgentCode(module="chat", keyed=True)))
    saved = encode(SavedState(1, "one", encode({})))
    registry = Registry()
    for name in ("cart", "chat"):
        puts += (Put(r.PROGRAMS + name, encode(program)),)
        puts += tuple(Put(f"{r.STATES}{name}/1/{key}", saved) for key in "abc")
    for number, put in enumerate(puts):
        registry.apply(Command("a" * 32, number + 1, 0, 0.0, put))
    return registry.capture()


def export(path, state, *arguments):
    header = BackupFileHeader(1, "0" * 32, "", "", "", 0.0, state.revision, 0, 1)
    write_backup(path, header, state.slices(), replace=True)
    argv = (Path(sys.executable).with_name("muster"), "state", "export", "--backup", path)
    argv += arguments
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=120)


@pytest.mark.parametrize(("name", "code"), [("chat", 1), ("cart", 0)])
def test_agents_that_left_no_trace_fail_the_export_of_their_class(tmp_path, name, code):
    state, _ = _without(store_with(), [(f"{r.STATES}chat/1/b", f"{r.STATES}chat/1/c")])
    done = export(tmp_path / "store", state, name)
    assert done.returncode == code, done.stderr
    assert ("1 unnamed agents of chat" in done.stderr) == bool(code)


def test_a_backup_from_the_middle_of_a_reset_is_refused(tmp_path):
    state = store_with(Put(TASKS + "chat", encode(StoredTask(kind="reset"))))
    done = export(tmp_path / "store", state, "chat")
    assert (done.returncode, done.stdout) == (8, "")
    assert "older backup" in done.stderr


@pytest.mark.parametrize(("arguments", "code"), [(["chat/a"], 2), (["chat", "--key", "chat/a"], 5)])
def test_a_key_with_its_class_gets_the_right_command(tmp_path, arguments, code):
    done = export(tmp_path / "store", store_with(), *arguments)
    assert (done.returncode, done.stdout) == (code, "")
    assert f"muster state export chat --backup {tmp_path / 'store'} --key a" in done.stderr
