"""Five routed stacks on one port go through drains, deployments and power cuts, on booted hosts.

Run as root by `make acceptance NAME=stacks`. All stacks listen on port 8000. Two also publish it on
their own addresses, and `front` calls `stock` there. Certificates come from pebble. The exit code
is 1 if an outside client gets another site's answer, a POST arrives twice, a replicated certificate
is ordered again, or a request fails. Only those may fail that were under way while the ingress
moved, or at the moment when their backend lost its power. At the end, a remote `muster exec` has to
deliver a dump of 200 MB.

The seed chooses the events. Where the programs run is muster's choice, and may differ between runs.
"""

from __future__ import annotations

import argparse
import functools
import random
import socket
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from acceptance.catalog import require
from acceptance.stacks_acme import DIRECTORY, Pebble
from acceptance.stacks_dump import compare_dumps
from acceptance.stacks_judge import CALLS, Excuse, Request, Visitor, violations
from systemd import stack_hosts
from systemd.background import Background
from systemd.containers import NETWORK, Container, Failed
from systemd.debian_images import POSTGRES, REGISTRY, Image, programs_tree
from systemd.journey import expect
from systemd.parts import Part
from systemd.report import Report
from systemd.runner import build_and_run, run_inside

SITES: Final = ("shop", "wiki", "blog", "stock", "front")
WITH_VOLUME: Final = ("shop", "wiki", "stock")
INGRESS: Final = f"{NETWORK}.80"
ADDRESSES: Final = {"stock": f"{NETWORK}.81", "blog": f"{NETWORK}.82"}
CERTIFICATES: Final = "/var/lib/muster-ingress"
TIMEOUT_S: Final = 240.0
POLL_INTERVAL_S: Final = 0.1

ALLOWED: Final = f"""\
users = ["muster-ingress"]
images = ["{REGISTRY}/*"]
data = ["/srv", "{CERTIFICATES}"]
addresses = {[f"{each}/24" for each in (INGRESS, *ADDRESSES.values())]}
"""
APP: Final = Image(
    f"{REGISTRY}/site:1",
    scripts={"/site.py": Path(__file__).with_name("stacks_service.py").read_text()},
    changes=('CMD ["python3", "/site.py"]',),
)
"""It borrows Python from its host."""

DATABASE: Final = f"""
[[shop.members]]
name = "db"
image = "{POSTGRES.name}"
volume = ["db:/var/lib/postgresql/data"]
health = ["pg_isready", "-h", "127.0.0.1"]
stop-after = "30s"
"""


def declaration(site: str, release: str) -> str:
    address = ADDRESSES.get(site)
    callee = ADDRESSES.get(CALLS.get(site), "")
    check = ["wget", "-qO-", "http://127.0.0.1:8000/health"]
    lines = (
        f'[{site}]\nnetwork = "private"\non-failure = "rollback"',
        release == "sick" and 'healthy-within = "20s"',
        site in WITH_VOLUME and f'data = "/srv/{site}"',
        address and f'address = "{address}/24"',
        site == "shop" and DATABASE,
        f'[[{site}.members]]\nname = "app"\nimage = "{APP.name}"\nstop-after = "60s"',
        f'route = ["{site}.test:8000"]',
        'volume = ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "/ledger:/ledger"]',
        f'env = {{ SITE = "{site}", RELEASE = "{release}", CALLS = "{callee}" }}',
        address and f'port.http = "{address}:8000:8000"',
        f'health = "http://{address}:8000/health"' if address else f"health = {check}",
    )
    return "".join(f"{line}\n" for line in lines if line)


def has_ingress(host: Container) -> bool:
    """Whether this host's kernel has a listener for HTTPS on the address of the ingress."""
    address = int.from_bytes(socket.inet_aton(INGRESS), sys.byteorder)
    return f"{address:08X}:01BB 00000000:0000 0A" in host.proc("net/tcp")


class IngressMove(Background):
    """Measures from when the ingress last listens on its host until it listens on another."""

    def __init__(self, old: Container, others: Sequence[Container]) -> None:
        self._old = old
        self._others = others
        self.began = time.monotonic()
        self.ended = 0.0
        super().__init__()

    def _run(self) -> None:
        while not (self.ended or self._is_closed.wait(POLL_INTERVAL_S)):
            now = time.monotonic()
            if any(map(has_ingress, self._others)):
                self.ended = time.monotonic()
            elif has_ingress(self._old):
                self.began = now


