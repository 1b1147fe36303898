"""The options of `muster-api`. The manual page is made from them."""

from __future__ import annotations

import argparse

from muster.version import __version__


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="muster-api",
        description="Serves the cluster to remote clients with tokens, over TLS: the HTTP API, the "
        "CLI and the Python library. [api] in muster.toml has the settings.",
    )
    parser.add_argument("-c", "--config", metavar="FILE", help="configuration file (TOML)")
    parser.add_argument(
        "--state-dir",
        metavar="PATH",
        help="for the certificate and ca.pem (default: /var/lib/muster-api for the system's node, "
        "else api in the node's state directory)",
    )
    steps = parser.add_mutually_exclusive_group()
    steps.add_argument(
        "--prepare-for",
        metavar="USER",
        help="as root: only renew the certificate, and store it with the settings for USER",
    )
    steps.add_argument(
        "--prepared",
        action="store_true",
        help="serve without privileges, with what --prepare-for has stored",
    )
    parser.add_argument("--version", action="version", version=f"muster-api {__version__}")
    return parser
