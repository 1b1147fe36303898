"""The timeouts of the commands' own requests, and the causes of their failures."""

from unittest.mock import create_autospec

import pytest

from muster.client.blocking import Client
from muster.control.cli.failures import FailureKind, failure_kinds
from muster.control.cli.requests import Requests


def test_another_timeout_applies_only_where_it_is_asked_for():
    client = create_autospec(Client, instance=True)
    requests = Requests(client, 3.0)
    requests.with_timeout(60.0).programs_reset(name="web")
    client.call.assert_called_with("programs.reset", timeout_s=60.0, name="web")
    requests.members()
    client.call.assert_called_with("members", timeout_s=3.0)


def test_only_a_stream_that_ends_by_itself_has_a_timeout_for_its_items():
    client = create_autospec(Client, instance=True)
    requests = Requests(client, 3.0)
    requests.events()
    requests.monitor(follow=False)
    requests.events(follow=True)
    requests.monitor()
    requests.signals_tail()
    timeouts = [call.kwargs["item_timeout_s"] for call in client.stream.call_args_list]
    assert timeouts == [3.0, 3.0, None, None, None]


@pytest.mark.parametrize(
    ("message", "causes"),
    [
        ("there is no program 'web'", {FailureKind.UNKNOWN_NAME}),
        ("there is no key 'web'", set()),
        ("n2: the program runs there", {FailureKind.TRANSFER_INTERRUPTED}),
        (
            (
                "n2: its musterd is older: upgrade that host; n3: its muster-worker is older: "
                "drain that host, and restart muster-worker there"
            ),
            {FailureKind.OLD_DAEMON, FailureKind.OLD_WORKER},
        ),
    ],
)
def test_the_messages_of_released_daemons_have_their_causes(message, causes):
    assert failure_kinds(message) == causes
