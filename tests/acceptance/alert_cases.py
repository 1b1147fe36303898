"""The faults of the acceptance test `alerts`, and what operators read of each."""

import shutil
import signal
import sys
import time
from pathlib import Path
from typing import NamedTuple

from hostkit import faults
from hostkit.faults import Fault
from hostkit.host import Service

DISK_BYTES = 1200 * 2**20
"""On a small disk, the last 64 MiB are more than a few percent."""

MINUTELY = "--cron '* * * * *'"
USES_MEMORY = "import time; kept = bytes([1]) * 400 * 2**20; time.sleep(86400)"
CERTIFY = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=web -days 3 -keyout /dev/null -out"

AGENT = """
import msgspec, muster
class State(msgspec.Struct):
    count: int = 0
@muster.action(name="Spin")
def spin(state, params, context):
    while True: pass
@muster.action(name="PlanSpin")
def plan_spin(state, params, context):
    spins = [muster.Schedule(muster.Invoke("Spin", {}), delay) for delay in (1.0, 1.1, 1.2, 1.3)]
    return state, (*spins, context.reply("planned"))
@muster.action(name="PlanSend")
def plan_send(state, params, context):
    return state, (muster.Schedule(muster.Invoke("Send", {}), 1.0), context.reply("planned"))
@muster.action(name="Send")
def send(state, params, context):
    raise ValueError("no such customer")
class A(muster.Agent):
    state_schema = State
    actions = (spin, send, plan_spin, plan_send)
"""


class Case(NamedTuple):
    """`says`: a pattern for what operators read. `on`: the numbers of the hosts. `is_mailed`:
    whether a mail can report it.

    Two fields mark known limits. `broken_link_in`: the views that may also report a broken link.
    `no_mail_from`: no mail is sent while this host leads.
    """

    says: str
    fault: Fault
    on: tuple[int, ...] = (1,)
    is_mailed: bool = True
    broken_link_in: tuple[str, ...] = ()
    no_mail_from: str = ""


def commands(begin, end):
    """Two shell commands in the directory of the node."""

    def run(command):
        return lambda x: x.run(f"cd {x.node.directory} && {command}")

    return Fault(begin, run(begin), run(end))


def program(name, options):
    return commands(f"muster run --name {name} --detach {options}", f"muster rm {name}")


def agent(name, action):
    def begin(host):
        file = f"{host.shared}/{name}.py"
        host.write(file, f"{AGENT}\n# {name}: agents with the same code share a process\n")
        host.run(f"muster run --name {name} {file} && muster call {name} {action}")

    return Fault(name, begin, lambda host: host.run(f"muster rm {name}"))


def filled_disk(fraction):
    leave_bytes = int((1 - fraction) * DISK_BYTES)
    return faults.FULL_DISK._replace(begin=lambda host: host.disk.fill(leave_bytes=leave_bytes))


def edited(old, new, apply):
    """Replace a text in the settings."""

    def edit(host, before, after):
        Path(host.config).write_text(host.read(host.config).replace(before, after))
        apply(host)

    return Fault(new, lambda host: edit(host, old, new), lambda host: edit(host, new, old))


def restart(host):
    host.stop(Service.DAEMON)
    host.start(Service.DAEMON)


def reload(host):
    host.signal(Service.DAEMON, signal.SIGHUP)


def replace_state(host, by=None):
    """The node starts again with a copy of this state, or with none."""
    with faults.stopped(Service.DAEMON)(host):
        shutil.rmtree(host.state)
        if by is not None:
            shutil.copytree(by, host.state)


