"""Certificates from files, as OpenSSL writes and reads them."""

import shutil
import ssl
import subprocess

import pytest

from muster.ingress.commands.pem_files import chain_with_key, roots
from muster_protocol.errors import MusterError
from testkit.routed_sites import self_signed

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")


def test_one_file_from_windows_gives_the_same_as_two(tmp_path):
    chain, key = self_signed(tmp_path, "DNS:a.test")
    both = tmp_path / "both.pem"
    both.write_text(key.read_text() + chain.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert chain_with_key(str(both)) == chain_with_key(f"{chain},{key}")
    assert roots(str(both)) == chain.read_bytes()
    both.write_bytes(chain_with_key(str(both)))
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(both)


def test_files_with_which_caddy_would_not_start_are_refused(tmp_path):
    chain, key = self_signed(tmp_path, "DNS:a.test")
    _, other = self_signed(tmp_path, "DNS:b.test")
    locked = tmp_path / "locked.key"
    argv = ["openssl", "pkey", "-in", key, "-out", locked, "-aes128", "-passout", "pass:word"]
    subprocess.run(argv, check=True)
    curve = tmp_path / "curve.key"
    argv = ["openssl", "ecparam", "-genkey", "-noout", "-name", "brainpoolP256r1", "-out", curve]
    subprocess.run(argv, check=True)
    for text, reason in {
        f"{chain},{curve}": "Caddy needs a key",
        f"{chain}": "no private key",
        f"{key},{chain}": "no certificate",
        f"{chain},{other}": "does not belong",
        f"{chain},{locked}": "passphrase",
    }.items():
        with pytest.raises(MusterError, match=reason):
            chain_with_key(text)
