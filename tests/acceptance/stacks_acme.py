"""Debian's pebble as the ACME server of a test. It validates each name at the ingress."""

from __future__ import annotations

import http.client
import json
import ssl
import subprocess
from pathlib import Path
from typing import Final

from systemd.containers import ENVIRONMENT, NETWORK

HOST: Final = f"{NETWORK}.1"
DIRECTORY: Final = f"https://{HOST}:14000/dir"
DNS: Final = "127.0.0.1:53"


class Pebble:
    """The server, and a DNS server in which all names have one address. Both end with the test's
    namespaces."""

    def __init__(self, work: Path, address: str, *, validity_s: int = 90 * 86_400) -> None:
        self.certificate = work / "pebble.pem"
        """Of the server itself."""
        self._log = work / "pebble.log"
        make = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -keyout pebble.key"
        make += f" -out pebble.pem -addext subjectAltName=IP:{HOST}"
        subprocess.run(make.split(), cwd=work, check=True, capture_output=True)
        settings = {
            "listenAddress": f"{HOST}:14000",
            "managementListenAddress": f"{HOST}:15000",
            "certificate": "pebble.pem",
            "privateKey": "pebble.key",
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": validity_s,
        }
        (work / "pebble.json").write_text(json.dumps({"pebble": settings}))
        commands = (
            (
                f"pebble-challtestsrv -dns01={DNS} -defaultIPv4={address} -defaultIPv6= -http01= "
                "-https01= -tlsalpn01= -management=127.0.0.1:8055"
            ),
            f"pebble -config=pebble.json -dnsserver={DNS}",
        )
        env = ENVIRONMENT | {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
        with self._log.open("a") as log:
            self._servers = [
                subprocess.Popen(each.split(), cwd=work, env=env, stdout=log, stderr=log)
                for each in commands
            ]

    def client_context(self) -> ssl.SSLContext:
        """It trusts only the certificates that this server issues."""
        return ssl.create_default_context(cadata=self.root())

    def root(self) -> str:
        context = ssl.create_default_context(cafile=self.certificate)
        connection = http.client.HTTPSConnection(HOST, 15000, context=context, timeout=30)
        connection.request("GET", "/roots/0")
        root = connection.getresponse().read().decode()
        connection.close()
        return root

    def add_records(self, name: str, addresses: list[str]) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", 8055, timeout=30)
        connection.request("POST", "/add-a", json.dumps({"host": name, "addresses": addresses}))
        assert connection.getresponse().status == 200
        connection.close()

    def issued(self) -> int:
        return self._log.read_text().count("Issued certificate")

    def orders(self) -> int:
        assert all(each.poll() is None for each in self._servers), self._log.read_text()
        return self._log.read_text().count("Added order")

    def validations(self) -> int:
        return self._log.read_text().count("set VALID by completed challenge")
