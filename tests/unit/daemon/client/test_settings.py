"""Where a client finds its daemon and its token, and what it does if they are refused."""

from __future__ import annotations

import json
import socket

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import muster
from muster.base.config.paths import users_socket
from muster.client import calls
from muster.client._remote.addresses import parse_addresses
from muster.client.errors import SocketForbidden
from muster.client.settings import environment_for, target_of
from muster_protocol.control.connection import FROM_CLIENT, UNAUTHENTICATED, Code, Failure
from testkit.fake_daemon import HANG_UP, FakeDaemon, a_status, hello

TOKEN = f"muster_{'1' * 48}_{'a' * 32}"
OTHER = f"muster_{'2' * 48}_{'a' * 32}"
UNDER_LOCK = {"MUSTER_TOKEN": "17", "MUSTER_LOCK": "backup"}
REFUSED = Failure(0, Code.PERMISSION, "the token is revoked", details={UNAUTHENTICATED: True})


@pytest.fixture
def logged_in(tmp_path):
    (tmp_path / "muster").mkdir()
    login = {"address": "https://a,https://b", "token": TOKEN}
    (tmp_path / "muster/login.json").write_text(json.dumps(login))
    return {"XDG_CONFIG_HOME": str(tmp_path)}


@pytest.mark.parametrize(
    ("path", "variables", "expected"),
    [
        (None, {}, ("https://a,https://b", TOKEN)),
        (None, {"MUSTER_TOKEN": OTHER}, ("https://a,https://b", OTHER)),
        (None, {"MUSTER_ADDRESS": "https://b:7415"}, ("https://b:7415", TOKEN)),
        (None, {"MUSTER_ADDRESS": "https://c", "MUSTER_TOKEN": OTHER}, ("https://c", OTHER)),
        (None, {"MUSTER_SOCKET": "/s"}, ("/s", "")),
        ("/p", {"MUSTER_ADDRESS": "https://b", "MUSTER_TOKEN": OTHER}, ("/p", OTHER)),
        ("/p", UNDER_LOCK, ("/p", "")),
        ("/p", UNDER_LOCK | {"MUSTER_ACCESS_TOKEN": OTHER}, ("/p", OTHER)),
        ("/p", {"MUSTER_TOKEN": "17"}, ("/p", "")),  # as after `docker run -e MUSTER_TOKEN`
        # as a fence command has them
        (
            None,
            {"MUSTER_ADDRESS": "192.0.2.7", "MUSTER_NODE": "n", "MUSTER_SOCKET": "/s"},
            ("/s", ""),
        ),
    ],
)
def test_arguments_win_over_the_environment_and_that_over_the_login(
    logged_in, path, variables, expected
):
    target = target_of(path, logged_in | variables)
    assert (target.path, target.token) == expected


@pytest.mark.parametrize(
    ("variables", "said"),
    [
        ({"MUSTER_ADDRESS": "https://a,https://c"}, "needs a token"),  # not the stored one
        ({"MUSTER_ADDRESS": "web1"}, "ssh://HOST or https://HOST"),
        ({"MUSTER_ADDRESS": "https://a", "MUSTER_SOCKET": "/s"}, "unset one"),
        ({"MUSTER_ADDRESS": f"https://{TOKEN}@a"}, "does not belong in an address"),
        ({"MUSTER_TOKEN_FILE": TOKEN}, "cannot read the file"),
        ({"MUSTER_TOKEN_FILE": "/dev/null"}, "is empty"),
        ({"MUSTER_TOKEN": ""}, "MUSTER_TOKEN is empty"),
        ({"MUSTER_TOKEN": " \n", "MUSTER_SOCKET": "/s"}, "MUSTER_TOKEN is empty"),
        ({"MUSTER_TOKEN_FILE": ""}, "MUSTER_TOKEN_FILE is empty"),
        ({"MUSTER_CA_FILE": "/dev/null"}, "cannot read the CA file"),
    ],
)
def test_a_wrong_setting_is_refused_without_showing_the_token(logged_in, variables, said):
    with pytest.raises(muster.UsageError, match=said) as caught:
        target_of(None, logged_in | variables)
    assert TOKEN not in str(caught.value)


@pytest.mark.parametrize("text", [TOKEN[:-1], f'"{TOKEN}"', f"Bearer {TOKEN}", TOKEN * 4])
def test_a_malformed_token_is_refused_as_the_daemon_would(text):
    with pytest.raises(muster.Forbidden, match="this is not a token of muster") as caught:
        target_of("https://127.0.0.1:1", {"MUSTER_TOKEN": text})
    assert caught.value.details["unauthenticated"]


def test_a_command_for_a_test_cluster_inherits_nothing_of_another():
    environ = environment_for("/s", {"MUSTER_ADDRESS": "https://a", "MUSTER_TOKEN": TOKEN})
    target = target_of(None, environ)
    assert (target.path, target.token) == ("/s", "")


