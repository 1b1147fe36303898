"""The HEALTHCHECK of an image, as `podman image inspect` prints it."""

from __future__ import annotations

import pytest

from muster.worker.containers.image_checks import check_of_image
from muster.worker.instances import CannotStart
from muster_protocol.programs.records import Health


def test_declared_times_override_those_of_the_image() -> None:
    text = '{"Test":["CMD","up","-q"],"Interval":2000000000,"Retries":9,"StartPeriod":1000000000}'
    check = check_of_image(Health(from_image=True, failures=1), text)
    assert check == Health(command=("up", "-q"), every_s=2.0, within_s=30.0, failures=1)


@pytest.mark.parametrize("text", ["null", "{}", '{"Test":["NONE"]}'])
def test_an_image_may_have_no_check(text: str) -> None:
    assert check_of_image(Health(from_image=True), text) is None


@pytest.mark.parametrize("text", ["", '{"Test":["CMD"]}', '{"Test":["up","-q"]}'])
def test_a_malformed_check_is_an_error(text: str) -> None:
    with pytest.raises(CannotStart, match="HEALTHCHECK"):
        check_of_image(Health(from_image=True), text)
