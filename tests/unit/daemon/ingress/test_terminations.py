"""The notes on requests that have ended abnormally."""

from muster.ingress.terminations import explained
from muster_protocol.programs.access_log import status_sent


def test_an_upload_that_its_backend_refuses_early_has_an_unknown_status():
    """HAProxy logs -1, although the client may have got a 401."""
    assert explained("SD", status_sent(-1, "SD")).startswith("status unknown: ")
    assert explained("SD", status_sent(200, "SD")).endswith("during its response")
