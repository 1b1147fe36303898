"""Load the configuration: its layers, the origin of each value, and every kind of error."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from muster.base.config.load import ConfigHost, ConfigInvalid, Loaded, load_config
from muster.base.config.paths import client_socket
from muster_protocol.base.addresses import HostName
from muster_protocol.errors import ConfigError
from muster_protocol.types import Address

SECRET = "/etc/muster/secret"


def load(
    tmp_path: Path,
    text: str = "",
    *,
    environ: Mapping[str, str] | None = None,
    uid: int = 0,
    name: str = "web1.example.org",
    flags: Mapping[str, Any] | None = None,
) -> Loaded:
    """The configuration that `text` makes on a host that is otherwise bare."""
    path = tmp_path / "m.toml"
    path.write_text(text)
    return load_config(path, flags=flags or {}, host=ConfigHost(environ or {}, uid, name))


def faults(tmp_path: Path, text: str, **surroundings: Any) -> list[str]:
    """What is wrong, without the file's directory."""
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text, **surroundings)
    assert isinstance(caught.value, ConfigInvalid)
    assert str(caught.value) == "\n".join(map(str, caught.value.faults))
    return [str(fault).replace(f"{tmp_path}/", "") for fault in caught.value.faults]


# --- what works -----------------------------------------------------------------------------------


def test_an_empty_file_gives_a_node_on_loopback(tmp_path: Path) -> None:
    loaded = load(tmp_path)
    config = loaded.config
    assert config.node.name == "web1"
    assert config.bind_address == Address("127.0.0.1", 7411)
    assert config.http_address == Address("127.0.0.1", 7412)
    assert config.advertise_address is None
    assert config.node.state_dir == "/var/lib/muster"
    assert config.control.socket == "/run/muster/muster.sock"
    assert loaded.origin("node.name") == "default (host name)"
    assert loaded.origin("node.bind") == "default (loopback: there is no secret)"
    assert loaded.origin("node.port") == "default"


def test_with_a_secret_every_address_is_bound(tmp_path: Path) -> None:
    loaded = load(tmp_path, f'[cluster]\nsecret_file = "{SECRET}"\n')
    assert loaded.config.bind_address == Address("0.0.0.0", 7411)
    assert loaded.origin("cluster.secret_file").endswith("m.toml:2")


def test_a_systemd_credential_is_the_secret(tmp_path: Path) -> None:
    (tmp_path / "muster.secret").write_text("x")
    loaded = load(tmp_path, environ={"CREDENTIALS_DIRECTORY": str(tmp_path)})
    assert loaded.config.cluster.secret_file == f"{tmp_path}/muster.secret"
    assert loaded.origin("cluster.secret_file") == "default (systemd credential)"
    assert loaded.config.node.bind == "0.0.0.0"


