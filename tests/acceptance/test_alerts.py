"""`muster alerts`, `status`, `doctor`, the status page and the mail report each fault alike.

Each view must have the fault once, with the same text and severity, and must drop it after its end.
The daemons run with `fast_clock`.
"""

import contextlib
import os
import re
import time
from pathlib import Path

import pytest

from acceptance import alert_views
from acceptance.alert_cases import DISK_BYTES, cases
from acceptance.alert_views import OVER, about, lasting_alerts, mailed_rows, plain, views
from acceptance.fast_clock import fast_clock
from hostkit.cluster import status_of
from hostkit.host import Service
from hostkit.namespace import WITHOUT_SYSTEMD
from hostkit.waiting import Failed, until
from testkit.smtp_stub import SmtpStub

pytestmark = pytest.mark.needs("libfaketime", "openssl")

ALERT_TIMEOUT_S = 260.0
"""Messages go out after a minute, and a program that no host can run is reported after two."""

OVER_TIMEOUT_S = 320.0

SETTINGS = """
[alerts]
email_to = ["ops@example.org"]
smtp = "{smtp}"
smtp_security = "none"
[health]
certificates = ["{directory}/*.pem"]
[health.checks.raid]
command = ["sh", "-c", "test ! -s {directory}/degraded || {{ echo a disk is missing; exit 2; }}"]
every_s = 10
"""

SHORT_SITE = (4, 3, "killed worker reload check")
LONG_SITES = [
    (3, 3, "crash nowhere nightly hanging missed import address"),
    (3, 3, "loop planned"),
    (6, 3, "dead cut killed worker"),
    (4, 4, "only"),
    (3, 0, "hang"),
    (6, 0, "copy names secret"),
    (5, 0, "disk-full disk clock clock-minute"),
    (6, 0, "packets"),
    (5, 0, "udp"),
    (4, 0, "link"),
    (3, 0, "stopped reload certificate unit check"),
    (3, 0, "quorum"),
    (3, 3, "fit"),
    (3, 0, "empty"),
    (1, 1, "mail"),
]
"""The number of hosts, how many of them have a worker, and faults that do not touch each other. A
site has at most eight, because the page shows no more. Each network fault has its own site, because
muster merges the broken links of a host into one problem."""


def with_systemd(host):
    """A prefix for which systemd runs, with the failed units that the file `failed` names."""
    directory = host.node.directory
    host.write(f"{directory}/failed", "")
    host.write(f"{directory}/tools/systemctl", f"#!/bin/sh\ncat {directory}/failed\n", 0o755)
    script = 'mount -t tmpfs none /run && mkdir -p /run/systemd/system && exec "$@"'
    path = f"PATH={directory}/tools:{os.environ['PATH']}"
    return "unshare", "--mount", "sh", "-c", script, "sh", "env", path


def with_little_memory(host):
    """A prefix that sees a host of 1 GiB, with 300 MiB left."""
    text = Path("/proc/meminfo").read_text()
    for name, mib in (("MemTotal", 1024), ("MemFree", 300), ("MemAvailable", 300)):
        text = re.sub(rf"({name}:\s+)\d+", rf"\g<1>{mib * 1024}", text)
    host.write(file := f"{host.node.directory}/meminfo", text)
    return "unshare", "--mount", "sh", "-c", 'mount --bind "$0" /proc/meminfo && exec "$@"', file


def start_site(lab, mail, size, workers, names):
    voters = min(size, 3)
    settings = {
        "cluster": {"voters": voters, "replace_voter_after_s": 3600.0},
        "worker": {"addresses": ["10.77.0.100/24"]},
    }
    cluster = lab.namespaces(
        size, founders=voters, settings=settings, prefix=WITHOUT_SYSTEMD + fast_clock(lab.work),
        disk_bytes=DISK_BYTES, is_in_memory="hang" not in names, has_clocks=True, boots=False,
    )  # fmt: skip
    for host in cluster:
        own = SETTINGS.format(smtp=mail.place, directory=host.node.directory)
        host.write(host.config, host.read(host.config) + own)
        host.prefix += with_systemd(host) if "unit" in names else ()
        host.prefix += with_little_memory(host) if "fit" in names else ()
        if host.number > workers:
            host.services = [Service.DAEMON]
        host.boot()
    cluster.await_healthy()
    # Nobody would miss a worker that was never known.
    until(lambda: len(cluster.up.call("programs.list").hosts) == workers, "workers are missing")
    return cluster


@pytest.mark.parametrize(
    ("size", "workers", "names"),
    [SHORT_SITE, *(pytest.param(*site, marks=pytest.mark.soak) for site in LONG_SITES)],
)
def test_all_views_agree_on_each_fault_and_one_mail_reports_it(lab, size, workers, names):
    mail = lab.enter_context(SmtpStub(host=lab.address))
    cluster = start_site(lab, mail, size, workers, names.split())
    chosen = {name: cases(lab, cluster, mail)[name] for name in names.split()}
    n1 = cluster[0]
    earlier = set()

    def are_reported():
        listed = [row.text for row in n1.call("alerts").alarms]
        earlier.update(map(plain, listed))
        mailed = [each.get_content() for each in mail.mails]
        texts = {
            x: mailed if x.is_mailed and not is_mute(x, n1) else listed for x in chosen.values()
        }
        return all(re.search(case.says, "\n".join(lines)) for case, lines in texts.items())

    with contextlib.ExitStack() as stack:
        for case in chosen.values():
            stack.enter_context(case.fault(*(cluster[number - 1] for number in case.on)))
        until(are_reported, "not all faults are reported", ALERT_TIMEOUT_S)
        time.sleep(20)  # a second message for the same cause may follow
        everything = views(n1, mail)
        during = {name: seen_of(case, everything, n1) for name, case in chosen.items()}

    def is_over(name):
        late = about(chosen[name].says, {"alerts": lasting_alerts(n1), "mail": mailed_rows(mail)})
        is_mailed = any(re.match(OVER, row.text) for row in late["mail"])
        return not late["alerts"] and (is_mailed or not during[name].get("mail"))

    with contextlib.suppress(Failed):  # the judge below says what is missing
        until(lambda: all(map(is_over, chosen)), "it is not all over", OVER_TIMEOUT_S)
    after = views(n1, mail)
    lab.report(f"other problems: {after['alerts']}")
    for name, case in chosen.items():
        assert not alert_views.mistakes_in(during[name], about(case.says, after), earlier), after
        lab.report(f"{name}: {during[name]['alerts'][0].text}")


def is_mute(case, host):
    """Whether the cluster is in a state in which it is known to send no mail about the case."""
    return bool(case.no_mail_from) and status_of(host).leader_name == case.no_mail_from


def seen_of(case, everything, host):
    found = about(case.says, everything)
    if not case.is_mailed:
        del found["mail"]
    may_lack_mail = is_mute(case, host)
    return alert_views.without_known_limits(found, case.broken_link_in, may_lack_mail=may_lack_mail)
