"""The sources that the worker admits to a routed port."""

import re
from ipaddress import ip_network
from types import SimpleNamespace

from muster.base.config.schema import WorkerSection
from muster.worker.firewall_rules import Attachment, Bridge
from muster.worker.host import firewall as module
from muster.worker.host.firewall import MEMBER_LINGER_S, Firewall

SITE = Attachment([Bridge("podman1", (ip_network("10.89.0.0/24"),), has_dns=True)], [20001])


async def test_a_member_stays_admitted_through_a_restart_of_the_daemon(monkeypatch):
    monkeypatch.setattr(module, "install", lambda *_: True)
    now = 0.0
    firewall = Firewall(WorkerSection(), clock=SimpleNamespace(now=lambda: now), logger=None)

    def admitted(*members):
        firewall.admit(members)
        return re.findall(r"([\d.]+)/\d+", firewall.rules()[4][0].nft)

    async with firewall.attaching(SITE):
        assert admitted() == ["0.0.0.0"]  # the daemon is of an earlier release
        assert admitted("192.0.2.1", "192.0.2.5") == ["192.0.2.1", "192.0.2.5"]
        now += 3_600
        assert admitted("192.0.2.1") == ["192.0.2.1", "192.0.2.5"]
        now += MEMBER_LINGER_S
        assert admitted("192.0.2.1") == ["192.0.2.1"]
    assert firewall.rules() == {}