def test_a_daemon_that_names_the_systems_secret_gets_the_credential(tmp_path: Path) -> None:
    """The package gives that file to root, so the daemon cannot read it."""
    tmpfiles = (Path(__file__).parents[5] / "systemd/muster.tmpfiles").read_text()
    assert f"\nz {SECRET} 0600 root root -\n" in tmpfiles
    (tmp_path / "muster.secret").write_text("x")
    text = f'[cluster]\nsecret_file = "{SECRET}"'
    environ = {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    loaded = load(tmp_path, text, environ=environ)
    assert loaded.config.cluster.secret_file == f"{tmp_path}/muster.secret"


def test_what_a_file_leaves_empty_is_worked_out_as_if_it_were_not_there(tmp_path: Path) -> None:
    """Whoever copies the example has it so. By the origin, a reload knows who has the secret."""
    example = Path(__file__).parents[5] / "configs/example.toml"
    (tmp_path / "muster.secret").write_text("x")
    environ = {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    copied = load(tmp_path, example.read_text(), environ=environ)
    bare = load(tmp_path)
    assert copied.origin("cluster.secret_file") == "default (systemd credential)"
    for key in ("node.name", "node.state_dir", "control.socket"):
        assert copied.origin(key) == bare.origin(key), key
    joins = '[node]\nbind = ""\n[cluster]\njoin = ["10.0.0.1"]\n'
    assert (
        "10.0.0.1 is not a loopback address, so the cluster needs a secret"
        in faults(tmp_path, joins)[0]
    )


UNIT_WITHOUT_SECRET = "`muster keys generate /etc/muster/secret`, or copy it from another host"


def test_the_credential_of_a_unit_without_a_secret_is_none(tmp_path: Path) -> None:
    (tmp_path / "muster.secret").write_text("none")
    loaded = load(tmp_path, environ={"CREDENTIALS_DIRECTORY": str(tmp_path)})
    assert loaded.config.cluster.secret_file == ""
    assert loaded.config.node.bind == "127.0.0.1"
    assert loaded.key_hint == UNIT_WITHOUT_SECRET


@pytest.mark.parametrize("text", ["", "\n", "nonesuch"])
def test_a_credential_that_is_no_secret_is_not_taken_for_none(tmp_path: Path, text: str) -> None:
    """An empty file is somebody's accident; whoever reads the secret says what is wrong."""
    (tmp_path / "muster.secret").write_text(text)
    loaded = load(tmp_path, environ={"CREDENTIALS_DIRECTORY": str(tmp_path)})
    assert loaded.config.cluster.secret_file == f"{tmp_path}/muster.secret"


@pytest.mark.parametrize("there", [False, True])
def test_the_systems_configuration_goes_with_the_systems_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, there: bool
) -> None:
    """`muster config check` in a shell has no credential, and must check as the unit would."""
    file = tmp_path / "m.toml"
    secret = tmp_path / "secret"
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(file))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(secret))
    if there:
        secret.write_text("x")
        assert load(tmp_path, JOINS).config.cluster.secret_file == str(secret)
        return
    hint = "`muster keys generate secret`, or copy it from another host"
    what = "10.0.0.1 is not a loopback address, so the cluster needs a secret"
    assert faults(tmp_path, JOINS) == [f"m.toml:2: cluster.join: {what}; {hint}"]


JOINS = '[cluster]\njoin = ["127.0.0.2", "10.0.0.1", "10.0.0.2"]\n'


