"""Shutdowns and power cuts of the guest, while it writes to a volume of each engine."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Final

from kernel.guest import Guest
from kernel.ledger import Ledger, Period, lost, objections
from kernel.writer import SLOW_STOP
from systemd.containers import NETWORK, Container
from systemd.journey import expect
from systemd.report import Report

WRITER: Final = Path(__file__).with_name("writer.py")
CLIENT: Final = f"{NETWORK}.1"
ENGINES: Final = {"files": "", "btrfs": "--data-size 256M"}
"""Each program has the name of its engine, and these options."""
START_TIMEOUT_S: Final = 120.0
WRITES_MIN: Final = 20
"""A run proves that it works with this many writes. So many also follow a requested snapshot."""
BUSY_LOOPS: Final = 4


class Writers:
    """The two programs. Commands go to `peer`, because they are slow on the guest."""

    def __init__(self, guest: Guest, peer: Container) -> None:
        self._guest = guest
        self._peer = peer
        self._ledgers = {name: Ledger(CLIENT) for name in ENGINES}
        self._judged = dict.fromkeys(ENGINES, 0)
        """How many runs of each program have passed."""

    def deploy(self, options: str = "") -> None:
        for name, ledger in self._ledgers.items():
            self._peer.run(
                f"muster run --name {name} --replace --prefer {self._guest.name} {options} "
                f"--data /srv/{name} --data-engine {name} {ENGINES[name]} --stop-after 1m "
                f"-- python3 -IS /opt/{WRITER.name} {CLIENT} {ledger.port}"
            )

    def start(self) -> str:
        self.deploy()
        return self.judge(on_guest=True)

    def remove(self) -> None:
        for name, ledger in self._ledgers.items():
            self._peer.run(f"muster rm {name}")
            ledger.close()

    def move_back(self) -> str:
        for name in ENGINES:
            self._guest.until(lambda name=name: self._moves(name), START_TIMEOUT_S, "no move")
        return self.judge(on_guest=True)

    def _moves(self, name: str) -> bool:
        """The command is refused until the leader has heard of the guest's new worker."""
        command = f"muster move {name} --to {self._guest.name} && echo accepted"
        return self._peer.run(command, code=None).endswith("accepted\n")

    def replicate(self) -> None:
        """Give each volume a replica, and then writes that this snapshot lacks."""
        for name in ENGINES:
            self._peer.run(f"muster data sync {name}")
        runs = [ledger.runs[-1] for ledger in self._ledgers.values()]
        starts = {name: len(ledger.runs) for name, ledger in self._ledgers.items()}
        expect(starts == self._judged, "a program has restarted without a fault")
        goals = [(run.acknowledged, len(run.acknowledged) + WRITES_MIN) for run in runs]
        self._guest.until(
            lambda: all(len(writes) >= goal for writes, goal in goals), START_TIMEOUT_S, "no writes"
        )

    def judge(self, *, on_guest: bool, may_lose: bool = False) -> str:
        """Wait for a new run of each program, and judge all new ones. Errors: Failed."""
        return "; ".join(self._judge(name, on_guest, may_lose=may_lose) for name in ENGINES)

    def _judge(self, name: str, on_guest: bool, *, may_lose: bool) -> str:
        runs = self._ledgers[name].runs
        judged = self._judged[name]

        def works() -> bool:
            is_there = len(runs) > judged and (runs[-1].host == self._guest.name) == on_guest
            return is_there and len(runs[-1].acknowledged) >= WRITES_MIN

        where = "here" if on_guest else "on another host"
        self._guest.until(works, START_TIMEOUT_S, f"{name} does not work {where}")
        self._judged[name] = len(runs)
        announced = self._announced(name) if may_lose else []
        missing = 0
        for old, new in itertools.pairwise(runs[max(0, judged - 1) :]):
            found = list(objections(old, new, announced))
            expect(not found, f"{name} on {new.host}: {len(found)} objections, first {found[:3]}")
            missing += len(lost(old, new))
        periods = "".join(f" in the announced {until - since:.1f} s" for since, until in announced)
        return f"{name} has {len(runs[-1].writes)} writes, {missing} lost{periods}"

    def _announced(self, name: str) -> list[Period]:
        """The newest period whose changes muster has announced as missing, if there is one."""
        reply = self._peer.run("muster events --type 'program.*' --limit 1000 --json")
        events = (event["data"] for event in json.loads(reply)["events"])
        losses = (data for data in events if data.get("lost_until") and data["name"] == name)
        return sorted((data["lost_since"], data["lost_until"]) for data in losses)[-1:]


def shutdown(report: Report, guest: Guest, writers: Writers) -> None:
    """The second shutdown lasts longer than a lease, so the worker has to keep renewing it."""
    for is_hard in (False, True):
        report.step("replicate the volumes", writers.replicate)
        if is_hard:
            report.step(
                "start busy loops, and make the writers slow to stop", lambda: _hinder(guest)
            )
        report.step("systemctl poweroff", guest.power_off)
        report.step("the other hosts have all writes", lambda: writers.judge(on_guest=False))
        report.step("boot the guest again", guest.boot)
        report.step("move the programs back", writers.move_back)


def _hinder(guest: Guest) -> None:
    """The loops stop after the daemon, so they compete with the whole handover."""
    loops = "while :; do :; done & " * BUSY_LOOPS
    guest.run(f"touch {SLOW_STOP}; systemd-run -p Before=musterd.service sh -c '{loops} wait'")


def power(report: Report, guest: Guest, writers: Writers) -> None:
    """The first cut tests the replicas, and the second one the guest's own disk."""
    report.step("replicate the volumes", writers.replicate)
    report.step("cut the power", guest.cut_power)
    report.step("the programs fail over", lambda: writers.judge(on_guest=False, may_lose=True))
    report.step("boot the guest again", guest.boot)
    report.step("move the programs back", writers.move_back)
    report.step("forbid failovers", lambda: writers.deploy("--max-loss 0"))
    report.step("replicate the volumes", writers.replicate)
    report.step("cut the power", guest.cut_power)
    report.step("boot the guest again", guest.boot)
    report.step("its own disk has all writes", lambda: writers.judge(on_guest=True))
