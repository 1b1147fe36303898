"""Writes the configuration of Patroni, and the list of the clients that PostgreSQL accepts."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import shlex
import socket
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final

import psutil

from muster.entry_points import POSTGRES
from muster.postgres.server.adapter import NAMESPACE, Adapter
from muster.postgres.server.place import Place
from muster_protocol.control.postgres import ServerSecretsResult
from muster_protocol.types import Address

HBA_FILE: Final = "pg_hba.conf"

RTMGRP_IPV4_IFADDR: Final = 0x10

SERVICE_FILE: Final = "pg_service.conf"
KEEPALIVES: Final = "[muster]\nkeepalives_idle=10\nkeepalives_interval=2\ntcp_user_timeout=15000\n"
"""If its source loses power, a rewind or a clone would otherwise wait for two hours. After an
outage of the network, commits would wait for up to a minute until a standby repeats its SYN,
because a WAL receiver ignores `connect_timeout`. Patroni passes no such options on, so they are the
defaults of libpq."""


def libpq_variables(place: Place) -> dict[str, str]:
    return {"PGSERVICEFILE": str(place.runtime / SERVICE_FILE), "PGSERVICE": "muster"}


def write_config(place: Place, host: str, adapter: Adapter, secrets: ServerSecretsResult) -> None:
    """JSON is valid YAML."""
    for name, content in (secrets.files | {SERVICE_FILE: KEEPALIVES}).items():
        (place.runtime / name).write_text(content)
    for user in ("patroni", "patronictl"):
        etcd = {"host": adapter.address, "username": user, "password": adapter.password}
        config = _config(place, host, secrets) | {"etcd": etcd}
        (place.runtime / f"{user}.yml").write_text(json.dumps(config, indent=1))


def _config(place: Place, host: str, secrets: ServerSecretsResult) -> dict[str, Any]:
    """There is no section `bootstrap`, so Patroni never creates an empty database."""
    settings = place.settings
    authority = str(place.runtime / "ca.pem")
    certificate = str(place.runtime / "server.pem")
    api = str(Address(host, settings.patroni_port))
    tls = {"sslmode": "verify-ca", "sslrootcert": authority}
    identity = {"certfile": certificate, "keyfile": certificate}

    def login(user: str) -> dict[str, str]:
        return {"username": user, "password": secrets.passwords[user]}

    return {
        "namespace": NAMESPACE,
        "scope": place.name,
        "name": place.node,
        "log": {"format": "%(levelname)s: %(message)s", "traceback_level": "DEBUG"},
        "watchdog": {"mode": "off"},
        "ctl": {"cacert": authority, **identity},
        "restapi": {
            "listen": api,
            "connect_address": api,
            "authentication": login("patroni-api"),
            "cafile": authority,
            "verify_client": "required",
            **identity,
        },
        "postgresql": {
            "listen": f"{','.join(place.listen_addresses(host))}:{settings.port}",
            "connect_address": str(Address(host, settings.port)),
            "data_dir": str(place.data),
            "pgpass": str(place.runtime / "pgpass"),
            "use_unix_socket": True,
            "use_unix_socket_repl": True,
            "create_replica_methods": ["clone"],
            "clone": {"command": shlex.join((sys.executable, "-Im", POSTGRES, "clone"))},
            "authentication": {
                "superuser": login("postgres") | tls,
                "replication": login("replicator") | tls,
            },
            "parameters": {
                "unix_socket_directories": str(place.runtime),
                "hba_file": str(place.runtime / HBA_FILE),
                "password_encryption": "scram-sha-256",
                "ssl": "on",
                "ssl_cert_file": certificate,
                "ssl_key_file": certificate,
            },
        },
    }


def hba_text(
    hosts: Iterable[str], networks: Iterable[str], gate: str, rejected: Iterable[str]
) -> str:
    """The superuser and replication are only for the cluster's hosts. `gate`: its address. Its
    clients have come through a tunnel, so they need no TLS of their own. `rejected`: users."""
    escaped = sorted(user.replace('"', '""') for user in rejected)
    source = gate and ipaddress.ip_network(gate)
    of_gate = (
        f"host all,replication postgres,replicator {source} reject",
        f"host all all {source} scram-sha-256",
    )
    members = ["samehost", *sorted(str(ipaddress.ip_network(host)) for host in hosts)]
    lines = [
        "local all,replication all trust",  # only this user can reach the socket
        *(f'host all,replication "{user}" all reject' for user in escaped),
        *(of_gate if gate else ()),
        *(f"hostssl all,replication all {each} scram-sha-256" for each in members),
        "host all postgres,replicator all reject",
        *(f"hostssl all all {ipaddress.ip_network(x)} scram-sha-256" for x in sorted(networks)),
    ]
    return "".join(f"{line}\n" for line in lines)


class AddressNews:
    """The kernel's notices of changed IPv4 addresses. A container may send its first query a tenth
    of a second after its network was made, which is too soon for a poll."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        self._socket.bind((0, RTMGRP_IPV4_IFADDR))

    def wait(self, timeout_s: float) -> None:
        self._socket.settimeout(timeout_s)
        with contextlib.suppress(OSError):  # the timeout, or more notices than the buffer holds
            self._socket.recv(1)

    def close(self) -> None:
        self._socket.close()


def container_networks() -> Iterator[str]:
    """This host's containers connect with their own addresses, and others with their host's."""
    for name, addresses in psutil.net_if_addrs().items():
        for each in addresses if name.startswith(("podman", "cni-podman")) else ():
            if each.family == socket.AF_INET:
                yield str(ipaddress.ip_network(f"{each.address}/{each.netmask}", strict=False))
