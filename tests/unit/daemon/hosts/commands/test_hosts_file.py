"""hosts.toml gets one line for each mistake, before any host is contacted."""

import pytest

from muster.base.config.load import ConfigInvalid
from muster.hosts.commands import hosts_file

HOST = '[hosts.a]\nssh = "root@a"\n'


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        ('pakages = ["vim"]', 1, "did you mean packages?"),
        ('packages = ["nginx-"]', 1, "no name of a Debian package"),
        ('packages = ["-oFoo=1"]', 1, "no name of a Debian package"),
        ('network = "10.0.0.1/24"', 1, "neither wireguard nor a network"),
        ('hosts = ["root@a"]', 1, "must be a section"),
        ('[hosts]\na = "root@a"', 2, 'write ssh = "root@a"'),
        ('[hosts.a]\nssh = "-oProxyCommand=x"', 2, "is no destination"),
        ('[hosts.a]\nssh = "a,b"', 2, "is no destination"),
        ('[hosts."a b"]\nssh = "a"', 1, "is no name of a host"),
        (f'{HOST}address = "fe80::1%$(x)"', 3, "is no IP address"),
        (f'{HOST}[hosts.b]\nssh = "root@a"', 4, "a has root@a, too"),
        (f'[worker]\nusres = ["x"]\n{HOST}', 2, "did you mean users?"),
        (f'{HOST}[hosts.a.worker]\ndata = "/srv"', 4, "a list of absolute paths"),
        (f'[alerts]\nwebhook = "ftp://x"\n{HOST}', 2, "alerts.webhook"),
        (f"[health.checks.raid]\ncommand = 1\n{HOST}", 2, "health.checks.raid.command"),
        ('[node]\nname = "x"', 2, "cannot be set in this file"),
        ('[files]\n"/etc/muster/../passwd" = "x"', 2, "below /etc/muster"),
        ('[files]\n"/etc/muster/secret" = "x"', 2, "a path of your own"),
        ('[files]\n"/etc/muster/hook" = "absent"', 2, "No such file"),
    ],
)
def test_a_mistake_is_one_line_with_its_place(tmp_path, text, line, words):
    with pytest.raises(ConfigInvalid) as caught:
        hosts_file.parse(tmp_path / "hosts.toml", text)
    (message,) = str(caught.value).splitlines()
    assert message.startswith(f"{tmp_path}/hosts.toml:{line}: ")
    assert words in message


def test_a_hosts_own_value_replaces_the_common_one(tmp_path):
    text = f'[log]\nlevel = "debug"\nformat = "json"\n{HOST}log.level = "error"'
    entry = hosts_file.parse(tmp_path / "hosts.toml", text).hosts["a"]
    assert entry.settings == {"log.level": "error", "log.format": "json"}


def test_storing_keeps_what_the_user_has_written_meanwhile(tmp_path):
    path = tmp_path / "hosts.toml"
    hosts_file.store(path, {("hosts", "a", "ssh"): "a"})
    path.write_bytes(b"\xef\xbb\xbf# mine\r\n" + path.read_bytes().replace(b"\n", b"\r\n"))
    file = hosts_file.store(path, {("cluster_id",): "c1"})
    assert (file.cluster, list(file.hosts), file.text[:8]) == ("c1", ["a"], "# mine\r\n")
