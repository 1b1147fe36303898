"""The options that the client gives to `ssh`, as OpenSSH itself evaluates them."""

from __future__ import annotations

import os
import shutil

import pytest

import muster
from muster.client._remote.addresses import parse_addresses
from muster.client._remote.ssh import Ssh
from testkit.file_systems import public_directory

SSH = shutil.which("ssh")

pytestmark = pytest.mark.skipif(SSH is None, reason="needs ssh: apt-get install openssh-client")


@pytest.fixture
def config(tmp_path, monkeypatch):
    """The configuration of an `ssh` that prints its settings, and connects to nothing."""
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {SSH} -G -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with public_directory() as short:
        monkeypatch.setenv("XDG_RUNTIME_DIR", short)
        yield tmp_path / "config"


def settings_of(host: str) -> dict[str, str]:
    transport = Ssh(*parse_addresses(f"ssh://{host}"))
    sock = transport.connect()
    with sock.makefile() as lines:
        settings = dict(line.strip().partition(" ")[::2] for line in lines)
    transport.close(sock)
    return settings


@pytest.mark.parametrize("option", ["ProxyJump", "ProxyCommand", "IdentityFile"])
def test_one_address_shares_a_login_only_with_the_same_settings(config, option):
    paths = []
    for site in ("staging", "staging", "production"):
        config.write_text(f"HostName 127.0.0.1\n{option} {site}\n")
        paths.append(settings_of("web1")["controlpath"])
    assert paths[0] == paths[1] != paths[2]


def test_a_local_command_cannot_write_into_the_connection(config):
    config.write_text("PermitLocalCommand yes\nLocalCommand echo connected\n")
    assert settings_of("web1")["permitlocalcommand"] == "no"


def test_a_warning_of_ssh_does_not_hide_the_output_of_a_login_script(config):
    script = "#!/bin/sh\necho 'Warning: a new host' >&2\necho 'Agent pid 12'\nexec cat >/dev/null\n"
    config.with_name("ssh").write_text(script)
    with pytest.raises(muster.Unreachable, match="Agent pid 12"):
        muster.Client("ssh://web1").status()
