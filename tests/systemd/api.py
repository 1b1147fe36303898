"""One host with `muster-api`. Its client is curl, outside the host."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final

from systemd.containers import BRIDGE, NETWORK, Container
from systemd.journey import CONFIG, READY_S, SECRET, expect, host_config, is_healthy
from systemd.report import Report
from systemd.worker import shown

UNIT: Final = "muster-api"
STATE: Final = "/var/lib/muster-api"
OUTSIDE: Final = f"{NETWORK}.254/24"
FIRST_START_S: Final = 60.0


class Api:
    """The steps. They share a token, and the CA that curl trusts."""

    def __init__(self, host: Container) -> None:
        self._host = host
        self._token = ""
        self._authority = host.upper.parent / "ca.pem"

    def install(self, package: Path) -> None:
        host = self._host
        host.boot()
        host.run(f"apt-get install -y {host.take(package)}")
        expect(self._state() == "inactive", "it was started by its installation")
        enabled = host.run(f"systemctl is-enabled {UNIT}", code=1)
        expect(enabled.strip() == "disabled", "it is enabled")
        host.run(f"muster keys generate {SECRET}")
        host.write(CONFIG, host_config(host, expect_nodes=1, others=[host.address]))

    def start_too_early(self) -> None:
        host = self._host
        host.run(f"systemctl enable {UNIT} && systemctl start --no-block {UNIT}")
        line = "the first start needs a certificate from musterd"
        host.until(lambda: line in self._journal(), FIRST_START_S, "it does not say why it waits")
        expect(host.property("ActiveState") == "inactive", "it has started musterd")
        host.run("systemctl enable --now musterd")
        is_healthy(host, voters=1)
        host.until(lambda: self._state() == "active", FIRST_START_S, "it does not start")
        self._token = host.run("muster token create ci --role view 2>/dev/null").strip()
        self._authority.write_text(host.read(f"{STATE}/ca.pem"))
        expect(self._status() == "200", "the token does not work")
        expect(self._status(token="wrong") == "401", "a wrong token works")

    def sandbox(self) -> str:
        host = self._host
        pid = shown(host, UNIT, "MainPID")
        expect(host.run(f"stat --format=%U /proc/{pid}").strip() == UNIT, "it has another user")
        as_user = f"setpriv --reuid={UNIT} --regid={UNIT} --init-groups"
        for path in (SECRET, CONFIG, "/run/muster/muster.sock", "/var/lib/muster"):
            host.run(f"test -e {path} && ! {as_user} test -r {path}")
        host.run(f"{as_user} muster ps", code=6)
        host.run(f"! {as_user} touch {STATE}/new")
        rights = host.run(f"stat --format='%U:%G %a' {STATE}/prepared.json").strip()
        expect(rights == f"root:{UNIT} 640", f"the private key has {rights}")
        units = f"{UNIT}.service {UNIT}-renew.service {UNIT}-renew.timer"
        output = host.run(f"systemd-analyze verify --man=no {units}")
        expect(not output, f"systemd-analyze verify: {output}")
        last_line = host.run(f"systemd-analyze security {UNIT}").strip().splitlines()[-1]
        expect(float(re.findall(r"\d+\.\d+", last_line)[0]) <= 1.5, last_line)
        return last_line

    def renew(self) -> None:
        host = self._host
        expect(shown(host, f"{UNIT}-renew.timer", "ActiveState") == "active", "no timer runs")
        pid = shown(host, UNIT, "MainPID")
        before = self._certificate()
        host.run(f"systemctl start {UNIT}-renew.service")
        host.until(lambda: self._certificate() != before, READY_S, "the certificate is the old one")
        good = host.read(CONFIG)
        host.write(CONFIG, f'{good}[api]\ncertificate = "/etc/none"\nkey = "/etc/none"\n')
        host.run(f"systemctl reload {UNIT}", code=1)
        host.write(CONFIG, good)
        expect(self._status() == "200", "a failed reload has disturbed it")
        expect(shown(host, UNIT, "MainPID") == pid, "it was restarted")

    def without_daemon(self) -> None:
        host = self._host
        pid = shown(host, UNIT, "MainPID")
        host.run("systemctl restart musterd")
        self._serves()
        expect(shown(host, UNIT, "MainPID") == pid, "it was restarted")
        host.run(f"systemctl stop musterd && systemctl restart {UNIT}")
        expect(self._status() == "503", "it does not say that musterd is away")
        host.run("systemctl start musterd")
        self._serves()

    def upgrade(self, package: Path) -> None:
        host = self._host
        pid = shown(host, UNIT, "MainPID")
        host.run(f"apt-get install -y {host.take(package)}")
        expect(shown(host, UNIT, "MainPID") != pid, "the old version runs on")
        self._serves()

    def reboot(self) -> None:
        self._host.power_off()
        self._host.boot()
        self._serves()
        journal = self._host.run("journalctl --no-pager")
        expect(self._token.split("_")[1] not in journal, "the journal has the token")
        expect("internal-error" not in journal, "the journal has an internal error")

    def stop(self, package: Path) -> None:
        host = self._host
        host.run(f"systemctl stop {UNIT}")
        expect(shown(host, UNIT, "Result") == "success", "it did not stop gracefully")
        expect(shown(host, f"{UNIT}-renew.timer", "ActiveState") == "inactive", "its timer runs")
        host.run(f"apt-get install -y --reinstall {host.take(package)}")
        expect(self._state() == "inactive", "an upgrade has started it")

    def purge(self) -> None:
        host = self._host
        host.run(f"systemctl start {UNIT} && apt-get purge -y muster")
        expect(self._state() == "inactive", "it runs on")
        expect(not host.has(STATE), "the private key is left")

    def _state(self) -> str:
        return shown(self._host, UNIT, "ActiveState")

    def _journal(self) -> str:
        return self._host.run(f"journalctl --no-pager --output=cat --unit={UNIT}")

    def _serves(self) -> None:
        self._host.until(lambda: self._status() == "200", READY_S, "the API does not answer")

    def _status(self, token: str = "") -> str:
        return self._curl("%{http_code}", token or self._token)

    def _certificate(self) -> str:
        return re.findall(r"Serial Number:.*", self._curl("%{certs}", self._token))[0]

    def _curl(self, shown_part: str, token: str) -> str:
        command = ["curl", "--silent", "--noproxy", "*", "--max-time", "20", "--header", "@-"]
        command += ["--cacert", str(self._authority), "--output", "/dev/null"]
        command += ["--write-out", shown_part, f"https://{self._host.address}:7415/v1/whoami"]
        header = f"Authorization: Bearer {token}"
        done = subprocess.run(command, input=header, capture_output=True, text=True, check=False)
        return done.stdout


def api(report: Report, host: Container, first: Path, second: Path) -> None:
    """Run all steps. Errors: Failed."""
    steps = Api(host)
    step = report.step
    subprocess.run(["ip", "addr", "add", OUTSIDE, "dev", BRIDGE], check=True)
    step("install the package: muster-api is off", lambda: steps.install(first))
    step("enable it before musterd: it waits, and then serves", steps.start_too_early)
    step("its user has neither the secret nor any right", steps.sandbox)
    step("the timer renews the certificate; a bad reload changes nothing", steps.renew)
    step("it outlasts musterd, and starts without it", steps.without_daemon)
    step("apt-get install of a newer package restarts it", lambda: steps.upgrade(second))
    step("reboot: it serves again, and the journal has no token", steps.reboot)
    step("systemctl stop: an upgrade leaves it off", lambda: steps.stop(second))
    step("apt-get purge removes its key", steps.purge)
    step("power off", host.power_off)
    subprocess.run(["ip", "addr", "del", OUTSIDE, "dev", BRIDGE], check=True)
