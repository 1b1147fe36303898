"""One host's lifecycle with the package: from `apt-get install` to `apt-get purge`."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path
from typing import Final

from systemd.containers import Container, Failed
from systemd.report import Report

WATCHDOG_S: Final = 3
READY_S: Final = 30.0
VARIABLE: Final = 'Environment="WHERE=drop in"'
DROP_IN: Final = "/etc/systemd/system/musterd.service.d/test.conf"
CONFIG: Final = "/etc/muster/muster.toml"
SECRET: Final = "/etc/muster/secret"
STATE: Final = "/var/lib/muster"


def expect(truth: object, what: str) -> None:
    """Check one fact. Errors: Failed with the text `what`."""
    if not truth:
        raise Failed(what)


def journey(report: Report, host: Container, first: Path, second: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    step("boot Debian 12 with systemd as process 1", host.boot)
    step("apt-get install ./muster.deb", lambda: install(host, first))
    step("the unit in place: verify and exposure", lambda: analyze(host))
    step("start as installed: loopback, nothing founded, one line", lambda: unconfigured(host))
    step("start without a secret: refused in one line", lambda: without_secret(host))
    step("configure, and systemctl enable --now", lambda: configured(host))
    step("commands of the settings run outside the sandbox", lambda: commands(host))
    step("the blob server has a unit of its own", lambda: blob_server(host))
    step("group members may ask, others may not", lambda: permissions(host))
    step("SIGSTOP: killed by the watchdog, and back", lambda: watchdog(host))
    step("systemctl reload", lambda: reload(host))
    step("systemctl stop, and nothing starts it", lambda: stop(host))
    step("apt-get install of a newer package, while it runs", lambda: upgrade(host, second))
    step("an upgrade with wrong or no settings: it runs on", lambda: wrong_settings(host))
    step("deconfigured by another package, and configured again", lambda: deconfigure(host))
    step("apt-get remove, and install again", lambda: remove(host, second))
    step("apt-get remove without the unit's file", lambda: without_unit(host, second))
    step("apt-get purge", lambda: purge(host))
    step("install again, and put the purged state back", lambda: put_back(host, second))
    step("power off", host.power_off)


def install(host: Container, package: Path) -> str:
    output = host.run(f"apt-get install -y {host.take(package)}")
    expect(
        "muster: not started. Run on the first host: muster init" in output,
        f"postinst said: {output}",
    )
    expect(host.property("ActiveState") == "inactive", "it was started by its installation")
    expect(host.run("systemctl is-enabled musterd", code=1).strip() == "disabled", "it is enabled")
    expect(not host.has(STATE), f"{STATE} is there before the first start")
    version = host.run("musterd --version").split()[1]
    expect(host.run("muster --version").startswith(f"muster {version},"), "two versions")
    rights = host.run("stat --format='%U:%G %a' /etc/muster").strip()
    expect(rights == "root:muster 750", f"/etc/muster has {rights}")
    missing = host.run("dpkg --verify muster")
    expect(not missing, f"dpkg --verify: {missing}")
    return f"version {version}, not started"


def analyze(host: Container) -> str:
    output = host.run("systemd-analyze verify --man=no musterd.service")
    expect(not output, f"systemd-analyze verify: {output}")
    last_line = host.run("systemd-analyze security musterd.service").strip().splitlines()[-1]
    exposure = float(re.findall(r"\d+\.\d+", last_line)[0])
    expect(exposure <= 1.5, last_line)
    return f"exposure {exposure}"


def unconfigured(host: Container) -> str:
    host.run("systemctl start musterd")
    line = host.property("StatusText")
    expect(line.startswith("FOUNDING: leader none, 0/0 voters"), f"STATUS={line}")
    bound = host.run("ss --no-header --listening --numeric --tcp --udp")
    beyond = [row for row in bound.splitlines() if "127.0.0.1:" not in row]
    expect(not beyond, f"bound beyond loopback: {beyond}")
    host.run("systemctl stop musterd")
    lines = [row for row in host.journal().splitlines() if "secret.none" in row]
    expect(len(lines) == 1 and f"muster keys generate {SECRET}" in lines[0], f"told: {lines}")
    return line


def without_secret(host: Container) -> str:
    host.write(CONFIG, host_config(host, expect_nodes=1, others=[f"{host.address}"]))
    host.run("systemctl start musterd", code=1)
    expect(host.property("ExecMainStatus") == "2", "another exit code than 2")
    expect(host.property("NRestarts") == "0", "it was restarted, which does not help")
    lines = [row for row in host.journal().splitlines() if row.startswith("musterd: ")]
    expect(len(lines) == 1 and f"muster keys generate {SECRET}" in lines[0], f"told: {lines}")
    return lines[0].partition(": ")[2]


def configured(host: Container) -> str:
    host.run(f"muster keys generate {SECRET}")
    host.write(DROP_IN, f"[Service]\nWatchdogSec={WATCHDOG_S}\n{VARIABLE}\n")
    host.run("systemctl daemon-reload && systemctl reset-failed musterd")
    host.run(f"muster config check {CONFIG}")
    began = time.monotonic()
    host.run("systemctl enable --now musterd")
    ready_s = time.monotonic() - began
    line = is_healthy(host, voters=1)
    host.run("muster kv put app/colour blue")
    ports = host.run("ss --no-header --listening --numeric --udp")
    expect(f"{host.address}:7411" in ports, f"it is not bound where it should be: {ports}")
    return f"ready after {ready_s:.1f} s: {line}"


ALERT: Final = """\
#!/bin/sh
[ "$(whoever --user) $WHERE" = "0 drop in" ] || {
    echo "no rights, or another environment" >&2
    exit 1
}
exec python3 -c 'import mmap; mmap.mmap(-1, 4096, prot=7)' # as Java and Node do
"""


def commands(host: Container) -> str:
    """`sudo`, `sendmail` and the like get the rights of their files' owners."""
    config = host.read(CONFIG)
    host.run("install -m 4755 /usr/bin/id /usr/local/bin/whoever")
    host.write("/usr/local/bin/alert", ALERT, 0o755)
    host.write(CONFIG, f'{config}[alerts]\ncommand = ["/usr/local/bin/alert"]\n')
    host.run("systemctl reload musterd")
    output = host.run("muster alerts test")
    host.run("systemctl stop muster-command.socket")
    inside = host.run("muster alerts test", code=None)
    expect("no rights" in inside, f"there is no sandbox: {inside}")
    host.run("systemctl start muster-command.socket")
    host.write(CONFIG, config)
    host.run("systemctl reload musterd")
    return output.strip().splitlines()[-1]


