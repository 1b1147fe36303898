"""The declaration of an ingress with an IPv4 and an IPv6 address."""

from unittest.mock import Mock

import pytest

from muster.scheduler.commands.declaring import declared, from_table
from muster_protocol.base import features
from muster_protocol.errors import UsageError
from muster_protocol.programs import declare
from muster_protocol.programs.host_ports import claimed_ports
from muster_protocol.programs.requirements import is_too_new, required_features
from muster_protocol.programs.worker_settings import needed_settings
from testkit.interruptions import Operator
from testkit.program_cluster import ProgramsDaemon
from unit.daemon.ingress.test_conversions import Hosts

IPV4, IPV6 = "192.0.2.80/24", "2001:db8:1234:5678:9abc::80/64"
ENABLE = "ingress", "enable", "--address", IPV6, "--address", IPV4


@pytest.fixture
def operator(monkeypatch):
    return Operator(ProgramsDaemon(Hosts()), monkeypatch)


def holders(operator):
    rows = operator.ask("programs.list").programs
    return {row.name: row.program for row in rows if row.program.task.addresses}


@pytest.mark.parametrize(
    ("options", "name"), [((), "ingress"), (("--everywhere",), "ingress-address")]
)
def test_one_program_has_both_addresses(operator, options, name):
    outcome = operator.muster(*ENABLE, *options)
    assert outcome.code == 0, outcome.stderr
    ((holder, program),) = holders(operator).items()
    assert (holder, program.task.addresses) == (name, (IPV4, IPV6))
    assert needed_settings([program])["addresses"] == [IPV4, IPV6]
    assert len(declare.exclusive_claims(program)) == 2
    assert len(claimed_ports(program)) == (0 if options else 4)
    assert required_features(program)[features.DUAL_STACK] == "a second address"
    assert is_too_new(program, 7)
    assert f"{IPV4} and {IPV6}" in operator.muster("ps").out
    refusal = operator.muster("run", "--name", "web", "--address", IPV6, "--", "serve")
    assert f"2001:db8:1234:5678:9abc::80 belongs to {name}" in refusal.stderr


def test_the_ingress_takes_no_second_address_from_another_program(operator):
    assert operator.muster("ingress", "enable", "--address", IPV4).code == 0
    assert operator.muster("run", "-d", "--name", "web", "--address", IPV6, "--", "serve").code == 0
    assert "belongs to web" in operator.muster(*ENABLE, "--replace").stderr


def test_the_last_address_of_one_version_counts(operator):
    outcome = operator.muster("ingress", "enable", "--address", "192.0.2.9/24", "--address", IPV4)
    assert "the last value counts" in outcome.stderr
    assert holders(operator)["ingress"].task.addresses == (IPV4,)


@pytest.mark.parametrize(
    ("table", "reason"),
    [
        ({"command": "serve", "address": IPV4, "second-address": IPV6}, "only the ingress"),
        ({"where": "true", "address": IPV6, "second-address": IPV4}, "beside an IPv4"),
        ({"where": "true", "address": IPV4, "second-address": "::1/128"}, "cannot move"),
        ({"where": "true", "address": IPV4, "second-address": "2001:db8::1"}, "prefix length"),
    ],
)
def test_a_second_address_that_cannot_work_is_refused(table, reason):
    program = declared("p", from_table(table), Mock(environ={}))["program"]
    with pytest.raises(UsageError, match=reason):
        declare.completed(program, name="p", files=(), size=0)
