"""One host's life with the package, from `apt-get install` to `apt-get purge`."""

import pytest

from hostkit import packages
from hostkit.booted import CONFIG, SECRET
from hostkit.systems import MINIMAL
from hostkit.waiting import until
from systemd.admin import (
    EXPOSURE_MAX,
    STATE,
    await_healthy,
    exposure,
    found_by_hand,
    installed,
    is_active,
    journal,
    purged,
    status_line,
)

DROP_INS = "/etc/systemd/system/musterd.service.d"

ALERT = """\
#!/bin/sh
[ "$(whoever --user) $WHERE" = "0 drop in" ] || {
    echo "no rights, or another environment" >&2
    exit 1
}
exec python3 -c 'import mmap; mmap.mmap(-1, 4096, prot=7)' # as Java and Node do
"""

BLOB = """import muster
blobs = muster.Client()._blobs
hold = blobs.put("test", [bytes(50_000_000)])
assert blobs.get(hold.ref).tobytes() == bytes(50_000_000)
"""

BREAKS_MUSTER = """\
Package: other
Version: 1
Architecture: all
Maintainer: nobody <nobody@localhost>
Breaks: muster
Description: cannot be installed beside muster
"""


def running_host(lab, drop_in=""):
    """A cluster of one, with a value in its store."""
    (host,) = cluster = lab.booted(1, system=MINIMAL)
    host.write(f"{DROP_INS}/test.conf", f"[Service]\n{drop_in}\n")
    found_by_hand(cluster)
    host.run("muster kv put app/colour blue")
    return host


@pytest.fixture(scope="module")
def host(shared_lab):
    return running_host(shared_lab, 'Environment="WHERE=drop in"')


def assert_serves_its_store(host):
    await_healthy(host, voters=1)
    assert "blue" in host.run("muster kv get app/colour")


def test_the_installation_starts_nothing(lab):
    (host,) = lab.booted(1, system=MINIMAL, package=False)
    output = host.install(packages.current())
    assert "muster: not started. Run on the first host: muster init" in output
    for unit in ("musterd", "muster-worker", "muster-api"):
        assert host.shown(unit, "ActiveState") == "inactive"
        assert host.run(f"systemctl is-enabled {unit}", code=1) == "disabled\n"
    assert not host.has(STATE)

    version = host.run("musterd --version").split()[1]
    assert host.run("muster --version").startswith(f"muster {version},")
    assert host.run("stat --format='%U:%G %a' /etc/muster") == "root:muster 750\n"
    assert host.run("dpkg --verify muster") == ""
    assert host.run("systemd-analyze verify --man=no musterd.service") == ""
    assert exposure(host, "musterd") <= EXPOSURE_MAX


def test_a_daemon_without_a_secret_stays_on_loopback_or_refuses_to_start(lab):
    (host,) = lab.booted(1, system=MINIMAL)
    host.run("systemctl start musterd")
    assert status_line(host).startswith("FOUNDING: leader none, 0/0 voters")
    bound = host.run("ss --no-header --listening --numeric --tcp --udp").splitlines()
    assert [row for row in bound if "127.0.0.1:" not in row] == []
    host.run("systemctl stop musterd")
    (line,) = (row for row in journal(host, "musterd").splitlines() if "secret.none" in row)
    assert f"muster keys generate {SECRET}" in line

    host.configure("node", bind=host.address)
    host.configure("cluster", bootstrap_expect=1, join=[host.address])
    host.run("systemctl start musterd", code=1)
    assert host.shown("musterd", "ExecMainStatus") == "2"
    assert host.shown("musterd", "NRestarts") == "0"
    (line,) = (row for row in journal(host, "musterd").splitlines() if row.startswith("musterd: "))
    assert f"muster keys generate {SECRET}" in line


def test_the_daemon_listens_where_its_settings_say(host):
    host.run(f"muster config check {CONFIG}")
    assert f"{host.address}:7411" in host.run("ss --no-header --listening --numeric --udp")


def test_the_commands_of_the_settings_run_outside_the_sandbox(host):
    """`sudo`, `sendmail` and the like get the rights of their files' owners."""
    settings = host.read(CONFIG)
    host.run("install -m 4755 /usr/bin/id /usr/local/bin/whoever")
    host.write("/usr/local/bin/alert", ALERT, 0o755)
    host.configure("alerts", command=["/usr/local/bin/alert"])
    host.run("systemctl reload musterd && muster alerts test")

    host.run("systemctl stop muster-command.socket")
    assert "no rights" in host.run("muster alerts test", code=None)
    host.write(CONFIG, settings)
    host.run("systemctl start muster-command.socket && systemctl reload musterd")


def test_the_blob_server_has_a_unit_of_its_own(host):
    host.write("/root/blob.py", BLOB)
    host.run("/usr/lib/muster/bin/python3 /root/blob.py")
    units = host.run("systemctl list-units --no-legend --state=running 'muster-blobs@*'")
    assert len(units.splitlines()) == 1


def test_only_the_members_of_the_group_may_give_commands(host):
    host.run("useradd --groups muster friend && useradd stranger")
    host.run("runuser -u friend -- muster status")
    host.run("runuser -u stranger -- muster status", code=6)
    host.run("runuser -u friend -- muster kv put app/by friend")
    uid = host.run("id --user friend").strip()
    until(lambda: f'"uid":{uid}' in journal(host, "musterd").replace(" ", ""), "the log names none")


