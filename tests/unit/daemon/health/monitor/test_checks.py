"""The checks of an administrator, with real commands."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster.base.config.schema import Config, HealthSection
from muster.health.monitor import checks
from muster_protocol.health.checks import HealthCheck
from testkit.fake_node import FakeNode
from testkit.peer_nodes import until


def check(script: str, **settings: Any) -> HealthCheck:
    return HealthCheck(command=("/bin/sh", "-c", script), failures=1, **settings)


@pytest.mark.slow
async def test_each_check_has_its_result_until_it_is_changed_or_removed(monkeypatch: Any) -> None:
    monkeypatch.setattr(checks, "POLL_INTERVAL_S", 0.1)
    own = {
        "fine": check("exit 0"),
        "raid": check("echo 'md0 lacks a disk | lacking=1'; exit 2", drain=True),
        "gone": HealthCheck(command=("/nowhere/check",), failures=1),
    }
    node = FakeNode(name="web2", config=Config(health=HealthSection(checks=own)))
    running = checks.Checks(node)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(running.serve)
        await until(lambda: len(running.problems()) == 2)
        assert {each.text.partition("check ")[2] for each in running.problems()} == {
            "raid of web2 says: md0 lacks a disk",
            "gone of web2 has no result: /nowhere/check cannot be run: No such file or directory",
        }
        node.config = Config(health=HealthSection(checks={"gone": check("echo mended; exit 1")}))
        mended = "the check gone of web2 says: mended"
        await until(lambda: [each.text for each in running.problems()] == [mended])
        monkeypatch.setattr(checks, "CHECK_TIMEOUT_S", 0.1)
        node.config = Config(health=HealthSection(checks={"hangs": check("sleep 100")}))
        late = "the check hangs of web2 has no result: /bin/sh did not end within"
        await until(lambda: [each.text for each in running.problems()] == [f"{late} 0.1 s"])
        nursery.cancel_scope.cancel()