BLOB: Final = """import muster
blobs = muster.Client()._blobs
hold = blobs.put("test", [bytes(50_000_000)])
assert blobs.get(hold.ref).tobytes() == bytes(50_000_000)
"""


def blob_server(host: Container) -> None:
    host.write("/root/blob.py", BLOB)
    host.run("/usr/lib/muster/bin/python3 /root/blob.py")
    units = host.run("systemctl list-units --no-legend --state=running 'muster-blobs@*'")
    expect(len(units.splitlines()) == 1, f"the running blob servers are: {units}")


def permissions(host: Container) -> str:
    host.run("useradd --groups muster friend && useradd stranger")
    verdict = host.run("runuser -u friend -- muster status").splitlines()[0]
    host.run("runuser -u stranger -- muster status", code=6)
    host.run("runuser -u friend -- muster kv put app/by friend")
    uid = host.run("id --user friend").strip()
    lines = [row for row in host.journal().splitlines() if f'"uid":{uid}' in row.replace(" ", "")]
    expect(lines, "the log does not say who gave the command")
    return f"a member: {verdict}; another user: exit code 6"


def watchdog(host: Container) -> str:
    pid = host.property("MainPID")
    host.run(f"kill -STOP {pid}")
    began = time.monotonic()
    host.until(lambda: host.property("MainPID") not in ("0", pid), READY_S, "not restarted")
    host.until(lambda: host.property("ActiveState") == "active", READY_S, "not ready")
    took_s = time.monotonic() - began
    expect(host.property("NRestarts") == "1", f"restarts: {host.property('NRestarts')}")
    output = host.journal()
    expect("Watchdog timeout" in output, "systemd's journal names no watchdog")
    expect("Fatal Python error: Aborted" in output, "no trace of where it stood")
    is_healthy(host, voters=1)
    value = host.run("muster kv get app/colour")
    expect("blue" in value, f"the value is {value!r}")
    return f"ready again after {took_s:.1f} s with WatchdogSec={WATCHDOG_S}"


