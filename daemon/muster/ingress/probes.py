"""Checks which certificate Caddy serves for each name.

Caddy orders and renews certificates during handshakes. So these probes also make sure that this
happens before a visitor comes. A wildcard must cause no order, so it gets no handshake: its report
comes from the given files.
"""

from __future__ import annotations

import contextlib
import math
import shutil
import ssl
from collections.abc import Awaitable, Callable, Collection, Iterable
from pathlib import Path
from typing import Final

import msgspec
import trio
from cryptography import x509
from msgspec.structs import replace

from muster.base.world import Clock
from muster.ingress.accounts import prepare_accounts
from muster.ingress.storage import AUTHORITY, repair_name, written_ns
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.errors import LocalError
from muster_protocol.programs.ingress import IngressReport, NameReport, Settings
from muster_protocol.programs.routes import is_wildcard

POLL_INTERVAL_S: Final = 1.0
PROBE_TIMEOUT_S: Final = 10.0
HANDSHAKES_MAX: Final = 8

HANDSHAKES_PER_VALIDITY: Final = 30
HANDSHAKE_INTERVAL_S_MAX: Final = 3_600.0
ORDER_BACKOFF: Final = ExponentialBackoff(15.0, 12 * 3_600.0, factor=4.0)
"""Without a certificate, each handshake may cause an order. Let's Encrypt limits the failures of a
name in each hour, and pauses the name after 1,152 in a row."""

ORDER_INTERVAL_S: Final = 0.02
"""Caddy 2.6 refuses orders that begin at the same moment, even without a configured rate limit."""

ERROR_CHARACTERS_MAX: Final = 400
ALL_ERRORS_CHARACTERS_MAX: Final = 60_000
"""The report with all names is one value in the store."""


class _AcmeProblem(msgspec.Struct, frozen=True):
    detail: str = ""


class _LogEntry(msgspec.Struct, frozen=True):
    level: str
    identifier: str
    error: str = ""
    problem: _AcmeProblem = _AcmeProblem()


class _Name(msgspec.Struct):
    report: NameReport = NameReport()
    detail: str = ""
    """Why the CA has failed a challenge. The order's own error only says that none is left."""
    is_probed: bool = False
    stored_ns: int = 0
    """When Caddy last wrote its certificate."""
    failures: int = 0
    handshake_at: float = -math.inf
    """When the next probe is due; infinite while one runs."""


