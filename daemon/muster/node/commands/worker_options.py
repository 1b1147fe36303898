"""`--worker` of `muster init` and `muster join`, and the options that fill the section [worker]."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.control.cli.parser import Misused

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser

Allowed = dict[str, list[str]]
"""More entries for the settings of [worker], by their keys."""

OPTIONS: Final = {
    "images": ("--allow-image", "PATTERN", "container images, such as 'docker.io/library/*'"),
    "pushed_images": ("--allow-pushed-image", "PATTERN", "uploaded images, such as 'orders-*'"),
    "addresses": ("--allow-address", "IP/PREFIX", "a floating IP address"),
    "data": ("--allow-data", "DIR", "volumes in this directory and below it"),
    "users": ("--allow-user", "NAME", "commands to run as this user, too"),
}


def add_worker_options(parser: Parser) -> None:
    parser.add_argument(
        "--worker",
        action="store_true",
        help="also enable and start muster-worker, so that this host runs programs and the ingress",
    )
    for key, (option, metavar, what) in OPTIONS.items():
        parser.add_argument(
            option,
            dest=f"allowed_{key}",
            metavar=metavar,
            action="append",
            help=f"with --worker: allow {what} (repeatable; the setting worker.{key})",
        )


def allowed_by(args: argparse.Namespace) -> Allowed | None:
    """None without `--worker`. Errors: Misused."""
    allowed = {key: values for key in OPTIONS if (values := getattr(args, f"allowed_{key}"))}
    if allowed and not args.worker:
        option, _, _ = OPTIONS[next(iter(allowed))]
        raise Misused(f"{option} is a setting of the worker", "add --worker")
    return allowed if args.worker else None


def as_options(allowed: Allowed | None) -> list[str]:
    """The words that set up the same worker on another host."""
    if allowed is None:
        return []
    words = ["--worker"]
    for key, values in allowed.items():
        option, _, _ = OPTIONS[key]
        for value in values:
            words += [option, value]
    return words