def cases(lab, cluster, mail):
    """All cases by name, for this cluster."""

    def stall(host):
        time.sleep(30)  # the others must know its disk as it was
        host.disk.stall()
        cluster.run("muster kv put colour blue")  # nobody notices a disk that nobody uses

    def leave_and_copy(host):
        host.run("muster leave --yes")
        replace_state(host, cluster.named("n3").state)

    def lose_state(host):
        host.kill(Service.DAEMON)
        replace_state(host)

    def follow_advice(host):
        steps = [row.next for row in cluster.up.call("alerts").alarms if host.name in row.text]
        cluster.run(f"muster {steps[0].partition('muster ')[2]}")

    def break_mail(host):
        mail.hangs_up = True
        host.run("muster run --name crash --detach -- false")

    def repair_mail(host):
        mail.hangs_up = False
        host.run("muster rm crash")

    def share_address(host):
        host.run("muster run --name shop --address 10.77.0.100/24 -- sleep 1d")
        lab.lan.add_other("10.77.0.100")

    def lose_only_host(host):
        cluster.run(f"muster run --name wiki --on {host} -- sleep 1d")
        host.cut_power()

    secrets = [str(cluster[0].node.cluster.make_secret(name)) for name in ("secret", "other")]
    every_view = "alerts", "status", "doctor", "page", "mail"
    link = faults.dropped("ip saddr { 10.77.0.3, 10.77.0.4 }")
    udp = faults.dropped("meta l4proto udp")
    copied = Fault("copied state", leave_and_copy, replace_state)
    shared_address = Fault("shared address", share_address, lambda x: x.run("muster rm shop"))
    return {
        "dead": Case(r"\bn6\b", faults.POWER_CUT, (6,)),
        "cut": Case(r"\bn5\b", faults.PARTITION, (5,)),
        "killed": Case(r"\bn4\b", faults.dead(Service.DAEMON), (4,)),
        "worker": Case("its worker|runs programs again", faults.dead(Service.WORKER), (3,)),
        "stopped": Case(r"\bn3\b", faults.stopped(Service.DAEMON), (3,)),
        "quorum": Case("quorum|in reach|n2|n3", faults.POWER_CUT, (2, 3)),
        "disk-full": Case(r"disk.*\bn2\b", filled_disk(0.999), (2,)),
        "disk": Case(r"disk.*\bn3\b", filled_disk(0.94), (3,)),
        "hang": Case(r"\bn3\b", faults.STALLED_DISK._replace(begin=stall), (3,)),
        "clock": Case(r"clock.*\bn5\b", faults.stepped_clock(0.7), (5,)),
        "clock-minute": Case(r"clock.*\bn4\b", faults.stepped_clock(60), (4,)),
        "packets": Case(r"\bn6\b", faults.packet_loss(20), (6,), broken_link_in=every_view),
        "udp": Case(r"\bn5\b", udp, (5,), broken_link_in=("mail",)),
        "link": Case(r"\bn[34]\b.*\bn[34]\b", link, (3, 4)),
        "copy": Case("same id", copied, (4,), no_mail_from="n3"),
        "names": Case("have the name", edited('name = "n5"', 'name = "n2"', restart), (5,)),
        "secret": Case(r"\bn6\b", edited(*secrets, restart), (6,)),
        "reload": Case("new settings", edited("[http]", "[htpp]", reload), (2,)),
        "certificate": Case("certificate", commands(f"{CERTIFY} web.pem", "rm web.pem")),
        "unit": Case("systemd unit", commands("echo backup.service failed >failed", ": >failed")),
        "check": Case(r"\braid\b", commands("echo yes >degraded", "rm degraded"), (2,)),
        "empty": Case(r"\bn3\b", Fault("empty disk", lose_state, follow_advice), (3,)),
        "mail": Case("mail|smtp", Fault("no mail", break_mail, repair_mail), is_mailed=False),
        "crash": Case(r"\bcrash\b", program("crash", "-- sh -c 'echo no database; exit 3'")),
        "nowhere": Case(r"\bnowhere\b", program("nowhere", "--needs-mount /mnt/nas -- sleep 1d")),
        "nightly": Case(
            r"\bnightly\b", program("nightly", f"{MINUTELY} -- sh -c 'echo disk full; exit 1'")
        ),
        "hanging": Case(r"\bhanging\b", program("hanging", f"{MINUTELY} -- sleep 1d")),
        "missed": Case(
            r"\bmissed\b", program("missed", f"{MINUTELY} --needs-mount /mnt/nas -- true")
        ),
        "import": Case(r"\bimport\b", program("import", "--once -- sh -c 'echo bad row; exit 1'")),
        "loop": Case(r"\bloop\b", agent("loop", "PlanSpin")),
        "planned": Case(r"(?<!its )(?<!has )\bplanned\b", agent("planned", "PlanSend")),
        "address": Case(r"\bshop\b|10\.77\.0\.100", shared_address),
        "only": Case(r"\bwiki\b", faults.POWER_CUT._replace(begin=lose_only_host), (4,)),
        "fit": Case(r"if n\d fails", program("shop", f"-- {sys.executable} -c '{USES_MEMORY}'")),
    }