def reload(host: Container) -> str:
    pid = host.property("MainPID")
    config = host.read(CONFIG)
    host.run("muster keys add")
    host.run("muster keys status", code=1)  # the daemon still has the old credential
    lines = []
    for event, text, code in (
        ("keys.replaced", config, 0),
        ("config.applied", f'{config}[log]\nlevel = "debug"\n', 0),
        ("config.needs.restart", f'{config}[log]\nformat = "json"\n', 0),
        ("daemon.reload.refused", "[node]\nprot = 1\n", 1),
    ):
        host.write(CONFIG, text)
        host.run("systemctl reload musterd", code=code)
        host.until(lambda event=event: event in host.journal(), READY_S, f"no {event}")
        host.run("muster keys status")
        host.until(lambda: host.property("ActiveState") == "active", READY_S, "not active")
        lines.append(event)
    host.write(CONFIG, config)
    expect(host.property("MainPID") == pid, "it is another process")
    return ", ".join(lines)


def stop(host: Container) -> str:
    began = time.monotonic()
    host.run("systemctl stop musterd")
    took_s = time.monotonic() - began
    expect(host.property("Result") == "success", f"Result={host.property('Result')}")
    expect(host.property("ExecMainStatus") == "0", "another exit code than 0")
    host.run("muster status", code=3)
    expect(host.property("ActiveState") == "inactive", "who asked has started it")
    return f"after {took_s:.1f} s"


def upgrade(host: Container, package: Path) -> str:
    host.run("systemctl start musterd")
    pid = host.property("MainPID")
    version = installed(host)
    output = host.run(f"apt-get install -y {host.take(package)}")
    expect("muster: not started" not in output, f"postinst said: {output}")
    host.until(lambda: host.property("ActiveState") == "active", READY_S, "not active")
    expect(host.property("MainPID") != pid, "the old version runs on")
    expect(host.run("systemctl is-enabled musterd").strip() == "enabled", "enabled no more")
    expect(f'bind = "{host.address}"' in host.read(CONFIG), "the configuration was replaced")
    is_healthy(host, voters=1)
    expect("blue" in host.run("muster kv get app/colour"), "the store is another one")
    return f"{version} to {installed(host)}"


def wrong_settings(host: Container) -> None:
    pid = host.property("MainPID")
    config = host.read(CONFIG)
    for mistake in (f"echo 'prot = 1' >>{CONFIG}", f"rm {CONFIG}"):
        output = host.run(f"{mistake} && dpkg-reconfigure muster")
        expect("musterd runs on with the old version" in output, f"postinst said: {output}")
    host.write(CONFIG, config)
    expect(host.property("MainPID") == pid, "it was restarted")


OTHER: Final = """\
Package: other
Version: 1
Architecture: all
Maintainer: nobody <nobody@localhost>
Breaks: muster
Description: cannot be installed beside muster
"""


def deconfigure(host: Container) -> str:
    host.write("/root/other/DEBIAN/control", OTHER)
    host.run("dpkg-deb --build /root/other /root/other.deb")
    host.run("dpkg --auto-deconfigure --install /root/other.deb", code=None)
    status = "dpkg-query --show --showformat='${db:Status-Status}' muster"
    expect(host.run(status) != "installed", "it was not deconfigured")
    host.run("dpkg --remove other && dpkg --configure --pending")
    expect(host.run(status) == "installed", "it was not configured")
    expect(host.property("ActiveState") == "active", "the service was stopped, and not started")
    is_healthy(host, voters=1)
    return "the service runs"


def without_unit(host: Container, package: Path) -> str:
    host.run("systemctl stop musterd && rm /usr/lib/systemd/system/musterd.service")
    host.run("systemctl daemon-reload && apt-get remove -y muster")
    host.run(f"apt-get install -y {host.take(package)}")
    return "removed"


