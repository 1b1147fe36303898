"""The start step of `muster-api` on a full disk."""

from __future__ import annotations

import errno
import io
import os

import pytest
from msgspec.structs import replace

from muster.api import prepared
from muster.base.config.schema import ApiSection, Config
from muster.base.logs import make_logger
from muster_protocol.control.access import CertificateResult
from muster_protocol.errors import LocalError

FIRST = CertificateResult(certificate="first", key="key", authority="ca")
RENEWED = replace(FIRST, certificate="renewed")


@pytest.fixture
def start_again(tmp_path, monkeypatch):
    """Runs the step, and returns its log. The disk has filled up since its first run."""

    def start(config, issued):
        log = io.StringIO()
        monkeypatch.setattr(prepared, "_issue", lambda *_: issued)
        prepared.prepare(config, tmp_path, user="", logger=make_logger(wall=float, stream=log))
        return log.getvalue()

    def full(_descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    start(Config(), FIRST)
    monkeypatch.setattr(os, "fsync", full)
    return start


def test_a_full_disk_leaves_the_last_certificate_in_use(start_again, tmp_path):
    assert "api.certificate.not-renewed" in start_again(Config(), RENEWED)
    assert prepared.read_prepared(tmp_path).issued == FIRST


@pytest.mark.parametrize(
    ("config", "issued"),
    [
        (Config(api=ApiSection(bind="127.0.0.1")), RENEWED),
        (Config(), replace(RENEWED, authority="after a reset")),
    ],
)
def test_a_full_disk_is_an_error_if_the_settings_or_the_ca_are_new(start_again, config, issued):
    with pytest.raises(LocalError, match="No space left"):
        start_again(config, issued)
