"""One host with `muster-api`. Its client is outside the host."""

import contextlib
from http.client import HTTPException

import pytest

from hostkit import packages
from hostkit.booted import CONFIG, SECRET
from hostkit.systems import MINIMAL
from hostkit.visitor import ERRORS, Website
from hostkit.waiting import until
from systemd.admin import EXPOSURE_MAX, exposure, found_by_hand, is_active, journal

UNIT = "muster-api"
STATE = "/var/lib/muster-api"
TOKEN = "/root/token"


def host_with_api(lab):
    """The API is enabled before the daemon, so it has to wait for its first certificate."""
    (host,) = cluster = lab.booted(1, system=MINIMAL)
    host.configure("node", bind=host.address)
    host.run(f"systemctl enable {UNIT} && systemctl start --no-block {UNIT}")
    reason = "the first start needs a certificate from musterd"
    until(lambda: reason in journal(host, UNIT), "it does not say why it waits")
    assert host.shown("musterd", "ActiveState") == "inactive"
    found_by_hand(cluster)
    until(lambda: is_active(host, UNIT), "it does not start")
    host.run(f"muster token create ci --role view >{TOKEN}")
    return host


@pytest.fixture(scope="module")
def host(shared_lab):
    return host_with_api(shared_lab)


def whoami(host, token=""):
    site = Website(host.address, 7415, authority=host.read(f"{STATE}/ca.pem"), timeout_s=20.0)
    bearer = f"Bearer {token or host.read(TOKEN).strip()}"
    return site.request("GET", "/v1/whoami", Authorization=bearer)


def await_answer(host):
    def answer():
        with contextlib.suppress(*ERRORS):
            return whoami(host)

    until(answer, "the API does not answer")


def test_only_a_valid_token_gets_an_answer(host):
    assert "ci" in whoami(host).text
    with pytest.raises(HTTPException, match="status 401"):
        whoami(host, "wrong")


def test_its_user_has_neither_the_secret_nor_any_right(host):
    assert host.run(f"stat --format=%U /proc/{host.shown(UNIT, 'MainPID')}") == f"{UNIT}\n"
    as_user = f"setpriv --reuid={UNIT} --regid={UNIT} --init-groups"
    for path in (SECRET, CONFIG, host.socket, "/var/lib/muster"):
        host.run(f"test -e {path} && ! {as_user} test -r {path}")
    host.run(f"{as_user} muster ps", code=6)
    host.run(f"! {as_user} touch {STATE}/new")
    assert host.run(f"stat --format='%U:%G %a' {STATE}/prepared.json") == f"root:{UNIT} 640\n"
    units = f"{UNIT}.service {UNIT}-renew.service {UNIT}-renew.timer"
    assert host.run(f"systemd-analyze verify --man=no {units}") == ""
    assert exposure(host, UNIT) <= EXPOSURE_MAX


def test_a_timer_renews_the_certificate_without_a_restart(host):
    assert is_active(host, f"{UNIT}-renew.timer")
    pid, before = host.shown(UNIT, "MainPID"), whoami(host).certificate
    host.run(f"systemctl start {UNIT}-renew.service")
    until(lambda: whoami(host).certificate != before, "the certificate is the old one")
    assert host.shown(UNIT, "MainPID") == pid


def test_a_reload_that_fails_changes_nothing(host):
    pid, settings = host.shown(UNIT, "MainPID"), host.read(CONFIG)
    host.configure("api", certificate="/etc/none", key="/etc/none")
    host.run(f"systemctl reload {UNIT}", code=1)
    host.write(CONFIG, settings)
    whoami(host)
    assert host.shown(UNIT, "MainPID") == pid


def test_it_outlasts_the_daemon_and_starts_without_it(host):
    pid = host.shown(UNIT, "MainPID")
    host.run("systemctl restart musterd")
    await_answer(host)
    assert host.shown(UNIT, "MainPID") == pid
    host.run(f"systemctl stop musterd && systemctl restart {UNIT}")
    with pytest.raises(HTTPException, match="status 503"):
        whoami(host)
    host.run("systemctl start musterd")
    await_answer(host)


def test_an_upgrade_restarts_it(host):
    pid = host.shown(UNIT, "MainPID")
    host.install(packages.current(2))
    assert host.shown(UNIT, "MainPID") != pid
    await_answer(host)


def test_it_serves_after_a_reboot_and_has_logged_no_token(host):
    host.power_off()
    host.boot()
    await_answer(host)
    everything = host.run("journalctl --sync && journalctl")
    assert host.read(TOKEN).strip().split("_")[1] not in everything
    assert "internal-error" not in everything


def test_an_upgrade_leaves_it_off_and_a_purge_removes_its_key(lab):
    host = host_with_api(lab)
    host.run(f"systemctl stop {UNIT}")
    assert host.shown(UNIT, "Result") == "success"
    assert host.shown(f"{UNIT}-renew.timer", "ActiveState") == "inactive"
    host.install(packages.current(2))
    assert host.shown(UNIT, "ActiveState") == "inactive"

    host.run(f"systemctl start {UNIT} && apt-get purge -y muster")
    assert host.shown(UNIT, "ActiveState") == "inactive"
    assert not host.has(STATE)