def remove(host: Container, package: Path) -> str:
    host.run("apt-get remove -y muster")
    host.run("systemctl is-active musterd", code=None)
    expect("could not be found" in host.run("systemctl status musterd", code=4), "a unit is left")
    gone = [path for path in (CONFIG, SECRET, STATE) if not host.has(path)]
    expect(not gone, f"gone: {gone}")
    expect(not host.has("/usr/lib/muster"), "/usr/lib/muster is left")
    expect(not host.has("/run/muster"), "/run/muster is left")
    host.run(f"apt-get install -y {host.take(package)}")
    host.run("systemctl start musterd")
    is_healthy(host, voters=1)
    expect("blue" in host.run("muster kv get app/colour"), "the state is gone")
    return "configuration, secret and state were kept, and are used again"


def purge(host: Container) -> str:
    mounted = f"{STATE}/backups"
    host.run(f"mkdir -p {mounted} && mount -t tmpfs tmpfs {mounted} && touch {mounted}/precious")
    output = host.run("apt-get purge -y muster")
    host.run(f"test -e {mounted}/precious && umount {mounted} && rmdir {mounted} {STATE}")
    for path in ("/etc/muster", STATE, "/run/muster", "/usr/lib/muster"):
        expect(not host.has(path), f"{path} is left")
    aside = purged(host)
    expect(f"state and secret are now in {aside};" in output, f"postrm said: {output}")
    left = host.run("find / -xdev -name '*muster*' -not -path '/root/*' -not -path '/proc/*' "
                    "-not -path '/sys/*' -not -path '/var/cache/*'").split()  # fmt: skip
    kept = (aside, "/etc/systemd/system/musterd.service.d")
    ours = [path for path in left if not path.startswith(kept)]
    expect(not ours, f"left: {ours}")
    expect(host.run("getent passwd muster").startswith("muster:"), "the user is gone")
    host.run("dpkg-query --status muster", code=1)
    return f"nothing is left but the user and {aside}"


def purged(host: Container) -> str:
    """The directory to which the last purge has moved the state and the secret."""
    return host.run(f"ls -d {STATE}.purged-*").strip()


def put_back(host: Container, package: Path) -> str:
    """Restore the purged state as docs/operating/upgrade.md says."""
    host.run(f"apt-get install -y {host.take(package)}")
    host.run(f"mv -T {purged(host)} {STATE} && mv {STATE}/muster.toml {STATE}/secret /etc/muster/")
    host.run("systemctl enable --now musterd")
    is_healthy(host, voters=1)
    expect("blue" in host.run("muster kv get app/colour"), "the store is another one")
    return "the same node, with its store"


def installed(host: Container) -> str:
    return host.run("dpkg-query --show --showformat='${Version}' muster")


def is_healthy(host: Container, *, voters: int) -> str:
    """Wait until the cluster is healthy. Returns the status line that systemd shows. Errors:
    Failed."""

    def told() -> bool:
        output = host.run("muster status --json", code=None)
        if not output.startswith("{"):
            return False
        status = json.loads(output)
        found = (status["verdict"], status["voters_reachable"], status["voters_total"])
        return found == ("HEALTHY", voters, voters)

    host.until(told, READY_S, f"not healthy with {voters} voters")
    noun = "(components|agents)"  # the second is that of version 0.3.0
    wanted = re.compile(rf"HEALTHY: leader \w+\d+, {voters}/{voters} voters, \d+ {noun}")
    host.until(lambda: wanted.fullmatch(host.property("StatusText")), READY_S, "no such STATUS=")
    return host.property("StatusText")


def host_config(host: Container, *, expect_nodes: int, others: list[str]) -> str:
    """The content of /etc/muster/muster.toml."""
    return (
        f'[node]\nbind = "{host.address}"\n[cluster]\nlabel = "test"\n'
        f"bootstrap_expect = {expect_nodes}\njoin = {json.dumps(others)}\n"
        '[control]\ngroup = "muster"\n'
    )
