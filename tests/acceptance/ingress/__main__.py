"""The ingress on three booted hosts, through reboots, a power cut and renewals.

pebble signs 20 names for four minutes each, and validates them through a load balancer. Django,
nginx and Caddy each serve a site with a restricted path. All clients are outside of the hosts.
"""

import argparse
import functools
import sys
from pathlib import Path

from acceptance.catalog import require
from acceptance.ingress.trial import Trial
from acceptance.site.hosts import PACKAGES
from systemd.containers import Failed, join_bridge
from systemd.parts import Part
from systemd.runner import build_and_run, run_inside


def steps(report, hosts, package, args):
    step = report.step
    join_bridge()
    trial = Trial(hosts)
    try:
        step("three hosts form a cluster", lambda: trial.create(package))
        step("each host serves 20 names, with one order for each", trial.declare)
        with trial.watching_certificates():
            step(f"{args.spellings} spellings", lambda: trial.try_spellings(args.spellings))
            if args.renewals:
                step("the issuer's host loses its power", trial.cut_issuer)
                step(f"{args.renewals} renewals", lambda: trial.await_renewals(args.renewals))
        step("all hosts are drained and rebooted in turn", trial.reboot_all)
    except Failed:
        for command in ("status", "ps", "logs ingress -n 9999", "logs ingress-front -n 9999"):
            notable = """grep -vE '"level":"(info|warn)|leads to' | tail -40 | cut -c -400"""
            print(hosts[0].run(f"muster {command} | {notable}", code=None))
        raise


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--spellings", type=int, default=1_000)
    parser.add_argument("--renewals", type=int, default=3, help="0 also leaves the power cut out")
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    # These addresses are equally near to the client's, so its resolver keeps their order.
    part = Part(
        functools.partial(steps, args=args),
        numbers=(4, 5, 6),
        packages=PACKAGES,
        added=("nginx", "gunicorn", "python3-django"),
    )
    if args.inside:
        return run_inside(part, *args.inside)
    require("ingress")
    return build_and_run(part, "acceptance.ingress")


if __name__ == "__main__":
    sys.exit(main())
