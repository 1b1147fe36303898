"""One host with the worker: the cluster runs a service there that existed already."""

from __future__ import annotations

import json
import time
from itertools import zip_longest
from pathlib import Path
from typing import Final

from muster_protocol.programs.exchange import LEASE_S
from systemd.containers import Container
from systemd.journey import CONFIG, READY_S, SECRET, expect, host_config, is_healthy
from systemd.report import Report

END_S: Final = 2.0
"""A new worker may tell the leader soon that nothing of the last one is left."""

LATE_S: Final = 0.5
"""Time to check, after the end of a lease. A leader waits for 2 s before it reassigns instances."""

STUBBORN: Final = """\
[Service]
ExecStart=/bin/sh -c 'trap "" TERM; sleep 10000 & sleep 10000 & while :; do sleep 10000; done'
Restart=always
TimeoutStopSec=12
[Install]
WantedBy=multi-user.target
Alias=nick.service
"""
"""It has four processes, which all ignore SIGTERM."""

TALKER: Final = """\
[Service]
ExecStart=/bin/sh /etc/talker.sh
LogRateLimitBurst=1000000
ExecStopPost=/bin/echo last of ${MUSTER_EPOCH}
"""
TALK: Final = r"""
trap 'echo stopping; exit 0' TERM
echo "first of $MUSTER_EPOCH"
seq 3000
printf 'binary \377\001\n'
printf '%020000d\n' 0
echo complaint >&2
test -e /run/talker.exit && exit "$(cat /run/talker.exit)"
while :; do sleep 1 & wait; done
"""

ADDRESS: Final = "10.77.0.200"
ALLOWED: Final = f"""\
[worker]
users = ["muster-agents", "root"]
addresses = ["{ADDRESS}/24"]
"""


