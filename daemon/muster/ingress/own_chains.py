"""The certificate chains that the user has given to the ingress."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from cryptography import x509

from muster_protocol.errors import LocalError


class OwnChains:
    """Knows when each chain expires, which is when the first of its certificates does."""

    def __init__(self, files: Iterable[Path] = ()) -> None:
        """Errors: LocalError, OSError."""
        chains = {file: _chain(file) for file in sorted(files)}
        self.files = sorted(chains, key=lambda file: -_expiry(chains[file]))
        """The latest expiry comes first, because Caddy serves the first valid one for a name."""
        self._by_leaf = {chains[file][0]: chains[file] for file in reversed(self.files)}

    def expiry(self, leaf: x509.Certificate) -> float:
        """The wall time from which clients refuse a site that presents this certificate."""
        return _expiry(self._by_leaf.get(leaf, [leaf]))


def _chain(file: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(file.read_bytes())
    except ValueError as error:
        raise LocalError(f"the secret {file.name} has no certificate in PEM format") from error


def _expiry(chain: list[x509.Certificate]) -> float:
    return min(each.not_valid_after_utc for each in chain).timestamp()