def test_the_hello_has_the_token_of_the_file_and_the_peer(tmp_path):
    (tmp_path / "token").write_text(f"{TOKEN}\n")
    target = target_of("/s", {"MUSTER_TOKEN_FILE": str(tmp_path / "token")}, peer="192.0.2.7")
    sent = FROM_CLIENT.decode(target.hello("test")[4:])
    assert (sent.token, sent.peer) == (TOKEN, "192.0.2.7")
    assert target_of("/s", {"MUSTER_TOKEN": TOKEN}, token="").token == ""


def test_addresses_have_their_defaults():
    parsed = parse_addresses("https://web1, ssh://me@web2:2222,https://[::1]:8443/,ssh://web3")
    assert [(each.host, each.port, each.user) for each in parsed] == [
        ("web1", 7415, ""), ("web2", 2222, "me"), ("::1", 8443, ""), ("web3", 0, ""),
    ]  # fmt: skip


@settings(max_examples=100, derandomize=True)
@given(st.text("a1-@:.[]/ ;$`'%\n=", max_size=5))
def test_ssh_gets_no_name_that_is_an_option_or_means_something_to_a_shell(text):
    try:
        (address,) = parse_addresses(f"ssh://{text}")
    except muster.UsageError:
        return
    for name in (address.host, address.user):
        assert not name.startswith("-")
        assert not set(name) & set(" ;$`'%\n=/")


def test_a_user_without_the_control_socket_gets_the_one_for_all(tmp_path, monkeypatch):
    control = str(tmp_path / "muster.sock")
    dial = calls.dial

    def forbidding(path: str) -> socket.socket | None:  # root may open any socket
        if path == control:
            raise calls.unreachable(path, PermissionError())
        return dial(path)

    monkeypatch.setattr(calls, "dial", forbidding)
    with muster.Client(control) as client:
        with pytest.raises(SocketForbidden, match=r"muster\.sock"):
            client.status()
        with FakeDaemon(users_socket(control)) as daemon:
            daemon.answers("status", a_status())
            assert client.status() == a_status()


def test_a_refused_hello_is_forbidden_only_with_a_token(daemon):
    daemon.greeting = REFUSED
    with pytest.raises(SocketForbidden):
        muster.Client(str(daemon.path), token="").status()
    with pytest.raises(muster.Forbidden) as caught:
        muster.Client(str(daemon.path), token=TOKEN).status()
    assert caught.value.details["unauthenticated"]
    assert daemon.connections == 2


def test_a_user_who_loses_all_grants_gets_an_error_that_no_watch_retries(daemon):
    daemon.answers("status", a_status(), HANG_UP)
    with muster.Client(str(daemon.path), token="") as client:
        client.status()
        daemon.greeting = REFUSED
        with pytest.raises(muster.Forbidden):
            client.status()


def test_a_put_stays_in_doubt_if_its_retry_is_not_admitted(daemon):
    def revoke(_request):
        daemon.greeting = REFUSED
        return HANG_UP

    daemon.greeting = hello()
    daemon.answers("kv.put", revoke)
    with pytest.raises(muster.OutcomeUnknown, match="revoked"):
        muster.Client(str(daemon.path), token=TOKEN).kv.put("key", b"")


def test_a_byte_order_mark_before_a_token_is_skipped_and_utf_16_is_named(tmp_path, logged_in):
    login = tmp_path / "muster/login.json"
    token = tmp_path / "token"
    for file, text, environ in (
        (login, login.read_text(), logged_in),
        (token, f"{TOKEN}\r\n", {"MUSTER_TOKEN_FILE": str(token)}),
    ):
        file.write_text(text, encoding="utf-8-sig")
        assert target_of("https://a", environ).token == TOKEN
        for encoding in ("utf-16", "utf-16-le", "utf-16-be"):
            file.write_text(text, encoding=encoding)
            with pytest.raises(muster.UsageError, match=f"{file}: this is UTF-16"):
                target_of("https://a", environ)
    assert target_of("https://a", {"MUSTER_TOKEN": f"\ufeff{TOKEN}"}).token == TOKEN


def test_a_new_connection_sends_the_token_that_its_file_has_now(tmp_path):
    """A secret manager empties the file, and then writes the next token."""
    file = tmp_path / "token"
    file.write_text("first")
    target = target_of("/s", {"MUSTER_TOKEN_FILE": str(file)})
    given = target_of("/s", {"MUSTER_TOKEN_FILE": str(file)}, token=TOKEN)
    for text, sent in (("", "first"), ("second\n", "second")):
        file.write_text(text)
        assert FROM_CLIENT.decode(target.hello("test")[4:]).token == sent
    assert FROM_CLIENT.decode(given.hello("test")[4:]).token == TOKEN