def test_the_watchdog_restarts_a_daemon_that_hangs(lab):
    host = running_host(lab, "WatchdogSec=3")
    pid = host.shown("musterd", "MainPID")
    host.run(f"kill -STOP {pid}")
    until(lambda: host.shown("musterd", "MainPID") not in ("0", pid), "it is not restarted", 30)
    assert_serves_its_store(host)
    assert host.shown("musterd", "NRestarts") == "1"
    assert "Watchdog timeout" in journal(host, "musterd")
    assert "Fatal Python error: Aborted" in journal(host, "musterd")


def test_a_reload_takes_keys_and_settings_without_a_restart(host):
    pid, settings = host.shown("musterd", "MainPID"), host.read(CONFIG)
    host.run("muster keys add")
    host.run("muster keys status", code=1)  # the daemon still has the old credential
    for event, text, code in (
        ("keys.replaced", settings, 0),
        ("config.applied", f'{settings}[log]\nlevel = "debug"\n', 0),
        ("config.needs.restart", f'{settings}[log]\nformat = "json"\n', 0),
        ("daemon.reload.refused", "[node]\nprot = 1\n", 1),
    ):
        count = journal(host, "musterd").count(event)
        host.write(CONFIG, text)
        host.run("systemctl reload musterd", code=code)
        until(lambda x=event, n=count: journal(host, "musterd").count(x) > n, f"no {event}")
        host.run("muster keys status")
        until(lambda: is_active(host, "musterd"), "it is not active")
    host.write(CONFIG, settings)
    assert host.shown("musterd", "MainPID") == pid


def test_a_command_does_not_start_a_daemon_that_was_stopped(host):
    host.run("systemctl stop musterd")
    assert host.shown("musterd", "Result") == "success"
    assert host.shown("musterd", "ExecMainStatus") == "0"
    host.run("muster status", code=3)
    assert host.shown("musterd", "ActiveState") == "inactive"
    host.run("systemctl start musterd")
    assert_serves_its_store(host)


def test_an_upgrade_restarts_the_daemon_and_keeps_its_settings(host):
    pid, settings, version = host.shown("musterd", "MainPID"), host.read(CONFIG), installed(host)
    assert "muster: not started" not in host.install(packages.current(2))
    assert installed(host) != version
    assert_serves_its_store(host)
    assert host.shown("musterd", "MainPID") != pid
    assert host.run("systemctl is-enabled musterd") == "enabled\n"
    assert host.read(CONFIG) == settings


@pytest.mark.parametrize("mistake", ["echo 'prot = 1' >>", "rm"], ids=["wrong", "missing"])
def test_an_upgrade_leaves_the_daemon_alone_if_the_settings_are(host, mistake):
    pid, settings = host.shown("musterd", "MainPID"), host.read(CONFIG)
    output = host.run(f"{mistake} {CONFIG} && dpkg-reconfigure muster")
    host.write(CONFIG, settings)
    assert "musterd runs on with the old version" in output
    assert host.shown("musterd", "MainPID") == pid


def test_the_daemon_runs_after_another_package_has_deconfigured_muster(host):
    status = "dpkg-query --show --showformat='${db:Status-Status}' muster"
    host.write("/root/other/DEBIAN/control", BREAKS_MUSTER)
    host.run("dpkg-deb --build /root/other /root/other.deb")
    host.run("dpkg --auto-deconfigure --install /root/other.deb", code=None)
    assert host.run(status) != "installed"
    host.run("dpkg --remove other && dpkg --configure --pending")
    assert host.run(status) == "installed"
    assert is_active(host, "musterd")
    assert_serves_its_store(host)


def test_a_removal_keeps_the_settings_the_secret_and_the_state(lab):
    host = running_host(lab)
    host.run("apt-get remove -y muster")
    assert "could not be found" in host.run("systemctl status musterd", code=4)
    assert [path for path in (CONFIG, SECRET, STATE) if not host.has(path)] == []
    assert [path for path in ("/usr/lib/muster", host.socket) if host.has(path)] == []
    host.install(packages.current())
    host.run("systemctl start musterd")
    assert_serves_its_store(host)

    host.run("systemctl stop musterd && rm /usr/lib/systemd/system/musterd.service")
    host.run("systemctl daemon-reload && apt-get remove -y muster")
    host.install(packages.current())


def test_a_purge_leaves_only_the_user_and_what_undoes_it(lab):
    host = running_host(lab)
    mounted = f"{STATE}/backups"
    host.run(f"mkdir -p {mounted} && mount -t tmpfs tmpfs {mounted} && touch {mounted}/precious")
    output = host.run("apt-get purge -y muster")
    host.run(f"test -e {mounted}/precious && umount {mounted} && rmdir {mounted} {STATE}")
    aside = purged(host)
    assert f"state and secret are now in {aside};" in output
    assert not host.has("/run/muster/muster.keeper")  # it has keys
    left = host.run("find / -xdev -name '*muster*'").split()
    assert [path for path in left if not path.startswith((aside, DROP_INS, "/var/cache/"))] == []
    assert host.run("getent passwd muster").startswith("muster:")
    host.run("dpkg-query --status muster", code=1)

    # As docs/operating/upgrade.md says
    host.install(packages.current())
    host.run(f"mv -T {aside} {STATE} && mv {STATE}/muster.toml {STATE}/secret /etc/muster/")
    host.run("systemctl enable --now musterd")
    assert_serves_its_store(host)
