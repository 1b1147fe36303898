"""Releases up to 0.3.0 send packets of 1,400 bytes, which is more than this one sends."""

import pytest

from integration.test_doctor import doctor_finds
from testkit.releases import environment

pytestmark = pytest.mark.integration


def test_the_largest_packets_of_release_0_3_are_accepted(make_cluster, before_roles):
    cluster = make_cluster(2)
    old, new = cluster.nodes
    old.start(environment(before_roles))
    new.start()
    cluster.wait_for_leader()

    def pass_in_both_directions(found):
        assert {finding["verdict"] for finding in found.of("mtu")} == {"OK"}

    doctor_finds(old, pass_in_both_directions)