class Site:
    """The steps of the test. Errors: Failed."""

    def __init__(self, hosts: Sequence[Container], work: Path, seed: int) -> None:
        self._hosts = hosts
        self._work = work
        self._rng = random.Random(seed)
        self._pebble = Pebble(work, INGRESS)
        self._releases = dict.fromkeys(SITES, 1)
        self._visitors: list[Visitor] = []
        self._excuses: list[Excuse] = []
        self._orders = 0

    def declare(self) -> None:
        for host in self._hosts:
            host.run("systemctl disable --now caddy haproxy")
        root = self._hosts[0].take(self._pebble.certificate)
        self._muster(f"ingress enable --address {INGRESS}/24 --acme {DIRECTORY} --acme-root {root}")
        self._apply("".join(declaration(site, "1") for site in SITES))

    def await_certificates(self) -> str:
        """From now on, each order is one too many."""

        def has_all(host: Container) -> bool:
            found = host.run(f"find {CERTIFICATES} -name '*.test.*'", code=None)
            return all(
                f"{x}.test.{kind}" in found for x in SITES for kind in ("crt", "key", "json")
            )

        self._until(lambda: sum(map(has_all, self._hosts)) > 1, "no replica has all certificates")
        self._orders = self._pebble.orders()
        validations = self._pebble.validations()
        expect(min(self._orders, validations) >= len(SITES), "pebble has not validated all names")
        return f"{self._orders} orders, {validations} validations"

    def visit(self) -> str:
        context = self._pebble.client_context()
        self._visitors = [
            Visitor(site, INGRESS, context, keeps_alive=keeps_alive)
            for site in SITES
            for keeps_alive in (False, True)
        ]
        return f"{len(self._visitors)} clients"

    # --- events -------------------------------------------------------------------------------

    def events(self, count: int) -> list[tuple[str, Callable[[], str]]]:
        """Shuffled rounds, each of which has every kind of event."""
        kinds = [
            ("drain the ingress's host", lambda: self._without(self._drain, ingress=True)),
            ("drain another host", lambda: self._without(self._drain, ingress=False)),
            ("power cut of the ingress's host", lambda: self._without(self._cut, ingress=True)),
            ("power cut of another host", lambda: self._without(self._cut, ingress=False)),
            ("deploy", self._deploy),
            ("deploy a version that is rolled back", self._deploy_sick),
        ]
        rounds = range(0, count, len(kinds))
        return [each for _ in rounds for each in self._rng.sample(kinds, len(kinds))][:count]

    def gather(self) -> str:
        """Put the caller, the callee and the other publisher of its port on one host."""
        host = self.host_of("stock")
        for site in ("front", "blog"):
            self._muster(f"move {site} --to {host.name}")
        return host.name

    def _deploy(self) -> str:
        sites = self._rng.sample(SITES, 2)
        for site in sites:
            self._releases[site] += 1
        self._apply("".join(declaration(site, str(self._releases[site])) for site in sites))
        return " and ".join(sites)

    def _deploy_sick(self) -> str:
        site = self._rng.choice(WITH_VOLUME)
        output = self._apply(declaration(site, "sick"), code=1)
        expect("500" in output, f"it has not failed by its health check: {output}")
        return site

    def _without(self, fault: Callable[[Container], Callable[[], object]], *, ingress: bool) -> str:
        """Take a host with a backend away until all sites work elsewhere, and bring it back."""
        host = self._rng.choice([each for each in self._hosts if has_ingress(each) == ingress])
        guest = self._rng.choice(SITES)
        if not self._sites_on(host):
            self._muster(f"move {guest} --to {host.name}")
            self._settle()
        sites = self._sites_on(host)
        others = [each for each in self._hosts if each is not host]
        move = IngressMove(host, others) if ingress else None
        repair = fault(host)
        summary = f"{host.name} with {', '.join(sites)}"
        if move is not None:
            self._until(lambda: move.ended, "the ingress does not move")
            self._excuses.append(Excuse(SITES, move.began, move.ended))
            summary += f"; no ingress for {move.ended - move.began:.1f} s"
        self._until_all_answer()
        expect(not self._sites_on(host), f"{host.name} still answers")
        repair()
        return summary

    def _drain(self, host: Container) -> Callable[[], object]:
        self._muster(f"drain {host.name}")
        return lambda: self._muster(f"undrain {host.name}")

    def _cut(self, host: Container) -> Callable[[], object]:
        sites = self._sites_on(host)
        began = time.monotonic()
        host.cut_power()
        self._excuses.append(Excuse(sites, began, time.monotonic()))
        return lambda: stack_hosts.boot(host)

    # --- the verdict --------------------------------------------------------------------------

    def judged(self, event: Callable[[], str]) -> str:
        """Let an event happen, and check all that has happened so far."""
        began = time.monotonic()
        try:
            summary = event()
            self._settle()
            self._check()
        except Failed:
            views = ("status", "ps", "routes", "data", "moves", "logs ingress | tail -n 30")
            host = next(each for each in self._hosts if each.proc("net/tcp"))
            print(host.run("; ".join(f"muster {view}" for view in views), code=None))
            print(f"the event began at {began:.2f}", *self._excuses[-2:], sep="\n")
            print(*(each.requests[-1:] for each in self._visitors), sep="\n")
            raise
        return f"{summary}; {_statistics([x for x in self._requests() if x.ended > began])}"

    def finish(self) -> str:
        for visitor in self._visitors:
            visitor.close()
        self._check()
        requests = self._requests()
        calls = [each.answer for each in requests if "called" in each.answer]
        local = sum(each["host"] == each["called"]["host"] for each in calls)
        expect(local > 0, "no stack has called another one on its own host")
        return (
            f"{_statistics(requests)}; {len(calls)} calls between stacks, {local} on one host; "
            "no wrong answer, no POST twice, no further order"
        )

    def _check(self) -> None:
        requests = self._requests()  # before the ledgers, which then have all answered POSTs
        ledgers = {x.name: x.read_text().split("\n")[:-1] for x in self._work.glob("ledger/*")}
        found = list(violations(requests, ledgers, self._excuses))
        expect(not found, "\n".join([f"{len(found)} violations", *found[:20]]))
        expect(self._pebble.orders() == self._orders, "a certificate was ordered again")

    def _settle(self) -> None:
        def is_ready() -> bool:
            volumes = self._muster("data", code=None)
            explained = self._muster("explain front", code=None)
            has_workers = explained.count("it could run here") == len(self._hosts) - 1
            has_voters = "3/3 voters" in self._hosts[0].property("StatusText")
            return has_workers and has_voters and "not protected" not in volumes

        self._until(is_ready, "the cluster is not ready for another event")
        self._until_all_answer()

    def _until_all_answer(self) -> None:
        since = time.monotonic()

        def is_served(visitor: Visitor) -> bool:
            release = str(self._releases[visitor.site])
            newest = visitor.requests[-1:]
            return any(x.began > since and x.answer.get("release") == release for x in newest)

        self._until(lambda: all(map(is_served, self._visitors)), "not all sites answer")

    def _requests(self) -> list[Request]:
        return [each for visitor in self._visitors for each in list(visitor.requests)]

    def host_of(self, site: str) -> Container:
        """The host from which the newest answer of a site came."""
        answered = (each for each in self._requests() if each.site == site and each.answer)
        name = max(answered, key=lambda each: each.began).answer["host"]
        return next(host for host in self._hosts if host.name == name)

    def _sites_on(self, host: Container) -> list[str]:
        return [site for site in SITES if self.host_of(site) is host]

    def _apply(self, text: str, code: int = 0) -> str:
        self._hosts[0].write("/root/stacks.toml", text)
        return self._muster("apply /root/stacks.toml --yes", code)

    def _muster(self, arguments: str, code: int | None = 0) -> str:
        return self._hosts[0].run(f"muster {arguments}", code=code, timeout_s=TIMEOUT_S)

    def _until(self, condition: Callable[[], object], what: str) -> None:
        self._hosts[0].until(condition, TIMEOUT_S, what)


