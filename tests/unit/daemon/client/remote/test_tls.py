"""Whom a client trusts with its token. The server is the standard library's."""

from __future__ import annotations

import contextlib
import hashlib
import socket
import ssl
import threading

import pytest

import muster
from muster.client.settings import target_of
from muster_protocol.control.connection import Code, Failure, to_bytes
from testkit.authority import Authority

ADMITTED = "the token has arrived"


@contextlib.contextmanager
def serving(signer: Authority, offered: Authority):
    """A host with a certificate of `signer`, which calls `offered` its CA. Yields its port, and all
    that it has received."""
    signer.server.set_alpn_protocols(["muster/1", "http/1.1"])
    received = bytearray()

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                plain, _ = listener.accept()
                with contextlib.suppress(OSError), signer.server.wrap_socket(plain, True) as sock:
                    received.extend(sock.recv(4096))
                    if sock.selected_alpn_protocol() == "muster/1":
                        sock.sendall(to_bytes(Failure(0, Code.PERMISSION, ADMITTED)))
                    else:
                        sock.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + offered.file.read_bytes())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()[1], received
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


@pytest.mark.parametrize(
    ("signer", "offered", "ca_file", "host", "said"),
    [
        ("cluster", "cluster", "", "localhost", ADMITTED),  # whatever its name is
        ("cluster", "cluster", "other", "127.0.0.1", ADMITTED),
        ("other", "cluster", "other", "127.0.0.1", ADMITTED),
        ("other", "cluster", "other", "localhost", "not trusted .Hostname mismatch"),
        ("other", "cluster", "", "127.0.0.1", "not trusted"),
        ("other", "other", "", "127.0.0.1", "another cluster.*token reset.*restart muster-api"),
    ],
)
def test_the_token_goes_only_to_a_verified_host(tmp_path, signer, offered, ca_file, host, said):
    authorities = {name: Authority(tmp_path, name) for name in ("cluster", "other")}
    der = ssl.PEM_cert_to_DER_cert(authorities["cluster"].file.read_text())
    token = f"muster_{'1' * 48}_{hashlib.sha256(der).hexdigest()[:32]}"
    environ = {"MUSTER_CA_FILE": str(authorities[ca_file].file)} if ca_file else {}
    with serving(authorities[signer], authorities[offered]) as (port, received):
        target = target_of(f"https://{host}:{port}", environ, token=token)
        with pytest.raises(muster.MusterError, match=said):
            muster.Client(target).status()
    assert (token.encode() in received) == (said == ADMITTED)


@pytest.mark.parametrize(("age_days", "said"), [(3, "has expired"), (-3, "is not yet valid")])
@pytest.mark.parametrize(
    ("signer", "ca_file"), [("cluster", ""), ("cluster", "other"), ("other", "other")]
)
def test_a_certificate_out_of_date_is_named_as_the_cause(tmp_path, signer, ca_file, age_days, said):
    made = {name: Authority(tmp_path, name, age_days=age_days) for name in ("cluster", "other")}
    der = ssl.PEM_cert_to_DER_cert(made["cluster"].file.read_text())
    token = f"muster_{'1' * 48}_{hashlib.sha256(der).hexdigest()[:32]}"
    environ = {"MUSTER_CA_FILE": str(made[ca_file].file)} if ca_file else {}
    with serving(made[signer], made["cluster"]) as (port, received):
        target = target_of(f"https://127.0.0.1:{port}", environ, token=token)
        with pytest.raises(muster.MusterError, match=f"its certificate {said}: .*clock"):
            muster.Client(target).status()
    assert token.encode() not in received
