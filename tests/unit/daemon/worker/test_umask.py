"""A worker that was started with a strict umask."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

from muster.worker.host.config_files import ConfigFiles
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.python.agent_processes import AgentProcesses
from muster.worker.server import listen


def test_other_users_reach_their_files_and_the_socket(tmp_path: Path) -> None:
    previous = os.umask(0o077)
    try:
        commands = Commands(Accounts([]), node="n1", environ={}, secrets=tmp_path / "secrets")
        AgentProcesses(commands, Mock(), Mock(), directory=tmp_path / "agents")
        ConfigFiles(tmp_path / "files")
        listen(tmp_path / "run/worker.sock").close()
    finally:
        os.umask(previous)
    expected = {"secrets": 0o711, "agents": 0o711, "files": 0o711, "run": 0o755}
    assert {name: (tmp_path / name).stat().st_mode & 0o777 for name in expected} == expected