def _statistics(requests: Sequence[Request]) -> str:
    waits = [each.ended - each.began for each in requests if not each.error]
    excused = len(requests) - len(waits)
    return f"{len(waits)} answers, the slowest after {max(waits):.1f} s, {excused} excused failures"


def stacks(
    report: Report, hosts: Sequence[Container], package: Path, *, events: int, seed: int
) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    work = package.parent
    (work / "ledger").mkdir()
    for host in hosts:
        host.share(work / "ledger", "/ledger")
    stack_hosts.set_up_hosts(report, hosts, package, (POSTGRES, APP), allowed=ALLOWED)
    site = Site(hosts, work, seed)
    step("the ingress and five stacks", site.declare)
    step("a replica has the certificates", site.await_certificates)
    first = ("all sites answer", site.visit), ("three stacks move to one host", site.gather)
    for name, event in (*first, *site.events(events)):
        step(name, functools.partial(site.judged, event))
    step(f"the verdict on {events} events of seed {seed}", site.finish)
    step("pg_dump by a remote exec", lambda: compare_dumps(hosts, site.host_of("shop"), work))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.events < 1:
        parser.error("--events must be at least 1")
    part = Part(
        functools.partial(stacks, events=args.events, seed=args.seed),
        packages=(*stack_hosts.PACKAGES, "caddy", "haproxy"),
        fill_cache=programs_tree,
    )
    if args.inside:
        return run_inside(part, *args.inside)
    require("stacks")
    return build_and_run(part, "acceptance.stacks")


if __name__ == "__main__":
    sys.exit(main())
