"""One host without an index, which builds the environments of `--deps` from a folder of wheels."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

from systemd.containers import Container
from systemd.journey import CONFIG, READY_S, expect
from systemd.report import Report
from systemd.worker import found, output_of, shown, upgrade
from testkit.gpus import FIRST
from testkit.wheels import write_runtime, write_wheel

RUN: Final = "PIP_NO_INDEX=1 PIP_FIND_LINKS=/srv/wheels muster run --deps"
ENVIRONMENTS: Final = "/var/lib/muster-worker-environments"

HEADER: Final = """\
# /// script
# dependencies = ["model"]
# ///
import getpass, os, model, muster

def facts():
    return f"{model.VERSION} {getpass.getuser()} {os.environ.get('CUDA_VISIBLE_DEVICES')}"
"""
AGENT: Final = """
class Embed(muster.Agent):
    @muster.action
    def facts(self) -> str:
        return facts()
"""
NVIDIA_SMI: Final = f"#!/bin/sh\ncat /dev/nvidiactl && echo '{FIRST}, NVIDIA L4, 23034'\n"
LOAD_DRIVER: Final = "mknod -m 666 /dev/nvidiactl c 1 3"
"""It has the numbers of /dev/null."""


def deps(report: Report, host: Container, first: Path, second: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    step("boot a host, and found a cluster of one", lambda: found(host, first))
    step("start the worker with wheel_dirs and a stand-in GPU", lambda: start_worker(host))
    step("a job with --deps and --gpus, as a user without a home", lambda: job(host))
    step("an agent with both, as the default user", lambda: agent(host))
    step("apt-get install of a newer package", lambda: upgrade(host, second))
    step("reboot without the wheels, and load the driver late", lambda: reboot(host))
    step("apt-get purge deletes the environments", lambda: purge(host))
    step("power off", host.power_off)


def start_worker(host: Container) -> None:
    with tempfile.TemporaryDirectory() as directory:
        write_runtime(Path(directory))
        write_wheel(Path(directory), "model", "1.0")
        for wheel in Path(directory).iterdir():
            host.run(f"install -D -m 644 -t /srv/wheels {host.take(wheel)}")
    host.write("/usr/bin/nvidia-smi", NVIDIA_SMI, 0o755)
    host.run(f"""sed -i '/^users/s/"root"/"nobody"/' {CONFIG}""")
    host.run(f"""echo 'wheel_dirs = ["/srv/wheels"]' >>{CONFIG}""")
    host.run(f"{LOAD_DRIVER} && systemctl enable --now muster-worker")
    policy = [shown(host, "muster-worker", name) for name in ("DevicePolicy", "DeviceAllow")]
    expect(policy == ["auto", ""], f"the unit restricts devices: {policy}")
    host.until(lambda: "L4" in host.run("muster members --wide"), READY_S, "no GPU")


def job(host: Container) -> None:
    host.write("/root/train.py", HEADER + "print(facts() + open('/dev/nvidiactl', 'r+').read())\n")
    host.run(f"{RUN} --gpus 1 --once --user nobody /root/train.py")
    lines = output_of(host, "train")
    expect(lines == [f"1.0 nobody {FIRST}"], f"it printed {lines}")


def agent(host: Container) -> None:
    host.write("/root/embed.py", HEADER + AGENT)
    host.run(f"{RUN} --gpus 1 /root/embed.py")
    expect(answers(host), "the agent does not answer")


def reboot(host: Container) -> None:
    host.run(f"rm -r /srv/wheels {ENVIRONMENTS}/*/cache")
    host.run("echo '# the next release' >>$(echo /usr/lib/muster/lib/*/*/muster/__init__.py)")
    host.power_off()
    host.boot()
    host.run(LOAD_DRIVER)
    host.until(lambda: answers(host), READY_S, "the agent does not answer")
    host.run(f"grep -q 'the next release' {ENVIRONMENTS}/*/*/muster-*/muster/__init__.py")


def purge(host: Container) -> None:
    host.run("apt-get purge -y muster")
    expect(not host.has(ENVIRONMENTS), "they are left")


def answers(host: Container) -> bool:
    return f"1.0 muster-agents {FIRST}" in host.run("muster call embed facts", code=None)
