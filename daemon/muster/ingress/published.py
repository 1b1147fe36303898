"""Carries certificates from the issuer's volume through the store to the memory of the fronts."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import trio
from cryptography import x509
from msgspec.structs import replace

from muster.ingress import accounts, caddy, storage
from muster.ingress.instance import Instance
from muster_protocol.programs.fronts import CERTIFICATES_PER_REQUEST, Certificate, Index

POLL_INTERVAL_S: Final = 1.0

EARLY_FRACTION: Final = 0.4
"""Caddy renews with about a third of the validity left. Anything earlier has another reason, such
as a new CA."""

LATE_S: Final = 600.0
"""A front that has searched for a renewal in vain may not search again for so long."""


class Publisher:
    """The issuer's side. Errors of all methods: those of the client; OSError."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.inherited: dict[str, tuple[float, float]] = {}
        """The validity of each published certificate that the volume lacked at the start, such as
        one of the previous CA. Fronts serve it until it is replaced."""
        self._read: dict[str, tuple[int, Certificate]] = {}
        """The certificates in the volume, each with the time of its file."""

    async def take_back(self) -> None:
        """After a failover, the volume may lack the newest certificates. Call this before Caddy
        starts, which would order them again."""
        index = (await self._instance.client.call("ingress.published")).index or Index()
        own = await trio.to_thread.run_sync(self._stored, index.digests)
        for name, each in (await _fetch(self._instance, index, own)).items():
            self.inherited[name] = validity(each)
            is_newer = name not in own or validity(each) > validity(own[name])
            if is_newer and each.authority != caddy.OWN_AUTHORITY:  # its root may be lost, too
                folder = self._instance.storage / storage.CERTIFICATES / each.authority / name
                await trio.to_thread.run_sync(storage.write_certificate, folder, each)

    async def publish(self, names: Sequence[str]) -> None:
        """Bring the store up to date. A name keeps its certificate until it has another one."""
        instance = self._instance
        before = (await instance.client.call("ingress.published")).index
        published = before.digests if before is not None else {}
        own = await trio.to_thread.run_sync(self._stored, names)
        digests = {name: published[name] for name in names if name in published}
        for batch in _batches([name for name in own if own[name].digest != digests.get(name)]):
            await instance.client.call("ingress.publish", certificates={n: own[n] for n in batch})
            digests |= {name: own[name].digest for name in batch}
        account = instance.storage, instance.settings
        index = Index(
            thumbprint=await trio.to_thread.run_sync(accounts.thumbprint, *account), digests=digests
        )
        if index != before:
            await instance.client.call("ingress.publish", certificates={}, index=index)

    def _stored(self, names: Iterable[str]) -> dict[str, Certificate]:
        """The whole certificates of these names, each from the CA that the settings choose."""
        before = self._read
        self._read = {}
        for name in names:
            authority = caddy.authority_for(name, self._instance.settings)
            with contextlib.suppress(FileNotFoundError):  # it has none yet
                written = storage.written_ns(self._instance.storage, authority, name)
                if name in before and before[name][0] == written:
                    self._read[name] = before[name]
                    continue
                folder = self._instance.storage / storage.CERTIFICATES / authority / name
                if (certificate := storage.read_certificate(folder)) is not None:
                    self._read[name] = written, certificate
        return {name: certificate for name, (_, certificate) in self._read.items()}


class Subscriber:
    """A front's side. It outlasts restarts of Caddy, which therefore need no leader.

    Caddy reads a name's files at the first handshake, and again when it would renew them.
    """

    def __init__(self, instance: Instance, folder: Path) -> None:
        self.thumbprint = ""
        self.certificates: dict[str, Certificate] = {}
        self.is_ready = trio.Event()
        self.needs_new_caddy = False
        """A running Caddy would not find a new certificate in time."""
        self._instance = instance
        self._folder = folder

    async def run(self) -> None:
        """Follow the store until cancelled. Errors: OSError."""
        while True:
            with self._instance.trying("read the certificates"):
                await self.update()
            await self._instance.clock.sleep(POLL_INTERVAL_S)

    async def update(self) -> None:
        """Errors: those of the client; OSError."""
        instance = self._instance
        if (index := (await instance.client.call("ingress.published")).index) is None:
            return
        self.thumbprint = index.thumbprint
        for name, each in (await _fetch(instance, index, self.certificates)).items():
            served = _without_renewal_info(each)
            await trio.to_thread.run_sync(storage.write_certificate, self._folder / name, served)
            if (old := self.certificates.get(name, each)) != each:
                self.needs_new_caddy |= not is_timely(*validity(old), wall=instance.clock.wall())
            self.certificates[name] = each
        self.is_ready.set()


def _without_renewal_info(certificate: Certificate) -> Certificate:
    """With the CA's advice on when to renew (ARI, RFC 9773), each handshake would soon try to
    refresh that at the front's closed port, and log an error."""
    metadata = json.loads(certificate.metadata)
    if isinstance(metadata, dict) and isinstance(of_issuer := metadata.get("issuer_data"), dict):
        of_issuer.pop("renewal_info", None)
    return replace(certificate, metadata=json.dumps(metadata).encode())


def validity(certificate: Certificate) -> tuple[float, float]:
    leaf = x509.load_pem_x509_certificates(certificate.chain)[0]
    return leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()


def is_timely(issued: float, expires: float, *, wall: float) -> bool:
    """Whether a front's Caddy finds by itself the successor that this certificate gets now."""
    whole_s = expires - issued
    latest_s = min(LATE_S, caddy.FRONT_RENEWAL_FRACTION * whole_s)
    return latest_s < expires - wall < EARLY_FRACTION * whole_s


async def _fetch(
    instance: Instance, index: Index, own: Mapping[str, Certificate]
) -> dict[str, Certificate]:
    """The published certificates that differ from the `own` ones."""
    names = [n for n, digest in index.digests.items() if n not in own or own[n].digest != digest]
    found: dict[str, Certificate] = {}
    for batch in _batches(names):
        found |= (await instance.client.call("ingress.published", names=batch)).certificates
    return found


def _batches(names: Sequence[str]) -> Iterator[tuple[str, ...]]:
    for start in range(0, len(names), CERTIFICATES_PER_REQUEST):
        yield tuple(names[start : start + CERTIFICATES_PER_REQUEST])