def worker(report: Report, host: Container, first: Path, second: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    step("boot a host, and found a cluster of one", lambda: found(host, first))
    step("allow a service that runs, by its alias: that does no harm", lambda: alias(host))
    step("allow it by its name: it runs on", lambda: allow(host))
    step("muster run --unit: it stays as it is", lambda: take_over(host))
    step("muster run --address", lambda: with_address(host))
    step("muster logs has each line of a unit once, run by run", lambda: logs(host))
    step("a unit as a member, as a job, and one that fails show theirs", lambda: more_logs(host))
    step("SIGKILL of the worker ends both, and they come back", lambda: kill(host))
    step("SIGKILL of the worker ends what has left its control group", lambda: leave(host))
    step("the daemon hangs: both run on", lambda: outlive(host, "musterd"))
    step("the keeper hangs: both run on", lambda: outlive(host, "muster-keeper"))
    step("daemon and keeper hang: both end, and the worker lives", lambda: lose_lease(host))
    step("the worker hangs: the kernel ends it with the lease", lambda: hang(host))
    step("systemctl restart of the service", lambda: restart(host))
    step("apt-get install of a newer package", lambda: upgrade(host, second))
    step("reboot: the service starts again only by the cluster", lambda: reboot(host))
    step("muster stop: nobody else can start it", lambda: stop(host))
    step("apt-get remove: systemd can start it again", lambda: remove(host))
    step("power off", host.power_off)


def found(host: Container, package: Path) -> str:
    host.boot()
    host.run(f"apt-get install -y {host.take(package)}")
    expect(shown(host, "muster-worker", "ActiveState") == "inactive", "the worker was started")
    host.run(f"muster keys generate {SECRET}")
    host.write(CONFIG, host_config(host, expect_nodes=1, others=[host.address]) + ALLOWED)
    host.run("systemctl enable --now musterd")
    return is_healthy(host, voters=1)


def alias(host: Container) -> None:
    host.write("/etc/systemd/system/stub.service", STUBBORN)
    host.run("systemctl daemon-reload && systemctl enable --now stub muster-worker")
    expect(len(pids(host)) == 4, f"{len(pids(host))} processes")
    host.run(f"echo 'units = [\"nick.service\"]' >>{CONFIG} && systemctl reload muster-worker")
    output = host.run("muster run --unit nick.service", code=1)
    expect("nick.service is an alias: allow and name stub.service" in output, f"it said: {output}")
    expect("zz-muster" not in shown(host, "stub", "DropInPaths"), "it cannot start any more")
    host.run("muster rm nick")


def allow(host: Container) -> None:
    """`muster run` may follow the reload at once."""
    before = pids(host)
    host.run(f"sed -i s/nick.service/stub.service/ {CONFIG} && systemctl reload muster-worker")
    expect(pids(host) == before, "it has other processes")


def take_over(host: Container) -> None:
    before = pids(host)
    host.run("muster run --name stub --unit stub.service")
    expect("zz-muster.conf" in shown(host, "stub", "DropInPaths"), "no condition")
    expect(pids(host) == before, "it has other processes")
    epoch = host.run("cat /run/muster-worker/units/stub.service")
    expect(epoch.startswith("MUSTER_EPOCH="), f"the worker's file has {epoch!r}")


def with_address(host: Container) -> None:
    host.run(f"muster run --name web --address {ADDRESS}/24 -- sleep 10000")
    expect(has_address(host), "it has no address")


def logs(host: Container) -> str:
    host.write("/etc/systemd/system/talker.service", TALKER)
    host.write("/etc/talker.sh", TALK)
    host.run(f"""sed -i 's/"stub.service"/&, "talker.service"/' {CONFIG}""")
    host.run("systemctl daemon-reload && systemctl reload muster-worker")
    host.run("muster run --unit talker.service")
    expect("complaint" in output_of(host, "talker"), "its lines do not come while it runs")
    host.run("muster restart talker")
    host.until(lambda: output_of(host, "talker").count("complaint") == 2, READY_S, "no second run")
    host.run("muster stop talker")
    host.until(lambda: not followers(host, "talker"), READY_S, "journalctl goes on")
    host.until(lambda: len(output_of(host, "talker")) >= 2 * 3008, END_S, "lines are missing")
    lines = output_of(host, "talker")
    epochs = [line.split()[-1] for line in lines if line.startswith("first of ")]
    expect(len(set(epochs)) == 2, f"the runs are {epochs}")
    # The log splits a line after 8,192 bytes. The worker's file of variables is empty at a stop.
    body = [*map(str, range(1, 3001)), "binary \ufffd\x01", *("0" * n for n in (8192, 8192, 3616))]
    wanted = [
        line
        for epoch in epochs
        for line in (f"first of {epoch}", *body, "complaint", "stopping", "last of")
    ]
    wrong = [pair for pair in zip_longest(lines, wanted) if pair[0] != pair[1]]
    expect(not wrong, f"{len(wrong)} lines differ, first: {str(wrong[:1])[:200]}")
    host.run("muster rm talker")
    return f"{len(lines)} lines"


def more_logs(host: Container) -> None:
    host.write("/root/group.toml", '[pair]\nmembers = [{ unit = "talker" }]\n')
    host.run("muster apply /root/group.toml --yes")
    host.until(lambda: "talker: complaint" in output_of(host, "pair"), END_S, "no member's line")
    host.run("muster rm pair")
    host.run("echo 3 >/run/talker.exit")
    said = host.run("muster run --name fails --unit talker.service", code=1)
    expect("complaint" in said, f"muster run does not show its last lines: {said[-500:]}")
    host.run("muster rm fails", code=None)
    host.run("echo 0 >/run/talker.exit")
    host.run("muster run --name job --once --unit talker.service >/dev/null")
    lines = output_of(host, "job")
    expect(len(lines) == 3007, f"the job has {len(lines)} lines, and ends with {lines[-1:]}")
    host.run("muster rm job")
    expect(not followers(host, "talker"), "journalctl goes on")


def output_of(host: Container, name: str) -> list[str]:
    """The program's own lines."""
    rows = map(json.loads, host.run(f"muster logs {name} --tail 10000 --json").splitlines())
    return [row["text"] for row in rows if not row["is_note"]]


def followers(host: Container, unit: str) -> list[str]:
    """The processes of journalctl that read this unit."""
    pattern = f"--uni[t]={unit}.service"
    return host.run(f"grep -lsxz -e '{pattern}' /proc/[0-9]*/cmdline", code=None).split()


def kill(host: Container) -> str:
    old = pids(host)
    (follower,) = followers(host, "stub")
    began = time.monotonic()
    host.run(f"kill -KILL {shown(host, 'muster-worker', 'MainPID')}")
    host.until(lambda: not set(old) & set(pids(host)), END_S, "the service did not end")
    service_s = time.monotonic() - began
    host.until(lambda: not has_address(host), END_S, "the address did not go")
    address_s = time.monotonic() - began
    host.until(lambda: follower not in followers(host, "stub"), END_S, "journalctl is left")
    come_back(host)
    back_s = time.monotonic() - began
    return f"service {service_s:.1f} s, address {address_s:.1f} s, back after {back_s:.1f} s"


def leave(host: Container) -> str:
    """A scope is a group of its own, such as systemd makes for a login session."""
    host.run("muster run --name stray --user root -- systemd-run --scope sleep 7777")
    (old,) = strays(host)
    group = host.run(f"cat {old.replace('cmdline', 'cgroup')}")
    expect("muster-worker" not in group, f"it has not left its group: {group}")
    began = time.monotonic()
    host.run(f"kill -KILL {shown(host, 'muster-worker', 'MainPID')}")
    host.until(lambda: old not in strays(host), END_S, "it did not end")
    ended_s = time.monotonic() - began
    host.until(lambda: strays(host), READY_S, "it does not come back")
    expect(len(strays(host)) == 1, "it runs twice")
    host.run("muster rm stray")
    expect(not strays(host), "muster rm has not ended it")
    come_back(host)
    return f"after {ended_s:.1f} s"


def strays(host: Container) -> list[str]:
    return host.run("grep -lsxz 777[7] /proc/[0-9]*/cmdline", code=None).split()


def await_keepers(host: Container) -> None:
    """Wait until the keepers grant the lease of this host. Errors: Failed."""

    def is_kept() -> bool:
        return json.loads(host.run("muster status --json", code=None))["lease"] == "keepers"

    host.until(is_kept, 2 * READY_S, "the keepers do not grant its lease")


def outlive(host: Container, unit: str) -> None:
    await_keepers(host)
    before = pids(host)
    host.run(f"systemctl kill --signal=SIGSTOP {unit}")
    time.sleep(1.5 * LEASE_S)  # the lease would end in this time
    expect(pids(host) == before and has_address(host), "the service or the address has gone")
    host.run(f"systemctl kill --signal=SIGCONT {unit}")


def lose_lease(host: Container) -> str:
    await_keepers(host)
    worker = shown(host, "muster-worker", "MainPID")
    summary = lapse(host, "musterd", "muster-keeper")
    expect(shown(host, "muster-worker", "MainPID") == worker, "the kernel has killed the worker")
    host.run("systemctl kill --signal=SIGCONT musterd muster-keeper")
    come_back(host)
    return summary


def hang(host: Container) -> str:
    summary = lapse(host, "muster-worker")
    come_back(host)
    return summary


def lapse(host: Container, *units: str) -> str:
    """Stop the main processes of these units until the lease is over."""
    old = pids(host)
    began = time.monotonic()
    host.run(f"systemctl kill --kill-whom=main --signal=SIGSTOP {' '.join(units)}")
    host.until(lambda: not set(old) & set(pids(host)), LEASE_S + LATE_S, "the service did not end")
    host.until(lambda: not has_address(host), LATE_S, "the address did not go")
    return f"after {time.monotonic() - began:.1f} s"


def come_back(host: Container) -> None:
    host.until(lambda: len(pids(host)) == 4 and has_address(host), READY_S, "they do not come back")


def restart(host: Container) -> None:
    """Its own time to stop counts, and the worker takes that for no failure."""
    old = pids(host)
    epoch = host.run("cat /run/muster-worker/units/stub.service")
    host.run("systemctl kill --signal=SIGKILL stub && systemctl restart stub")
    host.until(lambda: len(pids(host)) == 4, READY_S, "it does not start")
    expect(not set(old) & set(pids(host)), "it has old processes")
    expect(epoch == host.run("cat /run/muster-worker/units/stub.service"), "it was given anew")


def upgrade(host: Container, package: Path) -> str:
    worker = shown(host, "muster-worker", "MainPID")
    keeper = shown(host, "muster-keeper", "MainPID")
    before = pids(host)
    output = host.run(f"apt-get install -y {host.take(package)}")
    expect("muster: muster-worker runs on" in output, f"postinst said: {output}")
    is_healthy(host, voters=1)
    expect(shown(host, "muster-worker", "MainPID") == worker, "the worker was restarted")
    expect(shown(host, "muster-keeper", "MainPID") == keeper, "the keeper was restarted")
    expect(pids(host) == before, "the service has other processes")
    return "the same worker, the same processes"


def reboot(host: Container) -> str:
    host.power_off()
    host.boot()
    state = host.run("systemctl is-system-running", code=None).strip()
    expect(state == "running", f"after the boot, the system is {state}")
    host.until(lambda: len(pids(host)) == 4, READY_S, "the cluster does not start it")
    expect(host.has("/etc/systemd/system/stub.service.d/zz-muster.conf"), "no condition")
    skipped = host.run("journalctl --boot --no-pager --output=cat --unit=stub")
    expect("unmet condition" in skipped, f"it started by itself: {skipped}")
    return "skipped at the boot, and started by the cluster"


def stop(host: Container) -> str:
    host.run("muster stop stub")
    host.until(lambda: not pids(host), READY_S, "it does not stop")
    host.run("systemctl start stub")
    expect(not pids(host), "it started by hand")
    output = host.run("systemctl status stub", code=None)
    expect("muster-worker" in output, f"systemctl status does not say why: {output}")
    return next(line.strip() for line in output.splitlines() if "muster-worker" in line)


def remove(host: Container) -> None:
    host.run("apt-get remove -y muster")
    expect(shown(host, "muster-keeper", "MainPID") == "0", "the keeper runs on")
    host.run("systemctl start stub")
    host.until(lambda: len(pids(host)) == 4, READY_S, "it does not start")
    expect(not host.has("/etc/systemd/system/stub.service.d"), "the condition is left")
    host.run("systemctl stop --no-block stub && systemctl kill --signal=SIGKILL stub")


def pids(host: Container) -> list[str]:
    """The processes of the service."""
    found = host.run("grep -ls /stub.service /proc/[0-9]*/cgroup", code=None)
    return sorted(path.split("/")[2] for path in found.splitlines())


def has_address(host: Container) -> bool:
    return f" {ADDRESS}/" in host.run("ip address show")


def shown(host: Container, unit: str, name: str) -> str:
    """A property of a unit, as systemd shows it."""
    return host.run(f"systemctl show {unit} --property={name} --value").strip()