def test_the_systems_node_has_the_systems_secret_wherever_its_configuration_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a file is refused before it is copied to its place."""
    (tmp_path / "secret").write_text("x")
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(tmp_path / "secret"))
    assert load(tmp_path).config.cluster.secret_file == str(tmp_path / "secret")
    assert load(tmp_path, "[node]\nstate_dir = '/n1'").config.cluster.secret_file == ""


def test_who_has_no_secret_and_is_to_join_beyond_loopback_is_reported_once(tmp_path: Path) -> None:
    what = "10.0.0.1 is not a loopback address, so the cluster needs a secret"
    hint = "set cluster.secret_file (`muster keys generate FILE` makes one)"
    assert faults(tmp_path, JOINS, uid=7) == [f"m.toml:2: cluster.join: {what}; {hint}"]
    (tmp_path / "muster.secret").write_text("none")
    messages = faults(tmp_path, JOINS, environ={"CREDENTIALS_DIRECTORY": str(tmp_path)})
    assert messages == [f"m.toml:2: cluster.join: {what}; {UNIT_WITHOUT_SECRET}"]


@pytest.mark.parametrize("bind", ["::", "fd00::7", "10.0.0.1"])
def test_ipv4_and_ipv6_are_bound_alike(tmp_path: Path, bind: str) -> None:
    text = f'[node]\nbind = "{bind}"\nadvertise = "[fd00::1]:7500"\n[cluster]\ninsecure = true\n'
    config = load(tmp_path, text).config
    assert config.bind_address == Address(bind, 7411)
    assert config.advertise_address == Address("fd00::1", 7500)


def test_a_later_layer_wins_and_is_named(tmp_path: Path) -> None:
    text = "[node]\nport = 1001\n[http]\nport = 1002\n[log]\nlevel = 'debug'\n"
    environ = {"MUSTER_NODE_PORT": "2001", "MUSTER_HTTP_PORT": "2002"}
    loaded = load(tmp_path, text, environ=environ, flags={"node.port": "3001"})
    config = loaded.config
    assert (config.node.port, config.http.port, config.log.level) == (3001, 2002, "debug")
    assert loaded.origin("node.port") == "flag node.port"
    assert loaded.origin("http.port") == "environment MUSTER_HTTP_PORT"
    assert loaded.origin("log.level").endswith("m.toml:6")


def test_the_environment_speaks_every_type(tmp_path: Path) -> None:
    environ = {
        "MUSTER_CLUSTER_JOIN": "10.0.0.1, [fd00::1]:7500",
        "MUSTER_CLUSTER_INSECURE": "true",
        "MUSTER_HTTP_ENABLED": "false",
        "MUSTER_GOSSIP_PROBE_TIMEOUT_S": "0.25",
        "MUSTER_SOCKET": "/tmp/m.sock",
    }
    config = load(tmp_path, environ=environ).config
    assert config.join_addresses == (Address("10.0.0.1", 7411), Address("fd00::1", 7500))
    assert config.http_address is None
    assert config.gossip.probe_timeout_s == 0.25
    assert config.control.socket == "/tmp/m.sock"


def test_join_takes_host_names_beside_addresses(tmp_path: Path) -> None:
    flags = {"cluster.join": ["web1", "10.0.0.1", "web2:99"], "cluster.insecure": True}
    config = load(tmp_path, flags=flags).config
    assert config.join_addresses == (Address("10.0.0.1", 7411),)
    assert config.join_names == (HostName("web1", 7411), HostName("web2", 99))
    assert load(tmp_path, flags={"cluster.join": ["localhost:99"]}).config.join_names


@pytest.mark.parametrize(
    ("in_file", "socket"), [("", "/tmp/m.sock"), ("/run/m.sock", "/run/m.sock")]
)
def test_a_socket_exported_for_the_client_moves_no_daemon_whose_file_names_one(
    tmp_path: Path, in_file: str, socket: str
) -> None:
    text = f'[control]\nsocket = "{in_file}"\n'
    assert load(tmp_path, text, environ={"MUSTER_SOCKET": "/tmp/m.sock"}).config.control.socket == (
        socket
    )


def test_flags_are_text_or_values(tmp_path: Path) -> None:
    flags = {"cluster.join": ["10.0.0.1"], "cluster.insecure": True, "node.port": 7500}
    config = load(tmp_path, flags=flags).config
    assert config.join_addresses == (Address("10.0.0.1", 7500),)


def test_names_that_others_make_are_left_alone(tmp_path: Path) -> None:
    """Kubernetes does so for a service called `muster`."""
    load(tmp_path, environ={"MUSTER_SERVICE_HOST": "10.0.0.1", "MUSTER_PORT": "tcp://10.0.0.1:1"})


def test_the_fencing_token_of_a_lock_is_no_setting_of_the_section_fencing(tmp_path: Path) -> None:
    assert load(tmp_path, environ={"MUSTER_FENCING_TOKEN": "17"}).config == load(tmp_path).config


def test_the_gossip_profile_gives_what_is_not_set(tmp_path: Path) -> None:
    loaded = load(tmp_path, '[gossip]\nprofile = "wan"\nprobe_timeout_s = 2.0\n')
    items = {item.key: item for item in loaded.items}
    assert items["gossip.probe_interval_s"].value == 5.0
    assert items["gossip.probe_interval_s"].origin == "profile wan"
    assert items["gossip.probe_timeout_s"].value == 2.0


@pytest.mark.parametrize(
    ("environ", "uid", "state", "socket"),
    [
        ({}, 0, "/var/lib/muster", "/run/muster/muster.sock"),
        (
            {"STATE_DIRECTORY": "/var/lib/m", "RUNTIME_DIRECTORY": "/run/m:/run/x"},
            999,
            "/var/lib/m",
            "/run/m/muster.sock",
        ),
        (
            {"HOME": "/home/a", "XDG_RUNTIME_DIR": "/run/user/7"},
            7,
            "/home/a/.local/state/muster",
            "/run/user/7/muster/muster.sock",
        ),
        (
            {"HOME": "/home/a", "XDG_STATE_HOME": "/s"},
            7,
            "/s/muster",
            "/s/muster/muster.sock",
        ),
    ],
)
def test_places_follow_who_runs_it(
    tmp_path: Path, environ: dict[str, str], uid: int, state: str, socket: str
) -> None:
    config = load(tmp_path, environ=environ, uid=uid).config
    assert (config.node.state_dir, config.control.socket) == (state, socket)


def test_a_client_looks_where_a_daemon_is(tmp_path: Path) -> None:
    own = tmp_path / "muster" / "muster.sock"
    environ = {"XDG_RUNTIME_DIR": str(tmp_path)}
    assert client_socket(environ) == "/run/muster/muster.sock"
    own.parent.mkdir()
    own.touch()
    assert client_socket(environ) == str(own)
    assert client_socket({**environ, "MUSTER_SOCKET": "/x"}) == "/x"


@pytest.mark.parametrize("place", ["run/{uid}/muster/muster.sock", "state/muster/muster.sock"])
def test_a_client_without_a_session_finds_the_users_own_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    """Cron and su set no XDG_RUNTIME_DIR. A daemon that was started so uses its state directory."""
    monkeypatch.setattr("muster.base.config.paths.RUNTIME_DIRECTORIES", str(tmp_path / "run"))
    monkeypatch.setattr("os.getuid", lambda: 7)
    own = tmp_path / place.format(uid=7)
    own.parent.mkdir(parents=True)
    own.touch()
    assert client_socket({"XDG_STATE_HOME": str(tmp_path / "state")}) == str(own)


def test_without_a_file_there_are_defaults_and_a_named_file_must_be_there(tmp_path: Path) -> None:
    host = ConfigHost({"XDG_CONFIG_HOME": str(tmp_path)}, 7, "web1")
    assert load_config(host=host).path == ""
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        load_config(tmp_path / "none.toml", host=host)
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config(host=ConfigHost({"MUSTER_CONFIG": str(tmp_path / "none.toml")}, 7, "web1"))
    (tmp_path / "muster").mkdir()
    (tmp_path / "muster" / "muster.toml").write_text("[node]\nport = 7500\n")
    assert load_config(host=host).config.node.port == 7500


# --- what does not --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("[node]\nprot = 1", "m.toml:2: node.prot: there is no such setting; did you mean port?"),
        (
            "[cluster]\nsecret = 'x'",
            "m.toml:2: cluster.secret: there is no such setting; did you mean secret_file?",
        ),
        (
            "[cluster]\npeers = []",
            "m.toml:2: cluster.peers: there is no such setting; did you mean join?",
        ),
        (
            "[cluster]\nname = 'x'",
            "m.toml:2: cluster.name: there is no such setting; did you mean label?",
        ),
        ("listen = 'x'", "m.toml:1: listen: outside any section; did you mean bind under [node]?"),
        ("[nod]\n", "m.toml:1: nod: there is no such section; did you mean [node]?"),
        ("bootstrap_expect = 3", "m.toml:1: bootstrap_expect: outside any section; it belongs"),
        (
            "[log]\nsocket = '/x'",
            "m.toml:2: log.socket: there is no such setting; it belongs",
        ),
        ("[node]\nzzzzzz = 1", "m.toml:2: node.zzzzzz: there is no such setting; `muster config"),
        ("node = 3", "m.toml:1: node: is a section: write [node]"),
        ("[[node]]\nport = 1", "m.toml:1: node: is a section: write [node]"),
        ("[node]\nport = '7411'", "m.toml:2: node.port: expected a whole number, not '7411'"),
        ("[node]\nport = true", "m.toml:2: node.port: expected a whole number, not True"),
        (
            "[node]\nport = 70000",
            "m.toml:2: node.port: expected a whole number <= 65535, not 70000",
        ),
        ("[http]\nenabled = 1", "m.toml:2: http.enabled: expected true or false, not 1"),
        ("[node]\nname = 'a b'", "m.toml:2: node.name: 'a b' is not allowed; at most 63 letters"),
        (
            "[worker]\nunits = ['db.service', 'cron']",
            "m.toml:2: worker.units: 'cron' is not allowed; a list of services",
        ),
        ('[node]\nname = "a\\n"', "m.toml:2: node.name: 'a\\n' is not allowed"),
        (
            "[cluster]\nvoters = 2",
            "m.toml:2: cluster.voters: 2 is not one of the choices; one of",
        ),
        ("[log]\nlevel = 'inf'", "m.toml:2: log.level: 'inf' is not one of the choices; did you"),
        ("[cluster]\njoin = '10.0.0.1'", "m.toml:2: cluster.join: expected a list"),
        ("[cluster]\njoin = [\n 'a b',\n]", "m.toml:2: cluster.join: address 'a b'"),
        ("[cluster]\njoin = ['10.0.0.300']", "m.toml:2: cluster.join: address '10.0.0.300'"),
        ("[cluster]\njoin = ['web1:0']", "m.toml:2: cluster.join: address 'web1:0': the port must"),
        (
            "[cluster]\njoin = ['web1']",
            "m.toml:2: cluster.join: web1 is not a loopback address, so",
        ),
        ("[node]\nadvertise = 'web1'", "m.toml:2: node.advertise: address 'web1': expected an IP"),
        (
            "[cluster]\njoin = ['0.0.0.0']",
            "m.toml:2: cluster.join: 0.0.0.0 is not a valid destination",
        ),
        ("[cluster]\njoin = ['10.0.0.1:0']", "m.toml:2: cluster.join: 10.0.0.1:0 is not a valid"),
        ("[node]\nadvertise = '10.0.0.1:0'", "m.toml:2: node.advertise: 10.0.0.1:0 is not a"),
        (
            "[node]\nadvertise = '::'",
            "m.toml:2: node.advertise: :: is not a valid destination",
        ),
        ("[node]\nbind = 'eth0'", "m.toml:2: node.bind: 'eth0' is not an IP address"),
        ("[node]\nbind = 'fe80::1%eth0'", "m.toml:2: node.bind: fe80::1%eth0 is a link-local"),
        ("[node]\nbind = '10.0.0.1'", "m.toml:2: node.bind: 10.0.0.1 is not a loopback"),
        (
            "[node]\nbind = '::'",
            "m.toml:2: node.bind: :: is not a loopback address, so the cluster needs a secret",
        ),
        ("[http]\nbind = '0.0.0.0'", "m.toml:2: http.bind: '0.0.0.0' is not a loopback"),
        ("[alerts]\nwebhook = 'http://x:99999/y'", "m.toml:2: alerts.webhook: this is no URL"),
        ("[alerts]\nping_url = 'x'", "m.toml:2: alerts.ping_url: this is no URL"),
        ("[alerts]\nsmtp = 'a b'", "m.toml:2: alerts.smtp: address 'a b': expected"),
        ("[http]\nport = 7411", "m.toml:2: http.port: 7411 is also the node's port"),
        ("[node]\nstate_dir = 'x'", "m.toml:2: node.state_dir: is not an absolute path"),
        (
            "[gossip]\nprofile = 'wan'\nprobe_interval_s = 2.5",
            "m.toml:3: gossip.probe_interval_s: probe_timeout_s = 3 of the profile wan must be",
        ),
        (
            "[gossip]\nprobe_interval_s = '2s'",
            "m.toml:2: gossip.probe_interval_s: expected a number, not '2s'; in seconds, without",
        ),
        ("[gossip]\nprobe_interval_s = inf", "m.toml:2: gossip.probe_interval_s: expected"),
        ("[gossip]\nprobe_interval_s = nan", "m.toml:2: gossip.probe_interval_s: expected"),
        ("[gossip]\nprobe_interval_s = -1", "m.toml:2: gossip.probe_interval_s: expected"),
        ("[agents]\nfailure = false", "m.toml:2: agents.failure: is off, but agents.consistency"),
        ("[partition]\nquorum_size = 99", "m.toml:2: partition.quorum_size: expected"),
        ("[node\n", "m.toml:1: not valid TOML"),
        (
            "[node]\nport = 1\nport = 2",
            "m.toml:3: not valid TOML: node.port is set a second time, after line 2",
        ),
        (
            "[node]\nport = 1\n\n[http]\n[node]\nname = 'a'",
            "m.toml:5: not valid TOML: node is set a second time, after line 1",
        ),
        (
            "[alerts]\ncommand = [\n'a',\n]\nwebhook = ''\ncommand = [\n]\n",
            "m.toml:7: not valid TOML: alerts.command is set a second time, after line 2",
        ),
    ],
)
def test_each_fault_is_reported_with_its_line_and_a_hint(
    tmp_path: Path, text: str, fault: str
) -> None:
    (messages, *_) = faults(tmp_path, text)
    assert messages.startswith(fault)


def test_a_rate_is_not_called_a_time(tmp_path: Path) -> None:
    (fault,) = faults(tmp_path, "[worker]\nscrub_mb_per_s = '20.5'")
    assert fault.endswith("expected a number, not '20.5'")


def what_is_wrong(tmp_path: Path, text: str) -> list[str]:
    """Each fault; none where it is taken."""
    try:
        load(tmp_path, text)
    except ConfigInvalid as invalid:
        return [str(fault) for fault in invalid.faults]
    return []


ODD_VALUES = (
    "2", "-1", "99999999999999999999", "3.0", "nan", "true", '""', '"3"', '"\\u0000"', "[]", "[1]",
    '["x"]', "{a = 1}", "2026-01-01", "07:32:00",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    "key", [item.key for item in load_config(host=ConfigHost({}, 0, "a")).items]
)
def test_whatever_a_setting_is_set_to_is_taken_or_explained(tmp_path: Path, key: str) -> None:
    """Never by an exception that only we understand: `cluster.voters = 2` ended daemons."""
    section, _, name = key.partition(".")
    for value in ODD_VALUES:
        messages = what_is_wrong(tmp_path, f"[{section}]\n{name} = {value}\n")
        assert all(key in fault for fault in messages), value
        variable = f"MUSTER_{section}_{name}".upper()
        with contextlib.suppress(ConfigInvalid):
            load(tmp_path, environ={variable: value.strip('"')})


def test_all_faults_are_reported_at_once(tmp_path: Path) -> None:
    text = "[node]\nprot = 1\nport = 'x'\n[log]\nlevel = 3\n"
    messages = faults(tmp_path, text, environ={"MUSTER_NODE_BIN": "x"}, flags={"node.nam": "x"})
    assert [line.partition(": ")[0] for line in messages] == [
        "m.toml:2",
        "m.toml:3",
        "m.toml:5",
        "environment MUSTER_NODE_BIN",
        "flag node.nam",
    ]
    assert messages[3].endswith("did you mean MUSTER_NODE_BIND?")


def test_an_override_is_blamed_where_it_stands(tmp_path: Path) -> None:
    (messages,) = faults(tmp_path, "[node]\nport = 1\n", environ={"MUSTER_NODE_PORT": "many"})
    assert (
        messages == "environment MUSTER_NODE_PORT: node.port: expected a whole number, not 'many'"
    )
    (messages,) = faults(tmp_path, "", flags={"node.state_dir": "s"})
    assert messages == "flag node.state_dir: is not an absolute path", "the setting is named once"


def test_a_path_that_no_system_takes_is_reported(tmp_path: Path) -> None:
    (fault,) = faults(tmp_path, '[node]\nstate_dir = "/var/lib/a\\u0000b"\n')
    assert "node.state_dir" in fault


def test_a_secret_in_the_wrong_place_is_not_repeated(tmp_path: Path) -> None:
    secret = "c2VjcmV0IHNlY3JldCBzZWNyZXQgc2VjcmV0IHNlY3I="
    messages = faults(tmp_path, f"[cluster]\nsecret_file = '{secret}'\n")
    assert secret not in "".join(messages)


def test_secret_and_insecure_contradict_each_other(tmp_path: Path) -> None:
    text = f"[cluster]\ninsecure = true\nsecret_file = '{SECRET}'\n"
    (messages,) = faults(tmp_path, text)
    assert messages.startswith(
        "m.toml:2: cluster.insecure: insecure = true, although there is a secret"
    )


def test_a_host_name_that_is_no_node_name_is_reported(tmp_path: Path) -> None:
    (messages,) = faults(tmp_path, "", name="-web_1")
    assert messages.startswith("default (host name): node.name: '-web_1' is not allowed")


def test_what_is_no_text_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "m.toml"
    path.write_text("[node]\nport = 7500\n", encoding="utf-8-sig")
    assert load_config(path, host=ConfigHost({}, 0, "web1")).config.node.port == 7500
    path.write_bytes(b"[node]\n\nname = '\xff'\n")
    with pytest.raises(ConfigError, match=r"m\.toml:3: not UTF-8 text"):
        load_config(path, host=ConfigHost({}, 0, "web1"))
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        load_config(tmp_path, host=ConfigHost({}, 0, "web1"))
    path.write_bytes(b"#" * (1024 * 1024 + 1))
    with pytest.raises(ConfigError, match="larger than"):
        load_config(path, host=ConfigHost({}, 0, "web1"))


# --- the worker -----------------------------------------------------------------------------------


def worker_places(loaded: Loaded) -> tuple[str, str]:
    return loaded.config.worker.socket, loaded.config.worker.state_dir


def test_the_systems_node_has_the_systems_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = ("/run/muster-worker/worker.sock", "/var/lib/muster-worker")
    assert worker_places(load(tmp_path)) == system
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(tmp_path / "m.toml"))
    moved = '[node]\nstate_dir = "/data/muster"\n'
    assert worker_places(load(tmp_path, moved)) == system, "the worker's unit makes that directory"


def test_each_other_node_has_a_worker_of_its_own(tmp_path: Path) -> None:
    """So a node that is started for a test never uses the worker of this host."""
    own = load(tmp_path, '[node]\nstate_dir = "/tmp/n1/state"\n')
    assert worker_places(own) == ("/tmp/n1/state/worker.sock", "/tmp/n1/state/worker")


def test_what_may_run_here_is_checked(tmp_path: Path) -> None:
    text = """[worker]