class Probes:
    """The state of all names, for the `IngressReport`."""

    def __init__(
        self,
        settings: Settings,
        storage: Path,
        clock: Clock,
        files: Iterable[Path] = (),
        *,
        dial: Callable[[], Awaitable[trio.SocketStream]],
    ) -> None:
        """`files`: the given certificates, each with its chain, in the order of `latest_first`.
        Errors: OSError, LocalError."""
        self._chain_expiries = dict(_chain_expiry(path) for path in files)
        self._dial = dial
        self._settings = settings
        self._storage = storage
        self._clock = clock
        self._names: dict[str, _Name] = {}
        self._wildcards: list[str] = []
        self._handshakes = trio.CapacityLimiter(HANDSHAKES_MAX)
        self._next_order = trio.Lock()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE  # an expired one has to be read, too

    def follow(self, names: Collection[str]) -> None:
        """Probe these names from now on."""
        self._wildcards = [name for name in names if is_wildcard(name)]
        self._names = {x: self._names.get(x) or _Name() for x in names if not is_wildcard(x)}

    def read_log(self, line: bytes) -> None:
        """Take the reason for a failed order from a line of Caddy's log."""
        try:
            entry = msgspec.json.decode(line, type=_LogEntry)
        except msgspec.DecodeError:
            return  # it is about something else
        if entry.level != "error" or (state := self._names.get(entry.identifier)) is None:
            return
        if reason := entry.problem.detail or state.detail or entry.error:
            length = min(ERROR_CHARACTERS_MAX, ALL_ERRORS_CHARACTERS_MAX // len(self._names))
            state.report = replace(state.report, error=" ".join(reason.split())[:length])
        state.detail = entry.problem.detail

    def report(self) -> IngressReport | None:
        """None until all stored certificates are probed, since it would call them missing. Errors:
        OSError."""
        if any(state.stored_ns and not state.is_probed for state in self._names.values()):
            return None
        root = self._storage / AUTHORITY / "root.crt"
        names = {name: state.report for name, state in self._names.items()}
        names |= {name: self._of_given(name) for name in self._wildcards}
        return IngressReport(names=names, root=root.read_text(encoding="ascii"))

    def _of_given(self, name: str) -> NameReport:
        """The validity of the given certificate that Caddy serves for this name."""
        for leaf, expires in self._chain_expiries.items():
            issued = leaf.not_valid_before_utc.timestamp()
            if name in _dns_names(leaf) and issued <= self._clock.wall():
                return NameReport(issued=max(0, issued), expires=expires)
        return NameReport()

    async def run(self) -> None:
        """Start the probes that are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                stored = await trio.to_thread.run_sync(self._stored, list(self._names))
                now = self._clock.now()
                for name, state in self._names.items():
                    is_new = stored.get(name, 0) != state.stored_ns
                    if now >= state.handshake_at:
                        state.handshake_at = math.inf
                        state.stored_ns = stored.get(name, 0)
                        nursery.start_soon(self._probe_certificate, name, state)
                    elif is_new and state.handshake_at < math.inf:
                        state.handshake_at = now  # Caddy has loaded it by the next round
                await self._clock.sleep(POLL_INTERVAL_S)

    def _stored(self, names: list[str]) -> dict[str, int]:
        times: dict[str, int] = {}
        for issuer in self._storage.glob("certificates/*"):
            for name in names:
                with contextlib.suppress(OSError):  # this CA has not signed for it
                    written = written_ns(self._storage, issuer.name, name)
                    times[name] = max(written, times.get(name, 0))
        return times

    async def _probe_certificate(self, name: str, state: _Name) -> None:
        async with self._handshakes:
            if state.failures:
                await trio.to_thread.run_sync(self._repair, name, state)
            if state.is_probed or not state.stored_ns:  # a renewal is an order, too
                async with self._next_order:
                    await self._clock.sleep(ORDER_INTERVAL_S)
            certificate = await self._handshake(name)
        state.is_probed = True
        if certificate is None:
            state.handshake_at = self._clock.now() + ORDER_BACKOFF.delay_s(state.failures)
            state.failures += 1
            if state.failures > 1 and state.report.expires > self._clock.wall():
                state.report = replace(state.report, issued=0.0, expires=0.0)
            return
        issued = certificate.not_valid_before_utc.timestamp()
        expires = certificate.not_valid_after_utc.timestamp()
        interval_s = min(HANDSHAKE_INTERVAL_S_MAX, (expires - issued) / HANDSHAKES_PER_VALIDITY)
        expires = self._chain_expiries.get(certificate, expires)
        if expires != state.report.expires:
            state.report = replace(state.report, issued=max(0, issued), expires=expires, error="")
        state.failures = 0
        state.handshake_at = self._clock.now() + interval_s

    def _repair(self, name: str, state: _Name) -> None:
        try:
            repair_name(self._storage, name)
            if not shutil.disk_usage(self._storage).free:  # Caddy logs no error for this
                state.report = replace(state.report, error="the disk of the ingress is full")
            else:
                prepare_accounts(self._storage, self._settings)
        except OSError as error:
            state.report = replace(state.report, error=f"cannot check its files: {error.strerror}")

    async def _handshake(self, name: str) -> x509.Certificate | None:
        """None if it fails. Caddy's log then has the reason."""
        with (
            self._clock.move_on_after(PROBE_TIMEOUT_S),
            contextlib.suppress(OSError, trio.BrokenResourceError),
        ):
            async with await self._dial() as stream:
                tls = trio.SSLStream(stream, self._context, server_hostname=name)
                await tls.do_handshake()
                return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True))
        return None


def latest_first(files: Iterable[Path]) -> list[Path]:
    """The given chains by their expiry, because Caddy serves the first valid one for a name.
    Errors: OSError, LocalError."""
    return sorted(files, key=lambda path: (-_chain_expiry(path)[1], path))


def _dns_names(leaf: x509.Certificate) -> list[str]:
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [name.lower() for name in names.get_values_for_type(x509.DNSName)]


def _chain_expiry(path: Path) -> tuple[x509.Certificate, float]:
    """The leaf of a file, and the time at which the first of its certificates expires. Before
    Python 3.13, a handshake reveals only the leaf. Errors: OSError, LocalError."""
    try:
        chain = x509.load_pem_x509_certificates(path.read_bytes())
    except ValueError as error:
        raise LocalError(f"{path.name} has no valid chain of certificates") from error
    return chain[0], min(each.not_valid_after_utc.timestamp() for each in chain)
