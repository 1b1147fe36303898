"""Debian's pebble as the ACME server of a test. It validates each name at the ingress."""

import json
import os
import subprocess

from hostkit.visitor import Website

DNS = "127.0.0.1:53"


class Pebble:
    """The server, and a DNS server in which all names have this address. Both end with the lab."""

    def __init__(self, lab, address, *, validity_s=90 * 86_400):
        self._address = lab.address
        self._certificate = lab.work / "pebble.pem"
        self._log = lab.work / "pebble.log"
        make = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -keyout pebble.key"
        make += f" -out pebble.pem -addext subjectAltName=IP:{lab.address}"
        subprocess.run(make.split(), cwd=lab.work, check=True, capture_output=True)
        settings = {
            "listenAddress": f"{lab.address}:14000",
            "managementListenAddress": f"{lab.address}:15000",
            "certificate": "pebble.pem",
            "privateKey": "pebble.key",
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": validity_s,
        }
        (lab.work / "pebble.json").write_text(json.dumps({"pebble": settings}))
        dns = f"pebble-challtestsrv -dns01={DNS} -defaultIPv4={address} -defaultIPv6= -http01="
        dns += " -https01= -tlsalpn01= -management=127.0.0.1:8055"
        env = {"PATH": os.defpath, "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
        for command in (dns, f"pebble -config=pebble.json -dnsserver={DNS}"):
            with self._log.open("a") as log:
                run = subprocess.Popen(
                    command.split(), cwd=lab.work, env=env, stdout=log, stderr=log
                )
            lab.callback(lab.enter_context(run).kill)

    def options_for(self, host):
        """The options with which `muster ingress enable` on this host uses this server."""
        return (
            f"--acme https://{self._address}:14000/dir --acme-root {host.take(self._certificate)}"
        )

    def root(self):
        """The authority of the certificates that it issues, as PEM."""
        management = Website(self._address, 15000, authority=self._certificate.read_text())
        return management.get("/roots/0").text

    def add_records(self, name, addresses):
        records = json.dumps({"host": name, "addresses": addresses})
        Website("127.0.0.1", 8055).post("/add-a", records.encode())

    def issued(self):
        return self._log.read_text().count("Issued certificate")

    def orders(self):
        return self._log.read_text().count("Added order")

    def validations(self):
        return self._log.read_text().count("set VALID by completed challenge")
