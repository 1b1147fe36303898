"""The configurations of the two HAProxies (`proxies`), and their processes."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from muster_protocol.programs.postgres.proxies import GRACE_S

GATES_MAX: Final = 32
"""An entry has so many slots. A reload would leave the open sessions to a process of their own."""

WAIT_S: Final = 60
"""A new connection waits so long for a gate."""

STATS_SOCKET: Final = "stats"

RESTART_DELAY_S: Final = 1.0

COMMON: Final = f"""\
global
  maxconn 4000
  no strict-limits
  hard-stop-after {GRACE_S}s
  ssl-default-bind-options ssl-min-ver TLSv1.3
defaults
  mode tcp
  timeout connect 2s
  timeout client 10s
  timeout server 10s
  timeout tunnel 24d
  timeout client-fin 5s
  timeout server-fin 5s
  option clitcpka
  clitcpka-idle 30s
  clitcpka-intvl 10s
  clitcpka-cnt 3
"""
"""PostgreSQL's own keepalives end at the gate, so these free the sessions of a dead client. An
established session has the longest timeout that HAProxy knows, but a TLS handshake does not."""

TLS: Final = "ssl crt tunnel.pem ca-file tunnel-ca.pem verify required"

WAIT_LUA: Final = f"""\
core.register_action("wait", {{"tcp-req"}}, function(txn)
  for _ = 1, {WAIT_S} * 10 do
    for slot = 0, {GATES_MAX - 1} do
      local is_up = txn.f:srv_is_up("entry/gate" .. slot) -- HAProxy 3.1 may return a Boolean
      if is_up == 1 or is_up == true then return act.CONTINUE end
    end
    if not txn.req:may_recv() then break end
    core.msleep(100)
  end
  return act.DENY
end)
"""
"""HAProxy queues nobody while all servers are down. This also drops a client that has given up:
after a failover, the handshakes for hundreds of those would delay all others."""


def gate_source(host: str) -> str:
    """The address from which the gate connects, by which `pg_hba.conf` knows its clients."""
    return "::1" if ":" in host else "127.0.0.77"


def gate_config(host: str, port: int, server_port: int) -> str:
    """It must never lead to the Unix socket, which asks for no password. The check of an entry
    sends nothing, and so takes none of PostgreSQL's connections. HAProxy takes the last colon of
    an address for the start of its port."""
    return f"""{COMMON}\
listen gate
  bind {host}:{port} {TLS}
  tcp-request inspect-delay 10s
  tcp-request content accept if {{ req.len gt 0 }}
  tcp-request content reject
  server postgres {host}:{server_port} source {gate_source(host)}:
"""


def entry_config(listener: int, closed_port: int) -> str:
    """A connection to a gate that has just closed is retried. The last resort is a `closed_port`,
    after which each retry chooses anew. The keepalives end a session whose host has lost power and
    is back already."""
    return f"""{COMMON}\
global
  stats socket unix@{STATS_SOCKET} level admin
  lua-load wait.lua
listen entry
  bind fd@{listener}
  tcp-request inspect-delay {2 * WAIT_S}s
  tcp-request content lua.wait
  retries {WAIT_S}
  timeout client {4 * WAIT_S}s
  option redispatch 1
  option srvtcpka
  srvtcpka-idle 2s
  srvtcpka-intvl 2s
  srvtcpka-cnt 5
  timeout check 3s
  server-template gate 0-{GATES_MAX - 1} 127.0.0.1:{closed_port} disabled {TLS} verifyhost gate \
check inter 2s downinter 250ms rise 1 fall 1
  server wait 127.0.0.1:{closed_port} backup
"""


def start(directory: Path, config: str, pass_fds: Sequence[int] = ()) -> subprocess.Popen[bytes]:
    """`directory` has the certificates. Errors: OSError."""
    (directory / "haproxy.cfg").write_text(config)
    return subprocess.Popen(
        ("haproxy", "-db", "-f", "haproxy.cfg"),  # noqa: S607 (each host has its own)
        cwd=directory,
        env={"PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin"},
        stdin=subprocess.DEVNULL,
        pass_fds=pass_fds,
    )


def stop(process: subprocess.Popen[bytes]) -> None:
    """It takes no more connections, and ends with its last session or after `GRACE_S`."""
    process.send_signal(signal.SIGUSR1)
    try:
        process.wait(GRACE_S + 1)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
