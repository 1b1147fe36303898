"""One host without an index, which builds the environments of `--deps` from a folder of wheels."""

from hostkit import packages
from hostkit.systems import MINIMAL
from systemd.admin import await_healthy, await_output, found_by_hand, output_of
from testkit.gpus import FIRST
from testkit.wheels import write_runtime, write_wheel

RUN = "PIP_NO_INDEX=1 PIP_FIND_LINKS=/srv/wheels muster run --deps --gpus 1"
ENVIRONMENTS = "/var/lib/muster-worker-environments"

HEADER = """\
# /// script
# dependencies = ["model"]
# ///
import getpass, os, model, muster

def facts():
    return f"{model.VERSION} {getpass.getuser()} {os.environ.get('CUDA_VISIBLE_DEVICES')}"
"""
JOB = "print(facts() + open('/dev/nvidiactl', 'r+').read())\n"
AGENT = """
class Embed(muster.Agent):
    @muster.action
    def facts(self) -> str:
        return facts()
"""
NVIDIA_SMI = f"#!/bin/sh\ncat /dev/nvidiactl && echo '{FIRST}, NVIDIA L4, 23034'\n"
LOAD_DRIVER = "mknod -m 666 /dev/nvidiactl c 1 3"
"""It has the numbers of /dev/null."""


def test_an_environment_serves_from_its_first_job_until_the_purge(lab):
    (host,) = cluster = lab.booted(1, system=MINIMAL)
    wheels = host.path("/srv/wheels")
    wheels.mkdir()
    write_runtime(wheels)
    write_wheel(wheels, "model", "1.0")
    host.write("/usr/bin/nvidia-smi", NVIDIA_SMI, 0o755)
    host.configure("worker", users=["muster-agents", "nobody"], wheel_dirs=["/srv/wheels"])
    found_by_hand(cluster)
    host.run(f"{LOAD_DRIVER} && systemctl enable --now muster-worker")
    assert host.shown("muster-worker", "DevicePolicy") == "auto"
    assert host.shown("muster-worker", "DeviceAllow") == ""

    # A job of a user without a home, and an agent of the default user
    host.write("/root/train.py", HEADER + JOB)
    host.run(f"{RUN} --once --user nobody /root/train.py")
    assert output_of(host, "train") == [f"1.0 nobody {FIRST}"]
    assert "L4" in host.run("muster members --wide")
    host.write("/root/embed.py", HEADER + AGENT)
    host.run(f"{RUN} /root/embed.py")
    assert f"1.0 muster-agents {FIRST}" in host.run("muster call embed facts")

    units = "muster-worker", "muster-keeper"
    mains = [host.shown(unit, "MainPID") for unit in units]
    host.install(packages.current(2))
    await_healthy(host, voters=1)
    assert [host.shown(unit, "MainPID") for unit in units] == mains

    # A reboot with another release of muster, without the wheels, and with a late driver
    host.run(f"rm -r /srv/wheels {ENVIRONMENTS}/*/cache")
    host.run("echo '# the next release' >>$(echo /usr/lib/muster/lib/*/*/muster/__init__.py)")
    host.power_off()
    host.boot()
    host.run(LOAD_DRIVER)
    await_output(host, "muster call embed facts", f"1.0 muster-agents {FIRST}")
    host.run(f"grep -q 'the next release' {ENVIRONMENTS}/*/*/muster-*/muster/__init__.py")

    host.run("apt-get purge -y muster")
    assert not host.has(ENVIRONMENTS)
