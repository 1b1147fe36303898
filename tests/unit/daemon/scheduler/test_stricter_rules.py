"""Declarations that earlier releases took: new ones are refused, and stored ones keep working."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import declare
from muster_protocol.programs.records import Container, Program, Task
from testkit.commandline import muster
from testkit.program_cluster import ProgramsDaemon


def command(line: str) -> Task:
    return Task(command=tuple(line.split()))


def image(name: str) -> Task:
    return Task(container=Container(image=name))


GOOD = command("serve")
FAULTS = [
    (command("docker compose -f /srv/shop.yml up"), "leave a container"),
    (command("/usr/bin/docker-compose -p shop run backup"), "leave a container"),
    (Task(members=(GOOD, command("podman --log-level error run shop"))), "leave a container"),
    *((image(name), "is empty") for name in ("shop:", "a//shop", "a/:7", "shop:-slim", "shop@")),
    (Task(unit="a\nb.service"), "`unit` .* line break"),
    (replace(GOOD, user="www\r"), "`user` .* line break"),
]


async def put(daemon: ProgramsDaemon, task: Task, **fields):
    program = Program(task=task, **fields)
    return await daemon.ask("programs.put", name="shop", program=program, replace=True)


@pytest.mark.parametrize(("task", "why"), FAULTS)
async def test_a_new_fault_is_refused(task: Task, why: str) -> None:
    daemon = ProgramsDaemon()
    for _ in ("as a new program", "in place of a good one"):
        with pytest.raises(UsageError, match=why):
            await put(daemon, task)
        await put(daemon, GOOD)


@pytest.mark.parametrize(("task", "why"), FAULTS)
async def test_a_stored_program_can_be_changed_and_rolled_back(task, why, monkeypatch) -> None:
    daemon = ProgramsDaemon()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(declare, "check_no_new_fault", lambda _program: None)
        await put(daemon, task)
    assert (await put(daemon, task)).outcome == "unchanged"
    changed = await put(daemon, task, prefer=("h1",))
    assert ("may run twice" in changed.note) == (why == "leave a container")
    await put(daemon, GOOD)
    await daemon.ask("programs.rollback", name="shop", to=1)
    assert (await put(daemon, task)).outcome == "unchanged"


@pytest.mark.parametrize(
    "task",
    [
        command("docker compose -f /srv/shop.yml exec web npm run build"),
        command("docker --context prod system prune"),
        image(f"localhost:5000/a/shop:7-slim@sha256:{'0' * 64}"),
        image("docker://docker.io/library/shop"),
        image("oci-archive:/srv/shop.tar"),
        Task(unit="srv-my\\x2ddata@1.service"),
    ],
)
async def test_a_similar_declaration_is_accepted(task: Task) -> None:
    assert (await put(ProgramsDaemon(), task)).outcome == "created"


@pytest.mark.parametrize("name", ["shop:${UNSET}", "${UNSET}/shop", "shop:${UNSET}-slim"])
def test_an_import_refuses_an_image_with_an_unset_variable(tmp_path, name: str) -> None:
    file = tmp_path / "compose.yml"
    file.write_text(f"name: shop\nservices:\n  web:\n    image: {name}\n")
    done = muster("import-compose", str(file))
    assert done.code != 0
    assert "web: a part of the `image`" in done.stderr
