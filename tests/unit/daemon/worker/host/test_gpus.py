"""How a worker finds its GPUs, and gives them out."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from muster.worker.containers.options import run_arguments
from muster.worker.host.gpus import NO_CDI, Gpus, why_no_cdi
from muster.worker.instances import STOPPED_EARLY, CannotStart, OrderedInstance
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import Gpu, RunInstance
from muster_protocol.programs.records import Container, Task
from testkit.gpus import FIRST, SECOND, stand_in_gpus

BOTH = (Gpu(FIRST, "NVIDIA L4", 23034 * 2**20), Gpu(SECOND, "NVIDIA GB10"))


def host(environ: dict[str, str]) -> tuple[Gpus, list[str]]:
    """A host's GPUs, and what they log."""
    logged: list[str] = []

    def log(_event: str, why: str) -> None:
        logged.append(why)

    return Gpus(environ, clock=trio, logger=SimpleNamespace(error=log, warning=log)), logged


def instance(count: int) -> OrderedInstance:
    task = Task(container=Container(image="model"), needs={"gpu": count} if count else {})
    return OrderedInstance(RunInstance("model", "0", 7, 1, task), print)


def visible(holder: OrderedInstance) -> str | None:
    return holder.run.task.environment.get("CUDA_VISIBLE_DEVICES")


@pytest.fixture
async def gpus() -> Gpus:
    found, logged = host({"PATH": ""})
    await found.discover(["auto", FIRST, SECOND])
    assert not logged, "most hosts have no nvidia-smi"
    return found


@pytest.mark.parametrize(
    ("setting", "devices", "warnings"),
    [
        (["auto", FIRST, "MIG-1"], (*BOTH, Gpu("MIG-1")), []),
        ([SECOND, "GPU-0"], (BOTH[1], Gpu("GPU-0")), ["nvidia-smi does not list GPU-0"]),
        ([], (), []),
    ],
)
async def test_the_setting_chooses_the_devices(
    tmp_path: Path, setting: list[str], devices: tuple[Gpu, ...], warnings: list[str]
) -> None:
    gpus, logged = host(stand_in_gpus(tmp_path))
    await gpus.discover(setting)
    assert (gpus.devices, logged) == (devices, warnings)


async def test_the_devices_stay_when_nvidia_smi_fails(tmp_path: Path) -> None:
    gpus, logged = host(stand_in_gpus(tmp_path))
    await gpus.discover(["auto"])
    (tmp_path / "gpus.json").unlink()
    await gpus.discover(["auto"])
    assert gpus.devices == BOTH
    assert logged[0].startswith("nvidia-smi ended with exit code 9: NVIDIA-SMI has failed")


async def test_a_driver_that_is_ready_late_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.worker.host.gpus.BACKOFF", ExponentialBackoff(0.0, 0.0))
    gpus, _ = host(stand_in_gpus(tmp_path))
    (tmp_path / "gpus.json").unlink()
    await gpus.discover(["auto"])
    stand_in_gpus(tmp_path)
    with trio.CancelScope() as scope:
        await gpus.retry(scope.cancel)
    assert gpus.devices == BOTH


async def test_a_broken_gpu_does_not_hide_the_others(tmp_path: Path) -> None:
    script = f"#!/bin/sh\necho GPU 1 is lost\necho {FIRST}, NVIDIA L4, 23034\nexit 15\n"
    (tmp_path / "nvidia-smi").write_text(script)
    (tmp_path / "nvidia-smi").chmod(0o755)
    gpus, logged = host({"PATH": str(tmp_path)})
    await gpus.discover(["auto"])
    assert gpus.devices == BOTH[:1]
    assert logged == ["nvidia-smi ended with exit code 15: GPU 1 is lost"]


async def test_a_worker_does_not_wait_for_a_hanging_nvidia_smi(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\nexec /bin/sleep 5\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    gpus, logged = host({"PATH": str(tmp_path)})
    await gpus.discover(["auto"])
    assert logged == ["nvidia-smi did not end within 20 s"]


async def test_a_device_is_given_out_again_only_after_its_holder(
    gpus: Gpus, autojump_clock: trio.abc.Clock
) -> None:
    first, large, plain = map(instance, (1, 2, 0))

    async def run(holder: OrderedInstance) -> None:
        async with gpus.held_by(holder, print):
            pass

    async with trio.open_nursery() as nursery, gpus.held_by(first, print):
        await gpus.discover([SECOND, FIRST])
        nursery.start_soon(run, large)
        await run(plain)
        await trio.sleep(10)
        assert list(map(visible, (first, large, plain))) == [FIRST, None, None]
    assert visible(large) == f"{SECOND},{FIRST}"
    assert run_arguments(first.run.task) == (f"--device=nvidia.com/gpu={FIRST}", "model")


@pytest.mark.parametrize(("count", "why"), [(1, STOPPED_EARLY), (3, "the host has only 2 GPUs")])
async def test_a_wait_ends_when_it_has_no_sense(
    gpus: Gpus, count: int, why: str, autojump_clock: trio.abc.Clock
) -> None:
    stopped = instance(count)
    stopped.ask_to_stop()
    with pytest.raises(CannotStart, match=why):
        async with gpus.held_by(instance(2), print), gpus.held_by(stopped, print):
            pass


@pytest.mark.parametrize(
    ("file", "text", "why"),
    [
        ("nvidia.yaml", f"kind: nvidia.com/gpu\ndevices:\n- name: {FIRST}\n", ""),
        ("nvidia.json", f'{{"kind":"nvidia.com/gpu","devices":[{{"name":"{FIRST}"}}]}}', ""),
        ("nvidia.yaml", 'kind: nvidia.com/gpu\ndevices:\n- name: "0"\n', NO_CDI),
    ],
)
def test_containers_need_cdi_devices_with_uuids(
    tmp_path: Path, file: str, text: str, why: str
) -> None:
    (tmp_path / file).write_text(text)
    assert why_no_cdi([tmp_path / "missing", tmp_path]) == why


@pytest.mark.parametrize("line", ['"cdiVersion": "{}",', "cdiVersion: {}"])
@pytest.mark.parametrize(
    ("cdi", "podman", "is_refused"),
    [
        ("0.5.0", "4.3.1", False),
        ("0.7.0", "4.9.3", True),
        ("1.0.0", "4.3.1", True),
        ("0.7.0", "5.4.2", False),
    ],
)
def test_podman_4_needs_an_older_cdi_specification(
    tmp_path: Path, line: str, cdi: str, podman: str, is_refused: bool
) -> None:
    (tmp_path / "a.yaml").write_text(f"{line.format(cdi)}\nkind: nvidia.com/gpu\nname: GPU-1")
    reason = why_no_cdi([tmp_path], podman=f"podman version {podman}")
    assert "no-additional-gids" in reason if is_refused else reason == ""
