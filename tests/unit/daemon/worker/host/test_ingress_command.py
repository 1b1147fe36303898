"""Which hosts can run the ingress."""

import os

import pytest

from muster.worker.host.host_command import Account, ProcessSpec
from muster.worker.host.ingress_command import why_no_ingress
from muster_protocol.programs.ingress import Settings


@pytest.mark.parametrize(
    ("banner", "reason"),
    [
        (
            "HAProxy version 2.4.24-0ubuntu0",
            "it has HAProxy 2.4, and muster needs 2.6 or later",
        ),
        ("HAProxy version 2.6.12-1+deb12u1 2023/12/16", ""),
        ("HAProxy version 3.0.11-1", ""),
    ],
)
def test_a_host_with_an_old_haproxy_says_so(tmp_path, banner, reason):
    for name in ("caddy", "haproxy"):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {banner}\n")
        (tmp_path / name).chmod(0o755)
    account = Account("me", os.geteuid(), os.getegid(), (), "/", "/bin/sh", "/")
    command = ProcessSpec(
        name="ingress", argv=(), account=account, environment={"PATH": str(tmp_path)}, directory="/"
    )
    assert why_no_ingress(command, Settings(listen="127.0.0.1"), runs_here=True) == reason
