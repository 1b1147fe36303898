"""`examples/tuning` with the real DSPy, judged by the ledger of its mock model."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.daemons import muster, with_workers
from testkit.wheels import only_wheels, write_runtime

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

EXAMPLE = Path(__file__).parents[2] / "examples" / "tuning"


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


def test_the_pool_teaches_the_variable_whose_best_value_the_agent_uses(
    make_cluster, tmp_path, monkeypatch
):
    from mock_server import MockServer  # it needs DSPy, which `make test` lacks

    wheels = tmp_path / "wheels"
    write_runtime(wheels)
    write_runtime(wheels, ["dspy"])
    for name, value in only_wheels(wheels).items():
        monkeypatch.setenv(name, value)
    example = shutil.copytree(EXAMPLE, tmp_path / "tuning")
    node = with_workers(make_cluster(1, settings={"worker": {"wheel_dirs": [str(wheels)]}}))

    def call(*arguments):
        return json.loads(muster(node, "call", *arguments))

    with MockServer() as server:
        settings = (f"{name}={value}\n" for name, value in server.environ.items())
        (example / "model.env").write_text("".join(settings))
        muster(node, "apply", str(example / "tuning.toml"), "--yes")
        environ = {**os.environ, "MUSTER_SOCKET": str(node.socket)}
        subprocess.run([sys.executable, "evaluate.py", "200"], cwd=example, env=environ, check=True)
        assert len(server.ledger) == sum(row["results"] for row in call("knobs", "Tried")) == 200
        assert server.ledger[100:].count((True, 0.0)) > 50

        question = "question=What is the capital of Peru?"
        assert call("tutor/anna", "ask", question, "explore=false")["answer"] == "Lima"
        assert server.ledger[-1] == (True, 0.0)
        assert call("tutor/anna", "ask", question)["number"] == 2
        assert [call("tutor/anna", "rate", "number=2", "is_good=true") for _ in "12"] == [1, 0]
