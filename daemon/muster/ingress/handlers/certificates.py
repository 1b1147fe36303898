"""The certificates that the issuer has published for the fronts, sealed in the store."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeVar

import msgspec

from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.control.routes import PublishedResult
from muster_protocol.errors import LocalError
from muster_protocol.programs.fronts import CERTIFICATES, INDEX, Certificate, Index
from muster_protocol.programs.ingress import FRONT, is_ingress
from muster_protocol.programs.records import DECODERS, PROGRAMS, Record, record_bytes
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal, unseal
from muster_protocol.scheduler.stored import no_program

R = TypeVar("R", bound=Record)


class SealedCertificates:
    """Serves one request. Its methods raise the errors of `StoredRecords`."""

    def __init__(self, node: ProgramHandlerContext) -> None:
        self._node = node
        self._records = StoredRecords(node)

    async def read(self, names: Iterable[str]) -> PublishedResult:
        index = await self._read(INDEX, Index)
        found = {name: await self._read(CERTIFICATES + name, Certificate) for name in names}
        return PublishedResult(index=index, certificates={n: x for n, x in found.items() if x})

    async def publish(self, certificates: Mapping[str, Certificate], index: Index | None) -> None:
        """Errors: Refused if there are no fronts, with whose removal these keys would go."""
        front = await self._records.read(PROGRAMS + FRONT)
        if front is None or not is_ingress(DECODERS[PROGRAMS].decode(front.value).task):
            raise no_program(FRONT)
        for name, certificate in certificates.items():
            await self._write(CERTIFICATES + name, certificate)
        if index is not None:
            before = await self._read(INDEX, Index) or Index()
            await self._write(INDEX, index)
            for name in sorted(before.digests.keys() - index.digests.keys()):
                await self._records.write(CERTIFICATES + name, None)

    async def _read(self, key: str, kind: type[R]) -> R | None:
        if (entry := await self._records.read(key)) is None:
            return None
        try:
            return msgspec.msgpack.decode(unseal(self._node.keys(), key, entry.value), type=kind)
        except LocalError:  # a restored cluster may have another secret: the issuer publishes again
            return None

    async def _write(self, key: str, record: Record) -> None:
        nonce = self._node.entropy.token_bytes(NONCE_BYTES)
        sealed = seal(self._node.keys(), key, record_bytes(record), nonce=nonce)
        await self._records.write(key, sealed)
