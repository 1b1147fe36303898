"""Tags, by which the processes of an instance are found wherever they are."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.base.world import BootClock
from muster.worker import leftovers
from muster.worker.host.process_tags import ProcessTag, ProcessTags


@pytest.fixture
def tags(tmp_path: Path) -> ProcessTags:
    made = ProcessTags(tmp_path / "marks", BootClock())
    if not made.are_possible:
        pytest.skip("needs root and time namespaces")
    return made


@pytest.fixture
def sleeping() -> Iterator[list[subprocess.Popen[bytes]]]:
    """Processes that end with the test."""
    started: list[subprocess.Popen[bytes]] = []
    yield started
    for process in started:
        process.kill()
        process.wait()


def start(tag: ProcessTag, *argv: str) -> subprocess.Popen[bytes]:
    return tag.start(lambda: subprocess.Popen(argv, preexec_fn=lambda: None))


async def test_a_tag_finds_its_own_processes_only(
    tags: ProcessTags, sleeping: list[subprocess.Popen[bytes]]
) -> None:
    """The kernel gives the number of a namespace again as soon as nothing uses it."""
    ended = tags.new("ended")
    running = tags.new("running")
    start(ended, "true").wait()
    sleeping.append(start(running, "sleep", "1000"))
    assert await running.find_now() == [sleeping[0].pid]
    assert await ended.find_now() == ()
    assert os.getpid() not in await tags.find_now("")


def test_all_tagged_processes_end_when_the_worker_has_ended(
    tags: ProcessTags,
    tmp_path: Path,
    sleeping: list[subprocess.Popen[bytes]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leftovers, "TAGS", tmp_path / "marks")
    sleeping.append(subprocess.Popen(["sleep", "1000"]))
    assert leftovers.main() == 0
    tagged = [start(tags.new(name), "sleep", "1000") for name in ("web", "db")]
    assert leftovers.main() == 0
    assert [process.wait(timeout=10) for process in tagged] == [-9, -9]
    assert sleeping[0].poll() is None
