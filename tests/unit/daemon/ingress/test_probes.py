"""The schedule of the handshakes that make Caddy order certificates, and the probes' report."""

import datetime
import itertools

import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from muster.base.world import TrioClock
from muster.ingress import backend_probe
from muster.ingress.backend_probe import BackendProbes, Failure
from muster.ingress.probes import ORDER_BACKOFF, Probes
from muster.ingress.storage import AUTHORITY
from muster_protocol.control.routes import BackendRow, RouteRow
from muster_protocol.programs.ingress import Settings


async def without_thread(function, *args):
    return function(*args)


async def test_no_two_orders_begin_at_the_same_moment(tmp_path, monkeypatch, autojump_clock):
    """Caddy would refuse some of them, and again at each retry."""
    names = [f"site{number}.test" for number in range(20)]
    began = []
    all_retried = trio.Event()

    async def refuse():
        began.append(trio.current_time())
        if len(began) == 2 * len(names):
            all_retried.set()
        raise ConnectionRefusedError

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    probes = Probes(Settings(listen="127.0.0.1"), tmp_path, TrioClock(), dial=refuse)
    probes.follow(names)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(probes.run)
        await all_retried.wait()
        nursery.cancel_scope.cancel()
    assert len(set(began)) == len(began)


def test_a_name_that_points_elsewhere_is_ordered_only_twice_a_day():
    times_s = list(itertools.accumulate(map(ORDER_BACKOFF.delay_s, range(1_000)), initial=0))
    assert sum(each < 3_600 for each in times_s) <= 5
    assert sum(each < 100 * 86_400 for each in times_s) < 210


def certificate_until(year):
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=shop.test")
    validity = (datetime.datetime(each, 1, 1, tzinfo=datetime.UTC) for each in (2020, year))
    builder = x509.CertificateBuilder(name, name, key.public_key(), year)
    return builder.not_valid_before(next(validity)).not_valid_after(next(validity)).sign(key, None)


async def test_the_report_has_the_earliest_expiry_and_a_silent_backend(
    tmp_path, monkeypatch, autojump_clock
):
    chain = [certificate_until(2040), certificate_until(2030)]
    file = tmp_path / AUTHORITY / "root.crt"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"".join(each.public_bytes(Encoding.PEM) for each in chain))
    failures = {"n1": None, "n2": Failure("refused", False), "n3": Failure("silent", True)}

    async def handshake(*_):
        return chain[0]

    async def probe(_name, backend, *_):
        return failures[backend.node]

    monkeypatch.setattr(Probes, "_handshake", handshake)
    monkeypatch.setattr(backend_probe, "probe", probe)
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    probes = Probes(Settings(listen="127.0.0.1"), tmp_path, TrioClock(), [file], dial=None)
    good, refused, silent = (BackendRow(node=each, host="", port=80) for each in failures)
    routes = {"a": [good, refused], "b": [refused], "c": [good, silent]}
    probes.follow(routes)
    backends = BackendProbes(TrioClock())
    backends.follow(
        [RouteRow(name=n, program="p", member="", port=80, backends=x) for n, x in routes.items()]
    )
    for each in (probes, backends):
        with trio.move_on_after(2):
            await each.run()
    reports = probes.report().names.values()
    assert backends.unreachable() == {"b": "refused", "c": "silent"}
    assert {each.expires for each in reports} == {chain[1].not_valid_after_utc.timestamp()}


def test_the_reason_of_the_ca_outlasts_the_error_of_its_order(tmp_path):
    (tmp_path / AUTHORITY).mkdir(parents=True)
    (tmp_path / AUTHORITY / "root.crt").touch()
    probes = Probes(Settings(listen="::"), tmp_path, TrioClock(), dial=None)
    probes.follow(["a"])
    errors = []
    for field in (b'"problem": {"detail": "no DNS"}', b'"error": "no solvers"', b'"error": "busy"'):
        probes.read_log(b'{"level": "error", "identifier": "a", %b}' % field)
        errors.append(probes.report().names["a"].error)
    assert errors == ["no DNS", "no DNS", "busy"]
