"""Certificates from files, as OpenSSL writes and reads them."""

import shutil
import ssl
import subprocess

import pytest

from muster.ingress.commands.pem_files import chain_with_key, roots, served_chains
from muster_protocol.errors import MusterError
from testkit.chains import write_chain
from testkit.routed_sites import self_signed

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")


@pytest.mark.slow
def test_one_file_from_windows_gives_the_same_as_two(tmp_path):
    chain, key = self_signed(tmp_path, "DNS:a.test")
    both = tmp_path / "both.pem"
    both.write_text(key.read_text() + chain.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert chain_with_key(str(both)) == chain_with_key(f"{chain},{key}")
    assert roots(str(both)) == chain.read_bytes()
    both.write_bytes(chain_with_key(str(both)))
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(both)


@pytest.mark.slow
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


def warnings_of(*files):
    warnings = []
    served_chains([str(each) for each in files], warnings.append)
    return "\n".join(warnings)


@pytest.mark.parametrize(
    ("dates", "reason"),
    [
        ({"leaf": (-9, -2)}, "it has expired"),
        ({"leaf": (2, 9)}, "it is not valid before"),
        ({"intermediate": (-9, -2)}, "'CN=middle' in its chain has expired"),
        ({"intermediate": (2, 999)}, "'CN=middle' in its chain is not valid before"),
    ],
)
def test_a_chain_that_is_not_valid_now_is_refused(tmp_path, dates, reason):
    write_chain(tmp_path / "a", **dates)
    with pytest.raises(MusterError, match=reason):
        warnings_of(tmp_path / "a")


def test_the_next_certificate_may_wait_beside_the_current_one(tmp_path):
    write_chain(tmp_path / "now")
    write_chain(tmp_path / "next", leaf=(80, 170))
    assert warnings_of(tmp_path / "now", tmp_path / "next") == ""


def test_an_issuer_that_expires_first_or_is_cut_or_missing_is_named(tmp_path):
    write_chain(file := tmp_path / "a", intermediate=(-9, 20))
    assert "'CN=middle' in its chain expires before it" in warnings_of(file)
    text = file.read_text()
    start = text.rindex("-----BEGIN")
    for end in (*range(start + 1, len(text) - 1, 7), len(text) - 2):
        file.write_text(text[:end])
        with pytest.raises(MusterError, match="a PEM block is incomplete"):
            warnings_of(file)
    file.write_text(text[:start])
    assert "lacks the certificate of its issuer 'CN=middle'" in warnings_of(file)


def test_three_files_in_the_home_directory_give_the_same_as_one(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    write_chain(tmp_path / "all")
    blocks = (tmp_path / "all").read_text().split("-----BEGIN")[1:]
    for name, block in zip(("key", "cert", "chain"), blocks, strict=True):
        (tmp_path / name).write_text(f"-----BEGIN{block}")
    assert chain_with_key("~/cert,~/chain,~/key") == chain_with_key("~/all")


@pytest.mark.parametrize(
    ("export", "given", "name"),
    [
        ("x509 -in all -outform DER", "{},all", "a certificate in DER"),
        ("pkey -in all -outform DER", "all,{}", "a key in DER"),
        ("pkcs12 -in all -export -passout pass:", "{}", "PKCS #12"),
        ("crl2pkcs7 -nocrl -certfile all -outform DER", "{},all", "PKCS #7"),
    ],
)
def test_a_binary_file_gets_the_command_that_converts_it(
    tmp_path, monkeypatch, export, given, name
):
    monkeypatch.chdir(tmp_path)
    write_chain(tmp_path / "all")
    subprocess.run(["openssl", *export.split(), "-out", "binary"], check=True)
    with pytest.raises(MusterError, match=name) as refusal:
        chain_with_key(given.format("binary"))
    command = str(refusal.value).partition("convert it with ")[2].split()
    subprocess.run(command + ["-passin", "pass:"] * ("pkcs12" in command), check=True)
    assert chain_with_key(given.format("NEW.pem"))