users = ["web", "no such user"]
units = ["postgresql.socket"]
addresses = ["192.0.2.1"]
labels = ["disk"]
socket = "worker.sock"
"""
    messages = faults(tmp_path, text)
    places = [fault.split(":")[1:3] for fault in messages]
    assert places == [["2", " worker.users"], ["3", " worker.units"], ["5", " worker.labels"]]
    valid = text.replace(', "no such user"', "").replace(".socket", ".service")
    messages = faults(tmp_path, valid.replace('"disk"', '"disk=ssd", "empty="'))
    assert [fault.partition(",")[0] for fault in messages] == [
        "m.toml:4: worker.addresses: '192.0.2.1' is no address with its prefix length",
        "m.toml:6: worker.socket: is not an absolute path",
    ]


@pytest.mark.parametrize("source", ["web1", "192.0.2.1/24", "192.0.2.1 }"])
def test_a_route_source_is_an_address_or_a_network(tmp_path: Path, source: str) -> None:
    (fault,) = faults(tmp_path, f'[worker]\nroute_sources = ["fd00::/8", "10.0.0.1", "{source}"]')
    assert fault.startswith("m.toml:2: worker.route_sources: ")


def test_a_label_has_a_value(tmp_path: Path) -> None:
    config = load(tmp_path, '[worker]\nlabels = ["disk=ssd", "empty=", "a=b"]\n').config
    assert config.worker.labels_by_name == {"disk": "ssd", "empty": "", "a": "b"}


# --- health ---------------------------------------------------------------------------------------


def test_old_names_of_settings_mean_the_same(tmp_path: Path) -> None:
    old = (
        '[agents]\nhealth = false\nhealth_recovery = ["drain"]\nhealth_certificates = ["/a.pem"]\n'
    )
    new = '[health]\nenabled = false\nrecovery = ["drain"]\ncertificates = ["/a.pem"]\n'
    assert load(tmp_path, old).config == load(tmp_path, new).config
    assert not load(tmp_path, new).config.agents.health
    loaded = load(tmp_path, environ={"MUSTER_AGENTS_HEALTH": "false"})
    assert loaded.origin("health.enabled") == "environment MUSTER_AGENTS_HEALTH"


def test_of_two_names_the_new_one_counts(tmp_path: Path) -> None:
    loaded = load(tmp_path, '[agents]\nhealth_recovery = ["drain"]\n[health]\nrecovery = []\n')
    assert loaded.config.health.recovery == ()
    (why,) = loaded.ignored
    assert why.replace(f"{tmp_path}/", "") == (
        "m.toml:2: agents.health_recovery is ignored, because health.recovery is set (m.toml:4)"
    )


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ('comand = ["x"]', "4: health.checks.raid.comand: object contains unknown field comand"),
        ("every_s = 60", "3: health.checks.raid: object missing required field command"),
        ('command = "x"', "4: health.checks.raid.command: expected a list, not 'x'"),
        (
            'command = ["x"]\nevery_s = 1',
            "5: health.checks.raid.every_s: expected a number >= 10.0",
        ),
    ],
)
def test_a_wrong_check_is_named_with_its_line(tmp_path: Path, text: str, why: str) -> None:
    good = '[health.checks.good]\ncommand = ["x"]\n'
    (fault,) = faults(tmp_path, f"{good}[health.checks.raid]\n{text}\n")
    assert fault.startswith(f"m.toml:{why}")


def test_a_limit_of_an_unknown_sign_is_refused(tmp_path: Path) -> None:
    (fault,) = faults(tmp_path, '[health.limits]\ndsk = "99 %"\n')
    assert fault.startswith(
        "m.toml:1: health.limits: there is no vital sign 'dsk', only disk, inodes, "
    )
