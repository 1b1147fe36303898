"""The fake node has only ports that the real one has."""

from dataclasses import fields
from unittest.mock import Mock

import pytest

from muster.node.ports import Ports
from testkit.fake_node import FakeNode, copy_of


def test_mypy_compares_every_field_with_the_real_port():
    ports = Mock(spec=Ports(Mock(), Mock()))
    fake = copy_of(ports)
    for field in fields(FakeNode):
        assert getattr(fake, field.name) is getattr(ports, field.name), field.name


def test_a_name_that_is_no_port_is_refused():
    with pytest.raises(AttributeError):
        FakeNode().consistency = None
