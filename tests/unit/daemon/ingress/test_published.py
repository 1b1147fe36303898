"""Certificates on their way from the issuer's volume to a front."""

import json
import time
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from muster.ingress import caddy, storage
from muster.ingress.published import Publisher, Subscriber
from muster_protocol.control.routes import PublishedResult
from muster_protocol.programs.fronts import Certificate
from muster_protocol.programs.ingress import Settings
from testkit.chains import write_chain

SETTINGS = Settings(listen="::", acme="https://ca.test/dir")
NAME = "shop.test"


class Store:
    def __init__(self):
        self.index = None
        self.certificates = {}

    async def call(self, _method, names=(), certificates=(), index=None):
        self.certificates.update(certificates)
        self.index = index or self.index
        found = {name: self.certificates[name] for name in names}
        return PublishedResult(index=self.index, certificates=found)


def host(store, directory):
    clock = SimpleNamespace(wall=time.time)
    folder = directory / storage.CERTIFICATES / caddy.authority_for(NAME, SETTINGS) / NAME
    return SimpleNamespace(
        client=store, storage=directory, settings=SETTINGS, clock=clock, folder=folder
    )


def order(issuer, age_days, metadata=b"{}"):
    file = issuer.storage.with_suffix(".pem")
    leaf, _ = write_chain(file, leaf=(-age_days, 90 - age_days))
    certificate = Certificate(
        authority=issuer.folder.parent.name,
        chain=leaf.public_bytes(Encoding.PEM),
        key=file.read_bytes(),
        metadata=metadata,
    )
    storage.write_certificate(issuer.folder, certificate)
    return certificate


@pytest.mark.parametrize("age_days", [None, 60, 0])
async def test_a_new_issuer_takes_back_what_its_replica_lacks(tmp_path, age_days):
    store = Store()
    first, second = (host(store, tmp_path / name) for name in "ab")
    published = order(first, 1)
    await Publisher(first).publish([NAME])
    own = None if age_days is None else order(second, age_days)
    await Publisher(second).take_back()
    assert storage.read_certificate(second.folder) == (own if age_days == 0 else published)


async def test_half_a_renewal_is_not_published_and_a_removed_name_leaves(tmp_path):
    store = Store()
    issuer = host(store, tmp_path / "a")
    old = order(issuer, 60)
    await Publisher(issuer).publish([NAME])
    order(issuer, 0)
    (issuer.folder / f"{NAME}.crt").write_bytes(old.chain)
    await Publisher(issuer).publish([NAME])
    assert (store.certificates, store.index.digests) == ({NAME: old}, {NAME: old.digest})
    await Publisher(issuer).publish([])
    assert store.index.digests == {}


@pytest.mark.parametrize(
    ("age_days", "restarts"), [(3, True), (60, False), (85, False), (91, True)]
)
async def test_only_an_early_or_late_renewal_needs_a_new_caddy(tmp_path, age_days, restarts):
    store = Store()
    issuer = host(store, tmp_path / "a")
    front = Subscriber(host(store, tmp_path / "b"), tmp_path / "b")
    await front.update()
    assert not front.is_ready.is_set()
    for age in (age_days, 0):
        newest = order(issuer, age)
        await Publisher(issuer).publish([NAME])
        await front.update()
    assert storage.read_certificate(tmp_path / "b" / NAME).chain == newest.chain
    assert front.needs_new_caddy == restarts


async def test_only_the_issuer_keeps_the_renewal_information(tmp_path):
    store = Store()
    issuer, successor, front = (host(store, tmp_path / name) for name in "abc")
    plain = {"sans": [NAME], "issuer_data": {"url": "https://ca.test/1"}}
    whole = plain | {"issuer_data": plain["issuer_data"] | {"renewal_info": {"_retryAfter": ""}}}
    order(issuer, 1, json.dumps(whole).encode())
    await Publisher(issuer).publish([NAME])
    await Publisher(successor).take_back()
    await Subscriber(front, front.storage).update()
    assert json.loads(storage.read_certificate(front.storage / NAME).metadata) == plain
    assert json.loads(storage.read_certificate(successor.folder).metadata) == whole
